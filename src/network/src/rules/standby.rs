//! The nftables objects that keep the Kubernetes API and DNS reachable for Pods while the node's *agent*, the program
//! that runs the Pods and normally serves both, is stopped or hangs.
//!
//! API connections then go to the *replicas*, the servers of the control plane, and DNS queries go to other nodes.
//!
//! The agent's name server sends itself a datagram a few times a second. A rule refreshes the elements of the sets
//! `serving` and `running` at each datagram. Without datagrams the elements expire, so the kernel notices by itself
//! when the agent is down.

use std::net::SocketAddrV4;

use quilt_api_types::network::{ClusterNetwork, Protocol};

use super::services::{Frontend, push_random};
use super::table::Object;
use crate::layout::Layout;

/// The Service whose endpoints are the replicas.
pub(super) const API_SERVICE: &str = "default/kubernetes";

pub(super) fn list_replicas(cluster: &ClusterNetwork) -> Vec<SocketAddrV4> {
    let replicas = cluster.services.get(API_SERVICE).into_iter().flatten().flat_map(|service| &service.endpoints);
    let ports = |replica: &quilt_api_types::network::Endpoint| {
        replica.ports.iter().flatten().map(|port| SocketAddrV4::new(replica.address, *port)).collect::<Vec<_>>()
    };
    replicas.flat_map(ports).collect()
}

pub(super) fn frontend(at: SocketAddrV4, protocol: Protocol) -> Frontend {
    Frontend { address: Some(*at.ip()), protocol, port: at.port() }
}

/// Returns the objects for `servers`, which lists the fallback servers for each address that the agent serves.
pub(super) fn objects(servers: &[(Frontend, &[SocketAddrV4])]) -> Vec<Object> {
    let mut objects = Vec::new();
    for (frontend, servers) in servers.iter().filter(|(_, servers)| !servers.is_empty()) {
        let chain = push_random(&mut objects, "standby", *frontend, servers);
        objects.push(Object::entry("standby", frontend, format!("goto {chain}")));
        let keys = servers.iter().map(|server| format!("{} . {}", server.ip(), server.port()));
        objects.extend(keys.map(|key| Object::member("standby_servers", key)));
    }

    objects.sort();
    objects.dedup();
    objects
}

/// Returns the commands that mark the agent as alive in a new table, so that replacing the table ends no connection.
pub(super) fn first_elements(layout: &Layout) -> String {
    let api = *layout.api_address().ip();
    let dns = *layout.dns_address().ip();
    let own = layout.bridge_address();
    format!("add element ip quilt serving {{ {api}, {dns} }}\nadd element ip quilt running {{ {own} }}\n")
}
