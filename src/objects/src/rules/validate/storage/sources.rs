//! Checks of volume sources, in Pods and in PersistentVolumes. A source is the field that says what backs a volume,
//! such as `nfs` or `csi`.

use std::sync::LazyLock;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, go_struct};
use regex::Regex;
use serde_json::Value;

use crate::rules::validate::tables::{Findings, Subject};

/// The sources of a Pod's volume, in Kubernetes' order. If a volume has several, the first counts and the others are
/// refused.
const POD_SOURCES: &str = "emptyDir hostPath gitRepo gcePersistentDisk awsElasticBlockStore secret nfs iscsi glusterfs \
    flocker persistentVolumeClaim rbd cinder cephfs quobyte downwardAPI fc flexVolume configMap azureFile vsphereVolume \
    photonPersistentDisk portworxVolume azureDisk storageos projected scaleIO csi ephemeral image";
const PERSISTENT_SOURCES: &str = "hostPath gcePersistentDisk awsElasticBlockStore glusterfs flocker nfs rbd quobyte \
    cephfs iscsi cinder fc flexVolume azureFile vsphereVolume photonPersistentDisk portworxVolume azureDisk scaleIO local \
    storageos csi";
const SOURCES_WITH_MOUNT_OPTIONS: &str = "gcePersistentDisk awsElasticBlockStore glusterfs nfs rbd quobyte cephfs iscsi \
    cinder azureFile vsphereVolume azureDisk photonPersistentDisk";

/// The fields of Kubernetes' Go struct for a PersistentVolume's source, in the notation of `quilt_values::go_struct`.
/// Errors use them to print a value as Kubernetes does.
pub(super) const SOURCE_SHAPE: &str = "\
    GCEPersistentDisk? { PDName FSType Partition=0 ReadOnly=false } AWSElasticBlockStore? { VolumeID FSType \
    Partition=0 ReadOnly=false } HostPath? { Path Type? } Glusterfs? { EndpointsName:endpoints Path ReadOnly=false \
    EndpointsNamespace? } NFS? { Server Path ReadOnly=false } RBD? { CephMonitors:monitors? RBDImage:image FSType \
    RBDPool:pool RadosUser:user Keyring SecretRef? { Name Namespace } ReadOnly=false } Quobyte? { Registry Volume \
    ReadOnly=false User Group Tenant } ISCSI? { TargetPortal IQN Lun=0 ISCSIInterface FSType ReadOnly=false Portals? \
    DiscoveryCHAPAuth:chapAuthDiscovery=false SessionCHAPAuth:chapAuthSession=false SecretRef? { Name Namespace } \
    InitiatorName? } FlexVolume? { Driver FSType SecretRef? { Name Namespace } ReadOnly=false Options? } Cinder? { \
    VolumeID FSType ReadOnly=false SecretRef? { Name Namespace } } CephFS? { Monitors? Path User SecretFile \
    SecretRef? { Name Namespace } ReadOnly=false } FC? { TargetWWNs? Lun? FSType ReadOnly=false WWIDs? } Flocker? { \
    DatasetName DatasetUUID } AzureFile? { SecretName ShareName ReadOnly=false SecretNamespace? } VsphereVolume? { \
    VolumePath FSType StoragePolicyName StoragePolicyID } AzureDisk? { DiskName DataDiskURI:diskURI CachingMode? \
    FSType? ReadOnly? Kind? } PhotonPersistentDisk? { PdID FSType } PortworxVolume? { VolumeID FSType ReadOnly=false \
    } ScaleIO? { Gateway System SecretRef? { Name Namespace } SSLEnabled=false ProtectionDomain StoragePool \
    StorageMode VolumeName FSType ReadOnly=false } Local? { Path FSType? } StorageOS? { VolumeName VolumeNamespace \
    FSType ReadOnly=false SecretRef? } CSI? { Driver VolumeHandle ReadOnly=false FSType VolumeAttributes? \
    ControllerPublishSecretRef? { Name Namespace } NodeStageSecretRef? { Name Namespace } NodePublishSecretRef? { \
    Name Namespace } ControllerExpandSecretRef? { Name Namespace } NodeExpandSecretRef? { Name Namespace } }";
const AFFINITY_SHAPE: &str = "Required? { NodeSelectorTerms? { MatchExpressions? { Key Operator Values? } \
    MatchFields? { Key Operator Values? } } }";

const PORTAL_TOO_LONG: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if \
    iscsi.initiatorName is specified.";

/// The deprecated labels of nodes, and their successors.
const RENAMED_LABELS: [(&str, &str); 5] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
];

fn present<'a>(sources: &'static str, volume: &'a Value) -> impl Iterator<Item = &'static str> + 'a {
    sources.split(' ').filter(move |source| field::get(volume, &[source]).is_some())
}

pub(super) fn check_one_pod_source(volume: &Subject<'_>, findings: &mut Findings) {
    // Skip the search for extra sources if the volume has only a name and one source, as most do.
    if volume.value.as_object().is_some_and(|fields| fields.len() > 2 || !fields.contains_key("name")) {
        refuse_sources(present(POD_SOURCES, volume.value).skip(1), volume, findings);
    }
}

pub(super) fn check_one_persistent_source(spec: &Subject<'_>, findings: &mut Findings) {
    let mut sources = present(PERSISTENT_SOURCES, spec.value);
    match sources.next() {
        None => findings.errors.push(FieldError::required(&spec.path(), "must specify a volume type")),
        Some("local") if field::get(spec.value, &["nodeAffinity"]).is_none() => {
            let at = spec.path().child("nodeAffinity");
            findings.errors.push(FieldError::required(&at, "Local volume requires node affinity"));
        }
        Some(_) => {}
    }

    // Kubernetes accepts `flexVolume` beside another source.
    refuse_sources(sources.filter(|source| *source != "flexVolume"), spec, findings);
}

/// Replaces the errors within each of `sources` by one error that forbids the source.
fn refuse_sources(sources: impl Iterator<Item = &'static str>, volume: &Subject<'_>, findings: &mut Findings) {
    for source in sources {
        let (within, reported) = match source {
            "gcePersistentDisk" => ("persistentDisk", source),
            "cephfs" => (source, "cephFS"),
            "downwardAPI" => (source, "downwarAPI"),
            _ => (source, source),
        };

        let at = volume.path();
        let prefix = at.to_string();
        let within = format!("{}.", at.child(within));

        let others = findings.errors.iter().rposition(|error| !error.field.starts_with(&prefix));
        let own = findings.errors.split_off(others.map_or(0, |last| last + 1));
        findings.errors.extend(own.into_iter().filter(|error| !format!("{}.", error.field).starts_with(&within)));
        findings.errors.push(FieldError::forbidden(&at.child(reported), "may not specify more than 1 volume type"));
    }
}

fn is_portal_too_long(name: &str, iscsi: &Value) -> bool {
    field::get(iscsi, &["initiatorName"]).is_some()
        && name.len() + field::text_or_empty(iscsi, &["targetPortal"]).len() >= 64
}

pub(super) fn check_portal_length(iscsi: &Subject<'_>, findings: &mut Findings) {
    if is_portal_too_long(field::text_or_empty(iscsi.object, &["metadata", "name"]), iscsi.value) {
        let portal = field::text_or_empty(iscsi.value, &["targetPortal"]);
        findings.errors.push(FieldError::invalid(&iscsi.path().child("targetportal"), &portal.into(), PORTAL_TOO_LONG));
    }
}

pub(super) fn check_iscsi_volume_name(volume: &Subject<'_>, findings: &mut Findings) {
    let name = field::text_or_empty(volume.value, &["name"]);
    if field::get(volume.value, &["iscsi"]).is_some_and(|iscsi| is_portal_too_long(name, iscsi)) {
        findings.errors.push(FieldError::invalid(&volume.path().child("name"), &name.into(), PORTAL_TOO_LONG));
    }
}

pub(super) fn check_flocker_dataset(flocker: &Subject<'_>, findings: &mut Findings) {
    let name = field::text_or_empty(flocker.value, &["datasetName"]);
    if !name.is_empty() && !field::text_or_empty(flocker.value, &["datasetUUID"]).is_empty() {
        let detail = "datasetName and datasetUUID can not be specified simultaneously";
        findings.errors.push(FieldError::invalid(&flocker.path(), &"resource".into(), detail));
    }
    if name.contains('/') {
        let at = flocker.path().child("datasetName");
        findings.errors.push(FieldError::invalid(&at, &name.into(), "must not contain '/'"));
    }
}

pub(super) fn check_azure_disk_uri(disk: &Subject<'_>, findings: &mut Findings) {
    let (start, form) = match field::text(disk.value, &["kind"]) {
        Some("Managed") => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        Some(_) => ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
        None => return,
    };

    let uri = field::text_or_empty(disk.value, &["diskURI"]);
    if !uri.starts_with(start) {
        findings.errors.push(FieldError::not_supported(&disk.path().child("diskURI"), &uri.into(), &[form]));
    }
}

pub(super) fn check_recycled_root(path: &Subject<'_>, findings: &mut Findings) {
    let text = path.value.as_str().unwrap_or_default();
    if text.starts_with('/') && text.split('/').all(|part| matches!(part, "" | "." | "..")) {
        let at = Path::new("spec.persistentVolumeReclaimPolicy");
        findings.errors.push(FieldError::forbidden(&at, "may not be 'recycle' for a hostPath mount of '/'"));
    }
}

pub(super) fn check_mount_options_annotation(volume: &Subject<'_>, findings: &mut Findings) {
    const KEY: &str = "volume.beta.kubernetes.io/mount-options";
    if field::get(volume.value, &["metadata", "annotations", KEY]).is_none() {
        return;
    }

    let at = Path::new("metadata.annotations");
    findings.warnings.push(format!("{}: deprecated since v1.31; use \"mountOptions\" attribute instead", at.key(KEY)));
    if volume.value.get("spec").is_none_or(|spec| present(SOURCES_WITH_MOUNT_OPTIONS, spec).next().is_none()) {
        let detail = "may not specify mount options for this volume type";
        findings.errors.push(FieldError::forbidden(&at.child(KEY), detail));
    }
}

/// Checks that the source of a PersistentVolume does not change, except that it can get a secret for expansion.
pub(super) fn check_source_change(spec: &Subject<'_>, findings: &mut Findings) {
    const EXPAND_SECRET: [&str; 2] = ["csi", "controllerExpandSecretRef"];
    let Some(old) = spec.old else { return };

    let mut new = spec.value.clone();
    if field::get(old, &EXPAND_SECRET).is_none() {
        field::remove(&mut new, &EXPAND_SECRET);
    }

    if PERSISTENT_SOURCES.split(' ').any(|source| field::get(&new, &[source]) != field::get(old, &[source])) {
        let at = Path::new("spec.persistentvolumesource");
        let diff = go_struct::diff(old, &new, SOURCE_SHAPE);
        findings.errors.push(FieldError::forbidden(&at, &format!("{at} is immutable after creation{diff}")));
    }
}

pub(super) fn check_affinity_change(affinity: &Subject<'_>, findings: &mut Findings) {
    let Some(old) = affinity.old.filter(|old| !old.is_null() && *old != affinity.value) else { return };

    let rename = |affinity: &Value| {
        let mut renamed = affinity.clone();
        for term in field::items_mut(&mut renamed, &["required", "nodeSelectorTerms"]) {
            for expression in field::items_mut(term, &["matchExpressions"]) {
                let key = field::text(expression, &["key"]);
                if let Some((_, successor)) = RENAMED_LABELS.iter().find(|(label, _)| Some(*label) == key) {
                    field::set(expression, &["key"], *successor);
                }
            }
        }
        renamed
    };

    if rename(old) != rename(affinity.value) {
        let detail = "field is immutable, except for updating from beta label to GA";
        findings.errors.push(go_struct::invalid(&Path::new("nodeAffinity"), affinity.value, AFFINITY_SHAPE, detail));
    }
}

fn problem_if(is_wrong: bool, detail: &str) -> Vec<String> {
    if is_wrong { vec![detail.to_owned()] } else { Vec::new() }
}

pub(super) fn path_without_parent(path: &str) -> Vec<String> {
    problem_if(path.split('/').any(|part| part == ".."), "must not contain '..'")
}

pub(super) fn git_directory(path: &str) -> Vec<String> {
    [problem_if(path.starts_with('/'), "must be a relative path"), path_without_parent(path)].concat()
}

pub(super) fn flex_option(key: &str) -> Vec<String> {
    let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
    let is_reserved = [".kubernetes.io", ".k8s.io"].iter().any(|reserved| domain.ends_with(reserved));
    problem_if(is_reserved, "kubernetes.io and k8s.io namespaces are reserved")
}

pub(super) fn quobyte_registry(registry: &str) -> Vec<String> {
    let has_port =
        |address: &str| address.rsplit_once(':').is_some_and(|(host, _)| !host.contains(':') || host.starts_with('['));
    problem_if(!registry.split(',').all(has_port), "must be a host:port pair or multiple pairs separated by commas")
}

pub(super) fn iscsi_name(name: &str) -> Vec<String> {
    static NAME: LazyLock<Regex> = LazyLock::new(|| {
        let qualified = r"iqn\.[0-9]{4}-[0-9]{2}\.[[:alnum:].-]+:[^,;*&$|[:space:]]+$";
        Regex::new(&format!("{qualified}|^eui.[[:alnum:]]{{16}}$|^naa.[[:alnum:]]{{32}}$")).expect("a valid pattern")
    });

    if ["iqn", "eui", "naa"].iter().any(|start| name.starts_with(start)) {
        problem_if(!NAME.is_match(name), "must be valid format")
    } else {
        vec!["must be valid format starting with iqn, eui, or naa".into()]
    }
}
