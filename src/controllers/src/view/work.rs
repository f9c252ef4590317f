//! [`Controller`] lists all controllers. A controller and the key that it is to reconcile are one unit of [`Work`].

use quilt_proto::Key;

/// A controller, and the key it is to reconcile.
pub type Work = (Controller, Key);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Controller {
    /// `HorizontalPodAutoscalers`.
    Autoscaler,
    Workload,
    Deployment,
    /// `ReplicaSets` and `ReplicationControllers`.
    ReplicaSet,
    StatefulSet,
    DaemonSet,
    CronJob,
    Job,
    /// Endpoints and `EndpointSlices` of Services.
    Endpoints,
    /// Addresses of Services of type `LoadBalancer`.
    LoadBalancer,
    /// `IPAddresses` of Services, and `ServiceCIDRs`.
    Addresses,
    /// Status of `PodDisruptionBudgets`.
    Budget,
    Node,
    /// Removes Pods whose node will never report that they have stopped, and finished Pods beyond a limit.
    Termination,
    /// Garbage collection by owner references.
    Garbage,
    NamespaceDefaults,
    /// Deletion of namespaces.
    Namespace,
    /// Names and conditions of the `CustomResourceDefinitions` in one API group, and the `APIServices` of their
    /// versions.
    Definition,
    /// Deletion of `CustomResourceDefinitions` and their objects.
    CustomObjects,
    /// Rules of aggregated `ClusterRoles`.
    Aggregation,
    /// Usage of `ResourceQuotas`.
    Quota,
    /// `PersistentVolumeClaims`.
    Claim,
    /// `PersistentVolumes`.
    Volume,
    /// The claims of Pods' `ephemeral` volumes.
    Ephemeral,
    /// The `VolumeAttachments` of a node.
    Attachment,
    /// Deletion of `VolumeAttributesClasses`.
    AttributesClass,
}

impl Controller {
    pub const ALL: [Self; 26] = [
        Self::Definition,
        Self::Node,
        Self::Autoscaler,
        Self::Workload,
        Self::Deployment,
        Self::ReplicaSet,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::CronJob,
        Self::Job,
        Self::Termination,
        Self::Garbage,
        Self::CustomObjects,
        Self::Namespace,
        Self::NamespaceDefaults,
        Self::Endpoints,
        Self::LoadBalancer,
        Self::Addresses,
        Self::Budget,
        Self::Aggregation,
        Self::Quota,
        Self::Ephemeral,
        Self::Claim,
        Self::Volume,
        Self::Attachment,
        Self::AttributesClass,
    ];

    /// Returns the controller's name in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Autoscaler => "autoscaler",
            Self::Workload => "workload",
            Self::Deployment => "deployment",
            Self::ReplicaSet => "replicaset",
            Self::StatefulSet => "statefulset",
            Self::DaemonSet => "daemonset",
            Self::CronJob => "cronjob",
            Self::Job => "job",
            Self::Endpoints => "endpoints",
            Self::LoadBalancer => "load_balancer",
            Self::Addresses => "addresses",
            Self::Budget => "disruption",
            Self::Node => "node",
            Self::Termination => "termination",
            Self::NamespaceDefaults => "furnishing",
            Self::Garbage => "garbage",
            Self::Namespace => "namespace",
            Self::Definition => "definition",
            Self::CustomObjects => "custom_objects",
            Self::Aggregation => "aggregation",
            Self::Quota => "quota",
            Self::Claim => "claim",
            Self::Volume => "volume",
            Self::Ephemeral => "ephemeral",
            Self::Attachment => "attachment",
            Self::AttributesClass => "attributes_class",
        }
    }
}
