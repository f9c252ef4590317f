//! Marks the Pods on a *silent* node, one without heartbeats, as not ready, by their condition `Ready`.
//!
//! A kubelet that returns corrects the status of its Pods. An *agent* (`quiltd agent`, which runs Pods in place of a
//! kubelet) does not, because it reports through quiltd's own REST API, which does not ask it to repeat its reports. So
//! for the Pods of an agent, the condition gets a special `reason`, by which the controller later recognizes its own
//! *mark* and removes it.

use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::AGENT;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::cache::object::{Object, Phase, Ready};
use crate::plan::pods::Readiness;
use crate::plan::{EventType, Plan};
use crate::typed;
use crate::view::{LoadError, View};

pub(super) const NODE_NOT_READY: &str = "NodeNotReady";

/// Marks the ready Pods of a silent node as not ready.
pub(super) fn mark_pods(plan: &mut Plan, view: &View<'_>, node: &Object, now: Timestamp) -> Result<(), LoadError> {
    if !view.settings.written_conditions {
        return Ok(());
    }

    let mut mark = json!({"type": "Ready", "status": "False", "lastTransitionTime": now});
    if node.labels.contains_key(AGENT) {
        field::set(&mut mark, &["reason"], NODE_NOT_READY);
        field::set(&mut mark, &["message"], format!("Node {} sends no heartbeats.", node.name()));
    }

    let pods = view.cluster.on_node(node.name());
    for pod in pods.filter(|pod| pod.pod().is_some_and(|facts| facts.ready_since.is_some())) {
        if plan.is_full() {
            break;
        }
        let Some(loaded) = view.load_if_current(pod)? else { continue };
        write_condition(plan, view, loaded, mark.clone(), now)?;
        plan.record_event(pod.reference(), EventType::Warning, NODE_NOT_READY, "Node is not ready".to_owned());
    }
    Ok(())
}

/// Makes the marked Pods of a node ready again, now that the node is ready. A Pod whose condition the agent has
/// overwritten since is left alone.
pub(super) fn restore_pods(plan: &mut Plan, view: &View<'_>, node: &Object, now: Timestamp) -> Result<(), LoadError> {
    if !node.labels.contains_key(AGENT) {
        return Ok(());
    }

    for pod in view.cluster.on_node(node.name()) {
        let is_unready = pod.pod().is_some_and(|facts| facts.phase == Phase::Running && facts.ready_since.is_none());
        if !is_unready || pod.deletion.is_some() || plan.is_full() {
            continue;
        }
        let Some(loaded) = view.load_if_current(pod)? else { continue };
        if read_reason(&loaded.value) == Some(NODE_NOT_READY) {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": now});
            write_condition(plan, view, loaded, ready, now)?;
        }
    }
    Ok(())
}

/// Whether a Pod may only seem unavailable, because of an outage of the control plane. A rolling update must not count
/// it as down.
pub(in crate::reconcile) fn is_in_doubt(
    view: &View<'_>,
    pod: &Object,
    readiness: Readiness,
) -> Result<bool, LoadError> {
    match readiness {
        Readiness { is_available: true, .. } => Ok(false),
        Readiness { is_ready: true, .. } => is_ready_again(view, pod),
        Readiness { is_ready: false, .. } => may_serve(view, pod),
    }
}

/// Whether the Pod may still be serving: it was ready by its node's last report, and the node is ready, or is silent
/// but does not have the taint that evicts its Pods yet. Such silence may be the fault of the control plane.
pub(in crate::reconcile) fn may_serve(view: &View<'_>, pod: &Object) -> Result<bool, LoadError> {
    let Some(facts) = pod.pod() else { return Ok(false) };
    let Some(node) = view.cluster.node(&facts.node).and_then(|node| node.node()) else { return Ok(false) };

    let is_in_doubt = node.ready == Ready::Unknown && node.unavailable_since.is_none();
    if !is_in_doubt && node.ready != Ready::Yes {
        return Ok(false);
    }
    if facts.ready_since.is_some() {
        return Ok(true);
    }

    let Some(loaded) = view.load(&pod.key)? else { return Ok(false) };
    Ok(match read_reason(&loaded.value) {
        Some("") => condition::is_true(&loaded.value, "ContainersReady"),
        reason => reason == Some(NODE_NOT_READY),
    })
}

/// Whether the Pod has become ready later than its containers, as it does when `restore_pods` removes the mark. The Pod
/// then has to wait for `minReadySeconds` again, although it may have served all the time.
fn is_ready_again(view: &View<'_>, pod: &Object) -> Result<bool, LoadError> {
    let Some(loaded) = view.load(&pod.key)? else { return Ok(false) };
    let read_time = |kind| Timestamp::parse(condition::get(&loaded.value, kind)?["lastTransitionTime"].as_str()?);
    Ok(read_time("ContainersReady").is_some_and(|containers| read_time("Ready") > Some(containers)))
}

fn read_reason(pod: &Value) -> Option<&str> {
    condition::get(pod, "Ready").map(|ready| typed::Condition(ready).reason())
}

fn write_condition(
    plan: &mut Plan,
    view: &View<'_>,
    mut pod: StoredObject,
    ready: Value,
    now: Timestamp,
) -> Result<(), LoadError> {
    condition::set(&mut pod.value, ready);

    let group = plan.begin_group();
    plan.update(pod);
    plan.admit_group(group, view, now).map(drop)
}
