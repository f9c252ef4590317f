//! [`NodeFacts`]: the fields of a Node that controllers and the scheduler keep in memory.

use std::net::Ipv4Addr;
use std::sync::Arc;

use quilt_proto::{Key, Revision};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::table::{self, Facts};
use super::{Meta, Raw, RawCondition, Summary, Text, share, time};
use crate::timestamp::Timestamp;
use crate::well_known::{
    PEERING, POD_NETWORK, TAINT_DRAINING, TAINT_NOT_READY, TAINT_OUT_OF_SERVICE, TAINT_UNREACHABLE,
};

#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    pub ready: Ready,
    /// `lastHeartbeatTime` of condition Ready: when the node last reported a change.
    pub heartbeat: Option<Timestamp>,
    /// `spec.unschedulable`.
    pub cordoned: bool,
    /// Taints that keep Pods away.
    pub taints: Vec<Taint>,
    /// Taint `quilt.sh/draining` is set.
    pub draining: bool,
    /// Taint `node.kubernetes.io/out-of-service` is set.
    pub out_of_service: bool,
    /// When the `NoExecute` taint of a node that is not ready or unreachable was set.
    pub unavailable_since: Option<Timestamp>,
    /// The node's addresses, if its agent (Quilt's counterpart of the kubelet) carries the traffic of Services.
    pub network: Option<Box<NodeNetwork>>,
    /// Taints of effect `PreferNoSchedule`.
    pub soft_taints: Box<[Taint]>,
    /// `status.allocatable`, or else `status.capacity`, as JSON.
    pub allocatable: Option<Text>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeNetwork {
    /// The node's IPv4 addresses, external before internal.
    pub addresses: Vec<Ipv4Addr>,
    /// The port on which the agent serves logs.
    pub agent_port: Option<u16>,
    /// The UDP port that the node uses while its cluster has WireGuard.
    pub wireguard_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
    /// `timeAdded`.
    pub since: Option<Timestamp>,
}

/// Condition Ready of a Node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ready {
    Yes,
    /// False because the agent has registered and has not reported yet.
    Registered,
    No,
    /// Unknown, or no such condition.
    #[default]
    Unknown,
}

impl NodeFacts {
    /// Returns the summary of a stored Node. The bytes are parsed only if no other reader holds that summary.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(key: &Key, revision: Revision, bytes: &[u8]) -> Result<Arc<Summary<Self>>, serde_json::Error> {
        table::read(key, revision, bytes)
    }
}

impl Facts for NodeFacts {
    fn parse(key: &Key, revision: Revision, bytes: &[u8]) -> Result<(Meta, Self), serde_json::Error> {
        let raw: Raw<RawSpec, RawStatus<'_>> = serde_json::from_slice(bytes)?;
        let metadata = raw.metadata.unwrap_or_default();
        let peering = metadata.annotations.as_ref().and_then(|annotations| annotations.get(PEERING));
        let peering: RawPeering = peering.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let meta = Meta::new(key, revision, metadata);
        let has_network = raw.status.is_some() && meta.annotation(POD_NETWORK) == Some("true");

        let spec = raw.spec.unwrap_or_default();
        let status = raw.status.unwrap_or_default();
        let ready = status.conditions.iter().flatten().find(|condition| condition.r#type.as_deref() == Some("Ready"));

        let all: Vec<Taint> = spec.taints.into_iter().flatten().map(Taint::from).collect();
        let has = |key: &str| all.iter().any(|taint| taint.key == key);
        let draining = has(TAINT_DRAINING);
        let out_of_service = has(TAINT_OUT_OF_SERVICE);
        let (taints, soft_taints): (Vec<Taint>, Vec<Taint>) =
            all.into_iter().partition(|taint| ["NoSchedule", "NoExecute"].contains(&taint.effect.as_str()));
        let unavailable = taints.iter().find(|taint| {
            taint.effect == "NoExecute" && (taint.key == TAINT_NOT_READY || taint.key == TAINT_UNREACHABLE)
        });

        let facts = Self {
            ready: ready.map_or(Ready::Unknown, |ready| match ready.status.as_deref() {
                Some("True") => Ready::Yes,
                Some("False") if ready.reason.as_deref() == Some("NodeRegistered") => Ready::Registered,
                Some("False") => Ready::No,
                _ => Ready::Unknown,
            }),
            heartbeat: ready.and_then(|ready| time(ready.last_heartbeat_time.as_deref())),
            cordoned: spec.unschedulable.unwrap_or_default(),
            unavailable_since: unavailable.map(|taint| taint.since.unwrap_or_default()),
            taints,
            draining,
            out_of_service,
            network: has_network.then(|| Box::new(status.network(&peering))),
            soft_taints: soft_taints.into(),
            allocatable: status.allocatable.or(status.capacity).map(|amounts| amounts.get().into()),
        };
        Ok((meta, facts))
    }

    fn share(&mut self, other: &Self) {
        share(&mut self.allocatable, &other.allocatable);
    }
}

#[derive(Default, Deserialize)]
struct RawPeering {
    wireguard_port: Option<u16>,
}

#[derive(Default, Deserialize)]
struct RawSpec {
    unschedulable: Option<bool>,
    taints: Option<Vec<RawTaint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawTaint {
    key: Option<String>,
    value: Option<String>,
    effect: Option<String>,
    time_added: Option<String>,
}

impl From<RawTaint> for Taint {
    fn from(raw: RawTaint) -> Self {
        Self {
            key: raw.key.unwrap_or_default(),
            value: raw.value.unwrap_or_default(),
            effect: raw.effect.unwrap_or_default(),
            since: time(raw.time_added.as_deref()),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStatus<'a> {
    conditions: Option<Vec<RawCondition>>,
    #[serde(borrow)]
    allocatable: Option<&'a RawValue>,
    capacity: Option<&'a RawValue>,
    addresses: Option<Vec<Option<RawAddress>>>,
    daemon_endpoints: Option<RawEndpoints>,
}

#[derive(Deserialize)]
struct RawAddress {
    r#type: Option<String>,
    address: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawEndpoints {
    kubelet_endpoint: Option<RawEndpoint>,
}

#[derive(Deserialize)]
struct RawEndpoint {
    #[serde(rename = "Port")]
    port: Option<i64>,
}

impl RawStatus<'_> {
    fn network(&self, peering: &RawPeering) -> NodeNetwork {
        let listed = || self.addresses.iter().flatten().flatten();
        let addresses = ["ExternalIP", "InternalIP"]
            .into_iter()
            .flat_map(|kind| listed().filter(move |entry| entry.r#type.as_deref() == Some(kind)))
            .filter_map(|entry| entry.address.as_deref()?.parse::<Ipv4Addr>().ok());

        let port = self.daemon_endpoints.as_ref().and_then(|endpoints| endpoints.kubelet_endpoint.as_ref()?.port);
        let agent_port = port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0);
        NodeNetwork { addresses: addresses.collect(), agent_port, wireguard_port: peering.wireguard_port }
    }
}
