//! Garbage collection: an object is deleted after its owners. With finalizer `foregroundDeletion` an owner waits until
//! its dependents are deleted; with `orphan` they lose their references to it and stay.
//!
//! An object is deleted only when each of its owners was looked up, and either does not exist or is waiting for its
//! dependents. If an owner reference cannot be resolved, the owner may exist, so the object stays. It also stays if the
//! kind of a missing owner was not served yet when the object was created: such an object was copied from another
//! cluster, where its owner is.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::{HashMap, HashSet};

use quilt_objects::kinds::api_version;
use quilt_objects::kinds::registry::registry;
use quilt_proto::{Key, Revision};
use quilt_values::field;
use quilt_values::stored::StoredObject;
use serde_json::Value;

use crate::cache::Unresolvable;
use crate::cache::definition::Definition;
use crate::cache::markers::{FOREGROUND, ORPHAN, is_node_lease};
use crate::cache::object::{Object, Owner};
use crate::plan::deletion::{delete_object, remove_finalizer};
use crate::plan::{EventType, ObjectReference, Plan, Write};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// The time until the removal of owner references is tried again for the finalizer `orphan`. A webhook may undo that
/// removal, and nothing wakes this controller when the webhook stops doing so.
const ORPHAN_RETRY_SECS: u64 = 30;
/// The maximum number of namespaces to search for an owner that is not in its dependent's namespace.
const NAMESPACES_MAX: usize = 100;
/// The maximum number of one object's missing owners that are looked for in other namespaces.
const SEARCHED_OWNERS_MAX: usize = 8;
/// The maximum number of one object's owners whose revisions become preconditions of a plan. A transaction has a
/// limited number of preconditions.
const GUARDED_OWNERS_MAX: usize = 8;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    if is_node_lease(key) {
        return collect_node_lease(view, key, context);
    }

    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };

    if object.deletion.is_some() {
        let holds = |finalizer: &str| object.finalizers.iter().any(|held| held == finalizer);
        if holds(ORPHAN) {
            orphan_dependents(&mut plan, view, object, context)?;
        } else if holds(FOREGROUND) {
            delete_dependents(&mut plan, view, object, context)?;
        }
        return Ok(plan);
    }

    if !object.owners.is_empty() {
        follow_owners(&mut plan, view, object, context)?;
    }
    Ok(plan)
}

/// Collects the Lease of a deleted Node. Such Leases change too often to be in the controllers' cache, so the Lease is
/// read from the store.
fn collect_node_lease(view: &View<'_>, key: &Key, context: &ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(record) = view.source.record(key)? else { return Ok(plan) };
    let lease = Object::read(key, Revision::new(record.mod_revision), &record.value)
        .map_err(|source| LoadError::Corrupt { key: key.clone(), source })?;

    follow_owners(&mut plan, view, &lease, context)?;
    Ok(plan)
}

/// Removes the references to the owner from its dependents, then the finalizer from the owner.
fn orphan_dependents(
    plan: &mut Plan,
    view: &View<'_>,
    owner: &Object,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    for dependent in view.cluster.owned_by(&owner.uid) {
        if plan.is_full() {
            return Ok(());
        }
        let Some(mut loaded) = view.load_if_current(dependent)? else {
            plan.more = true;
            return Ok(());
        };
        remove_owners(&mut loaded.value, |reference| typed::OwnerReference(reference).uid() == owner.uid);

        let request = plan.begin_group();
        plan.update(loaded);
        plan.admit_group(request, view, context.now)?;
    }

    // Remove the finalizer only if the plan really orphans every dependent. Admission may refuse or undo an update, and
    // a dependent that still refers to the owner would be deleted after it.
    let is_orphan = |dependent: &&Value| {
        let references = typed::Metadata(dependent).owner_references();
        references.iter().all(|reference| typed::OwnerReference(reference).uid() != owner.uid)
    };
    let orphans = plan.writes.iter().filter_map(Write::value).filter(is_orphan).count();
    if orphans == view.cluster.owned_by(&owner.uid).count()
        && let Some(loaded) = view.load_if_current(owner)?
    {
        remove_finalizer(plan, view.cluster, loaded, ORPHAN);
    } else {
        plan.requeue(context.now.plus_secs(ORPHAN_RETRY_SECS));
    }
    Ok(())
}

/// Deletes the dependents that have no other owner; removes the owner's finalizer once none is left that blocks it.
fn delete_dependents(
    plan: &mut Plan,
    view: &View<'_>,
    owner: &Object,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    let mut blocked = false;
    for dependent in view.cluster.owned_by(&owner.uid) {
        if plan.is_full() {
            return Ok(());
        }
        // A reference that has the owner's uid but resolves to another object does not block the owner's deletion: that
        // reference would never be removed.
        blocked |= dependent.owners.iter().any(|reference| {
            let resolves_here = || view.cluster.owner_key(dependent, reference).is_ok_and(|key| key == owner.key);
            reference.uid == owner.uid && reference.blocks && resolves_here()
        });

        if dependent.deletion.is_none() {
            follow_owners(plan, view, dependent, context)?;
        }
    }

    if !blocked && let Some(loaded) = view.load_if_current(owner)? {
        remove_finalizer(plan, view.cluster, loaded, FOREGROUND);
    }
    Ok(())
}

/// Deletes a dependent; in the foreground if it has dependents of its own.
fn delete_with_dependents(
    plan: &mut Plan,
    view: &View<'_>,
    dependent: &Object,
    mut loaded: StoredObject,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    if view.cluster.owned_by(&dependent.uid).next().is_none() {
        return delete_object(plan, view, loaded, context.now).map(drop);
    }

    if view.cluster.owned_by(&dependent.uid).any(|of| waits_for_dependents(of)) {
        // Stop this object from blocking its owners' deletion, because objects that own each other would wait for each
        // other forever.
        for reference in field::items_mut(&mut loaded.value, &["metadata", "ownerReferences"]) {
            field::set(reference, &["blockOwnerDeletion"], false);
        }
    }

    // The owner is being deleted in the foreground, so delete the dependent that way too, whatever its own finalizers
    // ask for.
    field::retain(&mut loaded.value, &["metadata", "finalizers"], |held| held != ORPHAN && held != FOREGROUND);
    field::push(&mut loaded.value, &["metadata", "finalizers"], FOREGROUND);
    delete_object(plan, view, loaded, context.now).map(drop)
}

fn waits_for_dependents(object: &Object) -> bool {
    object.deletion.is_some() && object.finalizers.iter().any(|held| held == FOREGROUND)
}

/// The state of an object's owners.
#[derive(Default)]
struct Owners<'a> {
    /// Whether an owner exists that is not waiting for its dependents.
    exists: bool,
    /// The owners that wait until their dependents are deleted.
    waiting: Vec<&'a Owner>,
    /// The owners that do not exist.
    missing: Vec<&'a Owner>,
    /// The revisions of the waiting and the absent owners. They become preconditions of the plan, because restoring an
    /// earlier state of the cluster can bring these owners back with their uids.
    versions: Vec<(Key, Revision)>,
}

/// Deletes an object whose owners are all missing or waiting for their dependents. If the object still has another
/// owner, only its references to the missing and the waiting owners are removed.
pub(super) fn follow_owners(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    context: &ReconcileContext,
) -> Result<(), LoadError> {
    let Some(owners) = find_owners(plan, view, object)? else { return Ok(()) };
    if owners.missing.is_empty() && owners.waiting.is_empty() {
        return Ok(());
    }

    let Some(mut loaded) = view.load_if_current(object)? else { return Ok(()) };
    plan.relies_on.extend(owners.versions.iter().take(GUARDED_OWNERS_MAX).cloned());

    if owners.exists {
        let useless: HashSet<&str> =
            owners.missing.iter().chain(&owners.waiting).map(|owner| owner.uid.as_str()).collect();
        remove_owners(&mut loaded.value, |reference| useless.contains(typed::OwnerReference(reference).uid()));

        let request = plan.begin_group();
        plan.update(loaded);
        plan.admit_group(request, view, context.now)?;
        return Ok(());
    }

    if !owners.waiting.is_empty() {
        return delete_with_dependents(plan, view, object, loaded, context);
    }

    for owner in owners.missing.iter().take(SEARCHED_OWNERS_MAX) {
        if is_in_another_namespace(view, object, owner)? {
            report_invalid(plan, view, object, owner);
        }
    }
    delete_object(plan, view, loaded, context.now).map(drop)
}

/// Looks up all owners of an object. Returns `None` if a reference does not show whether its owner exists. Then nothing
/// is decided about the object.
fn find_owners<'a>(plan: &mut Plan, view: &View<'_>, object: &'a Object) -> Result<Option<Owners<'a>>, LoadError> {
    let mut owners = Owners::default();
    let mut resolvable = true;
    // Load each key only once, because references with different uids can name the same large object.
    let mut loaded = HashMap::new();
    for owner in object.owners.iter() {
        let key = match view.cluster.owner_key(object, owner) {
            Ok(key) => key,
            Err(why) => {
                if why == Unresolvable::NamespacedOwner {
                    report_invalid(plan, view, object, owner);
                }
                resolvable = false;
                continue;
            }
        };

        if view.cluster.get(&key).is_some_and(|cached| cached.uid == owner.uid && cached.deletion.is_none()) {
            owners.exists = true;
            continue;
        }

        // Most kinds are not in the controllers' cache, so the owner is read from the store.
        if !loaded.contains_key(&key) {
            loaded.insert(key.clone(), view.load(&key)?.as_ref().map(StoredOwner::new));
        }

        let found = loaded.get(&key).and_then(Option::as_ref);
        if found.is_none() {
            owners.versions.push((key.clone(), Revision::ZERO));
        }
        let Some(found) = found.filter(|found| found.uid == owner.uid) else {
            if was_served(view, object, &key) {
                owners.missing.push(owner);
            } else {
                resolvable = false;
            }
            continue;
        };

        if found.is_waiting {
            owners.waiting.push(owner);
            owners.versions.push((key, found.revision));
        } else {
            owners.exists = true;
        }
    }

    Ok(resolvable.then_some(owners))
}

/// The identity and the state of the object that an owner reference names.
struct StoredOwner {
    uid: String,
    revision: Revision,
    /// The object is being deleted, and waits for its dependents.
    is_waiting: bool,
}

impl StoredOwner {
    fn new(object: &StoredObject) -> Self {
        let finalizers = typed::Metadata(&object.value).finalizers();
        let is_waiting = object.is_terminating() && finalizers.iter().any(|held| held == FOREGROUND);
        Self { uid: object.uid().to_owned(), revision: object.revision, is_waiting }
    }
}

/// Whether the kind of the owner at `key` was served when `object` was created, so that the owner can have existed here.
fn was_served(view: &View<'_>, object: &Object, key: &Key) -> bool {
    let parts = key.parts();
    if registry().stored(parts.group, parts.resource).is_some() {
        return true;
    }

    let definition = view.cluster.definition(parts.group, parts.resource).and_then(|found| found.definition());
    let since = definition.and_then(Definition::established_at);
    since.is_some_and(|since| since <= object.created)
}

/// Whether an owner that is not in the object's namespace is in another one. The answer only decides whether an Event
/// is recorded, so the search is kept short: it covers a limited number of namespaces, and skips references with
/// `controller: true`, which always name an owner in the right namespace.
fn is_in_another_namespace(view: &View<'_>, object: &Object, owner: &Owner) -> Result<bool, LoadError> {
    if owner.controller {
        return Ok(false);
    }

    let Ok(here) = view.cluster.owner_key(object, owner) else { return Ok(false) };
    let parts = here.parts();
    if parts.namespace.is_empty() {
        return Ok(false);
    }

    for namespace in view.cluster.resource("", "namespaces", "").take(NAMESPACES_MAX) {
        let Some(key) = view.cluster.key(parts.group, parts.resource, namespace.name(), parts.name) else { continue };
        if view.load(&key)?.is_some_and(|found| typed::Metadata(&found.value).uid() == owner.uid) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reports an owner that is not in the namespace of its dependent, in the words of Kubernetes.
fn report_invalid(plan: &mut Plan, view: &View<'_>, object: &Object, owner: &Owner) {
    let Some(reference) = reference(view, object) else { return };
    let Owner { api_version, kind: owner_kind, name, uid, .. } = owner;
    let namespace = object.namespace();
    let message = format!(
        "ownerRef [{api_version}/{owner_kind}, namespace: {namespace}, name: {name}, uid: {uid}] \
         does not exist in namespace {namespace:?}"
    );
    plan.record_event(reference, EventType::Warning, "OwnerRefInvalidNamespace", message);
}

/// Returns an object of any kind as the subject of an Event.
fn reference(view: &View<'_>, object: &Object) -> Option<ObjectReference> {
    let parts = object.key.parts();
    if let Some(kind) = registry().stored(parts.group, parts.resource) {
        return Some(kind.refer_to(parts.namespace, parts.name, &object.uid));
    }

    let definition = view.cluster.definition(parts.group, parts.resource)?.definition()?;
    Some(ObjectReference {
        field_path: String::new(),
        api_version: api_version(parts.group, definition.storage_version()?).into(),
        kind: definition.accepted.kind.clone().into(),
        namespace: parts.namespace.to_owned(),
        name: parts.name.to_owned(),
        uid: object.uid.to_string(),
    })
}

fn remove_owners(object: &mut Value, which: impl Fn(&Value) -> bool) {
    field::retain(object, &["metadata", "ownerReferences"], |reference| !which(reference));
}
