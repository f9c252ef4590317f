//! Everything special about a kind: computed defaults, fields that create and update reset, extra validation, printer
//! columns. Verbs call [`of`] and never compare kinds themselves.

mod api_access;
mod apps;
mod batch;
mod cluster;
mod core;
pub(crate) mod derived;
mod pod;
pub mod scale;
pub(crate) mod service;

pub use api_access::{API_ACCESS_PATH, join_service_account};
pub use batch::JOB_LABELS;
pub use pod::{default_host_ports, default_service_account, default_tolerations, initial_status as initial_pod_status};

pub(crate) use pod::{CONTAINER_LISTS, quality_of_service};

use std::collections::BTreeMap;

use serde_json::Value;

use crate::kind::{Generation, Kind};
use crate::place;
use crate::table::{self, Printer};
use crate::validate::{self, FieldError};

/// How the status of a new object is set.
#[derive(Clone, Copy)]
pub enum InitialStatus {
    /// What the client sends is dropped.
    Empty,
    /// What the client sends is dropped. There is no status until somebody writes one, unless the schema has a default.
    Absent,
    /// Replaced by a computed one.
    Computed(fn(&Value) -> Value),
    /// Kept: nodes register with their status, and data kinds have none.
    AsSent,
}

/// The hooks of one kind. No function may panic, whatever the shape of the object.
pub struct Hooks {
    /// Sets absent fields. Runs after the declarative defaults, with `metadata.name` and `namespace` set.
    pub defaults: fn(&mut Value),
    pub initial_status: InitialStatus,
    /// On update, keeps the old values of fields that clients may omit. On create (`old` is `None`), computes fields such as
    /// labels from the uid.
    pub prepare: fn(new: &mut Value, old: Option<&Value>),
    /// Like `prepare`, but last before validation, so that no field manager owns what it sets.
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
    pub printer: &'static Printer,
}

impl Hooks {
    const fn plain(printer: &'static Printer) -> Self {
        Self {
            defaults: |_| {},
            initial_status: InitialStatus::Empty,
            prepare: |_, _| {},
            finish: |_, _| {},
            validate: |_, _| {},
            validate_update: |_, _, _| {},
            status_leaves: &[],
            counted_metadata: None,
            name_rule: crate::names::dns1123_subdomain,
            printer,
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

/// Group, kind, hooks. Kinds that are not listed are [`PLAIN`].
static HOOKS: &[(&str, &str, Hooks)] = &[
    (
        "",
        "Pod",
        Hooks::plain(&table::pods::PODS)
            .defaults(pod::defaults)
            .status(InitialStatus::Computed(pod::initial_status))
            .prepare(pod::prepare)
            // Old kubelets send owner references that garbage collection cannot follow.
            .status_leaves(&["ownerReferences"]),
    ),
    (
        "",
        "PodTemplate",
        Hooks::plain(&table::apps::POD_TEMPLATES).defaults(|object| pod::template(object, &["template"])),
    ),
    (
        "",
        "Service",
        Hooks::plain(&table::core::SERVICES)
            .defaults(service::defaults)
            .finish(service::finish)
            .status(InitialStatus::Computed(service::initial_status))
            .named(crate::names::dns1123_label),
    ),
    ("", "Endpoints", Hooks::plain(&table::core::ENDPOINTS).defaults(service::endpoints_defaults)),
    (
        "",
        "Namespace",
        Hooks::plain(&table::core::NAMESPACES)
            .defaults(core::namespace_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"phase": "Active"})))
            .prepare(core::namespace_prepare)
            .named(crate::names::dns1123_label),
    ),
    (
        "",
        "Node",
        Hooks::plain(&table::core::NODES)
            .defaults(core::node_defaults)
            .status(InitialStatus::AsSent)
            .validate(validate::core::node)
            .on_update(validate::core::node_update),
    ),
    (
        "",
        "ConfigMap",
        Hooks::plain(&table::core::CONFIG_MAPS)
            .status(InitialStatus::AsSent)
            .validate(validate::core::config_map)
            .on_update(validate::core::config_map_update),
    ),
    (
        "",
        "Secret",
        Hooks::plain(&table::core::SECRETS)
            .defaults(core::secret_defaults)
            .status(InitialStatus::AsSent)
            .validate(validate::core::secret)
            .on_update(validate::core::secret_update),
    ),
    ("", "Event", Hooks::plain(&table::core::EVENTS).status(InitialStatus::AsSent).named(crate::names::path_segment)),
    (
        "events.k8s.io",
        "Event",
        Hooks::plain(&table::core::EVENTS).status(InitialStatus::AsSent).named(crate::names::path_segment),
    ),
    ("", "ServiceAccount", Hooks::plain(&table::core::SERVICE_ACCOUNTS).status(InitialStatus::AsSent)),
    (
        "",
        "PersistentVolume",
        Hooks::plain(&table::storage::PERSISTENT_VOLUMES)
            .defaults(core::persistent_volume_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"phase": "Pending"}))),
    ),
    (
        "",
        "PersistentVolumeClaim",
        Hooks::plain(&table::storage::PERSISTENT_VOLUME_CLAIMS)
            .defaults(core::claim_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"phase": "Pending"}))),
    ),
    ("", "LimitRange", Hooks::plain(&table::cluster::CREATED).defaults(core::limit_range_defaults)),
    ("", "ResourceQuota", Hooks::plain(&table::cluster::RESOURCE_QUOTAS).defaults(core::quota_defaults)),
    (
        "",
        "ReplicationController",
        Hooks::plain(&table::apps::REPLICATION_CONTROLLERS)
            .defaults(apps::replication_controller_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"replicas": 0}))),
    ),
    (
        "apps",
        "Deployment",
        Hooks::plain(&table::apps::DEPLOYMENTS)
            .counting("annotations")
            .defaults(apps::deployment_defaults)
            .status_leaves(&["labels"]),
    ),
    (
        "apps",
        "ReplicaSet",
        Hooks::plain(&table::apps::REPLICA_SETS)
            .defaults(apps::replica_set_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"replicas": 0}))),
    ),
    (
        "apps",
        "StatefulSet",
        Hooks::plain(&table::apps::STATEFUL_SETS)
            .defaults(apps::stateful_set_defaults)
            .status(InitialStatus::Computed(|_| serde_json::json!({"replicas": 0})))
            .named(crate::names::dns1123_label),
    ),
    (
        "apps",
        "DaemonSet",
        Hooks::plain(&table::apps::DAEMON_SETS)
            .defaults(apps::daemon_set_defaults)
            .status(InitialStatus::Computed(apps::daemon_set_status)),
    ),
    ("apps", "ControllerRevision", Hooks::plain(&table::apps::CONTROLLER_REVISIONS)),
    ("batch", "Job", Hooks::plain(&table::apps::JOBS).defaults(batch::job_defaults).prepare(batch::job_prepare)),
    ("batch", "CronJob", Hooks::plain(&table::apps::CRON_JOBS).defaults(batch::cron_job_defaults)),
    (
        "discovery.k8s.io",
        "EndpointSlice",
        Hooks::plain(&table::core::ENDPOINT_SLICES)
            .counting("labels")
            .defaults(service::slice_defaults)
            .finish(service::finish_slice),
    ),
    (
        "networking.k8s.io",
        "Ingress",
        Hooks::plain(&table::core::INGRESSES).status(InitialStatus::Computed(service::initial_status)),
    ),
    ("networking.k8s.io", "IPAddress", Hooks::plain(&table::settings::IP_ADDRESSES).named(crate::names::path_segment)),
    ("networking.k8s.io", "IngressClass", Hooks::plain(&table::core::INGRESS_CLASSES)),
    (
        "networking.k8s.io",
        "NetworkPolicy",
        Hooks::plain(&table::core::NETWORK_POLICIES).defaults(cluster::network_policy_defaults),
    ),
    (
        "storage.k8s.io",
        "StorageClass",
        Hooks::plain(&table::storage::STORAGE_CLASSES).defaults(core::storage_class_defaults),
    ),
    ("storage.k8s.io", "CSIDriver", Hooks::plain(&table::storage::CSI_DRIVERS).defaults(cluster::csi_driver_defaults)),
    ("storage.k8s.io", "CSINode", Hooks::plain(&table::storage::CSI_NODES)),
    (
        "storage.k8s.io",
        "VolumeAttachment",
        Hooks::plain(&table::storage::VOLUME_ATTACHMENTS).status_leaves(&STATUS_METADATA),
    ),
    (
        "autoscaling",
        "HorizontalPodAutoscaler",
        Hooks::plain(&table::cluster::HORIZONTAL_POD_AUTOSCALERS)
            .defaults(cluster::autoscaler_defaults)
            .validate(validate::autoscaling::autoscaler),
    ),
    (
        "flowcontrol.apiserver.k8s.io",
        "FlowSchema",
        Hooks::plain(&table::settings::FLOW_SCHEMAS)
            .defaults(cluster::flow_schema_defaults)
            .status_leaves(&STATUS_METADATA),
    ),
    (
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        Hooks::plain(&table::settings::PRIORITY_LEVELS)
            .defaults(cluster::priority_level_defaults)
            .status_leaves(&STATUS_METADATA),
    ),
    (
        "policy",
        "PodDisruptionBudget",
        Hooks::plain(&table::cluster::POD_DISRUPTION_BUDGETS).named(crate::names::path_segment),
    ),
    ("coordination.k8s.io", "Lease", Hooks::plain(&table::cluster::LEASES)),
    (
        "scheduling.k8s.io",
        "PriorityClass",
        Hooks::plain(&table::cluster::PRIORITY_CLASSES)
            .defaults(cluster::priority_class_defaults)
            .validate(validate::policy::priority_class)
            .on_update(validate::policy::priority_class_update),
    ),
    ("node.k8s.io", "RuntimeClass", Hooks::plain(&table::cluster::RUNTIME_CLASSES)),
    ("rbac.authorization.k8s.io", "Role", Hooks::plain(&table::cluster::CREATED).named(crate::names::path_segment)),
    (
        "rbac.authorization.k8s.io",
        "ClusterRole",
        Hooks::plain(&table::cluster::CREATED).named(crate::names::path_segment),
    ),
    (
        "rbac.authorization.k8s.io",
        "RoleBinding",
        Hooks::plain(&table::cluster::ROLE_BINDINGS)
            .defaults(cluster::binding_defaults)
            .on_update(validate::core::role_ref_immutable)
            .named(crate::names::path_segment),
    ),
    (
        "rbac.authorization.k8s.io",
        "ClusterRoleBinding",
        Hooks::plain(&table::cluster::ROLE_BINDINGS)
            .defaults(cluster::binding_defaults)
            .on_update(validate::core::role_ref_immutable)
            .named(crate::names::path_segment),
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
        Hooks::plain(&table::cluster::WEBHOOK_CONFIGURATIONS).defaults(cluster::webhook_defaults),
    ),
    (
        "admissionregistration.k8s.io",
        "MutatingWebhookConfiguration",
        Hooks::plain(&table::cluster::WEBHOOK_CONFIGURATIONS).defaults(cluster::mutating_webhook_defaults),
    ),
    (
        "apiextensions.k8s.io",
        "CustomResourceDefinition",
        Hooks::plain(&table::cluster::CREATED)
            .defaults(cluster::definition_defaults)
            .prepare(cluster::definition_prepare)
            .validate(crate::custom::definition::validate)
            .on_update(crate::custom::definition::validate_update)
            .status_leaves(&STATUS_METADATA),
    ),
    (
        "apiregistration.k8s.io",
        "APIService",
        Hooks::plain(&table::cluster::API_SERVICES).named(crate::names::path_segment).status_leaves(&STATUS_METADATA),
    ),
    (
        "certificates.k8s.io",
        "CertificateSigningRequest",
        Hooks::plain(&table::cluster::SIGNING_REQUESTS)
            .named(crate::names::path_segment)
            .prepare(cluster::signing_request_prepare),
    ),
    (
        "quilt.sh",
        "Workload",
        Hooks::plain(&table::apps::WORKLOADS)
            .validate(validate::workload::workload)
            .status(InitialStatus::Empty)
            .status_leaves(&STATUS_METADATA),
    ),
    ("networking.k8s.io", "ServiceCIDR", Hooks::plain(&table::settings::SERVICE_CIDRS).status_leaves(&STATUS_METADATA)),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicy",
        Hooks::plain(&table::settings::VALIDATING_POLICIES).status_leaves(&STATUS_METADATA),
    ),
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicy", Hooks::plain(&table::settings::MUTATING_POLICIES)),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicyBinding",
        Hooks::plain(&table::settings::POLICY_BINDINGS),
    ),
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicyBinding", Hooks::plain(&table::settings::POLICY_BINDINGS)),
    (
        "resource.k8s.io",
        "ResourceClaim",
        Hooks::plain(&table::settings::RESOURCE_CLAIMS).status_leaves(&STATUS_METADATA),
    ),
    ("resource.k8s.io", "ResourceSlice", Hooks::plain(&table::settings::RESOURCE_SLICES)),
    ("storage.k8s.io", "VolumeAttributesClass", Hooks::plain(&table::settings::ATTRIBUTES_CLASSES)),
    ("storage.k8s.io", "CSIStorageCapacity", Hooks::plain(&table::cluster::CREATED)),
    ("metrics.k8s.io", "NodeMetrics", Hooks::plain(&table::cluster::NODE_METRICS)),
    ("metrics.k8s.io", "PodMetrics", Hooks::plain(&table::cluster::POD_METRICS)),
];

/// The hooks of built-in kinds without special behaviour.
static PLAIN: Hooks = Hooks::plain(&table::PLAIN).status_leaves(&STATUS_METADATA);

/// The hooks of every custom kind.
static CUSTOM: Hooks = Hooks::plain(&table::PLAIN).status(InitialStatus::Absent).status_leaves(&STATUS_METADATA);

/// Sets all defaults of `kind`. Every stored object went through this. Idempotent.
pub fn complete(kind: &Kind, object: &mut Value) {
    match &kind.custom {
        Some(version) => crate::custom::defaults::fill(&version.schema, object),
        None => crate::default::fill(kind.node(), object),
    }
    (of(kind).defaults)(object);
    crate::always_written::fill(kind, object);
}

/// Moves the `stringData` of a Secret into its `data`, without setting any default. Leaves other kinds alone.
pub fn merge_string_data(kind: &Kind, object: &mut Value) {
    if kind.group.is_empty() && kind.kind == "Secret" {
        core::merge_string_data(object);
    }
}

/// The hooks of `kind`.
#[must_use]
pub fn of(kind: &Kind) -> &'static Hooks {
    if kind.custom.is_some() {
        return &CUSTOM;
    }
    let own = HOOKS.iter().find(|(group, name, _)| *group == kind.group && *name == kind.kind);
    own.map_or(&PLAIN, |(_, _, hooks)| hooks)
}

/// The part of an object that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdatedPart {
    /// Everything except the status.
    Main,
    /// The `status` subresource: the status, and as much metadata as the kind allows.
    Status,
    /// The subresource of Pods for `spec.ephemeralContainers`, and only these.
    EphemeralContainers,
    /// The subresource of Pods for the resources of containers, and only these.
    Resize,
}

/// Fields of metadata that only the control plane writes.
pub(crate) const OWN_METADATA: [&str; 7] =
    ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"];

/// Parts of `metadata` that a write through `/status` may change, unless the kind excludes them.
pub const STATUS_METADATA: [&str; 4] = ["annotations", "finalizers", "labels", "ownerReferences"];

/// Whether status is written through its own subresource.
fn has_status(kind: &Kind) -> bool {
    kind.subresource("status").is_some()
}

/// Turns a decoded object with defaults into a new one: sets status and generation, drops what only existing objects have.
///
/// The caller has set `metadata.uid`, `name`, `namespace` and `creationTimestamp`.
pub fn prepare_for_create(kind: &Kind, object: &mut Value) {
    for field in ["resourceVersion", "selfLink", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"] {
        place::remove(object, &["metadata", field]);
    }
    let hooks = of(kind);
    if has_status(kind) {
        match hooks.initial_status {
            InitialStatus::AsSent => {}
            InitialStatus::Absent => {
                place::remove(object, &["status"]);
                // The status itself may have a default.
                complete(kind, object);
            }
            InitialStatus::Empty => {
                place::set(object, &["status"], serde_json::json!({}));
            }
            InitialStatus::Computed(make) => {
                let status = make(object);
                place::set(object, &["status"], status);
            }
        }
    }
    (hooks.prepare)(object, None);
    crate::always_written::fill(kind, object);
    if kind.generation != Generation::None {
        place::set(object, &["metadata", "generation"], 1);
    }
}

/// Makes `new` a valid successor of `old`: takes the fields that a write of `part` may not change from `old`, and
/// increments the generation if needed. `new` is decoded and has its defaults.
pub fn prepare_for_update(kind: &Kind, new: &mut Value, old: &Value, part: UpdatedPart) {
    match part {
        UpdatedPart::Status => {
            let sent = std::mem::replace(new, old.clone());
            place::keep(new, &sent, &["status"]);
            place::keep(new, &sent, &["metadata", "managedFields"]);
            let leaves = of(kind).status_leaves;
            for part in STATUS_METADATA.into_iter().filter(|part| !leaves.contains(part)) {
                place::keep(new, &sent, &["metadata", part]);
            }
        }
        UpdatedPart::EphemeralContainers | UpdatedPart::Resize => {
            let sent = std::mem::replace(new, old.clone());
            if part == UpdatedPart::Resize {
                pod::take_resources(new, &sent);
            } else {
                place::keep(new, &sent, &["spec", "ephemeralContainers"]);
            }
            place::keep(new, &sent, &["metadata", "managedFields"]);
            raise_generation(kind, new, old);
        }
        UpdatedPart::Main => {
            place::remove(new, &["metadata", "selfLink"]);
            place::remove(new, &["metadata", "resourceVersion"]);
            for field in OWN_METADATA {
                place::keep(new, old, &["metadata", field]);
            }
            if has_status(kind) {
                place::keep(new, old, &["status"]);
            }
            (of(kind).prepare)(new, Some(old));
            raise_generation(kind, new, old);
        }
    }
}

fn raise_generation(kind: &Kind, new: &mut Value, old: &Value) {
    let changed = match kind.generation {
        Generation::None => return,
        Generation::Spec => place::get(new, &["spec"]) != place::get(old, &["spec"]),
        Generation::Content => content_differs(kind, new, old),
    };
    let changed = changed
        || of(kind)
            .counted_metadata
            .is_some_and(|part| place::get(new, &["metadata", part]) != place::get(old, &["metadata", part]));
    let generation = place::int(old, &["metadata", "generation"]).unwrap_or(0) + i64::from(changed);
    if generation > 0 {
        place::set(new, &["metadata", "generation"], generation);
    }
}

/// Whether anything except `apiVersion`, `kind` and `metadata` differs. Ignores the status if it is a subresource.
fn content_differs(kind: &Kind, new: &Value, old: &Value) -> bool {
    let counts = |(key, value): &(&String, &Value)| match key.as_str() {
        "apiVersion" | "kind" | "metadata" => false,
        "status" if has_status(kind) => false,
        _ => !value.is_null(),
    };
    let content = |object| -> BTreeMap<_, _> { place::map(object, &[]).into_iter().flatten().filter(counts).collect() };
    content(new) != content(old)
}

#[cfg(test)]
mod tests;
