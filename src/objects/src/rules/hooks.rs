//! The hooks of each kind: functions for its computed defaults, for the fields that create and update reset, and for
//! extra validation. The handlers of requests look the hooks up with [`for_kind`], and never compare kinds themselves.

mod api_access;
mod apps;
mod batch;
mod cluster;
mod core;
pub(crate) mod derived;
pub(crate) mod pod;
pub mod scale;
pub(crate) mod service;

pub use api_access::{API_ACCESS_PATH, join_service_account};
pub use batch::JOB_LABELS;
pub use pod::{default_host_ports, default_service_account, default_tolerations, initial_status as initial_pod_status};

pub(crate) use pod::CONTAINER_LISTS;

use std::collections::BTreeMap;

use quilt_values::field;
use quilt_values::field_error::FieldError;
use serde_json::Value;

use crate::kinds::{Generation, Kind};
use crate::rules::validate;

/// How the status of a new object is set.
#[derive(Clone, Copy)]
pub enum InitialStatus {
    /// The client's status is replaced by an empty object.
    Empty,
    /// The client's status is dropped. The object has no status until one is written, unless the schema has a default.
    Absent,
    /// The client's status is replaced by the result of this function of the object.
    Computed(fn(&Value) -> Value),
    /// The client's status is kept: Nodes register with their status, and kinds such as ConfigMap have none.
    AsSent,
}

/// The hooks of one kind. No function may panic, whatever the shape of the object.
pub struct Hooks {
    /// Sets absent fields. Runs after the constant defaults that the kind's schema declares. `metadata.name` and
    /// `metadata.namespace` are already set.
    pub defaults: fn(&mut Value),
    pub initial_status: InitialStatus,
    /// On update, keeps the old values of fields that clients may omit. On create (`old` is `None`), computes fields,
    /// such as the labels that a Job derives from its uid.
    pub prepare: fn(new: &mut Value, old: Option<&Value>),
    /// Keeps or computes fields like `prepare`, but runs after all other changes, just before validation. So
    /// `metadata.managedFields` names no owner for the fields that it sets.
    pub finish: fn(new: &mut Value, old: Option<&Value>),
    /// Checks an object, except for its metadata.
    pub validate: fn(&Value, &mut Vec<FieldError>),
    /// Checks a change.
    pub validate_update: fn(new: &Value, old: &Value, &mut Vec<FieldError>),
    /// Parts of [`STATUS_METADATA`] that a write through `/status` does not change.
    pub status_leaves: &'static [&'static str],
    /// A part of `metadata` whose change also increments the generation.
    pub counted_metadata: Option<&'static str>,
    /// Checks `metadata.name`.
    pub name_rule: fn(&str) -> Vec<String>,
}

impl Hooks {
    const fn new() -> Self {
        Self {
            defaults: |_| {},
            initial_status: InitialStatus::Empty,
            prepare: |_, _| {},
            finish: |_, _| {},
            validate: |_, _| {},
            validate_update: |_, _, _| {},
            status_leaves: &[],
            counted_metadata: None,
            name_rule: quilt_values::names::dns1123_subdomain,
        }
    }

    const fn defaults(mut self, defaults: fn(&mut Value)) -> Self {
        self.defaults = defaults;
        self
    }

    const fn status(mut self, status: InitialStatus) -> Self {
        self.initial_status = status;
        self
    }

    const fn prepare(mut self, prepare: fn(&mut Value, Option<&Value>)) -> Self {
        self.prepare = prepare;
        self
    }

    const fn finish(mut self, finish: fn(&mut Value, Option<&Value>)) -> Self {
        self.finish = finish;
        self
    }

    const fn validate(mut self, validate: fn(&Value, &mut Vec<FieldError>)) -> Self {
        self.validate = validate;
        self
    }

    const fn on_update(mut self, validate: fn(&Value, &Value, &mut Vec<FieldError>)) -> Self {
        self.validate_update = validate;
        self
    }

    const fn status_leaves(mut self, parts: &'static [&'static str]) -> Self {
        self.status_leaves = parts;
        self
    }

    const fn counting(mut self, part: &'static str) -> Self {
        self.counted_metadata = Some(part);
        self
    }

    const fn named(mut self, rule: fn(&str) -> Vec<String>) -> Self {
        self.name_rule = rule;
        self
    }
}

/// The group, the name and the hooks of built-in kinds. Kinds that are not listed have the hooks [`PLAIN`].
static HOOKS: &[(&str, &str, Hooks)] = &[
    (
        "",
        "Pod",
        Hooks::new()
            .defaults(pod::defaults)
            .status(InitialStatus::Computed(pod::initial_status))
            .prepare(pod::prepare)
            // A status update cannot change owner references, because old kubelets send references that the garbage
            // collector cannot follow.
            .status_leaves(&["ownerReferences"]),
    ),
    ("", "PodTemplate", Hooks::new().defaults(|object| pod::template(object, &["template"]))),
    (
        "",
        "Service",
        Hooks::new()
            .defaults(service::defaults)
            .finish(service::finish)
            .status(InitialStatus::Computed(service::initial_status))
            .named(quilt_values::names::dns1123_label),
    ),
    ("", "Endpoints", Hooks::new().defaults(service::endpoints_defaults)),
    (
        "",
        "Namespace",
        Hooks::new()
            .defaults(core::namespace_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"phase": "Active"})))
            .prepare(core::namespace_prepare)
            .named(quilt_values::names::dns1123_label),
    ),
    (
        "",
        "Node",
        Hooks::new()
            .defaults(core::node_defaults)
            .status(InitialStatus::AsSent)
            .validate(validate::core::node)
            .on_update(validate::core::node_update),
    ),
    (
        "",
        "ConfigMap",
        Hooks::new()
            .status(InitialStatus::AsSent)
            .validate(validate::core::config_map)
            .on_update(validate::core::config_map_update),
    ),
    (
        "",
        "Secret",
        Hooks::new()
            .defaults(core::secret_defaults)
            .status(InitialStatus::AsSent)
            .validate(validate::core::secret)
            .on_update(validate::core::secret_update),
    ),
    ("", "Event", Hooks::new().status(InitialStatus::AsSent).named(quilt_values::names::path_segment)),
    ("events.k8s.io", "Event", Hooks::new().status(InitialStatus::AsSent).named(quilt_values::names::path_segment)),
    ("", "ServiceAccount", Hooks::new().status(InitialStatus::AsSent)),
    (
        "",
        "PersistentVolume",
        Hooks::new()
            .defaults(core::persistent_volume_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"phase": "Pending"}))),
    ),
    (
        "",
        "PersistentVolumeClaim",
        Hooks::new()
            .defaults(core::claim_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"phase": "Pending"}))),
    ),
    ("", "LimitRange", Hooks::new().defaults(core::limit_range_defaults)),
    ("", "ResourceQuota", Hooks::new().defaults(core::quota_defaults)),
    (
        "",
        "ReplicationController",
        Hooks::new()
            .defaults(apps::replication_controller_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"replicas": 0}))),
    ),
    (
        "apps",
        "Deployment",
        Hooks::new().counting("annotations").defaults(apps::deployment_defaults).status_leaves(&["labels"]),
    ),
    (
        "apps",
        "ReplicaSet",
        Hooks::new()
            .defaults(apps::replica_set_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"replicas": 0}))),
    ),
    (
        "apps",
        "StatefulSet",
        Hooks::new()
            .defaults(apps::stateful_set_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"replicas": 0})))
            .named(quilt_values::names::dns1123_label),
    ),
    (
        "apps",
        "DaemonSet",
        Hooks::new().defaults(apps::daemon_set_defaults).status(InitialStatus::Computed(apps::daemon_set_status)),
    ),
    ("apps", "ControllerRevision", Hooks::new()),
    ("batch", "Job", Hooks::new().defaults(batch::job_defaults).prepare(batch::job_prepare)),
    ("batch", "CronJob", Hooks::new().defaults(batch::cron_job_defaults)),
    (
        "discovery.k8s.io",
        "EndpointSlice",
        Hooks::new().counting("labels").defaults(service::slice_defaults).finish(service::finish_slice),
    ),
    ("networking.k8s.io", "Ingress", Hooks::new().status(InitialStatus::Computed(service::initial_status))),
    ("networking.k8s.io", "IPAddress", Hooks::new().named(quilt_values::names::path_segment)),
    ("networking.k8s.io", "IngressClass", Hooks::new()),
    ("networking.k8s.io", "NetworkPolicy", Hooks::new().defaults(cluster::network_policy_defaults)),
    ("storage.k8s.io", "StorageClass", Hooks::new().defaults(core::storage_class_defaults)),
    ("storage.k8s.io", "CSIDriver", Hooks::new().defaults(cluster::csi_driver_defaults)),
    ("storage.k8s.io", "CSINode", Hooks::new()),
    ("storage.k8s.io", "VolumeAttachment", Hooks::new().status_leaves(&STATUS_METADATA)),
    (
        "autoscaling",
        "HorizontalPodAutoscaler",
        Hooks::new().defaults(cluster::autoscaler_defaults).validate(validate::autoscaling::autoscaler),
    ),
    (
        "flowcontrol.apiserver.k8s.io",
        "FlowSchema",
        Hooks::new().defaults(cluster::flow_schema_defaults).status_leaves(&STATUS_METADATA),
    ),
    (
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        Hooks::new().defaults(cluster::priority_level_defaults).status_leaves(&STATUS_METADATA),
    ),
    ("policy", "PodDisruptionBudget", Hooks::new().named(quilt_values::names::path_segment)),
    ("coordination.k8s.io", "Lease", Hooks::new()),
    (
        "scheduling.k8s.io",
        "PriorityClass",
        Hooks::new()
            .defaults(cluster::priority_class_defaults)
            .validate(validate::policy::priority_class)
            .on_update(validate::policy::priority_class_update),
    ),
    ("node.k8s.io", "RuntimeClass", Hooks::new()),
    ("rbac.authorization.k8s.io", "Role", Hooks::new().named(quilt_values::names::path_segment)),
    ("rbac.authorization.k8s.io", "ClusterRole", Hooks::new().named(quilt_values::names::path_segment)),
    (
        "rbac.authorization.k8s.io",
        "RoleBinding",
        Hooks::new()
            .defaults(cluster::binding_defaults)
            .on_update(validate::core::role_ref_immutable)
            .named(quilt_values::names::path_segment),
    ),
    (
        "rbac.authorization.k8s.io",
        "ClusterRoleBinding",
        Hooks::new()
            .defaults(cluster::binding_defaults)
            .on_update(validate::core::role_ref_immutable)
            .named(quilt_values::names::path_segment),
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
        Hooks::new().defaults(cluster::webhook_defaults),
    ),
    (
        "admissionregistration.k8s.io",
        "MutatingWebhookConfiguration",
        Hooks::new().defaults(cluster::mutating_webhook_defaults),
    ),
    (
        "apiextensions.k8s.io",
        "CustomResourceDefinition",
        Hooks::new()
            .defaults(cluster::definition_defaults)
            .prepare(cluster::definition_prepare)
            .validate(crate::rules::custom::definition::validate)
            .on_update(crate::rules::custom::definition::validate_update),
    ),
    (
        "apiregistration.k8s.io",
        "APIService",
        Hooks::new().named(quilt_values::names::path_segment).status_leaves(&STATUS_METADATA),
    ),
    (
        "certificates.k8s.io",
        "CertificateSigningRequest",
        Hooks::new().named(quilt_values::names::path_segment).prepare(cluster::signing_request_prepare),
    ),
    (
        "quilt.sh",
        "Workload",
        Hooks::new()
            .validate(validate::workload::workload)
            .status(InitialStatus::Empty)
            .status_leaves(&STATUS_METADATA),
    ),
    ("networking.k8s.io", "ServiceCIDR", Hooks::new().status_leaves(&STATUS_METADATA)),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy", Hooks::new().status_leaves(&STATUS_METADATA)),
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicy", Hooks::new()),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicyBinding", Hooks::new()),
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicyBinding", Hooks::new()),
    ("resource.k8s.io", "ResourceClaim", Hooks::new().status_leaves(&STATUS_METADATA)),
    ("resource.k8s.io", "ResourceSlice", Hooks::new()),
    ("storage.k8s.io", "VolumeAttributesClass", Hooks::new()),
    ("storage.k8s.io", "CSIStorageCapacity", Hooks::new()),
    ("metrics.k8s.io", "NodeMetrics", Hooks::new()),
    ("metrics.k8s.io", "PodMetrics", Hooks::new()),
];

/// The hooks of built-in kinds without special behaviour.
static PLAIN: Hooks = Hooks::new().status_leaves(&STATUS_METADATA);

/// The hooks of every custom kind.
static CUSTOM: Hooks = Hooks::new().status(InitialStatus::Absent).status_leaves(&STATUS_METADATA);

/// Sets all defaults of `kind`. Every stored object went through this. Idempotent.
pub fn complete(kind: &Kind, object: &mut Value) {
    match &kind.custom {
        Some(version) => crate::codec::schema_defaults::fill(&version.schema, object),
        None => crate::rules::defaults::fill(kind.node(), object),
    }

    (for_kind(kind).defaults)(object);
    crate::codec::always_written::fill(kind, object);
}

/// Moves the `stringData` of a Secret into its `data`, without setting any default. Leaves other kinds alone.
pub fn merge_string_data(kind: &Kind, object: &mut Value) {
    if kind.group.is_empty() && kind.kind == "Secret" {
        core::merge_string_data(object);
    }
}

/// Returns the hooks of `kind`.
#[must_use]
pub fn for_kind(kind: &Kind) -> &'static Hooks {
    if kind.custom.is_some() {
        return &CUSTOM;
    }

    let own = HOOKS.iter().find(|(group, name, _)| *group == kind.group && *name == kind.kind);
    own.map_or(&PLAIN, |(_, _, hooks)| hooks)
}

/// The part of an object that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdatedPart {
    /// The object itself: everything except the status, if the kind has a `status` subresource.
    Main,
    /// The `status` subresource: the status, and as much metadata as the kind allows.
    Status,
    /// The `ephemeralcontainers` subresource of Pods, which changes only `spec.ephemeralContainers`.
    EphemeralContainers,
    /// The `resize` subresource of Pods, which changes only the resources of containers.
    Resize,
}

/// Fields of `metadata` that a client cannot change with an update.
pub(crate) const OWN_METADATA: [&str; 7] =
    ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"];

/// Parts of `metadata` that a write through `/status` may change, unless they are in the kind's `status_leaves`.
pub const STATUS_METADATA: [&str; 4] = ["annotations", "finalizers", "labels", "ownerReferences"];

/// Whether status is written through its own subresource.
fn has_status(kind: &Kind) -> bool {
    kind.subresource("status").is_some()
}

/// Prepares a new object, which is decoded and has its defaults: sets status and generation, and drops the metadata
/// that only existing objects have.
///
/// The caller has set `metadata.uid`, `name`, `namespace` and `creationTimestamp`.
pub fn prepare_for_create(kind: &Kind, object: &mut Value) {
    for field in ["resourceVersion", "selfLink", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"] {
        field::remove(object, &["metadata", field]);
    }

    let hooks = for_kind(kind);
    if has_status(kind) {
        match hooks.initial_status {
            InitialStatus::AsSent => {}
            InitialStatus::Absent => {
                field::remove(object, &["status"]);
                // Set the defaults again, because the schema may have a default for the status itself.
                complete(kind, object);
            }
            InitialStatus::Empty => {
                field::set(object, &["status"], serde_json::json!({}));
            }
            InitialStatus::Computed(make) => {
                let status = make(object);
                field::set(object, &["status"], status);
            }
        }
    }

    (hooks.prepare)(object, None);
    crate::codec::always_written::fill(kind, object);
    if kind.generation != Generation::None {
        field::set(object, &["metadata", "generation"], 1);
    }
}

/// Makes `new` a valid successor of `old`: takes the fields that a write of `part` may not change from `old`, and
/// increments the generation if needed. `new` is decoded and has its defaults.
pub fn prepare_for_update(kind: &Kind, new: &mut Value, old: &Value, part: UpdatedPart) {
    match part {
        UpdatedPart::Status => {
            let leaves = for_kind(kind).status_leaves;
            let written = STATUS_METADATA.into_iter().filter(|part| !leaves.contains(part));
            let written: Vec<&str> = written.chain(["managedFields"]).collect();

            field::keep_except(new, old, &["metadata", "status"]);
            field::keep_except(&mut new["metadata"], &old["metadata"], &written);
        }
        UpdatedPart::EphemeralContainers | UpdatedPart::Resize => {
            let sent = std::mem::replace(new, old.clone());

            if part == UpdatedPart::Resize {
                pod::take_resources(new, &sent);
            } else {
                field::keep(new, &sent, &["spec", "ephemeralContainers"]);
            }

            field::keep(new, &sent, &["metadata", "managedFields"]);
            raise_generation(kind, new, old);
        }
        UpdatedPart::Main => {
            field::remove(new, &["metadata", "selfLink"]);
            field::remove(new, &["metadata", "resourceVersion"]);
            for field in OWN_METADATA {
                field::keep(new, old, &["metadata", field]);
            }

            if has_status(kind) {
                field::keep(new, old, &["status"]);
            }

            (for_kind(kind).prepare)(new, Some(old));
            raise_generation(kind, new, old);
        }
    }
}

/// Sets the generation of `new` to that of `old`, plus one if a part has changed that counts for this kind.
fn raise_generation(kind: &Kind, new: &mut Value, old: &Value) {
    let changed = match kind.generation {
        Generation::None => return,
        Generation::Spec => field::get(new, &["spec"]) != field::get(old, &["spec"]),
        Generation::Content => content_differs(kind, new, old),
    };

    let changed = changed
        || for_kind(kind)
            .counted_metadata
            .is_some_and(|part| field::get(new, &["metadata", part]) != field::get(old, &["metadata", part]));

    let generation = field::int(old, &["metadata", "generation"]).unwrap_or(0) + i64::from(changed);
    if generation > 0 {
        field::set(new, &["metadata", "generation"], generation);
    }
}

/// Whether anything except `apiVersion`, `kind` and `metadata` differs. Ignores the status if it is a subresource.
fn content_differs(kind: &Kind, new: &Value, old: &Value) -> bool {
    let counts = |(key, value): &(&String, &Value)| match key.as_str() {
        "apiVersion" | "kind" | "metadata" => false,
        "status" if has_status(kind) => false,
        _ => !value.is_null(),
    };
    let content = |object| -> BTreeMap<_, _> { field::map(object, &[]).into_iter().flatten().filter(counts).collect() };
    content(new) != content(old)
}

#[cfg(test)]
mod tests;
