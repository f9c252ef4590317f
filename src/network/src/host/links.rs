//! The links of a node: the bridge that has its address, the VXLAN link, and the queue of the egress limit.

use std::net::Ipv4Addr;
use std::path::Path;

use ipnet::Ipv4Net;
use serde::Deserialize;
use serde_json::Value;

use super::{Missing, routes, run_batch, run_json, set_sysctl, sysctl};
use crate::layout::{EGRESS_LINK, Layout, VXLAN_ID, VXLAN_LINK, VXLAN_PORT};

/// The link group by which an agent knows its links.
const GROUP: &str = "29045";
/// The headers of VXLAN. Pods always leave room for them, so that the way to a node can change while they run.
const VXLAN_BYTES: u32 = 50;
const ETHERNET_MTU: u32 = 1500;

/// As `ip -json -details address` prints it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Link {
    ifname: String,
    ifalias: Option<String>,
    group: String,
    mtu: u32,
    address: String,
    linkinfo: Value,
    addr_info: Vec<LinkAddress>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LinkAddress {
    local: String,
    prefixlen: u8,
}

impl Link {
    fn addresses(&self) -> impl Iterator<Item = Ipv4Net> {
        self.addr_info.iter().filter_map(|it| Ipv4Net::new(it.local.parse().ok()?, it.prefixlen).ok())
    }

    fn is_ours(&self) -> bool {
        self.group == GROUP
    }
}

/// The link that has the node's address.
#[derive(Debug)]
pub(crate) struct Uplink {
    pub(super) name: String,
    /// The addresses that it reaches without a router.
    pub(super) network: Ipv4Net,
    pub(crate) pod_mtu: u32,
}

pub(crate) async fn list() -> Result<Vec<Link>, String> {
    run_json("ip", &["-json", "-details", "address"]).await
}

/// The bridge has this alias, which tells its agent from others.
pub(super) fn alias(directory: &Path) -> String {
    let path = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || "/.-".contains(letter) { letter } else { '_' };
    let alias: String = path.to_string_lossy().chars().map(plain).collect();
    alias[alias.len().saturating_sub(200)..].to_owned()
}

/// The alias of the agent that has made the links.
pub(super) fn owner(links: &[Link]) -> Option<&str> {
    links.iter().filter(|link| link.is_ours()).find_map(|link| link.ifalias.as_deref())
}

/// The address of a node's VXLAN link follows from its subnet, so nodes have nothing to exchange.
pub(super) fn mac_address(subnet: Ipv4Net) -> String {
    let [a, b, c, d] = subnet.network().octets();
    format!("02:71:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Creates the links that are missing, and replaces those of other settings.
pub(crate) async fn create(layout: &Layout, directory: &Path) -> Result<Uplink, Missing> {
    let failed = |error| {
        let cure = "run the agent as root, on a kernel with the modules bridge and vxlan, and for an egress limit ifb and \
                    sch_tbf (on Ubuntu some are in linux-modules-extra)";
        Missing::new(format!("cannot create the links of the node: {error}"), cure)
    };
    let (links, node) = (list().await.map_err(failed)?, &layout.node);
    let bridge = node.bridge_name.as_str();
    if links.iter().any(|link| link.ifname == bridge && !link.is_ours()) {
        let what = format!("the host has a link {bridge} that the agent has not made");
        return Err(Missing::new(what, "choose another --bridge-name"));
    }
    let uplink = find_uplink(&links, node.address)?;
    let (own, mac) = (Ipv4Net::from(layout.bridge_address()), mac_address(node.subnet));
    let (kept, outdated): (Vec<_>, Vec<_>) = links.iter().filter(|link| link.is_ours()).partition(|link| {
        let is_wanted = match link.ifname.as_str() {
            VXLAN_LINK => link.address == mac && link.linkinfo["info_data"]["local"] == node.address.to_string(),
            EGRESS_LINK => node.egress_limit_mbit > 0,
            name => name == bridge,
        };
        is_wanted && link.addresses().all(|address| address == own)
    });
    if outdated.iter().any(|link| link.ifname == EGRESS_LINK) {
        // Packets for a link that is gone would be dropped.
        let commands: Vec<_> = routes::pod_links().values().flat_map(|link| remove_limit(link)).collect();
        run_batch("tc", &commands).await.map_err(failed)?;
    }

    let vxlan = format!("type vxlan id {VXLAN_ID} dstport {VXLAN_PORT} local {} nolearning", node.address);
    let mut wanted = vec![
        (bridge, "type bridge".to_owned(), format!("alias {}", alias(directory))),
        (VXLAN_LINK, format!("address {mac} {vxlan}"), format!("mtu {}", uplink.pod_mtu)),
    ];
    wanted.extend((node.egress_limit_mbit > 0).then(|| (EGRESS_LINK, "type ifb".to_owned(), String::new())));
    let mut commands: Vec<_> = outdated.iter().map(|link| format!("link delete dev {}", link.ifname)).collect();
    for (name, kind, settings) in wanted {
        if !kept.iter().any(|link| link.ifname == name) {
            commands.push(format!("link add name {name} group {GROUP} {kind}"));
        }
        commands.push(format!("link set dev {name} {settings} up"));
    }
    // Masquerading takes the address of the link that a packet leaves by.
    commands.extend([bridge, VXLAN_LINK].map(|name| format!("address replace {own} dev {name}")));
    run_batch("ip", &commands).await.map_err(failed)?;

    if node.egress_limit_mbit > 0 {
        // Room for the largest packet before segmentation, and for 10 ms.
        let (rate, burst) =
            (node.egress_limit_mbit, (u64::from(node.egress_limit_mbit) * 1250).clamp(1 << 17, 1 << 26));
        let queue = format!("qdisc replace dev {EGRESS_LINK} root tbf rate {rate}mbit burst {burst} latency 50ms");
        run_batch("tc", &[queue]).await.map_err(failed)?;
    }

    // If only one of two nodes uses VXLAN, packets arrive on another link than the one that responses leave by.
    let filter = |link: &str| format!("ipv4/conf/{link}/rp_filter");
    for link in [VXLAN_LINK].into_iter().chain(node.force_vxlan.then_some(uplink.name.as_str())) {
        if sysctl(&filter("all")).max(sysctl(&filter(link))).as_deref() == Some("1") {
            set_sysctl(&filter(link), "2").map_err(|error| Missing::new(error, "set it with sysctl"))?;
        }
    }
    Ok(uplink)
}

fn find_uplink(links: &[Link], address: Ipv4Addr) -> Result<Uplink, Missing> {
    let found = links.iter().find_map(|link| {
        let has = |it: &Ipv4Net| it.addr() == address || (address.is_loopback() && it.contains(&address));
        let network = link.addresses().find(has)?.trunc();
        let mtu = if link.ifname == "lo" { ETHERNET_MTU } else { link.mtu };
        Some(Uplink { name: link.ifname.clone(), network, pod_mtu: mtu.saturating_sub(VXLAN_BYTES) })
    });
    found.ok_or_else(|| Missing::new(format!("no link has the address {address}"), "give --address one of the host's"))
}

pub(super) async fn remove(links: &[Link]) -> Result<(), String> {
    let ours = links.iter().filter(|link| link.is_ours());
    run_batch("ip", &ours.map(|link| format!("link delete dev {}", link.ifname)).collect::<Vec<_>>()).await
}

/// Prepares the host's end of the link of a Pod.
pub(crate) async fn attach(layout: &Layout, link: &str) -> Result<(), String> {
    // With its link-local address, a Pod would reach the host without passing the table.
    set_sysctl(&format!("ipv6/conf/{link}/disable_ipv6"), "1")?;
    if layout.node.egress_limit_mbit == 0 {
        return Ok(());
    }
    let mut commands = Vec::from(remove_limit(link));
    commands.push(format!("qdisc add dev {link} ingress"));
    let filter = format!("filter add dev {link} ingress protocol ip");
    for local in [layout.node.subnet, layout.node.address.into(), (*layout.dns_address().ip()).into()] {
        commands.push(format!("{filter} prio 1 u32 match ip dst {local} flowid 1:1"));
    }
    commands.push(format!("{filter} prio 2 u32 match u32 0 0 action mirred egress redirect dev {EGRESS_LINK}"));
    run_batch("tc", &commands).await
}

/// Succeeds whether the link has a limit or not.
fn remove_limit(link: &str) -> [String; 2] {
    ["replace", "delete"].map(|verb| format!("qdisc {verb} dev {link} ingress"))
}
