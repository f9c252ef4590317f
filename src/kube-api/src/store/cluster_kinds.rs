//! Finds the kinds that a cluster serves besides the built-in ones: those of its established
//! `CustomResourceDefinitions`, called *definitions* here.
//!
//! A request looks up its kind in the state that it reads. So once a client has seen that a definition is established,
//! it can create objects on any replica. Parsing a definition is expensive and happens once per change: later requests
//! only compare the revision of the definition with that of the parsed one.

use std::sync::Arc;

use parking_lot::Mutex;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::custom;
use quilt_proto::{Compare, Key, KeyPrefix, Record, Revision};
use quilt_raft::{EventStream, Replica, View};
use quilt_shares::allowance;
use quilt_values::document::parsed_bytes;
use quilt_values::field;
use serde_json::Value;
use tokio::sync::OnceCell;

use crate::http::problem::Problem;
use crate::http::route::ResourcePath;
use crate::store::Store;
use crate::store::cache::Cache;

pub const GROUP: &str = "apiextensions.k8s.io";
pub const RESOURCE: &str = "customresourcedefinitions";

/// Maximum memory for the kinds of definitions, over all clusters.
const BYTES_MAX: usize = 64 << 20;

/// Memory that even the smallest definition takes.
const OVERHEAD_BYTES: usize = 16 << 10;

/// Memory for one node of a schema, besides its text.
const NODE_BYTES: usize = 1000;

/// Estimates the memory of the kinds of a definition. Each node of a schema is a JSON object.
fn estimate_memory(definition: &[u8]) -> usize {
    definition.len() + definition.iter().filter(|byte| **byte == b'{').count() * NODE_BYTES
}

/// The version of a definition that a request has read. Everything that the request does is based on it.
#[derive(Clone, Debug)]
pub struct DefinitionVersion {
    key: Key,
    revision: Revision,
    schema_since: Revision,
}

impl DefinitionVersion {
    /// Checks that the definition has not changed in `view`.
    pub fn check(&self, view: &View) -> Result<(), Problem> {
        match view.cached_revision_of(&self.key)? {
            Some(revision) if revision <= self.revision => Ok(()),
            Some(_) => Err(Problem::definition_changed()),
            None => Err(Problem::no_such_path()),
        }
    }

    /// Returns the precondition for a write that the definition has not changed.
    pub fn unchanged(&self) -> Compare {
        Compare::at(&self.key, self.revision)
    }

    /// Returns the revision after which all objects were written under the current schema.
    pub(crate) const fn schema_since(&self) -> Revision {
        self.schema_since
    }

    /// Watches the changes of the definition after the revision `from`.
    pub fn changes(&self, replica: &Replica, from: Revision) -> EventStream {
        replica.watch(KeyPrefix::exact(&self.key), from.max(self.revision))
    }
}

/// A kind and the definition that it was made from. The definition is `None` for a built-in kind, and for a definition
/// that is not committed yet.
pub type CustomKind = (Arc<Kind>, Option<DefinitionVersion>);

/// The kinds of one version of a definition. There are none unless the definition is established.
#[derive(Debug)]
struct ParsedDefinition {
    revision: Revision,
    spec: SpecVersion,
    kinds: Vec<Arc<Kind>>,
}

/// Identifies a version of a definition's spec. The revision of the definition cannot do that, since many changes
/// affect only its status.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SpecVersion {
    uid: String,
    generation: i64,
    /// The first revision at which this spec was seen.
    since: Revision,
}

impl ParsedDefinition {
    /// Parses a definition for the cache. The parsing counts against the request's limits, but the memory that the
    /// cache keeps does not.
    fn for_cache(record: &Record, before: Option<SpecVersion>) -> Result<Arc<Self>, Problem> {
        allowance::charge_ahead(parsed_bytes(&record.value))?;
        Ok(allowance::exempt(|| Arc::new(Self::new(record, before))))
    }

    /// Parses a definition. `before` is the spec of the version that was parsed before this one.
    fn new(record: &Record, before: Option<SpecVersion>) -> Self {
        // Treat a definition that cannot be parsed as one without kinds. A request for the definition itself reports
        // the corruption.
        let definition: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        let established = custom::kind::is_established(&definition);
        let kinds = if established { custom::kind::kinds(&definition) } else { Vec::new() };

        let revision = Revision::new(record.mod_revision);
        let uid = field::text_or_empty(&definition, &["metadata", "uid"]).to_owned();
        let generation = field::int(&definition, &["metadata", "generation"]).unwrap_or_default();
        let before = before.filter(|before| before.uid == uid && before.generation == generation);
        Self { revision, spec: before.unwrap_or(SpecVersion { uid, generation, since: revision }), kinds }
    }
}

type DefinitionCell = Arc<OnceCell<Arc<ParsedDefinition>>>;

#[derive(Clone)]
struct CachedDefinition {
    revision: Revision,
    bytes: usize,
    /// Empty while the first request parses the definition.
    parsed: DefinitionCell,
    /// The spec of the version that was parsed before this one.
    before: Option<SpecVersion>,
}

/// Parsed definitions of all clusters, up to [`BYTES_MAX`]. The lock keeps an older version from replacing a newer one.
pub(crate) struct ParsedDefinitions(Mutex<Cache<Key, CachedDefinition>>);

impl Default for ParsedDefinitions {
    fn default() -> Self {
        Self(Mutex::new(Cache::with_max_bytes(BYTES_MAX, |_, cached: &CachedDefinition| cached.bytes)))
    }
}

impl ParsedDefinitions {
    pub(crate) fn used_bytes(&self) -> u64 {
        self.0.lock().weight()
    }

    /// Returns the cell for the parsed definition at `revision` or newer. A caller that finds the cell empty fills it.
    fn cell(&self, key: &Key, revision: Revision) -> DefinitionCell {
        let cache = self.0.lock();
        let before = match cache.get(key) {
            Some(old) if old.revision == revision || (old.revision > revision && old.parsed.initialized()) => {
                return old.parsed;
            }
            // Another request is parsing a newer version, which this request has not read. Return a cell outside the
            // cache, so that this request neither waits for that version nor replaces it.
            Some(old) if old.revision > revision => return DefinitionCell::default(),
            Some(old) => old.parsed.get().map(|parsed| parsed.spec.clone()).or(old.before),
            None => None,
        };

        let parsed = DefinitionCell::default();
        cache.insert(
            key.clone(),
            CachedDefinition { revision, bytes: OVERHEAD_BYTES, parsed: Arc::clone(&parsed), before },
        );
        parsed
    }

    fn find_previous_spec(&self, key: &Key, cell: &DefinitionCell) -> Option<SpecVersion> {
        self.0.lock().peek(key).filter(|cached| Arc::ptr_eq(&cached.parsed, cell))?.before
    }

    /// Records the size of a definition that was just parsed. The cache evicts other definitions if the limit is
    /// exceeded.
    fn account(&self, key: &Key, cell: &DefinitionCell, bytes: usize) {
        let cache = self.0.lock();
        if let Some(cached) = cache.peek(key).filter(|cached| Arc::ptr_eq(&cached.parsed, cell)) {
            // Cap the recorded size, so that even the largest definition stays cached: parsing it for each request
            // would be worse.
            let bytes = bytes.clamp(OVERHEAD_BYTES, BYTES_MAX / 10 * 9);
            cache.insert(key.clone(), CachedDefinition { bytes, ..cached });
        }
    }

    /// Returns the parsed definition at `key`, which `view` has at `revision`. A large definition is parsed on a worker
    /// thread.
    async fn parsed(
        &self,
        store: &Store,
        view: &View,
        key: &Key,
        revision: Revision,
    ) -> Result<Arc<ParsedDefinition>, Problem> {
        let cell = self.cell(key, revision);
        let parse = async {
            let record = view.get(key)?.ok_or_else(Problem::no_such_path)?;
            let bytes = record.value.len();
            let memory_bytes = estimate_memory(&record.value);
            let before = self.find_previous_spec(key, &cell);
            let parse = async move { ParsedDefinition::for_cache(&record, before) };
            let parsed = store.parsers.place(Some(key.cluster()), bytes).run(parse);
            let parsed = parsed.await.ok_or_else(|| Problem::internal("a definition could not be parsed"))??;
            self.account(key, &cell, memory_bytes);
            Ok::<_, Problem>(parsed)
        };
        cell.get_or_try_init(|| parse).await.cloned()
    }

    /// Returns the parsed definition like [`Self::parsed`], but always parses on the current thread.
    fn parsed_here(&self, view: &View, key: &Key, revision: Revision) -> Result<Arc<ParsedDefinition>, Problem> {
        let cell = self.cell(key, revision);
        if let Some(parsed) = cell.get() {
            return Ok(Arc::clone(parsed));
        }

        let record = view.get(key)?.ok_or_else(Problem::no_such_path)?;
        let parsed = ParsedDefinition::for_cache(&record, self.find_previous_spec(key, &cell))?;

        // Record the size only if no other request has filled the cell meanwhile.
        let was_empty = cell.set(Arc::clone(&parsed)).is_ok();
        if was_empty {
            self.account(key, &cell, estimate_memory(&record.value));
        }
        Ok(parsed)
    }
}

/// Returns the custom kinds of an API group in `view`. The definition of a kind is `None` if the view shows a version
/// that is not committed yet.
///
/// Parses definitions on the current thread, so the caller must be on a thread that may be blocked for a long time.
pub fn kinds_of_group(store: &Store, view: &View, cluster: &str, group: &str) -> Result<Vec<CustomKind>, Problem> {
    let mut found = Vec::new();
    let Ok(prefix) = KeyPrefix::resource(cluster, GROUP, RESOURCE) else { return Ok(found) };
    for (key, revision) in view.revisions(&prefix)? {
        if key.parts().name.split_once('.').is_none_or(|(_, own_group)| own_group != group) {
            continue;
        }

        let is_pending = view.is_pending(&key);
        let parsed = if is_pending {
            let record = view.get(&key)?.ok_or_else(Problem::no_such_path)?;
            Arc::new(ParsedDefinition::new(&record, None))
        } else {
            store.definitions.parsed_here(view, &key, revision)?
        };

        let definition = DefinitionVersion { key, revision: parsed.revision, schema_since: parsed.spec.since };
        let definition = (!is_pending).then_some(definition);
        found.extend(parsed.kinds.iter().map(|kind| (Arc::clone(kind), definition.clone())));
    }
    Ok(found)
}

/// Returns the served versions of one custom resource. `view` must not include uncommitted operations.
pub(crate) fn kinds_of_resource(
    store: &Store,
    view: &View,
    cluster: &str,
    group: &str,
    plural: &str,
) -> Result<Vec<Arc<Kind>>, Problem> {
    let Some((key, revision)) = find_definition(view, cluster, group, plural)? else { return Ok(Vec::new()) };
    Ok(store.definitions.parsed_here(view, &key, revision)?.kinds.clone())
}

/// Returns the key and the revision of the definition of a custom resource.
fn find_definition(view: &View, cluster: &str, group: &str, plural: &str) -> Result<Option<(Key, Revision)>, Problem> {
    // A name that is not valid in a key belongs to no definition.
    let Ok(key) = Key::new(cluster, GROUP, RESOURCE, "", &format!("{plural}.{group}")) else { return Ok(None) };
    Ok(view.cached_revision_of(&key)?.map(|revision| (key, revision)))
}

fn is_at(kind: &Kind, group: &str, version: &str, plural: &str) -> bool {
    kind.group == group && kind.version == version && kind.plural == plural
}

/// Whether the table of built-in kinds has this group and version. Definitions cannot add kinds to such a group and
/// version.
pub fn is_built_in(group: &str, version: &str) -> bool {
    group.is_empty() || registry().kinds_of(group, version).next().is_some()
}

/// Returns the custom kind that `path` addresses.
pub(crate) async fn find_custom(
    store: &Store,
    cluster: &str,
    path: &ResourcePath,
    view: &View,
) -> Result<Option<CustomKind>, Problem> {
    let Some((key, revision)) = find_definition(view, cluster, &path.group, &path.resource)? else { return Ok(None) };
    let parsed = store.definitions.parsed(store, view, &key, revision).await?;
    let kind = parsed.kinds.iter().find(|kind| is_at(kind, &path.group, &path.version, &path.resource));
    let definition = DefinitionVersion { key, revision: parsed.revision, schema_since: parsed.spec.since };
    Ok(kind.map(|kind| (Arc::clone(kind), Some(definition))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::new("c", GROUP, RESOURCE, "", name).expect("valid")
    }

    fn parsed(revision: u64) -> Arc<ParsedDefinition> {
        let record = Record { mod_revision: revision, value: "{}".into(), ..Record::default() };
        Arc::new(ParsedDefinition::new(&record, None))
    }

    /// Only a change of the spec outdates stored objects; a change of the status does not.
    #[test]
    fn only_a_new_spec_outdates_objects() {
        let parse = |revision: u64, generation: u64, before: &ParsedDefinition| {
            let value = format!(r#"{{"metadata":{{"generation":{generation}}}}}"#);
            ParsedDefinition::new(
                &Record { mod_revision: revision, value: value.into(), ..Record::default() },
                Some(before.spec.clone()),
            )
        };

        let first = parse(3, 1, &parsed(1));
        assert_eq!(first.spec.since, Revision::new(3));

        let status = parse(5, 1, &first);
        assert_eq!(status.revision, Revision::new(5));
        assert_eq!(status.spec.since, Revision::new(3));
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
        assert_eq!(definitions.0.lock().len(), 4);
    }
}
