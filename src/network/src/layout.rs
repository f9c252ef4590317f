//! [`Layout`]: the addresses, ports and names of a node's network that stay the same while its agent runs.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use ipnet::{IpAdd, Ipv4Net};
use quilt_api_types::network::{ClusterNetwork, NodeRoute, Protocol};

use crate::host::Missing;

/// The name of the host's end of each Pod's veth pair begins with this prefix.
pub(crate) const POD_LINK_PREFIX: &str = "veth";
pub(crate) const VXLAN_LINK: &str = "quiltvx";
pub(crate) const WIREGUARD_LINK: &str = "quiltwg";
/// The link at which the outgoing packets of Pods queue for the bandwidth limit `Settings::egress_limit_mbit`.
pub(crate) const EGRESS_LINK: &str = "quiltout";
pub(crate) const VXLAN_PORT: u16 = 4789;
/// The VXLAN network identifier: `qu` in ASCII. Other programs may use the port with other identifiers.
pub(crate) const VXLAN_ID: u32 = 0x7175;
const SSH_PORT: u16 = 22;
pub(crate) const DEFAULT_API_PORT: u16 = 6443;
/// Replicas talk to each other at this port by default.
pub(crate) const DEFAULT_PEER_PORT: u16 = 7443;

/// The network settings of a node, which its agent provides.
#[derive(Clone, Debug)]
pub struct Settings {
    pub name: String,
    pub address: Ipv4Addr,
    pub subnet: Ipv4Net,
    pub kubelet_port: u16,
    pub bridge_name: String,
    pub dns_port: u16,
    /// The bandwidth limit for traffic that Pods send. 0 means no limit.
    pub egress_limit_mbit: u32,
    pub force_vxlan: bool,
    pub wireguard_port: u16,
    /// The MTU of the Pods' links, for a network path whose MTU is smaller than that of the node's link.
    pub mtu: Option<u32>,
    /// The file that replaces the host's `/etc/resolv.conf`.
    pub resolv_conf: Option<PathBuf>,
}

#[derive(Clone, Debug)]
pub struct Layout {
    pub node: Settings,
    pub(crate) pod_cidr: Ipv4Net,
    pub(crate) service_cidr: Ipv4Net,
    /// The port at which the agent accepts the connections of Pods to the API.
    pub(crate) gateway_port: u16,
}

impl Layout {
    pub(crate) fn new(node: Settings, cluster: &ClusterNetwork) -> Result<Self, Missing> {
        let name = node.bridge_name.as_str();
        let is_valid = name.len() <= 15
            && name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_valid || name.starts_with(POD_LINK_PREFIX) || [VXLAN_LINK, WIREGUARD_LINK, EGRESS_LINK].contains(&name) {
            return Err(Missing::new(
                format!("the bridge cannot have the name {name:?}"),
                format!(
                    "give --bridge-name a letter and up to 14 letters, digits, dashes, dots and underscores, \
                     other than {VXLAN_LINK}, {WIREGUARD_LINK}, {EGRESS_LINK} and {POD_LINK_PREFIX}…"
                ),
            ));
        }

        let parse = |field: &str, cidr: &str| {
            let what = || format!("the cluster's {field} is {cidr:?}, but the network of pods needs an IPv4 range");
            parse_cidr(cidr).ok_or_else(|| Missing::new(what(), "join a cluster that has IPv4 ranges"))
        };
        let pod_cidr = parse("pod_cidr", &cluster.pod_cidr)?;
        let service_cidr = parse("service_cidr", &cluster.service_cidr)?;
        Ok(Self { node, pod_cidr, service_cidr, gateway_port: 0 })
    }

    /// The node's own address in the subnet of its Pods. The node's bridge has this address.
    pub(crate) fn bridge_address(&self) -> Ipv4Addr {
        nth_address(self.node.subnet, 1)
    }

    /// Returns the Pod subnet of another node, unless it lies outside the cluster's range or overlaps this node's.
    pub(crate) fn subnet_of_peer(&self, node: &NodeRoute) -> Option<Ipv4Net> {
        parse_cidr(&node.subnet).filter(|subnet| self.pod_cidr.contains(subnet) && !overlaps(*subnet, self.node.subnet))
    }

    /// The cluster IP and port at which Pods reach the API.
    #[must_use]
    pub fn api_address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(nth_address(self.service_cidr, 1), 443)
    }

    /// The cluster IP and port to which Pods send DNS queries.
    #[must_use]
    pub fn dns_address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(Self::dns_ip(self.service_cidr), 53)
    }

    /// The address of the name server among the cluster IPs.
    pub(crate) fn dns_ip(service_cidr: Ipv4Net) -> Ipv4Addr {
        nth_address(service_cidr, 10)
    }

    /// The TCP ports of the host that no Service and no Pod can take.
    pub(crate) fn reserved_ports(&self) -> [u16; 4] {
        [SSH_PORT, DEFAULT_API_PORT, DEFAULT_PEER_PORT, self.node.kubelet_port]
    }

    /// Whether the node's nftables rules keep Services and Pods from using this port of the host.
    pub(crate) fn is_reserved(&self, protocol: Protocol, port: u16) -> bool {
        match protocol {
            Protocol::Tcp => self.reserved_ports().contains(&port),
            Protocol::Udp => port == VXLAN_PORT,
            Protocol::Sctp => false,
        }
    }
}

pub(crate) fn parse_cidr(cidr: &str) -> Option<Ipv4Net> {
    Some(cidr.trim().parse::<Ipv4Net>().ok()?.trunc())
}

pub(crate) fn overlaps(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

fn nth_address(range: Ipv4Net, n: u32) -> Ipv4Addr {
    range.network().saturating_add(n)
}

#[cfg(test)]
impl Layout {
    pub(crate) fn example() -> Self {
        let cidr = |text| parse_cidr(text).expect("a range");
        let node = Settings {
            name: "here".to_owned(),
            address: Ipv4Addr::new(10, 0, 0, 1),
            subnet: cidr("10.42.0.0/24"),
            kubelet_port: 10250,
            bridge_name: "quilt0".to_owned(),
            dns_port: 1053,
            egress_limit_mbit: 0,
            force_vxlan: false,
            wireguard_port: 51820,
            mtu: None,
            resolv_conf: None,
        };
        Self { node, pod_cidr: cidr("10.42.0.0/16"), service_cidr: cidr("10.96.0.0/12"), gateway_port: 4430 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_of_ssh_and_vxlan_are_reserved() {
        let layout = Layout::example();
        assert!(layout.is_reserved(Protocol::Tcp, 22));
        assert!(layout.is_reserved(Protocol::Udp, VXLAN_PORT));
        assert!(!layout.is_reserved(Protocol::Udp, 22));
        assert!(!layout.is_reserved(Protocol::Tcp, VXLAN_PORT));
    }

    /// The name of the bridge becomes part of the input of `nft`, so it must not contain special characters.
    #[test]
    fn only_plain_names_are_accepted_for_the_bridge() {
        let pod_cidr = "10.42.0.0/16".to_owned();
        let service_cidr = "10.96.0.0/12".to_owned();
        let cluster = ClusterNetwork { pod_cidr, service_cidr, ..ClusterNetwork::default() };
        let accepts = |name: &str| {
            Layout::new(Settings { bridge_name: name.to_owned(), ..Layout::example().node }, &cluster).is_ok()
        };

        assert!(accepts("quilt0"));
        assert!(accepts("br-pods_1.a"));
        for name in ["", "a b", "a\"b", "a\nb", "a*", "-a", "veth0", "quiltvx", "sixteen-letters0"] {
            assert!(!accepts(name), "{name}");
        }
    }
}
