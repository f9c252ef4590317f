//! `ReplicaSets` keep `spec.replicas` Pods, adopt matching orphans, and release Pods that no longer match. So do
//! `ReplicationControllers`, their predecessors, whose selector is a plain map.
//!
//! A *set* is an object of either kind. A Pod is *active* if it is neither being deleted nor finished.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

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
use crate::cache::object::{Object, Phase, label_selector, map_selector};
use crate::plan::admission::Report;
use crate::plan::deletion::delete_pod;
use crate::plan::{EventType, ObjectReference, Plan, pods};
use crate::typed::{self, kind};
use crate::view::{Allowance, LoadError, ReconcileContext, View};

/// The condition of a set that cannot create or delete its Pods.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";
/// The reason of that condition if a deletion was refused.
pub(super) const FAILED_DELETE: &str = "FailedDelete";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(mut set) = view.load_current_as::<kind::AnyReplicaSet>(object)? else { return Ok(plan) };

    let selector = set.fields().selector();
    let (api_version, kind, selector) = match key.parts().group {
        "apps" => ("apps/v1", "ReplicaSet", label_selector(selector)),
        _ => ("v1", "ReplicationController", map_selector(selector)),
    };
    let Some(selector) = selector else { return Ok(plan) };

    let owner = pods::controller_reference(api_version, kind, &set.value);
    let reference = ObjectReference::from_object(api_version, kind, &set.value);

    let desired = usize::try_from(set.fields().replicas().unwrap_or(1)).unwrap_or_default();
    let counts = Counts::take(view, object, set.fields(), &selector);
    let present = counts.active;
    let has_strays = counts.strays > 0;
    let mut status = counts.status(set.fields(), context.now, &mut plan);
    if kind == "ReplicaSet" {
        field::set(&mut status, &["terminatingReplicas"], counts.terminating);
    }

    // A set that is being deleted only counts its Pods.
    let desired = if object.deletion.is_some() { present } else { desired };
    let backoff = counts.find_end_of_backoff(desired.saturating_sub(present), context.now);
    view.cluster.tallies.keep(key, counts, present);

    if has_strays && object.deletion.is_none() {
        // Only adopt and release Pods now. How many Pods are missing is known once these writes are stored, and they
        // cause another reconcile.
        claim_pods(&mut plan, view, object, &selector, &owner)?;
        plan.rely_on(key, set.revision);
        return Ok(plan);
    }

    let mut refused_deletion = None;
    if let Some(end) = backoff {
        plan.requeue(end);
        let message = "Back-off creating pods: the last ones have failed, and their status has the reason";
        plan.record_event(reference, EventType::Warning, "BackOff", message.to_owned());
    } else if present < desired && !view.cluster.is_terminating(key.parts().namespace) {
        let template = set.fields().template().cloned().unwrap_or_default();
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
        count_created_pods(&mut status, plan.size.admitted);
    } else if present > desired {
        let surplus = choose_surplus_pods(view, object, present - desired);
        refused_deletion = delete_pods(&mut plan, view, &reference, &surplus, context.now)?;
    }

    match refused_deletion {
        Some(refusal) => note_failure(&mut status, FAILED_DELETE, Some(&refusal), context.now),
        None => note_refusal(&mut status, plan.refusal.as_deref(), context.now),
    }

    if set.value.get("status") == Some(&status) && !plan.creates_objects() {
        if !plan.writes.is_empty() {
            plan.rely_on(key, set.revision);
        }
    } else {
        let can_linger = plan.writes.is_empty() && differs_only_in_terminating(&set.value["status"], &status);
        field::set(&mut set.value, &["status"], status);
        plan.update(set);
        if can_linger {
            plan.let_linger();
        }
    }
    Ok(plan)
}

/// Adds the Pods that a plan creates to the status that the same plan writes, which saves writing the status again.
fn count_created_pods(status: &mut Value, created: usize) {
    if created == 0 {
        return;
    }

    for name in ["replicas", "fullyLabeledReplicas"] {
        let present = status[name].as_u64().unwrap_or_default();
        field::set(status, &[name], present + created as u64);
    }
}

fn differs_only_in_terminating(stored: &Value, status: &Value) -> bool {
    let mut status = status.clone();
    field::keep(&mut status, stored, &["terminatingReplicas"]);
    status == *stored
}

fn choose_surplus_pods<'a>(view: &View<'a>, set: &'a Object, count: usize) -> Vec<&'a Arc<Object>> {
    let own = view.cluster.pods_of(&set.uid).filter(|pod| pod.is_active_pod() && pod.namespace() == set.namespace());
    let mut pods: Vec<&Arc<Object>> = own.collect();

    let pods_per_node = count_pods_per_node(view, set);
    pods.sort_by_cached_key(|pod| deletion_rank(view, pod, &pods_per_node));
    pods.truncate(count);
    pods
}

/// Deletes each Pod whose deletion admission allows. Returns the first refusal.
fn delete_pods(
    plan: &mut Plan,
    view: &View<'_>,
    set: &ObjectReference,
    pods: &[&Arc<Object>],
    now: Timestamp,
) -> Result<Option<String>, LoadError> {
    let mut first_refusal = None;
    for pod in pods {
        if plan.is_full() {
            break;
        }
        if let Some(refusal) = delete_pod(plan, view, pod, now)? {
            first_refusal.get_or_insert(refusal.message);
        } else {
            plan.record_event(
                set.clone(),
                EventType::Normal,
                "SuccessfulDelete",
                format!("Deleted pod: {}", pod.name()),
            );
        }
    }

    if let Some(refusal) = &first_refusal {
        plan.record_event(set.clone(), EventType::Warning, FAILED_DELETE, format!("Error deleting: {refusal}"));
    }
    Ok(first_refusal)
}

/// Sets the condition `ReplicaFailure` if the creation of a Pod was refused, and removes it otherwise. An existing
/// condition keeps its message, even if the new refusal is about another Pod.
pub(super) fn note_refusal(status: &mut Value, refusal: Option<&str>, now: Timestamp) {
    note_failure(status, "FailedCreate", refusal, now);
}

fn note_failure(status: &mut Value, reason: &str, refusal: Option<&str>, now: Timestamp) {
    let is_known = |condition: &Value| typed::Condition(condition).r#type() == Some(REPLICA_FAILURE);
    let Some(message) = refusal else {
        return field::retain(status, &["conditions"], |condition| !is_known(condition));
    };

    // A refused deletion replaces a condition about a refused creation, because the Deployment needs to know that the
    // set's Pods are not going away.
    let is_outdated = |known: &Value| reason == FAILED_DELETE && typed::Condition(known).reason() != reason;
    field::retain(status, &["conditions"], |condition| !(is_known(condition) && is_outdated(condition)));
    if !typed::ReplicaSetStatus(status).conditions().iter().any(is_known) {
        let condition = json!({
            "type": REPLICA_FAILURE, "status": "True", "reason": reason, "message": message,
            "lastTransitionTime": now,
        });
        field::push(status, &["conditions"], condition);
    }
}

/// Reports a refusal like [`note_refusal`], for kinds that have no condition `ReplicaFailure` in Kubernetes.
///
/// An owner of such a kind gets the condition in only three cases: its whole plan was refused; it is backed off because
/// it keeps repeating the same work; or a mutating webhook or policy has changed a new object so that the owner would
/// not recognize it.
pub(super) fn note_refused_plan(status: &mut Value, view: &View<'_>, plan: &Plan, now: Timestamp) {
    let is_refused = matches!(view.allowance, Allowance::Refused(_)) || plan.decisions.has_estranged_object;
    let refusal = if is_refused { plan.refusal.as_deref() } else { None };
    note_refusal(status, refusal, now);
}

/// Returns `name` with a random suffix, within the length of a Pod's name.
pub(super) fn generated_name(name: &str, context: &mut ReconcileContext) -> String {
    format!("{}-{}", &name[..name.floor_char_boundary(57)], context.entropy.suffix())
}

/// Releases the active Pods of a set that no longer match, and adopts the active orphans that do.
fn claim_pods(
    plan: &mut Plan,
    view: &View<'_>,
    set: &Object,
    selector: &LabelSelector,
    owner: &Value,
) -> Result<(), LoadError> {
    for pod in view.cluster.pods_of(&set.uid).filter(|pod| pod.namespace() == set.namespace()) {
        if pod.is_active_pod() && !selector.matches_labels(&pod.labels) {
            replace_owner(plan, view, pod, &set.uid, None)?;
        }
    }

    for pod in view.cluster.pods_matching(set.namespace(), selector) {
        if pod.is_active_pod() && pod.controller().is_none() {
            replace_owner(plan, view, pod, &set.uid, Some(owner))?;
        }
    }
    Ok(())
}

/// Replaces an object's references to the owner `uid`, if the plan has room. A `reference` adopts the object, and `None`
/// releases it.
pub(super) fn replace_owner(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    uid: &str,
    reference: Option<&Value>,
) -> Result<(), LoadError> {
    const OWNERS: [&str; 2] = ["metadata", "ownerReferences"];

    if !plan.is_full()
        && let Some(mut loaded) = view.load_if_current(object)?
    {
        field::retain(&mut loaded.value, &OWNERS, |owner| typed::OwnerReference(owner).uid() != uid);
        if let Some(reference) = reference {
            field::push(&mut loaded.value, &OWNERS, reference.clone());
        }
        plan.update(loaded);
    }
    Ok(())
}

/// Counts, for each node, the Pods of all sets that have the same controller as `set`. As in Kubernetes, a set without
/// a controller does not look at nodes.
fn count_pods_per_node(view: &View<'_>, set: &Object) -> HashMap<String, usize> {
    let sets = set.controller().into_iter().flat_map(|owner| view.cluster.owned_by(&owner.uid));
    let pods = sets.flat_map(|set| view.cluster.pods_of(&set.uid)).filter(|pod| pod.is_active_pod());

    let mut nodes: HashMap<String, usize> = HashMap::new();
    for facts in pods.filter_map(|pod| pod.pod()) {
        *nodes.entry(facts.node.to_string()).or_default() += 1;
    }
    nodes
}

type Rank = (bool, Phase, bool, i64, Reverse<usize>, Reverse<Timestamp>, Reverse<(u32, u32)>, Reverse<Timestamp>, Key);

/// Returns the key by which surplus Pods are deleted: first those that are unbound, pending, not ready, of low deletion
/// cost, on a node with many others of the Deployment, ready for the shortest time, restarted most often, youngest.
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
        Reverse(facts.most_restarts),
        Reverse(pod.created),
        pod.key.clone(),
    )
}
