//! Endpoints and `EndpointSlices` of the Pods that a Service selects. Without a selector, users write the Endpoints.

mod legacy;
mod members;

use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use serde_json::{Value, json};

use self::members::{Member, Members};
use super::mirroring;
use super::slices::{self, Group, Slices, Unchanged};
use crate::object::map_selector;
use crate::plan::Plan;
use crate::view::{LoadError, ReconcileContext, View};
use crate::{deletion, pods, typed};

const SLICE_MAX: usize = 100;
const MANAGER: &str = "endpointslice-controller.k8s.io";
const HEADLESS: &str = "service.kubernetes.io/headless";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let kept = view.cluster.tallies.take::<Members>(key);
    let parts = key.parts();
    let Some(endpoints_key) = view.cluster.key("", "endpoints", parts.namespace, parts.name) else { return Ok(plan) };
    let Some(service) = view.load(key)? else {
        // Endpoints have the Service's name but no owner reference, so garbage collection does not delete them.
        if let Some(endpoints) = view.load(&endpoints_key)? {
            deletion::delete_object(&mut plan, view, endpoints, context.now)?;
        }
        return Ok(plan);
    };
    if typed::Metadata(&service.value).deletion_timestamp().is_some()
        || typed::Service(&service.value).r#type() == "ExternalName"
    {
        return Ok(plan);
    }
    if let Some(selector) = map_selector(typed::Service(&service.value).selector()) {
        let mut members = Members::update(kept, view, &service, selector)?;
        // The slices first: large Endpoints alone fill a plan.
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

/// The Service's ports as one Pod serves them, without named ports that the Pod does not have.
fn resolve(ports: &[Value], pod: Option<&Value>) -> Value {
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

fn container_port(pod: &Value, name: &str, protocol: &str) -> Option<i64> {
    let sidecars = typed::Pod(pod).init_containers();
    let sidecars = sidecars
        .iter()
        .filter(|container| typed::Container(container).restart_policy().unwrap_or_default() == "Always");
    typed::Pod(pod).containers().iter().chain(sidecars).find_map(|container| {
        let port = typed::Container(container).ports().iter().find(|port| {
            let of = typed::ServicePort(port).protocol();
            typed::ServicePort(port).name() == name && (of.is_empty() || of == protocol)
        })?;
        typed::ContainerPort(port).container_port()
    })
}

/// Labels of the Service, which its Endpoints and slices have too.
fn labels(service: &Value) -> serde_json::Map<String, Value> {
    let mut labels = typed::Metadata(service).labels().cloned().unwrap_or_default();
    if typed::Service(service).cluster_ip().unwrap_or_default() == "None" {
        labels.insert(HEADLESS.into(), "".into());
    } else {
        labels.remove(HEADLESS);
    }
    labels
}

/// Distributes the members over the slices. Those that are settled take no part, unless their room is needed.
fn write_slices(
    plan: &mut Plan,
    view: &View<'_>,
    service: &StoredObject,
    members: &mut Members,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let distribution = typed::Service(&service.value).traffic_distribution();
    let groups = |loose: &[Vec<Arc<Member>>]| -> Vec<Group> {
        let group = |alike: &Vec<Arc<Member>>| {
            let ports = alike.first().map(|first| first.port_list()).unwrap_or_default();
            Group::new("IPv4", ports, alike.iter().map(|member| member.endpoint(distribution)).collect())
        };
        loose.iter().map(group).collect()
    };
    let cached = slices::cached(view, service.uid(), MANAGER);
    members.unsettle_changed(&cached);
    let open =
        |members: &Members| slices::load(view, cached.iter().copied().filter(|slice| !members.is_settled(&slice.key)));
    let (mut existing, mut loose) = (open(members)?, members.loose());
    let mut wanted = groups(&loose);
    if existing.len() < cached.len() {
        let mut has_more = false;
        for (alike, unplaced) in loose.iter().zip(slices::count_unplaced(&existing, &wanted, SLICE_MAX)) {
            has_more |= alike.first().is_some_and(|first| members.make_room(&first.ports, unplaced, SLICE_MAX));
        }
        if has_more {
            (existing, loose) = (open(members)?, members.loose());
            wanted = groups(&loose);
        }
    }
    if members.count() == 0 {
        // A Service without Pods has one empty slice, so that clients can tell it from one that was not reconciled yet.
        wanted.push(Group::new("IPv4", json!([]), Vec::new()));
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
    for Unchanged { key, revision, group, listed } in slices.write(plan, view, existing, wanted, context)? {
        if let Some(alike) = loose.get(group) {
            members.settle(key, revision, listed.iter().filter_map(|at| alike.get(*at).cloned()).collect());
        }
    }
    Ok(())
}
