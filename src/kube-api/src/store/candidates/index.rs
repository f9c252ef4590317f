//! [`AttributeIndex`]: an inverted index of one label or field of one resource, which speeds up lists with a selector.
//!
//! Writes do not update the index. Each lookup first applies the changes since the previous lookup, from the history of
//! the state. A *term* is one condition of a selector, the *attribute* is the indexed label or field, and the
//! *postings* are the names of the objects for each value of the attribute. A *view* is a snapshot of the state at one
//! revision.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;
use quilt_objects::views::select::stored::{Attribute, Found, Term};
use quilt_proto::{Key, KeyPrefix, Record, Revision};
use quilt_raft::{ReadError, View};

use super::postings::{ObjectState, Postings, ValueHash};
use crate::store::PAGE;

/// Most keys that one lookup takes from the postings.
const BATCH_KEYS: usize = 1024;

/// The most changes of the cluster, and the most changed objects, that a lookup with `Effort::Inline` reads. Such a
/// lookup runs on a thread that serves connections.
const INLINE_CHANGES_MAX: usize = 1024;
const INLINE_OBJECTS_MAX: usize = 128;

/// The value hash of an object whose attribute cannot be read directly from its stored bytes. Such objects are
/// candidates of every lookup.
const UNKNOWN: ValueHash = 0;
/// Stands for every value in an index that only records whether objects have the attribute.
const PRESENT: ValueHash = 1;

/// The resource and the label or field that an index covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct IndexSubject {
    resource: KeyPrefix,
    attribute: Attribute,
    /// Whether the index distinguishes values, and not only whether objects have the attribute.
    has_values: bool,
}

impl IndexSubject {
    pub(super) fn new(resource: &KeyPrefix, term: &Term) -> Self {
        Self { resource: resource.clone(), attribute: term.attribute.clone(), has_values: term.values.is_some() }
    }
}

/// How much history a lookup may read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// The work that fits into a millisecond or two.
    Inline,
    /// As much work as is still cheaper than scanning all objects of the resource.
    BelowScan,
}

/// The next keys that may fulfil a term, in order.
#[derive(Clone)]
pub(super) struct KeyBatch {
    pub(super) keys: Vec<Key>,
    /// Whether more keys follow the last one.
    pub(super) more: bool,
    /// Whether most objects of the resource fulfil the term.
    pub(super) is_dense: bool,
}

pub(super) struct AttributeIndex {
    subject: IndexSubject,
    hasher: RandomState,
    /// The postings and the revision that they show; `None` until they are built. The lock is never held while records
    /// are read.
    built: RwLock<Option<(Revision, Postings)>>,
    /// The memory of the postings. Requests of other clusters read this number, and must not wait for the lock.
    bytes: AtomicUsize,
    /// Held during a refresh, so that one refresh serves all requests that wait for it.
    refreshing: tokio::sync::Mutex<()>,
}

impl AttributeIndex {
    pub(super) fn new(subject: IndexSubject) -> Self {
        Self {
            subject,
            hasher: RandomState::new(),
            built: RwLock::default(),
            bytes: AtomicUsize::new(0),
            refreshing: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns how many objects fulfilled `term` when the index was last used, or `None` if the index is not built.
    pub(super) fn estimate(&self, term: &Term) -> Option<usize> {
        self.built.read().as_ref().map(|(_, postings)| postings.count(&self.hashes(term)))
    }

    /// Brings the index up to `view`, from the history or by a scan, whichever is cheaper.
    pub(super) async fn refresh(&self, view: &View) -> Result<(), ReadError> {
        let _refreshing = self.refreshing.lock().await;
        let has_followed = self.follow(view, Effort::BelowScan)?;
        if has_followed {
            return Ok(());
        }

        // Scan at an exact revision, which also shows objects whose time to live has passed. The index must include
        // them, because lists at an exact revision show them too.
        let view = view.at(view.revision())?;
        let mut postings = Postings::default();
        let mut after = None;
        loop {
            let page = view.scan(&self.subject.resource, after.as_ref(), PAGE)?;
            for (key, record) in &page.records {
                self.put(&mut postings, key, self.state(Some(record)));
            }
            match page.records.last() {
                Some((key, _)) if page.more => after = Some(key.clone()),
                _ => break,
            }
            // Yields, so that the requests of other clusters can run.
            tokio::task::yield_now().await;
        }

        self.bytes.store(postings.bytes(), Ordering::Relaxed);
        let mut built = self.built.write();
        let outdated = match &*built {
            Some((reached, _)) if *reached >= view.revision() => None,
            _ => built.replace((view.revision(), postings)),
        };

        // Freeing the old postings takes a while, so the lock is released first.
        drop(built);
        drop(outdated);
        Ok(())
    }

    /// Returns the next keys under `prefix` after `after`, which include all that fulfil `term` in `view`. Returns
    /// `None` if that takes more than `effort`.
    pub(super) fn look_up(
        &self,
        view: &View,
        term: &Term,
        prefix: &KeyPrefix,
        after: Option<&Key>,
        effort: Effort,
    ) -> Result<Option<KeyBatch>, ReadError> {
        let has_followed = self.follow(view, effort)?;
        if !has_followed {
            return Ok(None);
        }

        let resource = self.subject.resource.bytes();
        let hashes = self.hashes(term);
        let built = self.built.read();
        let Some((reached, postings)) = built.as_ref() else { return Ok(None) };
        let reached = *reached;
        let objects = postings.objects();
        let count = postings.count(&hashes);

        let after_name = after.map(|key| self.name(key.bytes()));
        let names = postings.names(&hashes, self.name(prefix.bytes()), after_name, BATCH_KEYS);
        let keys = names.into_iter().map(|name| Key::from_bytes([&resource[..], name].concat().into()));
        let keys: Result<Vec<Key>, _> = keys.collect();
        drop(built);

        let mut keys = keys.map_err(|error| ReadError::Storage(error.to_string()))?;
        let more = keys.len() == BATCH_KEYS;
        if reached > view.revision() {
            // The index is ahead of the view. An object that fulfils the term in the view, but not in the index, was
            // written in between, so all such keys are added.
            let Some(written) = self.written(&view.at(reached)?, view.revision(), objects, effort)? else {
                return Ok(None);
            };
            let last = if more { keys.last().cloned() } else { None };
            let from = after.map_or(Bound::Unbounded, Bound::Excluded);
            let written = written.range::<Key, _>((from, Bound::Unbounded)).filter(|key| prefix.contains(key));
            keys.extend(written.take_while(|key| last.as_ref().is_none_or(|last| *key < last)).cloned());
            keys.sort_unstable();
            keys.dedup();
        }

        Ok(Some(KeyBatch { keys, more, is_dense: count > objects / 2 }))
    }

    /// Applies the history up to `view`. Returns false if the index is not built, or if that takes more than `effort`.
    fn follow(&self, view: &View, effort: Effort) -> Result<bool, ReadError> {
        let extent = self.built.read().as_ref().map(|(reached, postings)| (*reached, postings.objects()));
        let Some((from, objects)) = extent else { return Ok(false) };
        if from >= view.revision() {
            return Ok(true);
        }

        let view = view.at(view.revision())?;
        let Some(keys) = self.written(&view, from, objects, effort)? else { return Ok(false) };
        let mut states = Vec::with_capacity(keys.len());
        for key in &keys {
            states.push(self.state(view.get(key)?.as_ref()));
        }

        // Another request may have advanced the index meanwhile. If it has reached `view`, there is nothing to do.
        // Otherwise the index lacks some of these changes, and applying all of them does no harm.
        if let Some((reached, postings)) = self.built.write().as_mut().filter(|built| built.0 < view.revision()) {
            for (key, state) in keys.iter().zip(states) {
                self.put(postings, key, state);
            }
            *reached = view.revision();
            self.bytes.store(postings.bytes(), Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Returns the keys of the resource that were written after the revision `after`, up to `view`. Returns `None` if
    /// they are too many, or if that history is compacted.
    fn written(
        &self,
        view: &View,
        after: Revision,
        objects: usize,
        effort: Effort,
    ) -> Result<Option<BTreeSet<Key>>, ReadError> {
        // The limits for `BelowScan` keep the cost below that of a scan: an entry of the history is much shorter than a
        // record, and getting a record by its key takes a few times as long as reading it in a scan.
        let (changes_max, keys_max) = match effort {
            Effort::Inline => (INLINE_CHANGES_MAX, INLINE_OBJECTS_MAX),
            Effort::BelowScan => (objects.max(INLINE_CHANGES_MAX), (objects / 4).max(INLINE_OBJECTS_MAX)),
        };
        match view.written_keys(&self.subject.resource, after, changes_max) {
            Err(ReadError::Compacted { .. }) => Ok(None),
            keys => Ok(keys?.filter(|keys| keys.len() <= keys_max)),
        }
    }

    fn put(&self, postings: &mut Postings, key: &Key, state: ObjectState) {
        let name = self.name(key.bytes());
        postings.put(self.hasher.hash_one(name), name, state);
    }

    /// Returns the rest of a key or prefix after the resource.
    fn name<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        key.get(self.subject.resource.bytes().len()..).unwrap_or_default()
    }

    fn state(&self, record: Option<&Record>) -> ObjectState {
        let Some(record) = record else { return ObjectState::Deleted };
        super::records_read::add(1);
        ObjectState::Live(match self.subject.attribute.read(&record.value) {
            Found::Text(text) if self.subject.has_values => Some(self.hash(&text)),
            Found::Text(_) => Some(PRESENT),
            Found::Unknown => Some(UNKNOWN),
            Found::Absent => None,
        })
    }

    fn hash(&self, value: &str) -> ValueHash {
        self.hasher.hash_one(value) as ValueHash
    }

    /// Returns the value hashes of all objects that may fulfil `term`.
    fn hashes(&self, term: &Term) -> Vec<ValueHash> {
        match &term.values {
            Some(values) => values.iter().map(|value| self.hash(value)).chain([UNKNOWN]).collect(),
            None => vec![PRESENT, UNKNOWN],
        }
    }
}
