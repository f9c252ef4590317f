//! The nftables sets and chains that every node has. Services and Pods add elements to the sets, and chains that these
//! elements jump to.
//!
//! A *frontend* is an address, protocol and port that clients connect to. The *agent* is the program that runs the
//! node's Pods and writes these rules. It also serves DNS and the Kubernetes API to the Pods, at the address of the
//! node's bridge. A *replica* is a server of the control plane.

use super::table::{Object, any_of};
use crate::layout::{Layout, POD_LINK_PREFIX, VXLAN_ID, VXLAN_PORT};

/// The chain that the agent inspects to detect a flush of its table: a flush leaves the chain without rules.
pub(crate) const MAIN_CHAIN: &str = "prerouting";
/// The lookup key of a frontend that has an address.
pub(super) const BY_ADDRESS: &str = "ip daddr . meta l4proto . th dport";
/// The lookup key of a frontend on every address of the host.
pub(super) const BY_PORT: &str = "meta l4proto . th dport";
/// `nft` accepts a port in a rule only after this match.
pub(super) const HAS_PORTS: &str = "meta l4proto { tcp, udp, sctp }";

const SETS: [(&str, &str); 17] = [
    ("cluster_ips", "type ipv4_addr"),
    ("services", "type ipv4_addr . inet_proto . inet_service : verdict"),
    ("ports", "type inet_proto . inet_service : verdict"),
    // The verdicts that differ for clients that are not on this node.
    ("outside_services", "type ipv4_addr . inet_proto . inet_service : verdict"),
    ("outside_ports", "type inet_proto . inet_service : verdict"),
    // Whether the source address of a client that is not on this node is masqueraded.
    ("snat_services", "type ipv4_addr . inet_proto . inet_service : verdict"),
    ("snat_ports", "type inet_proto . inet_service : verdict"),
    // The address of each Pod as source and destination, for a Pod that reaches itself through a Service.
    ("hairpin", "type ipv4_addr . ipv4_addr"),
    ("ingress", "type ipv4_addr : verdict"),
    ("egress", "type ipv4_addr : verdict"),
    ("peers", "type ipv4_addr"),
    // The port of WireGuard, while the cluster uses it.
    ("wireguard_ports", "type inet_service"),
    ("replicas", "type ipv4_addr . inet_service"),
    // The elements of `serving` and `running` expire unless the agent keeps refreshing them. Once `serving` is empty,
    // new DNS and API connections go to the fallback servers in `standby`. Once `running` is empty, the open
    // connections to the agent are reset.
    ("serving", "type ipv4_addr; flags dynamic,timeout; timeout 2s"),
    ("running", "type ipv4_addr; flags dynamic,timeout; timeout 6s"),
    ("standby", "type ipv4_addr . inet_proto . inet_service : verdict"),
    ("standby_servers", "type ipv4_addr . inet_service"),
];

macro_rules! rules {
    ($($rule:literal),* $(,)?) => { vec![$(format!($rule)),*] };
}
pub(super) use rules;

/// Returns a chain that the kernel calls at a hook.
pub(super) fn hooked_chain(name: &str, kind: &str, hook: &str, priority: i32, rules: Vec<String>) -> Object {
    Object::Chain { name: name.to_owned(), hook: format!("type {kind} hook {hook} priority {priority}"), rules }
}

pub(super) fn objects(layout: &Layout) -> Vec<Object> {
    let Layout { node, pod_cidr, service_cidr, gateway_port } = layout;
    let address = node.address;
    let subnet = node.subnet;
    let bridge = &node.bridge_name;
    let dns_port = node.dns_port;
    let bridge_address = layout.bridge_address();
    let dns_address = *layout.dns_address().ip();
    let api_address = *layout.api_address().ip();
    let reserved_ports = any_of(layout.reserved_ports());
    let vxlan = format!("udp dport {VXLAN_PORT} @th,96,24 {VXLAN_ID}");

    let sources = rules![
        "iifname \"lo\" accept",
        // Drop loopback addresses on other links. The kernel would accept them, because `route_localnet` is on for node
        // ports at 127.0.0.1.
        "ip daddr 127.0.0.0/8 drop",
        "ip saddr 127.0.0.0/8 drop",
        "iifname \"{POD_LINK_PREFIX}*\" fib saddr . iif oif missing drop",
        "iifname != \"{POD_LINK_PREFIX}*\" ip saddr {subnet} drop",
    ];

    let reserved = rules![
        "ip daddr . tcp dport @replicas accept",
        "tcp dport {reserved_ports} fib daddr type local accept",
        "udp dport {VXLAN_PORT} fib daddr type local accept",
        "udp dport @wireguard_ports fib daddr type local accept",
        "ip daddr {bridge_address} th dport {dns_port} accept",
    ];

    let prerouting = rules![
        "jump reserved",
        "ip saddr {subnet} ip daddr != @serving {BY_ADDRESS} vmap @standby",
        "ip saddr != {subnet} {BY_ADDRESS} vmap @outside_services",
        "{BY_ADDRESS} vmap @services",
        "fib daddr type != local accept",
        "ip saddr != {subnet} {BY_PORT} vmap @outside_ports",
        "{BY_PORT} vmap @ports",
    ];

    let output = rules![
        // Leave connections to another node alone: only that node knows which of its ports are reserved.
        "ip daddr @peers accept",
        "jump reserved",
        "ip daddr != @serving {BY_ADDRESS} vmap @standby",
        "{BY_ADDRESS} vmap @services",
        // Leave the host's resolver alone, such as systemd's at 127.0.0.53.
        "ip daddr 127.0.0.2-127.255.255.255 th dport 53 accept",
        "fib daddr type local {BY_PORT} vmap @ports",
        // The Service range is routed to the bridge if the host has no other route to it. A packet that still leaves by
        // the bridge has matched no Service, so refuse it.
        "oifname \"{bridge}\" goto refuse",
    ];

    let postrouting = rules![
        "oifname \"lo\" accept",
        "ip saddr {subnet} ip daddr != {pod_cidr} goto replace_source",
        "ct status dnat goto translated",
    ];

    // Masquerade where the response has to pass this node again. Other tables use DNAT too, so each rule matches only
    // the connections that this table has translated.
    let translated = rules![
        "ip saddr . ip daddr @hairpin goto replace_source",
        "ip saddr {subnet} accept",
        "ip saddr 127.0.0.0/8 goto replace_source",
        "ip daddr {pod_cidr} fib saddr type local goto replace_source",
        "{HAS_PORTS} ct original ip daddr . meta l4proto . ct original proto-dst vmap @snat_services",
        "ct original ip daddr {service_cidr} goto replace_source",
        "{HAS_PORTS} meta l4proto . ct original proto-dst vmap @snat_ports",
    ];

    let forward = rules![
        // Drop VXLAN packets that a Pod sends to another node: once masqueraded, they would pass for packets of this
        // node.
        "{vxlan} ip daddr @peers drop",
        "ct state established,related accept",
        "ip saddr {subnet} ct state invalid drop",
        "oifname \"{bridge}\" goto refuse",
        "ip daddr @cluster_ips jump untranslated",
        "ip saddr . ip daddr @hairpin accept",
        "ip saddr vmap @egress",
        "ip daddr vmap @ingress",
    ];

    // Refuse a packet for a cluster IP that was not translated: the Service has no such port, or is newer than the
    // connection. Nodes and replicas are exempt, because in a network that overlaps the Service range their address may
    // equal a cluster IP.
    let untranslated = rules![
        "ip daddr @peers return",
        "ip daddr . tcp dport @replicas return",
        "ct state new fib daddr type != local goto refuse",
    ];

    let input = rules![
        "{vxlan} ip saddr != @peers drop",
        "{vxlan} ip daddr != {address} drop",
        // If the agent hangs, the kernel keeps the connections to it open, so reset them.
        "ip daddr {bridge_address} tcp dport {gateway_port} ip saddr {subnet} ip daddr != @running reject with tcp reset",
        "ct state established,related accept",
        "iifname \"lo\" accept",
        "ip saddr {subnet} ip saddr vmap @egress",
        "ip saddr {subnet} accept",
        // Accept the DNS queries that another node redirects here while its own agent is down.
        "ip saddr {pod_cidr} ct original ip daddr {bridge_address} th dport {dns_port} accept",
        "ip daddr {bridge_address} tcp dport {{ {dns_port}, {gateway_port} }} drop",
        "ip daddr {bridge_address} udp dport {dns_port} drop",
    ];

    // Drop ICMP errors about DNS while the agent restarts. A resolver gives up at an error, but retries after silence.
    let errors = rules!["meta l4proto icmp ct original ip daddr {dns_address} ct reply ip saddr {bridge_address} drop"];
    let alive = rules![
        "ip daddr {bridge_address} udp dport {dns_port} udp sport {dns_port} update @running {{ ip daddr }} \
         update @serving {{ {api_address} }} update @serving {{ {dns_address} }}"
    ];

    let chains = [
        hooked_chain("sources", "filter", "prerouting", -300, sources),
        hooked_chain(MAIN_CHAIN, "nat", "prerouting", -100, prerouting),
        hooked_chain("output", "nat", "output", -100, output),
        hooked_chain("postrouting", "nat", "postrouting", 100, postrouting),
        hooked_chain("forward", "filter", "forward", 0, forward),
        hooked_chain("input", "filter", "input", 0, input),
        hooked_chain("dns_errors", "filter", "output", 0, errors),
        hooked_chain("alive", "filter", "output", 1, alive),
        hooked_chain("own_clients", "filter", "output", 2, rules!["ip daddr @cluster_ips jump untranslated"]),
        Object::chain("untranslated", untranslated),
        Object::chain("reserved", reserved),
        Object::chain("translated", translated),
        Object::chain("replace_source", rules!["masquerade fully-random"]),
        Object::chain("refuse", rules!["meta l4proto tcp reject with tcp reset", "reject"]),
    ];
    SETS.into_iter().map(|(name, declaration)| Object::set(name, declaration)).chain(chains).collect()
}
