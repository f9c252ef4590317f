//! [`Loaded`]: a stored object whose kind is part of its type, so that its fields are read through the view of that
//! kind. A *view* borrows an object's JSON, and has one method for each field that controllers read.

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use quilt_proto::Key;
use quilt_values::stored::StoredObject;
use serde_json::Value;

use super::{RevisionedSet, kind};

/// A kind of object that controllers load. The implementations are the marker types in [`kind`].
pub(crate) trait Kind {
    /// The group and the resource under which the objects are stored. Only [`kind::AnyReplicaSet`] has several.
    const RESOURCES: &'static [(&'static str, &'static str)];
    /// The view of the kind's fields.
    type Fields<'a>;

    fn wrap(json: JsonOfKind<'_>) -> Self::Fields<'_>;

    /// Whether the object at `key` has this kind.
    fn is_stored_at(key: &Key) -> bool {
        let parts = key.parts();
        Self::RESOURCES.contains(&(parts.group, parts.resource))
    }

    /// Returns the fields of an object of unknown kind, if it has this kind.
    fn fields_of(object: &StoredObject) -> Option<Self::Fields<'_>> {
        Self::is_stored_at(&object.key).then(|| Self::wrap(JsonOfKind(&object.value)))
    }
}

/// The JSON of an object whose kind is known. Only this file creates one, so no other code can call [`Kind::wrap`].
#[derive(Clone, Copy)]
pub(crate) struct JsonOfKind<'a>(&'a Value);

impl<'a> JsonOfKind<'a> {
    pub(super) const fn get(self) -> &'a Value {
        self.0
    }
}

/// A stored object of the kind `K`. It dereferences to the [`StoredObject`], through which it is changed.
#[derive(Clone)]
pub(crate) struct Loaded<K> {
    object: StoredObject,
    kind: PhantomData<K>,
}

impl<K: Kind> Loaded<K> {
    /// Wraps an object of the kind `K`. Debug builds check the kind by the object's key.
    pub(crate) fn new(object: StoredObject) -> Self {
        debug_assert!(K::is_stored_at(&object.key), "{:?} is not among {:?}", object.key, K::RESOURCES);
        Self { object, kind: PhantomData }
    }

    pub(crate) fn fields(&self) -> K::Fields<'_> {
        K::wrap(JsonOfKind(&self.object.value))
    }

    /// Copies the object's JSON, without its key and revision.
    pub(crate) fn clone_document(&self) -> Document<K> {
        Document { json: self.object.value.clone(), kind: PhantomData }
    }

    pub(crate) fn into_stored(self) -> StoredObject {
        self.object
    }
}

impl<K> From<Loaded<K>> for StoredObject {
    fn from(loaded: Loaded<K>) -> Self {
        loaded.object
    }
}

impl<K> Deref for Loaded<K> {
    type Target = StoredObject;

    fn deref(&self) -> &StoredObject {
        &self.object
    }
}

impl<K> DerefMut for Loaded<K> {
    fn deref_mut(&mut self) -> &mut StoredObject {
        &mut self.object
    }
}

/// A copy of the JSON of a [`Loaded`] object, which keeps the object's kind.
pub(crate) struct Document<K> {
    json: Value,
    kind: PhantomData<K>,
}

impl<K: Kind> Document<K> {
    pub(crate) fn fields(&self) -> K::Fields<'_> {
        K::wrap(JsonOfKind(&self.json))
    }

    pub(crate) fn into_json(self) -> Value {
        self.json
    }
}

impl<K> Deref for Document<K> {
    type Target = Value;

    fn deref(&self) -> &Value {
        &self.json
    }
}

impl<K> DerefMut for Document<K> {
    fn deref_mut(&mut self) -> &mut Value {
        &mut self.json
    }
}

/// A kind that keeps its earlier Pod templates in ControllerRevisions.
pub(crate) trait Revisioned: Kind {
    /// The name of the kind, as owner references and Events spell it.
    const NAME: &'static str;
}

impl Revisioned for kind::DaemonSet {
    const NAME: &'static str = "DaemonSet";
}

impl Revisioned for kind::StatefulSet {
    const NAME: &'static str = "StatefulSet";
}

impl<K: Revisioned> Loaded<K> {
    /// Returns the fields that DaemonSets and StatefulSets share.
    pub(crate) const fn revisioned_fields(&self) -> RevisionedSet<'_> {
        RevisionedSet(&self.object.value)
    }
}
