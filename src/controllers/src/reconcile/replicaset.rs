//! `ReplicaSets`, and `ReplicationControllers`, their predecessors with a plain map as selector: keep `spec.replicas` Pods, adopt matching orphans, release Pods that no longer match.

mod counts;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::POD_DELETION_COST;
use serde_json::{Value, json};

use self::counts::Counts;
pub(super) use self::counts::active_pods;
use crate::admission::Report;
use crate::deletion::delete_pod;
use crate::object::{Object, Phase, label_selector, map_selector};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::pods;
use crate::typed;
use crate::view::{Allowance, LoadError, ReconcileContext, View};

/// The condition of a set that cannot create its Pods.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key).filter(|object| object.deletion.is_none()) else { return Ok(plan) };
    let Some(mut set) = view.load_if_current(object)? else { return Ok(plan) };
    let uid = typed::Metadata(&set.value).uid().to_owned();
    let selector = typed::ReplicaSet(&set.value).selector();
    let (api_version, kind, selector) = match key.parts().group {
        "apps" => ("apps/v1", "ReplicaSet", label_selector(selector)),
        _ => ("v1", "ReplicationController", map_selector(selector)),
    };
    let Some(selector) = selector else { return Ok(plan) };
    let owner = pods::controller_reference(api_version, kind, &set.value);
    let reference = ObjectReference::of(api_version, kind, &set.value);

    let desired = usize::try_from(typed::ReplicaSet(&set.value).replicas().unwrap_or(1)).unwrap_or_default();
    let counts = Counts::take(view, object, &set.value, &selector);
    // The Pods themselves are only needed to adopt, release or delete some.
    let (mut active, mut with_adopted) = (Vec::new(), None);
    if counts.strays > 0 || counts.active > desired {
        active = claim(&mut plan, view, key, &uid, &selector, &owner, |_| true)?;
        active.retain(|pod| pod.is_active_pod() && pod.namespace() == object.namespace());
        for adopted in active.iter().filter(|pod| pod.controller().is_none()) {
            with_adopted.get_or_insert_with(|| counts.clone()).count(adopted, view.is_ready(adopted), 1);
        }
    }
    let present = with_adopted.as_ref().unwrap_or(&counts);
    let (mut status, present) = (present.status(&set.value, context.now, &mut plan), present.active);
    if kind == "ReplicaSet" {
        field::set(&mut status, &["terminatingReplicas"], counts.terminating);
    }
    let backoff = counts.find_end_of_backoff(desired.saturating_sub(present), context.now);
    view.cluster.tallies.keep(key, counts, present);

    if let Some(end) = backoff {
        plan.requeue(end);
        let message = "Back-off creating pods: the last ones have failed, and their status has the reason";
        plan.record_event(reference, EventType::Warning, "BackOff", message.to_owned());
    } else if present < desired && !view.cluster.is_terminating(key.parts().namespace) {
        let template = typed::ReplicaSet(&set.value).template().cloned().unwrap_or_default();
        let parts = key.parts();
        for _ in present..desired {
            if plan.is_full() {
                break;
            }
            let name = generated_name(parts.name, context);
            let pod = pods::from_template(&template, parts.namespace, &name, &owner, context);
            let Some(pod_key) = view.cluster.key("", "pods", parts.namespace, &name) else { break };
            if !plan.admit(view, pod_key, pod, context.now, Report::pod(&reference, &name))? {
                break;
            }
        }
    } else if active.len() > desired {
        let pods_per_node = pods_per_node(view, object, &active);
        active.sort_by_cached_key(|pod| deletion_rank(view, pod, &pods_per_node));
        for pod in active.iter().take(active.len() - desired) {
            if plan.is_full() {
                break;
            }
            delete_pod(&mut plan, view, pod, context.now)?;
            plan.record_event(
                reference.clone(),
                EventType::Normal,
                "SuccessfulDelete",
                format!("Deleted pod: {}", pod.name()),
            );
        }
    }

    note_refusal(&mut status, plan.refusal.as_deref(), context.now);
    if set.value.get("status") == Some(&status) && !plan.creates_objects() {
        if !plan.writes.is_empty() {
            plan.rely_on(key, set.revision);
        }
    } else {
        field::set(&mut set.value, &["status"], status);
        plan.update(set);
    }
    Ok(plan)
}

/// Says in the status why Pods are missing. The message names one of them, and stays while others are refused.
pub(super) fn note_refusal(status: &mut Value, refusal: Option<&str>, now: Timestamp) {
    let is_known = |condition: &Value| typed::Condition(condition).r#type() == Some(REPLICA_FAILURE);
    let Some(message) = refusal else {
        return field::retain(status, &["conditions"], |condition| !is_known(condition));
    };
    if !typed::ReplicaSetStatus(status).conditions().iter().any(is_known) {
        let condition = json!({
            "type": REPLICA_FAILURE, "status": "True", "reason": "FailedCreate", "message": message,
            "lastTransitionTime": now,
        });
        field::push(status, &["conditions"], condition);
    }
}

/// As [`note_refusal`], for kinds that have no such condition in Kubernetes: only if the whole plan was refused.
pub(super) fn note_refused_plan(status: &mut Value, view: &View<'_>, plan: &Plan, now: Timestamp) {
    let is_refused = matches!(view.allowance, Allowance::Refused(_));
    note_refusal(status, plan.refusal.as_deref().filter(|_| is_refused), now);
}

/// `name` with a random suffix, within the length of a Pod's name.
pub(super) fn generated_name(name: &str, context: &mut ReconcileContext) -> String {
    format!("{}-{}", &name[..name.floor_char_boundary(57)], context.entropy.suffix())
}

/// The Pods of a set: its own that still match, and matching orphans, which it adopts. `may_own` is a condition besides
/// the selector.
pub(super) fn claim(
    plan: &mut Plan,
    view: &View<'_>,
    key: &Key,
    uid: &str,
    selector: &LabelSelector,
    owner: &Value,
    may_own: impl Fn(&Object) -> bool,
) -> Result<Vec<Arc<Object>>, LoadError> {
    let mut claimed = Vec::new();
    for pod in view.cluster.pods_of(uid) {
        if selector.matches_labels(&pod.labels) && may_own(pod) {
            claimed.push(Arc::clone(pod));
        } else if pod.deletion.is_none()
            && !plan.is_full()
            && let Some(mut loaded) = view.load_if_current(pod)?
        {
            let owners = ["metadata", "ownerReferences"];
            field::retain(&mut loaded.value, &owners, |owner| typed::OwnerReference(owner).uid() != uid);
            plan.update(loaded);
        }
    }
    for pod in view.cluster.pods_matching(key.parts().namespace, selector) {
        if pod.controller().is_none()
            && pod.is_active_pod()
            && may_own(pod)
            && !plan.is_full()
            && let Some(mut loaded) = view.load_if_current(pod)?
        {
            field::push(&mut loaded.value, &["metadata", "ownerReferences"], owner.clone());
            plan.update(loaded);
            claimed.push(Arc::clone(pod));
        }
    }
    Ok(claimed)
}

/// The number of Pods on each node that belong to the set or to another set of the same Deployment.
fn pods_per_node(view: &View<'_>, set: &Object, own: &[Arc<Object>]) -> HashMap<String, usize> {
    let owner = set.controller().map(|owner| owner.uid.as_str());
    let siblings =
        owner.into_iter().flat_map(|owner| view.cluster.owned_by(owner)).filter(|other| other.uid != set.uid);
    let others = siblings.flat_map(|sibling| view.cluster.pods_of(&sibling.uid)).filter(|pod| pod.is_active_pod());
    let mut nodes: HashMap<String, usize> = HashMap::new();
    for facts in own.iter().chain(others).filter_map(|pod| pod.pod()) {
        *nodes.entry(facts.node.to_string()).or_default() += 1;
    }
    nodes
}

type Rank = (bool, Phase, bool, i64, Reverse<usize>, Reverse<Timestamp>, Reverse<u64>, Reverse<Timestamp>, Key);

/// The order in which surplus Pods are deleted: first those that are unbound, pending, not ready, of low deletion cost,
/// on a node with many others of the Deployment, ready for the shortest time, restarted most often, youngest.
fn deletion_rank(view: &View<'_>, pod: &Object, pods_per_node: &HashMap<String, usize>) -> Rank {
    let facts = pod.pod().cloned().unwrap_or_default();
    let cost = pod.annotation(POD_DELETION_COST).and_then(|cost| cost.parse().ok());
    (
        !facts.node.is_empty(),
        facts.phase,
        view.is_ready(pod),
        cost.unwrap_or_default(),
        Reverse(pods_per_node.get(facts.node.as_str()).copied().unwrap_or_default()),
        Reverse(facts.ready_since.unwrap_or_default()),
        Reverse(facts.restarts),
        Reverse(pod.created),
        pod.key.clone(),
    )
}
