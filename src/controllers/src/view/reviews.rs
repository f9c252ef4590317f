//! [`AccountReviews`]: the questions of one reconcile to admission webhooks and policies, and their answers. Each
//! question is asked under the service account that the matching controller has in Kubernetes. One controller here may
//! do the work of several Kubernetes controllers, and then uses several accounts.
//!
//! A *reviewer* answers the questions for one account. A *plan* is the transaction that the reconcile decides on. In
//! each *round*, the reconcile makes a plan, and the answers that the plan lacks are fetched.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_objects::admission::review::{Reviewer, Reviews, Unanswered};
use quilt_proto::Key;
use quilt_raft::ReadError;
use quilt_values::field;
use quilt_values::well_known::MANAGED_BY;
use serde_json::Value;

use crate::cache::markers::JOB_FINALIZER;
use crate::typed;
use crate::view::LoadError;
use crate::view::work::{Controller, Work};

/// Finds the reviewer for a cluster and an account. A cluster without webhooks and policies has none.
pub(crate) type Reviewers = Arc<dyn Fn(&str, &str) -> Result<Option<Arc<dyn Reviewer>>, ReadError> + Send + Sync>;

/// The user name of the controllers that Kubernetes runs inside its API server.
const API_SERVER: &str = "system:apiserver";
/// After this many rounds, a plan is written with the answers that it has. The rounds might not end otherwise: an
/// object that keeps changing raises a new question in each round. So does each refused write, if another write then
/// takes its place in the plan.
const ROUNDS_MAX: usize = 12;

/// What a request does to an object.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verb<'a> {
    Create(&'a Value),
    Update { old: &'a Value, new: &'a Value },
    Delete(&'a Value),
}

pub struct AccountReviews {
    work: Work,
    reviewers: Reviewers,
    /// The questions and answers so far, by account and by the subresource through which that account updates.
    by_account: Mutex<BTreeMap<(&'static str, &'static str), Arc<Reviews>>>,
    rounds: usize,
    /// The number of writes that reviewers have refused in the latest plans of all other reconciles in this cluster.
    pub(crate) refused_elsewhere: usize,
}

impl AccountReviews {
    pub(crate) fn new(work: Work, reviewers: Reviewers) -> Self {
        Self { work, reviewers, by_account: Mutex::default(), rounds: 0, refused_elsewhere: 0 }
    }

    /// Gets the answers that the last plan lacked.
    pub(crate) async fn fetch(&mut self) -> Result<(), Unanswered> {
        self.rounds += 1;
        let incomplete = self.by_account.get_mut().values().filter(|reviews| reviews.are_incomplete());
        let fetches: Vec<_> = incomplete.map(|reviews| reviews.fetch()).collect();
        futures::future::try_join_all(fetches).await.map(drop)
    }

    pub(crate) const fn has_asked(&self) -> bool {
        self.rounds > 0
    }

    pub(crate) const fn is_last_round(&self) -> bool {
        self.rounds >= ROUNDS_MAX
    }

    /// Whether the reconcile deletes the objects of this CustomResourceDefinition.
    pub(crate) fn empties_definition(&self, definition: &Key) -> bool {
        self.work.0 == Controller::CustomObjects && self.work.1 == *definition
    }

    /// Whether `key` names the Endpoints of the reconciled Service.
    pub(crate) fn deletes_with_service(&self, key: &Key) -> bool {
        self.work.0 == Controller::Endpoints && key.parts().resource == "endpoints"
    }

    /// Returns the *reviews* (the questions and answers) of the controller's usual account. They also tell which
    /// requests the webhooks and policies match, because that is the same for all accounts.
    pub(crate) fn of_controller(&self) -> Result<Arc<Reviews>, LoadError> {
        self.of_account(name_usual_account(&self.work), "")
    }

    /// Returns the reviews of the account that sends this request in Kubernetes.
    pub(crate) fn of_request(&self, key: &Key, verb: Verb<'_>) -> Result<Arc<Reviews>, LoadError> {
        let subresource = match self.work.0 {
            Controller::Autoscaler => "scale",
            Controller::Namespace => "finalize",
            _ => "",
        };
        self.of_account(name_account(&self.work, key, verb), subresource)
    }

    fn of_account(&self, account: &'static str, subresource: &'static str) -> Result<Arc<Reviews>, LoadError> {
        let mut by_account = self.by_account.lock();
        if let Some(known) = by_account.get(&(account, subresource)) {
            return Ok(Arc::clone(known));
        }

        let reviewer = (self.reviewers)(self.work.1.parts().cluster, account);
        let reviewer = reviewer.map_err(|error| LoadError::Admission { reason: error.to_string() })?;
        let reviews = Arc::new(Reviews::new(reviewer).through(subresource));
        by_account.insert((account, subresource), Arc::clone(&reviews));
        Ok(reviews)
    }
}

/// Returns who would send this request about the object at `key` in Kubernetes: a service account in `kube-system`, or
/// a user.
fn name_account(work: &Work, key: &Key, verb: Verb<'_>) -> &'static str {
    let (Verb::Create(object) | Verb::Update { new: object, .. } | Verb::Delete(object)) = verb;
    let manager = field::text_or_empty(object, &["metadata", "labels", MANAGED_BY]);
    let changes = |finalizer: &str| {
        let holds = |object: &Value| typed::Metadata(object).finalizers().iter().any(|held| held == finalizer);
        matches!(verb, Verb::Update { old, new } if holds(old) != holds(new))
    };

    match (work.0, key.parts().resource) {
        (Controller::Endpoints, "endpointslices") if manager == "endpointslicemirroring-controller.k8s.io" => {
            "endpointslicemirroring-controller"
        }
        (Controller::Endpoints, "endpointslices") => "endpointslice-controller",
        (Controller::NamespaceDefaults, "serviceaccounts") => "service-account-controller",
        (Controller::NamespaceDefaults, "configmaps") if key.parts().name == "kube-root-ca.crt" => {
            "root-ca-cert-publisher"
        }
        (Controller::Addresses, "servicecidrs") if !matches!(verb, Verb::Create(_)) => "service-cidrs-controller",
        (Controller::CustomObjects, _) if *key != work.1 => "generic-garbage-collector",
        (Controller::Job, "jobs") if matches!(verb, Verb::Delete(_)) => "ttl-after-finished-controller",
        _ if changes(JOB_FINALIZER) => "job-controller",
        _ if changes("kubernetes.io/pvc-protection") => "pvc-protection-controller",
        _ if changes("kubernetes.io/pv-protection") => "pv-protection-controller",
        _ => name_usual_account(work),
    }
}

fn name_usual_account(work: &Work) -> &'static str {
    let (controller, key) = work;
    match controller {
        Controller::Autoscaler => "horizontal-pod-autoscaler",
        Controller::Workload => "workload-controller",
        Controller::Deployment => "deployment-controller",
        Controller::ReplicaSet if key.parts().group.is_empty() => "replication-controller",
        Controller::ReplicaSet => "replicaset-controller",
        Controller::StatefulSet => "statefulset-controller",
        Controller::DaemonSet => "daemon-set-controller",
        Controller::CronJob => "cronjob-controller",
        Controller::Job => "job-controller",
        Controller::Endpoints => "endpoint-controller",
        Controller::LoadBalancer => "service-controller",
        Controller::Budget => "disruption-controller",
        Controller::Node => "node-controller",
        Controller::Termination => "pod-garbage-collector",
        Controller::Garbage => "generic-garbage-collector",
        Controller::Namespace => "namespace-controller",
        Controller::Aggregation => "clusterrole-aggregation-controller",
        Controller::Quota => "resourcequota-controller",
        Controller::Claim | Controller::Volume => "persistent-volume-binder",
        Controller::Ephemeral => "ephemeral-volume-controller",
        Controller::Attachment => "attachdetach-controller",
        Controller::AttributesClass => "volumeattributesclass-protection-controller",
        Controller::NamespaceDefaults | Controller::Addresses | Controller::Definition | Controller::CustomObjects => {
            API_SERVER
        }
    }
}
