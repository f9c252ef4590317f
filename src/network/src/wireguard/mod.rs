//! [`WireGuard`] keeps the link `quiltwg`, which encrypts the traffic for the Pod subnets of the other nodes (the
//! *peers*).
//!
//! - `key`: the node's key pair.
//! - `endpoints`: chooses the address at which each peer is tried. It does no IO.
//! - `kernel`: configures the kernel's WireGuard.
//! - `userspace`: stands in where the kernel has none, with a TUN device. `tunnels` has its protocol, from boringtun.

mod endpoints;
mod kernel;
mod key;
mod tunnels;
mod userspace;

pub(crate) use key::{PrivateKey, PublicKey};

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Instant;

use ipnet::Ipv4Net;
use quilt_api_types::network::ClusterNetwork;
use tracing::info;

use self::endpoints::Endpoints;
use crate::host::links::{self, Uplink, WireGuardKind};
use crate::layout::Layout;

/// What the control plane says about the holder of a key. Normally that is one node. A node that reports the key of
/// another is added to the same peer, so that node keeps its subnet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) subnets: Vec<Ipv4Net>,
    /// The addresses to try, in order.
    candidates: Vec<SocketAddrV4>,
}

pub(crate) type Peers = BTreeMap<PublicKey, Peer>;

/// What the link knows about a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Status {
    /// Where packets go: the address that was set last, or from which the last authentic packet has come.
    endpoint: Option<SocketAddr>,
    /// Grows with each authentic packet.
    received_bytes: u64,
}

/// A change of one peer of the link.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    /// Adds the peer if it is new, and sets the subnets that it gets packets for, and may send from.
    Subnets(Vec<Ipv4Net>),
    Endpoint(SocketAddrV4),
    Remove,
}

/// How often a packet is sent to an idle peer, so that a NAT router keeps letting the peer's packets in.
const KEEPALIVE_SECS: u16 = 25;

/// Returns the other nodes that have a key.
pub(crate) fn list_peers(layout: &Layout, cluster: &ClusterNetwork, own: PublicKey) -> Peers {
    let mut peers = Peers::new();
    for node in cluster.nodes.values().flatten() {
        let (Some(subnet), Some(contact)) = (layout.subnet_of_peer(node), &node.contact) else { continue };
        let Some(key) = PublicKey::parse(&contact.public_key).filter(|key| *key != own) else { continue };

        let peer = peers.entry(key).or_default();
        peer.subnets.push(subnet);
        for &address in &contact.addresses {
            // A node of another site may have this node's private address. Packets for an address of a Pod would be
            // routed into the link again.
            let is_usable = address != layout.node.address && !layout.pod_cidr.contains(&address);
            let candidate = SocketAddrV4::new(address, contact.wireguard_port);
            if is_usable && !peer.candidates.contains(&candidate) {
                peer.candidates.push(candidate);
            }
        }
    }
    peers
}

enum Device {
    Kernel(kernel::Device),
    Userspace(userspace::Device),
}

impl Device {
    fn read(&mut self) -> io::Result<BTreeMap<PublicKey, Status>> {
        match self {
            Self::Kernel(device) => device.read(),
            Self::Userspace(device) => Ok(device.read()),
        }
    }

    /// Continues after a change that fails, so that no peer can keep another from being removed.
    fn change(&mut self, changes: Vec<(PublicKey, Change)>) -> io::Result<()> {
        let mut result = Ok(());
        for (key, change) in changes {
            match self {
                Self::Kernel(device) => {
                    let changed = device.change(key, &change);
                    result = result.and(changed);
                }
                Self::Userspace(device) => device.change(key, change),
            }
        }
        result
    }
}

/// The node's WireGuard. Dropping it leaves the link as it is.
pub(crate) struct WireGuard {
    key: PrivateKey,
    /// The device, with the index of its link.
    device: Option<(Device, u32)>,
    endpoints: Endpoints,
}

impl WireGuard {
    pub(crate) fn new(key: PrivateKey) -> Self {
        Self { key, device: None, endpoints: Endpoints::default() }
    }

    pub(crate) fn public_key(&self) -> PublicKey {
        self.key.public()
    }

    /// Creates the link unless it exists, and gives it exactly these peers. Connections that work are left alone.
    pub(crate) async fn apply(&mut self, layout: &Layout, uplink: &Uplink, peers: Peers) -> Result<(), String> {
        let existing = links::find_wireguard().await?.map(|(index, _)| index);
        if self.device.as_ref().is_none_or(|(_, index)| Some(*index) != existing) {
            self.close().await;
            self.device = Some(self.open(layout).await?);
        }
        // Write the peers even if the link does not come up, so that no removed key stays.
        let raised = links::raise_wireguard(layout, uplink).await;

        let Some((device, _)) = &mut self.device else { return raised };
        let changed =
            device.read().and_then(|found| device.change(self.endpoints.set_peers(peers, &found, Instant::now())));
        if let Err(error) = changed {
            // The next attempt then writes all peers again.
            self.endpoints = Endpoints::default();
            return Err(format!("cannot write the peers: {error}"));
        }
        raised.map_err(|error| describe_port(layout, &error))
    }

    async fn open(&self, layout: &Layout) -> Result<(Device, u32), String> {
        let port = layout.node.wireguard_port;
        let kind = match links::find_wireguard().await? {
            Some((_, kind)) => kind,
            None => links::add_wireguard().await?,
        };

        let device = match kind {
            WireGuardKind::Kernel => {
                let device = kernel::Device::open(&self.key, port).map_err(|error| describe_port(layout, &error))?;
                info!(port, "WireGuard runs in the kernel");
                Device::Kernel(device)
            }
            WireGuardKind::Tun => {
                let socket = userspace::bind(port).map_err(|error| describe_port(layout, &error))?;
                let device = userspace::Device::open(&self.key, socket).map_err(|error| {
                    format!("the kernel has no WireGuard, and /dev/net/tun fails ({error}): load the module wireguard or tun")
                })?;
                info!(
                    port,
                    "the kernel has no WireGuard: it runs in the agent, and is interrupted while the agent is stopped"
                );
                Device::Userspace(device)
            }
        };

        let (index, _) = links::find_wireguard().await?.ok_or("another program has removed the link")?;
        Ok((device, index))
    }

    /// Stops using the link. Once this returns, the agent has released the UDP port.
    pub(crate) async fn close(&mut self) {
        self.endpoints = Endpoints::default();
        if let Some((Device::Userspace(device), _)) = self.device.take() {
            device.close().await;
        }
    }

    /// Tries further addresses for the peers that send nothing. `silent` has the subnets of the peers whose last probe
    /// got no answer.
    pub(crate) fn try_addresses(&mut self, silent: &BTreeSet<Ipv4Net>) -> io::Result<()> {
        let Some((device, _)) = &mut self.device else { return Ok(()) };
        if silent.is_empty() && !self.endpoints.is_searching() {
            return Ok(());
        }

        let found = device.read()?;
        device.change(self.endpoints.advance(&found, silent, Instant::now()))
    }
}

fn describe_port(layout: &Layout, error: &impl std::fmt::Display) -> String {
    format!("{error}: if another program has UDP port {}, choose another --wireguard-port", layout.node.wireguard_port)
}

#[cfg(test)]
mod tests {
    use quilt_api_types::network::{NodeContact, NodeRoute};

    use super::*;

    #[test]
    fn peers_have_a_key_and_usable_addresses() {
        let node = |subnet: u8, key: Option<u8>, addresses: &[[u8; 4]]| {
            let contact = key.map(|key| NodeContact {
                public_key: PublicKey([key; 32]).to_base64(),
                addresses: addresses.iter().map(|&address| address.into()).collect(),
                wireguard_port: 7,
                ..NodeContact::default()
            });
            let route = NodeRoute { address: [10, 0, 0, 1].into(), subnet: format!("10.42.{subnet}.0/24"), contact };
            (subnet.to_string(), Some(route))
        };
        let nodes = [
            // This node's own address, an address of a Pod, and one that is listed twice.
            node(1, Some(1), &[[10, 0, 0, 1], [10, 42, 1, 9], [192, 0, 2, 1], [192, 0, 2, 1]]),
            // The key of the node above, no key, this node's own key, and this node's own subnet.
            node(2, Some(1), &[[192, 0, 2, 2]]),
            node(3, None, &[]),
            node(4, Some(9), &[[192, 0, 2, 4]]),
            node(0, Some(5), &[[192, 0, 2, 5]]),
        ];
        let cluster = ClusterNetwork { nodes: nodes.into(), ..ClusterNetwork::default() };

        let subnets = ["10.42.1.0/24", "10.42.2.0/24"].map(|text| text.parse().expect("a range")).into();
        let candidates = ["192.0.2.1:7", "192.0.2.2:7"].map(|text| text.parse().expect("an address")).into();
        let expected = Peers::from([(PublicKey([1; 32]), Peer { subnets, candidates })]);
        assert_eq!(list_peers(&Layout::example(), &cluster, PublicKey([9; 32])), expected);
    }
}
