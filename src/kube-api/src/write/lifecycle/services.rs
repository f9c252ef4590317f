//! Services: cluster IPs, node ports and load balancer addresses are allocated and released in the transaction that
//! writes the Service. An allocated one has a record, so a transaction that allocates it requires that there is none.
//! A cluster IP also has an IPAddress, which users can see and delete.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use quilt_objects::rules::system_objects::{addresses, dns_address};
use quilt_proto::{Compare, Key, KeyPrefix, Op};
use quilt_raft::Feature;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::INTERNAL_GROUP;
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::{Value, json};

use super::{AllocationContext, Claims};
use crate::access::authn::secret::fresh_id;
use crate::http::problem::Problem;
use crate::store::cidr::Ipv4Block;
use crate::store::{agent_networks, list, put, put_record, record};

const RESOURCE: Resource<'_> = Resource { group: "", plural: "services", kind: "Service" };
/// As in upstream.
const NODE_PORTS: std::ops::RangeInclusive<u32> = 30000..=32767;
/// Random candidates before the pool is searched in order.
const RANDOM_CANDIDATES: usize = 32;
/// As in upstream, the first addresses of a large range are only allocated to Services that ask for them.
const STATIC_BAND: u32 = 256;

const PORT_TAKEN: &str = "provided port is already allocated";

const CLUSTER_IPS: &str = "serviceips";
/// The pool of load-balancer addresses.
const BALANCERS: &str = "loadbalancerips";

/// An allocated address or port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    pool: &'static str,
    name: String,
    field: String,
}

impl Claim {
    /// Whether both claim the same address or port.
    fn is_same(&self, other: &Self) -> bool {
        self.pool == other.pool && self.name == other.name
    }
}

/// See [`super::Lifecycle::allocate`].
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    let held = old.map(claims).unwrap_or_default();
    let mut claims_out = Claims::default();
    let owner = new.as_deref().or(old).map_or(Value::Null, |service| {
        json!({
            "namespace": field::text_or_empty(service, &["metadata", "namespace"]),
            "name": field::text_or_empty(service, &["metadata", "name"]),
        })
    });
    let wanted = match new {
        Some(service) => {
            claims_out.compares.extend(fill_cluster_ip(context, &held, service)?);
            fill(context, &held, service)?;
            claims(service)
        }
        None => BTreeSet::new(),
    };
    for claim in wanted.iter().filter(|claim| !held.iter().any(|own| own.is_same(claim))) {
        let key = key(context, claim.pool, &claim.name)?;
        if claim.pool == BALANCERS && !is_free_balancer(context, &claim.name)? {
            continue;
        }
        claims_out.compares.push(Compare::absent(&key));
        claims_out.ops.push(put_record(&key, &owner));
        if let Some(key) = address_key(context, claim.pool, &claim.name) {
            let now = Timestamp(context.now_ms).rfc3339();
            let own = json!({"name": claim.name, "uid": fresh_id(), "creationTimestamp": now});
            claims_out.compares.push(Compare::absent(&key));
            claims_out.ops.push(put(&key, &addresses::ip_address(&own, &owner)));
        }
    }
    for claim in held.iter().filter(|claim| !wanted.iter().any(|kept| kept.is_same(claim))) {
        let key = key(context, claim.pool, &claim.name)?;
        if claim.pool == BALANCERS && record(context.view, &key)?.is_none_or(|(holder, _)| holder != owner) {
            continue;
        }
        claims_out.ops.push(Op::delete(&key));
        claims_out.ops.extend(address_key(context, claim.pool, &claim.name).as_ref().map(Op::delete));
    }
    Ok(claims_out)
}

/// Whether a load-balancer address is in our pool and free. Other controllers write their own addresses, and may give
/// several Services the same one.
fn is_free_balancer(context: &AllocationContext<'_>, address: &str) -> Result<bool, Problem> {
    let pool = network(&context.cluster.load_balancer_cidr)?;
    let ours = address.parse::<Ipv4Addr>().is_ok_and(|ip| pool.contains(ip));
    Ok(ours && context.view.get(&key(context, BALANCERS, address)?)?.is_none())
}

fn key(context: &AllocationContext<'_>, pool: &str, name: &str) -> Result<Key, Problem> {
    Key::new(&context.cluster.id, INTERNAL_GROUP, pool, "", name).map_err(|error| Problem::internal(&error.to_string()))
}

/// Everything that is allocated to a Service, without duplicates: ports with different protocols may share a node port.
fn claims(service: &Value) -> BTreeSet<Claim> {
    let mut out = BTreeSet::new();
    let mut add = |pool, name: String, field: String| {
        let claim = Claim { pool, name, field };
        if !out.iter().any(|other: &Claim| other.is_same(&claim)) {
            out.insert(claim);
        }
    };
    for (index, ip) in field::items(service, &["spec", "clusterIPs"]).iter().filter_map(Value::as_str).enumerate() {
        if ip.parse::<Ipv4Addr>().is_ok() {
            add(CLUSTER_IPS, ip.into(), format!("spec.clusterIPs[{index}]"));
        }
    }
    for (index, port) in field::items(service, &["spec", "ports"]).iter().enumerate() {
        if let Some(port) = field::int(port, &["nodePort"]).filter(|port| *port > 0) {
            add("nodeports", port.to_string(), format!("spec.ports[{index}].nodePort"));
        }
    }
    if let Some(port) = field::int(service, &["spec", "healthCheckNodePort"]).filter(|port| *port > 0) {
        add("nodeports", port.to_string(), "spec.healthCheckNodePort".into());
    }
    if kind_of(service) == "LoadBalancer" {
        for ingress in field::items(service, &["status", "loadBalancer", "ingress"]) {
            if let Some(ip) = field::text(ingress, &["ip"]).filter(|ip| ip.parse::<Ipv4Addr>().is_ok()) {
                add(BALANCERS, ip.into(), "status.loadBalancer".into());
            }
        }
    }
    out
}

fn kind_of(service: &Value) -> &str {
    field::text(service, &["spec", "type"]).unwrap_or("ClusterIP")
}

/// Sets the cluster IP. If it is from a further range, returns the condition that this range is not deleted meanwhile.
fn fill_cluster_ip(
    context: &AllocationContext<'_>,
    held: &BTreeSet<Claim>,
    service: &mut Value,
) -> Result<Option<Compare>, Problem> {
    if kind_of(service) == "ExternalName" {
        return Ok(None);
    }
    let listed =
        field::items(service, &["spec", "clusterIPs"]).first().and_then(Value::as_str).filter(|ip| !ip.is_empty());
    let asked = listed.unwrap_or_else(|| field::text_or_empty(service, &["spec", "clusterIP"])).to_owned();
    // Only a Service that asks for the address of the cluster's DNS gets it.
    let dns = dns_address(&context.cluster.service_cidr).map(|address| (CLUSTER_IPS, address.to_string()));
    let taken: BTreeSet<_> = dns.into_iter().collect();
    let choose = |range: Ipv4Block| -> Result<Option<String>, Problem> {
        if !asked.is_empty() {
            let is_inside = asked.parse::<Ipv4Addr>().is_ok_and(|ip| range.contains(ip));
            let is_allowed = is_inside || asked == "None" || held.iter().any(|claim| claim.name == asked);
            return Ok(is_allowed.then(|| asked.clone()));
        }
        let low = if range.size() > 2 * STATIC_BAND { STATIC_BAND } else { 1 };
        let high = range.size().saturating_sub(2);
        if low > high {
            Ok(None)
        } else {
            pick(context, CLUSTER_IPS, &taken, low, high, |n| range.address(n).to_string())
        }
    };
    if let Some(ip) = choose(network(&context.cluster.service_cidr)?)? {
        set_cluster_ip(service, &ip);
        return Ok(None);
    }
    for (range, is_kept) in further_ranges(context)? {
        if let Some(ip) = choose(range)? {
            set_cluster_ip(service, &ip);
            return Ok(Some(is_kept));
        }
    }
    if asked.is_empty() {
        return Err(exhausted("failed to allocate a serviceIP: range is full"));
    }
    let why = format!(
        "failed to allocate IP {asked}: the provided IP ({asked}) is not in the valid range. The range of valid IPs is {}",
        context.cluster.service_cidr
    );
    Err(refuse(service, "spec.clusterIPs", &json!([asked]), &why))
}

/// The IPv4 ranges of the ServiceCIDRs that are not being deleted, each with the condition that it is unchanged.
fn further_ranges(context: &AllocationContext<'_>) -> Result<Vec<(Ipv4Block, Compare)>, Problem> {
    let (group, resource) = addresses::SERVICE_CIDRS;
    let prefix = KeyPrefix::resource(&context.cluster.id, group, resource).ok().filter(|_| has_addresses(context));
    let mut ranges = Vec::new();
    for object in list(context.view, prefix, |_| true)?.iter().filter(|object| !object.is_terminating()) {
        let cidrs = field::items(&object.value, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
        let cidrs = cidrs.filter(|cidr| *cidr != context.cluster.service_cidr);
        let range = cidrs.filter_map(|cidr| Ipv4Block::parse(cidr).ok()).take(1);
        ranges.extend(range.map(|range| (range, Compare::at(&object.key, object.revision))));
    }
    Ok(ranges)
}

fn has_addresses(context: &AllocationContext<'_>) -> bool {
    context.writer.store.replica.is_active(Feature::UpstreamObjects)
}

/// The key of the IPAddress, if the claim is a cluster IP.
fn address_key(context: &AllocationContext<'_>, pool: &str, name: &str) -> Option<Key> {
    let (group, resource) = addresses::IP_ADDRESSES;
    (pool == CLUSTER_IPS && has_addresses(context))
        .then(|| Key::new(&context.cluster.id, group, resource, "", name).ok())?
}

/// Whether a Service has it, or an IPAddress reserves it.
fn is_taken(context: &AllocationContext<'_>, pool: &str, name: &str) -> Result<bool, Problem> {
    let exists = |key: &Key| context.view.get(key).map(|record| record.is_some());
    Ok(exists(&key(context, pool, name)?)? || address_key(context, pool, name).as_ref().map_or(Ok(false), exists)?)
}

/// Sets the ports and the load balancer's address, and refuses what the Service asks for but cannot have.
fn fill(context: &AllocationContext<'_>, held: &BTreeSet<Claim>, service: &mut Value) -> Result<(), Problem> {
    let kind = kind_of(service).to_owned();
    let mut taken = BTreeSet::new();
    if kind == "NodePort" || kind == "LoadBalancer" {
        fill_ports(context, service, &kind, &mut taken)?;
    }
    // Another controller is responsible for a Service with a class.
    let is_ours = field::text_or_empty(service, &["spec", "loadBalancerClass"]).is_empty()
        && context.writer.store.api_only.is_none();
    let is_pending = field::items(service, &["status", "loadBalancer", "ingress"]).is_empty();
    if kind == "LoadBalancer" && is_ours && is_pending && !nodes_carry_load_balancers(context)? {
        let pool = network(&context.cluster.load_balancer_cidr)?;
        // If the pool is exhausted the address stays pending, as in a cloud: the Service works without it.
        if let Some(ip) =
            pick(context, BALANCERS, &taken, 1, pool.size().saturating_sub(2), |n| pool.address(n).to_string())?
        {
            field::set(service, &["status", "loadBalancer", "ingress"], json!([{"ip": ip, "ipMode": "VIP"}]));
        }
    }
    for claim in claims(service).into_iter().filter(|claim| claim.pool != BALANCERS) {
        let own = held.iter().any(|old| old.pool == claim.pool && old.name == claim.name);
        if !own && is_taken(context, claim.pool, &claim.name)? {
            return Err(match claim.name.parse::<i64>() {
                Ok(port) => refuse(service, &claim.field, &json!(port), PORT_TAKEN),
                Err(_) => {
                    let why = format!("failed to allocate IP {}: provided IP is already allocated", claim.name);
                    refuse(service, "spec.clusterIPs", &json!([claim.name]), &why)
                }
            });
        }
    }
    Ok(())
}

fn set_cluster_ip(service: &mut Value, ip: &str) {
    field::set(service, &["spec", "clusterIPs"], json!([ip]));
    field::set(service, &["spec", "clusterIP"], ip);
}

/// Whether a controller gives load balancers the addresses of nodes.
fn nodes_carry_load_balancers(context: &AllocationContext<'_>) -> Result<bool, Problem> {
    let store = &context.writer.store;
    Ok(store.replica.is_active(Feature::NodeLoadBalancers)
        && agent_networks::count(store, context.view, &context.cluster.id)?.0 > 0)
}

fn fill_ports(
    context: &AllocationContext<'_>,
    service: &mut Value,
    kind: &str,
    taken: &mut BTreeSet<(&'static str, String)>,
) -> Result<(), Problem> {
    let allocates = kind == "NodePort"
        || field::get(service, &["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool).unwrap_or(true);
    let first = *NODE_PORTS.start();
    let last = *NODE_PORTS.end();
    let fresh = |taken: &mut BTreeSet<(&'static str, String)>| -> Result<i64, Problem> {
        let port = pick(context, "nodeports", taken, 0, last - first, |n| (first + n).to_string())?
            .ok_or_else(|| exhausted("no node port is left"))?;
        taken.insert(("nodeports", port.clone()));
        port.parse::<i64>().map_err(|error| Problem::internal(&error.to_string()))
    };
    for (index, port) in field::items(service, &["spec", "ports"]).iter().enumerate() {
        let Some(given) = field::int(port, &["nodePort"]).filter(|given| *given != 0) else { continue };
        if !u32::try_from(given).is_ok_and(|given| NODE_PORTS.contains(&given)) {
            let why = format!("provided port is not in the valid range. The range of valid ports is {first}-{last}");
            return Err(refuse(service, &format!("spec.ports[{index}].nodePort"), &json!(given), &why));
        }
        taken.insert(("nodeports", given.to_string()));
    }
    if allocates {
        // Ports with the same number and different protocols, as for DNS, share a node port.
        let read = |port: &Value| {
            let protocol = field::text_or_empty(port, &["protocol"]).to_owned();
            (field::int(port, &["port"]), protocol, field::int(port, &["nodePort"]).unwrap_or(0))
        };
        let mut known: Vec<_> = field::items(service, &["spec", "ports"]).iter().map(read).collect();
        for (index, port) in field::items_mut(service, &["spec", "ports"]).iter_mut().enumerate() {
            let (number, protocol, own) = read(port);
            if own > 0 {
                continue;
            }
            let shared = known.iter().find(|(other, by, node)| *other == number && *by != protocol && *node > 0);
            let node_port = match shared {
                Some((.., node_port)) => *node_port,
                None => fresh(taken)?,
            };
            known[index].2 = node_port;
            field::set(port, &["nodePort"], node_port);
        }
    }
    let local = field::text_or_empty(service, &["spec", "externalTrafficPolicy"]) == "Local";
    if kind == "LoadBalancer" && local && field::int(service, &["spec", "healthCheckNodePort"]).unwrap_or(0) == 0 {
        let number = fresh(taken)?;
        field::set(service, &["spec", "healthCheckNodePort"], number);
    }
    Ok(())
}

/// A free address or port of a pool. Random candidates come first, so that concurrent requests rarely choose the same.
fn pick(
    context: &AllocationContext<'_>,
    pool: &'static str,
    taken: &BTreeSet<(&'static str, String)>,
    low: u32,
    high: u32,
    name: impl Fn(u32) -> String,
) -> Result<Option<String>, Problem> {
    let free = |n: u32| -> Result<Option<String>, Problem> {
        let name = name(n);
        let free = !taken.contains(&(pool, name.clone())) && !is_taken(context, pool, &name)?;
        Ok(free.then_some(name))
    };
    let span = u64::from(high.saturating_sub(low)) + 1;
    for _ in 0..RANDOM_CANDIDATES {
        let offset = u32::try_from(random()? % span).unwrap_or(0);
        if let Some(name) = free(low + offset)? {
            return Ok(Some(name));
        }
    }
    // Bounded, because a range can have a million addresses. It is all but full if none of so many is free.
    for n in (low..=high).take(65_536) {
        if let Some(name) = free(n)? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn random() -> Result<u64, Problem> {
    let mut bytes = [0; 8];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Problem::internal("the operating system provides no randomness"))?;
    Ok(u64::from_be_bytes(bytes))
}

fn exhausted(why: &str) -> Problem {
    Status::internal(why).into()
}

fn refuse(service: &Value, field: &str, value: &Value, why: &str) -> Problem {
    let name = field::text_or_empty(service, &["metadata", "name"]);
    let mut problem =
        Problem::from(Status::invalid(RESOURCE, name, &[FieldError::invalid(&Path::new(field), value, why)]));
    problem.is_not_free = true;
    problem
}

fn network(cidr: &str) -> Result<Ipv4Block, Problem> {
    Ipv4Block::parse(cidr)
        .map_err(|error| Problem::internal(&format!("the address range {cidr} of the cluster: {error}")))
}
