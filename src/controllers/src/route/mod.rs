//! Decides which objects are cached, and which controllers have to reconcile which keys after an object has changed.
//!
//! [`work_of`] is the entry point. Its helpers each add the work for one reason to a set. `services.rs` and
//! `storage.rs` have the reasons that concern Services and volumes.
//!
//! A unit of *work* is a controller with a key to reconcile. An object is *followed* if its changes cause work although
//! it is not cached, and *plain* if it is neither cached nor followed. A *definition* is a CustomResourceDefinition.

mod services;
mod storage;

use std::collections::BTreeSet;
use std::sync::Arc;

use quilt_objects::admission::quota;
use quilt_objects::kinds::split_api_version;
use quilt_objects::rules::system_objects;
use quilt_objects::rules::system_objects::addresses::{IP_ADDRESSES, SERVICE_CIDRS};
use quilt_objects::rules::system_objects::served::{API_SERVICES, AUTOMANAGED};
use quilt_proto::{Event, Key, Record};
use quilt_values::{k3s, well_known};

use crate::cache::markers::{CLUSTER_ROLES, NODE_LEASES, RBAC_GROUP, is_node_lease};
use crate::cache::object::{Facts, Labels, Object, Owner, Phase};
use crate::cache::{Change, Cluster, definition};
use crate::reconcile::{aggregation, finished_pods, job, load_balancer, slices, taint};
use crate::view::work::Controller;
pub use crate::view::work::Work;

/// Whether controllers act on a kind. `group` is the group that the kind is stored in.
#[must_use]
pub fn acts_on(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        (
            "",
            "pods"
                | "nodes"
                | "services"
                | "namespaces"
                | "replicationcontrollers"
                | "persistentvolumeclaims"
                | "persistentvolumes"
                | "resourcequotas"
                | "limitranges"
        ) | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets" | "controllerrevisions")
            | ("batch", "jobs" | "cronjobs")
            | ("autoscaling", "horizontalpodautoscalers")
            | ("policy", "poddisruptionbudgets")
            | ("scheduling.k8s.io", "priorityclasses")
            | ("quilt.sh", "workloads")
            | SERVICE_CIDRS
            | ("storage.k8s.io", "storageclasses" | "volumeattachments")
            | (definition::GROUP, definition::RESOURCE)
    )
}

fn is_acted_on(key: &Key) -> bool {
    let parts = key.parts();
    acts_on(parts.group, parts.resource)
}

fn is_api_service(key: &Key) -> bool {
    let parts = key.parts();
    (parts.group, parts.resource) == API_SERVICES
}

/// Whether an object is cached.
///
/// That holds for the kinds that controllers act on, and for any object that has owners or finalizers or is being
/// deleted. It also holds for the APIServices that the control plane maintains for definitions, the EndpointSlices that
/// it maintains for the Pods of Services, and the ClusterRoles that are aggregated or have a label other than that of
/// the default roles.
#[must_use]
pub fn is_cached(object: &Object) -> bool {
    let is_gathered = is_followed(&object.key) && aggregation::is_cached(&object.labels, &object.facts);
    is_acted_on(&object.key)
        || is_gathered
        || slices::find_service(object).is_some()
        || (is_api_service(&object.key) && object.labels.get(AUTOMANAGED).is_some_and(|value| value == "true"))
        || !object.owners.is_empty()
        || !object.finalizers.is_empty()
        || object.deletion.is_some()
}

/// Whether a text search of the stored bytes shows that an object is plain. Most objects are plain, and the search is
/// much faster than parsing them.
#[must_use]
pub fn is_plain(key: &Key, stored: &[u8]) -> bool {
    const REASONS: [&str; 3] = ["\"ownerReferences\"", "\"finalizers\"", "\"deletionTimestamp\""];
    let is_of_definitions = |text: &str| is_api_service(key) && text.contains("/automanaged\":\"true\"");
    let lacks_reasons = |text: &str| !REASONS.iter().any(|reason| text.contains(reason)) && !is_of_definitions(text);
    let is_slice = key.parts().resource == slices::SLICES.1;
    !is_acted_on(key) && !is_followed(key) && !is_slice && std::str::from_utf8(stored).is_ok_and(lacks_reasons)
}

/// Whether no controller reads a record: the control plane's own records, and kinds that change often and matter to no
/// controller.
#[must_use]
pub fn is_ignored(key: &Key) -> bool {
    let parts = key.parts();
    matches!((parts.group, parts.resource), ("internal.quilt.sh", _) | ("", "events")) || is_node_lease(key)
}

/// Whether changes of this object cause work even if it is not cached. That holds for the ClusterRoles, which an
/// aggregated role may gather.
#[must_use]
pub fn is_followed(key: &Key) -> bool {
    let parts = key.parts();
    (parts.group, parts.resource) == (RBAC_GROUP, CLUSTER_ROLES)
}

/// Whether a change may cause work or be a heartbeat. A large object counts as one that does, since searching it would
/// take too long.
#[must_use]
pub fn may_cause_work(event: &Event) -> bool {
    const SEARCHED_BYTES_MAX: usize = 16 << 10;

    let key = &event.key;
    if is_ignored(key) {
        return is_node_lease(key);
    }

    let is_known_plain = |record: &Record| record.value.len() <= SEARCHED_BYTES_MAX && is_plain(key, &record.value);
    let stays_plain =
        || event.record.as_deref().is_some_and(is_known_plain) && event.previous.as_deref().is_none_or(is_known_plain);
    is_read_uncached(key) || !stays_plain()
}

/// Whether [`work_of_uncached`] has work for changes of this key.
fn is_read_uncached(key: &Key) -> bool {
    let parts = key.parts();
    match (parts.group, parts.resource) {
        ("", "configmaps") => parts.name == system_objects::ROOT_CA,
        ("", "endpoints" | "serviceaccounts")
        | ("node.k8s.io", "runtimeclasses")
        | ("storage.k8s.io", "csidrivers") => true,
        _ => false,
    }
}

/// Adds the work that a change causes. `deleted_uid` is the uid of an object that was deleted, cached or not.
pub fn work_of(cluster: &Cluster, change: &Change, deleted_uid: Option<&str>, into: &mut BTreeSet<Work>) {
    if change.versions().any(|object| object.node().is_some()) {
        affected_by_node(cluster, change.key.parts().name, into);
        services::affected_by_capacity(cluster, change, into);
        if change.after.is_none() {
            let (group, resource, namespace) = NODE_LEASES;
            let lease = cluster.key(group, resource, namespace, change.key.parts().name);
            queue_key(Controller::Garbage, lease, into);
        }
    }

    work_without_pods_of_node(cluster, change, deleted_uid, into);
}

/// Adds the work for an object as if it had just been created. The caller must do so for all cached objects, because
/// for a Node this leaves out the work of its Pods.
pub fn work_of_cached(cluster: &Cluster, object: &Arc<Object>, into: &mut BTreeSet<Work>) {
    let change = Change { key: object.key.clone(), before: None, after: Some(Arc::clone(object)) };
    work_without_pods_of_node(cluster, &change, None, into);
}

fn work_without_pods_of_node(cluster: &Cluster, change: &Change, deleted_uid: Option<&str>, into: &mut BTreeSet<Work>) {
    for object in change.versions().skip(usize::from(affects_the_same(change))) {
        queue_own_controller(cluster, object, into);
        queue_owners(cluster, object, into);
    }

    if let Some(after) = &change.after {
        if after.is_finished_pod() && !change.before.as_deref().is_some_and(Object::is_finished_pod) {
            queue_key(Controller::Termination, finished_pods::key(cluster), into);
        }

        let finalizing = after.deletion.is_some() && !after.finalizers.is_empty();
        if finalizing || (change.before.is_none() && !after.owners.is_empty()) || owners_changed(change) {
            into.insert((Controller::Garbage, change.key.clone()));
        }
        if after.deletion.is_some() && change.before.as_ref().is_none_or(|before| before.deletion.is_none()) {
            // This object has begun to be deleted. Queue again the dependents of the same owners whose own deletion
            // waits for garbage collection.
            for owner in after.owners.iter() {
                into.extend(cluster.tallies.finalizing(&owner.uid).into_iter().map(|key| (Controller::Garbage, key)));
            }
        }
    }

    if let Some(uid) = deleted_uid {
        for dependent in cluster.owned_by(uid) {
            into.insert((Controller::Garbage, dependent.key.clone()));
            // Queue the Pod for the controller that removes its Job's finalizer. Nothing else would remove it: the Job
            // is gone, and garbage collection does not change a Pod that is already being deleted.
            if dependent.deletion.is_some() && job::is_tracked(dependent) {
                into.insert((Controller::Termination, dependent.key.clone()));
            }
        }
    }

    affected_by_definition(cluster, change, into);
    affected_by_address(cluster, change, into);
    affected_by_role(cluster, change, into);
    affected_by_node_rules(cluster, change, into);
    affected_by_limits(cluster, change, into);
    queue_quota_recounts(cluster, change, into);
    services::work_of(cluster, change, into);
    storage::work_of(cluster, change, into);
    if affects_load_balancers(change) {
        queue_load_balancers(cluster, into);
    }

    if change.after.is_none() {
        continue_definition_deletion(cluster, &change.key, into);
        continue_namespace_deletion(cluster, &change.key, into);
        restore_defaults(cluster, &change.key, into);
        wake_stateful_set(cluster, &change.key, into);
    }

    wake_waiting_owners(cluster, change, into);
}

/// Queues a key for a controller. Callers pass `None` if they have nothing to queue, or if an object's name does not
/// make a valid key.
fn queue_key(controller: Controller, key: Option<Key>, into: &mut BTreeSet<Work>) {
    if let Some(key) = key {
        into.insert((controller, key));
    }
}

/// Queues a new Service or a changed IPAddress or ServiceCIDR, and the ServiceCIDRs whose deletion may have waited for
/// this change.
fn affected_by_address(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let parts = change.key.parts();
    match (parts.group, parts.resource) {
        ("", "services") if change.before.is_none() => {}
        IP_ADDRESSES | SERVICE_CIDRS => {
            let waiting =
                cluster.resource(SERVICE_CIDRS.0, SERVICE_CIDRS.1, "").filter(|range| range.deletion.is_some());
            into.extend(waiting.map(|range| (Controller::Addresses, range.key.clone())));
        }
        _ => return,
    }

    into.insert((Controller::Addresses, change.key.clone()));
}

fn queue_load_balancers(cluster: &Cluster, into: &mut BTreeSet<Work>) {
    queue_key(Controller::LoadBalancer, load_balancer::key(cluster), into);
}

/// Whether a change concerns a Service of the type `LoadBalancer`, a node that carries the traffic of such Services or
/// restricts them by its label, or a Pod with host ports. A change of such a Pod does not count if the Pod keeps its
/// node and neither ends nor begins to be deleted.
fn affects_load_balancers(change: &Change) -> bool {
    let is_affected = |object: &Arc<Object>| match &object.facts {
        Facts::Service(service) => service.balancer.is_some(),
        Facts::Node(node) => node.network.is_some() || object.labels.contains_key(k3s::ENABLE_LB),
        Facts::Pod(pod) => !pod.host_ports.is_empty(),
        _ => false,
    };

    let place = |pod: &Object| pod.pod().map(|facts| (facts.node.clone(), pod.is_active_pod()));
    let stays = || {
        change.before.as_deref().and_then(place).is_some_and(|old| Some(old) == change.after.as_deref().and_then(place))
    };
    change.versions().any(is_affected) && !stays()
}

/// Whether the new version of a Pod causes all the work that the old version would, so that the old one can be skipped.
fn affects_the_same(change: &Change) -> bool {
    let Some((before, after)) = change.before.as_ref().zip(change.after.as_ref()) else { return false };
    let Some((old, new)) = before.pod().zip(after.pod()) else { return false };
    (&before.labels, &before.owners, &before.finalizers) == (&after.labels, &after.owners, &after.finalizers)
        && (before.deletion, &old.claims) == (after.deletion, &new.claims)
        && (old.node.is_empty() || old.node == new.node)
}

/// Adds the work after a change of a kind that controllers read but do not cache as a whole.
///
/// Changed Endpoints are corrected, or mirrored into EndpointSlices, by their Service's controller. Owners such as
/// ReplicaSets are queued for a ServiceAccount or a RuntimeClass, because their Pods may have been refused without it.
/// A changed ConfigMap `kube-root-ca.crt` is repaired. The Endpoints of `default/kubernetes` also affect the Services
/// of type `LoadBalancer`, and a CSIDriver affects the attachment of volumes to nodes.
pub fn work_of_uncached(cluster: &Cluster, key: &Key, into: &mut BTreeSet<Work>) {
    if !is_read_uncached(key) {
        return;
    }

    let parts = key.parts();
    match (parts.group, parts.resource) {
        ("", "endpoints") => {
            let service = cluster.key("", "services", parts.namespace, parts.name);
            queue_key(Controller::Endpoints, service.filter(|key| cluster.get(key).is_some()), into);
            if (parts.namespace, parts.name) == well_known::API_SERVICE {
                queue_load_balancers(cluster, into);
            }
        }
        ("", "configmaps") => restore_defaults(cluster, key, into),
        ("", "serviceaccounts") => wake_owners(cluster, parts.namespace, into),
        ("node.k8s.io", "runtimeclasses") => wake_owners(cluster, "", into),
        ("storage.k8s.io", "csidrivers") => storage::queue_attachments(cluster.resource("", "nodes", ""), into),
        _ => {}
    }
}

/// Queues all DaemonSets when a node comes or goes, or when its labels or taints change, which decide whether a
/// DaemonSet has a Pod there.
fn affected_by_node_rules(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let mut nodes = change.versions().filter_map(|object| Some((&object.labels, &object.node()?.taints)));
    let (Some(one), other) = (nodes.next(), nodes.next()) else { return };
    if other != Some(one) {
        let sets = cluster.resource("apps", "daemonsets", "");
        into.extend(sets.map(|set| (Controller::DaemonSet, set.key.clone())));
    }
}

/// Queues all objects that create Pods, directly or not, because admission may now allow what it has refused them. It
/// does so in `namespace` or, when that is empty, in all namespaces.
fn wake_owners(cluster: &Cluster, namespace: &str, into: &mut BTreeSet<Work>) {
    const OWNERS: [(Controller, &str, &str); 8] = [
        (Controller::Workload, "quilt.sh", "workloads"),
        (Controller::Deployment, "apps", "deployments"),
        (Controller::ReplicaSet, "apps", "replicasets"),
        (Controller::ReplicaSet, "", "replicationcontrollers"),
        (Controller::StatefulSet, "apps", "statefulsets"),
        (Controller::DaemonSet, "apps", "daemonsets"),
        (Controller::CronJob, "batch", "cronjobs"),
        (Controller::Job, "batch", "jobs"),
    ];

    for (controller, group, resource) in OWNERS {
        let owners = cluster.resource(group, resource, namespace);
        into.extend(owners.map(|owner| (controller, owner.key.clone())));
    }
}

/// Queues a new or changed quota. If a change of a quota, a LimitRange, a PriorityClass or a Namespace's labels may let
/// admission allow more, it also queues the objects that create Pods.
fn affected_by_limits(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let parts = change.key.parts();
    if let ("", "namespaces", Some(before), Some(after)) = (parts.group, parts.resource, &change.before, &change.after)
        && before.labels != after.labels
    {
        // Pod Security may allow more now.
        wake_owners(cluster, parts.name, into);
    }

    let facts = |version: &Option<Arc<Object>>| match version.as_ref().map(|object| &object.facts) {
        Some(Facts::Quota(facts)) => Some(facts.clone()),
        _ => None,
    };
    let permits_more = match (parts.group, parts.resource, facts(&change.before), facts(&change.after)) {
        ("", "limitranges", ..) => change.before.is_some(),
        ("scheduling.k8s.io", "priorityclasses", ..) => change.before.is_none(),
        (_, _, Some(_), None) => true,
        (_, _, before, Some(after)) => {
            let is_same = before.as_ref().is_some_and(|before| before.spec == after.spec);
            if !is_same || !quota::is_counted(&after.spec, &after.status) {
                into.insert((Controller::Quota, change.key.clone()));
            }
            before.is_some_and(|before| quota::frees(&before.status, &after.status))
        }
        _ => false,
    };

    if permits_more {
        wake_owners(cluster, parts.namespace, into);
        let read_limits = |version| facts(version).map(|quota| quota.status["hard"].clone());
        if read_limits(&change.before) != read_limits(&change.after) {
            wake_other_creators(cluster, parts.namespace, into);
        }
    }
}

/// Queues the controllers that create a namespace's Endpoints, default objects (such as the ServiceAccount `default`)
/// and ephemeral claims. That is too much work for each change of a quota's usage, so only new limits cause it.
fn wake_other_creators(cluster: &Cluster, namespace: &str, into: &mut BTreeSet<Work>) {
    queue_key(Controller::NamespaceDefaults, cluster.key("", "namespaces", "", namespace), into);
    into.extend(
        cluster.resource("", "services", namespace).map(|service| (Controller::Endpoints, service.key.clone())),
    );

    for pod in cluster.resource("", "pods", namespace) {
        if pod.pod().is_some_and(|facts| facts.ephemeral_claims > 0) {
            into.insert((Controller::Ephemeral, pod.key.clone()));
        }
    }
}

/// Queues the quotas whose usage may have fallen: after a deletion, the end or resize of a Pod, or the change of a
/// Service.
fn queue_quota_recounts(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let has_ended = |object: &Object| object.pod().is_some_and(|pod| pod.phase >= Phase::Succeeded);
    let parts = change.key.parts();

    let uses_less = match (&change.before, &change.after) {
        (_, None) => true,
        (Some(before), Some(after)) => {
            let generation = |object: &Object| object.pod().map(|pod| pod.generation);
            (has_ended(after) && !has_ended(before))
                || generation(after) != generation(before)
                || (parts.group, parts.resource) == ("", "services")
        }
        (None, Some(_)) => false,
    };

    if !uses_less || parts.namespace.is_empty() {
        return;
    }

    for quota in cluster.resource("", "resourcequotas", parts.namespace) {
        if let Facts::Quota(facts) = &quota.facts
            && quota::users(&facts.spec).contains(&(parts.group.to_owned(), parts.resource.to_owned()))
        {
            into.insert((Controller::Quota, quota.key.clone()));
        }
    }
}

/// Queues the aggregated roles that gather the rules of a changed role, and a changed aggregated role itself.
fn affected_by_role(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    if !is_followed(&change.key) {
        return;
    }

    for role in cluster.resource(RBAC_GROUP, CLUSTER_ROLES, "") {
        let Facts::Gathers(selectors) = &role.facts else { continue };
        let gathers = |labels: &Labels| selectors.iter().any(|selector| selector.matches_labels(labels));
        if role.key == change.key
            || change.versions().any(|version| gathers(&version.labels))
            || aggregation::matches_uncached(selectors)
        {
            into.insert((Controller::Aggregation, role.key.clone()));
        }
    }
}

/// Queues the work after a change of a definition. That includes all definitions of its API group, because the change
/// may take or release a name that another of them requests.
fn affected_by_definition(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    for definition in change.versions().filter_map(|object| object.definition()) {
        let group = cluster.key(definition::GROUP, definition::RESOURCE, "", &definition.group);
        queue_key(Controller::Definition, group, into);
        let names = definition.versions.iter().map(|version| format!("{}.{}", version.name, definition.group));
        let keys = names.filter_map(|name| cluster.key(API_SERVICES.0, API_SERVICES.1, "", &name));
        into.extend(keys.map(|key| (Controller::Definition, key)));
    }

    if is_api_service(&change.key) {
        into.insert((Controller::Definition, change.key.clone()));
    }

    let Some(after) = &change.after else { return };
    if after.deletion.is_some() && after.definition().is_some() {
        into.insert((Controller::CustomObjects, after.key.clone()));
    }

    if let (Some(before), Some(after)) =
        (change.before.as_ref().and_then(|before| before.definition()), after.definition())
        && !before.serves_the_same(after)
    {
        // Queue the objects with an owner in this API group for garbage collection, because their owner references may
        // have become resolvable.
        let refers = |owner: &Owner| split_api_version(&owner.api_version).0 == after.group;
        let dependents = cluster.all().filter(|object| object.owners.iter().any(refers));
        into.extend(dependents.map(|object| (Controller::Garbage, object.key.clone())));
    }
}

/// Continues the deletion of a definition once the last of its custom objects is gone. A finalizer may have delayed the
/// removal of that object.
fn continue_definition_deletion(cluster: &Cluster, key: &Key, into: &mut BTreeSet<Work>) {
    let parts = key.parts();
    if let Some(definition) = cluster.definition(parts.group, parts.resource)
        && definition.deletion.is_some()
        && cluster.resource(parts.group, parts.resource, "").next().is_none()
    {
        into.insert((Controller::CustomObjects, definition.key.clone()));
    }
}

fn owners_changed(change: &Change) -> bool {
    match (&change.before, &change.after) {
        (Some(before), Some(after)) => before.owners != after.owners,
        _ => false,
    }
}

/// Queues an owner that is being deleted and may wait for its dependents, when a dependent was deleted or has changed
/// its owner reference.
fn wake_waiting_owners(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let Some(before) = &change.before else { return };
    let after = change.after.as_ref().map_or(&[][..], |after| &after.owners);
    for owner in before.owners.iter().filter(|owner| !after.contains(owner)) {
        if let Ok(key) = cluster.owner_key(before, owner)
            && cluster.get(&key).is_some_and(|owner| owner.deletion.is_some())
        {
            into.insert((Controller::Garbage, key));
        }
    }
}

/// Queues an object for the controller of its own kind.
fn queue_own_controller(cluster: &Cluster, object: &Object, into: &mut BTreeSet<Work>) {
    let parts = object.key.parts();
    let controller = match (parts.group, parts.resource) {
        ("quilt.sh", "workloads") => Controller::Workload,
        ("apps", "deployments") => Controller::Deployment,
        ("apps", "replicasets") | ("", "replicationcontrollers") => Controller::ReplicaSet,
        ("apps", "statefulsets") => Controller::StatefulSet,
        ("apps", "daemonsets") => Controller::DaemonSet,
        ("batch", "jobs") => Controller::Job,
        ("batch", "cronjobs") => Controller::CronJob,
        ("autoscaling", "horizontalpodautoscalers") => Controller::Autoscaler,
        ("policy", "poddisruptionbudgets") => Controller::Budget,
        ("", "services") => Controller::Endpoints,
        ("", "persistentvolumeclaims") => Controller::Claim,
        ("", "persistentvolumes") => Controller::Volume,
        ("", "namespaces") => {
            let controller =
                if object.deletion.is_some() { Controller::Namespace } else { Controller::NamespaceDefaults };
            into.insert((controller, object.key.clone()));
            return;
        }
        ("", "nodes") => Controller::Node,
        ("", "pods") => {
            affected_by_pod(cluster, object, into);
            return;
        }
        _ => return,
    };

    into.insert((controller, object.key.clone()));
}

/// Queues the work for the Pods on a node, because the node's state affects the Pods, their owners, and the Services
/// that send them traffic.
fn affected_by_node(cluster: &Cluster, node: &str, into: &mut BTreeSet<Work>) {
    for pod in cluster.on_node(node) {
        affected_by_pod(cluster, pod, into);
        queue_owners(cluster, pod, into);
    }
}

fn affected_by_pod(cluster: &Cluster, pod: &Object, into: &mut BTreeSet<Work>) {
    let facts = pod.pod();
    let node_removed = facts.is_some_and(|facts| !facts.node.is_empty() && cluster.node(&facts.node).is_none());
    if pod.deletion.is_some() || node_removed || job::is_abandoned(cluster, pod) {
        into.insert((Controller::Termination, pod.key.clone()));
    }

    if let Some(facts) = facts
        && let Some(node) = cluster.node(&facts.node)
        && node.node().is_some_and(|node| node.draining || taint::evicts(node))
    {
        into.insert((Controller::Node, node.key.clone()));
    }

    for claim in facts.into_iter().flat_map(|facts| facts.claims.iter()) {
        let claim = cluster.key("", "persistentvolumeclaims", pod.namespace(), claim);
        queue_key(Controller::Claim, claim, into);
    }

    for service in cluster.resource("", "services", pod.namespace()) {
        if let Some(facts) = service.service()
            && facts.selector.as_ref().is_some_and(|selector| selector.matches_labels(&pod.labels))
        {
            into.insert((Controller::Endpoints, service.key.clone()));
            if facts.balancer.is_some_and(|balancer| balancer.is_local) {
                queue_load_balancers(cluster, into);
            }
        }
    }

    if pod.may_be_disrupted && pod.is_active_pod() {
        into.insert((Controller::Budget, pod.key.clone()));
    }
    for budget in cluster.resource("policy", "poddisruptionbudgets", pod.namespace()) {
        if let Facts::Selects(Some(selector)) = &budget.facts
            && selector.matches_labels(&pod.labels)
        {
            into.insert((Controller::Budget, budget.key.clone()));
        }
    }

    if pod.controller().is_none() {
        // A Pod without a controller may be adopted.
        let adopting = [
            (Controller::ReplicaSet, "apps", "replicasets"),
            (Controller::ReplicaSet, "", "replicationcontrollers"),
            (Controller::StatefulSet, "apps", "statefulsets"),
            (Controller::DaemonSet, "apps", "daemonsets"),
            (Controller::Job, "batch", "jobs"),
        ];
        for (controller, group, resource) in adopting {
            for owner in cluster.resource(group, resource, pod.namespace()) {
                if let Facts::Selects(Some(selector)) = &owner.facts
                    && selector.matches_labels(&pod.labels)
                {
                    into.insert((controller, owner.key.clone()));
                }
            }
        }
    }
}

/// Queues the owner that controls the object. For a Pod of a `ReplicaSet`, it also queues that set's Deployment.
fn queue_owners(cluster: &Cluster, object: &Object, into: &mut BTreeSet<Work>) {
    let Some(owner) = object.controller() else {
        let parts = object.key.parts();
        if (parts.group, parts.resource) == ("apps", "replicasets") {
            // Queue all Deployments of the namespace, because one of them may adopt this ReplicaSet.
            for deployment in cluster.resource("apps", "deployments", object.namespace()) {
                into.insert((Controller::Deployment, deployment.key.clone()));
            }
        }
        return;
    };

    let (controller, group, resource) = match (split_api_version(&owner.api_version).0, owner.kind.as_str()) {
        ("quilt.sh", "Workload") => (Controller::Workload, "quilt.sh", "workloads"),
        ("apps", "Deployment") => (Controller::Deployment, "apps", "deployments"),
        ("apps", "ReplicaSet") => (Controller::ReplicaSet, "apps", "replicasets"),
        ("", "ReplicationController") => (Controller::ReplicaSet, "", "replicationcontrollers"),
        ("apps", "StatefulSet") => (Controller::StatefulSet, "apps", "statefulsets"),
        ("apps", "DaemonSet") => (Controller::DaemonSet, "apps", "daemonsets"),
        ("batch", "Job") => (Controller::Job, "batch", "jobs"),
        ("batch", "CronJob") => (Controller::CronJob, "batch", "cronjobs"),
        // The Endpoints of a Service have its name.
        ("", "Service" | "Endpoints") => (Controller::Endpoints, "", "services"),
        ("", "PersistentVolume") => (Controller::Volume, "", "persistentvolumes"),
        _ => return,
    };

    let namespace = if controller == Controller::Volume { "" } else { object.namespace() };
    let Some(key) = cluster.key(group, resource, namespace, &owner.name) else { return };

    // Queue the owner's owner only when starting from a Pod. ReplicaSets can name each other as their controller, so
    // the recursion might not end otherwise.
    if controller == Controller::ReplicaSet
        && object.pod().is_some()
        && let Some(set) = cluster.get(&key)
    {
        queue_owners(cluster, set, into);
    }

    into.insert((controller, key));
}

/// Queues the StatefulSets that may be waiting to reuse the name of a deleted Pod or claim.
fn wake_stateful_set(cluster: &Cluster, key: &Key, into: &mut BTreeSet<Work>) {
    let parts = key.parts();
    if !matches!((parts.group, parts.resource), ("", "pods" | "persistentvolumeclaims")) {
        return;
    }

    let Some((owner, _)) = parts.name.rsplit_once('-') else { return };
    let sets = cluster.resource("apps", "statefulsets", parts.namespace);
    into.extend(sets.filter(|set| owner.ends_with(set.name())).map(|set| (Controller::StatefulSet, set.key.clone())));
}

/// Queues the namespace in which a default object, such as the ServiceAccount `default`, has to be restored. Any
/// deleted Service queues the namespace `default`, because it may have held the address that the Service
/// `default/kubernetes` needs.
fn restore_defaults(cluster: &Cluster, key: &Key, into: &mut BTreeSet<Work>) {
    let parts = key.parts();
    let namespace = match (parts.group, parts.resource, parts.name) {
        ("", "serviceaccounts", system_objects::SERVICE_ACCOUNT) | ("", "configmaps", system_objects::ROOT_CA) => {
            parts.namespace
        }
        ("", "services", _) | (_, "servicecidrs", _) => well_known::API_SERVICE.0,
        (group, resource, name) if system_objects::is_cluster_object(group, resource, name) => {
            system_objects::CLUSTER_OBJECTS_NAMESPACE
        }
        _ => return,
    };

    let namespace = cluster.key("", "namespaces", "", namespace);
    if let Some(key) = namespace.filter(|key| cluster.get(key).is_some_and(|namespace| namespace.deletion.is_none())) {
        into.insert((Controller::NamespaceDefaults, key));
    }
}

/// Continues the deletion of a namespace when an object in it was deleted, unless Pods are left. The Pods are all
/// deleted first, and a large namespace must not count its remaining Pods again after each deleted Pod.
fn continue_namespace_deletion(cluster: &Cluster, key: &Key, into: &mut BTreeSet<Work>) {
    let namespace = key.parts().namespace;
    if cluster.is_terminating(namespace)
        && cluster.resource("", "pods", namespace).next().is_none()
        && let Some(key) = cluster.key("", "namespaces", "", namespace)
    {
        into.insert((Controller::Namespace, key));
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::Revision;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_set_may_name_itself_as_its_controller() {
        let mut cluster = Cluster::new("c");
        let mut work = BTreeSet::new();
        let key = Key::new("c", "apps", "replicasets", "n", "x").expect("valid");
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "x", "uid": "u", "controller": true});
        let stored = json!({"metadata": {"uid": "u", "ownerReferences": [owner]}}).to_string();
        let change = cluster.put(Object::read(&key, Revision::new(1), stored.as_bytes()).expect("an object"));

        work_of(&cluster, &change, None, &mut work);
        assert_eq!(work, [(Controller::ReplicaSet, key.clone()), (Controller::Garbage, key)].into());
    }

    /// `is_plain` never accepts an object that has to be cached. It may reject an object whose user data looks like
    /// metadata, which only costs the time to parse that object.
    #[test]
    fn plain_objects_are_not_cached() {
        let check = |group: &str, resource: &str, object: &Value, expected: bool| {
            let key = Key::new("c", group, resource, "n", "x").expect("valid");
            let stored = object.to_string();
            assert_eq!(is_plain(&key, stored.as_bytes()), expected, "{key:?} {stored}");
            let cached = is_cached(&Object::read(&key, Revision::new(1), stored.as_bytes()).expect("an object"));
            assert!(!(expected && cached), "{key:?} {stored}");
        };

        let managed = json!([{"fieldsV1": {"f:metadata": {"f:finalizers": {}, "f:ownerReferences": {}}}}]);
        check("", "configmaps", &json!({"metadata": {"uid": "u", "managedFields": managed}}), true);
        check("", "configmaps", &json!({"data": {"finalizers": "a"}, "metadata": {}}), false);

        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"});
        for metadata in [
            json!({"finalizers": ["a/b"]}),
            json!({"ownerReferences": [owner]}),
            json!({"deletionTimestamp": "2026-01-01T00:00:00Z"}),
        ] {
            check("example.com", "things", &json!({"metadata": metadata}), false);
        }

        check("", "pods", &json!({"metadata": {}}), false);
        check(RBAC_GROUP, CLUSTER_ROLES, &json!({"metadata": {}}), false);
    }
}
