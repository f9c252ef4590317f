//! Node lifecycle: a node without heartbeats becomes unreachable, taints follow its state and evict Pods, and draining
//! nodes are emptied. The [brake](crate::brake) decides when a node that is not ready gets the taint that evicts.
//!
//! Pods of Workloads are left to the Workload's controller.

use quilt_proto::Key;
use quilt_values::disruption::Disruption;
use quilt_values::stored::StoredObject;
use quilt_values::well_known::{TAINT_DRAINING, TAINT_NOT_READY, TAINT_UNREACHABLE, TAINT_UNSCHEDULABLE};
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::deletion::disrupt_pod;
use crate::object::{Object, Ready};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::reconcile::{disruption, taint};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// Conditions that a node reports besides Ready.
const REPORTED_CONDITIONS: [&str; 3] = ["MemoryPressure", "DiskPressure", "PIDPressure"];
/// Conditions that keep new Pods away while they are true, with their taints.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// Pause before an eviction that a disruption budget does not allow is retried.
const EVICTION_RETRY_SECS: u64 = 5;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(mut node) = view.load_if_current(object)? else { return Ok(plan) };
    let before = node.value.clone();
    check_heartbeat(&mut plan, view, &mut node, context);
    let ready = readiness(&node.value);
    let evicts = view.brake.allows_taint(&mut plan, view, object, ready, context);
    sync_taints(&mut node.value, ready, evicts, context);
    if node.value != before {
        // Pods are evicted once the taint is written, since their grace period starts with it.
        plan.update(node);
        return Ok(plan);
    }
    let Some(facts) = object.node() else { return Ok(plan) };
    if facts.draining {
        drain(&mut plan, view, object, context)?;
    } else {
        taint::evict(&mut plan, view, object, context)?;
    }
    Ok(plan)
}

/// Sets the conditions to Unknown if the last heartbeat is too old or if there was none.
fn check_heartbeat(plan: &mut Plan, view: &View<'_>, node: &mut StoredObject, context: &ReconcileContext) {
    let name = typed::Metadata(&node.value).name().to_owned();
    let Some(silence_ms) = view.heartbeats.silence_ms(view.cluster.id(), &name, context.cluster_ms) else { return };
    let timeout_ms = view.settings.node_timeout_secs * 1000;
    if silence_ms < timeout_ms {
        plan.requeue(context.after_ms(timeout_ms - silence_ms));
        return;
    }
    let reported = condition::get(&node.value, "Ready").is_some();
    if reported && readiness(&node.value) == Ready::Unknown {
        return;
    }
    let seconds = silence_ms / 1000;
    // The other conditions are as old as the last heartbeat.
    let stale = typed::Node(&node.value).status_conditions().iter().filter_map(|condition| {
        let kind = typed::Condition(condition).r#type()?;
        REPORTED_CONDITIONS.contains(&kind).then(|| kind.to_owned())
    });
    for kind in stale.chain(["Ready".to_owned()]).collect::<Vec<_>>() {
        let (reason, message) = if reported {
            ("NodeStatusUnknown", format!("No heartbeat for {seconds} s."))
        } else {
            ("NodeStatusNeverUpdated", "The node has never reported its status.".to_owned())
        };
        let unknown = json!({
            "type": kind, "status": "Unknown", "reason": reason, "message": message, "lastTransitionTime": context.now,
        });
        condition::set(&mut node.value, unknown);
    }
    if !reported {
        return;
    }
    let reference = ObjectReference::of("v1", "Node", &node.value);
    plan.record_event(
        reference,
        EventType::Warning,
        "NodeNotReady",
        format!("Node {name} has sent no heartbeat for {seconds} s"),
    );
}

fn readiness(node: &Value) -> Ready {
    let condition = condition::get(node, "Ready");
    match condition
        .map(|ready| (typed::Condition(ready).status().unwrap_or_default(), typed::Condition(ready).reason()))
    {
        Some(("True", _)) => Ready::Yes,
        Some(("False", "NodeRegistered")) => Ready::Registered,
        Some(("False", _)) => Ready::No,
        _ => Ready::Unknown,
    }
}

/// Sets the taints that follow from the node's state, and leaves all others as they are. Those that evict Pods get the time
/// from which on they do.
fn sync_taints(node: &mut Value, ready: Ready, evicts: bool, context: &ReconcileContext) {
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    let unavailable = match ready {
        Ready::Yes => None,
        Ready::Registered | Ready::No => Some(TAINT_NOT_READY),
        Ready::Unknown => Some(TAINT_UNREACHABLE),
    };
    wanted.extend(unavailable.map(|key| (key, "NoSchedule")));
    wanted.extend(unavailable.filter(|_| evicts).map(|key| (key, taint::EFFECT)));
    let cordoned = typed::Node(node).unschedulable();
    if cordoned {
        wanted.push((TAINT_UNSCHEDULABLE, "NoSchedule"));
    }
    let is_true = |kind| condition::get(node, kind).is_some_and(|found| found["status"] == "True");
    wanted.extend(CONDITION_TAINTS.iter().filter(|(kind, _)| is_true(kind)).map(|(_, taint)| (*taint, "NoSchedule")));
    let before = typed::Node(node).taints().to_vec();
    let mut taints = before.clone();
    // When a node changes between unreachable and not ready, the grace period is not started again.
    let unavailable_since = before.iter().find_map(|taint| {
        let unavailable = [TAINT_NOT_READY, TAINT_UNREACHABLE].contains(&typed::Taint(taint).key());
        (unavailable && typed::Taint(taint).effect() == "NoExecute")
            .then(|| typed::Taint(taint).time_added().to_owned())
    });
    taints.retain(|taint| {
        let (key, effect) = (typed::Taint(taint).key(), typed::Taint(taint).effect());
        let ours = [TAINT_NOT_READY, TAINT_UNREACHABLE, TAINT_UNSCHEDULABLE].contains(&key)
            || CONDITION_TAINTS.iter().any(|(_, taint)| *taint == key);
        // Uncordoning through the Kubernetes API ends draining.
        let drained = key == TAINT_DRAINING && !cordoned;
        !drained && (!ours || wanted.contains(&(key, effect)))
    });
    for (key, effect) in wanted {
        let there =
            taints.iter().any(|taint| typed::Taint(taint).key() == key && typed::Taint(taint).effect() == effect);
        if !there {
            let since = unavailable_since.clone().filter(|since| effect == "NoExecute" && !since.is_empty());
            let since = since.unwrap_or_else(|| context.now.rfc3339());
            taints.push(json!({ "key": key, "effect": effect, "timeAdded": since }));
        }
    }
    let evicting = taints.iter_mut().filter(|taint| typed::Taint(taint).effect() == taint::EFFECT);
    for taint in evicting.filter(|taint| typed::Taint(taint).time_added_json().is_none()) {
        field::set(taint, &["timeAdded"], context.now.rfc3339());
    }
    if taints != before {
        field::set_or_remove(node, &["spec", "taints"], (!taints.is_empty()).then(|| taints.into()));
        let generation = typed::Metadata(node).generation();
        if let Some(generation) = generation {
            field::set(node, &["metadata", "generation"], generation + 1);
        }
    }
}

/// Evicts the Pods of a draining node, as fast as disruption budgets allow.
fn drain(plan: &mut Plan, view: &View<'_>, node: &Object, context: &ReconcileContext) -> Result<(), LoadError> {
    let mut budgets = disruption::Budgets::new(view);
    // A Pod of a DaemonSet would be created on the same node again.
    let is_daemon = |pod: &Object| pod.controller().is_some_and(|owner| owner.kind == "DaemonSet");
    let pods = view.cluster.on_node(node.name()).filter(|pod| taint::is_evictable(view, pod) && !is_daemon(pod));
    for pod in pods {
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
    Ok(())
}
