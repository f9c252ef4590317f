//! The controllers. Each is a pure function `(view, key, context) → plan`, which [`Controller::reconcile`] calls.
//!
//! The *view* is the cluster's state as the controller sees it, the *key* names the object to reconcile, and the *plan*
//! is the resulting writes, which are committed as one transaction.
//!
//! - Workloads: `deployment.rs`, `replicaset.rs`, `statefulset.rs`, `daemonset.rs`, `job.rs`, `cronjob.rs`,
//!   `workload.rs` and `autoscaler.rs`. They share `set.rs`, `revision.rs`, `ownership.rs` and `folded.rs`;
//!   `statefulset_claims.rs` has the claims of StatefulSets.
//! - Nodes and evictions: `node.rs`, `taint.rs`, `termination.rs`, `finished_pods.rs`, `budget.rs` and `disruption.rs`.
//! - Services: `endpoints.rs`, `mirroring.rs`, `load_balancer.rs` and `addresses.rs`. They share `slices.rs` and
//!   `subsets.rs`.
//! - Storage: `claim.rs`, `volume.rs`, `attachment.rs` and `ephemeral.rs`.
//! - Namespaces and deletion: `namespace.rs`, `namespace_defaults.rs`, `quota.rs` and `garbage.rs`.
//! - Extensions and roles: `definition.rs`, `custom_objects.rs`, `local_api_service.rs` and `aggregation.rs`.

pub mod addresses;
pub mod aggregation;
pub mod attachment;
pub mod autoscaler;
pub mod budget;
pub mod claim;
pub mod cronjob;
pub mod custom_objects;
pub mod daemonset;
pub mod definition;
pub mod deployment;
pub mod disruption;
pub mod endpoints;
pub mod ephemeral;
pub(crate) mod finished_pods;
mod folded;
pub mod garbage;
pub mod job;
pub mod load_balancer;
mod local_api_service;
mod mirroring;
pub mod namespace;
pub mod namespace_defaults;
pub mod node;
mod ownership;
pub mod quota;
pub mod replicaset;
mod revision;
mod set;
pub(crate) mod slices;
pub mod statefulset;
mod statefulset_claims;
mod subsets;
pub mod taint;
pub mod termination;
pub mod volume;
pub mod workload;

use quilt_proto::Key;

use crate::plan::{PendingEvent, Plan};
use crate::view::pause::SpecVersion;
pub use crate::view::work::Controller;
use crate::view::{Allowance, LoadError, ReconcileContext, View};

impl Controller {
    /// Returns the source of one of this controller's Events: the name of the controller that reports it in Kubernetes.
    #[must_use]
    pub fn component(self, event: &PendingEvent) -> &'static str {
        match self {
            Self::Autoscaler => "horizontal-pod-autoscaler",
            Self::Workload => "workload-controller",
            Self::Deployment => "deployment-controller",
            Self::ReplicaSet if event.regarding.kind == "ReplicationController" => "replication-controller",
            Self::ReplicaSet => "replicaset-controller",
            Self::StatefulSet => "statefulset-controller",
            Self::DaemonSet => "daemonset-controller",
            Self::CronJob => "cronjob-controller",
            Self::Job => "job-controller",
            Self::Endpoints => endpoints::name_component(event),
            Self::LoadBalancer => "service-controller",
            Self::Node if event.reason == taint::EVICTED => "taint-eviction-controller",
            Self::Node => "node-controller",
            Self::Termination => "pod-garbage-collector-controller",
            Self::Garbage => "garbage-collector-controller",
            Self::Claim | Self::Volume => "persistentvolume-controller",
            Self::Ephemeral => "ephemeral_volume",
            Self::Attachment => "attachdetach-controller",
            Self::Budget
            | Self::Addresses
            | Self::AttributesClass
            | Self::NamespaceDefaults
            | Self::Namespace
            | Self::Definition
            | Self::CustomObjects
            | Self::Aggregation
            | Self::Quota => "controllermanager",
        }
    }

    /// Reconciles `key`.
    ///
    /// # Errors
    /// State could not be read.
    pub fn reconcile(self, view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
        // The object may be *paused*: backed off because its plans keep repeating the same work. The pause ends when
        // the object's spec changes.
        let view = &match view.pause {
            Some(pause) if pause.spec == SpecVersion::load(view, key)? => {
                View { allowance: Allowance::Refused(&pause.message), ..*view }
            }
            _ => View { pause: None, ..*view },
        };

        let mut plan = self.plan(view, key, context)?;

        // Nothing is created in a namespace that is being deleted, or it would never become empty. The API refuses this
        // to clients too.
        if plan.creates_objects() && view.cluster.is_terminating(key.parts().namespace) {
            return Ok(Plan::nothing());
        }

        plan.finish_admission(view, key, context.now)?;

        plan.owner_spec = SpecVersion::find_in_plan(&plan, view, key)?;
        if let Some(pause) = view.pause {
            plan.requeue(context.after_ms(pause.until_ms.saturating_sub(context.cluster_ms)));
        }

        Ok(plan)
    }

    fn plan(self, view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
        match self {
            Self::Autoscaler => autoscaler::reconcile(view, key, context),
            Self::Workload => workload::reconcile(view, key, context),
            Self::Deployment => deployment::reconcile(view, key, context),
            Self::ReplicaSet => replicaset::reconcile(view, key, context),
            Self::StatefulSet => statefulset::reconcile(view, key, context),
            Self::DaemonSet => daemonset::reconcile(view, key, context),
            Self::CronJob => cronjob::reconcile(view, key, context),
            Self::Job => job::reconcile(view, key, context),
            Self::Endpoints => endpoints::reconcile(view, key, context),
            Self::LoadBalancer => load_balancer::reconcile(view, context),
            Self::Addresses => addresses::reconcile(view, key, context),
            Self::Budget => budget::reconcile(view, key, context),
            Self::Node => node::reconcile(view, key, context),
            Self::Termination if key.parts().namespace.is_empty() => finished_pods::reconcile(view, context),
            Self::Termination => termination::reconcile(view, key, context),
            Self::NamespaceDefaults => namespace_defaults::reconcile(view, key, context),
            Self::Garbage => garbage::reconcile(view, key, context),
            Self::Namespace => namespace::reconcile(view, key, context),
            Self::Definition if key.parts().resource == "apiservices" => {
                local_api_service::reconcile(view, key, context)
            }
            Self::Definition => definition::reconcile(view, key, context),
            Self::CustomObjects => custom_objects::reconcile(view, key, context),
            Self::Aggregation => aggregation::reconcile(view, key, context.now),
            Self::Quota => quota::reconcile(view, key, context.now),
            Self::Claim => claim::reconcile(view, key, context),
            Self::Volume => volume::reconcile(view, key, context),
            Self::Ephemeral => ephemeral::reconcile(view, key, context),
            Self::Attachment => attachment::reconcile(view, key, context),
            Self::AttributesClass => volume::release_attributes_class(view, key),
        }
    }
}
