//! `POST .../heartbeat`: reports that a node is alive, and its current state.
//!
//! A heartbeat without changes is only sent to the leader, which keeps it in memory. The first heartbeat, and every one
//! that changes the Node object, is a replicated write. Most heartbeats equal the one before, and take the fast path in
//! [`repeats`]. The node's metrics go to the leader in any case, and are not stored.

use http::HeaderMap;
use quilt_api_types::agents::Heartbeat;
use quilt_api_types::restart;
use quilt_kube_api::access::authn::Digest;
use quilt_kube_api::access::authn::token::CA_HEADER;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::NODES;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::directory::Cluster;
use quilt_kube_api::store::leader::request_leader;
use quilt_kube_api::write::admission::Part;
use quilt_proto::leader_service::{EventsRequest, NodeName, PodEvent};
use quilt_raft::{Feature, View};
use quilt_values::event::{DUPLICATE_NODE, NETWORK_UNAVAILABLE, PEERS_UNREACHABLE};
use quilt_values::{condition, field, well_known};
use serde_json::{Map, Value};

use super::AgentState;
use super::heartbeat_batcher::{Beat, Outcome};
use super::peering::{self, NO_KEY, Origin, PeeringReport};
use crate::openapi::route::Route;
use crate::request::call::Call;
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::request::peering::lacks_key;
use crate::resources::node_report::labels::{Reach, refuse_label};
use crate::resources::node_report::{
    NodeReport, apply_network_problem, apply_state, hosts, note_heartbeat, parse_state, resources, usage,
};
use crate::response::reply::Reply;

const PROBLEM_CHARACTERS_MAX: usize = 1_024;

/// Whether a heartbeat repeats the last one of its node. If so, this function has told the leader that the node is
/// alive, and nothing is left to do.
pub(crate) async fn repeats(
    agents: &AgentState,
    call: &Call<'_>,
    route: &Route<'_>,
    body: &Map<String, Value>,
) -> Result<bool, Problem> {
    let Route::Agent { cluster, node, .. } = *route else { return Ok(false) };
    let Some(last) = agents.unchanged.find(call.headers, cluster, node, Origin::of(call), body) else {
        return Ok(false);
    };
    let Ok(measured) = usage::read_metrics(body) else { return Ok(false) };

    let outcome = agents.heartbeats.send(call.replica(), Beat::Unchanged(last), measured, call.remaining()).await?;
    Ok(outcome == Outcome::Counted)
}

/// Returns the digest of the CA file that the agent has, if it sends one.
fn read_ca_digest(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get(CA_HEADER)?.to_str().ok()?;
    Digest::from_hex(text).map(|_| text)
}

/// Reads the header about restarts.
///
/// The control plane can ask an agent to restart. In this header the agent names the last such request that it got, and
/// says why it has not restarted. Only agents that support such requests send it.
fn read_restart(headers: &HeaderMap) -> Option<Value> {
    let text = headers.get(restart::HEADER)?.to_str().ok()?;
    Some(text.get(..restart::HEADER_BYTES_MAX).unwrap_or(text).into())
}

/// Handles a heartbeat in full: validates it, updates the Node if necessary, and notifies the leader.
pub(crate) async fn heartbeat(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    let name = call.check(|view| call.agent(view, cluster, node).map(|agent| agent.node.name().to_owned())).await?;
    let (Heartbeat { state, host, network_problem, tunnel, peering, report }, faults) = fields::read_with_faults(body)?;
    let report = NodeReport::read(report, faults)?;
    let state = parse_state(&state)?;
    report.check()?;
    if let Some(problem) = &network_problem {
        fields::check_length("network_problem", problem, PROBLEM_CHARACTERS_MAX)?;
    }
    if let Some(problem) = tunnel.as_ref().and_then(|tunnel| tunnel.problem.as_ref()) {
        fields::check_length("tunnel.problem", problem, PROBLEM_CHARACTERS_MAX)?;
    }
    if let Some(peering) = &peering {
        peering::check(peering)?;
    }

    let alive = |name| Beat::Confirmed(NodeName { cluster: cluster.to_owned(), node: name });
    let is_reviewed = call.attempts.may_be_reviewed(cluster);
    if is_reviewed {
        // Admission webhooks or policies may check the write to the Node, so notify the leader first. Otherwise a
        // webhook that refuses the write, or hangs, would make the node look dead, and its Pods would be evicted.
        let _counted =
            agents.heartbeats.send(call.replica(), alive(name), report.measured.clone(), call.remaining()).await;
    }

    let now = call.attempts.now().rfc3339();
    let ca = read_ca_digest(call.headers);
    let origin = Origin::of(call);
    let change = |cluster: &Cluster, node: &mut Value| {
        let before = node.clone();
        if let Some(host) = &host {
            hosts::claim_node(node, host)?;
            if host.is_waiting == Some(true) {
                return Ok(());
            }
        }

        super::tunnel::apply_annotation(tunnel.as_ref(), node);
        if call.replica().is_active(Feature::WrittenConditions) {
            super::tunnel::apply_condition(tunnel.as_ref(), node, &now);
        }
        report.apply(node, Reach::Own, &now);
        if let Some(origin) = origin {
            PeeringReport { peering: peering.as_ref(), state, origin }.apply(cluster, node, &now);
        }
        let no_key = (cluster.wireguard && lacks_key(node)).then_some(NO_KEY);
        apply_network_problem(no_key.or(network_problem.as_deref()), node, &now);
        resources::copy_extended(node);
        if let Some(ca) = ca {
            field::set(node, &["metadata", "annotations", well_known::CA_SHA256], ca);
        }
        field::set_or_remove(node, &["metadata", "annotations", restart::ANNOTATION], read_restart(call.headers));
        apply_state(state, node, &now);

        if is_reviewed {
            leave_taints_to_controller(node, &before);
        }
        if *node != before {
            // Store the time of this heartbeat in the Node. A new leader has received no heartbeats yet, and sees by
            // that time that the agent is alive.
            note_heartbeat(node, &now);
        }
        Ok(())
    };

    let plan = |view: &View| {
        let agent = call.agent(view, cluster, node)?;
        let name = agent.node.name().to_owned();
        let mut changed = agent.node.value.clone();
        let change = |node: &mut Value| change(&agent.entry.cluster, node);
        change(&mut changed)?;

        let refused = report.restricted_label(&agent.node.value);
        if changed == agent.node.value {
            if refused.is_none() {
                agents.unchanged.remember(call.headers, view, &agent, origin, body)?;
            }
            return Ok(WritePlan::Unchanged((name, refused, Vec::new())));
        }

        let events = list_warnings(&agent.node.value, &changed);
        let target = ObjectTarget::new(call, agent.authorized(), NODES.kind(), "", &name);
        let plan = target.update(view, Part::Whole, change)?.map(|_| (name, refused, events));
        if refused.is_some() { Ok(plan) } else { call.record_reply(plan, |_| Reply::success()) }
    };

    // If the Node needs no change, `write` confirms that result, and with it the token that authenticates the agent, on
    // a linearizable view. So every replica refuses a revoked token at once. Linearizable reads are batched, which
    // keeps this cheap.
    let written = call.write(plan).await?;
    let (name, refused, events) = written.answer;

    if !events.is_empty() {
        for event in &events {
            tracing::warn!(cluster, node = name, "{}", event.message.escape_debug());
        }
        let request = EventsRequest { cluster: cluster.to_owned(), events };
        let _may_be_lost = request_leader(call.replica(), &request, call.remaining()).await;
    }

    let sent = agents.heartbeats.send(call.replica(), alive(name), report.measured.clone(), call.remaining()).await;
    // A failure to notify the leader matters only if nothing was written. A write has stored the time of this heartbeat
    // in the Node, which also shows the leader that the node is alive.
    if written.first.is_none() {
        sent?;
    }

    // A label that nodes may not give themselves is refused only now, after the leader has been told of the heartbeat.
    // Otherwise the node would look dead, and its Pods would be evicted.
    match refused {
        Some(label) => Err(refuse_label(label, "the rest of the heartbeat was accepted")),
        None => Ok(Reply::success()),
    }
}

/// Puts the taints `not-ready` and `unreachable` of `before` back into `node`, for the node controller to remove,
/// unless other taints have changed too.
///
/// The heartbeat of a node that comes back then changes only the Node's status, so it does not call an admission
/// webhook for changes of the Node's spec. Such a webhook may run on this very node, and cannot be reached until the
/// node is ready. If the heartbeat needed it, the node would never become ready.
fn leave_taints_to_controller(node: &mut Value, before: &Value) {
    const TAINTS: [&str; 2] = ["spec", "taints"];
    let is_absence_taint = |taint: &Value| {
        [well_known::TAINT_NOT_READY, well_known::TAINT_UNREACHABLE].contains(&field::text_or_empty(taint, &["key"]))
    };

    let others = field::items(before, &TAINTS).iter().filter(|taint| !is_absence_taint(taint));
    if others.eq(field::items(node, &TAINTS)) {
        field::keep(node, before, &TAINTS);
    }
}

/// Returns the warning Events about what a heartbeat has changed in its Node.
fn list_warnings(before: &Value, after: &Value) -> Vec<PodEvent> {
    const COPIED: &str = "A second host has a copy of this node's data directory, and is refused. If that host is the copy, \
        run quiltd agent reset there, and join it as a new node.";

    let mut warnings = Vec::new();
    if read_refused_hosts(after).is_some() && read_refused_hosts(after) != read_refused_hosts(before) {
        warnings.push(build_warning(after, DUPLICATE_NODE, COPIED));
    }
    if let Some(problem) = read_message(after, NETWORK_UNAVAILABLE)
        && Some(problem) != read_message(before, NETWORK_UNAVAILABLE)
    {
        warnings.push(build_warning(after, NETWORK_UNAVAILABLE, problem));
    }
    if let Some(message) = read_message(after, PEERS_UNREACHABLE)
        && read_message(before, PEERS_UNREACHABLE).is_none()
    {
        warnings.push(build_warning(after, PEERS_UNREACHABLE, message));
    }

    warnings
}

fn read_refused_hosts(node: &Value) -> Option<&str> {
    field::text(node, &["metadata", "annotations", well_known::REFUSED_HOSTS])
}

/// Returns the message of a condition if that is true.
fn read_message<'a>(node: &'a Value, kind: &str) -> Option<&'a str> {
    let broken = condition::get(node, kind).filter(|known| known["status"] == "True")?;
    broken["message"].as_str()
}

fn build_warning(node: &Value, reason: &str, message: &str) -> PodEvent {
    PodEvent {
        name: field::text_or_empty(node, &["metadata", "name"]).into(),
        uid: field::text_or_empty(node, &["metadata", "uid"]).into(),
        reason: reason.into(),
        message: message.into(),
        namespace: String::new(),
        field_path: String::new(),
        r#type: "Warning".into(),
    }
}
