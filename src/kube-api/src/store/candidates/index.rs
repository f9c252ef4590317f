//! [`AttributeIndex`]: the index of one label or field of one resource, which follows the history when it is used.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;
use quilt_objects::views::select::stored::{Attribute, Found, Term};
use quilt_proto::{Key, KeyPrefix, Record, Revision};
use quilt_raft::{ReadError, View};

use super::postings::{Postings, State, ValueHash};
use crate::store::PAGE;

/// Most keys that one lookup takes from the postings.
const BATCH_KEYS: usize = 1024;

/// Most changes of the cluster, and most changed objects, that a thread reads which serves connections.
const INLINE_CHANGES_MAX: usize = 1024;
const INLINE_OBJECTS_MAX: usize = 128;

/// Stands for the value of objects whose stored bytes do not tell it. They are candidates of every lookup.
const UNKNOWN: ValueHash = 0;
/// Stands for every value in an index of presence.
const PRESENT: ValueHash = 1;

/// What an index is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Subject {
    resource: KeyPrefix,
    attribute: Attribute,
    /// Whether it tells values apart, and not only whether objects have the attribute.
    has_values: bool,
}

impl Subject {
    pub(super) fn of(resource: &KeyPrefix, term: &Term) -> Self {
        Self { resource: resource.clone(), attribute: term.attribute.clone(), has_values: term.values.is_some() }
    }
}

/// How much history a lookup may read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// A millisecond or two.
    Inline,
    /// Less than a scan of the resource takes.
    BelowScan,
}

/// The next keys that may fulfil a term, in order.
#[derive(Clone)]
pub(super) struct Batch {
    pub(super) keys: Vec<Key>,
    /// Whether more follow the last key.
    pub(super) more: bool,
    /// Whether most objects of the resource fulfil the term.
    pub(super) is_dense: bool,
}

pub(super) struct AttributeIndex {
    subject: Subject,
    hasher: RandomState,
    /// The postings and the revision that they show; `None` until they are built. Never held while records are read.
    built: RwLock<Option<(Revision, Postings)>>,
    /// The memory of the postings. Requests of other clusters read it, and must not wait for the lock.
    bytes: AtomicUsize,
    /// Held during long work, so that it is done once for all requests that wait.
    refreshing: tokio::sync::Mutex<()>,
}

impl AttributeIndex {
    pub(super) fn new(subject: Subject) -> Self {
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

    /// How many objects fulfilled `term` when the index was last used. `None` if it is not built.
    pub(super) fn estimate(&self, term: &Term) -> Option<usize> {
        self.built.read().as_ref().map(|(_, postings)| postings.count(&self.hashes(term)))
    }

    /// Brings the index up to `view`, from the history or by a scan, whichever is cheaper.
    pub(super) async fn refresh(&self, view: &View) -> Result<(), ReadError> {
        let _refreshing = self.refreshing.lock().await;
        if self.follow(view, Effort::BelowScan)? {
            return Ok(());
        }
        // Expired objects are included, since a read at an exact revision shows them.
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
            // Other clusters get their turn.
            tokio::task::yield_now().await;
        }
        self.bytes.store(postings.bytes(), Ordering::Relaxed);
        let mut built = self.built.write();
        let outdated = match &*built {
            Some((reached, _)) if *reached >= view.revision() => None,
            _ => built.replace((view.revision(), postings)),
        };
        // Freeing it takes a while.
        drop(built);
        drop(outdated);
        Ok(())
    }

    /// Keys under `prefix` after `after`, among them all that fulfil `term` in `view`. `None` if that takes more than
    /// `effort`.
    pub(super) fn look_up(
        &self,
        view: &View,
        term: &Term,
        prefix: &KeyPrefix,
        after: Option<&Key>,
        effort: Effort,
    ) -> Result<Option<Batch>, ReadError> {
        if !self.follow(view, effort)? {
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
            // An object that fulfils the term in the view and not in the index was written in between.
            let Some(written) = self.written(&view.at(reached)?, view.revision(), objects, effort)? else {
                return Ok(None);
            };
            let last = keys.last().filter(|_| more).cloned();
            let from = after.map_or(Bound::Unbounded, Bound::Excluded);
            let written = written.range::<Key, _>((from, Bound::Unbounded)).filter(|key| prefix.contains(key));
            keys.extend(written.take_while(|key| last.as_ref().is_none_or(|last| *key < last)).cloned());
            keys.sort_unstable();
            keys.dedup();
        }
        Ok(Some(Batch { keys, more, is_dense: count > objects / 2 }))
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
        // Another request may have advanced it meanwhile. Then it lacks only some of these changes, or none.
        if let Some((reached, postings)) = self.built.write().as_mut().filter(|built| built.0 < view.revision()) {
            keys.iter().zip(states).for_each(|(key, state)| self.put(postings, key, state));
            *reached = view.revision();
            self.bytes.store(postings.bytes(), Ordering::Relaxed);
        }
        Ok(true)
    }

    /// The keys of the resource that were written after `after` up to `view`. `None` if they are too many, or no
    /// longer known.
    fn written(
        &self,
        view: &View,
        after: Revision,
        objects: usize,
        effort: Effort,
    ) -> Result<Option<BTreeSet<Key>>, ReadError> {
        // A change is much shorter than a record, and getting a record takes a few times as long as scanning it.
        let (changes_max, keys_max) = match effort {
            Effort::Inline => (INLINE_CHANGES_MAX, INLINE_OBJECTS_MAX),
            Effort::BelowScan => (objects.max(INLINE_CHANGES_MAX), (objects / 4).max(INLINE_OBJECTS_MAX)),
        };
        match view.written_keys(&self.subject.resource, after, changes_max) {
            Err(ReadError::Compacted { .. }) => Ok(None),
            keys => Ok(keys?.filter(|keys| keys.len() <= keys_max)),
        }
    }

    fn put(&self, postings: &mut Postings, key: &Key, state: State) {
        let name = self.name(key.bytes());
        postings.put(self.hasher.hash_one(name), name, state);
    }

    /// The rest of a key or prefix after the resource.
    fn name<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        key.get(self.subject.resource.bytes().len()..).unwrap_or_default()
    }

    fn state(&self, record: Option<&Record>) -> State {
        let Some(record) = record else { return State::Deleted };
        super::records_read::add(1);
        State::Live(match self.subject.attribute.read(&record.value) {
            Found::Text(text) if self.subject.has_values => Some(self.hash(&text)),
            Found::Text(_) => Some(PRESENT),
            Found::Unknown => Some(UNKNOWN),
            Found::Absent => None,
        })
    }

    fn hash(&self, value: &str) -> ValueHash {
        self.hasher.hash_one(value) as ValueHash
    }

    /// The hashes under which the objects are that may fulfil `term`.
    fn hashes(&self, term: &Term) -> Vec<ValueHash> {
        match &term.values {
            Some(values) => values.iter().map(|value| self.hash(value)).chain([UNKNOWN]).collect(),
            None => vec![PRESENT, UNKNOWN],
        }
    }
}
