//! Keeps the routes of a node: to the Pod subnets of the other nodes (its *peers*), directly, through VXLAN or through
//! WireGuard, and for its own subnet and the cluster IPs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use quilt_api_types::network::ClusterNetwork;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::NeighbourFlags;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{Handle, NeighbourMessageBuilder, RouteMessageBuilder};
use tracing::warn;

use super::links::{self, Uplink, mac_address};
use super::netlink::{Netlink, cannot, collect_dump};
use super::{FORWARDING, Missing, sysctl};
use crate::layout::{Layout, POD_LINK_PREFIX, VXLAN_LINK, WIREGUARD_LINK, overlaps};

/// The routing protocol number by which an agent recognises its own routes. No routing daemon uses it.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(113);

/// A route of the main table.
#[derive(Debug)]
struct Route {
    to: Ipv4Net,
    /// The name of the outgoing link. Empty unless the route has exactly one.
    link: String,
    is_ours: bool,
    /// Whether the route leads somewhere, unlike a blackhole route.
    is_unicast: bool,
    has_gateway: bool,
}

async fn list() -> Result<Vec<Route>, String> {
    let begin = |netlink: &Handle| {
        let request = netlink.route().dump().match_family(AddressFamily::Inet);
        request.match_table(RouteHeader::RT_TABLE_MAIN.into()).execute()
    };
    let all = collect_dump("the routes", begin).await?;
    let names: BTreeMap<u32, String> = links::list().await?.into_iter().map(|link| (link.index, link.name)).collect();

    Ok(all.into_iter().filter_map(|message| read_route(message, &names)).collect())
}

/// Converts a route of the main table, and returns `None` for any other. `names` has the links by their index.
fn read_route(message: RouteMessage, names: &BTreeMap<u32, String>) -> Option<Route> {
    let RouteMessage { header, attributes, .. } = message;
    let has_gateway = attributes.iter().any(|attribute| matches!(attribute, RouteAttribute::Gateway(_)));

    let mut to = Ipv4Addr::UNSPECIFIED;
    let mut link = String::new();
    for attribute in attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => to = address,
            // Skip the route if its link has been deleted meanwhile, because that has deleted the route too.
            RouteAttribute::Oif(index) => link.clone_from(names.get(&index)?),
            _ => {}
        }
    }
    let to = Ipv4Net::new(to, header.destination_prefix_length).ok()?;

    // Skip cloned routes, in which the kernel only caches the path MTU of an address.
    let is_wanted = header.table == RouteHeader::RT_TABLE_MAIN && !header.flags.contains(RouteFlags::Cloned);
    is_wanted.then_some(Route {
        to,
        link,
        is_ours: header.protocol == PROTOCOL,
        is_unicast: header.kind == RouteType::Unicast,
        has_gateway,
    })
}

/// Where the packets for the Pod subnet of a peer go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextHop {
    /// To the peer's address, unencrypted.
    Node(Ipv4Addr),
    WireGuard,
    /// Nowhere. Without a route, the packets would leave by the default route.
    Nowhere,
}

/// Returns the next hop for the Pod subnet of each other node. In a cluster with WireGuard that is `Nowhere`, until the
/// caller has found the node's key.
pub(crate) fn peers(layout: &Layout, cluster: &ClusterNetwork) -> BTreeMap<Ipv4Net, NextHop> {
    let hops = cluster.nodes.values().flatten().filter_map(|node| {
        let address = node.address;
        let is_elsewhere = !(address == layout.node.address || address.is_loopback() || address.is_unspecified());
        let hop = if cluster.wireguard { NextHop::Nowhere } else { is_elsewhere.then_some(NextHop::Node(address))? };
        Some((layout.subnet_of_peer(node)?, hop))
    });
    hops.collect()
}

/// Changes the agent's routes to those that `peers` need. It continues after a change that fails, and returns the first
/// error.
pub(crate) async fn apply(layout: &Layout, uplink: &Uplink, peers: &BTreeMap<Ipv4Net, NextHop>) -> Result<(), String> {
    let netlink = Netlink::open()?;
    let bridge = links::find_index(&netlink, &layout.node.bridge_name).await?;
    let vxlan = links::find_index(&netlink, VXLAN_LINK).await?;
    let own = layout.bridge_address();
    let uses_wireguard = peers.values().any(|hop| *hop == NextHop::WireGuard);
    let wireguard = if uses_wireguard { links::find_index(&netlink, WIREGUARD_LINK).await? } else { 0 };

    let mut result = Ok(());
    for change in plan(layout, uplink, peers, &list().await?) {
        let replace = |route: RouteMessageBuilder<Ipv4Addr>| netlink.route().replace(route.build()).execute();
        let done = match change {
            Change::Unreachable(to) => replace(route_to(to).kind(RouteType::Unreachable)).await,
            Change::ToBridge(to) => {
                replace(route_to(to).output_interface(bridge).scope(RouteScope::Link).pref_source(own)).await
            }
            Change::ViaPeer(to, peer) => replace(route_to(to).gateway(peer)).await,
            Change::ViaTunnel(to, peer) => {
                let route = route_to(to).gateway(to.network()).output_interface(vxlan).onlink().pref_source(own);
                add_tunnel(&netlink, vxlan, to, peer).await.and(replace(route).await)
            }
            Change::ViaWireGuard(to) => {
                replace(route_to(to).output_interface(wireguard).scope(RouteScope::Link).pref_source(own)).await
            }
            Change::DeleteRoute(to) => delete(&netlink, to).await,
            Change::DeleteTunnel(to) => {
                delete_tunnel(&netlink, vxlan, to).await;
                Ok(())
            }
        };
        let done = done.map_err(cannot(format!("change the route to {}", change.destination())));
        result = result.and(done);
    }

    // A change on a netlink connection that has ended looks like a success, so finish with a query, which fails on such
    // a connection.
    result.and(links::find_index(&netlink, VXLAN_LINK).await.map(drop))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Unreachable(Ipv4Net),
    ToBridge(Ipv4Net),
    /// A direct route to a subnet, with the address of the node that has the subnet.
    ViaPeer(Ipv4Net, Ipv4Addr),
    ViaTunnel(Ipv4Net, Ipv4Addr),
    ViaWireGuard(Ipv4Net),
    DeleteRoute(Ipv4Net),
    DeleteTunnel(Ipv4Net),
}

impl Change {
    const fn destination(self) -> Ipv4Net {
        let (Self::Unreachable(to)
        | Self::ToBridge(to)
        | Self::ViaPeer(to, _)
        | Self::ViaTunnel(to, _)
        | Self::ViaWireGuard(to)
        | Self::DeleteRoute(to)
        | Self::DeleteTunnel(to)) = self;
        to
    }
}

fn plan(layout: &Layout, uplink: &Uplink, peers: &BTreeMap<Ipv4Net, NextHop>, existing: &[Route]) -> Vec<Change> {
    let node = &layout.node;
    let uses_vxlan =
        |hop: &NextHop| matches!(hop, NextHop::Node(address) if node.force_vxlan || !uplink.network.contains(address));

    // A program of the host needs a route to a cluster IP before the nftables rules see its packet. If the host has no
    // such route, the Service range is routed to the bridge. An existing route is not overridden, so addresses in the
    // range that no Service has stay reachable.
    let covering = existing.iter().filter(|route| !route.is_ours && route.to.contains(&layout.service_cidr));
    let is_routed = covering.max_by_key(|route| route.to.prefix_len()).is_some_and(|route| route.is_unicast);
    let services = (!is_routed).then_some(layout.service_cidr);

    let mut changes = vec![Change::Unreachable(node.subnet)];
    if let Some(services) = services {
        changes.push(Change::ToBridge(services));
    }
    for (&subnet, hop) in peers {
        changes.push(match *hop {
            NextHop::Node(address) if uses_vxlan(hop) => Change::ViaTunnel(subnet, address),
            NextHop::Node(address) => Change::ViaPeer(subnet, address),
            NextHop::WireGuard => Change::ViaWireGuard(subnet),
            NextHop::Nowhere => Change::Unreachable(subnet),
        });
    }

    for Route { to, link, .. } in existing.iter().filter(|route| route.is_ours) {
        if !peers.contains_key(to) && *to != node.subnet && Some(*to) != services {
            changes.push(Change::DeleteRoute(*to));
        }
        if link == VXLAN_LINK && !peers.get(to).is_some_and(uses_vxlan) {
            changes.push(Change::DeleteTunnel(*to));
        }
    }

    changes
}

fn route_to(to: Ipv4Net) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(to.network(), to.prefix_len()).protocol(PROTOCOL)
}

async fn delete(netlink: &Netlink, to: Ipv4Net) -> Result<(), rtnetlink::Error> {
    // `Nowhere` and `Unspec` match every scope and type.
    netlink.route().del(route_to(to).scope(RouteScope::Nowhere).kind(RouteType::Unspec).build()).execute().await
}

/// Adds the neighbour entries for a tunnel to `peer`.
///
/// The network address of `subnet`, which is the gateway of its route, resolves to the MAC address of the peer's VXLAN
/// link. Frames for that MAC address are sent to `peer`.
async fn add_tunnel(netlink: &Netlink, vxlan: u32, subnet: Ipv4Net, peer: Ipv4Addr) -> Result<(), rtnetlink::Error> {
    let forwarding = build_forwarding_entry(vxlan, subnet).destination(peer.into());
    netlink.neighbour().replace(forwarding.build()).execute().await?;

    let gateway = build_gateway_entry(vxlan, subnet).link_layer_address(&mac_address(subnet));
    netlink.neighbour().replace(gateway.build()).execute().await
}

async fn delete_tunnel(netlink: &Netlink, vxlan: u32, subnet: Ipv4Net) {
    for entry in [build_gateway_entry(vxlan, subnet), build_forwarding_entry(vxlan, subnet)] {
        let _may_be_gone = netlink.neighbour().del(entry.build()).execute().await;
    }
}

fn build_gateway_entry(vxlan: u32, subnet: Ipv4Net) -> NeighbourMessageBuilder {
    NeighbourMessageBuilder::new().ifindex(vxlan).destination(subnet.network().into())
}

fn build_forwarding_entry(vxlan: u32, subnet: Ipv4Net) -> NeighbourMessageBuilder {
    let entry = NeighbourMessageBuilder::new().family(AddressFamily::Bridge).ifindex(vxlan);
    entry.link_layer_address(&mac_address(subnet)).flags(NeighbourFlags::Own)
}

pub(super) async fn remove(netlink: &Netlink) -> Result<(), String> {
    let mut result = Ok(());
    for Route { to, .. } in list().await?.into_iter().filter(|route| route.is_ours) {
        result = result.and(delete(netlink, to).await.map_err(cannot(format!("delete the route to {to}"))));
    }
    result
}

/// Fails if a route of another program conflicts with the address ranges of the cluster.
pub(crate) async fn check_overlaps(layout: &Layout, peers: &BTreeMap<Ipv4Net, NextHop>) -> Result<(), Missing> {
    let failed = |error| Missing::new(error, "allow the agent sockets of the family AF_NETLINK");
    find_overlap(layout, peers, &list().await.map_err(failed)?)
}

/// Lists the routes whose destination lies within `range`, except the agent's own routes and those to single Pods.
///
/// Each route is given as `NETWORK on LINK`, with a flag that says whether the route could lead to the Pod subnet of
/// another node.
pub async fn list_routes_into(range: Ipv4Net) -> Vec<(String, bool)> {
    let is_foreign =
        |route: &Route| !(route.is_ours || route.link.starts_with(POD_LINK_PREFIX) && route.to.prefix_len() == 32);
    let routes =
        list().await.unwrap_or_default().into_iter().filter(|route| range.contains(&route.to) && is_foreign(route));
    routes.map(|Route { to, link, has_gateway, .. }| (format!("{to} on {link}"), has_gateway && to != range)).collect()
}

fn find_overlap(layout: &Layout, peers: &BTreeMap<Ipv4Net, NextHop>, routes: &[Route]) -> Result<(), Missing> {
    for Route { to, link, .. } in routes.iter().filter(|route| !route.is_ours) {
        let to = *to;
        if peers.contains_key(&to) || (link.starts_with(POD_LINK_PREFIX) && to.prefix_len() == 32) {
            continue;
        }
        for (field, range) in [("pod_cidr", layout.pod_cidr), ("service_cidr", layout.service_cidr)] {
            let what = format!("the cluster's {field} {range} overlaps the host's route to {to} on {link}");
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

/// Returns the text of the kernel's routing table. `procfs` is not used: it refuses the whole table if one route has a
/// field that it cannot parse, such as a large metric that the kernel prints as a negative number.
fn read_table() -> String {
    std::fs::read_to_string("/proc/net/route").unwrap_or_default()
}

/// Returns a text that changes when a route is lost or forwarding is switched off, but not when Pods come and go. It
/// starts no program.
pub(crate) fn fingerprint() -> String {
    let table = read_table();
    let routes = table.lines().filter(|line| !line.starts_with(POD_LINK_PREFIX));
    routes.map(str::trim_end).chain(sysctl(FORWARDING).as_deref()).collect()
}

/// Returns the names of the Pods' veth links, keyed by the Pods' addresses.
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
    use crate::layout::parse_cidr;

    fn cidr(text: &str) -> Ipv4Net {
        parse_cidr(text).expect("a range")
    }

    fn route(to: &str, link: &str, is_ours: bool) -> Route {
        Route { to: cidr(to), link: link.to_owned(), is_ours, is_unicast: !link.is_empty(), has_gateway: false }
    }

    #[test]
    fn peers_on_the_link_get_a_route_and_others_a_tunnel() {
        let mut layout = Layout::example();
        let uplink = Uplink { name: "eth0".to_owned(), network: cidr("10.0.0.0/24"), pod_mtu: 1450 };
        let peers = [
            (cidr("10.42.1.0/24"), NextHop::Node([10, 0, 0, 2].into())),
            (cidr("10.42.2.0/24"), NextHop::Node([10, 0, 1, 2].into())),
        ]
        .into();
        let existing = [route("10.42.3.0/24", VXLAN_LINK, true), route("10.42.4.0/24", "eth0", false)];
        let expected = [
            Change::ViaPeer(cidr("10.42.1.0/24"), [10, 0, 0, 2].into()),
            Change::ViaTunnel(cidr("10.42.2.0/24"), [10, 0, 1, 2].into()),
            Change::DeleteRoute(cidr("10.42.3.0/24")),
            Change::DeleteTunnel(cidr("10.42.3.0/24")),
        ];

        assert_eq!(plan(&layout, &uplink, &peers, &existing)[2..], expected);
        assert_eq!(mac_address(cidr("10.42.2.0/24")), [0x02, 0x71, 0x0a, 0x2a, 0x02, 0x00]);

        layout.node.force_vxlan = true;
        assert!(matches!(plan(&layout, &uplink, &peers, &[])[2..], [Change::ViaTunnel(..), Change::ViaTunnel(..)]));
    }

    #[test]
    fn the_range_of_services_leads_to_the_bridge_only_without_another_route() {
        let layout = Layout::example();
        let services = cidr("10.96.0.0/12");
        let uplink = Uplink { name: "eth0".to_owned(), network: cidr("10.0.0.0/24"), pod_mtu: 1450 };
        let mut existing = vec![route("10.96.0.0/12", "quilt0", true)];
        for (added, expected) in [
            (route("10.100.0.0/16", "eth1", false), Change::ToBridge(services)),
            (route("0.0.0.0/0", "eth0", false), Change::DeleteRoute(services)),
            (route("10.0.0.0/8", "", false), Change::ToBridge(services)),
        ] {
            existing.push(added);
            assert_eq!(plan(&layout, &uplink, &BTreeMap::new(), &existing)[1..], [expected]);
        }
    }

    #[test]
    fn routes_into_the_range_of_pods_are_refused() {
        let peers = [(cidr("10.42.1.0/24"), NextHop::Node([10, 0, 0, 2].into()))].into();
        for (dst, dev, is_ours, is_refused) in [
            ("10.42.7.0/24", "docker0", false, true),
            ("10.42.0.0/16", "wg0", false, true),
            ("10.42.9.9/32", "tun0", false, true),
            ("10.96.0.0/12", "tun0", false, true),
            ("10.0.0.0/8", "tun0", false, false),
            ("10.100.0.0/24", "eth1", false, false),
            ("10.42.0.5/32", "veth1234", false, false),
            ("10.42.1.0/24", "eth0", false, false),
            ("10.42.5.0/24", "eth0", true, false),
        ] {
            let found = find_overlap(&Layout::example(), &peers, &[route(dst, dev, is_ours)]);
            assert_eq!(found.is_err(), is_refused, "{dst}");
            if let Err(missing) = found {
                assert!(missing.what.contains(dst), "{missing}");
                assert!(missing.what.contains(dev), "{missing}");
            }
        }
    }
}
