//! Parses the ports and protocols in Kubernetes objects. The API does not validate all of them, so only valid ones are
//! passed on to nodes.

use quilt_api_types::network::Protocol;
use quilt_values::field;
use serde_json::Value;

pub(super) fn port(parent: &Value, field: &str) -> Option<u16> {
    u16::try_from(field::int(parent, &[field])?).ok().filter(|port| *port > 0)
}

pub(super) fn protocol(port: &Value) -> Option<Protocol> {
    match field::text_or_empty(port, &["protocol"]) {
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
    /// Parses a port whose number is in `field`.
    pub(super) fn read(value: &Value, field: &str) -> Option<Self> {
        let name = field::text_or_empty(value, &["name"]).to_owned();
        Some(Self { name, protocol: protocol(value)?, number: port(value, field)? })
    }

    /// Finds the number of a port by binary search. `ports` must be sorted by name and protocol.
    pub(super) fn find(ports: &[Self], name: &str, protocol: Protocol) -> Option<u16> {
        let first = ports.get(ports.partition_point(|port| (port.name.as_str(), port.protocol) < (name, protocol)))?;
        (first.name == name && first.protocol == protocol).then_some(first.number)
    }
}
