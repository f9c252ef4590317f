//! The filter for host ports: the Pod's host ports must be free on the node.

use super::Candidate;

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    let is_wildcard = |address: &str| address.is_empty() || address == "0.0.0.0";
    let is_taken = candidate.pod.host_ports.iter().any(|(protocol, address, port)| {
        candidate.ledger.ports.iter().any(|(held_protocol, held_address, held_port)| {
            protocol == held_protocol
                && port == held_port
                && (address == held_address || is_wildcard(address) || is_wildcard(held_address))
        })
    });
    is_taken.then(|| "node(s) didn't have free ports for the requested pod ports".to_owned())
}
