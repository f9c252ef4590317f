//! The rule tables of Pods and of the kinds that have Pod templates, and the functions that these tables call by name.

mod annotations;
mod containers;
pub(crate) mod resize;
mod resources;
mod security;
pub(super) mod shapes;
mod status;
#[cfg(test)]
mod tests;
mod update;
mod volumes;
mod warnings;

use serde_json::Value;

pub(super) use self::warnings::node_label_advice;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, names};

use super::tables::{Findings, Module, Subject};
use super::{apps, batch, job_policy, scheduling};

pub(super) const RULES: Module = Module {
    tables: &[
        include_str!("../../../kinds/rules/pod.rules"),
        include_str!("../../../kinds/rules/pod-containers.rules"),
        include_str!("../../../kinds/rules/pod-scheduling.rules"),
        include_str!("../../../kinds/rules/apps.rules"),
        include_str!("../../../kinds/rules/batch.rules"),
    ],
    formats: &[
        ("job-schedule", batch::judge_schedule),
        ("job-time-zone", batch::judge_time_zone),
        ("pod-annotation-key", |key| names::qualified_name(&key.to_lowercase())),
        ("pod-descending-path", volumes::judge_descending_path),
        ("pod-file-path", volumes::judge_file_path),
        ("pod-header-name", containers::judge_header_name),
        ("pod-name-prefix", containers::judge_name_prefix),
        ("pod-no-backsteps", volumes::judge_backsteps),
        ("pod-size", |size| problem_if(size.starts_with('-'), super::NOT_NEGATIVE)),
        ("pod-sysctl", security::judge_sysctl),
        ("pod-toleration-value", scheduling::judge_toleration_value),
        ("pod-trimmed", |text| problem_if(text.trim() != text, "must not have leading or trailing whitespace")),
        ("pod-windows-user", security::judge_windows_user),
    ],
    checks: &[
        ("apps-claim-names", apps::check_claim_names),
        ("apps-daemon-selector", apps::check_daemon_selector),
        ("apps-daemon-shares", apps::check_daemon_shares),
        ("apps-deployment-shares", apps::check_deployment_shares),
        ("apps-map-selector", apps::check_map_selector),
        ("apps-name-warning", warnings::warn_of_owner_name),
        ("apps-not-decremented", apps::check_not_decremented),
        ("apps-progress-deadline", apps::check_progress_deadline),
        ("apps-replica-selector", apps::check_replica_selector),
        ("apps-share", apps::check_share),
        ("apps-share-not-zero", apps::check_share_not_zero),
        ("apps-share-of-all", apps::check_share_of_all),
        ("apps-stateful-selector", apps::check_stateful_selector),
        ("apps-stateful-update", apps::check_stateful_update),
        ("apps-stateful-warnings", warnings::warn_of_stateful_set),
        ("apps-within-ready", apps::check_within_ready),
        ("apps-within-replicas", apps::check_within_replicas),
        ("apps-within-status-ready", apps::check_within_status_ready),
        ("job-completions", batch::check_completions),
        ("job-exit-codes", job_policy::check_exit_codes),
        ("job-failure-references", job_policy::check_failure_references),
        ("job-generated-selector", batch::check_generated_selector),
        ("job-host-names", batch::check_host_names),
        ("job-index-limits", batch::check_index_limits),
        ("job-managed-by", batch::check_managed_by),
        ("job-manual-selector", batch::refuse_manual_selector),
        ("job-one-trigger", job_policy::check_one_trigger),
        ("job-selector", batch::check_selector),
        ("job-size-warning", batch::warn_of_size),
        ("job-status", batch::check_status),
        ("job-status-update", batch::check_status_update),
        ("job-success-rules", job_policy::check_success_rules),
        ("job-template-update", batch::check_template_update),
        ("job-uncounted", batch::check_uncounted),
        ("pod-annotation-changes", annotations::check_changes),
        ("pod-annotation-warnings", warnings::warn_of_annotations),
        ("pod-annotations", annotations::check_values),
        ("pod-byte-warnings", warnings::warn_of_fractional_bytes),
        ("pod-claim-statuses", status::check_claims),
        ("pod-claims", resources::check_claims),
        ("pod-container-names", containers::check_names),
        ("pod-container-resources", resources::check_container),
        ("pod-container-states", status::check_states),
        ("pod-dns-searches", containers::check_dns_searches),
        ("pod-downward-files", volumes::check_downward_files),
        ("pod-duplicate-warnings", warnings::warn_of_duplicates),
        ("pod-env-field", containers::check_env_field),
        ("pod-env-from", containers::check_env_from),
        ("pod-env-resource", containers::check_env_resource),
        ("pod-env-sources", containers::check_env_sources),
        ("pod-env-warnings", warnings::warn_of_hidden_variables),
        ("pod-ephemeral-claims", volumes::check_ephemeral_claims),
        ("pod-grace-warning", warnings::warn_of_grace_period),
        ("pod-host-ip", status::check_host_ip),
        ("pod-host-ports", containers::check_host_ports),
        ("pod-host-process", security::check_host_process),
        ("pod-host-sysctl", security::check_host_sysctl),
        ("pod-ip-families", status::check_ip_families),
        ("pod-label-key-conflicts", scheduling::check_label_keys),
        ("pod-label-value-warning", warnings::warn_of_label_value),
        ("pod-level-resources", resources::check_pod_level),
        ("pod-min-domains", scheduling::refuse_min_domains),
        ("pod-mounts", volumes::check_mounts),
        ("pod-name-warning", warnings::warn_of_pod_name),
        ("pod-node-key-warning", warnings::warn_of_node_key),
        ("pod-node-label-warning", warnings::warn_of_node_label),
        ("pod-one-action", containers::check_one_action),
        ("pod-overhead", resources::check_overhead),
        ("pod-overlap-warnings", warnings::warn_of_overlaps),
        ("pod-port", containers::check_port),
        ("pod-port-warnings", warnings::warn_of_ports),
        ("pod-proc-mount", security::check_proc_mount),
        ("pod-profile-annotations", annotations::check_profiles),
        ("pod-profile-warnings", warnings::warn_of_profiles),
        ("pod-projected-paths", volumes::check_projected_paths),
        ("pod-seccomp-file", security::check_seccomp_file),
        ("pod-show", shapes::show_struct),
        ("pod-sleep", containers::check_sleep),
        ("pod-spread-duplicates", scheduling::check_spread_duplicates),
        ("pod-storage-os-warning", warnings::warn_of_storage_os),
        ("pod-sys-admin", security::check_sys_admin),
        ("pod-update", update::check_update),
    ],
    setters: &[],
};

pub(super) fn problem_if(is_wrong: bool, problem: &str) -> Vec<String> {
    if is_wrong { vec![problem.to_owned()] } else { Vec::new() }
}

/// Refuses a field within the checked value. `field` may be a path of several names, separated by dots.
pub(super) fn refuse_field(subject: &Subject<'_>, findings: &mut Findings, field: &str, detail: &str) {
    let value = field.split('.').try_fold(subject.value, |value, name| value.get(name));
    findings.errors.push(FieldError::invalid(&subject.path().child(field), value.unwrap_or(&Value::Null), detail));
}

/// Returns the Pod spec that contains the checked value.
fn enclosing_spec<'a>(subject: &Subject<'a>) -> &'a Value {
    const PATHS: [&[&str]; 4] = [
        &["spec", "jobTemplate", "spec", "template", "spec"],
        &["spec", "template", "spec"],
        &["template", "spec"],
        &["spec"],
    ];
    PATHS.into_iter().find_map(|path| field::get(subject.object, path)).unwrap_or(subject.object)
}

/// A container, and where it is in its Pod spec.
#[derive(Clone, Copy)]
struct Container<'a> {
    value: &'a Value,
    list: &'static str,
    index: usize,
}

impl<'a> Container<'a> {
    fn all(spec: &'a Value) -> impl Iterator<Item = Self> {
        Self::in_lists(spec, ["containers", "initContainers", "ephemeralContainers"])
    }

    fn in_lists<const N: usize>(spec: &'a Value, lists: [&'static str; N]) -> impl Iterator<Item = Self> {
        lists.into_iter().flat_map(move |list| {
            field::items(spec, &[list]).iter().enumerate().map(move |(index, value)| Self { value, list, index })
        })
    }

    fn name(self) -> &'a str {
        field::text_or_empty(self.value, &["name"])
    }

    fn items(self, list: &str) -> std::iter::Enumerate<std::slice::Iter<'a, Value>> {
        field::items(self.value, &[list]).iter().enumerate()
    }

    fn path(self, spec: &Path) -> Path {
        spec.child(self.list).index(self.index)
    }
}
