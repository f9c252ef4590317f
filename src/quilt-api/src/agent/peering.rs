//! What a node's heartbeats say about its connections to the other nodes, its *peers*: its key for WireGuard, its
//! ports, and the peers that it cannot reach.
//!
//! An annotation of the Node stores this, together with the *observed addresses*, from which the heartbeats have come.
//! For a node behind NAT, these are the public addresses of its router. The route `network` passes them on to the peers.

use std::net::{IpAddr, Ipv4Addr};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_api_types::network::{NodeContact, Peering, UNREACHABLE_NAMES_MAX, UnreachablePeers};
use quilt_api_types::nodes::NodeState;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::StoredObject;
use quilt_kube_api::store::cidr::routable;
use quilt_kube_api::store::directory::Cluster;
use quilt_raft::Feature;
use quilt_values::event::PEERS_UNREACHABLE;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::request::call::Call;
use crate::request::fields::in_range;
use crate::request::peering::{self as stored, ANNOTATION, StoredPeering};
use crate::resources::view::node as view;
use crate::response::refuse::{self, clip};

/// The network problem of a node that has Pods but no key, in a cluster with WireGuard.
pub(super) const NO_KEY: &str = "the cluster uses WireGuard, which this agent does not support, so no other node reaches \
    its Pods: upgrade the agent, or switch WireGuard off";
/// Several addresses are kept, so that a node whose router uses them in turn does not change with every heartbeat.
const OBSERVED_MAX: usize = 3;
const KEY_BYTES: usize = 32;
const NAME_BYTES_MAX: usize = 253;

/// Where a heartbeat comes from.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Origin {
    /// `None` unless the client's address is IPv4, and traffic may be sent there.
    address: Option<Ipv4Addr>,
}

impl Origin {
    /// Returns `None` while a replica of an earlier release is a member, which would not keep what this module stores
    /// up to date.
    pub(super) fn of(call: &Call<'_>) -> Option<Self> {
        let address = call.client_address.map(|address| address.to_canonical()).filter(IpAddr::is_ipv4);
        let address = address.and_then(|address| routable(&address.to_string()));
        call.replica().is_active(Feature::WireGuard).then_some(Self { address })
    }
}

pub(super) fn check(peering: &Peering) -> Result<(), Problem> {
    if !STANDARD.decode(&peering.public_key).is_ok_and(|key| key.len() == KEY_BYTES) {
        let message = "peering.public_key must be 32 bytes in base64";
        return Err(refuse::invalid("peering.public_key", message, &["32 bytes in base64"], clip(&peering.public_key)));
    }
    in_range("peering.wireguard_port", peering.wireguard_port.into(), 1, u16::MAX.into())?;
    in_range("peering.dns_port", peering.dns_port.into(), 1, u16::MAX.into())?;

    let Some(UnreachablePeers { count, names }) = &peering.unreachable else { return Ok(()) };
    let most = UNREACHABLE_NAMES_MAX.min(*count as usize);
    let least = most.min(1);
    if !(least..=most).contains(&names.len()) {
        let expected = format!("{least} to {most} names");
        let message = format!("peering.unreachable.names must have {expected}, since the count is {count}");
        return Err(refuse::invalid("peering.unreachable.names", message, &[&expected], names.len()));
    }

    // The names become part of a condition's message.
    let is_name = |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    if let Some(name) = names.iter().find(|name| !is_name(name)) {
        let message = "peering.unreachable.names must have the names of Nodes";
        return Err(refuse::invalid("peering.unreachable.names", message, &["the name of a Node"], clip(name)));
    }
    Ok(())
}

/// The part of a heartbeat that this module stores.
pub(super) struct PeeringReport<'a> {
    pub(super) peering: Option<&'a Peering>,
    pub(super) state: NodeState,
    pub(super) origin: Origin,
}

impl PeeringReport<'_> {
    pub(super) fn apply(&self, cluster: &Cluster, node: &mut Value, now: &str) {
        let Some(peering) = self.peering else {
            // The last heartbeat of an agent that stops has only its state. The kernel keeps using that node's key.
            if self.state == NodeState::Ready && stored::read(node).is_some() {
                field::remove(node, &ANNOTATION);
                condition::remove(node, PEERS_UNREACHABLE);
            }
            return;
        };

        let known = stored::read(node).unwrap_or_default();
        let mut observed = if cluster.wireguard { known.observed } else { Vec::new() };
        if let Some(address) = self.origin.address
            && cluster.wireguard
            && !observed.contains(&address)
            && !list_own_addresses(node).contains(&address)
        {
            observed.insert(0, address);
            observed.truncate(OBSERVED_MAX);
        }

        let mut reported = peering.clone();
        if let Some(unreachable) = &peering.unreachable {
            set_condition(unreachable, cluster, node, now);
        } else {
            reported.unreachable = known.reported.unreachable;
        }
        field::set(node, &ANNOTATION, json!(StoredPeering { reported, observed }).to_string());
    }
}

/// Sets the condition `PeersUnreachable`. A Node that has always reached its peers does not get the condition.
fn set_condition(unreachable: &UnreachablePeers, cluster: &Cluster, node: &mut Value, now: &str) {
    let known = condition::get(node, PEERS_UNREACHABLE);
    let (status, reason, message) = match unreachable.count {
        0 if known.is_none() => return,
        0 => ("False", "PeersAnswer", "this node reaches the Pod network of all other ready nodes".to_owned()),
        _ => ("True", "PeersDoNotAnswer", describe(unreachable, cluster)),
    };
    if known.is_some_and(|known| known["message"] == message) {
        return;
    }

    let new = json!({"type": PEERS_UNREACHABLE, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now});
    condition::set(node, new);
}

fn describe(unreachable: &UnreachablePeers, cluster: &Cluster) -> String {
    let mut names = unreachable.names.join(", ");
    let more = (unreachable.count as usize).saturating_sub(unreachable.names.len());
    if more > 0 {
        names += &format!(" and {more} more");
    }

    let cure = if cluster.wireguard {
        "open or forward the UDP port of WireGuard on one of the two sides"
    } else {
        "open UDP port 4789 between the nodes, or switch WireGuard on if they are in different networks"
    };
    format!("this node cannot reach the Pods of {names}: {cure}")
}

fn list_own_addresses(node: &Value) -> Vec<Ipv4Addr> {
    ["InternalIP", "ExternalIP"].into_iter().filter_map(|kind| routable(view::address(node, kind)?)).collect()
}

/// Returns how the peers of a node contact it. `None` if the node has no agent that reports this.
pub(super) fn contact(node: &StoredObject) -> Option<NodeContact> {
    let StoredPeering { reported, observed } = stored::read(&node.value)?;

    let mut addresses = list_own_addresses(&node.value);
    addresses.extend(observed.into_iter().take(OBSERVED_MAX));
    Some(NodeContact {
        public_key: reported.public_key,
        addresses,
        wireguard_port: reported.wireguard_port,
        dns_port: reported.dns_port,
        is_ready: condition::is_true(&node.value, "Ready"),
    })
}
