//! Compiles the network policy of a Pod into nftables chains, which return for allowed packets and drop the rest.
//!
//! A Pod's *policy* is what all NetworkPolicies together allow it, as lists of address ranges (*peers*) and port
//! ranges. The *agent* is the program that runs the node's Pods. A *replica* is a server of the control plane.

use std::net::{Ipv4Addr, SocketAddrV4};

use quilt_api_types::network::{ClusterNetwork, PodPolicy, PolicyRule, Protocol};

use super::table::{Object, any_of, push_chain};
use super::{protocol_name, standby};
use crate::layout::Layout;

/// If a rule of a policy has up to this many pairs of a peer and a port range, each pair gets its own nftables rule.
///
/// More pairs become one nftables rule with anonymous sets. Sets are avoided because the time to load them grows with
/// the square of their number, and each set slows down every later run of `nft`.
const PLAIN_RULES_MAX: usize = 32;

pub(super) fn objects(address: Ipv4Addr, policy: &PodPolicy, layout: &Layout, cluster: &ClusterNetwork) -> Vec<Object> {
    let mut objects = vec![Object::member("hairpin", format!("{address} . {address}"))];

    let ingress = policy.ingress.as_ref().map(|allowed| compile(allowed, "saddr"));
    let egress = policy.egress.as_ref().map(|allowed| {
        let mut rules = rules_for_agent(allowed, layout, cluster);
        rules.extend(compile(allowed, "daddr"));
        rules
    });

    for (direction, rules) in [("ingress", ingress), ("egress", egress)] {
        if let Some(rules) = rules {
            let chain = push_chain(&mut objects, direction, rules);
            objects.push(Object::entry(direction, address, format!("jump {chain}")));
        }
    }

    objects
}

/// Returns the rules of one direction. `peer` is the header field with the other side's address: `saddr` or `daddr`.
fn compile(allowed: &[PolicyRule], peer: &str) -> Vec<String> {
    let mut rules = Vec::new();
    for rule in allowed {
        let peers = ranges(rule.peers.iter().map(|[first, last]| (first, last)));
        if rule.ports.is_empty() {
            rules.extend(patterns(&peers, peers.len()).iter().map(|peers| format!("ip {peer} {peers} return")));
        }
        for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
            let ports = rule.ports.iter().filter(|ports| ports.protocol == protocol);
            let ports = ranges(ports.map(|ports| (ports.first, ports.last)));
            let pairs = peers.len() * ports.len();
            for ports in patterns(&ports, pairs) {
                for peers in patterns(&peers, pairs) {
                    rules.push(format!("{} dport {ports} ip {peer} {peers} return", protocol_name(protocol)));
                }
            }
        }
    }

    rules.push("drop".to_owned());
    rules
}

/// Formats ranges for `nft`, and leaves out empty ranges.
fn ranges<T: Ord + std::fmt::Display>(ranges: impl Iterator<Item = (T, T)>) -> Vec<String> {
    let ranges = ranges.filter(|(first, last)| first <= last);
    let text = |(first, last): (T, T)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    ranges.map(text).collect()
}

/// Returns the ranges one by one, or as a single set if `pairs`, the number of nftables rules that the policy's rule
/// would need without sets, is too large.
fn patterns(ranges: &[String], pairs: usize) -> Vec<String> {
    if pairs <= PLAIN_RULES_MAX { ranges.to_vec() } else { vec![any_of(ranges)] }
}

/// Returns the egress rules for a Pod's connections to DNS and to the Kubernetes API.
///
/// A Pod connects to the cluster IP of DNS or of the API. Before the policy is checked, DNAT redirects the connection
/// to a port of the agent. While the agent is down, DNS goes to other nodes instead, and the API to the replicas.
/// Policies do not name these destinations, so each is allowed if the policy allows the cluster IP. The API is also
/// allowed if the policy allows the address of any replica.
fn rules_for_agent(allowed: &[PolicyRule], layout: &Layout, cluster: &ClusterNetwork) -> Vec<String> {
    let api = layout.api_address();
    let dns = layout.dns_address();
    let replicas = standby::list_replicas(cluster);
    // `replicas` has the endpoints of the Service `default/kubernetes`. It lacks replicas that listen on loopback, such
    // as those of the command `quiltd dev`. So if it is empty, test the policy against the default API port on
    // loopback.
    let local = replicas.is_empty().then(|| SocketAddrV4::new(Ipv4Addr::LOCALHOST, crate::layout::DEFAULT_API_PORT));
    let allows_api = replicas.into_iter().chain(local).chain([api]).any(|to| allows(allowed, Protocol::Tcp, to));

    let of_dns = |protocol| (protocol, dns, layout.node.dns_port, allows(allowed, protocol, dns));
    let mut rules = Vec::new();
    for (protocol, frontend, port, is_allowed) in
        [of_dns(Protocol::Udp), of_dns(Protocol::Tcp), (Protocol::Tcp, api, layout.gateway_port, allows_api)]
    {
        let protocol = protocol_name(protocol);
        let verdict = if is_allowed { "return" } else { "drop" };
        rules.push(format!("ip daddr {} {protocol} dport {port} {verdict}", layout.bridge_address()));
        if is_allowed {
            rules.push(format!(
                "ct original ip daddr {} ip daddr . {protocol} dport @standby_servers return",
                frontend.ip()
            ));
        }
    }

    rules
}

fn allows(allowed: &[PolicyRule], protocol: Protocol, to: SocketAddrV4) -> bool {
    allowed.iter().any(|rule| {
        let mut ports = rule.ports.iter().filter(|ports| ports.protocol == protocol);
        rule.peers.iter().any(|[first, last]| (first..=last).contains(&to.ip()))
            && (rule.ports.is_empty() || ports.any(|ports| (ports.first..=ports.last).contains(&to.port())))
    })
}
