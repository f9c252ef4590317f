//! Addresses, ports and protocols of objects. The API does not validate all of them, and nodes write them into their
//! firewalls, so only what can be parsed here is passed on.

use std::net::Ipv4Addr;

use quilt_api::store::cidr::{CidrError, Ipv4Block};
use quilt_objects::place;
use quilt_types::network::Protocol;
use serde_json::Value;

/// An IPv4 address to which traffic may be sent. Loopback and link-local ones would lead to the node's own services, or
/// to the metadata service of its cloud.
pub(super) fn routable(text: &str) -> Option<Ipv4Addr> {
    let address: Ipv4Addr = text.parse().ok()?;
    let is_special = address.is_loopback() || address.is_link_local() || address.is_multicast();
    (!is_special && !address.is_broadcast() && address.octets()[0] != 0).then_some(address)
}

/// An IPv4 CIDR. As in Kubernetes, host bits are ignored.
pub(super) fn block(text: &str) -> Option<Ipv4Block> {
    match Ipv4Block::parse(text.trim()) {
        Ok(block) | Err(CidrError::HostBits(block)) => Some(block),
        Err(CidrError::Malformed) => None,
    }
}

pub(super) fn port(parent: &Value, field: &str) -> Option<u16> {
    u16::try_from(place::int(parent, &[field])?).ok().filter(|port| *port > 0)
}

pub(super) fn protocol(port: &Value) -> Option<Protocol> {
    match place::text_or_empty(port, &["protocol"]) {
        "" | "TCP" => Some(Protocol::Tcp),
        "UDP" => Some(Protocol::Udp),
        "SCTP" => Some(Protocol::Sctp),
        _ => None,
    }
}

/// A port with a name, of a container or an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedPort {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) number: u16,
}

impl NamedPort {
    /// `field` has its number.
    pub(super) fn read(value: &Value, field: &str) -> Option<Self> {
        let name = place::text_or_empty(value, &["name"]).to_owned();
        Some(Self { name, protocol: protocol(value)?, number: port(value, field)? })
    }

    pub(super) fn find(ports: &[Self], name: &str, protocol: Protocol) -> Option<u16> {
        ports.iter().find(|port| port.name == name && port.protocol == protocol).map(|port| port.number)
    }
}
