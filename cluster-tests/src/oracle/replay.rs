//! [`Replay`]: reconstructs every change of every watched collection from what clients were shown. The oracle (the
//! consistency checker) compares requests and watches with it.
//!
//! The input is a *history*, the record of clients' requests and watches. In it, a *collection* is a set of objects of
//! one kind, and a *stream* is one client's watch, which consists of one or more connections.
//!
//! A change counts if any watch without a selector showed it, on any replica. So a watch that loses an event is
//! detected by the other watches. A change that only an answer or a read showed is itself a violation, if the watches
//! have passed its revision.

use std::collections::BTreeMap;

use super::{Findings, Promise, Violation};
use crate::history::{
    Connection, EventKind, Facts, Freshness, History, Line, Micros, OperationId, Outcome, Page, Request, Revision,
    Seen, Start, Transaction, Writers,
};

/// A version of an object, or its deletion. A deletion has the fields of the last version, as its event does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    pub revision: Revision,
    pub life: Life,
    pub uid: String,
    /// The value that a client wrote.
    pub value: String,
    /// The label `group`.
    pub group: String,
    /// A fingerprint (hash) of the returned object. The fingerprint of a deletion includes the deletion's revision.
    pub print: u64,
    /// The fields that the invariants of Pods, Nodes and their controllers need.
    pub facts: Option<Facts>,
    /// Whether a watch, or the list with which the timeline begins, has shown this version.
    pub watched: bool,
}

/// Whether an object exists in a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Life {
    There,
    Gone,
}

impl Version {
    fn from_seen(seen: &Seen, life: Life, watched: bool) -> Self {
        Self {
            revision: seen.revision,
            life,
            uid: seen.uid.clone(),
            value: seen.value.clone(),
            group: seen.group.clone(),
            print: seen.print,
            facts: seen.facts.clone(),
            watched,
        }
    }
}

/// The changes of one collection.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    /// The revision of the list with which the timeline begins. Single changes up to this revision are unknown.
    pub base: Revision,
    /// When the client had read that list.
    pub base_read: Micros,
    /// The revision up to which watches claim to have shown every change.
    pub covered: Revision,
    /// The name of the object that each revision after `base` changed.
    pub changes: BTreeMap<Revision, String>,
    /// The versions of each object, keyed by name and sorted by revision.
    pub tracks: BTreeMap<String, Vec<Version>>,
}

/// Returns the key by which quiltd sorts lists: namespace, then name.
#[must_use]
pub fn place(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("", name))
}

impl Timeline {
    /// Returns all versions of an object, oldest first.
    #[must_use]
    pub fn track(&self, name: &str) -> &[Version] {
        self.tracks.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the version of an object that was current at `revision`, or `None` before its first version.
    #[must_use]
    pub fn at(&self, name: &str, revision: Revision) -> Option<&Version> {
        let track = self.track(name);
        let next = track.partition_point(|version| version.revision <= revision);
        track.get(next.checked_sub(1)?)
    }

    /// Returns the version that the change at `revision` replaced.
    #[must_use]
    pub fn before(&self, name: &str, revision: Revision) -> Option<&Version> {
        self.at(name, revision.checked_sub(1)?)
    }

    /// Returns the name and the new version of the object that changed at exactly this revision.
    #[must_use]
    pub fn change(&self, revision: Revision) -> Option<(&str, &Version)> {
        let name = self.changes.get(&revision)?;
        let version = self.at(name, revision)?;
        (version.revision == revision).then_some((name.as_str(), version))
    }

    /// Returns all objects that existed at a revision, in the order of lists.
    #[must_use]
    pub fn state(&self, revision: Revision) -> Vec<(&str, &Version)> {
        let mut state: Vec<_> = self
            .tracks
            .keys()
            .filter_map(|name| Some((name.as_str(), self.at(name, revision)?)))
            .filter(|(_, version)| version.life == Life::There)
            .collect();
        state.sort_by_key(|(name, _)| place(name));
        state
    }

    /// Returns the first and the last revision at which the version written at `revision` was current.
    #[must_use]
    pub fn span(&self, name: &str, revision: Revision) -> Option<(Revision, Revision)> {
        let track = self.track(name);
        let index = track.binary_search_by_key(&revision, |version| version.revision).ok()?;
        let last = track.get(index + 1).map_or(Revision::MAX, |next| next.revision - 1);
        Some((revision, last))
    }

    /// Returns the revisions at which a change gave this object this value.
    #[must_use]
    pub fn effects(&self, name: &str, value: &str) -> Vec<Revision> {
        let track = self.track(name);
        let made = track.iter().enumerate().filter(|(index, version)| {
            let before = index.checked_sub(1).and_then(|before| track.get(before));
            version.life == Life::There
                && version.value == value
                && before.is_none_or(|before| before.life == Life::Gone || before.value != value)
        });
        made.map(|(_, version)| version.revision).collect()
    }

    fn put(&mut self, name: &str, version: Version) {
        let track = self.tracks.entry(name.to_owned()).or_default();
        if version.revision > self.base {
            self.changes.insert(version.revision, name.to_owned());
        }

        let index = track.partition_point(|other| other.revision < version.revision);
        track.insert(index, version);
    }
}

/// The timelines of all collections, and the known transactions.
#[derive(Debug, Clone, Default)]
pub struct Replay {
    timelines: Vec<Timeline>,
    transactions: Vec<Transaction>,
}

impl Replay {
    /// Builds the timelines from a history, and reports where its watches and answers contradict each other.
    #[must_use]
    pub fn build(history: &History, findings: &mut Findings) -> Self {
        let mut timelines = Vec::new();
        let mut transactions = history.transactions.clone();
        for (id, collection) in (0_u16..).zip(&history.collections) {
            let mut timeline = Timeline::default();
            add_first_list(history, id, &mut timeline);
            add_watched_changes(history, id, &mut timeline, findings);
            timeline.covered = find_covered_revision(history, id, timeline.base);
            add_acknowledged_writes(history, id, &mut timeline, findings);
            add_read_versions(history, id, collection.writers, &mut timeline, findings);

            transactions.extend(find_replacing_binds(&timeline));
            timelines.push(timeline);
        }

        Self { timelines, transactions }
    }

    /// Returns a time before which every answered write is within the watched revisions. It is the start of the last
    /// linearizable list whose revision watches have reached.
    #[must_use]
    pub fn known_until(&self, history: &History, collection: u16) -> Micros {
        let covered = self.timeline(collection).covered;
        let lists = history.operations.iter().filter(|operation| match (&operation.request, &operation.outcome) {
            (Request::List { freshness: Freshness::Latest, page, .. }, Outcome::Items { revision, .. }) => {
                !matches!(page, Page::After(_)) && *revision <= covered
            }
            _ => false,
        });
        lists.map(|operation| operation.invoked).max().unwrap_or(0)
    }

    #[must_use]
    pub fn timeline(&self, collection: u16) -> &Timeline {
        &self.timelines[usize::from(collection)]
    }

    /// Returns the groups of changes that are known to be one transaction each.
    #[must_use]
    pub fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    #[must_use]
    pub fn timelines(&self) -> &[Timeline] {
        &self.timelines
    }

    /// Returns the number of changes in all timelines.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.timelines.iter().map(|timeline| timeline.changes.len() as u64).sum()
    }
}

/// Returns the transactions that the Pods in a timeline imply. Binding a Pod that replaces another makes the other Pod
/// terminate in the same transaction, unless it was terminating already.
fn find_replacing_binds(timeline: &Timeline) -> Vec<Transaction> {
    // The revision of each such binding, keyed by the uid of the replaced Pod.
    let mut bindings: BTreeMap<&str, Revision> = BTreeMap::new();
    for track in timeline.tracks.values() {
        let mut replaced = None;
        for version in track {
            let Some(Facts::Pod { node, replaces, .. }) = &version.facts else { continue };
            replaced = replaced.or(replaces.as_deref());
            if let (Some(_), Some(replaced)) = (node, replaced) {
                // The first version with a node is the binding.
                bindings.entry(replaced).or_insert(version.revision);
            }
        }
    }

    let ends = timeline.tracks.values().flatten().filter_map(|version| {
        let terminating = matches!(version.facts, Some(Facts::Pod { terminating: true, .. }));
        terminating.then_some((version.uid.as_str(), version.revision))
    });
    let mut first_end: BTreeMap<&str, Revision> = BTreeMap::new();
    for (uid, revision) in ends {
        let first = first_end.entry(uid).or_insert(revision);
        *first = revision.min(*first);
    }

    let both = bindings.into_iter().filter_map(|(uid, bound)| Some((bound, *first_end.get(uid)?)));
    let both = both.filter(|(bound, ended)| ended > bound);
    both.map(|(bound, ended)| Transaction { operation: None, revisions: vec![bound, ended] }).collect()
}

/// Iterates over the connections of a collection's watches that have no selector, and so show every change. Each comes
/// with the id of its stream.
pub(crate) fn whole(history: &History, collection: u16) -> impl Iterator<Item = (u32, &Connection)> {
    let streams =
        history.streams.iter().filter(move |stream| stream.collection == collection && stream.selector.is_none());
    streams.flat_map(|stream| stream.connections.iter().map(|connection| (stream.id, connection)))
}

/// Begins a timeline with the oldest list that a watch follows. After an operator has recovered the control plane (a
/// new epoch), a watch may still follow a list from before, which is not part of this history. Such a list is ignored.
fn add_first_list(history: &History, collection: u16, timeline: &mut Timeline) {
    let lists = whole(history, collection).filter_map(|(_, connection)| match connection.start {
        Start::AfterList(list, revision) => Some((revision, history.operation(list)?)),
        Start::After(_) | Start::InitialEvents => None,
    });
    let Some((base, list)) = lists.min_by_key(|(revision, list)| (*revision, list.id)) else { return };

    timeline.base = base;
    timeline.base_read = list.returned;
    if let Outcome::Items { items, .. } = &list.outcome {
        for seen in items {
            timeline.put(&seen.name, Version::from_seen(seen, Life::There, true));
        }
    }
}

/// Adds all events of watches without a selector, and reports watches that disagree about a revision.
fn add_watched_changes(history: &History, collection: u16, timeline: &mut Timeline, findings: &mut Findings) {
    for (stream, connection) in whole(history, collection) {
        let mut initial = matches!(connection.start, Start::InitialEvents);
        for frame in &connection.frames {
            match &frame.line {
                Line::Bookmark { initial_end: true, .. } => initial = false,
                Line::Event { kind, seen, .. } => {
                    // Versions up to the base come only from the first list.
                    if seen.revision <= timeline.base || (initial && *kind != EventKind::Added) {
                        continue;
                    }

                    let life = if *kind == EventKind::Deleted { Life::Gone } else { Life::There };
                    let version = Version::from_seen(seen, life, true);
                    let Some(name) = timeline.changes.get(&seen.revision) else {
                        timeline.put(&seen.name, version);
                        continue;
                    };

                    let known = timeline.at(name, seen.revision);
                    if *name != seen.name || known != Some(&version) {
                        let known = known.map(|known| (known.life, &known.value));
                        let explanation = format!(
                            "watch {stream} through replica {} shows revision {} as {:?} of {} with value \"{}\", \
                                                 another watch as {known:?} of {name}",
                            connection.replica, seen.revision, kind, seen.name, seen.value
                        );
                        let violation = Violation::new(Promise::G4, "SameEverywhere", explanation);
                        findings.add(violation.on(stream).through(connection.replica).at(seen.revision));
                    }
                }
                Line::Bookmark { .. } | Line::Error { .. } => {}
            }
        }
    }
}

/// Returns the revision up to which watches without a selector claim to have shown every change since `base`, without a
/// gap.
fn find_covered_revision(history: &History, collection: u16, base: Revision) -> Revision {
    let mut claims: Vec<(Revision, Revision)> =
        whole(history, collection).filter_map(|(_, connection)| claim(connection)).collect();
    claims.sort_unstable();

    let mut covered = base;
    for (from, to) in claims {
        if from <= covered {
            covered = covered.max(to);
        }
    }
    covered
}

/// Returns the revisions `(from, to)` between which a connection claims to have shown every change, or `None` if its
/// initial events never ended.
pub(crate) fn claim(connection: &Connection) -> Option<(Revision, Revision)> {
    let mut from = match connection.start {
        Start::After(revision) | Start::AfterList(_, revision) => Some(revision),
        Start::InitialEvents => None,
    };
    let mut to = from;

    for frame in &connection.frames {
        match &frame.line {
            Line::Bookmark { revision, initial_end: true } if from.is_none() => {
                from = Some(*revision);
                to = from;
            }
            Line::Bookmark { revision, .. } => to = to.map(|to| to.max(*revision)),
            Line::Event { seen, .. } => to = to.map(|to| to.max(seen.revision)),
            Line::Error { .. } => {}
        }
    }

    from.zip(to)
}

/// Adds acknowledged writes to a timeline, and reports those that watches did not show or showed differently.
fn add_acknowledged_writes(history: &History, collection: u16, timeline: &mut Timeline, findings: &mut Findings) {
    for operation in &history.operations {
        let (Some(object), Outcome::Object(seen)) = (operation.request.object(), &operation.outcome) else { continue };
        if !operation.request.writes() {
            continue;
        }

        if object.collection != collection || seen.revision <= timeline.base {
            continue;
        }

        match timeline.changes.get(&seen.revision) {
            Some(name) => {
                let known = timeline.at(name, seen.revision);
                let same = known.is_some_and(|known| known.life == Life::There && known.value == seen.value);
                if *name != object.name || !same {
                    let explanation = format!(
                        "operation {} was acknowledged through replica {} with {} = \"{}\" at revision {}, where watches \
                         show {name} = {:?}",
                        operation.id,
                        operation.replica,
                        object.name,
                        seen.value,
                        seen.revision,
                        known.map(|known| (known.life, &known.value))
                    );
                    findings.add(violation(
                        Promise::G3,
                        "Acknowledged",
                        explanation,
                        operation.id,
                        operation.replica,
                        seen,
                    ));
                }
            }
            None => {
                if seen.revision <= timeline.covered {
                    // If a read returned the write, only the watches missed it. Otherwise the write is lost.
                    let was_read = find_reader(history, collection, &seen.name, seen.revision, operation.id);
                    let (promise, check, what) = match was_read {
                        Some(reader) => (Promise::G4, "Reliable", format!("operation {reader} read it")),
                        None => (Promise::G3, "Acknowledged", "nobody has read it".into()),
                    };
                    let explanation = format!(
                        "operation {} was acknowledged through replica {} with {} = \"{}\" at revision {}; no watch shows \
                         that revision, and {what}",
                        operation.id, operation.replica, object.name, seen.value, seen.revision
                    );
                    findings.add(violation(promise, check, explanation, operation.id, operation.replica, seen));
                }
                timeline.put(&object.name, Version::from_seen(seen, Life::There, false));
            }
        }
    }
}

fn violation(
    promise: Promise,
    check: &str,
    explanation: String,
    operation: OperationId,
    replica: u16,
    seen: &Seen,
) -> Violation {
    Violation::new(promise, check, explanation).of(operation).through(replica).at(seen.revision)
}

/// Returns a read, other than the operation `except`, that returned this version of an object.
fn find_reader(
    history: &History,
    collection: u16,
    name: &str,
    revision: Revision,
    except: OperationId,
) -> Option<OperationId> {
    let reads = history.operations.iter().filter(|operation| operation.id != except && !operation.request.writes());
    let mut shown = reads.filter(|operation| match (&operation.request, &operation.outcome) {
        (Request::Get { object, .. }, Outcome::Object(seen)) => {
            object.collection == collection && seen.name == name && seen.revision == revision
        }
        (Request::List { collection: of, .. }, Outcome::Items { items, .. }) => {
            *of == collection && items.iter().any(|seen| seen.name == name && seen.revision == revision)
        }
        _ => false,
    });
    shown.next().map(|operation| operation.id)
}

/// Checks that every version that a read returned is in the timeline with the same content. Adds the versions that are
/// not.
fn add_read_versions(
    history: &History,
    collection: u16,
    writers: Writers,
    timeline: &mut Timeline,
    findings: &mut Findings,
) {
    // Versions that the timeline lacks, each with the read and the replica that returned it.
    let mut unknown: Vec<(Seen, OperationId, u16)> = Vec::new();
    for operation in &history.operations {
        let seen = match (&operation.request, &operation.outcome) {
            (Request::Get { object, .. }, Outcome::Object(seen)) if object.collection == collection => {
                std::slice::from_ref(seen)
            }
            (Request::List { collection: of, .. }, Outcome::Items { items, .. }) if *of == collection => items,
            _ => continue,
        };

        for seen in seen.iter().filter(|seen| seen.revision > timeline.base) {
            match timeline.at(&seen.name, seen.revision) {
                Some(known) if known.revision == seen.revision && known.life == Life::There => {
                    // Compare fingerprints only if a watch showed the version, since the answer to a write may have the
                    // object in another form.
                    if known.watched && known.print != seen.print {
                        let explanation = format!(
                            "operation {} through replica {} shows {} at revision {} with another content than watches do \
                             (value \"{}\" and \"{}\")",
                            operation.id, operation.replica, seen.name, seen.revision, seen.value, known.value
                        );
                        findings.add(violation(
                            Promise::G4,
                            "SameEverywhere",
                            explanation,
                            operation.id,
                            operation.replica,
                            seen,
                        ));
                    }
                }
                _ => unknown.push((seen.clone(), operation.id, operation.replica)),
            }
        }
    }

    unknown.sort_by_key(|(seen, ..)| seen.revision);
    unknown.dedup_by_key(|(seen, ..)| seen.revision);
    for (seen, operation, replica) in unknown {
        if seen.revision <= timeline.covered {
            let written = history.operations.iter().find(|write| write.request.value() == Some(&seen.value));
            let (promise, check, what) = match written {
                Some(write) => (Promise::G4, "Reliable", format!("operation {} wrote it", write.id)),
                None if writers == Writers::Shared => (Promise::G4, "Reliable", "a controller wrote it".into()),
                None => (Promise::G1, "Phantom", "nobody wrote it".into()),
            };
            let explanation = format!(
                "operation {operation} through replica {replica} shows {} = \"{}\" at revision {}, which no watch shows; {what}",
                seen.name, seen.value, seen.revision
            );
            findings.add(violation(promise, check, explanation, operation, replica, &seen));
        }
        if !timeline.changes.contains_key(&seen.revision) {
            timeline.put(&seen.name, Version::from_seen(&seen, Life::There, false));
        }
    }
}
