//! [`Pod`]: the fields of a v1 Pod that the agent uses. The types have the names and meanings of the Kubernetes API.
//!
//! | module | job |
//! | --- | --- |
//! | [`assignment`] | a Pod that is bound to this node, together with its references and tokens |
//! | [`references`] | the contents of the ConfigMaps, Secrets and claims that a Pod refers to |
//! | [`expansion`] | expands `$(NAME)` in commands and variables |
//! | [`resize`] | requests and limits |
//! | [`restart`] | restart policies and rules |
//! | [`security`] | security contexts |

pub(crate) mod assignment;
pub(crate) mod expansion;
pub(crate) mod references;
mod resize;
mod restart;
pub(crate) mod security;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quilt_api_types::network::Protocol;
use quilt_values::phase;
use serde::Deserialize;
use serde_json::{Value, json};
use thiserror::Error;

pub(crate) use self::resize::{Resources, Sizing};
pub(crate) use self::restart::{AfterExit, RestartPolicy};

/// Kubernetes' default of `terminationGracePeriodSeconds`.
const GRACE_SECS: u64 = 30;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Pod {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
    /// The Pod's conditions as the control plane stores them. The agent keeps their transition times in its reports.
    pub(crate) conditions: Vec<Value>,
    /// The phase in the control plane; empty if the Pod was restored from disk.
    pub(crate) phase: String,
    /// Whether no node has reported the start of the Pod yet.
    pub(crate) is_new: bool,
    /// The [summary](summarize_status) of the status in the control plane.
    pub(crate) status: Value,
    /// The object without its status, which is stored on disk to restore the Pod.
    pub(crate) object: Value,
}

/// Why the node does not run a Pod, or does not resize it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Refusal {
    pub(crate) reason: String,
    pub(crate) message: String,
}

impl Refusal {
    pub(crate) fn new(reason: &str, message: &str) -> Self {
        Self { reason: reason.to_owned(), message: message.to_owned() }
    }
}

#[derive(Debug, Error)]
pub(crate) enum PodError {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{field} \"{value}\" cannot be used as a file name")]
    Name { field: &'static str, value: String },
    #[error(transparent)]
    Shape(#[from] serde_json::Error),
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Metadata {
    pub(crate) generation: i64,
    pub(crate) creation_timestamp: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) deletion_timestamp: Option<String>,
    pub(crate) deletion_grace_period_seconds: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodSpec {
    pub(crate) init_containers: Vec<Container>,
    pub(crate) containers: Vec<Container>,
    /// Added by users while the Pod runs.
    pub(crate) ephemeral_containers: Vec<Container>,
    pub(crate) restart_policy: RestartPolicy,
    pub(crate) termination_grace_period_seconds: Option<i64>,
    pub(crate) active_deadline_seconds: Option<u64>,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) service_account_name: Option<String>,
    /// The name of the Node object. It may differ from the name that the agent has registered with, because the Node's
    /// name has no capital letters and is unique.
    pub(crate) node_name: String,
    pub(crate) readiness_gates: Vec<ReadinessGate>,
    pub(crate) priority: i32,
    /// The requests and limits of all containers together.
    pub(crate) resources: Resources,
    pub(crate) security_context: security::PodSecurityContext,
    /// The handler of the Pod's RuntimeClass. Until the control plane has sent that class, this is the class's name.
    pub(crate) runtime_class_name: String,
    pub(crate) host_network: bool,
    #[serde(rename = "hostPID")]
    pub(crate) host_pid: bool,
    #[serde(rename = "hostIPC")]
    pub(crate) host_ipc: bool,
    pub(crate) host_users: Option<bool>,
    pub(crate) share_process_namespace: bool,
    pub(crate) hostname: String,
    pub(crate) subdomain: String,
    /// Replaces `hostname` and `subdomain`, as seen from inside the Pod.
    pub(crate) hostname_override: Option<String>,
    #[serde(rename = "setHostnameAsFQDN")]
    pub(crate) set_hostname_as_fqdn: bool,
    pub(crate) host_aliases: Vec<HostAlias>,
    pub(crate) dns_policy: String,
    pub(crate) dns_config: DnsConfig,
    pub(crate) enable_service_links: Option<bool>,
    /// Claims of dynamic resource allocation. They are not supported: a Pod that has any never starts.
    pub(crate) resource_claims: Vec<Value>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HostAlias {
    pub(crate) ip: String,
    pub(crate) hostnames: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DnsConfig {
    pub(crate) nameservers: Vec<String>,
    pub(crate) searches: Vec<String>,
    pub(crate) options: Vec<DnsOption>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DnsOption {
    pub(crate) name: String,
    pub(crate) value: Option<String>,
}

impl PodSpec {
    /// The containers of all kinds.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.init_containers.iter().chain(&self.containers).chain(&self.ephemeral_containers)
    }

    pub(crate) fn find_container(&self, name: &str) -> Option<&Container> {
        self.all_containers().find(|container| container.name == name)
    }

    /// Whether `name` is an init container that runs to its end, and not a sidecar.
    pub(crate) fn is_step(&self, name: &str) -> bool {
        self.init_containers.iter().any(|container| container.name == name && !Pod::is_sidecar(container))
    }

    /// The names of the volumes that any container mounts, uses as a block device, or reads variables from.
    pub(crate) fn list_used_volumes(&self) -> BTreeSet<&str> {
        let mounted = self.all_containers().flat_map(|container| &container.volume_mounts).map(|mount| &*mount.name);
        let variables = self.all_containers().flat_map(|container| &container.env);
        let devices = self.all_containers().flat_map(|container| &container.volume_devices).map(|it| &*it.name);
        mounted
            .chain(devices)
            .chain(variables.filter_map(|env| Some(&*env.value_from.as_ref()?.file_key_ref.as_ref()?.volume_name)))
            .collect()
    }
}

/// A condition that another controller sets. Without it the Pod is not ready.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ReadinessGate {
    pub(crate) condition_type: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) command: Vec<String>,
    pub(crate) args: Vec<String>,
    pub(crate) working_dir: Option<String>,
    /// Whether clients can write to the standard input. Otherwise it is empty.
    pub(crate) stdin: bool,
    /// Whether the standard input ends with the first client.
    pub(crate) stdin_once: bool,
    pub(crate) tty: bool,
    pub(crate) env: Vec<EnvVar>,
    /// The sources of `envFrom`. The variables that they define are kept separately, in `references::References`.
    pub(crate) env_from: Vec<Value>,
    pub(crate) ports: Vec<Port>,
    pub(crate) volume_mounts: Vec<VolumeMount>,
    pub(crate) volume_devices: Vec<VolumeDevice>,
    pub(crate) resources: Resources,
    pub(crate) resize_policy: Vec<resize::ResizePolicy>,
    pub(crate) restart_policy: Option<RestartPolicy>,
    pub(crate) restart_policy_rules: Vec<restart::RestartRule>,
    pub(crate) readiness_probe: Option<Probe>,
    pub(crate) liveness_probe: Option<Probe>,
    pub(crate) startup_probe: Option<Probe>,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) image_pull_policy: String,
    pub(crate) security_context: security::SecurityContext,
    pub(crate) termination_message_path: String,
    pub(crate) termination_message_policy: String,
    /// For an ephemeral container, the name of the container whose processes it sees.
    pub(crate) target_container_name: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct EnvVar {
    pub(crate) name: String,
    pub(crate) value: Option<String>,
    pub(crate) value_from: Option<EnvSource>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct EnvSource {
    pub(crate) field_ref: Option<FieldRef>,
    pub(crate) resource_field_ref: Option<ResourceFieldRef>,
    pub(crate) config_map_key_ref: Option<KeyRef>,
    pub(crate) secret_key_ref: Option<KeyRef>,
    pub(crate) file_key_ref: Option<FileKeyRef>,
}

/// A variable in a file that an init container has written.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FileKeyRef {
    pub(crate) volume_name: String,
    pub(crate) path: String,
    pub(crate) key: String,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FieldRef {
    pub(crate) field_path: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ResourceFieldRef {
    pub(crate) container_name: String,
    pub(crate) resource: String,
    pub(crate) divisor: Option<Value>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct KeyRef {
    pub(crate) name: String,
    pub(crate) key: String,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Port {
    pub(crate) name: String,
    pub(crate) container_port: u16,
    /// The port on the host, or 0 for none.
    pub(crate) host_port: u16,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: String,
    pub(crate) protocol: Protocol,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeMount {
    pub(crate) name: String,
    pub(crate) mount_path: String,
    pub(crate) sub_path: String,
    /// A `sub_path` with references to variables. At most one of the two fields is set.
    pub(crate) sub_path_expr: String,
    pub(crate) read_only: bool,
    pub(crate) recursive_read_only: String,
    pub(crate) mount_propagation: MountPropagation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub(crate) enum MountPropagation {
    #[default]
    None,
    HostToContainer,
    Bidirectional,
}

/// A volume of a Pod. Exactly one of its sources is set.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) empty_dir: Option<Value>,
    pub(crate) host_path: Option<HostPath>,
    pub(crate) config_map: Option<FileSource>,
    pub(crate) secret: Option<FileSource>,
    pub(crate) projected: Option<Projected>,
    #[serde(rename = "downwardAPI")]
    pub(crate) downward_api: Option<DownwardApi>,
    pub(crate) persistent_volume_claim: Option<ClaimSource>,
    pub(crate) csi: Option<CsiSource>,
    pub(crate) nfs: Option<NfsSource>,
    pub(crate) image: Option<ImageSource>,
    /// Sources that the agent does not support, by the name of their field.
    #[serde(flatten)]
    pub(crate) others: BTreeMap<String, Value>,
}

impl Volume {
    /// Whether the volume's source has `readOnly` set.
    pub(crate) fn is_read_only(&self) -> bool {
        self.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only)
            || self.nfs.as_ref().is_some_and(|nfs| nfs.read_only)
            || self.csi.as_ref().is_some_and(|csi| csi.read_only)
    }
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ImageSource {
    pub(crate) reference: String,
    pub(crate) pull_policy: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct NfsSource {
    pub(crate) server: String,
    pub(crate) path: String,
    pub(crate) read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeDevice {
    pub(crate) name: String,
    pub(crate) device_path: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClaimSource {
    pub(crate) claim_name: String,
    pub(crate) read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct CsiSource {
    pub(crate) driver: String,
    pub(crate) read_only: bool,
    pub(crate) volume_attributes: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HostPath {
    pub(crate) path: String,
    /// The type of file that must exist at the path, or that is created there.
    #[serde(rename = "type")]
    pub(crate) kind: String,
}

/// A ConfigMap or Secret as the source of a volume.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FileSource {
    #[serde(alias = "secretName")]
    pub(crate) name: String,
    pub(crate) items: Vec<KeyItem>,
    pub(crate) optional: bool,
    pub(crate) default_mode: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct KeyItem {
    pub(crate) key: String,
    pub(crate) path: String,
    pub(crate) mode: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Projected {
    pub(crate) sources: Vec<Value>,
    pub(crate) default_mode: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DownwardApi {
    pub(crate) items: Vec<DownwardItem>,
    pub(crate) default_mode: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DownwardItem {
    pub(crate) path: String,
    pub(crate) mode: Option<u32>,
    pub(crate) field_ref: Option<FieldRef>,
    pub(crate) resource_field_ref: Option<ResourceFieldRef>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Lifecycle {
    pub(crate) post_start: Option<Action>,
    pub(crate) pre_stop: Option<Action>,
}

/// The action of a probe or a hook.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Action {
    pub(crate) exec: Option<ExecAction>,
    pub(crate) http_get: Option<HttpGetAction>,
    pub(crate) tcp_socket: Option<TcpSocketAction>,
    pub(crate) sleep: Option<SleepAction>,
    pub(crate) grpc: Option<GrpcAction>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GrpcAction {
    pub(crate) port: u16,
    pub(crate) service: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ExecAction {
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HttpGetAction {
    pub(crate) path: String,
    pub(crate) port: Value,
    pub(crate) host: String,
    pub(crate) scheme: String,
    pub(crate) http_headers: Vec<HttpHeader>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HttpHeader {
    pub(crate) name: String,
    pub(crate) value: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TcpSocketAction {
    pub(crate) port: Value,
    pub(crate) host: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SleepAction {
    pub(crate) seconds: u64,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Probe {
    #[serde(flatten)]
    pub(crate) action: Action,
    pub(crate) initial_delay_seconds: Option<u64>,
    pub(crate) period_seconds: Option<u64>,
    pub(crate) timeout_seconds: Option<u64>,
    pub(crate) success_threshold: Option<u32>,
    pub(crate) failure_threshold: Option<u32>,
    pub(crate) termination_grace_period_seconds: Option<u64>,
}

impl Pod {
    /// Creates the tracing span for work on this Pod. The span has the level `ERROR`, so that the log names the Pod
    /// even if it shows only warnings and errors.
    pub(crate) fn create_span(&self) -> tracing::Span {
        // The field is not called `name`, because a JSON log uses that for the name of the span.
        tracing::error_span!(parent: None, "pod", namespace = %self.namespace, pod = %self.name, uid = %self.uid)
    }

    /// Parses a Pod. Names that become part of a path are checked, so that none leads out of the pod's directory.
    pub(crate) fn parse(object: &Value) -> Result<Self, PodError> {
        let mut object = object.clone();
        drop_nulls(&mut object);

        let text = |field: &'static str, value: &Value| -> Result<String, PodError> {
            let value = value.as_str().ok_or(PodError::Missing(field))?;
            check_name(field, value)?;
            Ok(value.to_owned())
        };
        let namespace = text("metadata.namespace", &object["metadata"]["namespace"])?;
        let name = text("metadata.name", &object["metadata"]["name"])?;
        let uid = text("metadata.uid", &object["metadata"]["uid"])?;

        let metadata = Metadata::deserialize(&object["metadata"])?;
        let mut spec = PodSpec::deserialize(&object["spec"])?;
        if spec.containers.is_empty() {
            return Err(PodError::Missing("spec.containers"));
        }

        for container in spec.all_containers() {
            check_name("spec.containers[].name", &container.name)?;
        }
        for volume in &mut spec.volumes {
            check_name("spec.volumes[].name", &volume.name)?;
            if volume.others.remove("ephemeral").is_some() {
                let claim_name = quilt_values::volumes::ephemeral_claim_name(&name, &volume.name);
                volume.persistent_volume_claim = Some(ClaimSource { claim_name, read_only: false });
            }
        }

        let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let phase = object["status"]["phase"].as_str().unwrap_or_default().to_owned();
        let status = summarize_status(&object["status"]);
        let is_new = object["status"]["startTime"].is_null();
        if let Some(fields) = object.as_object_mut() {
            fields.remove("status");
        }

        Ok(Self { namespace, name, uid, metadata, spec, conditions, phase, is_new, status, object })
    }

    /// Returns the phase in which the Pod has ended, if it has. That phase never changes.
    pub(crate) fn ended_phase(&self) -> Option<&'static str> {
        phase::terminal(&self.phase)
    }

    /// The status of a condition in the control plane.
    pub(crate) fn find_condition(&self, kind: &str) -> Option<&str> {
        self.conditions.iter().find(|condition| condition["type"] == kind)?["status"].as_str()
    }

    /// Whether the Pod has at least the priority of the class `system-cluster-critical`.
    pub(crate) fn is_critical(&self) -> bool {
        self.spec.priority >= 2_000_000_000
    }

    pub(crate) fn deletion_requested(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Whether a volume needs a service-account token.
    pub(crate) fn needs_tokens(&self) -> bool {
        let projected = self.spec.volumes.iter().filter_map(|volume| volume.projected.as_ref());
        projected.flat_map(|projected| &projected.sources).any(|source| source["serviceAccountToken"].is_object())
    }

    /// The time between SIGTERM and SIGKILL.
    pub(crate) fn grace(&self) -> Duration {
        let seconds = self
            .metadata
            .deletion_grace_period_seconds
            .or(self.spec.termination_grace_period_seconds)
            .map_or(GRACE_SECS, |seconds| u64::try_from(seconds).unwrap_or(0));
        Duration::from_secs(seconds)
    }

    /// Whether an init container is a sidecar, which keeps running beside the main containers.
    pub(crate) fn is_sidecar(container: &Container) -> bool {
        container.restart_policy == Some(RestartPolicy::Always)
    }
}

fn check_name(field: &'static str, value: &str) -> Result<(), PodError> {
    let is_plain = !value.is_empty()
        && value.len() <= 253
        && value != "."
        && value != ".."
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));

    if is_plain {
        return Ok(());
    }
    Err(PodError::Name { field, value: value.to_owned() })
}

/// Removes null fields, which mean the same as absent ones.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_name, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// Extracts the parts of a Pod's status that the control plane stores exactly as they are reported. If they differ from
/// the last report, the control plane has lost that report.
pub(crate) fn summarize_status(status: &Value) -> Value {
    let items = |field: &str| status[field].as_array().into_iter().flatten();
    let containers = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"].into_iter();
    let containers = containers.flat_map(items).map(|container| {
        let state = ["waiting", "running", "terminated"].map(|state| container["state"][state].is_object());
        json!([container["name"], container["ready"] == true, container["restartCount"].as_u64().unwrap_or(0), state])
    });

    let is_ready = items("conditions").any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    json!([status["phase"], status["podIP"], is_ready, containers.collect::<Vec<_>>()])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Pod, PodError, RestartPolicy};

    /// Null fields are treated as absent, and a uid that would lead out of the pod's directory is refused.
    #[test]
    fn null_fields_and_path_traversal() {
        let object = json!({
            "metadata": {"namespace": "default", "name": "web", "uid": "u-1", "labels": null},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "command": ["/bin/true"], "args": null}]},
        });
        let pod = Pod::parse(&object).expect("a pod");
        assert_eq!(pod.spec.restart_policy, RestartPolicy::Never);
        assert_eq!(pod.grace().as_secs(), 30);

        let mut climbing = object;
        climbing["metadata"]["uid"] = json!("../..");
        assert!(matches!(Pod::parse(&climbing), Err(PodError::Name { .. })));
    }
}
