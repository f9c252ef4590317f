//! The kinds that a cluster serves: the built-in ones, and those of its established `CustomResourceDefinitions`.
//!
//! A request looks up its kind in the state that it reads. So once a client has seen that a definition is established,
//! it can create objects on any replica. Parsing a definition is expensive and happens once per change: later requests
//! only compare the revision of the definition with that of the parsed one.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_objects::kind::Kind;
use quilt_objects::registry::registry;
use quilt_objects::{custom, place};
use quilt_proto::{Compare, Key, KeyPrefix, Record, Revision};
use quilt_raft::{EventStream, Feature, Replica, View};
use serde_json::Value;
use tokio::sync::OnceCell;

use crate::context::Api;
use crate::problem::Problem;
use crate::query::ReadAt;
use crate::request::KubeRequest;
use crate::route::ResourcePath;

pub(crate) const GROUP: &str = "apiextensions.k8s.io";
pub(crate) const RESOURCE: &str = "customresourcedefinitions";

/// Maximum memory for the kinds of definitions, over all clusters.
const BYTES_MAX: usize = 64 << 20;

/// Memory that even the smallest definition takes.
const OVERHEAD_BYTES: usize = 16 << 10;

/// Memory for one node of a schema, besides its text.
const NODE_BYTES: usize = 1000;

/// Estimates the memory of the kinds of a definition. Each node of a schema is a JSON object.
fn memory(definition: &[u8]) -> usize {
    definition.len() + definition.iter().filter(|byte| **byte == b'{').count() * NODE_BYTES
}

/// The version of a definition that a request has read. Everything that the request does is based on it.
#[derive(Clone, Debug)]
pub(crate) struct DefinitionVersion {
    key: Key,
    revision: Revision,
    schema_since: Revision,
}

impl DefinitionVersion {
    /// Checks that the definition has not changed in `view`.
    pub(crate) fn check(&self, view: &View) -> Result<(), Problem> {
        match view.revision_of(&self.key)? {
            Some(revision) if revision <= self.revision => Ok(()),
            Some(_) => Err(Problem::definition_changed()),
            None => Err(Problem::no_such_path()),
        }
    }

    /// A condition for a write: the definition has not changed.
    pub(crate) fn unchanged(&self) -> Compare {
        Compare::at(&self.key, self.revision)
    }

    /// Objects written after this revision were written under the current schema.
    pub(crate) const fn schema_since(&self) -> Revision {
        self.schema_since
    }

    /// The changes of the definition after `from`.
    pub(crate) fn changes(&self, replica: &Replica, from: Revision) -> EventStream {
        replica.watch(KeyPrefix::exact(&self.key), from.max(self.revision))
    }
}

/// A kind and the definition that it was made from.
pub(crate) type CustomKind = (Arc<Kind>, Option<DefinitionVersion>);

/// The kinds of one version of a definition. Empty unless it is established.
#[derive(Debug)]
struct Parsed {
    revision: Revision,
    spec: SpecVersion,
    kinds: Vec<Arc<Kind>>,
}

/// Identifies a version of the spec, since many changes of a definition only affect its status.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SpecVersion {
    uid: String,
    generation: i64,
    since: Revision,
}

impl Parsed {
    /// `before` is the spec of the version that was parsed before this one.
    fn new(record: &Record, before: Option<SpecVersion>) -> Self {
        // A definition that cannot be read serves nothing. Reading it as an object reports the corruption.
        let definition: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        let established = custom::kind::is_established(&definition);
        let kinds = if established { custom::kind::kinds(&definition) } else { Vec::new() };
        let revision = Revision::new(record.mod_revision);
        let uid = place::text_or_empty(&definition, &["metadata", "uid"]).to_owned();
        let generation = place::int(&definition, &["metadata", "generation"]).unwrap_or_default();
        let before = before.filter(|before| before.uid == uid && before.generation == generation);
        Self { revision, spec: before.unwrap_or(SpecVersion { uid, generation, since: revision }), kinds }
    }
}

type Cell = Arc<OnceCell<Arc<Parsed>>>;

struct Entry {
    revision: Revision,
    bytes: usize,
    /// The value of [`Entries::uses`] when it was last used.
    used: u64,
    /// Empty while the first request parses the definition.
    parsed: Cell,
    before: Option<SpecVersion>,
}

/// Parsed definitions of all clusters, up to [`BYTES_MAX`]. The least recently used ones are dropped first.
#[derive(Default)]
pub(crate) struct ParsedDefinitions {
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    by_key: HashMap<Key, Entry>,
    bytes: usize,
    uses: u64,
}

impl ParsedDefinitions {
    /// The cell for the parsed definition at `revision` or newer. Whoever finds it empty fills it.
    fn cell(&self, key: &Key, revision: Revision) -> Cell {
        let mut entries = self.entries.lock();
        entries.uses += 1;
        let used = entries.uses;
        if let Some(entry) = entries.by_key.get_mut(key) {
            if entry.revision == revision || (entry.revision > revision && entry.parsed.initialized()) {
                entry.used = used;
                return Arc::clone(&entry.parsed);
            }
            if entry.revision > revision {
                // Another request is parsing a newer version, which this one has not read.
                return Cell::default();
            }
        }
        let parsed = Cell::default();
        let before = entries.by_key.get(key).and_then(|old| match old.parsed.get() {
            Some(parsed) => Some(parsed.spec.clone()),
            None => old.before.clone(),
        });
        let entry = Entry { revision, bytes: OVERHEAD_BYTES, used, parsed: Arc::clone(&parsed), before };
        let old = entries.by_key.insert(key.clone(), entry).map_or(0, |old| old.bytes);
        entries.bytes = entries.bytes + OVERHEAD_BYTES - old;
        parsed
    }

    fn before(&self, key: &Key, cell: &Cell) -> Option<SpecVersion> {
        let entries = self.entries.lock();
        entries.by_key.get(key).filter(|entry| Arc::ptr_eq(&entry.parsed, cell))?.before.clone()
    }

    /// Records the size of a definition that was just parsed, and drops others if the limit is exceeded.
    fn account(&self, key: &Key, cell: &Cell, bytes: usize) {
        let entries = &mut *self.entries.lock();
        let Some(entry) = entries.by_key.get_mut(key).filter(|entry| Arc::ptr_eq(&entry.parsed, cell)) else { return };
        let bytes = bytes.max(OVERHEAD_BYTES);
        entries.bytes = entries.bytes - entry.bytes + bytes;
        entry.bytes = bytes;
        while entries.bytes > BYTES_MAX && entries.by_key.len() > 1 {
            let oldest = entries.by_key.iter().min_by_key(|(_, entry)| entry.used).map(|(key, _)| key.clone());
            let Some(dropped) = oldest.and_then(|key| entries.by_key.remove(&key)) else { return };
            entries.bytes -= dropped.bytes;
        }
    }

    /// The definition at `key`, which `view` has at `revision`.
    async fn parsed(&self, api: &Api, view: &View, key: &Key, revision: Revision) -> Result<Arc<Parsed>, Problem> {
        let cell = self.cell(key, revision);
        let parse = async {
            let record = view.get(key)?.ok_or_else(Problem::no_such_path)?;
            let (bytes, memory) = (record.value.len(), memory(&record.value));
            let before = self.before(key, &cell);
            let parse = async move { Arc::new(Parsed::new(&record, before)) };
            let parsed = api.parsers.place(Some(key.cluster()), bytes).run(parse);
            let parsed = parsed.await.ok_or_else(|| Problem::internal("a definition could not be parsed"))?;
            self.account(key, &cell, memory);
            Ok::<_, Problem>(parsed)
        };
        cell.get_or_try_init(|| parse).await.cloned()
    }

    /// As [`Self::parsed`], on this thread.
    fn parsed_here(&self, view: &View, key: &Key, revision: Revision) -> Result<Arc<Parsed>, Problem> {
        let cell = self.cell(key, revision);
        if let Some(parsed) = cell.get() {
            return Ok(Arc::clone(parsed));
        }
        let record = view.get(key)?.ok_or_else(Problem::no_such_path)?;
        let parsed = Arc::new(Parsed::new(&record, self.before(key, &cell)));
        // Another request may have been faster.
        if cell.set(Arc::clone(&parsed)).is_ok() {
            self.account(key, &cell, memory(&record.value));
        }
        Ok(parsed)
    }
}

/// The custom kinds of an API group in `view`. The definition of a kind is `None` if the view shows a version that is not
/// committed yet.
///
/// Parses definitions at once, so it is for callers on threads that may work for long.
pub(crate) fn kinds_of_group(api: &Api, view: &View, cluster: &str, group: &str) -> Result<Vec<CustomKind>, Problem> {
    let mut found = Vec::new();
    if !api.replica.is_active(Feature::CustomResources) {
        return Ok(found);
    }
    let Ok(prefix) = KeyPrefix::resource(cluster, GROUP, RESOURCE) else { return Ok(found) };
    for (key, revision) in view.revisions(&prefix)? {
        if key.parts().name.split_once('.').is_none_or(|(_, of)| of != group) {
            continue;
        }
        let is_pending = view.is_pending(&key);
        let parsed = if is_pending {
            let record = view.get(&key)?.ok_or_else(Problem::no_such_path)?;
            Arc::new(Parsed::new(&record, None))
        } else {
            api.definitions.parsed_here(view, &key, revision)?
        };
        let definition = DefinitionVersion { key, revision: parsed.revision, schema_since: parsed.spec.since };
        let definition = (!is_pending).then_some(definition);
        found.extend(parsed.kinds.iter().map(|kind| (Arc::clone(kind), definition.clone())));
    }
    Ok(found)
}

fn is_at(kind: &Kind, group: &str, version: &str, plural: &str) -> bool {
    kind.group == group && kind.version == version && kind.plural == plural
}

impl KubeRequest {
    /// Sets the kind that `path` addresses.
    ///
    /// # Errors
    /// 404 if it is not served or does not have the scope that the path implies.
    pub(crate) async fn find_kind(&mut self, path: &ResourcePath) -> Result<(), Problem> {
        let found = match registry().resource(&path.group, &path.version, &path.resource) {
            Some(kind) => Some((Arc::clone(kind), None)),
            None if is_built_in(&path.group, &path.version) => None,
            None => {
                let (view, authorized) = self.authorized_view(ReadAt::Any).await?;
                self.authorized = Some(Arc::new(authorized));
                match Box::pin(self.find_custom(path, &view)).await? {
                    Some(found) => Some(found),
                    // This replica may not have applied the definition yet.
                    None => Box::pin(self.find_custom(path, &self.view(ReadAt::Latest).await?)).await?,
                }
            }
        };
        let Some((kind, definition)) = found.filter(|(kind, _)| has_scope(kind, path)) else {
            return self.refuse(Problem::no_such_path()).await;
        };
        (self.kind, self.definition) = (kind, definition);
        Ok(())
    }

    /// Looks up the kind again after its definition has changed.
    pub(crate) async fn renew_kind(&mut self) -> Result<(), Problem> {
        let part = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let path = ResourcePath {
            group: self.kind.group.to_string(),
            version: self.kind.version.to_string(),
            resource: self.kind.plural.to_string(),
            namespace: part(&self.namespace),
            name: part(&self.name),
            ..ResourcePath::default()
        };
        self.definition = None;
        self.find_kind(&path).await
    }

    async fn find_custom(&self, path: &ResourcePath, view: &View) -> Result<Option<CustomKind>, Problem> {
        if !self.api.replica.is_active(Feature::CustomResources) {
            return Ok(None);
        }
        let name = format!("{}.{}", path.resource, path.group);
        // A name that is not valid in a key belongs to no definition.
        let Ok(key) = Key::new(self.cluster.id.as_str(), GROUP, RESOURCE, "", &name) else { return Ok(None) };
        let Some(revision) = view.revision_of(&key)? else { return Ok(None) };
        let parsed = self.api.definitions.parsed(&self.api, view, &key, revision).await?;
        let kind = parsed.kinds.iter().find(|kind| is_at(kind, &path.group, &path.version, &path.resource));
        let definition = DefinitionVersion { key, revision: parsed.revision, schema_since: parsed.spec.since };
        Ok(kind.map(|kind| (Arc::clone(kind), Some(definition))))
    }
}

/// Whether the kinds table has this group and version. Definitions cannot add kinds to it.
pub(crate) fn is_built_in(group: &str, version: &str) -> bool {
    group.is_empty() || registry().kinds_of(group, version).next().is_some()
}

fn has_scope(kind: &Kind, path: &ResourcePath) -> bool {
    match (&path.namespace, &path.name) {
        (Some(_), _) => kind.is_namespaced(),
        (None, Some(_)) => !kind.is_namespaced(),
        (None, None) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::new("c", GROUP, RESOURCE, "", name).expect("valid")
    }

    fn parsed(revision: u64) -> Arc<Parsed> {
        let record = Record { mod_revision: revision, value: "{}".into(), ..Record::default() };
        Arc::new(Parsed::new(&record, None))
    }

    /// Only a change of the spec outdates stored objects; a change of the status does not.
    #[test]
    fn only_a_new_spec_outdates_objects() {
        let parse = |revision: u64, generation: u64, before: &Parsed| {
            let value = format!(r#"{{"metadata":{{"generation":{generation}}}}}"#);
            Parsed::new(
                &Record { mod_revision: revision, value: value.into(), ..Record::default() },
                Some(before.spec.clone()),
            )
        };
        let first = parse(3, 1, &parsed(1));
        assert_eq!(first.spec.since, Revision::new(3));
        let status = parse(5, 1, &first);
        assert_eq!((status.revision, status.spec.since), (Revision::new(5), Revision::new(3)));
        assert_eq!(parse(7, 2, &status).spec.since, Revision::new(7));
    }

    /// Every version of a definition is parsed once. Requests that have read an older version neither replace the newer
    /// one nor wait for it.
    #[test]
    fn versions_are_parsed_once() {
        let definitions = ParsedDefinitions::default();
        let cell = |revision| definitions.cell(&key("a"), Revision::new(revision));
        let old = cell(5);
        assert!(Arc::ptr_eq(&old, &cell(5)));
        let new = cell(7);
        assert!(!Arc::ptr_eq(&old, &new));
        assert!(!Arc::ptr_eq(&new, &cell(5)), "the new version is not parsed yet");
        assert!(Arc::ptr_eq(&new, &cell(7)));
        new.set(parsed(7)).expect("it is empty");
        assert!(Arc::ptr_eq(&new, &cell(5)));
    }

    /// The definitions of all clusters share a limit. Recently used ones are kept.
    #[test]
    fn unused_definitions_are_dropped() {
        let definitions = ParsedDefinitions::default();
        let add = |name: &str| {
            let cell = definitions.cell(&key(name), Revision::new(1));
            cell.set(parsed(1)).expect("it is empty");
            definitions.account(&key(name), &cell, BYTES_MAX / 4);
        };
        add("used");
        for n in 0..20 {
            add(&format!("other{n}"));
            assert!(definitions.cell(&key("used"), Revision::new(1)).initialized());
        }
        let entries = definitions.entries.lock();
        assert_eq!(entries.by_key.len(), 4);
        assert_eq!(entries.bytes, entries.by_key.values().map(|entry| entry.bytes).sum::<usize>());
    }
}
