//! The routes of a node: to the subnets of the other nodes, and for its own subnet and the cluster IPs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use quilt_api_types::network::ClusterNetwork;
use serde::Deserialize;
use tracing::warn;

use super::links::{Uplink, mac_address};
use super::{FORWARDING, Missing, run_batch, run_json, sysctl};
use crate::layout::{Layout, POD_LINK_PREFIX, VXLAN_LINK, parse_cidr};

/// The routing protocol by which an agent knows its routes. No daemon has this number.
const PROTOCOL: &str = "113";

/// As `ip -json route` prints it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Route {
    dst: String,
    dev: String,
    protocol: String,
}

impl Route {
    /// `None` for the default route.
    fn destination(&self) -> Option<Ipv4Net> {
        parse_cidr(&self.dst).or_else(|| Some(self.dst.parse::<Ipv4Addr>().ok()?.into()))
    }
}

async fn list() -> Result<Vec<Route>, String> {
    run_json("ip", &["-4", "-json", "route"]).await
}

/// The addresses of the other nodes, by their subnets.
pub(crate) fn peers(layout: &Layout, cluster: &ClusterNetwork) -> BTreeMap<Ipv4Net, Ipv4Addr> {
    let nodes = cluster.nodes.values().flatten().filter_map(|node| Some((parse_cidr(&node.subnet)?, node.address)));
    let is_peer = |(subnet, address): &(Ipv4Net, Ipv4Addr)| {
        let is_elsewhere = !(*address == layout.node.address || address.is_loopback() || address.is_unspecified());
        is_elsewhere && layout.pod_cidr.contains(subnet) && !overlaps(*subnet, layout.node.subnet)
    };
    nodes.filter(is_peer).collect()
}

/// Makes the routes of the agent those that `peers` need.
pub(crate) async fn apply(layout: &Layout, uplink: &Uplink, peers: &BTreeMap<Ipv4Net, Ipv4Addr>) -> Result<(), String> {
    let Commands { ip, bridge, bridge_deletions } = plan(layout, uplink, peers, &list().await?);
    let _may_be_gone = run_batch("bridge", &bridge_deletions).await;
    let tunnels = run_batch("bridge", &bridge).await;
    run_batch("ip", &ip).await.and(tunnels)
}

#[derive(Debug, Default)]
struct Commands {
    ip: Vec<String>,
    bridge: Vec<String>,
    bridge_deletions: Vec<String>,
}

fn plan(layout: &Layout, uplink: &Uplink, peers: &BTreeMap<Ipv4Net, Ipv4Addr>, existing: &[Route]) -> Commands {
    let (node, own) = (&layout.node, layout.bridge_address());
    let uses_vxlan = |address: &Ipv4Addr| node.force_vxlan || !uplink.network.contains(address);
    let mut commands = Commands::default();
    commands.ip.push(format!("route replace unreachable {} proto {PROTOCOL}", node.subnet));
    // With it the host reaches Services without a default route, and from an address that every Pod can answer.
    commands
        .ip
        .push(format!("route replace {} dev {} src {own} proto {PROTOCOL}", layout.service_cidr, node.bridge_name));
    for (subnet, address) in peers {
        let way = if uses_vxlan(address) {
            let (hop, mac) = (subnet.network(), mac_address(*subnet));
            commands.bridge.push(format!("fdb replace {mac} dev {VXLAN_LINK} dst {address} self permanent"));
            commands.ip.push(format!("neighbour replace {hop} lladdr {mac} dev {VXLAN_LINK} nud permanent"));
            format!("via {hop} dev {VXLAN_LINK} onlink src {own}")
        } else {
            format!("via {address}")
        };
        commands.ip.push(format!("route replace {subnet} {way} proto {PROTOCOL}"));
    }
    for route in existing.iter().filter(|route| route.protocol == PROTOCOL) {
        let Some(subnet) = route.destination() else { continue };
        if !peers.contains_key(&subnet) && ![node.subnet, layout.service_cidr].contains(&subnet) {
            commands.ip.push(format!("route delete {subnet} proto {PROTOCOL}"));
        }
        if route.dev == VXLAN_LINK && !peers.get(&subnet).is_some_and(uses_vxlan) {
            commands.ip.push(format!("neighbour flush to {} dev {VXLAN_LINK} nud permanent", subnet.network()));
            commands.bridge_deletions.push(format!("fdb delete {} dev {VXLAN_LINK} self", mac_address(subnet)));
        }
    }
    commands
}

pub(super) async fn remove() -> Result<(), String> {
    let ours = list().await?.into_iter().filter(|route| route.protocol == PROTOCOL);
    run_batch("ip", &ours.map(|route| format!("route delete {} proto {PROTOCOL}", route.dst)).collect::<Vec<_>>()).await
}

/// Fails if the host reaches addresses of the cluster in another way.
pub(crate) async fn check_overlaps(layout: &Layout, peers: &BTreeMap<Ipv4Net, Ipv4Addr>) -> Result<(), Missing> {
    find_overlap(layout, peers, &list().await.map_err(|error| Missing::new(error, "install a newer iproute2"))?)
}

fn find_overlap(layout: &Layout, peers: &BTreeMap<Ipv4Net, Ipv4Addr>, routes: &[Route]) -> Result<(), Missing> {
    for route in routes.iter().filter(|route| route.protocol != PROTOCOL) {
        let Some(to) = route.destination().filter(|to| !peers.contains_key(to)) else { continue };
        // `ip` calls a link `ifN` that is deleted while it lists the routes.
        let is_gone = route.dev.strip_prefix("if").is_some_and(|index| index.parse::<u32>().is_ok());
        if is_gone || (route.dev.starts_with(POD_LINK_PREFIX) && to.prefix_len() == 32) {
            continue;
        }
        for (field, range) in [("pod_cidr", layout.pod_cidr), ("service_cidr", layout.service_cidr)] {
            let what = format!("the cluster's {field} {range} overlaps the host's route to {to} on {}", route.dev);
            if to == range || (range == layout.pod_cidr && range.contains(&to)) {
                let cure =
                    format!("remove that route or link, or join a cluster that was created with another {field}");
                return Err(Missing::new(what, cure));
            } else if overlaps(to, range) && to.prefix_len() > 1 {
                warn!("{what}: where both have an address, the host reaches only one of them");
            }
        }
    }
    Ok(())
}

fn overlaps(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

fn read_table() -> String {
    std::fs::read_to_string("/proc/net/route").unwrap_or_default()
}

/// Changes when a route is lost or forwarding is switched off, but not with the Pods. It starts no program.
pub(crate) fn fingerprint() -> String {
    let table = read_table();
    let routes = table.lines().filter(|line| !line.starts_with(POD_LINK_PREFIX));
    routes.map(str::trim_end).chain(sysctl(FORWARDING).as_deref()).collect()
}

/// The names of the links of Pods, by their addresses.
pub(crate) fn pod_links() -> BTreeMap<Ipv4Addr, String> {
    let parse = |line: &str| {
        let [link, destination, _, _, _, _, _, "FFFFFFFF", ..] = line.split('\t').collect::<Vec<_>>()[..] else {
            return None;
        };
        let address = Ipv4Addr::from(u32::from_str_radix(destination, 16).ok()?.to_ne_bytes());
        let is_pod = link.strip_prefix(POD_LINK_PREFIX)?.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_pod.then(|| (address, link.to_owned()))
    };
    read_table().lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> Ipv4Net {
        parse_cidr(text).expect("a range")
    }

    fn route(dst: &str, dev: &str, protocol: &str) -> Route {
        Route { dst: dst.to_owned(), dev: dev.to_owned(), protocol: protocol.to_owned() }
    }

    #[test]
    fn peers_on_the_link_get_a_route_and_others_a_tunnel() {
        let mut layout = Layout::example();
        let uplink = Uplink { name: "eth0".to_owned(), network: cidr("10.0.0.0/24"), pod_mtu: 1450 };
        let peers = [(cidr("10.42.1.0/24"), [10, 0, 0, 2].into()), (cidr("10.42.2.0/24"), [10, 0, 1, 2].into())].into();
        let existing = [route("10.42.3.0/24", VXLAN_LINK, PROTOCOL), route("10.42.4.0/24", "eth0", "static")];
        let commands = plan(&layout, &uplink, &peers, &existing);
        let expected = [
            "route replace 10.42.1.0/24 via 10.0.0.2 proto 113",
            "neighbour replace 10.42.2.0 lladdr 02:71:0a:2a:02:00 dev quiltvx nud permanent",
            "route replace 10.42.2.0/24 via 10.42.2.0 dev quiltvx onlink src 10.42.0.1 proto 113",
            "route delete 10.42.3.0/24 proto 113",
            "neighbour flush to 10.42.3.0 dev quiltvx nud permanent",
        ];
        assert_eq!(commands.ip[2..], expected);
        assert_eq!(commands.bridge, ["fdb replace 02:71:0a:2a:02:00 dev quiltvx dst 10.0.1.2 self permanent"]);
        assert_eq!(commands.bridge_deletions, ["fdb delete 02:71:0a:2a:03:00 dev quiltvx self"]);
        layout.node.force_vxlan = true;
        assert_eq!(plan(&layout, &uplink, &peers, &[]).bridge.len(), 2);
    }

    #[test]
    fn routes_into_the_range_of_pods_are_refused() {
        let peers = [(cidr("10.42.1.0/24"), [10, 0, 0, 2].into())].into();
        for (dst, dev, protocol, is_refused) in [
            ("10.42.7.0/24", "docker0", "kernel", true),
            ("10.42.0.0/16", "wg0", "", true),
            ("10.42.9.9", "tun0", "", true),
            ("10.96.0.0/12", "tun0", "", true),
            ("default", "eth0", "dhcp", false),
            ("10.0.0.0/8", "tun0", "", false),
            ("10.100.0.0/24", "eth1", "kernel", false),
            ("10.42.0.5", "veth1234", "", false),
            ("10.42.0.5", "if31", "", false),
            ("10.42.1.0/24", "eth0", "static", false),
            ("10.42.5.0/24", "eth0", PROTOCOL, false),
        ] {
            let found = find_overlap(&Layout::example(), &peers, &[route(dst, dev, protocol)]);
            assert_eq!(found.is_err(), is_refused, "{dst}");
            assert!(found.err().is_none_or(|missing| missing.what.contains(dst) && missing.what.contains(dev)));
        }
    }
}
