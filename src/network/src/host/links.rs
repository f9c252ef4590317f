//! Creates and removes the network interfaces (*links*) of a node: a bridge, the links for VXLAN and WireGuard to other
//! nodes, and the link whose queue enforces the egress limit.
//!
//! The bridge has the node's own address in the Pod network. The *egress limit* caps the bandwidth of all traffic that
//! Pods send off the node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use futures::TryStreamExt;
use ipnet::Ipv4Net;
use quilt_api_types::network::ClusterNetwork;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVxlan};
use rustix::io::Errno;

use super::netlink::{Netlink, cannot, collect_dump};
use super::{Missing, routes, run_tc, set_sysctl, sysctl};
use crate::layout::{EGRESS_LINK, Layout, VXLAN_ID, VXLAN_LINK, VXLAN_PORT, WIREGUARD_LINK};

/// The link group by which an agent recognises its own links.
const GROUP: u32 = 29_045;
/// The size of the VXLAN headers. The MTU of Pods always leaves room for them, so that the route to a node can change
/// between direct and VXLAN while the Pods run.
const VXLAN_BYTES: u32 = 50;
/// The room for the headers of WireGuard, as `wg-quick` leaves it. Over IPv4 they take only 60 bytes, so a path with
/// PPPoE needs no fragments either.
const WIREGUARD_BYTES: u32 = 80;
const ETHERNET_MTU: u32 = 1500;

/// How packets travel to the Pods of other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    /// Directly or by VXLAN.
    Plain,
    WireGuard,
}

impl Transport {
    pub(crate) const fn of(cluster: &ClusterNetwork) -> Self {
        if cluster.wireguard { Self::WireGuard } else { Self::Plain }
    }
}

/// What the link for WireGuard is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WireGuardKind {
    Kernel,
    /// A TUN device, whose packets the agent encrypts.
    Tun,
}

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) name: String,
    alias: Option<String>,
    has_our_group: bool,
    /// `None` for a link of another kind.
    wireguard_kind: Option<WireGuardKind>,
    mtu: u32,
    mac: Vec<u8>,
    /// The source address of a VXLAN link.
    local: Option<Ipv4Addr>,
    addresses: Vec<Ipv4Net>,
}

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Self {
        let mut link = Self { index: message.header.index, ..Self::default() };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
                LinkAttribute::Group(group) => link.has_our_group = group == GROUP,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Address(mac) => link.mac = mac,
                LinkAttribute::LinkInfo(infos) => {
                    link.local = infos.iter().find_map(find_local);
                    link.wireguard_kind = infos.iter().find_map(find_wireguard_kind);
                }
                _ => {}
            }
        }
        link
    }
}

impl Link {
    /// Whether an agent has created the link. A TUN device is created without a group, and gets it before its address.
    fn is_ours(&self) -> bool {
        let is_new_tun = self.wireguard_kind == Some(WireGuardKind::Tun) && self.addresses.is_empty();
        self.has_our_group || (self.name == WIREGUARD_LINK && is_new_tun)
    }
}

const fn find_wireguard_kind(info: &LinkInfo) -> Option<WireGuardKind> {
    match info {
        LinkInfo::Kind(InfoKind::Wireguard) => Some(WireGuardKind::Kernel),
        LinkInfo::Kind(InfoKind::Tun) => Some(WireGuardKind::Tun),
        _ => None,
    }
}

fn find_local(info: &LinkInfo) -> Option<Ipv4Addr> {
    let LinkInfo::Data(InfoData::Vxlan(settings)) = info else { return None };
    settings.iter().find_map(|setting| if let InfoVxlan::Local(local) = setting { Some(*local) } else { None })
}

fn find_address(message: &AddressMessage) -> Option<Ipv4Net> {
    message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Local(IpAddr::V4(address)) => Ipv4Net::new(*address, message.header.prefix_len).ok(),
        _ => None,
    })
}

/// The host's own link, such as `eth0`, that has the address at which other nodes reach this node.
#[derive(Debug)]
pub(crate) struct Uplink {
    pub(super) name: String,
    /// The network that the link reaches without a router.
    pub(super) network: Ipv4Net,
    pub(crate) pod_mtu: u32,
}

pub(super) async fn list() -> Result<Vec<Link>, String> {
    let links = collect_dump("the links", |netlink| netlink.link().dump().execute()).await?;
    let mut links: BTreeMap<u32, Link> =
        links.into_iter().map(|message| (message.header.index, Link::from(message))).collect();

    let addresses = collect_dump("the addresses", |netlink| netlink.address().dump().execute()).await?;
    for message in addresses {
        if let Some(link) = links.get_mut(&message.header.index)
            && let Some(address) = find_address(&message)
        {
            link.addresses.push(address);
        }
    }
    Ok(links.into_values().collect())
}

pub(super) async fn find_index(netlink: &Netlink, name: &str) -> Result<u32, String> {
    let found = netlink.link().dump().match_name(name).execute().try_next().await;
    let found = found.map_err(cannot(format!("find the link {name}")))?;
    found.map(|link| link.header.index).ok_or_else(|| format!("there is no link {name}"))
}

/// Returns the text to set as the bridge's interface alias. The text is made from the path of the agent's state
/// directory, so it identifies that agent.
pub(super) fn alias(directory: &Path) -> String {
    let path = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || "/.-".contains(letter) { letter } else { '_' };
    let alias: String = path.to_string_lossy().chars().map(plain).collect();
    alias[alias.len().saturating_sub(200)..].to_owned()
}

/// Returns the interface alias of the bridge, which identifies the agent that has created the links.
pub(super) fn owner(links: &[Link]) -> Option<&str> {
    links.iter().filter(|link| link.is_ours()).find_map(|link| link.alias.as_deref())
}

/// Returns the MAC address of a node's VXLAN link. It is derived from the node's subnet, so nodes have nothing to
/// exchange.
pub(super) fn mac_address(subnet: Ipv4Net) -> [u8; 6] {
    let [a, b, c, d] = subnet.network().octets();
    [0x02, 0x71, a, b, c, d]
}

/// Creates the links that are missing, and replaces those whose settings have changed. The link for WireGuard is only
/// kept or removed: [`add_wireguard`] creates it.
pub(crate) async fn create(layout: &Layout, directory: &Path, transport: Transport) -> Result<Uplink, Missing> {
    let failed = |error| {
        let cure = "run the agent as root, on a kernel with the modules bridge and vxlan, and for an egress limit ifb and \
                    sch_tbf (on Ubuntu some are in linux-modules-extra)";
        Missing::new(format!("cannot create the links of the node: {error}"), cure)
    };
    let netlink = Netlink::open().map_err(failed)?;
    let links = list().await.map_err(failed)?;

    let node = &layout.node;
    let bridge = node.bridge_name.as_str();
    if links.iter().any(|link| link.name == bridge && !link.is_ours()) {
        let what = format!("the host has a link {bridge} that the agent has not made");
        return Err(Missing::new(what, "choose another --bridge-name"));
    }

    let mut uplink = find_uplink(&links, node.address)?;
    if transport == Transport::WireGuard {
        uplink.pod_mtu = uplink.pod_mtu.saturating_sub(WIREGUARD_BYTES - VXLAN_BYTES);
    }
    uplink.pod_mtu = uplink.pod_mtu.min(node.mtu.unwrap_or(u32::MAX));

    // Find the existing links that no longer match the settings.
    let own = Ipv4Net::from(layout.bridge_address());
    let mac = mac_address(node.subnet);
    let (kept, outdated): (Vec<_>, Vec<_>) = links.iter().filter(|link| link.is_ours()).partition(|link| {
        let is_wanted = match link.name.as_str() {
            VXLAN_LINK => link.mac == mac && link.local == Some(node.address),
            WIREGUARD_LINK => transport == Transport::WireGuard,
            EGRESS_LINK => node.egress_limit_mbit > 0,
            name => name == bridge,
        };
        is_wanted && link.addresses.iter().copied().all(|address| address == own)
    });
    if outdated.iter().any(|link| link.name == EGRESS_LINK) {
        // Stop redirecting the Pods' packets first: packets for a deleted link would be dropped.
        let commands: Vec<_> = routes::pod_links().values().flat_map(|link| remove_limit(link)).collect();
        run_tc(&commands).await.map_err(failed)?;
    }

    remove(&netlink, outdated.into_iter()).await.map_err(failed)?;

    let of_kind = |name: &str, kind| {
        LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind).name(name).link_group(GROUP).build()
    };
    let vxlan = LinkVxlan::new(VXLAN_LINK, VXLAN_ID).port(VXLAN_PORT).local(node.address).learning(false);
    let up = |name| LinkUnspec::new_with_name(name).up();
    let mut wanted = vec![
        (bridge, of_kind(bridge, InfoKind::Bridge), up(bridge).alias(alias(directory)).build()),
        (VXLAN_LINK, vxlan.address(mac.into()).link_group(GROUP).build(), up(VXLAN_LINK).mtu(uplink.pod_mtu).build()),
    ];
    if node.egress_limit_mbit > 0 {
        wanted.push((EGRESS_LINK, of_kind(EGRESS_LINK, InfoKind::Ifb), up(EGRESS_LINK).build()));
    }
    for (name, new, settings) in wanted {
        if !kept.iter().any(|link| link.name == name) {
            netlink.link().add(new).execute().await.map_err(cannot(format!("add {name}"))).map_err(failed)?;
        }
        netlink.link().set(settings).execute().await.map_err(cannot(format!("set {name} up"))).map_err(failed)?;
    }

    // Give both links the node's address in the Pod network, because masquerading takes the address of the link that a
    // packet leaves by.
    for name in [bridge, VXLAN_LINK] {
        add_address(&netlink, name, own).await.map_err(failed)?;
    }

    if node.egress_limit_mbit > 0 {
        // The token bucket has room for the largest packet before segmentation, and for 10 ms of traffic.
        let rate = node.egress_limit_mbit;
        let burst = (u64::from(node.egress_limit_mbit) * 1250).clamp(1 << 17, 1 << 26);
        let queue = format!("qdisc replace dev {EGRESS_LINK} root tbf rate {rate}mbit burst {burst} latency 50ms");
        run_tc(&[queue]).await.map_err(failed)?;
    }

    // Loosen strict reverse-path filtering. If only one of two nodes uses VXLAN, packets arrive on another link than
    // the one that responses leave by.
    let filter = |link: &str| format!("ipv4/conf/{link}/rp_filter");
    for link in [VXLAN_LINK].into_iter().chain(node.force_vxlan.then_some(uplink.name.as_str())) {
        if sysctl(&filter("all")).max(sysctl(&filter(link))).as_deref() == Some("1") {
            set_sysctl(&filter(link), "2").map_err(|error| Missing::new(error, "set it with sysctl"))?;
        }
    }
    Ok(uplink)
}

/// Returns the index and the kind of the link for WireGuard, if it exists. Fails if another link has its name.
pub(crate) async fn find_wireguard() -> Result<Option<(u32, WireGuardKind)>, String> {
    pick_wireguard(&list().await?)
}

fn pick_wireguard(links: &[Link]) -> Result<Option<(u32, WireGuardKind)>, String> {
    let Some(link) = links.iter().find(|link| link.name == WIREGUARD_LINK) else { return Ok(None) };
    match link.wireguard_kind {
        Some(kind) if link.is_ours() => Ok(Some((link.index, kind))),
        _ => Err(format!("the host has a link {WIREGUARD_LINK} that the agent has not made: rename or delete it")),
    }
}

/// Creates the link for WireGuard in the kernel. If the kernel has no WireGuard, the caller has to create a TUN device.
pub(crate) async fn add_wireguard() -> Result<WireGuardKind, String> {
    let new = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Wireguard).name(WIREGUARD_LINK);
    let netlink = Netlink::open()?;
    match netlink.link().add(new.link_group(GROUP).build()).execute().await {
        Ok(()) => Ok(WireGuardKind::Kernel),
        Err(rtnetlink::Error::NetlinkError(refusal)) if -refusal.code == Errno::OPNOTSUPP.raw_os_error() => {
            Ok(WireGuardKind::Tun)
        }
        Err(error) => Err(cannot(format!("add {WIREGUARD_LINK}"))(error)),
    }
}

/// Gives the link for WireGuard its MTU and its address, and sets it up. The kernel then binds the UDP port.
pub(crate) async fn raise_wireguard(layout: &Layout, uplink: &Uplink) -> Result<(), String> {
    let netlink = Netlink::open()?;
    let settings = LinkUnspec::new_with_name(WIREGUARD_LINK).link_group(GROUP).mtu(uplink.pod_mtu).up().build();
    netlink.link().set(settings).execute().await.map_err(cannot(format!("set {WIREGUARD_LINK} up")))?;
    add_address(&netlink, WIREGUARD_LINK, layout.bridge_address().into()).await
}

fn find_uplink(links: &[Link], address: Ipv4Addr) -> Result<Uplink, Missing> {
    let found = links.iter().find_map(|link| {
        let has = |it: &Ipv4Net| it.addr() == address || (address.is_loopback() && it.contains(&address));
        let network = link.addresses.iter().copied().find(has)?.trunc();
        let mtu = if link.name == "lo" { ETHERNET_MTU } else { link.mtu };
        Some(Uplink { name: link.name.clone(), network, pod_mtu: mtu.saturating_sub(VXLAN_BYTES) })
    });
    found.ok_or_else(|| Missing::new(format!("no link has the address {address}"), "give --address one of the host's"))
}

async fn add_address(netlink: &Netlink, link: &str, address: Ipv4Net) -> Result<(), String> {
    let index = find_index(netlink, link).await?;
    let mut request = netlink.address().replace_ip(index, address.addr().into(), address.prefix_len());
    // Set no broadcast address: it would be the address itself, which could then take no connections.
    request.message_mut().attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
    request.execute().await.map_err(cannot(format!("give {link} the address {address}")))
}

/// Deletes those of the given links that an agent has created. It continues after a failure, and returns the first
/// error.
pub(super) async fn remove(netlink: &Netlink, links: impl Iterator<Item = &Link>) -> Result<(), String> {
    let mut result = Ok(());
    for link in links.filter(|link| link.is_ours()) {
        let deleted =
            netlink.link().del_ifindex(link.index).execute().await.map_err(cannot(format!("delete {}", link.name)));
        result = result.and(deleted);
    }
    result
}

/// Prepares the host's end of the link of a Pod.
pub(crate) async fn attach(layout: &Layout, link: &str) -> Result<(), String> {
    // With an IPv6 link-local address, a Pod would reach the host without passing the agent's IPv4 rules.
    set_sysctl(&format!("ipv6/conf/{link}/disable_ipv6"), "1")?;
    if layout.node.egress_limit_mbit == 0 {
        return Ok(());
    }

    // Redirect everything but local traffic through the link that enforces the egress limit.
    let mut commands = Vec::from(remove_limit(link));
    commands.push(format!("qdisc add dev {link} ingress"));
    let filter = format!("filter add dev {link} ingress protocol ip");
    for local in [layout.node.subnet, layout.node.address.into(), (*layout.dns_address().ip()).into()] {
        commands.push(format!("{filter} prio 1 u32 match ip dst {local} flowid 1:1"));
    }
    commands.push(format!("{filter} prio 2 u32 match u32 0 0 action mirred egress redirect dev {EGRESS_LINK}"));
    run_tc(&commands).await
}

/// Returns the `tc` commands that remove a link's egress limit. They succeed whether the link has a limit or not.
fn remove_limit(link: &str) -> [String; 2] {
    ["replace", "delete"].map(|verb| format!("qdisc {verb} dev {link} ingress"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_not_ours_by_its_name_alone() {
        for (kind, group, has_address, expected) in [
            (InfoKind::Wireguard, GROUP, true, Some(WireGuardKind::Kernel)),
            (InfoKind::Tun, GROUP, true, Some(WireGuardKind::Tun)),
            (InfoKind::Tun, 0, false, Some(WireGuardKind::Tun)),
            (InfoKind::Tun, 0, true, None),
            (InfoKind::Wireguard, 0, false, None),
            (InfoKind::Bridge, 0, false, None),
        ] {
            let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind).name(WIREGUARD_LINK);
            let mut link = Link::from(message.link_group(group).build());
            link.addresses.extend(has_address.then(Ipv4Net::default));

            assert_eq!(link.is_ours(), expected.is_some(), "{link:?}");
            assert_eq!(pick_wireguard(&[link]).ok(), expected.map(|kind| Some((0, kind))));
        }
    }
}
