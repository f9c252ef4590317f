//! Turns Services and host ports into *claims*. A claim names a [`Frontend`] that clients connect to, a [`Rank`] that
//! decides between colliding claims, and a [`Target`] that says where the connections go. A target is then compiled
//! into objects of the nftables table.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;
use quilt_api_types::network::{Endpoint, Protocol, Service};

use super::base::{BY_ADDRESS, BY_PORT, HAS_PORTS};
use super::protocol_name;
use super::table::{Object, any_of, push_chain};
use crate::layout::{Layout, parse_cidr};
use crate::stored::LocalPod;

/// The name prefix of the sets that remember an endpoint's clients, for session affinity.
pub(crate) const CLIENTS_PREFIX: &str = "clients_";

/// The address, protocol and port that a client connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frontend {
    /// `None` for every address of the host.
    pub(super) address: Option<Ipv4Addr>,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

impl fmt::Display for Frontend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = self.address {
            write!(formatter, "{address} . ")?;
        }
        write!(formatter, "{} . {}", protocol_name(self.protocol), self.port)
    }
}

/// The precedence of a claim. If several claims want the same frontend, the earliest variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Api,
    ClusterIp,
    Dns,
    HostPort,
    NodePort,
    LoadBalancer,
    ExternalIp,
    /// A host port on an address that the host may not have.
    OtherHostIp,
}

pub(super) type Claim = (Frontend, Rank, Target);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Target {
    /// The endpoints. An empty list refuses connections. `None` drops them: the traffic policy is `Local`, and only
    /// other nodes have endpoints.
    endpoints: Option<Vec<SocketAddrV4>>,
    outside: OutsideClients,
    /// The only clients that may connect. `None` admits all.
    sources: Option<Vec<Ipv4Net>>,
    /// For session affinity: the Service's cluster IP and port, and the seconds for which a client is remembered. All
    /// frontends of that Service port send a remembered client to the same endpoint.
    affinity: Option<(SocketAddrV4, u32)>,
    /// Whether the target applies only while the host has the address of the frontend.
    needs_local_address: bool,
}

/// The treatment of clients that are not on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum OutsideClients {
    #[default]
    Masquerade,
    KeepAddress,
    /// The clients keep their address, and go to these endpoints (`externalTrafficPolicy: Local`).
    Local(Option<Vec<SocketAddrV4>>),
}

impl Target {
    fn one(address: Ipv4Addr, port: u16) -> Self {
        Self { endpoints: Some(vec![SocketAddrV4::new(address, port)]), ..Self::default() }
    }

    pub(super) fn leads_to(&self, endpoint: SocketAddrV4) -> bool {
        let has = |endpoints: &Option<Vec<_>>| endpoints.as_ref().is_some_and(|all| all.contains(&endpoint));
        has(&self.endpoints) || matches!(&self.outside, OutsideClients::Local(local) if has(local))
    }

    pub(super) fn objects(&self, frontend: Frontend, layout: &Layout) -> Vec<Object> {
        let mut objects = Vec::new();
        let map = if frontend.address.is_some() { "services" } else { "ports" };
        self.push_entry(&mut objects, map, frontend, self.endpoints.as_deref());
        if let OutsideClients::Local(local) = &self.outside {
            self.push_entry(&mut objects, &format!("outside_{map}"), frontend, local.as_deref());
        }

        let snat = format!("snat_{map}");
        if self.outside != OutsideClients::Masquerade {
            objects.push(Object::entry(snat, frontend, "accept"));
        } else if !frontend.address.is_some_and(|address| layout.service_cidr.contains(&address)) {
            objects.push(Object::entry(snat, frontend, "goto replace_source"));
        }

        objects
    }

    fn push_entry(&self, objects: &mut Vec<Object>, map: &str, frontend: Frontend, endpoints: Option<&[SocketAddrV4]>) {
        let mut verdict = match (endpoints, self.affinity) {
            (None, _) => "drop".to_owned(),
            (Some([]), _) => "goto refuse".to_owned(),
            (Some(endpoints), None) => format!("goto {}", push_random(objects, map, frontend, endpoints)),
            (Some(endpoints), Some(affinity)) => {
                format!("goto {}", push_affinity(objects, frontend.protocol, affinity, endpoints))
            }
        };

        if let Some(sources) = &self.sources {
            let allow = (!sources.is_empty()).then(|| format!("ip saddr {} {verdict}", any_of(sources)));
            let rules = allow.into_iter().chain(["drop".to_owned()]).collect();
            verdict = format!("goto {}", push_chain(objects, "source_ranges", rules));
        }
        if self.needs_local_address {
            verdict =
                format!("jump {}", push_chain(objects, "if_local", vec![format!("fib daddr type local {verdict}")]));
        }

        objects.push(Object::entry(map, frontend, verdict));
    }
}

/// Adds the objects that send a frontend's connections to a random endpoint, and returns the name of their chain.
///
/// All frontends with the same number of endpoints share a chain, because `nft` slows down with the number of chains.
/// Each chain has its own map, because `nft` 1.0.6 cannot add a rule that uses such a map in a later transaction than
/// the one that created the map.
pub(super) fn push_random(
    objects: &mut Vec<Object>,
    map: &str,
    frontend: Frontend,
    endpoints: &[SocketAddrV4],
) -> String {
    let count = endpoints.len();
    let name = format!("{map}_with_{count}");
    let key = if frontend.address.is_some() { BY_ADDRESS } else { BY_PORT };
    let rule = format!("{HAS_PORTS} dnat ip to {key} . numgen random mod {count} map @{name}");
    objects.push(Object::set(&name, format!("typeof {key} . numgen random mod 1 : ip daddr . th dport")));
    objects.push(Object::chain(&name, vec![rule]));

    objects.extend(endpoints.iter().enumerate().map(|(index, endpoint)| {
        Object::entry(&name, format!("{frontend} . {index}"), format!("{} . {}", endpoint.ip(), endpoint.port()))
    }));
    name
}

/// Adds the objects for session affinity, and returns the name of their chain. Each endpoint has a set of its clients,
/// which is deleted with the endpoint.
fn push_affinity(
    objects: &mut Vec<Object>,
    protocol: Protocol,
    affinity: (SocketAddrV4, u32),
    endpoints: &[SocketAddrV4],
) -> String {
    let (service, secs) = affinity;
    let protocol = protocol_name(protocol);

    let mut known = Vec::new();
    let mut new = Vec::new();
    for (index, endpoint) in endpoints.iter().enumerate() {
        let set = format!("{CLIENTS_PREFIX}{protocol}_{service}_{endpoint}_{secs}").replace(':', "_");
        let send = format!("update @{set} {{ ip saddr }} meta l4proto {protocol} dnat to {endpoint}");
        known.push(format!("ip saddr @{set} {send}"));
        new.push(format!("numgen random mod {} 0 {send}", endpoints.len() - index));
        objects.push(Object::set(set, format!("type ipv4_addr; flags dynamic,timeout; timeout {secs}s")));
    }

    // A rule stops at `update` if its set is full, so the chain ends with a rule that has no set.
    let last = endpoints.last().map(|endpoint| format!("meta l4proto {protocol} dnat to {endpoint}"));
    push_chain(objects, "affinity", known.into_iter().chain(new).chain(last).collect())
}

/// Returns the claims for the Kubernetes API and DNS. The *agent*, the program that runs the node's Pods, serves both
/// at the address of the node's bridge.
pub(super) fn claims_of_agent(layout: &Layout) -> Vec<Claim> {
    let claim = |at: SocketAddrV4, protocol, rank, port| {
        let frontend = Frontend { address: Some(*at.ip()), protocol, port: at.port() };
        (frontend, rank, Target::one(layout.bridge_address(), port))
    };
    vec![
        claim(layout.api_address(), Protocol::Tcp, Rank::Api, layout.gateway_port),
        claim(layout.dns_address(), Protocol::Udp, Rank::Dns, layout.node.dns_port),
        claim(layout.dns_address(), Protocol::Tcp, Rank::Dns, layout.node.dns_port),
    ]
}

pub(super) fn claims_of_pod(pod: &LocalPod, layout: &Layout) -> Vec<Claim> {
    let claims = pod.host_ports.iter().map(|port| {
        let address = port.address.filter(|address| !address.is_unspecified());
        let needs_local_address =
            address.is_some_and(|address| address != layout.node.address && !address.is_loopback());
        let rank = if needs_local_address { Rank::OtherHostIp } else { Rank::HostPort };
        let target = Target {
            outside: OutsideClients::KeepAddress,
            needs_local_address,
            ..Target::one(pod.address, port.container_port)
        };
        (Frontend { address, protocol: port.protocol, port: port.host_port }, rank, target)
    });
    claims.collect()
}

pub(super) fn claims_of_service(service: &Service, layout: &Layout, zone: &str) -> Vec<Claim> {
    let Some(cluster_ip) = service.cluster_ip else { return Vec::new() };
    let ranges = &service.source_ranges;
    let sources = (!ranges.is_empty()).then(|| ranges.iter().filter_map(|range| parse_cidr(range)).collect::<Vec<_>>());

    let mut claims = Vec::new();
    for (index, port) in service.ports.iter().enumerate() {
        let all = select_hinted(service, index, &layout.node.name, zone)
            .unwrap_or_else(|| select_endpoints(service, index, |_| true));
        let is_here = |endpoint: &Endpoint| endpoint.node.as_ref() == Some(&layout.node.name);
        let local = Some(select_endpoints(service, index, is_here)).filter(|local| !local.is_empty() || all.is_empty());
        let affinity = service.affinity_secs.map(|secs| (SocketAddrV4::new(cluster_ip, port.port), secs.max(1)));

        let internal = Target {
            endpoints: if service.internal_local { local.clone() } else { Some(all.clone()) },
            affinity,
            ..Target::default()
        };
        let outside = if service.external_local { OutsideClients::Local(local) } else { OutsideClients::Masquerade };
        let external = Target { endpoints: Some(all), outside, affinity, ..Target::default() };
        let at = |address| Frontend { address: Some(address), protocol: port.protocol, port: port.port };

        claims.push((at(cluster_ip), Rank::ClusterIp, internal));
        for address in &service.load_balancer_ips {
            claims.push((at(*address), Rank::LoadBalancer, Target { sources: sources.clone(), ..external.clone() }));
        }
        claims.extend(service.external_ips.iter().map(|address| (at(*address), Rank::ExternalIp, external.clone())));
        if let Some(node_port) = port.node_port {
            claims.push((
                Frontend { address: None, protocol: port.protocol, port: node_port },
                Rank::NodePort,
                external,
            ));
        }
    }

    claims
}

/// Returns the endpoints whose topology hints name this node, or else its zone. Hints count only if all ready endpoints
/// have some.
fn select_hinted(service: &Service, index: usize, node: &str, zone: &str) -> Option<Vec<SocketAddrV4>> {
    let select = |hints: fn(&Endpoint) -> &[String], own: &str| {
        let has_port = |endpoint: &Endpoint| endpoint.ports.get(index).is_some_and(Option::is_some);
        let mut ready = service.endpoints.iter().filter(|endpoint| endpoint.ready && has_port(endpoint));
        let is_meant = |endpoint: &Endpoint| endpoint.ready && hints(endpoint).iter().any(|hint| hint == own);
        let is_complete = ready.all(|endpoint| !hints(endpoint).is_empty());
        is_complete.then(|| select_endpoints(service, index, is_meant)).filter(|endpoints| !endpoints.is_empty())
    };
    select(|endpoint| endpoint.for_nodes.as_slice(), node)
        .or_else(|| select(|endpoint| endpoint.for_zones.as_slice(), zone))
}

/// Returns the endpoints of the port at `index` that pass `accepts` and are ready or, if none is, those that are
/// terminating.
fn select_endpoints(service: &Service, index: usize, accepts: impl Fn(&Endpoint) -> bool) -> Vec<SocketAddrV4> {
    let select = |ready: bool| -> Vec<_> {
        let endpoints = service.endpoints.iter().filter(|endpoint| endpoint.ready == ready);
        endpoints
            .filter(|endpoint| accepts(endpoint))
            .filter_map(|endpoint| Some(SocketAddrV4::new(endpoint.address, (*endpoint.ports.get(index)?)?)))
            .collect()
    };

    let mut endpoints = select(true);
    if endpoints.is_empty() {
        endpoints = select(false);
    }

    endpoints.sort_unstable();
    endpoints.dedup();
    endpoints
}

#[cfg(test)]
mod tests {
    use quilt_api_types::network::ServicePort;

    use super::*;

    #[test]
    fn hints_choose_the_endpoints() {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        // Each case has the zone and node hints of two endpoints, and the endpoints that the node `here` in zone `a`
        // uses.
        for (hints, expected) in [
            ([("a", ""), ("b", "")], vec![1]),
            ([("b", ""), ("c", "")], vec![1, 2]),
            ([("a", ""), ("", "")], vec![1, 2]),
            ([("a", "there"), ("a", "here")], vec![2]),
            ([("a", "there"), ("b", "far")], vec![1]),
            ([("", "here"), ("", "")], vec![1, 2]),
        ] {
            let endpoints = hints.into_iter().zip(1..).map(|((zones, nodes), last)| Endpoint {
                address: Ipv4Addr::new(10, 42, 1, last),
                ports: vec![Some(80)],
                ready: true,
                node: None,
                hostname: None,
                for_zones: words(zones),
                for_nodes: words(nodes),
            });
            let service = Service {
                cluster_ip: Some(Ipv4Addr::new(10, 96, 0, 50)),
                ports: vec![ServicePort::default()],
                endpoints: endpoints.collect(),
                ..Service::default()
            };

            let claims = claims_of_service(&service, &Layout::example(), "a");
            let used: Vec<u8> = claims[0].2.endpoints.iter().flatten().map(|at| at.ip().octets()[3]).collect();
            assert_eq!(used, expected, "{hints:?}");
        }
    }
}
