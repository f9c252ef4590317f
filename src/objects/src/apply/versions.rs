//! The API versions of one kind, as server-side apply needs them. A field manager's entry in `managedFields` names its
//! fields as they are called in the version that the manager used.

use std::borrow::Cow;

use serde_json::Value;

use crate::codec::convert;
use crate::kinds::registry::registry;
use crate::kinds::schema::Node;
use crate::kinds::{Kind, split_api_version};

/// The versions in which an object can be written.
pub(super) trait Versions {
    /// The type of the object in this version. `None` if the version is no longer served: managers then lose the fields
    /// that they owned in it.
    fn root(&self, api_version: &str) -> Option<Node<'_>>;

    /// Converts `object` between two versions. Returns `None` if that is impossible.
    fn convert<'o>(&self, object: &'o Value, from: &str, to: &str) -> Option<Cow<'o, Value>>;
}

/// The versions of a kind.
pub(super) struct KindVersions<'a>(pub(super) &'a Kind);

impl KindVersions<'_> {
    /// Returns the built-in kind in this version, if it shares its stored objects with the wrapped kind.
    fn kind(&self, api_version: &str) -> Option<&Kind> {
        let own = self.0;
        if own.api_version() == api_version {
            return Some(own);
        }

        let (group, version) = split_api_version(api_version);
        let other = registry().kind(group, version, &own.kind)?;
        let stored = |kind: &Kind| (kind.storage_group.clone(), kind.storage_version.clone());
        (stored(own) == stored(other)).then_some(other)
    }
}

impl Versions for KindVersions<'_> {
    fn root(&self, api_version: &str) -> Option<Node<'_>> {
        let own = self.0;
        if own.custom.is_none() {
            return self.kind(api_version).map(Kind::node);
        }

        match own.versions.get(api_version) {
            Some(version) => Some(version.node()),
            // Without a webhook, all versions have the same field names.
            None => (!own.has_webhook()).then(|| own.node()),
        }
    }

    fn convert<'o>(&self, object: &'o Value, from: &str, to: &str) -> Option<Cow<'o, Value>> {
        if self.0.custom.is_some() {
            return convert::for_comparison(self.0, object, to).map(Cow::Owned);
        }

        let from = self.kind(from)?;
        let to = self.kind(to)?;
        if std::ptr::eq(from, to) || from.api_version() == to.api_version() {
            return Some(Cow::Borrowed(object));
        }

        let mut object = object.clone();
        convert::to_stored(from, &mut object).ok()?;
        convert::to_served(to, &mut object).ok()?;
        Some(Cow::Owned(object))
    }
}
