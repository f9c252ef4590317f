//! The nftables objects of a node whose cluster uses WireGuard. They keep the traffic between the Pod subnets of nodes
//! off all other links, even if a route or the link of WireGuard is missing.

use super::base::{hooked_chain, rules};
use super::table::Object;
use crate::layout::{Layout, POD_LINK_PREFIX, VXLAN_ID, VXLAN_LINK, VXLAN_PORT, WIREGUARD_LINK};

pub(super) fn objects(layout: &Layout) -> Vec<Object> {
    let pod_cidr = layout.pod_cidr;
    let address = layout.node.address;
    let subnet = layout.node.subnet;

    let arriving = rules![
        // Drop VXLAN before it is unpacked, because this table would not see the IPv6 inside.
        "ip daddr {address} udp dport {VXLAN_PORT} @th,96,24 {VXLAN_ID} drop",
        "iifname \"{VXLAN_LINK}\" drop",
        "ip saddr {pod_cidr} iifname != \"{WIREGUARD_LINK}\" iifname != \"{POD_LINK_PREFIX}*\" iifname != \"lo\" drop",
    ];
    let leaving = rules![
        "ip daddr {pod_cidr} oifname != \"{WIREGUARD_LINK}\" oifname != \"{POD_LINK_PREFIX}*\" oifname != \"lo\" drop",
        // The links of Pods that are older than the setting have a larger MTU.
        "oifname \"{WIREGUARD_LINK}\" tcp flags syn tcp option maxseg size set rt mtu",
    ];
    // A peer accepts only sources in this node's subnet, which a program that binds the node's address does not have.
    let sources = rules!["oifname \"{WIREGUARD_LINK}\" ip saddr != {subnet} goto replace_source"];

    vec![
        hooked_chain("wireguard_arriving", "filter", "prerouting", -299, arriving),
        hooked_chain("wireguard_leaving", "filter", "postrouting", 0, leaving),
        hooked_chain("wireguard_sources", "nat", "postrouting", 101, sources),
        Object::member("wireguard_ports", layout.node.wireguard_port),
    ]
}
