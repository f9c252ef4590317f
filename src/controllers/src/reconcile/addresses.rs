//! Creates the IPAddress of a cluster IP that has none, and keeps a ServiceCIDR as long as Services depend on it.
//!
//! The API writes an IPAddress together with its Service. The IPAddress is missing if the Service was created by an
//! earlier release of quiltd, which wrote no IPAddresses, or if the IPAddress was deleted.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::net::Ipv4Addr;

use quilt_objects::rules::system_objects::addresses::{
    self, DEFAULT_RANGE, IP_ADDRESSES, RANGE_FINALIZER, SERVICE_CIDRS,
};
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_values::well_known::INTERNAL_GROUP;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::plan::{Plan, deletion};
use crate::typed::{self, kind};
pub use crate::view::ip_range::Range;
use crate::view::{LoadError, ReconcileContext, View};

/// The internal resource whose records are the allocated cluster IPs.
const ALLOCATED: &str = "serviceips";
const PAGE_RECORDS: u32 = 500;

/// Reconciles the Service, the IPAddress or the ServiceCIDR at `key`.
pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let parts = key.parts();
    match (parts.group, parts.resource) {
        SERVICE_CIDRS => protect_range(&mut plan, view, key, context)?,
        IP_ADDRESSES => create_address(&mut plan, view, parts.name, context)?,
        _ => {
            if let Some(service) = view.load_as::<kind::Service>(key)? {
                create_address(&mut plan, view, service.fields().cluster_ip().unwrap_or_default(), context)?;
            }
        }
    }
    Ok(plan)
}

/// Creates the IPAddress of `ip`, if that address is allocated to a Service and has no IPAddress.
fn create_address(plan: &mut Plan, view: &View<'_>, ip: &str, context: &mut ReconcileContext) -> Result<(), LoadError> {
    let key = |(group, resource): (&str, &str)| view.cluster.key(group, resource, "", ip);
    let Some((address, claim)) = key(IP_ADDRESSES).zip(key((INTERNAL_GROUP, ALLOCATED))) else { return Ok(()) };

    if view.source.record(&address)?.is_none()
        && let Some(record) = view.source.record(&claim)?
    {
        let holder: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        plan.rely_on(&claim, Revision::new(record.mod_revision));
        plan.create(address, addresses::ip_address(&context.new_metadata("", ip), &holder));
    }
    Ok(())
}

/// Creates the ServiceCIDR of the cluster's default range of cluster IPs, if that ServiceCIDR is missing.
pub(super) fn create_default_range(
    plan: &mut Plan,
    view: &View<'_>,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    if let Some(Range { first, prefix }) = view.settings.service_range
        && let Some(key) = view.cluster.key(SERVICE_CIDRS.0, SERVICE_CIDRS.1, "", DEFAULT_RANGE)
        && view.source.record(&key)?.is_none()
    {
        let own = context.new_metadata("", DEFAULT_RANGE);
        plan.create(key, addresses::default_range(&own, &format!("{first}/{prefix}")));
    }
    Ok(())
}

impl Range {
    fn from_service_cidr(object: typed::ServiceCidr<'_>) -> Option<Self> {
        object.cidrs().iter().find_map(|cidr| Self::parse(cidr.as_str()?))
    }
}

/// Maintains the finalizer and the condition `Ready` of a ServiceCIDR, and removes the finalizer of a deleted
/// ServiceCIDR once no Service needs it.
fn protect_range(plan: &mut Plan, view: &View<'_>, key: &Key, context: &ReconcileContext) -> Result<(), LoadError> {
    let Some(mut range) = view.load_as::<kind::ServiceCidr>(key)? else { return Ok(()) };
    let is_kept = typed::Metadata(&range.value).finalizers().iter().any(|own| own == RANGE_FINALIZER);

    let (status, reason, message) = if !range.is_terminating() {
        if is_kept && condition::is_true(&range.value, "Ready") {
            return Ok(());
        }
        if !is_kept {
            field::push(&mut range.value, &["metadata", "finalizers"], RANGE_FINALIZER);
        }
        ("True", "", "Kubernetes Service CIDR is ready")
    } else if !is_kept {
        return Ok(());
    } else if is_needed(plan, view, Range::from_service_cidr(range.fields()))? {
        let message =
            "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";
        ("False", "Terminating", message)
    } else {
        deletion::remove_finalizer(plan, view.cluster, range, RANGE_FINALIZER);
        return Ok(());
    };

    let now = context.now.rfc3339();
    let ready =
        json!({"type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": now});
    let is_changed = condition::set(&mut range.value, ready);
    if is_changed || !is_kept {
        // Write the finalizer and the condition together or not at all: a ServiceCIDR may be ready only if its
        // finalizer protects the addresses that it hands out.
        let group = plan.begin_group();
        plan.update(range);
        plan.admit_group(group, view, context.now)?;
    }
    Ok(())
}

/// Whether a Service has an address in `range` that no other ServiceCIDR covers. If not, the plan gets the precondition
/// that the ServiceCIDRs which overlap `range` are unchanged.
fn is_needed(plan: &mut Plan, view: &View<'_>, range: Option<Range>) -> Result<bool, LoadError> {
    let (Some(range), Ok(prefix)) = (range, KeyPrefix::resource(view.cluster.id(), INTERNAL_GROUP, ALLOCATED)) else {
        return Ok(false);
    };

    let mut others = Vec::new();
    for other in view.cluster.resource(SERVICE_CIDRS.0, SERVICE_CIDRS.1, "").filter(|other| other.deletion.is_none()) {
        let Some(other) = view.load_as::<kind::ServiceCidr>(&other.key)?.filter(|other| !other.is_terminating()) else {
            continue;
        };
        let overlaps = |own: &Range| own.contains(range.first) || range.contains(own.first);
        if let Some(own) = Range::from_service_cidr(other.fields()).filter(overlaps) {
            let other = other.into_stored();
            others.push((own, other.key, other.revision));
        }
    }

    let is_covered = |ip: Ipv4Addr| {
        view.settings.service_range.iter().chain(others.iter().map(|(own, ..)| own)).any(|own| own.contains(ip))
    };

    let mut after = None;
    loop {
        let mut page = view.source.page(&prefix, after.as_ref(), PAGE_RECORDS)?;
        let mut ips = page.iter().filter_map(|(key, _)| key.parts().name.parse::<Ipv4Addr>().ok());
        if ips.any(|ip| range.contains(ip) && !is_covered(ip)) {
            return Ok(true);
        }

        let Some((last, _)) = page.pop() else { break };
        after = Some(last);
    }

    for (_, key, revision) in &others {
        plan.rely_on(key, *revision);
    }
    Ok(false)
}
