//! Runs the generated nftables rules in an interpreter (`kernel.rs`), and compares the results with a model of Services
//! and policies (`model.rs`). Few addresses and ports are used, so that they often collide.

mod kernel;
mod model;

use std::net::{Ipv4Addr, SocketAddrV4};

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use quilt_api_types::network::{Endpoint, NodeRoute, PolicyRule, PortRange, Service, ServicePort};

use self::kernel::{Kernel, Outcome, Packet};
use self::model::Model;
use super::*;
use crate::stored::{HostPort, Stored};

const NODES: [&str; 2] = ["10.0.0.1", "10.0.0.2"];
const LOCAL_PODS: [&str; 2] = ["10.42.0.2", "10.42.0.3"];
const ENDPOINTS: [&str; 5] = ["10.42.0.2", "10.42.0.3", "10.42.1.2", "10.0.0.1", "10.0.0.9"];
/// The names of Services, and their cluster IPs.
const SERVICES: [(&str, &str); 3] = [("a/a", "10.96.0.50"), ("b/b", "10.96.0.10"), ("default/kubernetes", "10.96.0.1")];
const EXTERNAL_IPS: [&str; 4] = ["10.0.0.1", "10.0.0.2", "192.0.2.1", "10.96.0.50"];
/// The addresses for host ports, of which the node has only the first.
const HOST_IPS: [&str; 5] = ["10.0.0.1", "10.0.0.2", "10.42.0.3", "192.0.2.1", "10.96.0.50"];
const PORTS: [u16; 4] = [53, 443, 6443, 30000];
const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

fn ip(text: &str) -> Ipv4Addr {
    text.parse().expect("an address")
}

fn at(text: &str) -> SocketAddrV4 {
    text.parse().expect("an address with a port")
}

fn address(among: &'static [&str]) -> impl Strategy<Value = Ipv4Addr> {
    select(among).prop_map(ip)
}

prop_compose! {
    fn endpoint()(
        address in address(&ENDPOINTS),
        ports in vec(option::weighted(0.9, select(&[80, 81][..])), 4),
        ready in any::<bool>(),
    ) -> Endpoint {
        let is_here = address == ip(NODES[0]) || LOCAL_PODS.map(ip).contains(&address);
        let node = Some(if is_here { "here" } else { "there" }.to_owned());
        Endpoint { address, ports, ready, node, hostname: None, for_zones: Vec::new(), for_nodes: Vec::new() }
    }
}

prop_compose! {
    fn service()(
        ports in vec((select(&PROTOCOLS[..]), select(&PORTS[..]), option::of(select(&PORTS[2..]))), 1..=4),
        endpoints in vec(endpoint(), 0..=4),
        external_ips in vec(address(&EXTERNAL_IPS), 0..=2),
        load_balancer_ips in vec(address(&EXTERNAL_IPS), 0..=2),
        source_ranges in option::of(vec(select(&["10.0.0.254/24", " 10.42.0.2/32", "::/0", "} flush ruleset"][..]), 1..3)),
        (internal_local, external_local) in any::<(bool, bool)>(),
        affinity_secs in option::of(1..3_u32),
    ) -> Service {
        let port = |(protocol, port, node_port)| ServicePort { name: String::new(), protocol, port, node_port };
        let source_ranges = source_ranges.into_iter().flatten().map(str::to_owned).collect();
        Service {
            ports: ports.into_iter().map(port).collect(),
            endpoints, external_ips, load_balancer_ips, source_ranges, internal_local, external_local, affinity_secs,
            ..Service::default()
        }
    }
}

fn policy() -> impl Strategy<Value = PodPolicy> {
    let peers = &[
        ["0.0.0.0", "255.255.255.255"],
        ["10.0.0.0", "10.0.0.9"],
        ["10.42.0.3", "10.42.1.2"],
        ["10.42.0.2", "10.42.0.2"],
        ["10.96.0.10", "10.96.0.10"],
    ];
    let ports =
        (select(&PROTOCOLS[..]), select(&[(0, 65535), (53, 80), (81, 81), (443, 443), (1000, 7000), (90, 1)][..]))
            .prop_map(|(protocol, (first, last))| PortRange { protocol, first, last });
    let rule = (vec(select(&peers[..]).prop_map(|range| range.map(ip)), 0..3), vec(ports, 0..3));
    let rules = option::of(vec(rule.prop_map(|(peers, ports)| PolicyRule { peers, ports }), 0..3));
    (rules.clone(), rules).prop_map(|(ingress, egress)| PodPolicy { ingress, egress })
}

#[derive(Clone, Debug)]
enum Change {
    Service(usize, Option<Service>),
    Policy(usize, Option<PodPolicy>),
    Pod(usize, Option<Vec<HostPort>>),
    /// Adds or removes one of two other nodes, which have the same address. The first field selects the node, and the
    /// second says whether it exists afterwards.
    Node(bool, bool),
}

fn change() -> impl Strategy<Value = Change> {
    let host_port = (select(&PROTOCOLS[..]), option::of(address(&HOST_IPS)), select(&PORTS[..]))
        .prop_map(|(protocol, address, host_port)| HostPort { protocol, address, host_port, container_port: 80 });
    prop_oneof![
        4 => (0..3_usize, option::weighted(0.8, service())).prop_map(|(n, service)| Change::Service(n, service)),
        2 => (0..2_usize, option::weighted(0.8, policy())).prop_map(|(n, policy)| Change::Policy(n, policy)),
        1 => (0..2_usize, option::weighted(0.8, vec(host_port, 0..3))).prop_map(|(n, ports)| Change::Pod(n, ports)),
        1 => any::<(bool, bool)>().prop_map(|(first, exists)| Change::Node(first, exists)),
    ]
}

/// The rules of a node, and the simulated kernel that they are applied to.
struct TestNode {
    layout: Layout,
    stored: Stored,
    rules: Rules,
    kernel: Kernel,
    _directory: tempfile::TempDir,
}

impl TestNode {
    /// Creates a node with two Pods that no policy selects.
    fn new() -> Self {
        let layout = Layout::example();
        let directory = tempfile::tempdir().expect("a directory");
        let stored = Stored::open(directory.path().to_owned(), "id").expect("opens");
        let rules = Rules::new(layout.clone());
        let mut node = Self { layout, stored, rules, kernel: Kernel::default(), _directory: directory };
        for n in 0..2 {
            node.apply([Change::Policy(n, Some(PodPolicy::default())), Change::Pod(n, Some(Vec::new()))]);
        }
        node
    }

    /// Applies the changes, and returns the single transaction that makes them all.
    fn apply(&mut self, changes: impl IntoIterator<Item = Change>) -> String {
        for change in changes {
            let mut delta = ClusterNetwork { is_delta: true, ..ClusterNetwork::default() };
            match change {
                Change::Service(n, service) => {
                    let name = SERVICES[n].0.to_owned();
                    let cluster_ip = Some(ip(SERVICES[n].1));
                    delta.services.insert(name, service.map(|service| Service { cluster_ip, ..service }));
                }
                Change::Policy(n, policy) => drop(delta.pods.insert(n.to_string(), policy)),
                Change::Node(first, exists) => {
                    let route = NodeRoute { address: ip(NODES[1]), subnet: "10.42.1.0/24".to_owned(), contact: None };
                    delta.nodes.insert(first.to_string(), exists.then_some(route));
                }
                Change::Pod(n, ports) => {
                    let pod =
                        ports.map(|host_ports| LocalPod { address: ip(LOCAL_PODS[n]), host_ports, last_policy: None });
                    self.rules.set_pod(&n.to_string(), pod.as_ref(), &self.stored.cluster.borrow());
                    self.stored.pods.remove(&n.to_string());
                    self.stored.pods.extend(pod.map(|pod| (n.to_string(), pod)));
                }
            }
            let replaced = self.stored.update(delta);
            self.rules.update(&replaced, &self.stored.cluster.borrow(), &self.stored.pods);
        }

        let transaction = self.rules.take_transaction();
        self.kernel.apply(&transaction);
        transaction
    }

    fn send(&mut self, link: &'static str, from: &str, protocol: &'static str, to: &str, roll: usize) -> Outcome {
        self.kernel.send(&self.layout, Packet { link, from: ip(from), protocol, to: at(to) }, roll)
    }
}

/// Returns a packet from each kind of client to each address.
fn packets(node: &TestNode, protocol: Protocol, port: u16) -> Vec<Packet> {
    let addresses =
        [&ENDPOINTS[..3], &SERVICES.map(|(_, address)| address), &EXTERNAL_IPS[..3], &["127.0.0.1"]].concat();
    let mut packets = Vec::new();
    for to in addresses.into_iter().map(|address| SocketAddrV4::new(ip(address), port)) {
        let packet = |link, from| Packet { link, from, protocol: protocol_name(protocol), to };
        if to.ip().is_loopback() {
            packets.push(packet("", *to.ip()));
            continue;
        }
        let has_bridge_route = node.layout.service_cidr.contains(to.ip());
        packets.push(packet("", ip(if has_bridge_route { "10.42.0.1" } else { NODES[0] })));
        packets.extend(["10.0.0.254", "10.42.1.7"].map(|from| packet("eth0", ip(from))));
        let pods = node.stored.pods.values().filter(|pod| pod.address != *to.ip());
        packets.extend(pods.map(|pod| packet("veth1", pod.address)));
    }
    packets
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn differences_lead_to_the_table_that_is_written_anew(batches in vec(vec(change(), 1..4), 1..8)) {
        let mut node = TestNode::new();
        for batch in batches {
            node.apply(batch);
            let mut rules = Rules::new(node.layout.clone());
            let mut anew = Kernel::default();
            rules.rebuild(&node.stored.cluster.borrow(), &node.stored.pods);
            anew.apply(&rules.take_transaction());
            prop_assert_eq!(&node.kernel, &anew);
        }
    }

    #[test]
    fn connections_go_where_the_model_sends_them(
        changes in vec(change(), 4..16),
        ports in vec((select(&PROTOCOLS[..]), select(&PORTS[..])), 3),
    ) {
        let mut node = TestNode::new();
        node.apply(changes);
        let cluster = node.stored.cluster.borrow().clone();
        let used = cluster.services.values().flatten().map(|service| (service.ports[0].protocol, service.ports[0].port));
        for (protocol, port) in used.chain(ports).collect::<BTreeSet<_>>() {
            for packet in packets(&node, protocol, port) {
                let model = Model { layout: &node.layout, cluster: &cluster, pods: &node.stored.pods };
                prop_assert_eq!(node.kernel.outcomes(&node.layout, packet), model.outcomes(packet), "{:?}", packet);
            }
        }
    }
}

/// Returns a Service with port 80 and node port 30000, which lead to port 8080 of each endpoint.
fn simple_service(protocol: Protocol, endpoints: &[&str]) -> Service {
    let endpoint = |address| Endpoint {
        address,
        ports: vec![Some(8080)],
        ready: true,
        node: None,
        hostname: None,
        for_zones: Vec::new(),
        for_nodes: Vec::new(),
    };
    let ports = vec![ServicePort { name: String::new(), protocol, port: 80, node_port: Some(30000) }];
    Service { ports, endpoints: endpoints.iter().map(|address| endpoint(ip(address))).collect(), ..Service::default() }
}

#[test]
fn a_changed_endpoint_costs_its_elements() {
    let mut node = TestNode::new();
    let with = |last| Some(simple_service(Protocol::Tcp, &["10.42.1.2", last]));
    node.apply([Change::Service(0, with("10.42.1.3")), Change::Service(1, with("10.42.1.3"))]);

    let expected = "delete element ip quilt services_with_2 { 10.96.0.10 . tcp . 80 . 1 }\n\
                    add element ip quilt services_with_2 { 10.96.0.10 . tcp . 80 . 1 : 10.42.1.4 . 8080 }\n";
    assert_eq!(node.apply([Change::Service(1, with("10.42.1.4"))]), expected);
    assert_eq!(node.apply([Change::Service(1, None), Change::Service(1, with("10.42.1.4"))]), "");
}

#[test]
fn only_large_rules_of_a_policy_have_sets() {
    for (count, has_sets) in [(16_u8, false), (17, true)] {
        let mut node = TestNode::new();
        let peers = (1..=count).map(|n| [Ipv4Addr::new(10, 42, 1, 2 * n); 2]).collect();
        let ports = [80, 90].map(|port| PortRange { protocol: Protocol::Tcp, first: port, last: port }).to_vec();
        let policy = PodPolicy { ingress: Some(vec![PolicyRule { peers, ports }]), egress: None };
        let transaction = node.apply([Change::Policy(0, Some(policy))]);
        assert_eq!(transaction.contains("saddr {"), has_sets, "{transaction}");
        for (from, to, is_dropped) in [
            ("10.42.1.2", "10.42.0.2:80", false),
            ("10.42.1.32", "10.42.0.2:90", false),
            ("10.42.1.3", "10.42.0.2:80", true),
            ("10.42.1.2", "10.42.0.2:81", true),
        ] {
            assert_eq!(node.send("eth0", from, "tcp", to, 0) == Outcome::Dropped, is_dropped, "{from} → {to}");
        }
    }
}

#[test]
fn a_client_keeps_its_endpoint_until_that_is_gone() {
    let mut node = TestNode::new();
    for (endpoints, expected) in [
        (&["10.42.1.3"][..], "10.42.1.3:8080"),
        (&["10.42.1.2", "10.42.1.3", "10.42.1.4"], "10.42.1.3:8080"),
        (&["10.42.1.2", "10.42.1.4"], "10.42.1.2:8080"),
    ] {
        let service = Service { affinity_secs: Some(60), ..simple_service(Protocol::Tcp, endpoints) };
        node.apply([Change::Service(0, Some(service))]);
        for (roll, to) in ["10.96.0.50:80", "10.96.0.50:80", "10.0.0.1:30000"].into_iter().enumerate() {
            let expected = Outcome::Delivered { to: at(expected), is_masqueraded: false };
            assert_eq!(node.send("veth1", LOCAL_PODS[0], "tcp", to, roll), expected);
        }
    }
}

#[test]
fn udp_flows_are_stale_unless_they_lead_to_an_endpoint() {
    let mut node = TestNode::new();
    node.apply([Change::Service(0, Some(simple_service(Protocol::Udp, &["10.42.1.2"])))]);

    let is_own = |address: Ipv4Addr| address.octets()[3] == 1;
    for (frontend, endpoint, is_stale) in [
        ("10.96.0.50:80", "10.42.1.2:8080", false),
        ("10.96.0.50:80", "10.42.1.3:8080", true),
        ("10.96.0.50:80", "10.96.0.50:80", true),
        ("10.0.0.1:30000", "10.42.1.3:8080", true),
        ("10.0.0.1:30000", "10.0.0.1:30000", true),
        ("192.168.0.1:30000", "192.168.0.1:30000", true),
        ("10.0.0.2:30000", "10.0.0.2:30000", false),
        ("10.0.0.1:5000", "172.17.0.2:80", false),
    ] {
        assert_eq!(node.rules.is_stale_flow(at(frontend), at(endpoint), is_own), is_stale, "{frontend} → {endpoint}");
    }

    node.rules.mark_flows_checked();
    node.apply([Change::Service(0, None)]);
    assert!(node.rules.is_stale_flow(at("10.96.0.50:80"), at("10.42.1.2:8080"), is_own));
}

#[test]
fn packets_that_claim_another_source_are_dropped() {
    let mut node = TestNode::new();
    node.apply([Change::Node(true, true)]);

    for (link, from, to, is_dropped) in [
        ("veth1", "10.42.1.2", "10.42.0.3:80", true),
        ("eth0", "10.42.0.2", "10.42.0.3:80", true),
        ("eth0", "10.0.0.9", "127.0.0.1:80", true),
        ("eth0", "10.0.0.2", "10.0.0.1:4789", false),
        ("eth0", "10.0.0.2", "10.42.0.1:4789", true),
        ("eth0", "10.0.0.9", "10.0.0.1:4789", true),
        ("veth1", "10.42.0.2", "10.0.0.1:4789", true),
        ("veth1", "10.42.0.2", "10.0.0.2:4789", true),
    ] {
        assert_eq!(node.send(link, from, "udp", to, 0) == Outcome::Dropped, is_dropped, "{link}: {from} → {to}");
    }
}

#[test]
fn no_service_takes_the_ports_of_a_replica() {
    let mut node = TestNode::new();
    let service = Service { external_ips: vec![ip("10.0.0.9")], ..simple_service(Protocol::Tcp, &["10.42.1.2"]) };
    node.apply([Change::Service(0, Some(service))]);

    for (replicas, expected) in [(&[at("10.0.0.9:80")][..], "10.0.0.9:80"), (&[], "10.42.1.2:8080")] {
        node.rules.set_replicas(replicas);
        node.apply([]);
        let outcome = node.send("", NODES[0], "tcp", "10.0.0.9:80", 0);
        assert!(matches!(outcome, Outcome::Delivered { to, .. } if to == at(expected)), "{outcome:?}");
    }
}

#[test]
fn others_serve_the_api_and_dns_while_the_agent_is_away() {
    let mut node = TestNode::new();
    let only = |address| {
        let rule = PolicyRule { peers: vec![[ip(address); 2]], ports: Vec::new() };
        Some(PodPolicy { ingress: None, egress: Some(vec![rule]) })
    };
    node.rules.set_name_servers(vec![at("10.42.1.1:1053")], &node.stored.cluster.borrow());
    let api = Change::Service(2, Some(simple_service(Protocol::Tcp, &["10.0.0.9"])));
    node.apply([api, Change::Policy(0, only("10.96.0.1")), Change::Policy(1, only("10.96.0.10"))]);

    let to = |to, is_masqueraded| Outcome::Delivered { to: at(to), is_masqueraded };
    let api = "10.96.0.1:443";
    let dns = "10.96.0.10:53";
    assert_eq!(node.send("veth1", LOCAL_PODS[0], "tcp", api, 0), to("10.42.0.1:4430", false));

    node.kernel.expire();
    for (link, from, protocol, frontend, outcome) in [
        ("veth1", LOCAL_PODS[0], "tcp", api, to("10.0.0.9:8080", true)),
        ("veth1", LOCAL_PODS[1], "udp", dns, to("10.42.1.1:1053", false)),
        ("veth1", LOCAL_PODS[1], "tcp", dns, to("10.42.1.1:1053", false)),
        ("", "10.42.0.1", "tcp", api, to("10.0.0.9:8080", true)),
        ("", "10.42.0.1", "udp", dns, to("10.42.1.1:1053", false)),
        // The Pods' network policies still apply while the agent is down.
        ("veth1", LOCAL_PODS[0], "udp", dns, Outcome::Dropped),
        ("veth1", LOCAL_PODS[1], "tcp", api, Outcome::Dropped),
        ("veth1", LOCAL_PODS[0], "tcp", "10.0.0.9:8080", Outcome::Dropped),
        ("eth0", "10.0.0.254", "tcp", api, Outcome::Dropped),
        // This node's DNS server answers queries that other nodes redirect to it, but serves no host outside the
        // cluster.
        ("eth0", "10.42.1.7", "udp", "10.42.0.1:1053", to("10.42.0.1:1053", false)),
        ("eth0", "10.0.0.254", "udp", "10.42.0.1:1053", Outcome::Dropped),
    ] {
        assert_eq!(node.send(link, from, protocol, frontend, 0), outcome, "{from} → {frontend}");
    }

    let mut name_server = simple_service(Protocol::Udp, &["10.42.1.2"]);
    name_server.ports[0].port = 53;
    node.apply([Change::Service(1, Some(name_server))]);
    assert_eq!(node.send("", "10.42.0.1", "udp", dns, 0), to("10.42.1.2:8080", false));
}
