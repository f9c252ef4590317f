//! Finds the objects that pruning must not delete.
//!
//! An *application* is the named set of objects that were applied from one manifest. Pruning deletes its *surplus*
//! objects, which its manifest no longer has. A surplus object is *held*, and stays, if its deletion would cascade to
//! other objects: from a Namespace to its content, from a CustomResourceDefinition to its objects, or from an owner to
//! its dependents. Those other objects *hold* it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use quilt_kube_api::Api;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::cluster_kinds::{GROUP, RESOURCE};
use quilt_kube_api::store::{NAMESPACES, contains, parse_record, visit};
use quilt_objects::admission::Resource;
use quilt_objects::rules::system_objects::{ROOT_CA, SERVICE_ACCOUNT};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::View;
use quilt_shares::allowance::{self, Exceeded};
use quilt_values::well_known::{APPLICATION, INTERNAL_GROUP};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::issue::{Issue, Subject};
use super::stored::{self, Kinds};

/// An object of the cluster, reduced to the fields that decide whether the deletion of another object cascades to it.
#[derive(Debug, Default)]
pub(super) struct Member {
    /// Empty if the object does not exist yet.
    pub(super) uid: String,
    /// The uids of its owners.
    pub(super) owners: BTreeSet<String>,
    pub(super) worth: Worth,
}

/// Where an object comes from, which decides whether it may be deleted as a side effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Worth {
    /// The control plane creates the object by itself, so the object never holds a surplus object.
    Automatic,
    /// The object is from no manifest. It may be deleted together with its owners. Otherwise it holds its Namespace and
    /// its CustomResourceDefinition.
    #[default]
    Foreign,
    /// A manifest has the object. It is deleted only if it is pruned itself.
    Applied,
}

/// The few fields that are parsed of each stored object.
#[derive(Deserialize)]
struct Outline {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    uid: String,
    owner_references: Vec<Owner>,
    deletion_timestamp: Option<IgnoredAny>,
    managed_fields: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Owner {
    #[serde(default)]
    uid: String,
}

/// Reads the objects of a cluster, without Events, the control plane's internal records, and objects that are being
/// deleted.
pub(super) fn members(api: &Api, view: &View, cluster: &str) -> Result<BTreeMap<Key, Member>, Problem> {
    let mut members = BTreeMap::new();
    let mut labelled = Vec::new();
    let Ok(prefix) = KeyPrefix::cluster(cluster) else { return Ok(members) };

    let may_be_applied = |record: &Record| {
        let has = |text: &str| contains(&record.value, text.as_bytes());
        has(APPLICATION) && (has(stored::MANAGER) || !record.sealed.is_empty())
    };

    visit(view, &prefix, |key, record| {
        let parts = key.parts();
        if parts.group == INTERNAL_GROUP || Resource::new(parts.group, parts.resource).is_exempt() {
            return Ok(ControlFlow::Continue(()));
        }

        let (Outline { metadata }, _) = parse_record(key, record)?;
        let is_automatic = match (parts.group, parts.resource, parts.name) {
            ("", "serviceaccounts", SERVICE_ACCOUNT) | ("", "configmaps", ROOT_CA) => true,
            ("", "endpoints", _) => metadata.managed_fields.is_none(),
            _ => false,
        };

        if metadata.deletion_timestamp.is_none() {
            let owners = metadata.owner_references.into_iter().map(|owner| owner.uid).collect();
            let worth = if is_automatic { Worth::Automatic } else { Worth::Foreign };
            members.insert(key.clone(), Member { uid: metadata.uid, owners, worth });
            if may_be_applied(record) {
                labelled.push(key.clone());
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;

    // Only the objects that may be from a manifest are loaded in full, to look at their `managedFields`.
    let mut kinds = Kinds::default();
    for key in labelled {
        if kinds.load(api, view, &key)?.is_some_and(|(_, object)| stored::is_applied(&object)) {
            members.entry(key).or_default().worth = Worth::Applied;
        }
    }

    Ok(members)
}

/// Returns the objects of `surplus` that are held, each with one of the objects that hold it. Iterates to a fixed
/// point.
pub(super) fn held<'a>(
    members: &'a BTreeMap<Key, Member>,
    mut surplus: BTreeSet<&'a Key>,
) -> Result<BTreeMap<&'a Key, &'a Key>, Exceeded> {
    let mut held = BTreeMap::new();
    loop {
        allowance::charge()?;
        let dependents = dependents(members, &surplus);
        let known = held.len();

        for (key, member) in members.iter().filter(|(key, _)| !surplus.contains(key)) {
            allowance::charge_step()?;
            let taken_by = dependents.get(key);
            let containers = || containers(key).filter_map(|container| surplus.get(&container).copied());
            let takers: Vec<&Key> = match member.worth {
                Worth::Applied => containers().chain(taken_by.copied().flatten()).collect(),
                Worth::Foreign if taken_by.is_none() => containers().collect(),
                Worth::Foreign | Worth::Automatic => continue,
            };
            for taker in takers {
                held.entry(taker).or_insert(key);
            }
        }

        if held.len() == known {
            return Ok(held);
        }
        // An object that stays may in turn hold its own namespace, definition or owner.
        surplus.retain(|key| !held.contains_key(key));
    }
}

/// Returns the warning that `subject` stays because of `other`.
pub(super) fn issue(subject: &Subject, other: &Key) -> Issue {
    let other = other.parts();
    let name = [other.namespace, other.name].join("/");
    let message = format!("deleting it would also delete {} {}", other.resource, name.trim_start_matches('/'));
    let hint = "keep it in the manifest, or delete it with kubectl together with all that depends on it";
    subject.issue("NOT_PRUNED", "", &message).hint(hint)
}

/// Returns the keys that the Namespace and the CustomResourceDefinition of an object would have.
fn containers(key: &Key) -> impl Iterator<Item = Key> + use<> {
    let parts = key.parts();
    let definition = Key::new(parts.cluster, GROUP, RESOURCE, "", &format!("{}.{}", parts.resource, parts.group));
    NAMESPACES.key(parts.cluster, "", parts.namespace).into_iter().chain(definition.ok())
}

/// Simulates garbage collection after the deletion of `deleted`. Returns each object that would be collected, with the
/// member of `deleted` that causes this, or with `None` if all its owners are gone already.
fn dependents<'a>(
    members: &'a BTreeMap<Key, Member>,
    deleted: &BTreeSet<&'a Key>,
) -> HashMap<&'a Key, Option<&'a Key>> {
    let uids: BTreeSet<&str> = members.values().map(|member| member.uid.as_str()).collect();
    let mut by_owner: HashMap<&str, Vec<&Key>> = HashMap::new();
    let mut owners_left: HashMap<&Key, usize> = HashMap::new();

    // A stack. Objects whose owners are gone already are pushed last, and so are handled first.
    let mut going: Vec<(&Key, Option<&Key>)> = deleted.iter().map(|key| (*key, Some(*key))).collect();
    for (key, member) in members.iter().filter(|(key, member)| !member.owners.is_empty() && !deleted.contains(key)) {
        for owner in member.owners.iter().filter(|owner| uids.contains(owner.as_str())) {
            by_owner.entry(owner).or_default().push(key);
            *owners_left.entry(key).or_default() += 1;
        }
        if !owners_left.contains_key(key) {
            going.push((key, None));
        }
    }

    let mut gone = HashMap::new();
    while let Some((key, cause)) = going.pop() {
        gone.insert(key, cause);
        let owned = members.get(key).and_then(|member| by_owner.remove(member.uid.as_str()));
        for dependent in owned.into_iter().flatten() {
            let left = owners_left.entry(dependent).or_insert(1);
            *left -= 1;
            if *left == 0 {
                going.push((dependent, cause));
            }
        }
    }

    gone
}
