//! Node lifecycle: a node without heartbeats becomes unreachable and its Pods not ready, taints follow its state and
//! evict Pods, and draining nodes are emptied. The [brake](crate::view::brake), a rate limit on evictions, decides when
//! a node that is not ready gets the taint that evicts. With that taint, the node counts as *lost*.
//!
//! A node is *silent* if it has sent no heartbeat for its timeout, and *draining* if it has the taint
//! `quilt.sh/draining`. An *agent* is `quiltd agent`, which runs a node's Pods in place of a kubelet.
//!
//! The Pods of a Workload, quiltd's own kind for replicated Pods, are left to the Workload's controller.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

pub(super) mod readiness;
mod taints;

use quilt_proto::Key;
use quilt_values::disruption::Disruption;
use quilt_values::stored::StoredObject;
use quilt_values::well_known::AGENT;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::cache::object::{Object, Ready};
use crate::plan::deletion::disrupt_pod;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::reconcile::{disruption, taint};
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// The conditions that a kubelet reports with its heartbeats.
const REPORTED_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// Labels of a kubelet's node, each with the deprecated label that gets the same value.
const TWIN_LABELS: [(&str, &str); 2] =
    [("kubernetes.io/os", "beta.kubernetes.io/os"), ("kubernetes.io/arch", "beta.kubernetes.io/arch")];
/// Pause before an eviction that a disruption budget does not allow is retried.
const EVICTION_RETRY_SECS: u64 = 5;
/// A node counts as new for this long after its creation. Only a new node gets the Event `RegisteredNode`, since an
/// earlier Raft leader has already recorded that Event for an older node.
const NEW_NODE_SECS: u64 = 60;

/// Reconciles the Node at `key`.
///
/// The reconcile has several steps, and returns after the first one that writes, so that no step waits for the
/// admission webhooks of a later one. A step that admission refuses writes nothing, so the later steps still run.
pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(report_removal(view, key.parts().name, context)) };
    let Some(facts) = object.node() else { return Ok(plan) };
    let Some(node) = view.load_current_as::<kind::Node>(object)? else { return Ok(plan) };
    report_changes(&mut plan, view, object, &node.value, context);

    let is_silent = check_heartbeat(&mut plan, view, object, context);
    if is_silent {
        mark_unknown(&mut plan, view, object, &node, context)?;
    }
    if !plan.writes.is_empty() {
        return Ok(plan);
    }

    match facts.ready {
        Ready::Unknown if is_silent => readiness::mark_pods(&mut plan, view, object, context.now)?,
        Ready::Yes => readiness::restore_pods(&mut plan, view, object, context.now)?,
        _ => {}
    }
    if !plan.writes.is_empty() {
        plan.rely_on(key, object.revision);
        plan.more = true;
        return Ok(plan);
    }

    let standing = update_node(&mut plan, view, object, node, context)?;
    if plan.writes.is_empty() {
        taint::evict(&mut plan, view, object, standing, context)?;
    }
    if plan.writes.is_empty() && facts.draining && facts.cordoned {
        drain(&mut plan, view, object, context)?;
    }
    Ok(plan)
}

/// Records the Events about a kubelet that has joined, and about evictions that will no longer happen.
fn report_changes(plan: &mut Plan, view: &View<'_>, object: &Object, node: &Value, context: &ReconcileContext) {
    let news = view.brake.sightings.note_node(object, context);
    taint::report_cancellations(plan, view, object, &news.lifted_taints);

    let is_new = news.is_first && object.created.plus_secs(NEW_NODE_SECS) > context.now;
    if is_new && !object.labels.contains_key(AGENT) {
        let message = format!("Node {0} event: Registered Node {0} in Controller", object.name());
        plan.record_event(
            ObjectReference::from_object("v1", "Node", node),
            EventType::Normal,
            "RegisteredNode",
            message,
        );
    }
}

fn report_removal(view: &View<'_>, name: &str, context: &ReconcileContext) -> Plan {
    let mut plan = Plan::nothing();
    let Some(uid) = view.brake.sightings.note_removal(name, context.cluster_ms) else { return plan };

    let node = ObjectReference::from_object("v1", "Node", &json!({"metadata": {"name": name, "uid": uid}}));
    let message = format!("Node {name} event: Removing Node {name} from Controller");
    plan.record_event(node, EventType::Normal, "RemovingNode", message);
    // Schedule one more reconcile, which drops what is remembered about the node.
    plan.requeue(context.now.plus_secs(1));
    plan
}

/// Returns whether the node has sent no heartbeat for its whole timeout. If not, it is reconciled again at the end of
/// the timeout.
fn check_heartbeat(plan: &mut Plan, view: &View<'_>, node: &Object, context: &ReconcileContext) -> bool {
    let silence_ms = view.heartbeats.silence_ms(view.cluster.id(), node.name(), context.cluster_ms);
    let Some(silence_ms) = silence_ms else { return false };

    let left_ms = (view.settings.node_timeout_secs * 1000).saturating_sub(silence_ms);
    if left_ms > 0 {
        plan.requeue(context.after_ms(left_ms));
    }
    left_ms == 0
}

/// Sets the conditions of a silent node to Unknown.
fn mark_unknown(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    stored: &StoredObject,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    let is_agent = object.labels.contains_key(AGENT);
    let seconds = view.settings.node_timeout_secs;

    let mut node = stored.clone();
    for kind in REPORTED_CONDITIONS {
        let mut unknown = json!({"type": kind, "status": "Unknown", "lastTransitionTime": context.now});
        match condition::get(&node.value, kind) {
            Some(known) if typed::Condition(known).status() == Some("Unknown") => continue,
            Some(_) => {
                field::set(&mut unknown, &["reason"], "NodeStatusUnknown");
                field::set(&mut unknown, &["message"], format!("No heartbeat for {seconds} s."));
            }
            // Add no pressure condition for an agent that does not report it, because the agent would never reset it.
            None if is_agent && kind != "Ready" => continue,
            None => {
                field::set(&mut unknown, &["reason"], "NodeStatusNeverUpdated");
                field::set(&mut unknown, &["message"], "The node has never reported its status.");
                field::set(&mut unknown, &["lastHeartbeatTime"], object.created.rfc3339());
            }
        }
        condition::set(&mut node.value, unknown);
    }
    if node.value == stored.value {
        return Ok(());
    }

    let group = plan.begin_group();
    if is_agent || condition::is_true(&stored.value, "Ready") {
        let kind = if is_agent { EventType::Warning } else { EventType::Normal };
        let message = format!("Node {} has sent no heartbeat for {seconds} s", object.name());
        plan.record_event(
            ObjectReference::from_object("v1", "Node", &node.value),
            kind,
            readiness::NODE_NOT_READY,
            message,
        );
    }
    plan.update(node);
    plan.admit_group(group, view, context.now)?;
    Ok(())
}

/// Writes the taints and labels that follow from the node's state. Returns whether the node counts as lost.
fn update_node(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    mut node: Loaded<kind::Node>,
    context: &ReconcileContext,
) -> Result<taint::Standing, LoadError> {
    // A new node is not treated as unhealthy before it has reported once or has reached its timeout.
    let has_reported = condition::get(&node.value, "Ready").is_some();
    let ready = match object.node() {
        Some(facts) if has_reported => facts.ready,
        _ => Ready::Yes,
    };

    let decision = view.brake.decide_taint(view, object, ready, context);
    if let Some(at) = decision.recheck_at {
        plan.requeue(at);
    }
    if let Some(message) = decision.warning {
        let identity = json!({"metadata": {"name": object.name(), "uid": object.uid}});
        plan.record_event(
            ObjectReference::from_object("v1", "Node", &identity),
            EventType::Warning,
            "EvictionHeldBack",
            message,
        );
    }
    let standing = if decision.is_tainted { taint::Standing::Lost } else { taint::Standing::Kept };

    let before = node.value.clone();
    taints::sync_taints(&mut node, ready, standing, context.now);
    if taint::has_countdown(view, object) {
        taints::date_taints(&mut node.value, |key| view.brake.sightings.find_taint(object, key).unwrap_or(context.now));
    }
    if node.value != before
        && let Some(generation) = typed::Metadata(&before).generation()
    {
        field::set(&mut node.value, &["metadata", "generation"], generation + 1);
    }

    for (label, twin) in TWIN_LABELS {
        if !object.labels.contains_key(AGENT)
            && let Some(value) = object.labels.get(label)
        {
            field::set(&mut node.value, &["metadata", "labels", twin], value.as_str());
        }
    }
    if node.value == before {
        return Ok(standing);
    }

    let group = plan.begin_group();
    plan.update(node);
    plan.admit_group(group, view, context.now)?;
    if decision.is_tainted && !plan.writes.is_empty() && !plan.lacks_answers() {
        view.brake.take_turn(object, context.cluster_ms);
    }
    Ok(standing)
}

/// Evicts the Pods of a draining node, as fast as disruption budgets allow.
fn drain(plan: &mut Plan, view: &View<'_>, node: &Object, context: &ReconcileContext) -> Result<(), LoadError> {
    // Pods of DaemonSets are not evicted, because they would be created on the same node again.
    let is_daemon = |pod: &Object| pod.controller().is_some_and(|owner| owner.kind == "DaemonSet");
    let pods = view.cluster.on_node(node.name());

    // Each deletion is first tried on a scratch plan. A Pod whose deletion admission refuses must neither use up a
    // disruption budget, nor fail the other deletions, which are admitted together.
    let mut deletable = Vec::new();
    for pod in pods.filter(|pod| pod.is_active_pod() && taint::is_evictable(view, pod) && !is_daemon(pod)) {
        if disrupt_pod(&mut Plan::nothing(), view, pod, Disruption::Eviction, context.now)?.is_none() {
            deletable.push(pod);
        } else {
            // Repeat the deletion on the real plan, which gets the same refusal, reports it, and tries again later.
            disrupt_pod(plan, view, pod, Disruption::Eviction, context.now)?;
        }
    }

    let group = plan.begin_group();
    let mut budgets = disruption::Budgets::new(view);
    for pod in deletable {
        if plan.is_full() {
            break;
        }
        if budgets.take(pod, context.now)? {
            disrupt_pod(plan, view, pod, Disruption::Eviction, context.now)?;
            let message = format!("Node {} is draining", node.name());
            plan.record_event(pod.reference(), EventType::Normal, "Killing", message);
        } else {
            plan.requeue(context.now.plus_secs(EVICTION_RETRY_SECS));
        }
    }

    budgets.write(plan);
    plan.admit_group(group, view, context.now).map(drop)
}
