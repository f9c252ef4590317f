//! Decides which Services to reconcile after a change of an EndpointSlice or of a node.

use std::collections::BTreeSet;

use super::Work;
use crate::cache::{Change, Cluster};
use crate::reconcile::endpoints::zones;
use crate::reconcile::slices;
use crate::view::work::Controller;

pub(super) fn work_of(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    // Queue the Service that the EndpointSlice's labels name, because that Service may not be the slice's owner.
    if let Some(slice) = &change.after
        && let Some(name) = slices::find_service(slice)
        && let Some(service) = cluster.key("", "services", slice.namespace(), name)
        && cluster.get(&service).is_some()
    {
        into.insert((Controller::Endpoints, service));
    }
}

/// Queues the Services whose topology hints depend on the capacity of the zones, if a node's change affects that
/// capacity.
pub(super) fn affected_by_capacity(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let before = change.before.as_deref().and_then(zones::describe_node);
    if before == change.after.as_deref().and_then(zones::describe_node) {
        return;
    }

    for service in cluster.resource("", "services", "") {
        if service.service().is_some_and(|facts| facts.has_zone_shares) {
            into.insert((Controller::Endpoints, service.key.clone()));
        }
    }
}
