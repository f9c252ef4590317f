//! Endpoints and `EndpointSlices` of the Pods that a Service selects. Without a selector, users write the Endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_objects::place;
use quilt_objects::select::LabelSelector;
use quilt_objects::stored::StoredObject;
use quilt_proto::Key;
use serde_json::{Value, json};

use super::mirroring;
use super::slices::{Slice, Slices};
use crate::deletion;
use crate::object::{Object, Phase, map_selector};
use crate::plan::Plan;
use crate::pods;
use crate::view::{LoadError, ReconcileContext, View};

const SLICE_MAX: usize = 100;
const MANAGER: &str = "endpointslice-controller.k8s.io";
const HEADLESS: &str = "service.kubernetes.io/headless";

/// A Pod that the Service selects.
struct Member {
    address: Value,
    ip: String,
    node: String,
    target: Value,
    ready: bool,
    serving: bool,
    terminating: bool,
}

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
        write_endpoints(&mut plan, view, &endpoints_key, &service, &groups, context)?;
        write_slices(&mut plan, view, &service, &groups, context)?;
    } else {
        mirroring::mirror(&mut plan, view, &endpoints_key, context)?;
    }
    if !plan.writes.is_empty() {
        plan.rely_on(key, service.revision);
    }
    Ok(plan)
}

/// The Service's members, grouped by ports: named target ports may differ from Pod to Pod.
fn members(
    view: &View<'_>,
    service: &StoredObject,
    selector: &LabelSelector,
) -> Result<BTreeMap<String, (Value, Vec<Member>)>, LoadError> {
    let publish_all = place::flag(&service.value, &["spec", "publishNotReadyAddresses"]);
    let ports = place::items(&service.value, &["spec", "ports"]);
    let by_name = ports.iter().any(|port| port.get("targetPort").is_some_and(Value::is_string));
    // Host names are needed for DNS, which has records of individual Pods only for headless Services.
    let headless = place::text_or_empty(&service.value, &["spec", "clusterIP"]) == "None";
    let mut groups: BTreeMap<String, (Value, Vec<Member>)> = BTreeMap::new();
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
        let ports = resolve(ports, loaded.as_ref().map(|pod| &pod.value));
        let (_, members) = groups.entry(ports.to_string()).or_insert_with(|| (ports, Vec::new()));
        let mut member = member(view, pod, publish_all);
        if let Some(pod) = loaded.filter(|_| headless) {
            let text = |field| place::text_or_empty(&pod.value, &["spec", field]);
            if !text("hostname").is_empty() && text("subdomain") == service.key.parts().name {
                place::set(&mut member.address, &["hostname"], text("hostname"));
            }
        }
        members.push(member);
    }
    for (_, members) in groups.values_mut() {
        members.sort_by(|a, b| a.ip.cmp(&b.ip).then_with(|| a.target.to_string().cmp(&b.target.to_string())));
    }
    Ok(groups)
}

fn member(view: &View<'_>, pod: &Arc<Object>, publish_all: bool) -> Member {
    let facts = pod.pod().cloned().unwrap_or_default();
    let target = json!({ "kind": "Pod", "namespace": pod.namespace(), "name": pod.name(), "uid": pod.uid });
    let mut address = json!({ "ip": facts.ip, "targetRef": target });
    if !facts.node.is_empty() {
        place::set(&mut address, &["nodeName"], facts.node.as_str());
    }
    let serving = view.is_ready(pod);
    let terminating = pod.deletion.is_some();
    Member {
        address,
        ip: facts.ip,
        node: facts.node,
        target,
        ready: (serving && !terminating) || publish_all,
        serving,
        terminating,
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

fn write_endpoints(
    plan: &mut Plan,
    view: &View<'_>,
    key: &Key,
    service: &StoredObject,
    groups: &BTreeMap<String, (Value, Vec<Member>)>,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let mut subsets = Vec::new();
    for (ports, members) in groups.values() {
        let pick = |ready: bool| -> Vec<Value> {
            // Terminating Pods are only ready where the Service publishes all addresses.
            let shown = |member: &&Member| member.ready == ready && (ready || !member.terminating);
            let running = members.iter().filter(shown);
            running.map(|member| member.address.clone()).collect()
        };
        let mut subset = json!({});
        for (name, addresses) in [("addresses", pick(true)), ("notReadyAddresses", pick(false))] {
            if !addresses.is_empty() {
                place::set(&mut subset, &[name], addresses);
            }
        }
        if subset.as_object().is_some_and(|subset| !subset.is_empty()) {
            if ports.as_array().is_some_and(|ports| !ports.is_empty()) {
                place::set(&mut subset, &["ports"], ports.clone());
            }
            subsets.push(subset);
        }
    }
    let labels = labels(&service.value);
    let Some(mut endpoints) = view.load(key)? else {
        let parts = key.parts();
        let mut value = json!({ "metadata": context.new_metadata(parts.namespace, parts.name) });
        if !labels.is_empty() {
            place::set(&mut value, &["metadata", "labels"], labels);
        }
        if !subsets.is_empty() {
            place::set(&mut value, &["subsets"], subsets);
        }
        plan.create(key.clone(), value);
        return Ok(());
    };
    // They may be of a time when the Service had no selector.
    mirroring::remove(plan, view, &endpoints, context.now)?;
    let before = endpoints.value.clone();
    place::set_or_remove(&mut endpoints.value, &["subsets"], (!subsets.is_empty()).then(|| subsets.into()));
    place::set_or_remove(&mut endpoints.value, &["metadata", "labels"], (!labels.is_empty()).then(|| labels.into()));
    if endpoints.value != before {
        plan.update(endpoints);
    }
    Ok(())
}

fn write_slices(
    plan: &mut Plan,
    view: &View<'_>,
    service: &StoredObject,
    groups: &BTreeMap<String, (Value, Vec<Member>)>,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let slice = |ports: &Value, members: &[Member]| Slice {
        address_type: "IPv4",
        ports: ports.clone(),
        endpoints: members.iter().map(endpoint).collect(),
    };
    let mut wanted: Vec<Slice> = Vec::new();
    for (ports, members) in groups.values() {
        wanted.extend(members.chunks(SLICE_MAX).map(|chunk| slice(ports, chunk)));
    }
    if wanted.is_empty() {
        // A Service without Pods has one empty slice, so that clients can tell it from one that was not reconciled yet.
        wanted.push(slice(&json!([]), &[]));
    }
    let parts = service.key.parts();
    let slices = Slices {
        manager: MANAGER,
        namespace: parts.namespace,
        service: parts.name,
        owner: pods::controller_reference("v1", "Service", &service.value),
        labels: labels(&service.value),
        annotations: None,
    };
    slices.write(plan, view, wanted, context)
}

fn endpoint(member: &Member) -> Value {
    let mut endpoint = json!({
        "addresses": [member.ip],
        "conditions": { "ready": member.ready, "serving": member.serving, "terminating": member.terminating },
        "targetRef": member.target,
    });
    if !member.node.is_empty() {
        place::set(&mut endpoint, &["nodeName"], member.node.as_str());
    }
    if let Some(hostname) = place::text(&member.address, &["hostname"]) {
        place::set(&mut endpoint, &["hostname"], hostname);
    }
    endpoint
}
