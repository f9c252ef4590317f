//! Well-known labels, annotations, taints and resources: names by which the API, the controllers and the scheduler
//! exchange facts on objects.
//!
//! A comment that begins with a kind, such as "Node:", describes an annotation on objects of that kind, unless it says
//! label or condition.
//!
//! The *Quilt API* is the control plane's own REST API beside the Kubernetes API. A *Workload* is Quilt's own kind that
//! runs a number of Pods. An *agent* is Quilt's counterpart of the kubelet.

/// Prefix of the names that only the control plane writes.
pub const PREFIX: &str = "quilt.sh/";

/// Node, label: a Quilt agent runs the node.
pub const AGENT: &str = "quilt.sh/agent";
/// Node, label: the architecture of its processors.
pub const ARCH: &str = "kubernetes.io/arch";
/// Node: its name in the Quilt API, which need not be a valid Kubernetes name.
pub const NAME: &str = "quilt.sh/name";
/// Node and Pod: the labels exactly as they were sent to the Quilt API, valid in Kubernetes or not, as JSON.
pub const LABELS: &str = "quilt.sh/labels";
/// Node: the network settings that were allocated to it and that no Node field holds, as JSON.
pub const ALLOCATION: &str = "quilt.sh/allocation";
/// Node: the version of its agent.
pub const AGENT_VERSION: &str = "quilt.sh/agent-version";
/// Annotation of a Node with the resources that its agent has device plugins for, separated by commas.
pub const DEVICE_RESOURCES: &str = "quilt.sh/device-resources";
/// Listed in the `declaredFeatures` of a Node whose agent resizes Pods.
pub const RESIZE_FEATURE: &str = "InPlacePodVerticalScaling";
/// Node: the last state its agent reported, except `draining`.
pub const REPORTED_STATE: &str = "quilt.sh/reported-state";
/// Node: the last taints its agent reported, as JSON.
pub const REPORTED_TAINTS: &str = "quilt.sh/reported-taints";
/// Node: its GPUs, as JSON.
pub const GPU_INVENTORY: &str = "quilt.sh/gpu-inventory";
/// Node: facts about its GPU runtime, as JSON.
pub const GPU_RUNTIME: &str = "quilt.sh/gpu-runtime";
/// Node: facts about its VM runtime, as JSON.
pub const VMM_RUNTIME: &str = "quilt.sh/vmm-runtime";
/// Node: the IDs of the hosts whose heartbeats for it were accepted, the current one last.
///
/// A host chooses a new ID at each boot. `REFUSED_HOSTS` lists the IDs of hosts that turned out to be copies of the
/// real host, such as a cloned virtual machine.
pub const HOSTS: &str = "quilt.sh/hosts";
pub const REFUSED_HOSTS: &str = "quilt.sh/refused-hosts";
/// Node: SHA-256 of the `ca.crt` that its agent has, in hex.
pub const CA_SHA256: &str = "quilt.sh/ca-sha256";
/// Node: SHA-256 of the certificate of its agent's kubelet-compatible endpoint, in hex.
pub const KUBELET_CERT_SHA256: &str = "quilt.sh/kubelet-cert-sha256";
/// Node: `true` if its agent terminates deleted Pods itself and reports when they have ended.
pub const POD_AGENT: &str = "quilt.sh/pod-agent";
/// Node: `true` if its agent connects its Pods, carries the traffic of Services and enforces network policies.
pub const POD_NETWORK: &str = "quilt.sh/pod-network";
/// Node: what its agent has reported about its connections to other nodes, such as its port for WireGuard, as JSON.
pub const PEERING: &str = "quilt.sh/peering";

/// Pod: the id of its placement, which is one replica of a Workload as the Quilt API shows it. A placement outlives its
/// Pod: a Pod that replaces this one carries the same id.
pub const PLACEMENT_ID: &str = "quilt.sh/placement-id";
/// Pod: its index among the Pods of its owner.
pub const REPLICA_INDEX: &str = "quilt.sh/replica-index";
/// Pod: uid of the Pod that it replaces, which is deleted when this Pod is bound to a node.
pub const REPLACES: &str = "quilt.sh/replaces";
/// Workload: how many of its Pods are still to move, one after the other, to nodes that hold fewer of them. Pod: it was
/// created for such a move.
pub const SPREAD: &str = "quilt.sh/spread";
/// Pod: hash of the Workload spec it was created from.
pub const SPEC_HASH: &str = "quilt.sh/spec-hash";
/// Pod: why its placement was moved.
pub const MESSAGE: &str = "quilt.sh/message";
/// Pod: ids of its GPUs, separated by commas: those its Workload asks for, or those assigned when it was bound.
pub const GPU_IDS: &str = "quilt.sh/gpu-ids";
/// Pod, label: uid of its Workload.
pub const WORKLOAD: &str = "quilt.sh/workload";
/// Pod, condition type: its reason is the state the agent reported, where the rest of the status does not imply it.
pub const PLACEMENT_STATE: &str = "quilt.sh/placement-state";
/// Placeholder image of a Pod whose Workload names no image. The Quilt API does not show it.
pub const NO_IMAGE: &str = "quilt.sh/none";

/// Workload: unix seconds of the last change of its spec.
pub const UPDATED_AT: &str = "quilt.sh/updated-at";
/// Label: the name of the *application*, a group of objects that were applied from manifests through the Quilt API. It
/// is the only name under [`PREFIX`] that users write.
pub const APPLICATION: &str = "quilt.sh/application";

/// Resource that counts GPUs.
pub const GPU: &str = "quilt.sh/gpu";

/// Taint of a node that is being drained.
pub const TAINT_DRAINING: &str = "quilt.sh/draining";
/// Taint of a node whose condition Ready is False.
pub const TAINT_NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Taint of a node that has stopped sending heartbeats.
pub const TAINT_UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Taint that users set on a node that is not ready and whose Pods have certainly stopped.
pub const TAINT_OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Taint of a cordoned node.
pub const TAINT_UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// `StorageClass`, annotation: `true` for the class of claims that name none.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// Provisioner of volumes that are directories of nodes, and the driver that their PersistentVolumes name.
pub const LOCAL_VOLUMES: &str = "volumes.quilt.sh";
/// Node, label: its host name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// Pod: its cost of deletion; a `ReplicaSet` that shrinks deletes cheap Pods first.
pub const POD_DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// `EndpointSlice`, label: its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// `EndpointSlice`, label: the controller that maintains it.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Secret with a service-account token: the name of the service account.
pub const SERVICE_ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
/// Secret with a service-account token: the uid of the service account.
pub const SERVICE_ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// Secret with a service-account token: the id of the token, which is no secret.
pub const SERVICE_ACCOUNT_TOKEN_ID: &str = "quilt.sh/token-id";
/// The type of Secrets with a service-account token.
pub const SERVICE_ACCOUNT_TOKEN: &str = "kubernetes.io/service-account-token";
/// The whole manifest that `kubectl apply` sent last.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Reasons of a waiting container that has failed and will be started again.
pub const FAILING_REASONS: [&str; 8] = [
    "CrashLoopBackOff",
    "Error",
    "RunContainerError",
    "CreateContainerError",
    "CreateContainerConfigError",
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
];

/// Group of the control plane's own records, such as join tokens. No object of it is served.
pub const INTERNAL_GROUP: &str = "internal.quilt.sh";

/// Returns the architecture of this program, named as in Go and Kubernetes.
#[must_use]
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        same => same,
    }
}

/// Annotation of a mirror Pod: the copy of a static Pod that its kubelet creates in the API.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// Namespace and name of the Service of the API.
pub const API_SERVICE: (&str, &str) = ("default", "kubernetes");
/// The Kubernetes version whose built-in kinds the API serves.
pub const KUBERNETES_VERSION: (u32, u32) = (1, 36);
/// CustomResourceDefinition in a Kubernetes API group: the URL of the Kubernetes project's approval of that API, or the
/// reason why there is none.
pub const API_APPROVAL: &str = "api-approved.kubernetes.io";
