//! [`Replay`]: the history of every watched collection, change by change, combined from everything that clients were
//! shown.
//!
//! A change counts if any watch without a selector showed it, on any replica. So a watch that loses an event is
//! detected by the others. A change that only an answer or a read showed is a violation itself.

use std::collections::BTreeMap;

use super::{Findings, Promise, Violation};
use crate::history::{
    Connection, EventKind, Facts, Freshness, History, Line, Micros, OperationId, Outcome, Page, Request, Revision,
    Seen, Start, Transaction, Writers,
};

/// A version of an object, or its deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    pub revision: Revision,
    pub life: Life,
    /// For a deletion, the uid of the deleted object.
    pub uid: String,
    /// For a deletion, the last value, as in the event.
    pub value: String,
    /// The label `group`. For a deletion, the last one.
    pub group: String,
    /// A hash of the returned object. For a deletion it includes the revision of the deletion.
    pub print: u64,
    /// For a deletion, the last ones.
    pub facts: Option<Facts>,
    /// Whether a watch has shown it.
    pub watched: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Life {
    There,
    Gone,
}

impl Version {
    fn of(seen: &Seen, life: Life, watched: bool) -> Self {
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

/// The history of one collection.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    /// Everything up to here is only known from one list.
    pub base: Revision,
    /// When that list had been read.
    pub base_read: Micros,
    /// Every change up to here is known.
    pub covered: Revision,
    /// By revision after the base, the changed object.
    pub changes: BTreeMap<Revision, String>,
    /// By object, in order.
    pub tracks: BTreeMap<String, Vec<Version>>,
}

/// The sort key of the product's lists: namespace, then name.
#[must_use]
pub fn place(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("", name))
}

impl Timeline {
    #[must_use]
    pub fn track(&self, name: &str) -> &[Version] {
        self.tracks.get(name).map_or(&[], Vec::as_slice)
    }

    /// `None` before the first version.
    #[must_use]
    pub fn at(&self, name: &str, revision: Revision) -> Option<&Version> {
        let track = self.track(name);
        let next = track.partition_point(|version| version.revision <= revision);
        track.get(next.checked_sub(1)?)
    }

    /// The version that the change at `revision` replaced.
    #[must_use]
    pub fn before(&self, name: &str, revision: Revision) -> Option<&Version> {
        self.at(name, revision.checked_sub(1)?)
    }

    #[must_use]
    pub fn change(&self, revision: Revision) -> Option<(&str, &Version)> {
        let name = self.changes.get(&revision)?;
        let version = self.at(name, revision)?;
        (version.revision == revision).then_some((name.as_str(), version))
    }

    /// All objects at a revision, in the order of lists.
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

    /// The first and the last revision at which a version was current.
    #[must_use]
    pub fn span(&self, name: &str, revision: Revision) -> Option<(Revision, Revision)> {
        let track = self.track(name);
        let place = track.binary_search_by_key(&revision, |version| version.revision).ok()?;
        let next = track.get(place + 1).map_or(Revision::MAX, |next| next.revision - 1);
        Some((revision, next))
    }

    /// The revisions at which a change of this object set this value.
    #[must_use]
    pub fn effects(&self, name: &str, value: &str) -> Vec<Revision> {
        let track = self.track(name);
        let made = track.iter().enumerate().filter(|(place, version)| {
            let before = place.checked_sub(1).and_then(|before| track.get(before));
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
        let place = track.partition_point(|other| other.revision < version.revision);
        track.insert(place, version);
    }
}

/// The history of all collections.
#[derive(Debug, Clone, Default)]
pub struct Replay {
    timelines: Vec<Timeline>,
    transactions: Vec<Transaction>,
}

impl Replay {
    /// Combines the history, and reports contradictions.
    #[must_use]
    pub fn build(history: &History, findings: &mut Findings) -> Self {
        let mut timelines = Vec::new();
        let mut transactions = history.transactions.clone();
        for (id, collection) in (0_u16..).zip(&history.collections) {
            let mut timeline = Timeline::default();
            begin(history, id, &mut timeline);
            watched(history, id, &mut timeline, findings);
            timeline.covered = covered(history, id, timeline.base);
            acknowledged(history, id, &mut timeline, findings);
            read(history, id, collection.writers, &mut timeline, findings);
            transactions.extend(bound_together(&timeline));
            timelines.push(timeline);
        }
        Self { timelines, transactions }
    }

    /// The time up to which all answered requests are known to be within the watched revisions: a list that is within
    /// them began after all of these.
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

    /// Changes known to be of one transaction.
    #[must_use]
    pub fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    #[must_use]
    pub fn timelines(&self) -> &[Timeline] {
        &self.timelines
    }

    #[must_use]
    pub fn changes(&self) -> u64 {
        self.timelines.iter().map(|timeline| timeline.changes.len() as u64).sum()
    }
}

/// The binding of a Pod that replaces another one ends that one in the same transaction, unless it was ending already.
fn bound_together(timeline: &Timeline) -> Vec<Transaction> {
    let mut places: BTreeMap<&str, Revision> = BTreeMap::new();
    for track in timeline.tracks.values() {
        let mut replaced = None;
        for version in track {
            let Some(Facts::Pod { node, replaces, .. }) = &version.facts else { continue };
            replaced = replaced.or(replaces.as_deref());
            if let (Some(_), Some(replaced)) = (node, replaced) {
                // The first version with a node is the binding.
                places.entry(replaced).or_insert(version.revision);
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
    let both = places.into_iter().filter_map(|(uid, bound)| Some((bound, *first_end.get(uid)?)));
    let both = both.filter(|(bound, ended)| ended > bound);
    both.map(|(bound, ended)| Transaction { operation: None, revisions: vec![bound, ended] }).collect()
}

/// Connections without a selector. They show every change.
pub(crate) fn whole(history: &History, collection: u16) -> impl Iterator<Item = (u32, &Connection)> {
    let streams =
        history.streams.iter().filter(move |stream| stream.collection == collection && stream.selector.is_none());
    streams.flat_map(|stream| stream.connections.iter().map(|connection| (stream.id, connection)))
}

/// The replay begins with the list that the first watch follows. A watch that outlived its epoch may follow a list that
/// is not part of this history.
fn begin(history: &History, collection: u16, timeline: &mut Timeline) {
    let lists = whole(history, collection).filter_map(|(_, connection)| match connection.start {
        Start::AfterList(list, revision) => Some((revision, history.operation(list)?)),
        Start::After(_) | Start::InitialEvents => None,
    });
    let Some((base, list)) = lists.min_by_key(|(revision, list)| (*revision, list.id)) else { return };
    timeline.base = base;
    timeline.base_read = list.returned;
    if let Outcome::Items { items, .. } = &list.outcome {
        for seen in items {
            timeline.put(&seen.name, Version::of(seen, Life::There, true));
        }
    }
}

/// Adds all events of watches without a selector.
fn watched(history: &History, collection: u16, timeline: &mut Timeline, findings: &mut Findings) {
    for (stream, connection) in whole(history, collection) {
        let mut initial = matches!(connection.start, Start::InitialEvents);
        for frame in &connection.frames {
            match &frame.line {
                Line::Bookmark { initial_end: true, .. } => initial = false,
                Line::Event { kind, seen, .. } => {
                    // Older versions are only known from the base.
                    if seen.revision <= timeline.base || (initial && *kind != EventKind::Added) {
                        continue;
                    }
                    let life = if *kind == EventKind::Deleted { Life::Gone } else { Life::There };
                    let version = Version::of(seen, life, true);
                    match timeline.changes.get(&seen.revision) {
                        None => timeline.put(&seen.name, version),
                        Some(name) => {
                            let known = timeline.at(name, seen.revision);
                            if *name != seen.name || known != Some(&version) {
                                let known = known.map(|known| (known.life, &known.value));
                                let explanation = format!(
                                    "watch {stream} through replica {} shows revision {} as {:?} of {} with value \"{}\", \
                                     another watch as {known:?} of {name}",
                                    connection.replica, seen.revision, kind, seen.name, seen.value
                                );
                                findings.add(
                                    Violation::new(Promise::G4, "SameEverywhere", explanation)
                                        .on(stream)
                                        .through(connection.replica)
                                        .at(seen.revision),
                                );
                            }
                        }
                    }
                }
                Line::Bookmark { .. } | Line::Error { .. } => {}
            }
        }
    }
}

/// The revision up to which watches without a selector claim to have shown every change, without a gap.
fn covered(history: &History, collection: u16, base: Revision) -> Revision {
    let mut claims: Vec<(Revision, Revision)> = whole(history, collection).filter_map(|(_, one)| claim(one)).collect();
    claims.sort_unstable();
    claims.into_iter().fold(base, |covered, (from, to)| if from <= covered { covered.max(to) } else { covered })
}

/// The range in which a connection claims to have shown everything.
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

/// Adds acknowledged writes to the history, and reports those that no watch showed.
fn acknowledged(history: &History, collection: u16, timeline: &mut Timeline, findings: &mut Findings) {
    for operation in &history.operations {
        let (true, Some(object), Outcome::Object(seen)) =
            (operation.request.writes(), operation.request.object(), &operation.outcome)
        else {
            continue;
        };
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
                    // If a read returned it, only the watches missed it. Otherwise the write is lost.
                    let was_read = shown_to(history, collection, &seen.name, seen.revision, operation.id);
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
                timeline.put(&object.name.clone(), Version::of(seen, Life::There, false));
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

/// Another request that returned this version.
fn shown_to(
    history: &History,
    collection: u16,
    name: &str,
    revision: Revision,
    but: OperationId,
) -> Option<OperationId> {
    let reads = history.operations.iter().filter(|operation| operation.id != but && !operation.request.writes());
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

/// Everything that reads return must be part of the history in the same form.
fn read(history: &History, collection: u16, writers: Writers, timeline: &mut Timeline, findings: &mut Findings) {
    let mut strange: Vec<(Seen, OperationId, u16)> = Vec::new();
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
                    // A version that is only known from an answer may have another form.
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
                _ => strange.push((seen.clone(), operation.id, operation.replica)),
            }
        }
    }
    strange.sort_by_key(|(seen, ..)| seen.revision);
    strange.dedup_by_key(|(seen, ..)| seen.revision);
    for (seen, operation, replica) in strange {
        if seen.revision <= timeline.covered {
            let written = history.operations.iter().find(|one| one.request.value() == Some(&seen.value));
            let (promise, check, what) = match written {
                Some(one) => (Promise::G4, "Reliable", format!("operation {} wrote it", one.id)),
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
            timeline.put(&seen.name.clone(), Version::of(&seen, Life::There, false));
        }
    }
}
