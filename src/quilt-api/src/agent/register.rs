//! `POST .../register`: registers a node with a *join token*, a credential that is valid for a limited number of
//! registrations. The node gets a *node token* for its later requests.
//!
//! One transaction takes one use from the join token, reserves the node's name and the lowest free subnet, and creates
//! the Node object and its node token. If a concurrent request changes any of them first, the transaction is *planned*
//! (built from the stored state) again. So a token for k uses registers exactly k nodes, whatever the concurrency, and
//! a failed registration uses up nothing. Nodes that register at the same time share a transaction, which
//! [`super::registration_batcher`] collects.

use std::sync::Arc;

use quilt_api_types::agents::{self, Registered};
use quilt_api_types::nodes::{NetworkSettings, NodeState};
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::access::Authorized;
use quilt_kube_api::access::authn::secret::{Secret, SecretKind, fresh_id};
use quilt_kube_api::access::authn::token::{JoinToken, internal};
use quilt_kube_api::access::identity::Identity;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::cidr::Ipv4Block;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::directory::{Cluster, Entry};
use quilt_kube_api::store::subnets::{subnet_name, subnet_record};
use quilt_kube_api::store::{NODES, StoredObject, put_expiring_record, put_record, record};
use quilt_kube_api::write::lifecycle::nodes::name_record;
use quilt_proto::{Compare, Key, Op};
use quilt_raft::{Replica, View};
use quilt_values::timestamp::Timestamp;
use quilt_values::{field, well_known};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::AgentState;
use crate::request::call::{Call, OwnedCall};
use crate::request::fields::{self, check_length, in_range};
use crate::request::objects::ObjectTarget;
use crate::request::removed_node::identify_control_plane;
use crate::resources::naming::{is_object_name, slug};
use crate::resources::node_report::NodeReport;
use crate::resources::node_report::labels::{Reach, refuse_label};
use crate::resources::view::node as view_of;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

/// The validated body of a registration.
struct RegistrationBody {
    name: String,
    bridge_name: String,
    dns_port: u64,
    egress_limit_mbit: u64,
    pod_agent: bool,
    report: NodeReport,
}

impl RegistrationBody {
    fn read(body: &Map<String, Value>) -> Result<Self, Problem> {
        let (request, faults) = fields::read_with_faults(body)?;
        let agents::Registration { name, bridge_name, dns_port, egress_limit_mbit, pod_agent, report } = request;
        let report = NodeReport::read(report, faults)?;

        check_length("name", &name, 253)?;
        check_length("bridge_name", &bridge_name, 15)?;
        let dns_port = in_range("dns_port", dns_port, 1, 65_535)?.unsigned_abs();
        let egress_limit_mbit = in_range("egress_limit_mbit", egress_limit_mbit, 0, 4_294_967_295)?.unsigned_abs();
        report.check()?;
        Ok(Self { name, bridge_name, dns_port, egress_limit_mbit, pod_agent: pod_agent.unwrap_or(false), report })
    }

    /// Builds the new Node object.
    fn node(&self, name: &str, pod_cidr: Ipv4Block, now_ms: u64) -> Value {
        let now = Timestamp(now_ms).rfc3339();
        let allocation = json!(NetworkSettings {
            bridge_name: self.bridge_name.clone(),
            dns_port: self.dns_port,
            egress_limit_mbit: self.egress_limit_mbit,
            allocated_at: now_ms / 1000,
        });

        let mut node = json!({
            "metadata": {
                "name": name,
                "labels": {well_known::AGENT: "true", well_known::HOSTNAME: clip_label(name), "kubernetes.io/os": "linux"},
                "annotations": {
                    well_known::NAME: self.name, well_known::ALLOCATION: allocation.to_string(), well_known::LABELS: "{}",
                    well_known::POD_AGENT: self.pod_agent.to_string(), well_known::REPORTED_STATE: NodeState::Registered,
                },
            },
            "spec": {
                "podCIDR": pod_cidr.to_string(), "podCIDRs": [pod_cidr.to_string()],
                // The Node begins with this taint, since the node controller would otherwise add it at once in another
                // write.
                "taints": [{"key": well_known::TAINT_NOT_READY, "effect": "NoSchedule", "timeAdded": now}],
            },
            "status": {
                "addresses": [{"type": "Hostname", "address": name}],
                "conditions": [{"type": "Ready", "status": "False", "reason": "NodeRegistered",
                    "message": "the agent has registered, but is not ready yet", "lastTransitionTime": now}],
                "nodeInfo": {"machineID": "", "systemUUID": "", "bootID": "", "kernelVersion": "", "osImage": "",
                    "containerRuntimeVersion": "", "kubeletVersion": "", "kubeProxyVersion": "",
                    "operatingSystem": "linux", "architecture": ""},
            },
        });

        self.report.apply(&mut node, Reach::All, &now);
        node
    }
}

/// Shortens a name to a valid label value, which has at most 63 characters.
fn clip_label(name: &str) -> String {
    let clipped: String = name.chars().take(63).collect();
    clipped.trim_end_matches(['-', '.', '_']).to_owned()
}

pub(crate) async fn register(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.joining(view, cluster).map(|_| ())).await?;
    let body = RegistrationBody::read(body)?;
    if let Some(label) = body.report.restricted_label(&Value::Null) {
        return Err(refuse_label(label, "the node was not registered"));
    }

    let registration = Arc::new(Registration {
        call: call.owned(),
        body,
        id: fresh_id(),
        secret: Secret::generate(SecretKind::NodeToken),
        now_ms: call.replica().wall_ms(),
    });

    let answer = match agents.registrations.register(cluster, &registration).await? {
        Some(answer) => answer,
        // The batch of concurrent registrations has refused this one, on a view that may be stale. Plan it again in a
        // transaction of its own, which returns an error only after a linearizable view has confirmed it.
        None => {
            let plan = |view: &View| registration.plan(view, cluster, agents.registrations.lowest_free(view, cluster)?);
            call.write_plain(plan).await?.answer
        }
    };
    Ok(Reply::created(&answer).with_control_plane(identify_control_plane(call.api)))
}

/// A registration that may be planned several times.
pub(super) struct Registration {
    call: OwnedCall,
    body: RegistrationBody,
    id: String,
    secret: Secret,
    now_ms: u64,
}

impl Registration {
    pub(super) fn deadline(&self) -> Instant {
        self.call.call().deadline
    }

    pub(super) fn replica(&self) -> &Replica {
        self.call.replica()
    }

    /// Builds the transaction that registers the node with the subnet of this number, and the body of the reply.
    pub(super) fn plan(&self, view: &View, cluster: &str, subnet: u64) -> Result<WritePlan<Registered>, Problem> {
        let call = self.call.call();
        if let Some(request) = &call.idempotency {
            request.must_be_first(view)?;
        }

        let (entry, token) = call.joining(view, cluster)?;
        let plan = plan(&call, view, &entry, &token, self, subnet)?;
        call.record_reply(plan, Reply::created)
    }
}

fn plan(
    call: &Call<'_>,
    view: &View,
    entry: &Entry,
    token: &JoinToken,
    registration: &Registration,
    subnet: u64,
) -> Result<WritePlan<Registered>, Problem> {
    let Registration { body, id, secret, now_ms, .. } = registration;
    let cluster = entry.cluster.id.as_str();
    let mut compares = vec![Compare::at(&token.key, token.revision), entry.exists()];
    compares.extend(token.guards.iter().cloned());
    let taken = || refuse::name_taken("node", &body.name, "delete the existing node or choose another name");

    let name_key = key(internal(cluster, "nodenames", &body.name))?;
    let held = record(view, &name_key)?;
    if let Some((held, revision)) = &held {
        let node = NODES.get(view, cluster, "", field::text_or_empty(held, &["node"]))?;
        if node.is_some_and(|node| node.uid() == field::text_or_empty(held, &["node_id"]) && !node.is_terminating()) {
            return Err(taken());
        }
        // The Node was deleted, but the record that reserves its name was left behind. So the name is free.
        compares.push(Compare::at(&name_key, *revision));
    } else {
        compares.push(Compare::absent(&name_key));
    }

    let mut name = slug(&body.name, id);
    // Host names may contain capital letters, but object names may not.
    let lower = body.name.to_lowercase();
    if is_object_name(&lower) {
        match NODES.get(view, cluster, "", &lower)? {
            None => name = lower,
            // The name of a Node that is being deleted is free, but its object still exists. And names that differ only
            // in capital letters are different names. In both cases the new Node keeps the generated object name.
            Some(node) if node.is_terminating() || view_of::exact_name(&node) != body.name => {}
            Some(_) => return Err(taken()),
        }
    }

    let (subnet, pod_cidr, free) = free_subnet(&entry.cluster, subnet)?;
    let subnet_key = key(internal(cluster, "subnets", &subnet))?;
    compares.push(free);

    let digest = secret.digest();
    let node_token_key = key(internal(cluster, "nodetokens", digest.as_str()))?;
    compares.push(Compare::absent(&node_token_key));

    let ops = vec![
        use_token(call, token),
        put_record(&name_key, &name_record(digest.as_str(), &name, id, &subnet)),
        put_record(&subnet_key, &subnet_record(&name, id)),
        put_record(&node_token_key, &json!({"node_id": id, "node_name": name})),
    ];

    let authorized = Authorized { identity: Identity::control_plane(), cluster: entry.cluster.clone() };
    let target = ObjectTarget::new(call, authorized, NODES.kind(), "", &name);
    let made = target.create(view, body.node(&name, pod_cidr, *now_ms), id)?;
    let node_key = key(NODES.key(cluster, "", &name))?;
    Ok(made.with_compares(compares).with_ops(ops).map(|value| {
        let stored = StoredObject::new(node_key, value);
        Registered {
            node: view_of::render(cluster, &stored),
            allocation: view_of::allocation(cluster, &stored).unwrap_or_default(),
            node_token: secret.plain().to_owned(),
        }
    }))
}

fn key(key: Option<Key>) -> Result<Key, Problem> {
    key.ok_or_else(|| refuse::invalid("name", "name is too long", &["a shorter name"], Value::Null))
}

/// Decrements the remaining uses of a token. The last use deletes it.
fn use_token(call: &Call<'_>, token: &JoinToken) -> Op {
    if token.uses_left <= 1 {
        return Op::delete(&token.key);
    }

    let mut left = token.record.clone();
    left["uses_left"] = json!(token.uses_left - 1);
    let ttl_ms = token.expires_at_ms.saturating_sub(call.replica().cluster_time_ms()).max(1);
    put_expiring_record(&token.key, &left, ttl_ms)
}

/// Returns the node subnet with the number `next` in the cluster's Pod CIDR: the name of the record that reserves it,
/// its CIDR, and the precondition that it is still free.
fn free_subnet(cluster: &Cluster, next: u64) -> Result<(String, Ipv4Block, Compare), Problem> {
    let block = Ipv4Block::parse(&cluster.pod_cidr).map_err(refuse::internal)?;
    let Some(part) = block.subnet(cluster.node_cidr_prefix, next) else {
        return Err(refuse::with(
            Code::PodCidrExhausted,
            format!("no /{} subnet is left in the cluster's pod_cidr {}", cluster.node_cidr_prefix, cluster.pod_cidr),
        )
        .details(ErrorDetails::new("pod_cidr", &["a free node subnet"]).received(clip(&cluster.pod_cidr)))
        .hint("delete a node, or create a cluster with a larger pod_cidr"));
    };

    let name = subnet_name(next);
    let free = key(internal(&cluster.id, "subnets", &name))?;
    Ok((name, part, Compare::absent(&free)))
}
