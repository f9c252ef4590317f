//! [`Cluster`]: the cached objects of one cluster, with indexes by owner, node, label and kind.
//!
//! The cache is what controllers read. It has only a few fields of each object. A *definition* is a
//! `CustomResourceDefinition`.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Scope, Verb, split_api_version};
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_values::event::ObjectReference;
use quilt_values::label_selector::LabelSelector;

use crate::cache::definition::{self, Definition};
use crate::cache::failures::Failures;
use crate::cache::label_index::LabelIndex;
use crate::cache::object::{Object, Owner};
use crate::cache::tally::Tallies;

type Keys = BTreeSet<Arc<Key>>;

/// Looking up one Pod by its key takes at least as long as scanning this many Pods.
const SCANNED_PER_LOOKUP: usize = 4;

/// The cached objects of one cluster, as of one revision.
#[derive(Debug, Default)]
pub struct Cluster {
    id: String,
    revision: Revision,
    objects: BTreeMap<Arc<Key>, Arc<Object>>,
    by_owner: HashMap<String, Keys>,
    by_node: HashMap<String, Keys>,
    /// Pods by label. This index compares keys by their address, so it holds clones of the `Arc`s that are the keys of
    /// `objects`. Those stay the same through all versions of a Pod.
    by_label: LabelIndex,
    /// CustomResourceDefinitions by group and kind.
    by_kind: HashMap<(String, String), Keys>,
    finished_pods: usize,
    pub(crate) failures: Failures,
    pub(crate) tallies: Tallies,
}

/// A change of one cached object.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: Key,
    /// `None` when the object was created.
    pub before: Option<Arc<Object>>,
    /// `None` when the object was deleted.
    pub after: Option<Arc<Object>>,
}

impl Change {
    /// Returns the versions before and after the change, as far as they exist.
    pub fn versions(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.before.iter().chain(self.after.iter())
    }
}

impl Cluster {
    #[must_use]
    pub fn new(id: &str) -> Self {
        Self { id: id.to_owned(), ..Self::default() }
    }

    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The revision up to which every change is included.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Notes that every change up to `revision` is included.
    pub fn advance_to(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Adds or replaces an object, and updates the indexes.
    pub fn put(&mut self, mut object: Object) -> Change {
        let (handle, known) = self.objects.get_key_value(&object.key).unzip();
        let handle = Arc::clone(handle.unwrap_or(&object.handle));

        // Save memory by sharing equal labels and owners with the previous version, or else with another object of the
        // same owner.
        let sibling = || self.objects.get(self.by_owner.get(&object.owners.first()?.uid)?.first()?);
        if let Some(similar) = known.or_else(sibling) {
            object.share(similar);
        }

        let key = object.key.clone();
        let object = Arc::new(object);
        let before = self.objects.insert(Arc::clone(&handle), Arc::clone(&object));

        match before.as_deref().map(|before| (before, before.pod().zip(object.pod()))) {
            // Most changes concern a Pod's status or its binding, which leaves the other indexes as they are.
            Some((before, Some((old, new)))) if before.owners == object.owners && before.labels == object.labels => {
                if old.node != new.node {
                    remove_from_index(&mut self.by_node, old.node.as_str(), &key);
                    self.index_by_node(&new.node, &handle);
                }
            }
            Some((before, _)) => {
                self.unindex(&handle, before);
                self.index(&handle, &object);
            }
            None => self.index(&handle, &object),
        }

        let change = Change { key, before, after: Some(object) };
        self.count_change(&change);
        change
    }

    pub fn remove(&mut self, key: &Key) -> Change {
        let before = self.objects.remove_entry(key);
        if let Some((handle, before)) = &before {
            self.unindex(handle, before);
            self.failures.forget_owner(&before.uid);
        }

        let change = Change { key: key.clone(), before: before.map(|(_, object)| object), after: None };
        self.count_change(&change);
        change
    }

    fn count_change(&mut self, change: &Change) {
        self.finished_pods += usize::from(change.after.as_deref().is_some_and(Object::is_finished_pod));
        self.finished_pods -= usize::from(change.before.as_deref().is_some_and(Object::is_finished_pod));
        self.tallies.note(self, change);
    }

    pub(crate) const fn count_finished_pods(&self) -> usize {
        self.finished_pods
    }

    fn index(&mut self, handle: &Arc<Key>, object: &Object) {
        for owner in object.owners.iter() {
            self.by_owner.entry(owner.uid.clone()).or_default().insert(Arc::clone(handle));
        }
        if let Some(definition) = object.definition() {
            self.by_kind.entry(kind_index_key(definition)).or_default().insert(Arc::clone(handle));
        }
        if let Some(pod) = object.pod() {
            self.index_by_node(&pod.node, handle);
            self.by_label.add_pod(handle, &object.labels);
        }
    }

    fn index_by_node(&mut self, node: &str, key: &Arc<Key>) {
        if !node.is_empty() {
            self.by_node.entry(node.to_owned()).or_default().insert(Arc::clone(key));
        }
    }

    fn unindex(&mut self, handle: &Arc<Key>, object: &Object) {
        for owner in object.owners.iter() {
            remove_from_index(&mut self.by_owner, &owner.uid, &object.key);
        }
        if let Some(definition) = object.definition() {
            remove_from_index(&mut self.by_kind, &kind_index_key(definition), &object.key);
        }
        if let Some(pod) = object.pod() {
            remove_from_index(&mut self.by_node, pod.node.as_str(), &object.key);
            self.by_label.remove_pod(handle, &object.labels);
        }
    }

    #[must_use]
    pub fn get(&self, key: &Key) -> Option<&Arc<Object>> {
        self.objects.get(key)
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.values()
    }

    /// Returns the cached objects after a key, or all of them.
    pub fn after(&self, key: Option<&Key>) -> impl Iterator<Item = &Arc<Object>> + use<'_> {
        let from = key.map_or(Bound::Unbounded, Bound::Excluded);
        self.objects.range::<Key, _>((from, Bound::Unbounded)).map(|(_, object)| object)
    }

    /// Cached objects whose key starts with `prefix`.
    pub fn under<'a>(&'a self, prefix: &KeyPrefix) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let prefix = prefix.clone();
        // Keys sort by their bytes, so the prefix sorts before every key under it.
        let start = Key::from_bytes(lowest_key(prefix.bytes())).ok();
        let from = start.map_or(Bound::Unbounded, Bound::Included);
        self.objects
            .range((from, Bound::Unbounded))
            .take_while(move |(key, _)| prefix.contains(key))
            .map(|(_, object)| object)
    }

    /// Cached objects of one resource, in `namespace` or, when that is empty, in all.
    pub fn resource<'a>(
        &'a self,
        group: &str,
        resource: &str,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let prefix = if namespace.is_empty() {
            KeyPrefix::resource(&self.id, group, resource)
        } else {
            KeyPrefix::namespace(&self.id, group, resource, namespace)
        };
        prefix.ok().into_iter().flat_map(|prefix| self.under(&prefix))
    }

    /// All definitions of custom resources.
    pub fn definitions(&self) -> impl Iterator<Item = (&Object, &Definition)> {
        let objects = self.resource(definition::GROUP, definition::RESOURCE, "");
        objects.filter_map(|object| Some((&**object, object.definition()?)))
    }

    /// The CustomResourceDefinition of the objects that are stored under this group and resource.
    #[must_use]
    pub fn definition(&self, group: &str, resource: &str) -> Option<&Arc<Object>> {
        self.get(&self.key(definition::GROUP, definition::RESOURCE, "", &format!("{resource}.{group}"))?)
    }

    /// The definition that serves this version of a custom kind.
    fn served_definition(&self, group: &str, version: &str, kind: &str) -> Option<&Definition> {
        let keys = self.by_kind.get(&(group.to_owned(), kind.to_owned())).into_iter().flatten();
        let mut definitions = keys.filter_map(|key| self.get(key)?.definition());
        definitions.find(|definition| definition.accepted.kind == kind && definition.serves(version))
    }

    /// Objects that name `uid` as an owner.
    pub fn owned_by(&self, uid: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.by_owner.get(uid).into_iter().flatten().filter_map(|key| self.objects.get(key))
    }

    /// Pods whose managing controller is `uid`.
    pub fn pods_of(&self, uid: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.owned_by(uid)
            .filter(move |object| object.pod().is_some() && object.controller().is_some_and(|owner| owner.uid == uid))
    }

    /// Pods bound to `node`.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.by_node.get(node).into_iter().flatten().filter_map(|key| self.objects.get(key))
    }

    /// Pods of `namespace` that `selector` selects.
    #[must_use]
    pub fn pods_matching(&self, namespace: &str, selector: &LabelSelector) -> Vec<&Arc<Object>> {
        let limit = self.objects.len() / SCANNED_PER_LOOKUP;
        if let Some(keys) =
            selector.pinned().and_then(|(label, value)| self.by_label.find_pods(namespace, label, value, limit))
        {
            return keys
                .into_iter()
                .filter_map(|key| self.objects.get(key))
                .filter(|object| selector.matches_labels(&object.labels))
                .collect();
        }

        self.resource("", "pods", namespace).filter(|object| selector.matches_labels(&object.labels)).collect()
    }

    #[must_use]
    pub fn node(&self, name: &str) -> Option<&Arc<Object>> {
        self.get(&self.key("", "nodes", "", name)?)
    }

    /// The key of an object of this cluster; `None` for names that cannot be in a key.
    #[must_use]
    pub fn key(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Key> {
        Key::new(&self.id, group, resource, namespace, name).ok()
    }

    /// Returns a cached object as the subject of an Event.
    pub(crate) fn refer_to(&self, key: &Key) -> Option<ObjectReference> {
        let parts = key.parts();
        let uid = &self.get(key)?.uid;
        if let Some(kind) = registry().stored(parts.group, parts.resource) {
            return Some(kind.refer_to(parts.namespace, parts.name, uid));
        }

        let definition = self.definition(parts.group, parts.resource)?.definition()?;
        let version = definition.versions.iter().find(|version| version.served)?;
        Some(ObjectReference {
            api_version: format!("{}/{}", parts.group, version.name).into(),
            kind: definition.names.kind.clone().into(),
            ..ObjectReference::pod(parts.namespace, parts.name, uid)
        })
    }

    /// Whether `namespace` is being deleted, so that nothing may be created in it.
    #[must_use]
    pub fn is_terminating(&self, namespace: &str) -> bool {
        let key = self.key("", "namespaces", "", namespace);
        key.and_then(|key| self.get(&key)).is_some_and(|namespace| namespace.deletion.is_some())
    }

    /// Returns the key of an owner of `object`, which is in the object's own namespace or in none.
    ///
    /// # Errors
    /// The reference cannot be followed. That does not say whether the owner exists.
    pub fn owner_key(&self, object: &Object, owner: &Owner) -> Result<Key, Unresolvable> {
        let (group, version) = split_api_version(&owner.api_version);
        let built_in = registry().kind(group, version, &owner.kind).filter(|kind| kind.allows(Verb::Get));
        let (group, plural, scope) = if let Some(kind) = built_in {
            (&*kind.storage_group, &*kind.plural, kind.scope)
        } else {
            let definition = self.served_definition(group, version, &owner.kind).ok_or(Unresolvable::UnknownKind)?;
            (group, definition.names.plural.as_str(), definition.scope)
        };

        let namespace = match scope {
            Scope::Cluster => "",
            Scope::Namespaced if object.namespace().is_empty() => return Err(Unresolvable::NamespacedOwner),
            Scope::Namespaced => object.namespace(),
        };
        self.key(group, plural, namespace, &owner.name).ok_or(Unresolvable::UnknownKind)
    }
}

/// Why an owner reference cannot be followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unresolvable {
    /// Nothing of that group, version and kind is served here (yet), or nothing can have that name.
    UnknownKind,
    /// A cluster-scoped object names a namespaced owner, whose namespace the reference cannot say.
    NamespacedOwner,
}

fn kind_index_key(definition: &Definition) -> (String, String) {
    (definition.group.clone(), definition.names.kind.clone())
}

fn remove_from_index<K: Borrow<Q> + Hash + Eq, Q: Hash + Eq + ?Sized>(
    index: &mut HashMap<K, Keys>,
    entry: &Q,
    key: &Key,
) {
    if let Some(keys) = index.get_mut(entry) {
        keys.remove(key);
        if keys.is_empty() {
            index.remove(entry);
        }
    }
}

/// Returns the lowest possible key under a prefix. A key has five parts (cluster, group, resource, namespace and name),
/// each ended by a zero byte, and the missing parts are empty.
fn lowest_key(prefix: &Bytes) -> Bytes {
    let parts = prefix.iter().filter(|byte| **byte == 0).count();
    let mut bytes = prefix.to_vec();
    bytes.resize(prefix.len() + 5_usize.saturating_sub(parts), 0);
    bytes.into()
}
