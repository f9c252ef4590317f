//! The records of `cluster.local` and of the cluster's addresses, by version 1.1.0 of Kubernetes' DNS specification.

use std::net::Ipv4Addr;

use quilt_api_types::network::{ClusterNetwork, Endpoint, Protocol, Service, ServicePort};

use crate::layout::{Layout, parse_cidr};

/// The domain of every cluster.
pub const DOMAIN: &str = "cluster.local";
const SPECIFICATION: &str = "1.1.0";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Record {
    Address(Ipv4Addr),
    Alias(String),
    Pointer(String),
    Service { target: String, port: u16, address: Ipv4Addr },
    Text(&'static str),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// All records of a name that exists. There may be none.
    Found(Vec<Record>),
    Missing,
    /// The name is outside the cluster's zones.
    Foreign,
}

/// Finds the records of `name`, which is in lower case and has no trailing dot.
pub(super) fn look_up(network: &ClusterNetwork, name: &str) -> Lookup {
    let labels: Vec<&str> = name.split('.').collect();
    let mut records = match labels[..] {
        [d, c, b, a, "in-addr", "arpa"] => return look_up_address(network, [a, b, c, d].join(".").parse().ok()),
        [ref labels @ .., "cluster", "local"] => match look_up_in_domain(network, labels) {
            Some(records) => records,
            None => return Lookup::Missing,
        },
        _ => return Lookup::Foreign,
    };

    // An endpoint can be in several EndpointSlices.
    records.sort();
    records.dedup();
    Lookup::Found(records)
}

/// Returns the addresses that the cluster's DNS settings give to the static host name `name`, or else the address of
/// the node with that name.
pub(super) fn look_up_host(network: &ClusterNetwork, name: &str) -> Option<Vec<Record>> {
    match network.dns.as_ref().and_then(|dns| dns.hosts.get(name)) {
        Some(addresses) => Some(addresses.iter().copied().map(Record::Address).collect()),
        None => Some(vec![Record::Address(network.nodes.get(name)?.as_ref()?.address)]),
    }
}

fn look_up_in_domain(network: &ClusterNetwork, labels: &[&str]) -> Option<Vec<Record>> {
    match *labels {
        [] | ["svc" | "pod"] | [_, "pod"] => Some(Vec::new()),
        ["dns-version"] => Some(vec![Record::Text(SPECIFICATION)]),
        [address, _, "pod"] => Some(vec![Record::Address(address.replace('-', ".").parse().ok()?)]),
        [namespace, "svc"] => {
            let prefix = format!("{namespace}/");
            let (first, _) = network.services.range(prefix.clone()..).next()?;
            first.starts_with(&prefix).then(Vec::new)
        }
        [ref labels @ .., name, namespace, "svc"] => match network.services.get(&format!("{namespace}/{name}")) {
            Some(Some(service)) => look_up_in_service(service, &format!("{name}.{namespace}.svc.{DOMAIN}"), labels),
            // The name of the Service `kube-dns` resolves even without such a Service, because Helm charts give that
            // name to programs that need a name server, such as nginx.
            _ if labels.is_empty() && (namespace, name) == ("kube-system", "kube-dns") => {
                Some(vec![Record::Address(server_address(network)?)])
            }
            _ => None,
        },
        _ => None,
    }
}

/// The address at which Pods reach the name server.
pub(super) fn server_address(network: &ClusterNetwork) -> Option<Ipv4Addr> {
    parse_cidr(&network.service_cidr).map(Layout::dns_ip)
}

/// Finds the records at or below a Service. `domain` is the Service's full name, and `labels` precede it in the query.
fn look_up_in_service(service: &Service, domain: &str, labels: &[&str]) -> Option<Vec<Record>> {
    let address_of = |endpoint: &Endpoint| Record::Address(endpoint.address);
    let records = match (labels, &service.external_name, service.cluster_ip) {
        ([], Some(alias), _) => vec![Record::Alias(alias.trim_end_matches('.').to_owned())],
        (_, Some(_), _) => Vec::new(),
        ([], None, Some(address)) => [vec![Record::Address(address)], list_ports(service, domain, |_| true)].concat(),
        ([], None, None) => ready(service).map(address_of).chain(list_ports(service, domain, |_| true)).collect(),
        ([label], ..) if label.starts_with('_') => {
            return service.ports.iter().any(|port| protocol_label(port) == *label).then(Vec::new);
        }
        ([host], ..) => ready(service).filter(|endpoint| host_label(endpoint) == *host).map(address_of).collect(),
        ([name, protocol], ..) => list_ports(service, domain, |port| {
            !port.name.is_empty() && name.strip_prefix('_') == Some(&port.name) && protocol_label(port) == *protocol
        }),
        _ => Vec::new(),
    };

    (!records.is_empty()).then_some(records)
}

/// Returns the SRV records of the wanted ports. For a headless Service, they point to its endpoints.
fn list_ports(service: &Service, domain: &str, is_wanted: impl Fn(&ServicePort) -> bool) -> Vec<Record> {
    let mut records = Vec::new();
    for (index, port) in service.ports.iter().enumerate().filter(|(_, port)| is_wanted(port)) {
        match service.cluster_ip {
            Some(address) => records.push(Record::Service { target: domain.to_owned(), port: port.port, address }),
            None => records.extend(ready(service).filter_map(|endpoint| {
                let target = format!("{}.{domain}", host_label(endpoint));
                Some(Record::Service { target, port: (*endpoint.ports.get(index)?)?, address: endpoint.address })
            })),
        }
    }
    records
}

/// Finds the PTR records of an address. Names of Services and hostnames of endpoints take precedence over names derived
/// from the address.
fn look_up_address(network: &ClusterNetwork, address: Option<Ipv4Addr>) -> Lookup {
    let Some(address) = address else { return Lookup::Foreign };
    let mut names = Vec::new();
    let mut derived = Vec::new();
    for (key, service) in &network.services {
        let (Some(service), Some((namespace, name))) = (service, key.split_once('/')) else { continue };
        if service.cluster_ip == Some(address) {
            names.push(Record::Pointer(format!("{name}.{namespace}.svc.{DOMAIN}")));
        }
        for endpoint in ready(service).filter(|endpoint| endpoint.address == address) {
            let list = if endpoint.hostname.is_some() { &mut names } else { &mut derived };
            list.push(Record::Pointer(format!("{}.{name}.{namespace}.svc.{DOMAIN}", host_label(endpoint))));
        }
    }

    if !names.is_empty() {
        Lookup::Found(names)
    } else if !derived.is_empty() {
        Lookup::Found(derived)
    } else if parse_cidr(&network.pod_cidr).is_some_and(|pods| pods.contains(&address)) {
        Lookup::Missing
    } else {
        Lookup::Foreign
    }
}

fn ready(service: &Service) -> impl Iterator<Item = &Endpoint> {
    service.endpoints.iter().filter(|endpoint| endpoint.ready)
}

fn host_label(endpoint: &Endpoint) -> String {
    endpoint.hostname.clone().unwrap_or_else(|| endpoint.address.to_string().replace('.', "-"))
}

const fn protocol_label(port: &ServicePort) -> &'static str {
    match port.protocol {
        Protocol::Tcp => "_tcp",
        Protocol::Udp => "_udp",
        Protocol::Sctp => "_sctp",
    }
}
