//! Writes the Endpoints and `EndpointSlices` (*slices*) that list a Service's *members*, the Pods that it selects.
//!
//! If a Service has no selector, users write its Endpoints, and this controller mirrors them to slices.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

mod legacy;
mod members;
pub(crate) mod zones;

use std::collections::HashMap;
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use serde_json::{Value, json};

use self::members::{Member, Members};
use super::mirroring;
use super::slices::{self, Group, POD_MANAGER, Slices, Unchanged};
use crate::cache::object::{Object, map_selector};
use crate::plan::{EventType, ObjectReference, PendingEvent, Plan, deletion, pods};
use crate::typed::{self, Loaded, WholeObject, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// Most endpoints in one slice.
const SLICE_MAX: usize = 100;
const HEADLESS: &str = "service.kubernetes.io/headless";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let kept = view.cluster.tallies.take::<Members>(key);
    let parts = key.parts();
    let Some(endpoints_key) = view.cluster.key("", "endpoints", parts.namespace, parts.name) else { return Ok(plan) };

    let Some(service) = view.load_as::<kind::Service>(key)? else {
        // Endpoints have the Service's name but no owner reference, so garbage collection does not delete them.
        if let Some(endpoints) = view.load(&endpoints_key)? {
            mirroring::remove(&mut plan, view, endpoints.uid(), context.now)?;
            deletion::delete_object(&mut plan, view, endpoints, context.now)?;
        }
        return Ok(plan);
    };

    // Update the endpoints even if the Service is being deleted: while a finalizer keeps it, it still carries traffic.
    if let Some(selector) = map_selector(service.fields().selector()) {
        if service.fields().r#type() == "ExternalName" {
            return Ok(plan);
        }

        let mut members = Members::update(kept, view, &service, selector)?;
        // Write the slices first, because a large Endpoints object may fill the plan on its own.
        write_slices(&mut plan, view, &service, &mut members, context)?;
        members.addresses.write(&mut plan, view, &endpoints_key, &service, context)?;

        let count = members.count();
        view.cluster.tallies.keep(key, members, count);
    } else {
        mirroring::mirror(&mut plan, view, &endpoints_key, context)?;
    }

    if !plan.writes.is_empty() {
        plan.rely_on(key, service.revision);
    }
    Ok(plan)
}

/// Returns the source of an Event: which of Kubernetes' three controllers for Endpoints and slices would report it.
pub(super) fn name_component(event: &PendingEvent) -> &'static str {
    match event.reason {
        legacy::FAILED_TO_CREATE | legacy::FAILED_TO_UPDATE => "endpoint-controller",
        _ if event.regarding.kind == "Service" => "endpoint-slice-controller",
        _ => "endpoint-slice-mirroring-controller",
    }
}

/// Returns the Service's ports as one Pod serves them, without named ports that the Pod does not have.
fn resolve(ports: &[Value], pod: Option<typed::Pod<'_>>) -> Value {
    let mut resolved = Vec::new();
    for port in ports {
        let protocol = match typed::ServicePort(port).protocol() {
            "" => "TCP",
            protocol => protocol,
        };
        let target = match port.get("targetPort") {
            Some(Value::String(name)) => pod.and_then(|pod| container_port(pod, name, protocol)),
            Some(Value::Number(number)) if number.as_i64() != Some(0) => number.as_i64(),
            _ => typed::ServicePort(port).port(),
        };
        let Some(target) = target else { continue };

        let mut out = json!({ "port": target, "protocol": protocol });
        for name in ["name", "appProtocol"] {
            if let Some(value) = port.get(name).filter(|value| !value.is_null()) {
                field::set(&mut out, &[name], value.clone());
            }
        }
        resolved.push(out);
    }
    Value::Array(resolved)
}

/// Returns the number of a named port of a Pod's containers or sidecars.
fn container_port(pod: typed::Pod<'_>, name: &str, protocol: &str) -> Option<i64> {
    let sidecars = pod.init_containers();
    let sidecars = sidecars
        .iter()
        .filter(|container| typed::Container(container).restart_policy().unwrap_or_default() == "Always");

    pod.containers().iter().chain(sidecars).find_map(|container| {
        let port = typed::Container(container).ports().iter().find(|port| {
            let of = typed::ServicePort(port).protocol();
            typed::ServicePort(port).name() == name && (of.is_empty() || of == protocol)
        })?;
        typed::ContainerPort(port).container_port()
    })
}

/// Returns the labels that the Endpoints and the slices of a Service inherit from it.
fn labels(service: typed::Service<'_>) -> serde_json::Map<String, Value> {
    let mut labels = typed::Metadata(service.json()).labels().cloned().unwrap_or_default();
    if service.cluster_ip().unwrap_or_default() == "None" {
        labels.insert(HEADLESS.into(), "".into());
    } else {
        labels.remove(HEADLESS);
    }
    labels
}

/// Distributes a Service's members over its slices. A *settled* slice is known to be right, and is neither loaded nor
/// written unless its free room is needed.
fn write_slices(
    plan: &mut Plan,
    view: &View<'_>,
    service: &Loaded<kind::Service>,
    members: &mut Members,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let cached = slices::cached(view, service.uid(), POD_MANAGER);
    members.unsettle_changed(&cached);
    members.share_among_zones(view);

    let mut open = OpenSlices::load(view, service, &cached, members)?;
    if open.existing.len() < cached.len() {
        let mut has_more = false;
        for (alike, unplaced) in open.loose.iter().zip(slices::count_unplaced(&open.existing, &open.wanted, SLICE_MAX))
        {
            has_more |= alike.first().is_some_and(|first| members.make_room(&first.ports, unplaced, SLICE_MAX));
        }
        if has_more {
            open = OpenSlices::load(view, service, &cached, members)?;
        }
    }

    let settled = cached.iter().filter(|slice| members.is_settled(&slice.key)).count();
    if open.wanted.is_empty() && settled == 0 {
        // A Service without Pods has one empty slice, so that clients can tell it from one that was not reconciled yet.
        open.wanted.push(Group::new("IPv4", json!([]), Vec::new()));
    }

    let reference = ObjectReference::from_object("v1", "Service", &service.value);
    if let Some(zones) = &members.zones {
        zones.report(plan, &reference, &open.existing, settled);
    }

    let slices = Slices {
        manager: POD_MANAGER,
        capacity: SLICE_MAX,
        namespace: service.namespace(),
        service: service.name(),
        owner: pods::controller_reference("v1", "Service", &service.value),
        is_terminating: service.is_terminating(),
        labels: labels(service.fields()),
        annotations: None,
    };

    let mut unwritten = slices.write(plan, view, open.existing, open.wanted, context)?;
    for Unchanged { key, revision, group, listed } in unwritten.unchanged {
        if let Some(alike) = open.loose.get(group) {
            members.settle(key, revision, listed.iter().filter_map(|at| alike.get(*at).cloned()).collect());
        }
    }

    if unwritten.refusal.is_none() && !service.is_terminating() {
        unwritten.refusal = slices::delete_strays(plan, view, service, context.now)?;
    }

    let skipped = open.skipped.map(|pod| format!("skipping Pod {}: Node {} Not Found", pod.key.parts().name, pod.node));
    if let Some(cause) = unwritten.refusal.map(|refusal| refusal.message).or(skipped) {
        let message =
            format!("Error updating Endpoint Slices for Service {}/{}: {cause}", service.namespace(), service.name());
        plan.record_event(reference, EventType::Warning, "FailedToUpdateEndpointSlices", message);
    }
    Ok(())
}

/// The slices that are not known to be right, and the endpoints that they have to list.
struct OpenSlices {
    existing: Vec<Loaded<kind::EndpointSlice>>,
    /// The members that no settled slice lists, grouped by their ports. Each group belongs to the entry of `wanted` at
    /// the same index, which has the endpoints of these members.
    loose: Vec<Vec<Arc<Member>>>,
    wanted: Vec<Group>,
    /// One of the members that are left out because their Node does not exist.
    skipped: Option<Arc<Member>>,
}

impl OpenSlices {
    fn load(
        view: &View<'_>,
        service: &Loaded<kind::Service>,
        cached: &[&Object],
        members: &Members,
    ) -> Result<Self, LoadError> {
        let existing = slices::load(view, cached.iter().copied().filter(|slice| !members.is_settled(&slice.key)))?;
        let mut loose = members.loose();
        let skipped = skip_members_without_node(&mut loose, &existing);

        let distribution = service.fields().traffic_distribution();
        let make_endpoint = |member: &Arc<Member>| match &members.zones {
            Some(zones) => zones.make_endpoint(member),
            None => member.endpoint(distribution),
        };

        let loose: Vec<_> = loose.chunk_by(|one, next| one.ports == next.ports).map(<[_]>::to_vec).collect();
        let mut wanted = Vec::new();
        for alike in &loose {
            let ports = alike.first().map(|first| first.port_list()).unwrap_or_default();
            wanted.push(Group::new("IPv4", ports, alike.iter().map(make_endpoint).collect()));
        }
        Ok(Self { existing, loose, wanted, skipped })
    }
}

/// Takes out the members whose Node is missing, so that they enter no slice. A Pod that is in a slice already stays
/// there until the Pod changes, since the Node may register again at once. Returns one of the members that are taken
/// out.
fn skip_members_without_node(
    members: &mut Vec<Arc<Member>>,
    existing: &[Loaded<kind::EndpointSlice>],
) -> Option<Arc<Member>> {
    if !members.iter().any(|member| member.lacks_node) {
        return None;
    }

    let endpoints = existing.iter().flat_map(|slice| slice.fields().endpoints());
    let listed: HashMap<&str, &Value> =
        endpoints.map(|endpoint| (typed::Endpoint(endpoint).target_ref_name(), &endpoint["conditions"])).collect();
    let is_listed = |member: &Member| listed.get(member.key.parts().name) == Some(&&member.conditions());
    members.extract_if(.., |member| member.lacks_node && !is_listed(member)).last()
}
