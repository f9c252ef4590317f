//! Checks that this node reaches the Pod network of each other node, its *peer*.
//!
//! A *probe* is a DNS query to the peer's agent, at the first address of the peer's subnet. The query and its answer
//! thus take the same routes as the packets of Pods. `probes` decides whom to probe, and what silence means.

mod probes;

use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use quilt_api_types::network::{ClusterNetwork, UnreachablePeers};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::{info, warn};

use self::probes::{Probes, Target};
use crate::dns::neighbours::QUERY;
use crate::layout::Layout;

const ROUND: Duration = Duration::from_secs(2);
/// A peer is reported once it has been silent for the cluster's node timeout and this long. By then the control plane
/// has marked a peer that is down as not ready, and WireGuard has tried its addresses.
const MARGIN: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reachability {
    /// The subnets of the peers whose last probe got no answer.
    pub(crate) silent: BTreeSet<Ipv4Net>,
    /// `None` until every ready peer has answered, or has been silent for long enough.
    pub(crate) unreachable: Option<UnreachablePeers>,
}

/// Probes the peers for ever, and publishes the result.
pub(crate) async fn follow(
    layout: Arc<Layout>,
    mut cluster: watch::Receiver<Arc<ClusterNetwork>>,
    result: watch::Sender<Reachability>,
) {
    let mut probes = Probes::new(&layout.node.name);
    let mut socket = None;
    cluster.mark_changed();

    loop {
        if cluster.has_changed().unwrap_or(false) {
            probes.set_targets(list_targets(&layout, &cluster.borrow_and_update()));
        }

        // The socket is kept, so that each peer takes only one entry of conntrack.
        if socket.is_none() {
            socket = UdpSocket::bind((layout.bridge_address(), 0)).await.ok();
        }
        let begun = Instant::now();
        if let Some(socket) = &socket {
            let asked = probes.begin_round();
            let answered = ask(socket, &asked, begun + ROUND).await;
            probes.end_round(&answered, begun.into_std());
        }

        let silence_max = Duration::from_secs(cluster.borrow().node_timeout_secs.into()) + MARGIN;
        let unreachable = probes.judge(silence_max, begun.into_std());
        let before =
            result.send_replace(Reachability { silent: probes.list_silent(), unreachable: unreachable.clone() });
        if let Some(now) = unreachable.filter(|now| *now != before.unreachable.unwrap_or_default()) {
            log(&now);
        }
        sleep_until(begun + ROUND).await;
    }
}

fn log(unreachable: &UnreachablePeers) {
    if unreachable.count == 0 {
        info!("no ready node is unreachable any more");
    } else {
        warn!(count = unreachable.count, "cannot reach the Pods of {}", unreachable.names.join(", "));
    }
}

/// Returns the peers that have said where they answer, by name. Kubelets and agents of earlier releases have not.
fn list_targets(layout: &Layout, cluster: &ClusterNetwork) -> Vec<(String, Target)> {
    let targets = cluster.nodes.iter().filter_map(|(name, node)| {
        let node = node.as_ref()?;
        let contact = node.contact.as_ref()?;
        let subnet = layout.subnet_of_peer(node)?;
        let server = SocketAddrV4::new(subnet.hosts().next()?, contact.dns_port);
        Some((name.clone(), Target { subnet, server, is_ready: contact.is_ready }))
    });
    targets.collect()
}

/// Sends the probes, and returns the servers that answer in time. A late answer counts for the next round.
async fn ask(socket: &UdpSocket, servers: &[SocketAddrV4], deadline: Instant) -> BTreeSet<SocketAddrV4> {
    for server in servers {
        let _has_no_route = timeout_at(deadline, socket.send_to(QUERY, server)).await;
    }

    let mut answered = BTreeSet::new();
    let mut buffer = [0; 512];
    while answered.len() < servers.len()
        && Instant::now() < deadline
        && let Ok(Ok((length, SocketAddr::V4(from)))) = timeout_at(deadline, socket.recv_from(&mut buffer)).await
    {
        if servers.contains(&from) && buffer[..length].starts_with(&QUERY[..2]) {
            answered.insert(from);
        }
    }
    answered
}
