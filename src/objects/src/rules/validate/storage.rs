//! The rule tables of volumes, claims and the kinds of storage drivers, and the functions that these tables call by
//! name.

mod claim;
mod drivers;
mod sources;
#[cfg(test)]
mod tests;

use quilt_values::{field, names};
use serde_json::Value;

use super::tables::Module;

pub(super) const RULES: Module = Module {
    tables: &[
        include_str!("../../../kinds/rules/storage.rules"),
        include_str!("../../../kinds/rules/volume-sources.rules"),
    ],
    formats: &[
        ("caseless-subdomain", |text| names::dns1123_subdomain(&text.to_lowercase())),
        ("claim-kind", |_| vec!["must be 'PersistentVolumeClaim' when referencing the default apiGroup".into()]),
        ("flex-option", sources::flex_option),
        ("git-directory", sources::git_directory),
        ("iscsi-name", sources::iscsi_name),
        ("path-without-parent", sources::path_without_parent),
        ("quobyte-registry", sources::quobyte_registry),
    ],
    checks: &[
        ("attachment-change", drivers::check_attachment_change),
        ("attachment-metadata", drivers::check_map_size),
        ("azure-disk-uri", sources::check_azure_disk_uri),
        ("claim-change", claim::check_change),
        ("claim-resource-name", claim::check_resource_name),
        ("claim-size", claim::check_size),
        ("claim-template-metadata", claim::check_template_metadata),
        ("class-annotation", claim::warn_of_class_annotation),
        ("distinct-topologies", drivers::check_distinct_topologies),
        ("driver-name", drivers::check_name),
        ("driver-parameters", drivers::check_parameters),
        ("flocker-dataset", sources::check_flocker_dataset),
        ("iscsi-portal-length", sources::check_portal_length),
        ("iscsi-volume-name", sources::check_iscsi_volume_name),
        ("mount-options-annotation", sources::check_mount_options_annotation),
        ("node-drivers-change", drivers::check_node_drivers_change),
        ("one-attachment-source", drivers::check_attachment_source),
        ("one-persistent-volume-source", sources::check_one_persistent_source),
        ("one-pod-volume-source", sources::check_one_pod_source),
        ("only-storage", claim::check_only_storage),
        ("positive-storage-amount", claim::check_positive_amount),
        ("provisioner-change", drivers::check_provisioner_change),
        ("recycled-root", sources::check_recycled_root),
        ("resize-statuses", claim::check_resize_statuses),
        ("same-data-source", claim::check_same_data_source),
        ("single-pod-mode", claim::check_single_pod_mode),
        ("token-audiences", drivers::check_token_audiences),
        ("topology-key-warning", drivers::warn_of_topology_key),
        ("topology-labels-warning", drivers::warn_of_topology_labels),
        ("valid-storage-amount", claim::check_valid_amount),
        ("volume-affinity-change", sources::check_affinity_change),
        ("volume-source-change", sources::check_source_change),
    ],
    setters: &[("null-error-time", |error| field::fill(error, "time", Value::Null))],
};
