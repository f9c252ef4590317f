//! [`Policy`]: parses a Kubernetes NetworkPolicy, and *resolves* its rules into ranges of addresses and ports.
//!
//! Earlier quiltd releases have stored policies without validating them. A part that is invalid allows nothing.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use quilt_api_types::network::{PolicyRule, PortRange, Protocol};
use quilt_kube_api::store::cidr::{Ipv4Block, routable};
use quilt_values::label_selector::LabelSelector;
use quilt_values::summary::share;
use quilt_values::{field, phase};
use serde_json::Value;

use super::ports::{NamedPort, port, protocol};

/// The namespace and the label by which policies name the Pods of the cluster's DNS.
pub(super) const DNS_NAMESPACE: &str = "kube-system";
const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");

/// The maximum number of address and port ranges in a Pod's rules for one direction (ingress or egress). The number
/// grows with the rules times the Pods, so without a limit small objects could fill the memory of a replica.
pub(super) const RANGES_MAX: usize = 20_000;

/// The first and the last address.
type Range = [Ipv4Addr; 2];
const EVERYWHERE: Range = [Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Labels(Arc<quilt_values::labels::Labels>);

impl Labels {
    pub(super) fn read(object: &Value) -> Self {
        let labels = field::map(object, &["metadata", "labels"]).into_iter().flatten();
        Self(Arc::new(
            labels.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned())).collect(),
        ))
    }

    fn satisfy(&self, selector: &LabelSelector) -> bool {
        selector.matches_labels(&self.0)
    }
}

/// The fields of a Pod that policies need.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Pod {
    pub(super) uid: String,
    pub(super) node: String,
    /// Whether the Pod uses the network of its node. Policies neither restrict such a Pod nor select it as a peer.
    host_network: bool,
    address: Option<Ipv4Addr>,
    labels: Labels,
    /// The named ports, sorted by name and protocol.
    ports: Arc<[NamedPort]>,
}

impl Pod {
    /// Reads a Pod. `None` if it has no node, or has ended: another Pod may have its address by now.
    pub(super) fn read(pod: &Value) -> Option<Self> {
        let node = field::text(pod, &["spec", "nodeName"]).filter(|node| !node.is_empty())?;
        if phase::terminal(field::text_or_empty(pod, &["status", "phase"])).is_some() {
            return None;
        }

        let sidecars = field::items(pod, &["spec", "initContainers"]).iter();
        let sidecars = sidecars.filter(|container| container["restartPolicy"] == "Always");
        let containers = field::items(pod, &["spec", "containers"]).iter().chain(sidecars);
        let ports = containers.flat_map(|container| field::items(container, &["ports"]));
        let ports = ports.filter_map(|port| NamedPort::read(port, "containerPort"));
        let mut ports: Vec<NamedPort> = ports.filter(|port| !port.name.is_empty()).collect();
        ports.sort_by(|one, other| (&one.name, one.protocol).cmp(&(&other.name, other.protocol)));

        let host_network = field::flag(pod, &["spec", "hostNetwork"]);
        let further = field::items(pod, &["status", "podIPs"]).iter().map(|entry| &entry["ip"]);
        let mut addresses = [&pod["status"]["podIP"]].into_iter().chain(further);

        Some(Self {
            uid: field::text_or_empty(pod, &["metadata", "uid"]).to_owned(),
            node: node.to_owned(),
            host_network,
            address: if host_network { None } else { addresses.find_map(|address| routable(address.as_str()?)) },
            labels: Labels::read(pod),
            ports: ports.into(),
        })
    }

    /// Shares the memory of `other` for the labels and ports that are equal in both.
    pub(super) fn share(&mut self, other: &Self) {
        share(&mut self.labels, &other.labels);
        share(&mut self.ports, &other.ports);
    }

    /// Returns a stand-in for the usual CoreDNS Pod at this address. No such Pod is needed, because each node's agent
    /// answers DNS queries itself, but policies that allow DNS select that Pod.
    pub(super) fn dns(address: Option<Ipv4Addr>) -> Self {
        let ports = [("dns", Protocol::Udp), ("dns-tcp", Protocol::Tcp)];
        Self {
            address,
            labels: Labels(Arc::new([(DNS_LABEL.0.to_owned(), DNS_LABEL.1.to_owned())].into_iter().collect())),
            ports: ports.map(|(name, protocol)| NamedPort { name: name.to_owned(), protocol, number: 53 }).into(),
            ..Self::default()
        }
    }
}

/// The labels and the Pods of a namespace.
#[derive(Debug, Default)]
pub(super) struct Namespace {
    pub(super) labels: Labels,
    pub(super) pods: BTreeMap<String, Pod>,
}

/// The Pods and addresses that rules can select as peers.
pub(super) struct Candidates<'a> {
    pub(super) namespaces: &'a BTreeMap<String, Namespace>,
    pub(super) dns: &'a Pod,
    pub(super) pod_cidr: Option<Ipv4Block>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Policy {
    namespace: String,
    pods: LabelSelector,
    /// `None` if the policy says nothing about that direction.
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

#[derive(Debug, PartialEq)]
struct Rule {
    blocks: Vec<Range>,
    selectors: Vec<PeerSelector>,
    ports: Ports,
}

#[derive(Debug, PartialEq)]
struct PeerSelector {
    /// `None` for the namespace of the policy.
    namespaces: Option<LabelSelector>,
    pods: LabelSelector,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Ports {
    all: bool,
    numbered: Vec<PortRange>,
    /// The named ports, which are looked up in the Pod that receives the connection.
    named: Vec<(String, Protocol)>,
}

/// A policy with the addresses of its peers.
#[derive(Debug)]
pub(super) struct Resolved {
    ingress: Option<Vec<(Vec<Range>, Ports)>>,
    egress: Option<Vec<PolicyRule>>,
}

impl Resolved {
    pub(super) fn ingress_rules_for(&self, pod: &Pod) -> Option<impl Iterator<Item = PolicyRule>> {
        Some(self.ingress.as_ref()?.iter().filter_map(|(peers, ports)| {
            let ranges = ports.numbered.iter().copied().chain(ports.resolve_named(pod)).collect();
            ports.allow(peers.clone(), ranges)
        }))
    }

    pub(super) fn egress(&self) -> Option<impl Iterator<Item = PolicyRule>> {
        Some(self.egress.as_ref()?.iter().cloned())
    }

    /// Returns the number of address ranges.
    pub(super) fn size(&self) -> usize {
        let ingress = self.ingress.iter().flatten().map(|(peers, _)| peers.len());
        ingress.chain(self.egress.iter().flatten().map(|rule| rule.peers.len())).sum()
    }
}

/// Takes the first rules, until they have about `left` ranges, and subtracts those from `left`. The result allows a
/// subset of what all rules would allow.
pub(super) fn first_rules(mut rules: impl Iterator<Item = PolicyRule>, left: &mut usize) -> Vec<PolicyRule> {
    let mut first = Vec::new();
    while *left > 0
        && let Some(mut rule) = rules.next()
    {
        rule.peers.truncate(*left);
        rule.ports.truncate(*left);
        *left = left.saturating_sub(rule.peers.len() + rule.ports.len());
        first.push(rule);
    }
    first
}

impl Policy {
    pub(super) fn read(namespace: &str, policy: &Value) -> Self {
        let spec = &policy["spec"];
        let direction = |name: &str, rules: &str, peers: &str| {
            let rules = field::items(spec, &[rules]).iter().map(|rule| Rule::read(rule, peers));
            field::items(spec, &["policyTypes"]).iter().any(|listed| listed == name).then(|| rules.collect())
        };
        Self {
            namespace: namespace.to_owned(),
            pods: selector(spec, "podSelector").unwrap_or_default(),
            ingress: direction("Ingress", "ingress", "from"),
            egress: direction("Egress", "egress", "to"),
        }
    }

    /// Whether the policy restricts this Pod, which must be of its namespace.
    pub(super) fn applies_to(&self, pod: &Pod) -> bool {
        !pod.host_network && pod.labels.satisfy(&self.pods)
    }

    /// Whether [`Policy::resolve`] may depend on a Pod of this namespace.
    pub(super) fn depends_on(&self, namespace: &str, labels: &Labels, pod: &Pod) -> bool {
        let mut selectors = self.ingress.iter().chain(&self.egress).flatten().flat_map(|rule| &rule.selectors);
        let is_selected = |peer: &PeerSelector| self.covers(peer, namespace, labels) && pod.labels.satisfy(&peer.pods);
        let has_named_port = |rule: &Rule| rule.ports.resolve_named(pod).next().is_some();
        pod.address.is_some() && (selectors.any(is_selected) || self.egress.iter().flatten().any(has_named_port))
    }

    fn covers(&self, peer: &PeerSelector, namespace: &str, labels: &Labels) -> bool {
        peer.namespaces.as_ref().map_or(namespace == self.namespace, |selector| labels.satisfy(selector))
    }

    pub(super) fn resolve(&self, candidates: &Candidates<'_>) -> Resolved {
        let mut left = RANGES_MAX;
        let ingress = |rule: &Rule| {
            if left == 0 {
                return None;
            }
            let peers = self.peers(rule, candidates, None);
            left = left.saturating_sub(peers.len());
            Some((peers, rule.ports.clone()))
        };

        let egress = |rules: &Vec<Rule>| {
            let mut left = RANGES_MAX;
            first_rules(rules.iter().flat_map(|rule| self.egress_rules(rule, candidates)), &mut left)
        };

        Resolved {
            ingress: self.ingress.as_ref().map(|rules| rules.iter().map_while(ingress).collect()),
            egress: self.egress.as_ref().map(egress),
        }
    }

    /// Returns the addresses of a rule's peers. `dns` is the stand-in for CoreDNS, if the rule can select it.
    fn peers(&self, rule: &Rule, candidates: &Candidates<'_>, dns: Option<&Pod>) -> Vec<Range> {
        let mut ranges = rule.blocks.clone();
        for (name, namespace) in candidates.namespaces {
            let selectors: Vec<_> =
                rule.selectors.iter().filter(|peer| self.covers(peer, name, &namespace.labels)).collect();
            if !selectors.is_empty() {
                let dns_here = if name == DNS_NAMESPACE { dns } else { None };
                let pods = namespace.pods.values().chain(dns_here);
                let selected = pods.filter(|pod| selectors.iter().any(|peer| pod.labels.satisfy(&peer.pods)));
                ranges.extend(selected.filter_map(|pod| Some([pod.address?; 2])));
            }
        }

        // A real CoreDNS Pod would have an address in the Pod CIDR, so a rule that allows all of that allows DNS.
        if let Some((address, pods)) = dns.and_then(|dns| dns.address).zip(candidates.pod_cidr)
            && includes(&rule.blocks, block_range(pods))
        {
            ranges.push([address; 2]);
        }
        merge(ranges)
    }

    /// Resolves an egress rule into one rule for the numbered ports, and one for each number that a named port has
    /// among the peers.
    fn egress_rules(&self, rule: &Rule, candidates: &Candidates<'_>) -> Vec<PolicyRule> {
        let peers = self.peers(rule, candidates, Some(candidates.dns));
        let mut by_port = BTreeMap::<PortRange, Vec<Range>>::new();

        if !rule.ports.named.is_empty() {
            let pods = candidates.namespaces.values().flat_map(|namespace| namespace.pods.values());
            for pod in pods.chain([candidates.dns]) {
                if let Some(address) = pod.address.filter(|address| includes(&peers, [*address; 2])) {
                    for port in rule.ports.resolve_named(pod) {
                        by_port.entry(port).or_default().push([address; 2]);
                    }
                }
            }
        }

        let named = by_port.into_iter().map(|(port, peers)| PolicyRule { peers: merge(peers), ports: vec![port] });
        rule.ports.allow(peers, rule.ports.numbered.clone()).into_iter().chain(named).collect()
    }
}

impl Rule {
    /// Parses a rule whose peers are in `field`, which is `from` or `to`.
    fn read(rule: &Value, field: &str) -> Self {
        let peers = field::items(rule, &[field]);
        let mut blocks = if peers.is_empty() { vec![EVERYWHERE] } else { Vec::new() };
        let mut selectors = Vec::new();

        for peer in peers {
            match (field::get(peer, &["ipBlock"]), selector(peer, "namespaceSelector"), selector(peer, "podSelector")) {
                (Some(block), None, None) => blocks.extend(read_block(block).into_iter().flatten()),
                (Some(_), ..) | (None, None, None) => {}
                (None, namespaces, pods) => selectors.push(PeerSelector { namespaces, pods: pods.unwrap_or_default() }),
            }
        }
        Self { blocks: merge(blocks), selectors, ports: Ports::read(field::items(rule, &["ports"])) }
    }
}

impl Ports {
    fn read(listed: &[Value]) -> Self {
        let mut ports = Self { all: listed.is_empty(), ..Self::default() };
        for value in listed {
            let Some(protocol) = protocol(value) else { continue };
            let (first, last) = match (field::get(value, &["port"]), field::get(value, &["endPort"])) {
                (None, None) => (Some(0), Some(u16::MAX)),
                (Some(Value::String(name)), None) => {
                    ports.named.push((name.clone(), protocol));
                    continue;
                }
                (_, None) => (port(value, "port"), port(value, "port")),
                (_, Some(_)) => (port(value, "port"), port(value, "endPort")),
            };
            if let Some((first, last)) = first.zip(last)
                && first <= last
            {
                ports.numbered.push(PortRange { protocol, first, last });
            }
        }

        ports.named.sort_unstable();
        ports.named.dedup();
        ports
    }

    /// Returns the numbers that the named ports have in `pod`.
    fn resolve_named(&self, pod: &Pod) -> impl Iterator<Item = PortRange> {
        self.named.iter().filter_map(|(name, protocol)| {
            let number = NamedPort::find(&pod.ports, name, *protocol)?;
            Some(PortRange { protocol: *protocol, first: number, last: number })
        })
    }

    /// Builds a rule, or `None` if it would allow nothing. In particular, a rule whose ports do not exist must not
    /// become a rule for all ports.
    fn allow(&self, peers: Vec<Range>, mut ports: Vec<PortRange>) -> Option<PolicyRule> {
        ports.sort_unstable();
        ports.dedup_by(|next, kept| {
            let overlaps = next.protocol == kept.protocol && next.first <= kept.last;
            if overlaps {
                kept.last = kept.last.max(next.last);
            }
            overlaps
        });

        (!peers.is_empty() && (self.all || !ports.is_empty())).then_some(PolicyRule { peers, ports })
    }
}

/// Parses a label selector; `None` if it is absent. An invalid selector matches nothing.
fn selector(parent: &Value, field: &str) -> Option<LabelSelector> {
    let selector = field::get(parent, &[field])?;
    Some(LabelSelector::from_object(Some(selector)).unwrap_or_else(|_| LabelSelector::nothing()))
}

/// Returns the addresses of an `ipBlock` without its exceptions; `None` if it is invalid, or not for IPv4.
fn read_block(value: &Value) -> Option<Vec<Range>> {
    let read = |cidr: &Value| Ipv4Block::parse_leniently(cidr.as_str()?).map(block_range);
    let [first, last] = read(&value["cidr"])?;
    let exceptions: Vec<Range> = field::items(value, &["except"]).iter().map(read).collect::<Option<_>>()?;

    let mut ranges = Vec::new();
    let mut next = Some(first);
    for [from, to] in merge(exceptions) {
        let before = from.to_bits().checked_sub(1).map(Ipv4Addr::from_bits);
        if let Some((next, before)) = next.zip(before) {
            ranges.push([next, before.min(last)]);
        }
        next = to.to_bits().checked_add(1).map(|after| Ipv4Addr::from_bits(after).max(first));
    }
    if let Some(next) = next {
        ranges.push([next, last]);
    }

    ranges.retain(|[first, last]| first <= last);
    Some(ranges)
}

fn block_range(block: Ipv4Block) -> Range {
    [block.address(0), block.address(u32::MAX.checked_shr(block.prefix().into()).unwrap_or(0))]
}

/// Sorts ranges, and joins those that overlap or touch.
fn merge(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.sort_unstable();
    ranges.dedup_by(|[first, last], [_, end]| {
        let touches = first.to_bits() <= end.to_bits().saturating_add(1);
        if touches {
            *end = (*end).max(*last);
        }
        touches
    });
    ranges
}

/// Whether `ranges`, which must be merged, contain all of `range`. It is a binary search.
fn includes(ranges: &[Range], range: Range) -> bool {
    let [first, last] = range;
    ranges.get(ranges.partition_point(|[_, end]| *end < last)).is_some_and(|[start, _]| *start <= first)
}
