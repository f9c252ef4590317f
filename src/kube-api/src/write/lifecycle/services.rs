//! Allocates and releases the cluster IPs, node ports and load balancer addresses of a Service, in the transaction that
//! writes it.
//!
//! Each of these three is allocated from its own *pool*, a range of addresses or ports. Every allocated address or port
//! has an internal record, and the transaction that allocates it requires that the record is absent. A cluster IP also
//! has an IPAddress object, which users can see and delete.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use quilt_objects::rules::system_objects::{addresses, dns_address};
use quilt_proto::{Compare, Key, KeyPrefix, Op};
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
/// The range of node ports, which is upstream's default.
const NODE_PORTS: std::ops::RangeInclusive<u32> = 30000..=32767;
/// How many random candidates are tried before a pool is searched in order.
const RANDOM_CANDIDATES: usize = 32;
/// As in upstream, the first addresses of a large range are only allocated to Services that ask for them.
const STATIC_BAND: u32 = 256;

const PORT_TAKEN: &str = "provided port is already allocated";

/// The pool of cluster IPs.
const CLUSTER_IPS: &str = "serviceips";
/// The pool of load-balancer addresses.
const BALANCERS: &str = "loadbalancerips";

/// An allocated address or port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    /// The resource name of the pool's records.
    pool: &'static str,
    /// The address or the port number.
    name: String,
    /// The path of the field that holds it, for error messages.
    field: String,
}

impl Claim {
    /// Whether both claim the same address or port.
    fn is_same(&self, other: &Self) -> bool {
        self.pool == other.pool && self.name == other.name
    }
}

/// Fills in the addresses and ports that `new` lacks. Returns what the transaction needs to allocate the new ones and
/// to release those that only `old` has.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    let held = old.map(list_claims).unwrap_or_default();
    let mut claims = Claims::default();

    let owner = new.as_deref().or(old).map_or(Value::Null, |service| {
        json!({
            "namespace": field::text_or_empty(service, &["metadata", "namespace"]),
            "name": field::text_or_empty(service, &["metadata", "name"]),
        })
    });

    let wanted = match new {
        Some(service) => {
            if let Some(range_is_unchanged) = fill_cluster_ip(context, &held, service)? {
                claims.compares.push(range_is_unchanged);
            }
            fill_ports_and_balancer(context, &held, service)?;
            list_claims(service)
        }
        None => BTreeSet::new(),
    };

    for claim in wanted.iter().filter(|claim| !held.iter().any(|own| own.is_same(claim))) {
        let key = key(context, claim.pool, &claim.name)?;
        if claim.pool == BALANCERS && !is_free_balancer(context, &claim.name)? {
            continue;
        }

        claims.compares.push(Compare::absent(&key));
        claims.ops.push(put_record(&key, &owner));
        if let Some(key) = address_key(context, claim.pool, &claim.name) {
            let now = Timestamp(context.now_ms).rfc3339();
            let metadata = json!({"name": claim.name, "uid": fresh_id(), "creationTimestamp": now});
            claims.compares.push(Compare::absent(&key));
            claims.ops.push(put(&key, &addresses::ip_address(&metadata, &owner)));
        }
    }

    for claim in held.iter().filter(|claim| !wanted.iter().any(|kept| kept.is_same(claim))) {
        let key = key(context, claim.pool, &claim.name)?;
        if claim.pool == BALANCERS && record(context.view, &key)?.is_none_or(|(holder, _)| holder != owner) {
            continue;
        }
        claims.ops.push(Op::delete(&key));
        if let Some(key) = address_key(context, claim.pool, &claim.name) {
            claims.ops.push(Op::delete(&key));
        }
    }

    Ok(claims)
}

/// Whether a load balancer address is in the cluster's own pool and is free. Only such an address gets a record,
/// because other controllers write their own addresses, and may give several Services the same one.
fn is_free_balancer(context: &AllocationContext<'_>, address: &str) -> Result<bool, Problem> {
    let pool = parse_range(&context.cluster.load_balancer_cidr)?;
    let ours = address.parse::<Ipv4Addr>().is_ok_and(|ip| pool.contains(ip));
    Ok(ours && context.view.get(&key(context, BALANCERS, address)?)?.is_none())
}

fn key(context: &AllocationContext<'_>, pool: &str, name: &str) -> Result<Key, Problem> {
    Key::new(&context.cluster.id, INTERNAL_GROUP, pool, "", name).map_err(|error| Problem::internal(&error.to_string()))
}

/// Returns all addresses and ports of a Service, without duplicates: ports with different protocols may share a node
/// port.
fn list_claims(service: &Value) -> BTreeSet<Claim> {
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

    if service_type(service) == "LoadBalancer" {
        for ingress in field::items(service, &["status", "loadBalancer", "ingress"]) {
            if let Some(ip) = field::text(ingress, &["ip"]).filter(|ip| ip.parse::<Ipv4Addr>().is_ok()) {
                add(BALANCERS, ip.into(), "status.loadBalancer".into());
            }
        }
    }

    out
}

fn service_type(service: &Value) -> &str {
    field::text(service, &["spec", "type"]).unwrap_or("ClusterIP")
}

/// Sets the cluster IP. If it comes from an additional ServiceCIDR, returns the precondition that this ServiceCIDR is
/// unchanged.
fn fill_cluster_ip(
    context: &AllocationContext<'_>,
    held: &BTreeSet<Claim>,
    service: &mut Value,
) -> Result<Option<Compare>, Problem> {
    if service_type(service) == "ExternalName" {
        return Ok(None);
    }

    let listed =
        field::items(service, &["spec", "clusterIPs"]).first().and_then(Value::as_str).filter(|ip| !ip.is_empty());
    let asked = listed.unwrap_or_else(|| field::text_or_empty(service, &["spec", "clusterIP"])).to_owned();

    // Treat the address of the cluster's DNS as taken, so that only a Service that asks for it gets it.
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
            pick_free(context, CLUSTER_IPS, &taken, low, high, |n| range.address(n).to_string())
        }
    };

    if let Some(ip) = choose(parse_range(&context.cluster.service_cidr)?)? {
        set_cluster_ip(service, &ip);
        return Ok(None);
    }

    for (range, is_unchanged) in list_additional_ranges(context)? {
        if let Some(ip) = choose(range)? {
            set_cluster_ip(service, &ip);
            return Ok(Some(is_unchanged));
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

/// Returns the IPv4 ranges of the additional ServiceCIDRs that are not being deleted, each with the precondition that
/// it is unchanged.
fn list_additional_ranges(context: &AllocationContext<'_>) -> Result<Vec<(Ipv4Block, Compare)>, Problem> {
    let (group, resource) = addresses::SERVICE_CIDRS;
    let prefix = KeyPrefix::resource(&context.cluster.id, group, resource).ok();

    let mut ranges = Vec::new();
    for object in list(context.view, prefix, |_| true)?.iter().filter(|object| !object.is_terminating()) {
        let cidrs = field::items(&object.value, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
        let mut cidrs = cidrs.filter(|cidr| *cidr != context.cluster.service_cidr);
        if let Some(range) = cidrs.find_map(|cidr| Ipv4Block::parse(cidr).ok()) {
            ranges.push((range, Compare::at(&object.key, object.revision)));
        }
    }
    Ok(ranges)
}

/// Returns the key of the IPAddress object, if the claim is a cluster IP.
fn address_key(context: &AllocationContext<'_>, pool: &str, name: &str) -> Option<Key> {
    if pool != CLUSTER_IPS {
        return None;
    }

    let (group, resource) = addresses::IP_ADDRESSES;
    Key::new(&context.cluster.id, group, resource, "", name).ok()
}

/// Whether a Service holds the address or port, or an IPAddress object reserves it.
fn is_taken(context: &AllocationContext<'_>, pool: &str, name: &str) -> Result<bool, Problem> {
    if context.view.get(&key(context, pool, name)?)?.is_some() {
        return Ok(true);
    }

    let Some(address_key) = address_key(context, pool, name) else { return Ok(false) };
    Ok(context.view.get(&address_key)?.is_some())
}

/// Sets the node ports and the load balancer's address, and refuses an address or port that the Service asks for but
/// that is taken.
fn fill_ports_and_balancer(
    context: &AllocationContext<'_>,
    held: &BTreeSet<Claim>,
    service: &mut Value,
) -> Result<(), Problem> {
    let kind = service_type(service).to_owned();
    let mut taken = BTreeSet::new();
    if kind == "NodePort" || kind == "LoadBalancer" {
        fill_node_ports(context, service, &kind, &mut taken)?;
    }

    // Another controller is responsible for a Service with a `loadBalancerClass`.
    let is_ours = field::text_or_empty(service, &["spec", "loadBalancerClass"]).is_empty()
        && context.writer.store.api_only.is_none();
    let is_pending = field::items(service, &["status", "loadBalancer", "ingress"]).is_empty();
    if kind == "LoadBalancer" && is_ours && is_pending && !nodes_carry_load_balancers(context)? {
        let pool = parse_range(&context.cluster.load_balancer_cidr)?;
        // If the pool is exhausted the address stays pending, as in a cloud: the Service works without it.
        let last = pool.size().saturating_sub(2);
        if let Some(ip) = pick_free(context, BALANCERS, &taken, 1, last, |n| pool.address(n).to_string())? {
            field::set(service, &["status", "loadBalancer", "ingress"], json!([{"ip": ip, "ipMode": "VIP"}]));
        }
    }

    for claim in list_claims(service).into_iter().filter(|claim| claim.pool != BALANCERS) {
        let is_held = held.iter().any(|old| old.is_same(&claim));
        if !is_held && is_taken(context, claim.pool, &claim.name)? {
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

/// Whether load balancers get the addresses of nodes from a controller, instead of an address from the pool. That is so
/// if at least one node is run by a Quilt agent that carries the traffic of Services.
fn nodes_carry_load_balancers(context: &AllocationContext<'_>) -> Result<bool, Problem> {
    Ok(agent_networks::count(&context.writer.store, context.view, &context.cluster.id)?.0 > 0)
}

/// Checks the node ports that the Service names, and picks the missing ones. Adds all of them to `taken`.
fn fill_node_ports(
    context: &AllocationContext<'_>,
    service: &mut Value,
    kind: &str,
    taken: &mut BTreeSet<(&'static str, String)>,
) -> Result<(), Problem> {
    let allocates = kind == "NodePort"
        || field::get(service, &["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool).unwrap_or(true);
    let first = *NODE_PORTS.start();
    let last = *NODE_PORTS.end();

    for (index, port) in field::items(service, &["spec", "ports"]).iter().enumerate() {
        let Some(given) = field::int(port, &["nodePort"]).filter(|given| *given != 0) else { continue };
        if !u32::try_from(given).is_ok_and(|given| NODE_PORTS.contains(&given)) {
            let why = format!("provided port is not in the valid range. The range of valid ports is {first}-{last}");
            return Err(refuse(service, &format!("spec.ports[{index}].nodePort"), &json!(given), &why));
        }
        taken.insert(("nodeports", given.to_string()));
    }

    if allocates {
        fill_missing_node_ports(context, service, taken)?;
    }

    let is_local = field::text_or_empty(service, &["spec", "externalTrafficPolicy"]) == "Local";
    if kind == "LoadBalancer" && is_local && field::int(service, &["spec", "healthCheckNodePort"]).unwrap_or(0) == 0 {
        let number = pick_node_port(context, taken)?;
        field::set(service, &["spec", "healthCheckNodePort"], number);
    }

    Ok(())
}

/// The fields of one entry in `spec.ports` that decide its node port.
struct ServicePort {
    number: Option<i64>,
    protocol: String,
    /// Zero if it has none.
    node_port: i64,
}

impl ServicePort {
    fn read(port: &Value) -> Self {
        Self {
            number: field::int(port, &["port"]),
            protocol: field::text_or_empty(port, &["protocol"]).to_owned(),
            node_port: field::int(port, &["nodePort"]).unwrap_or(0),
        }
    }
}

/// Gives a node port to each port without one. Ports with the same number and different protocols, as for DNS, share a
/// node port.
fn fill_missing_node_ports(
    context: &AllocationContext<'_>,
    service: &mut Value,
    taken: &mut BTreeSet<(&'static str, String)>,
) -> Result<(), Problem> {
    let mut known: Vec<_> = field::items(service, &["spec", "ports"]).iter().map(ServicePort::read).collect();

    for (index, port) in field::items_mut(service, &["spec", "ports"]).iter_mut().enumerate() {
        let own = ServicePort::read(port);
        if own.node_port > 0 {
            continue;
        }

        let twin = known
            .iter()
            .find(|other| other.number == own.number && other.protocol != own.protocol && other.node_port > 0);
        let node_port = match twin {
            Some(twin) => twin.node_port,
            None => pick_node_port(context, taken)?,
        };
        known[index].node_port = node_port;
        field::set(port, &["nodePort"], node_port);
    }

    Ok(())
}

/// Picks a free node port, and adds it to `taken`.
fn pick_node_port(
    context: &AllocationContext<'_>,
    taken: &mut BTreeSet<(&'static str, String)>,
) -> Result<i64, Problem> {
    let first = *NODE_PORTS.start();
    let last = *NODE_PORTS.end();
    let port = pick_free(context, "nodeports", taken, 0, last - first, |n| (first + n).to_string())?
        .ok_or_else(|| exhausted("no node port is left"))?;

    taken.insert(("nodeports", port.clone()));
    port.parse::<i64>().map_err(|error| Problem::internal(&error.to_string()))
}

/// Returns a free address or port of a pool, among those that `name` gives for the numbers `low` to `high`. Random
/// candidates come first, so that concurrent requests rarely choose the same.
fn pick_free(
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

    // Try at most 65,536 candidates, because a range can have a million addresses. If none of the candidates is free,
    // the range is nearly full.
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

fn parse_range(cidr: &str) -> Result<Ipv4Block, Problem> {
    Ipv4Block::parse(cidr)
        .map_err(|error| Problem::internal(&format!("the address range {cidr} of the cluster: {error}")))
}
