//! Finds DNS servers on other nodes that can answer this node's Pods while this node's agent, which runs its DNS
//! server, is down. Each candidate is probed periodically, because a node may be down, run a kubelet, or have another
//! `--dns-port`.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::network::ClusterNetwork;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::layout::{Layout, parse_cidr};

const SERVERS_MAX: usize = 2;
/// How many further nodes are probed in a round if fewer than `SERVERS_MAX` have answered in the previous round.
const NEW_CANDIDATES: usize = 4;
const INTERVAL: Duration = Duration::from_secs(3);
/// A query for the TXT record of `dns-version.cluster.local`, which a server answers without forwarding.
pub(crate) const QUERY: &[u8] = b"qu\0\0\0\x01\0\0\0\0\0\0\x0bdns-version\x07cluster\x05local\0\0\x10\0\x01";

/// Keeps the list `servers` filled with the DNS servers of other nodes that answer. Each node first probes the nodes
/// whose names follow its own, which spreads the load.
pub(crate) async fn follow(
    layout: Arc<Layout>,
    cluster: watch::Receiver<Arc<ClusterNetwork>>,
    servers: watch::Sender<Vec<SocketAddrV4>>,
) {
    let mut last_tried = layout.node.name.clone();
    loop {
        let mut candidates = servers.borrow().clone();
        if candidates.len() < SERVERS_MAX {
            let nodes = &cluster.borrow().nodes;
            let ring = nodes.range::<String, _>((Excluded(&last_tried), Unbounded)).chain(nodes);
            for (name, route) in ring.take(NEW_CANDIDATES.min(nodes.len())) {
                let subnet = route.as_ref().and_then(|route| parse_cidr(&route.subnet));
                let address =
                    subnet.filter(|subnet| *subnet != layout.node.subnet).and_then(|subnet| subnet.hosts().next());
                if let Some(address) = address {
                    candidates.push(SocketAddrV4::new(address, layout.node.dns_port));
                }
                last_tried.clone_from(name);
            }
        }

        let deadline = Instant::now() + INTERVAL;
        let answered = ask(layout.bridge_address(), &candidates, deadline).await;
        servers.send_if_modified(|known| std::mem::replace(known, answered) != *known);
        sleep_until(deadline).await;
    }
}

/// Probes the `candidates`, and returns the first [`SERVERS_MAX`] that answer, sorted by address.
async fn ask(own: Ipv4Addr, candidates: &[SocketAddrV4], deadline: Instant) -> Vec<SocketAddrV4> {
    let Ok(socket) = UdpSocket::bind((own, 0)).await else { return Vec::new() };
    for candidate in candidates {
        let _has_no_route = socket.send_to(QUERY, candidate).await;
    }

    let mut answered = Vec::new();
    let mut buffer = [0; 512];
    while answered.len() < SERVERS_MAX.min(candidates.len())
        && let Ok(Ok((length, SocketAddr::V4(from)))) = timeout_at(deadline, socket.recv_from(&mut buffer)).await
    {
        if candidates.contains(&from) && !answered.contains(&from) && buffer[..length].starts_with(&QUERY[..2]) {
            answered.push(from);
        }
    }

    answered.sort_unstable();
    answered
}
