//! The registry of built-in kinds: lookups for routing, discovery and decoding.
//!
//! It is parsed once from *tables*: text files in the crate's directory `kinds/` that describe the kinds and their
//! types.

mod text;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use crate::kinds::schema::{Schema, TypeId};
use crate::kinds::{Kind, Target};

pub use text::TableError;

/// The tables generated from Kubernetes 1.36, and those of the groups `quilt.sh` and `metrics.k8s.io`. Types may refer
/// to each other in any order.
const TABLES: &[&str] = &[
    include_str!("../../kinds/v1.36.types"),
    include_str!("../../kinds/v1.36.kinds"),
    include_str!("../../kinds/own.types"),
    include_str!("../../kinds/own.kinds"),
];

/// Group, version and plural or kind.
type Names = (&'static str, &'static str, &'static str);

static REGISTRY: LazyLock<Registry> =
    LazyLock::new(|| Registry::parse(TABLES).expect("the embedded kinds table is valid: a test parses it"));

pub fn registry() -> &'static Registry {
    &REGISTRY
}

#[derive(Debug)]
pub struct Registry {
    types: Arc<Schema>,
    /// Each kind is in an `Arc`, so that a request can hold built-in and custom kinds in the same way.
    kinds: Vec<Arc<Kind>>,
    by_resource: HashMap<Names, usize>,
    by_kind: HashMap<Names, usize>,
    by_gvk: HashMap<Names, (Names, TypeId)>,
}

impl Registry {
    /// Parses tables in the format of `kinds/`.
    pub fn parse(tables: &[&'static str]) -> Result<Registry, TableError> {
        text::parse(tables)
    }

    /// The kind served at `group`/`version`/`plural` (group empty for core).
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Kind>> {
        self.by_resource.get(&(group, version, plural)).and_then(|at| self.kinds.get(*at))
    }

    /// The kind whose objects are stored under this group and plural.
    pub fn stored(&self, group: &str, plural: &str) -> Option<&Kind> {
        let stored_there = |kind: &&Kind| kind.storage_group == group && kind.plural == plural;
        self.kinds.iter().map(Arc::as_ref).filter(stored_there).find(|kind| kind.version == kind.storage_version)
    }

    /// The served kind of this group, version and kind.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&Kind> {
        self.by_kind.get(&(group, version, kind)).and_then(|at| self.kinds.get(*at)).map(Arc::as_ref)
    }

    /// All kinds, ordered by group, version and plural.
    pub fn kinds(&self) -> &[Arc<Kind>] {
        &self.kinds
    }

    /// All served group/versions in order, each once, the core group (empty) first.
    pub fn group_versions(&self) -> Vec<(&str, &str)> {
        let mut all: Vec<(&str, &str)> = self.kinds.iter().map(|kind| (&*kind.group, &*kind.version)).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The kinds of one group and version, ordered by plural.
    pub fn kinds_of<'a>(&'a self, group: &'a str, version: &'a str) -> impl Iterator<Item = &'a Kind> + 'a {
        self.kinds.iter().map(Arc::as_ref).filter(move |kind| kind.group == group && kind.version == version)
    }

    pub fn types(&self) -> &Arc<Schema> {
        &self.types
    }

    /// Returns the type of any request body, resource or not: `Scale`, `Eviction`, `Binding`, reviews, `DeleteOptions`.
    /// `DeleteOptions` is the same type in every group and version.
    pub fn target(&self, group: &str, version: &str, kind: &str) -> Option<Target<'_>> {
        let key = if kind == "DeleteOptions" { ("", "v1", kind) } else { (group, version, kind) };
        let &((group, version, kind), id) = self.by_gvk.get(&key)?;
        Some(Target { group, version, kind, node: self.types.node(id), custom: None })
    }

    /// The body of DELETE requests.
    pub fn delete_options(&self) -> Target<'_> {
        self.target("", "v1", "DeleteOptions").expect("the table has DeleteOptions: a test checks it")
    }
}

#[cfg(test)]
mod tests;
