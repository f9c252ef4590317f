//! Mirrors the Endpoints of a Service without a selector, which users write, to `EndpointSlices`, which clients read.

use std::collections::BTreeMap;
use std::net::IpAddr;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::LAST_APPLIED;
use serde_json::{Value, json};

use super::slices::{self, Group, MIRROR_MANAGER, Slices};
use super::subsets;
use crate::plan::{EventType, ObjectReference, Plan, deletion, pods};
use crate::typed::{self, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// Label of Endpoints that are not mirrored.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotation of Endpoints that only serve as a lock for leader election, and so are not mirrored.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotations that are not copied.
const OWN_ANNOTATIONS: [&str; 2] = [LAST_APPLIED, "endpoints.kubernetes.io/last-change-trigger-time"];
/// The maximum number of addresses that are mirrored from one subset. It is also the capacity of one slice.
const ADDRESSES_MAX: usize = 1000;

/// Makes the slices of the Endpoints at `key` match their subsets.
pub(super) fn mirror(
    plan: &mut Plan,
    view: &View<'_>,
    key: &Key,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    // The slices of deleted Endpoints are deleted as their dependents.
    let Some(endpoints) = view.load_as::<kind::Endpoints>(key)? else { return Ok(()) };

    let labels = typed::Metadata(&endpoints.value).labels().cloned().unwrap_or_default();
    let mut annotations = typed::Metadata(&endpoints.value).annotations().cloned().unwrap_or_default();
    if annotations.contains_key(LEADER) || labels.get(SKIP).is_some_and(|skip| skip == "true") {
        return remove(plan, view, endpoints.uid(), context.now);
    }
    annotations.retain(|name, _| !OWN_ANNOTATIONS.contains(&name.as_str()));

    let parts = key.parts();
    let slices = Slices {
        manager: MIRROR_MANAGER,
        capacity: ADDRESSES_MAX,
        namespace: parts.namespace,
        service: parts.name,
        owner: pods::controller_reference("v1", "Endpoints", &endpoints.value),
        is_terminating: endpoints.is_terminating(),
        labels,
        annotations: Some(annotations),
    };

    let Mirrored { groups, invalid, surplus } = Mirrored::from_endpoints(endpoints.fields());
    let existing = slices::load(view, slices::cached(view, endpoints.uid(), MIRROR_MANAGER))?;
    slices.write(plan, view, existing, groups, context)?;
    if plan.writes.is_empty() {
        return Ok(());
    }

    plan.rely_on(key, endpoints.revision);
    let reference = ObjectReference::from_object("v1", "Endpoints", &endpoints.value);
    if invalid > 0 {
        let message = format!("Skipped {invalid} invalid IP addresses when mirroring to EndpointSlices");
        plan.record_event(reference.clone(), EventType::Warning, "InvalidIPAddress", message);
    }
    if surplus > 0 {
        let message = format!(
            "A max of {ADDRESSES_MAX} addresses can be mirrored to EndpointSlices per Endpoints subset. \
             {surplus} addresses were skipped"
        );
        plan.record_event(reference, EventType::Warning, "TooManyAddressesToMirror", message);
    }
    Ok(())
}

/// Removes the slices that were mirrored from the Endpoints `uid`.
pub(super) fn remove(plan: &mut Plan, view: &View<'_>, uid: &str, now: Timestamp) -> Result<(), LoadError> {
    for slice in slices::load(view, slices::cached(view, uid, MIRROR_MANAGER))? {
        if plan.is_full() {
            break;
        }
        deletion::delete_object(plan, view, slice, now)?;
    }
    Ok(())
}

/// The endpoints of slices that the subsets of Endpoints become.
#[derive(Default)]
struct Mirrored {
    groups: Vec<Group>,
    /// The number of addresses that are not valid IP addresses.
    invalid: usize,
    /// The number of addresses beyond the limit.
    surplus: usize,
}

impl Mirrored {
    fn from_endpoints(endpoints: typed::Endpoints<'_>) -> Self {
        let mut mirrored = Self::default();
        // One slice has one type of address and one list of ports.
        let mut groups: BTreeMap<(&'static str, String), (Value, Vec<Value>)> = BTreeMap::new();
        for subset in &subsets::repack(endpoints.subsets().to_vec()) {
            let ports = typed::EndpointSubset(subset).ports_json().cloned().unwrap_or_else(|| json!([]));
            let group = ports.to_string();

            let addresses = subsets::ADDRESS_LISTS
                .into_iter()
                .flat_map(|(list, is_ready)| field::items(subset, &[list]).iter().map(move |one| (one, is_ready)));
            let mut added = 0;
            for (address, is_ready) in addresses {
                let Ok(ip) = typed::EndpointAddress(address).ip().parse::<IpAddr>() else {
                    mirrored.invalid += 1;
                    continue;
                };
                if added >= ADDRESSES_MAX {
                    mirrored.surplus += 1;
                    continue;
                }
                added += 1;

                let address_type = if ip.to_canonical().is_ipv4() { "IPv4" } else { "IPv6" };
                let (_, endpoints) =
                    groups.entry((address_type, group.clone())).or_insert_with(|| (ports.clone(), Vec::new()));
                endpoints.push(endpoint(address, is_ready));
            }
        }

        let group = |((address_type, _), (ports, endpoints))| Group::new(address_type, ports, endpoints);
        mirrored.groups = groups.into_iter().map(group).collect();
        mirrored
    }
}

fn endpoint(address: &Value, is_ready: bool) -> Value {
    let ip = typed::EndpointAddress(address).ip();
    let mut endpoint = json!({ "addresses": [ip], "conditions": { "ready": is_ready } });
    for field in ["targetRef", "nodeName", "hostname"] {
        field::keep(&mut endpoint, address, &[field]);
    }
    endpoint
}
