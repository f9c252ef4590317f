//! Counts the Pods that a disruption budget expects: the sum of the *scales* (desired replica counts) of their
//! controllers. A scale that is unknown is never guessed, since a guess from the Pods that are left would shrink with
//! each eviction.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::split_api_version;
use quilt_proto::Key;
use quilt_values::field;

use crate::cache::object::{Object, Owner};
use crate::view::{LoadError, View};

#[derive(Debug, thiserror::Error)]
pub(super) enum ScaleError {
    #[error("no matches for kind {kind:?} in version {api_version:?}")]
    UnknownKind { kind: String, api_version: String },
    #[error("{resource} does not implement the scale subresource")]
    NotScalable { resource: String },
    #[error("found no controllers for pod {pod:?}")]
    NoController { pod: String },
    #[error("the spec replicas field {path:?} does not exist")]
    NoReplicas { path: String },
    #[error(transparent)]
    Unreadable(#[from] LoadError),
}

/// Sums the scales of the controllers of a budget's Pods. The `ReplicaSets` of a Deployment count as that Deployment.
pub(super) fn sum_scales<'a>(
    view: &View<'a>,
    budget: &Object,
    controllers: impl Iterator<Item = &'a Owner>,
) -> Result<i64, ScaleError> {
    let mut scales = BTreeMap::new();
    for controller in controllers {
        let owner = find_deployment(view, budget, controller).unwrap_or(controller);
        if let Entry::Vacant(unknown) = scales.entry(&owner.uid) {
            unknown.insert(read_scale(view, budget, owner)?);
        }
    }

    Ok(scales.into_values().fold(0, i64::saturating_add).clamp(0, i32::MAX.into()))
}

/// If `owner` is a `ReplicaSet` whose Deployment exists, returns the `ReplicaSet`'s owner reference to that Deployment.
fn find_deployment<'a>(view: &View<'a>, budget: &Object, owner: &Owner) -> Option<&'a Owner> {
    let find = |owner: &Owner, resource: &str| {
        let key = find_key(view, budget, owner)?;
        let is_wanted = (key.parts().group, key.parts().resource) == ("apps", resource);
        view.cluster.get(&key).filter(|found| is_wanted && *found.uid == *owner.uid)
    };

    let deployment = find(owner, "replicasets")?.controller()?;
    find(deployment, "deployments").map(|_| deployment)
}

/// Returns the key of an owner. References to the built-in workloads may name a version that is no longer served.
fn find_key(view: &View<'_>, budget: &Object, owner: &Owner) -> Option<Key> {
    let resource = match (split_api_version(&owner.api_version).0, owner.kind.as_str()) {
        ("apps" | "extensions", "ReplicaSet") => "replicasets",
        ("apps" | "extensions", "Deployment") => "deployments",
        ("apps", "StatefulSet") => "statefulsets",
        // Resolve the Pod's owner reference as if the budget had it. That is the same, since both are in one namespace.
        _ => return view.cluster.owner_key(budget, owner).ok(),
    };
    view.cluster.key("apps", resource, budget.namespace(), &owner.name)
}

/// Returns the number of replicas that an owner's spec asks for.
fn read_scale(view: &View<'_>, budget: &Object, owner: &Owner) -> Result<i64, ScaleError> {
    let Some(key) = find_key(view, budget, owner) else {
        return Err(ScaleError::UnknownKind { kind: owner.kind.clone(), api_version: owner.api_version.clone() });
    };
    let Some(path) = find_replicas_path(view, &key) else {
        let resource = format!("{}.{}", key.parts().resource, key.parts().group);
        return Err(ScaleError::NotScalable { resource: resource.trim_end_matches('.').to_owned() });
    };
    let Some(loaded) = view.load(&key)?.filter(|loaded| loaded.uid() == owner.uid) else {
        let pod = view.cluster.pods_of(&owner.uid).find(|pod| pod.namespace() == budget.namespace());
        return Err(ScaleError::NoController { pod: pod.map_or("", |pod| pod.name()).to_owned() });
    };

    let fields: Vec<&str> = path.trim_start_matches('.').split('.').collect();
    field::int(&loaded.value, &fields).ok_or_else(|| ScaleError::NoReplicas { path: path.to_owned() })
}

/// Returns where the stored object has its replicas, if its kind has the subresource `scale`.
fn find_replicas_path<'a>(view: &View<'a>, key: &Key) -> Option<&'a str> {
    let parts = key.parts();
    if let Some(kind) = registry().stored(parts.group, parts.resource) {
        return kind.subresource("scale").map(|_| ".spec.replicas");
    }

    let versions = &view.cluster.definition(parts.group, parts.resource)?.definition()?.versions;
    let mut stored_first = versions.iter().filter(|version| version.storage).chain(versions);
    stored_first.find_map(|version| field::text(&version.subresources, &["scale", "specReplicasPath"]))
}
