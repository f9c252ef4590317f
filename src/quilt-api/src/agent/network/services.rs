//! [`Services`]: joins Kubernetes Services with their EndpointSlices, into the form in which nodes get them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::Ipv4Addr;

use quilt_api_types::network::{Endpoint, Service, ServicePort};
use quilt_kube_api::store::cidr::{Ipv4Block, routable};
use quilt_proto::Key;
use quilt_values::well_known::SERVICE_NAME;
use quilt_values::{field, names};
use serde_json::Value;

use super::journal::Journal;
use super::ports::{NamedPort, port, protocol};

/// The annotation that `spec.loadBalancerSourceRanges` has replaced.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// A Service with one of these labels is left to another proxy, so nodes get it without its ports and create no
/// forwarding rules for it. A headless Service (`clusterIP: None`) keeps its ports.
const OTHER_PROXY_LABELS: [&str; 2] = ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];
/// A source range that no client is in.
const NO_CLIENT: &str = "0.0.0.0/32";
/// The maximum of a Service's endpoints times its ports times its external IPs.
const TARGETS_MAX: usize = 100_000;
/// The maximum number of topology hints of an endpoint. Validation allows no more.
const HINTS_MAX: usize = 8;
const AFFINITY_SECS_DEFAULT: u32 = 10_800;
const AFFINITY_SECS_MAX: u32 = 86_400;

/// The Services of a cluster. The maps are keyed by the Service's `NAMESPACE/NAME`. The *journal* has the JSON text
/// that nodes get for each Service, and remembers its recent changes.
#[derive(Debug, Default)]
pub(super) struct Services {
    pub(super) journal: Journal,
    /// The Services, without their endpoints.
    specs: HashMap<String, Service>,
    slices: HashMap<String, BTreeMap<Key, Slice>>,
    service_of_slice: HashMap<Key, String>,
}

#[derive(Debug, PartialEq)]
struct Slice {
    ports: Vec<NamedPort>,
    /// The endpoints, with their field `ports` still empty.
    endpoints: Vec<Endpoint>,
}

impl Services {
    /// Stores or removes a Service. Returns whether the journal has changed.
    pub(super) fn put_service(&mut self, key: &Key, service: Option<&Value>) -> bool {
        let name = format!("{}/{}", key.parts().namespace, key.parts().name);
        match service {
            Some(service) => self.specs.insert(name.clone(), read_service(service)),
            None => self.specs.remove(&name),
        };
        self.render(&name)
    }

    /// Stores or removes an EndpointSlice. Returns whether the journal has changed.
    pub(super) fn put_slice(&mut self, key: Key, slice: Option<&Value>) -> bool {
        let service = slice.and_then(|slice| field::text(slice, &["metadata", "labels", SERVICE_NAME]));
        let now = service.map(|service| format!("{}/{service}", key.parts().namespace));
        let slice = slice.map(read_slice);

        // A Service is not rendered again for a change that nodes do not see, such as a Pod that is not ready.
        let known = now.as_ref().and_then(|name| self.slices.get(name)?.get(&key));
        if known.is_some() && known == slice.as_ref() {
            return false;
        }

        let before = self.service_of_slice.remove(&key);
        if let Some(name) = &before
            && let Some(slices) = self.slices.get_mut(name)
        {
            slices.remove(&key);
            if slices.is_empty() {
                self.slices.remove(name);
            }
        }

        if let Some((name, slice)) = now.as_ref().zip(slice) {
            self.slices.entry(name.clone()).or_default().insert(key.clone(), slice);
            self.service_of_slice.insert(key, name.clone());
        }

        // The slice may have moved from one Service to another. Then both are rendered.
        let mut is_changed = false;
        if let Some(name) = &before
            && before != now
        {
            is_changed |= self.render(name);
        }
        if let Some(name) = &now {
            is_changed |= self.render(name);
        }
        is_changed
    }

    /// Writes a Service with its endpoints into the journal. Returns whether that is a change.
    fn render(&mut self, name: &str) -> bool {
        let service = self.specs.get(name).map(|spec| {
            let slices = if spec.external_name.is_none() { self.slices.get(name) } else { None };
            let endpoints = endpoints(spec, slices.into_iter().flat_map(BTreeMap::values));
            limit_external_ips(name, Service { endpoints, ..spec.clone() })
        });
        self.journal.set(name, service)
    }
}

/// Limits the external IPs. Every node has a rule for each external IP, port and endpoint, so without a limit one
/// Service could fill a node's memory.
fn limit_external_ips(name: &str, mut service: Service) -> Service {
    let most = (TARGETS_MAX / service.ports.len().max(1) / service.endpoints.len().max(1)).max(1);
    if service.external_ips.len() > most {
        tracing::warn!(service = name, most, "a Service has too many external IPs: only the lowest get traffic");
        service.external_ips.truncate(most);
    }
    service
}

/// Returns the distinct endpoints of all EndpointSlices of a Service, each with its port for every port of the Service.
fn endpoints<'a>(service: &Service, slices: impl Iterator<Item = &'a Slice>) -> Vec<Endpoint> {
    let with_ports = slices.filter(|slice| !slice.endpoints.is_empty()).flat_map(|slice| {
        let numbers: HashMap<_, _> =
            slice.ports.iter().map(|port| ((&port.name, port.protocol), port.number)).collect();
        let find = |port: &ServicePort| numbers.get(&(&port.name, port.protocol)).copied();
        let ports: Vec<Option<u16>> = service.ports.iter().map(find).collect();
        slice.endpoints.iter().map(move |endpoint| Endpoint { ports: ports.clone(), ..endpoint.clone() })
    });

    let mut all: Vec<Endpoint> = with_ports.take(TARGETS_MAX / service.ports.len().max(1)).collect();
    // Duplicates are removed, and a ready endpoint is preferred: an endpoint can be in two slices for a while, and a
    // new Pod can have the address of a terminating one.
    fn identity(endpoint: &Endpoint) -> (Ipv4Addr, &[Option<u16>], &Option<String>) {
        (endpoint.address, &endpoint.ports, &endpoint.hostname)
    }

    all.sort_by(|one, two| (identity(one), !one.ready).cmp(&(identity(two), !two.ready)));
    all.dedup_by(|next, first| identity(next) == identity(first));
    all
}

fn read_slice(slice: &Value) -> Slice {
    let ports = field::items(slice, &["ports"]).iter().filter_map(|port| NamedPort::read(port, "port"));
    let is_ipv4 = field::text(slice, &["addressType"]) == Some("IPv4");
    let listed = if is_ipv4 { field::items(slice, &["endpoints"]) } else { &[] };
    Slice { ports: ports.collect(), endpoints: listed.iter().filter_map(read_endpoint).collect() }
}

fn read_endpoint(endpoint: &Value) -> Option<Endpoint> {
    let condition = |name| field::get(endpoint, &["conditions", name]).and_then(Value::as_bool);
    let ready = condition("ready").unwrap_or(true);
    let is_draining = condition("serving").unwrap_or(true) && condition("terminating").unwrap_or(false);
    let hostname = field::text(endpoint, &["hostname"]).filter(|name| names::dns1123_label(name).is_empty());
    let hints = |list: &str| -> Vec<String> {
        let hints = field::items(endpoint, &["hints", list]).iter().take(HINTS_MAX);
        hints.map(|hint| field::text_or_empty(hint, &["name"]).to_owned()).collect()
    };

    (ready || is_draining).then_some(Endpoint {
        // Any further addresses belong to the same endpoint.
        address: routable(field::items(endpoint, &["addresses"]).first()?.as_str()?)?,
        ports: Vec::new(),
        ready,
        node: field::text(endpoint, &["nodeName"]).map(str::to_owned),
        hostname: hostname.map(str::to_owned),
        for_zones: hints("forZones"),
        for_nodes: hints("forNodes"),
    })
}

fn read_service(service: &Value) -> Service {
    let spec = &service["spec"];
    let text = |field| field::text_or_empty(spec, &[field]);
    if text("type") == "ExternalName" {
        return Service { external_name: Some(text("externalName").to_owned()), ..Service::default() };
    }

    let read_port = |value: &Value| {
        let NamedPort { name, protocol, number } = NamedPort::read(value, "port")?;
        Some(ServicePort { name, protocol, port: number, node_port: port(value, "nodePort") })
    };

    let is_balanced = text("type") == "LoadBalancer";
    let external_local = text("externalTrafficPolicy") == "Local";
    let is_left_alone = text("clusterIP") != "None"
        && OTHER_PROXY_LABELS.iter().any(|label| field::get(service, &["metadata", "labels", label]).is_some());
    let ports = if is_left_alone { &[] } else { field::items(spec, &["ports"]) };
    let ports: Vec<ServicePort> = ports.iter().filter_map(read_port).collect();

    // With the `ipMode` `Proxy`, traffic has to pass the load balancer, so nodes get no rule for that address.
    let ingress = field::items(service, &["status", "loadBalancer", "ingress"]).iter();
    let ingress = ingress.filter(|entry| is_balanced && entry["ipMode"] != "Proxy" && is_granted(entry, &ports));
    let load_balancer_ips = routable_addresses(ingress.map(|entry| &entry["ip"]));

    let affinity_secs = field::int(spec, &["sessionAffinityConfig", "clientIP", "timeoutSeconds"])
        .and_then(|secs| u32::try_from(secs).ok())
        .map_or(AFFINITY_SECS_DEFAULT, |secs| secs.clamp(1, AFFINITY_SECS_MAX));

    Service {
        cluster_ip: routable(text("clusterIP")),
        external_name: None,
        external_ips: routable_addresses(field::items(spec, &["externalIPs"]).iter()),
        load_balancer_ips,
        source_ranges: if is_balanced { source_ranges(service) } else { Vec::new() },
        internal_local: text("internalTrafficPolicy") == "Local",
        external_local,
        health_check_node_port: if is_balanced && external_local && !is_left_alone {
            port(spec, "healthCheckNodePort")
        } else {
            None
        },
        affinity_secs: (text("sessionAffinity") == "ClientIP").then_some(affinity_secs),
        ports,
        endpoints: Vec::new(),
    }
}

/// Whether an address of a load balancer serves all `ports` of the Service. If the address's `entry` in the Service's
/// status lists ports, the address serves only those.
///
/// The address may belong to a node, where a port that was just added to the Service may be in use for something else.
/// So nodes get no rule for the address until the entry lists every port.
fn is_granted(entry: &Value, ports: &[ServicePort]) -> bool {
    let listed: HashSet<_> =
        field::items(entry, &["ports"]).iter().map(|it| (port(it, "port"), protocol(it))).collect();
    let is_listed = |own: &ServicePort| listed.contains(&(Some(own.port), Some(own.protocol)));
    listed.is_empty() || ports.iter().all(is_listed)
}

/// Returns the IPv4 addresses to which traffic may be sent, sorted and without duplicates. Special addresses, such as
/// loopback and link-local ones, are left out.
fn routable_addresses<'a>(values: impl Iterator<Item = &'a Value>) -> Vec<Ipv4Addr> {
    let mut addresses: Vec<Ipv4Addr> = values.filter_map(|value| routable(value.as_str()?)).collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

/// Returns the CIDRs of the allowed clients. A Service that has ranges, but no valid one for IPv4, admits no client
/// rather than all.
fn source_ranges(service: &Value) -> Vec<String> {
    let listed = field::items(service, &["spec", "loadBalancerSourceRanges"]);
    let mut given: Vec<&str> = listed.iter().filter_map(Value::as_str).collect();
    if given.is_empty() {
        let annotation = field::text_or_empty(service, &["metadata", "annotations", SOURCE_RANGES]);
        given.extend(annotation.split(',').filter(|range| !range.trim().is_empty()));
    }

    let valid: Vec<String> =
        given.iter().filter_map(|range| Some(Ipv4Block::parse_leniently(range)?.to_string())).collect();
    if valid.is_empty() && !given.is_empty() { vec![NO_CLIENT.to_owned()] } else { valid }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_ips_count_towards_the_limit_of_a_service() {
        for (ports, expected) in [(1, 1_000), (1_000, 100), (TARGETS_MAX + 1, 1)] {
            let external_ips = (0..1_000).map(Ipv4Addr::from_bits).collect();
            let service = Service { external_ips, ports: vec![ServicePort::default(); ports], ..Service::default() };
            assert_eq!(limit_external_ips("a/b", service).external_ips.len(), expected);
        }
    }
}
