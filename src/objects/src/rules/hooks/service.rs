//! Sets the defaults of Services, Endpoints and EndpointSlices, and completes an update of a Service from the stored
//! one.
//!
//! The API server allocates cluster IPs and node ports elsewhere; this file only keeps or drops the allocated values.

use std::collections::{BTreeMap, BTreeSet};

use quilt_values::field;
use serde_json::{Map, Value, json};

pub(super) fn defaults(object: &mut Value) {
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };
    field::fill_text(spec, "type", "ClusterIP");
    field::fill_text(spec, "sessionAffinity", "None");

    match field::text_or_empty(spec, &["sessionAffinity"]) {
        "ClientIP" => {
            if let Some(config) = field::ensure_map(spec, &["sessionAffinityConfig", "clientIP"]) {
                config.entry("timeoutSeconds").or_insert_with(|| json!(10800));
            }
        }
        "None" => {
            field::remove(spec, &["sessionAffinityConfig"]);
        }
        _ => {}
    }

    for port in field::items_mut(spec, &["ports"]) {
        field::fill_text(port, "protocol", "TCP");
        let target = field::get(port, &["targetPort"]);
        if target.is_none_or(|target| target.as_i64() == Some(0) || target.as_str() == Some(""))
            && let Some(number) = field::get(port, &["port"]).cloned()
        {
            field::set(port, &["targetPort"], number);
        }
    }

    let service_type = field::text_or_empty(spec, &["type"]).to_owned();
    let external = matches!(service_type.as_str(), "NodePort" | "LoadBalancer");
    if external || (service_type == "ClusterIP" && !field::items(spec, &["externalIPs"]).is_empty()) {
        field::fill_text(spec, "externalTrafficPolicy", "Cluster");
    }
    if service_type == "LoadBalancer" {
        field::fill(spec, "allocateLoadBalancerNodePorts", true);
    }
    if service_type != "ExternalName" {
        field::fill(spec, "internalTrafficPolicy", "Cluster");
    }
}

/// Returns the status of a new Service or Ingress.
pub(super) fn initial_status(_: &Value) -> Value {
    json!({"loadBalancer": {}})
}

/// Whether the Service is headless and has no selector. Users write its endpoints, and may use both address families.
pub(crate) fn has_any_family(spec: &Value) -> bool {
    field::text(spec, &["clusterIP"]) == Some("None") && field::map(spec, &["selector"]).is_none_or(Map::is_empty)
}

/// Sets the cluster IPs and the address families, and reconciles the allocated values with those of the stored Service.
pub(super) fn finish(new: &mut Value, old: Option<&Value>) {
    let Some(spec) = field::get_mut(new, &["spec"]) else { return };
    let old = old.and_then(|old| old.get("spec"));
    if let Some(old) = old {
        keep_allocated(spec, old);
    }

    let ip = field::text_or_empty(spec, &["clusterIP"]).to_owned();
    // Derive `clusterIPs` from `clusterIP` if only the latter has changed, because clients that know only `clusterIP`
    // send the old list back.
    let is_stale = old.is_some_and(|old| !is_same(spec, old, "clusterIP") && is_same(spec, old, "clusterIPs"));
    if is_stale || field::items(spec, &["clusterIPs"]).is_empty() {
        let ips = if ip.is_empty() { None } else { Some(json!([ip])) };
        field::set_or_remove(spec, &["clusterIPs"], ips);
    }

    if needs_cluster_ip(spec) {
        set_families(spec, old);
    } else if matches!(field::text(spec, &["internalTrafficPolicy"]), Some("Cluster" | "Local")) {
        field::remove(spec, &["internalTrafficPolicy"]);
    }

    if let Some(old) = old {
        drop_unneeded(spec, old);
        if !is_balancer(spec) && field::get(new, &["status", "loadBalancer"]).is_some() {
            field::set(new, &["status", "loadBalancer"], json!({}));
        }
    }
}

fn is_same(spec: &Value, old: &Value, field: &str) -> bool {
    field::get(spec, &[field]) == field::get(old, &[field])
}

fn is_balancer(spec: &Value) -> bool {
    field::text(spec, &["type"]) == Some("LoadBalancer")
}

fn needs_cluster_ip(spec: &Value) -> bool {
    field::text(spec, &["type"]) != Some("ExternalName")
}

fn has_node_ports(spec: &Value) -> bool {
    is_balancer(spec) || field::text(spec, &["type"]) == Some("NodePort")
}

fn is_external(spec: &Value) -> bool {
    has_node_ports(spec) || (needs_cluster_ip(spec) && !field::items(spec, &["externalIPs"]).is_empty())
}

fn needs_health_check(spec: &Value) -> bool {
    is_balancer(spec) && field::text(spec, &["externalTrafficPolicy"]) == Some("Local")
}

fn node_port(port: &Value) -> Option<i64> {
    field::int(port, &["nodePort"]).filter(|number| *number != 0)
}

fn list_node_ports(spec: &Value) -> BTreeSet<i64> {
    field::items(spec, &["ports"]).iter().filter_map(node_port).collect()
}

/// Keeps allocated values that a client omits.
fn keep_allocated(spec: &mut Value, old: &Value) {
    if needs_cluster_ip(spec) && needs_cluster_ip(old) && field::text_or_empty(spec, &["clusterIP"]).is_empty() {
        field::keep(spec, old, &["clusterIP"]);
    }

    if needs_health_check(spec)
        && needs_health_check(old)
        && field::int(spec, &["healthCheckNodePort"]).unwrap_or(0) == 0
    {
        field::keep(spec, old, &["healthCheckNodePort"]);
    }

    let allocates = |spec: &Value| {
        has_node_ports(spec) && (!is_balancer(spec) || field::flag(spec, &["allocateLoadBalancerNodePorts"]))
    };
    if !allocates(spec) || !allocates(old) {
        return;
    }

    // A port without a node port gets the node port that the stored port of the same name had, unless the update gives
    // that number to another port.
    let asked = list_node_ports(spec);
    let name = |port: &Value| field::text_or_empty(port, &["name"]).to_owned();
    let held = field::items(old, &["ports"]).iter().filter_map(|port| Some((name(port), node_port(port)?)));
    let held: BTreeMap<String, i64> = held.filter(|(_, number)| !asked.contains(number)).collect();
    for port in field::items_mut(spec, &["ports"]).iter_mut().filter(|port| node_port(port).is_none()) {
        field::set_or_remove(port, &["nodePort"], held.get(&name(port)).map(|number| json!(number)));
    }
}

/// Sets `ipFamilyPolicy` and `ipFamilies`, from the stored Service if there is one.
fn set_families(spec: &mut Value, old: Option<&Value>) {
    let is_any = has_any_family(spec);
    let before = old.and_then(|old| field::text(old, &["ipFamilyPolicy"]));
    field::fill(spec, "ipFamilyPolicy", before.unwrap_or(if is_any { "RequireDualStack" } else { "SingleStack" }));

    let is_single = field::text(spec, &["ipFamilyPolicy"]) == Some("SingleStack");
    let mut families = field::items(spec, &["ipFamilies"]).to_vec();
    if is_single && old.is_some_and(|old| is_same(spec, old, "ipFamilies")) {
        families.truncate(1);
    }

    // Default to IPv4, because clusters give Services IPv4 addresses only. If `clusterIP` is an IPv6 address, leave the
    // list empty: validation then refuses the address with "IPv6 is not configured on this cluster", instead of
    // reporting a mismatch with a family that the client never sent.
    if families.is_empty() && !field::text_or_empty(spec, &["clusterIP"]).contains(':') {
        families.push("IPv4".into());
    }

    if is_any
        && !is_single
        && let [first] = families.as_slice()
    {
        let other = if *first == "IPv6" { "IPv4" } else { "IPv6" };
        families.push(other.into());
    }

    field::set(spec, &["ipFamilies"], families);
}

/// Removes the fields that the stored Service needed and the updated one does not, as after a change of `type`. A field
/// stays if the client has changed it in this update.
fn drop_unneeded(spec: &mut Value, old: &Value) {
    type Needs = fn(&Value) -> bool;
    let table: [(Needs, &[&str]); 4] = [
        (needs_cluster_ip, &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]),
        (needs_health_check, &["healthCheckNodePort"]),
        (is_balancer, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]),
        (is_external, &["externalTrafficPolicy"]),
    ];

    for (needs, fields) in table {
        let is_unneeded = needs(old) && !needs(spec);
        for field in fields {
            if is_unneeded && is_same(spec, old, field) {
                field::remove(spec, &[field]);
            }
        }
    }

    if has_node_ports(old) && !has_node_ports(spec) && list_node_ports(spec).is_subset(&list_node_ports(old)) {
        for port in field::items_mut(spec, &["ports"]) {
            field::remove(port, &["nodePort"]);
        }
    }
}

pub(super) fn endpoints_defaults(object: &mut Value) {
    for subset in field::items_mut(object, &["subsets"]) {
        for port in field::items_mut(subset, &["ports"]) {
            field::fill_text(port, "protocol", "TCP");
        }
    }
}

pub(super) fn slice_defaults(object: &mut Value) {
    for port in field::items_mut(object, &["ports"]) {
        field::fill(port, "name", "");
        field::fill(port, "protocol", "TCP");
    }
}

pub(super) fn finish_slice(new: &mut Value, _old: Option<&Value>) {
    for endpoint in field::items_mut(new, &["endpoints"]) {
        field::remove(endpoint, &["deprecatedTopology"]);
    }
}
