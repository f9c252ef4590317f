//! Endpoints and `EndpointSlices` of the Pods that a Service selects. Without a selector, users write the Endpoints.

use std::collections::BTreeMap;

use quilt_objects::place;
use quilt_objects::select::LabelSelector;
use quilt_objects::stored::StoredObject;
use quilt_proto::Key;
use serde_json::{Value, json};

use super::mirroring;
use super::slices::{Group, Slices};
use crate::deletion;
use crate::object::{Object, Phase, PodFacts, map_selector};
use crate::plan::{Plan, size};
use crate::pods;
use crate::view::{LoadError, ReconcileContext, View};

const SLICE_MAX: usize = 100;
const MANAGER: &str = "endpointslice-controller.k8s.io";
const ZONE: &str = "topology.kubernetes.io/zone";
const HEADLESS: &str = "service.kubernetes.io/headless";

/// Endpoints with more than this would not fit into an object. They keep as many addresses as in Kubernetes, ready ones
/// first, and say so with its annotation.
const SUBSETS_BYTES_MAX: usize = 1_400 << 10;
const TRUNCATED_ADDRESSES: usize = 1_000;
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

/// A Pod that the Service selects.
struct Member<'a> {
    pod: &'a Object,
    facts: &'a PodFacts,
    hostname: Option<String>,
    ready: bool,
    serving: bool,
}

/// Members and the ports that they serve, by those ports as text: named target ports may differ from Pod to Pod.
type Members<'a> = BTreeMap<String, (Value, Vec<Member<'a>>)>;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let parts = key.parts();
    let Some(endpoints_key) = view.cluster.key("", "endpoints", parts.namespace, parts.name) else { return Ok(plan) };
    let Some(service) = view.load(key)? else {
        // Endpoints have the Service's name but no owner reference, so garbage collection does not delete them.
        if let Some(endpoints) = view.load(&endpoints_key)? {
            deletion::delete_object(&mut plan, view, endpoints, context.now)?;
        }
        return Ok(plan);
    };
    if place::get(&service.value, &["metadata", "deletionTimestamp"]).is_some()
        || place::text_or_empty(&service.value, &["spec", "type"]) == "ExternalName"
    {
        return Ok(plan);
    }
    if let Some(selector) = map_selector(place::get(&service.value, &["spec", "selector"])) {
        let groups = members(view, &service, &selector)?;
        // The slices first: large Endpoints alone fill a plan.
        write_slices(&mut plan, view, &service, &groups, context)?;
        write_endpoints(&mut plan, view, &endpoints_key, &service, &groups, context)?;
    } else {
        mirroring::mirror(&mut plan, view, &endpoints_key, context)?;
    }
    if !plan.writes.is_empty() {
        plan.rely_on(key, service.revision);
    }
    Ok(plan)
}

fn members<'a>(view: &View<'a>, service: &StoredObject, selector: &LabelSelector) -> Result<Members<'a>, LoadError> {
    let publish_all = place::flag(&service.value, &["spec", "publishNotReadyAddresses"]);
    let ports = place::items(&service.value, &["spec", "ports"]);
    let by_name = ports.iter().any(|port| port.get("targetPort").is_some_and(Value::is_string));
    // Host names are needed for DNS, which has records of individual Pods only for headless Services.
    let headless = place::text_or_empty(&service.value, &["spec", "clusterIP"]) == "None";
    let mut groups = Members::new();
    let numbered = resolve(ports, None);
    let mut unnamed = Vec::new();
    let namespace = service.key.parts().namespace;
    for pod in view.cluster.pods_matching(namespace, selector) {
        let Some(facts) = pod.pod() else { continue };
        if facts.ip.is_empty() || facts.phase >= Phase::Succeeded {
            continue;
        }
        let loaded = if by_name || headless { view.load(&pod.key)? } else { None };
        if by_name && loaded.is_none() {
            continue;
        }
        let hostname = loaded.as_ref().filter(|_| headless).and_then(|pod| {
            let text = |field| place::text_or_empty(&pod.value, &["spec", field]);
            (!text("hostname").is_empty() && text("subdomain") == service.name()).then(|| text("hostname").to_owned())
        });
        let serving = view.is_ready(pod);
        let member =
            Member { pod, facts, hostname, ready: (serving && pod.deletion.is_none()) || publish_all, serving };
        if by_name {
            let ports = resolve(ports, loaded.as_ref().map(|pod| &pod.value));
            groups.entry(ports.to_string()).or_insert_with(|| (ports, Vec::new())).1.push(member);
        } else {
            unnamed.push(member);
        }
    }
    if !unnamed.is_empty() {
        groups.insert(numbered.to_string(), (numbered, unnamed));
    }
    for (_, members) in groups.values_mut() {
        members.sort_by_key(|member| (&member.facts.ip, &member.pod.key));
    }
    Ok(groups)
}

impl Member<'_> {
    /// Adds what an address of Endpoints and an endpoint of a slice have in common.
    fn describe(&self, mut entry: Value) -> Value {
        let Self { pod, facts, .. } = self;
        let target = json!({ "kind": "Pod", "namespace": pod.namespace(), "name": pod.name(), "uid": pod.uid });
        place::set(&mut entry, &["targetRef"], target);
        if !facts.node.is_empty() {
            place::set(&mut entry, &["nodeName"], facts.node.as_str());
        }
        if let Some(hostname) = &self.hostname {
            place::set(&mut entry, &["hostname"], hostname.as_str());
        }
        entry
    }

    fn address(&self) -> Value {
        self.describe(json!({ "ip": self.facts.ip }))
    }

    fn endpoint(&self) -> Value {
        let mut endpoint = self.describe(json!({ "addresses": [self.facts.ip] }));
        let conditions =
            json!({ "ready": self.ready, "serving": self.serving, "terminating": self.pod.deletion.is_some() });
        place::set(&mut endpoint, &["conditions"], conditions);
        endpoint
    }

    /// With its zone, and the hints that the Service's `trafficDistribution` asks for.
    fn located_endpoint(&self, view: &View<'_>, distribution: &str) -> Value {
        let mut endpoint = self.endpoint();
        let Some(node) = view.cluster.node(&self.facts.node).filter(|_| view.settings.upstream_objects) else {
            return endpoint;
        };
        let zone = node.labels.get(ZONE).filter(|zone| !zone.is_empty());
        place::set_or_remove(&mut endpoint, &["zone"], zone.map(|zone| json!(zone)));
        if self.ready && matches!(distribution, "PreferClose" | "PreferSameZone" | "PreferSameNode") {
            if let Some(zone) = zone {
                place::set(&mut endpoint, &["hints", "forZones"], json!([{"name": zone}]));
            }
            if distribution == "PreferSameNode" {
                place::set(&mut endpoint, &["hints", "forNodes"], json!([{"name": node.name()}]));
            }
        }
        endpoint
    }
}

/// The Service's ports as one Pod serves them, without named ports that the Pod does not have.
fn resolve(ports: &[Value], pod: Option<&Value>) -> Value {
    let mut resolved = Vec::new();
    for port in ports {
        let protocol = match place::text_or_empty(port, &["protocol"]) {
            "" => "TCP",
            protocol => protocol,
        };
        let target = match port.get("targetPort") {
            Some(Value::String(name)) => pod.and_then(|pod| container_port(pod, name, protocol)),
            Some(Value::Number(number)) if number.as_i64() != Some(0) => number.as_i64(),
            _ => place::int(port, &["port"]),
        };
        let Some(target) = target else { continue };
        let mut out = json!({ "port": target, "protocol": protocol });
        for name in ["name", "appProtocol"] {
            if let Some(value) = port.get(name).filter(|value| !value.is_null()) {
                place::set(&mut out, &[name], value.clone());
            }
        }
        resolved.push(out);
    }
    Value::Array(resolved)
}

fn container_port(pod: &Value, name: &str, protocol: &str) -> Option<i64> {
    let sidecars = place::items(pod, &["spec", "initContainers"]);
    let sidecars = sidecars.iter().filter(|container| place::text_or_empty(container, &["restartPolicy"]) == "Always");
    place::items(pod, &["spec", "containers"]).iter().chain(sidecars).find_map(|container| {
        let port = place::items(container, &["ports"]).iter().find(|port| {
            let of = place::text_or_empty(port, &["protocol"]);
            place::text_or_empty(port, &["name"]) == name && (of.is_empty() || of == protocol)
        })?;
        place::int(port, &["containerPort"])
    })
}

/// Labels of the Service, which its Endpoints and slices have too.
fn labels(service: &Value) -> serde_json::Map<String, Value> {
    let mut labels = place::map(service, &["metadata", "labels"]).cloned().unwrap_or_default();
    if place::text_or_empty(service, &["spec", "clusterIP"]) == "None" {
        labels.insert(HEADLESS.into(), "".into());
    } else {
        labels.remove(HEADLESS);
    }
    labels
}

/// The subsets of Endpoints, with at most `most` addresses together.
fn subsets(groups: &Members<'_>, mut most: usize) -> Vec<Value> {
    let mut subsets = vec![json!({}); groups.len()];
    for (list, ready) in [("addresses", true), ("notReadyAddresses", false)] {
        for ((_, members), subset) in groups.values().zip(&mut subsets) {
            // Terminating Pods are only ready where the Service publishes all addresses.
            let shown =
                members.iter().filter(|member| member.ready == ready && (ready || member.pod.deletion.is_none()));
            let addresses: Vec<Value> = shown.take(most).map(Member::address).collect();
            most -= addresses.len();
            if !addresses.is_empty() {
                place::set(subset, &[list], addresses);
            }
        }
    }
    let with_ports = |((ports, _), mut subset): (&(Value, _), Value)| {
        subset.as_object().filter(|subset| !subset.is_empty())?;
        if ports.as_array().is_some_and(|ports| !ports.is_empty()) {
            place::set(&mut subset, &["ports"], ports.clone());
        }
        Some(subset)
    };
    groups.values().zip(subsets).filter_map(with_ports).collect()
}

fn write_endpoints(
    plan: &mut Plan,
    view: &View<'_>,
    key: &Key,
    service: &StoredObject,
    groups: &Members<'_>,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let all = subsets(groups, usize::MAX);
    let is_truncated = all.iter().map(size).sum::<usize>() > SUBSETS_BYTES_MAX;
    let subsets = if is_truncated { subsets(groups, TRUNCATED_ADDRESSES) } else { all };
    let labels = labels(&service.value);
    // Returns whether that changes anything.
    let fill = |endpoints: &mut Value| {
        let fields: [(&[&str], Option<Value>); 3] = [
            (&["subsets"], (!subsets.is_empty()).then(|| subsets.into())),
            (&["metadata", "labels"], (!labels.is_empty()).then(|| labels.into())),
            (&["metadata", "annotations", OVER_CAPACITY], is_truncated.then(|| "truncated".into())),
        ];
        let is_changed = fields.iter().any(|(path, value)| place::get(endpoints, path) != value.as_ref());
        fields.into_iter().for_each(|(path, value)| place::set_or_remove(endpoints, path, value));
        is_changed
    };
    let Some(mut endpoints) = view.load(key)? else {
        let parts = key.parts();
        let mut value = json!({ "metadata": context.new_metadata(parts.namespace, parts.name) });
        fill(&mut value);
        plan.create(key.clone(), value);
        return Ok(());
    };
    // They may be of a time when the Service had no selector.
    mirroring::remove(plan, view, &endpoints, context.now)?;
    if fill(&mut endpoints.value) {
        plan.update(endpoints);
    }
    Ok(())
}

fn write_slices(
    plan: &mut Plan,
    view: &View<'_>,
    service: &StoredObject,
    groups: &Members<'_>,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let distribution = service.text(&["spec", "trafficDistribution"]);
    let group = |ports: &Value, members: &[Member<'_>]| Group {
        address_type: "IPv4",
        ports: ports.clone(),
        endpoints: members.iter().map(|member| member.located_endpoint(view, distribution)).collect(),
    };
    let mut wanted: Vec<Group> = groups.values().map(|(ports, members)| group(ports, members)).collect();
    if wanted.is_empty() {
        // A Service without Pods has one empty slice, so that clients can tell it from one that was not reconciled yet.
        wanted.push(group(&json!([]), &[]));
    }
    let parts = service.key.parts();
    let slices = Slices {
        manager: MANAGER,
        capacity: SLICE_MAX,
        namespace: parts.namespace,
        service: parts.name,
        owner: pods::controller_reference("v1", "Service", &service.value),
        labels: labels(&service.value),
        annotations: None,
    };
    slices.write(plan, view, wanted, context)
}
