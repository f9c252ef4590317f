//! Compares the state machine with a simple model. For any sequence of commands in several clusters, outcomes,
//! revisions and events are those that the model predicts, the rows are consistent, every readable revision stays the
//! same, replaying the log in other batches gives the same rows, and history leads from any readable revision to the
//! latest one.
//!
//! A cluster's *floor* is its oldest readable revision. A *dropped* cluster is deleted, and *sweeps* remove its rows.
//! Then it can be *forgotten*, after which only its id is left. A *session* keeps the outcomes of recent requests, so
//! that a repeated request is applied only once. *Cluster time* is the time stamped on log entries. An *audit*
//! recomputes the state's hash from its rows. A new *epoch* begins when a backup is restored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::prelude::*;
use quilt_proto::state::{
    Acknowledge, Compact, DropCluster, Expire, ForgetClusters, RegisterSession, Sweep, command, compare, op, outcome,
};
use quilt_proto::{
    Command, Compare, Entry, Event, EventKind, FeatureLevel, Key, KeyPrefix, Op, Outcome, Put, RequestId, Revision, Txn,
};
use quilt_state::{
    AuditReport, AuditStep, EpochOptions, ExpiredKeys, Family, Input, Limit, Machine, MemoryStore, Payload, Position,
    Store, View, ViewError, audit::audit, feature, invariant, new_epoch, row,
};

/// One generated step of a test. Keys are numbers, which `key` turns into keys of a cluster.
#[derive(Clone, Debug)]
enum Act {
    Put {
        key: u8,
        value: u8,
        ttl: u64,
    },
    Delete {
        key: u8,
    },
    /// Puts the key `first` and deletes the key `second` in one transaction.
    Pair {
        first: u8,
        second: u8,
    },
    Range {
        from: u8,
        to: u8,
        limit: u32,
    },
    TwoRanges {
        middle: u8,
    },
    /// Puts a key on the condition that it exists or, if `expect_present` is false, that it is absent.
    Guarded {
        key: u8,
        expect_present: bool,
        value: u8,
    },
    /// Puts a key if it is at an expected revision. That is the revision of the key's last write minus `before`, even
    /// if the key has expired.
    Swap {
        key: u8,
        before: u64,
        value: u8,
    },
    /// Puts a key if it has an expected value. That is the value of the key's last write if `is_last`, even if the key
    /// is gone.
    Replace {
        key: u8,
        is_last: bool,
        value: u8,
    },
    /// Sends the last transaction again, with the same request id.
    Repeat,
    /// Sends a transaction that has expired already.
    Late,
    Expire {
        limit: u32,
    },
    Compact {
        back: u64,
        limit: u32,
    },
    Acknowledge,
    DropCluster,
    Forget,
    Sweep {
        limit: u32,
    },
    Raise {
        level: u32,
    },
}

const CLUSTERS: [&str; 3] = ["b", "c", "d"];
/// The only cluster that is ever dropped.
const DROPPED: &str = "d";
const KEYS: u8 = 10;
const SESSION: u64 = 77;

fn acts() -> impl Strategy<Value = Vec<(&'static str, Act)>> {
    let key = 0..6_u8;
    let act = prop_oneof![
        5 => (key.clone(), any::<u8>(), prop_oneof![Just(0), 1..20_u64])
            .prop_map(|(key, value, ttl)| Act::Put { key, value, ttl }),
        2 => key.clone().prop_map(|key| Act::Delete { key }),
        1 => (key.clone(), key.clone()).prop_map(|(first, second)| Act::Pair { first, second }),
        2 => (key.clone(), key.clone(), 1..4_u32).prop_map(|(from, to, limit)| Act::Range { from, to, limit }),
        1 => key.clone().prop_map(|middle| Act::TwoRanges { middle }),
        2 => (key.clone(), any::<bool>(), any::<u8>())
            .prop_map(|(key, expect_present, value)| Act::Guarded { key, expect_present, value }),
        2 => (key.clone(), any::<bool>(), any::<u8>())
            .prop_map(|(key, is_last, value)| Act::Replace { key, is_last, value }),
        2 => (key, prop_oneof![3 => Just(0), 1 => 1..4_u64], any::<u8>())
            .prop_map(|(key, before, value)| Act::Swap { key, before, value }),
        1 => Just(Act::Repeat),
        1 => Just(Act::Late),
        2 => (1..4_u32).prop_map(|limit| Act::Expire { limit }),
        2 => (0..20_u64, 1..9_u32).prop_map(|(back, limit)| Act::Compact { back, limit }),
        1 => Just(Act::Acknowledge),
        1 => Just(Act::Forget),
        1 => (0..=feature::SUPPORTED).prop_map(|level| Act::Raise { level }),
        1 => prop_oneof![1 => Just(Act::DropCluster), 4 => (2..9_u32).prop_map(|limit| Act::Sweep { limit })],
    ];

    let cluster = prop_oneof![1 => Just("b"), 3 => Just("c"), 2 => Just("d")];
    prop::collection::vec((cluster, act), 1..60)
}

fn key(cluster: &str, n: u8) -> Key {
    Key::new(cluster, "", "things", "ns", &format!("k{n}")).expect("valid")
}

fn things(cluster: &str) -> KeyPrefix {
    KeyPrefix::resource(cluster, "", "things").expect("valid")
}

fn value_of(number: u8) -> String {
    format!(r#"{{"metadata":{{"resourceVersion":""}},"v":{number}}}"#)
}

fn put(key: &Key, value: u8, ttl_ms: u64) -> Op {
    Put { key: key.bytes().clone(), value: value_of(value).into(), splice_at: 32, ttl_ms, ..Put::default() }.into()
}

const fn command_of(kind: command::Kind) -> Command {
    Command { kind: Some(kind) }
}

fn parsed(key: &bytes::Bytes) -> Key {
    Key::from_bytes(key.clone()).expect("valid")
}

/// What a client expects, derived from the outcomes.
#[derive(Default)]
struct Model {
    /// Revision and expiry of all keys that are not deleted, including expired ones.
    keys: BTreeMap<Key, (u64, u64)>,
    /// The last put of each key, also of a deleted one.
    puts: BTreeMap<Key, Put>,
    revision: u64,
    dropped: BTreeSet<String>,
    forgotten: BTreeSet<String>,
    feature_level: u32,
    answered: BTreeMap<u64, Outcome>,
    /// For every revision that ends a transaction, the keys and their revisions.
    states: BTreeMap<u64, BTreeMap<Key, u64>>,
}

impl Model {
    fn new() -> Self {
        Self { states: [(0, BTreeMap::new())].into(), ..Self::default() }
    }

    /// Keys that have not expired.
    fn live(&self, at: u64) -> BTreeMap<Key, u64> {
        let live = self.keys.iter().filter(|(_, (_, expiry))| *expiry == 0 || *expiry > at);
        live.map(|(key, (revision, _))| (key.clone(), *revision)).collect()
    }

    fn next(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    fn save_state(&mut self) {
        let state = self.keys.iter().map(|(key, (revision, _))| (key.clone(), *revision)).collect();
        self.states.insert(self.revision, state);
    }

    /// Checks the outcome of a transaction at cluster time `at`, and applies its changes to the model.
    fn txn(&mut self, at: u64, txn: &Txn, outcome: &Outcome) {
        let sequence = txn.request_id.expect("every model txn has an id").sequence;
        if let Some(first) = self.answered.get(&sequence) {
            if !matches!(outcome.result, Some(outcome::Result::Invalid(_))) {
                assert_eq!(first, outcome, "a repeated request returns the first outcome");
            }
            return;
        }

        self.answered.insert(sequence, outcome.clone());
        let result = outcome.result.as_ref().expect("decided");
        if txn.expires_at_ms != 0 && at >= txn.expires_at_ms {
            assert!(matches!(result, outcome::Result::Expired(_)), "applied too late: {result:?}");
            return;
        }

        let touched = txn.ops.iter().map(cluster_of).chain(txn.compares.iter().map(|compare| cluster(&compare.key)));
        if touched.into_iter().any(|cluster| self.dropped.contains(&cluster) || self.forgotten.contains(&cluster)) {
            assert!(matches!(result, outcome::Result::Invalid(_)), "in a dropped cluster: {result:?}");
            return;
        }

        let live = self.live(at);
        for (index, compare) in (0..).zip(&txn.compares) {
            let found = live.get(&parsed(&compare.key)).copied().unwrap_or(0);
            let holds = match compare.condition.as_ref().expect("every model compare has a condition") {
                compare::Condition::Exists(wanted) => (found != 0) == *wanted,
                compare::Condition::ModRevision(wanted) => found == *wanted,
                compare::Condition::Value(wanted) => {
                    let is_active = feature::Feature::ValueCompares.is_active_at(self.feature_level);
                    is_active && found != 0 && self.puts[&parsed(&compare.key)].value == wanted
                }
            };
            if !holds {
                let outcome::Result::Rejected(rejected) = result else {
                    panic!("a compare fails, but the result is {result:?}")
                };
                assert_eq!((rejected.compare, rejected.mod_revision), (index, found));
                return;
            }
        }

        let outcome::Result::Applied(applied) = result else {
            panic!("every compare holds, but the result is {result:?}")
        };
        assert_eq!(applied.first_revision, self.revision + 1, "revisions are consecutive");

        let mut ranges = applied.ranges.iter();
        for op in &txn.ops {
            match op.kind.as_ref().expect("every model op has a kind") {
                op::Kind::Put(put) => {
                    let expiry = if put.ttl_ms == 0 { 0 } else { at + put.ttl_ms };
                    let revision = self.next();
                    self.keys.insert(parsed(&put.key), (revision, expiry));
                    self.puts.insert(parsed(&put.key), put.clone());
                }
                op::Kind::Delete(delete) => {
                    self.next();
                    self.keys.remove(&parsed(&delete.key));
                }
                op::Kind::DeleteRange(range) => {
                    let deleted = ranges.next().expect("one for each range");
                    let within = |key: &&Key| range.from <= *key.bytes() && *key.bytes() < range.to;
                    let expected: Vec<&Key> = live.keys().filter(within).collect();
                    let limit = usize::try_from(range.limit).expect("small");
                    assert_eq!(usize::try_from(deleted.deleted).expect("small"), expected.len().min(limit));
                    for key in expected.iter().take(limit) {
                        self.next();
                        self.keys.remove(*key);
                    }
                    // `next` must be after the deleted keys, and not after the first remaining one.
                    match expected.get(limit) {
                        Some(left) => {
                            assert!(!deleted.next.is_empty());
                            assert!(deleted.next <= *left.bytes());
                        }
                        None => assert!(deleted.next.is_empty() || expected.len() == limit),
                    }
                    if !deleted.next.is_empty()
                        && let Some(last) = expected.iter().take(limit).next_back()
                    {
                        assert!(deleted.next > *last.bytes());
                        assert!(deleted.next < range.to);
                    }
                }
            }
        }

        assert_eq!(self.revision, applied.last_revision, "each change has its own revision");
        self.save_state();
    }

    /// Deletes expired keys in (expiry, key) order, each at its own revision.
    fn expire(&mut self, at: u64, limit: u32) -> Vec<(Revision, Key)> {
        let expired = self.keys.iter().filter(|(_, (_, expiry))| *expiry != 0 && *expiry <= at);
        let mut expired: Vec<(u64, Key)> = expired.map(|(key, (_, expiry))| (*expiry, key.clone())).collect();
        expired.sort();
        expired.truncate(usize::try_from(limit).expect("small"));

        let mut deleted = Vec::new();
        for (_, key) in expired {
            self.keys.remove(&key);
            deleted.push((Revision::new(self.next()), key));
            self.save_state();
        }
        deleted
    }
}

fn cluster(key: &[u8]) -> String {
    let end = key.iter().position(|byte| *byte == 0).expect("a key begins with its cluster");
    String::from_utf8(key[..end].to_vec()).expect("text")
}

fn cluster_of(op: &Op) -> String {
    match op.kind.as_ref().expect("every model op has a kind") {
        op::Kind::DeleteRange(range) => cluster(&range.from),
        _ => cluster(op.key()),
    }
}

/// A machine, its model, and everything that was applied.
struct World {
    store: Arc<MemoryStore>,
    machine: Machine<MemoryStore>,
    model: Model,
    inputs: Vec<Input>,
    published: Vec<Arc<Event>>,
    sequence: u64,
    last: Option<Command>,
    /// Bytes that an audit reads after every entry.
    audit_bytes: usize,
    audits: u32,
}

impl World {
    fn new(cache_bytes: usize, audit_bytes: usize) -> Self {
        let store = Arc::new(MemoryStore::new());
        let mut world = Self {
            machine: Machine::open(Arc::clone(&store)).expect("opens").with_head_cache_bytes(cache_bytes),
            store,
            model: Model::new(),
            inputs: Vec::new(),
            published: Vec::new(),
            sequence: 0,
            last: None,
            audit_bytes,
            audits: 0,
        };
        world.apply(command_of(command::Kind::RegisterSession(RegisterSession { session: SESSION, replica: 1 })));
        world
    }

    fn after(acts: &[(&'static str, Act)]) -> Self {
        let mut world = Self::new(1_000, 10);
        for (cluster, act) in acts {
            world.act(cluster, act);
        }
        world
    }

    fn act(&mut self, cluster: &str, act: &Act) {
        let command = self.command(cluster, act);
        self.apply(command);
        if matches!(act, Act::Compact { .. } | Act::Sweep { .. } | Act::DropCluster) {
            self.check_past_revisions();
        }
    }

    fn command(&mut self, cluster: &str, act: &Act) -> Command {
        let key = |n: u8| key(cluster, n);
        let mut expires_at_ms = 0;
        let (compares, ops) = match act {
            Act::Put { key: n, value, ttl } => (vec![], vec![put(&key(*n), *value, *ttl)]),
            Act::Delete { key: n } => (vec![], vec![Op::delete(&key(*n))]),
            Act::Pair { first, second } => (vec![], vec![put(&key(*first), 1, 0), Op::delete(&key(*second))]),
            Act::Range { from, to, limit } => {
                let lower = key(*from.min(to));
                let upper = key(*from.max(to) + 1);
                let range = Op::delete_range(lower.bytes().clone(), upper.bytes().clone(), *limit);
                (vec![], vec![put(&key(8), 2, 0), range, Op::delete(&key(9))])
            }
            Act::TwoRanges { middle } => {
                let all = things(cluster);
                let middle = key(*middle).bytes().clone();
                let upper = Op::delete_range(middle.clone(), all.end(), 2);
                (vec![], vec![upper, Op::delete_range(all.bytes().clone(), middle, 1)])
            }
            Act::Guarded { key: n, expect_present, value } => {
                let key = key(*n);
                let compare = if *expect_present { Compare::exists(&key) } else { Compare::absent(&key) };
                (vec![compare], vec![put(&key, *value, 0)])
            }
            Act::Swap { key: n, before, value } => {
                let key = key(*n);
                let written = self.model.keys.get(&key).map_or(0, |(revision, _)| *revision);
                let compare = Compare::at(&key, Revision::new(written.saturating_sub(*before)));
                (vec![compare], vec![put(&key, *value, 0)])
            }
            Act::Replace { key: n, is_last, value } => {
                let key = key(*n);
                let other = Put { key: key.bytes().clone(), value: value_of(*value).into(), ..Put::default() };
                let expected = self.model.puts.get(&key).filter(|_| *is_last).unwrap_or(&other);
                (vec![Compare::written_by(expected)], vec![put(&key, *value, 0)])
            }
            Act::Late => {
                expires_at_ms = 1;
                (vec![], vec![put(&key(0), 0, 0)])
            }
            Act::Repeat => match &self.last {
                Some(last) => return last.clone(),
                None => (vec![], vec![]),
            },
            Act::Expire { limit } => return command_of(command::Kind::Expire(Expire { limit: *limit })),
            Act::Compact { back, limit } => {
                let cluster = cluster.to_owned();
                let floor = self.model.revision.saturating_sub(*back);
                return command_of(command::Kind::Compact(Compact { cluster, floor, limit: *limit }));
            }
            Act::Acknowledge => {
                let acknowledge = Acknowledge { session: SESSION, answered_below: self.sequence };
                return command_of(command::Kind::Acknowledge(acknowledge));
            }
            Act::DropCluster => return command_of(command::Kind::DropCluster(DropCluster { cluster: DROPPED.into() })),
            Act::Forget => {
                let clusters = CLUSTERS.map(str::to_owned).into();
                return command_of(command::Kind::ForgetClusters(ForgetClusters { clusters }));
            }
            Act::Sweep { limit } => return command_of(command::Kind::Sweep(Sweep { limit: *limit })),
            Act::Raise { level } => {
                let raised = FeatureLevel { level: *level, release: format!("release {level}") };
                return command_of(command::Kind::RaiseFeatureLevel(raised));
            }
        };

        self.sequence += 1;
        let request_id = Some(RequestId { session: SESSION, sequence: self.sequence });
        let command = Command::from(Txn { request_id, expires_at_ms, ..Txn::new(compares, ops) });
        self.last = Some(command.clone());
        command
    }

    /// Applies one entry, three milliseconds after the previous one, and compares the result with the model.
    fn apply(&mut self, command: Command) {
        let index = u64::try_from(self.inputs.len()).expect("few") + 1;
        let at_ms = 10 + index * 3;
        let position = Position { index, term: 1, leader: 1 };
        let payload = Payload::Entry(Entry { at_ms, wall_ms: index, commands: vec![command.clone()] });
        let input = Input { position, payload };

        let before = self.machine.horizon();
        let applied = self.machine.apply(std::slice::from_ref(&input)).expect("applies");
        self.inputs.push(input);

        // An audit reads a few rows after every entry.
        if let AuditStep::Done(AuditReport { expected, found, .. }) =
            self.machine.audit().step(&*self.store, self.audit_bytes).expect("readable")
        {
            assert_eq!(expected, found);
            self.audits += 1;
        }

        let horizon = self.machine.horizon();
        let mut floors = (*before.floors).clone();
        match command.kind.expect("every model command has a kind") {
            command::Kind::Txn(txn) => self.model.txn(at_ms, &txn, &applied.outcomes[0].outcome),
            command::Kind::Expire(expire) => {
                let expected = self.model.expire(at_ms, expire.limit);
                let deleted: Vec<_> = applied.events.iter().map(|event| (event.revision, event.key.clone())).collect();
                assert_eq!(deleted, expected, "in (expiry, key) order");
                assert!(applied.events.iter().all(|event| event.kind == EventKind::Delete));
                assert!(applied.events.iter().all(|event| event.txn_end == event.revision));
            }
            command::Kind::Compact(compact) => {
                let floor = before.floor(&compact.cluster).get();
                let target = compact.floor.min(self.model.revision);
                let is_gone = self.model.dropped.union(&self.model.forgotten).any(|gone| *gone == compact.cluster);
                if target > floor && !is_gone {
                    let changes = self.published.iter().filter(|event| event.key.parts().cluster == compact.cluster);
                    let changes: Vec<u64> = changes
                        .map(|event| event.revision.get())
                        .filter(|revision| (floor + 1..=target).contains(revision))
                        .collect();
                    let limit = usize::try_from(compact.limit).expect("small");
                    let reached = if changes.len() > limit { changes[limit - 1] } else { target };
                    floors.insert(compact.cluster, reached);
                }
            }
            command::Kind::DropCluster(DropCluster { cluster }) => {
                let first = self.model.dropped.insert(cluster.clone());
                assert_eq!(applied.dropped, if first { vec![cluster] } else { vec![] });
            }
            command::Kind::Sweep(_) => {
                let Model { keys, dropped, .. } = &mut self.model;
                let stored = |key: &Key, revision: u64| {
                    let row = row::version(key.bytes(), Revision::new(revision));
                    self.store.get(Family::Versions, &row).expect("readable").is_some()
                };
                keys.retain(|key, (revision, _)| !dropped.contains(key.parts().cluster) || stored(key, *revision));
            }
            command::Kind::ForgetClusters(_) => {
                let is_swept = self.model.feature_level >= 4 && self.count_rows_to_sweep() == 0;
                if is_swept && self.model.dropped.contains(DROPPED) {
                    self.model.dropped.remove(DROPPED);
                    self.model.forgotten.insert(DROPPED.into());
                    floors.remove(DROPPED);
                    self.published.retain(|event| event.key.cluster() != DROPPED);
                    for state in self.model.states.values_mut() {
                        state.retain(|key, _| key.cluster() != DROPPED);
                    }
                }
            }
            command::Kind::RaiseFeatureLevel(raised) => {
                self.model.feature_level = self.model.feature_level.max(raised.level);
            }
            command::Kind::RegisterSession(_) | command::Kind::Acknowledge(_) => {}
        }

        self.published.extend(applied.events);
        assert_eq!(*horizon.floors, floors, "only compaction raises a floor, and only that of its cluster");
        assert_eq!(horizon.revision.get(), self.model.revision);
        assert_eq!(*horizon.dropped, self.model.dropped);
        assert_eq!(horizon.feature_level, self.model.feature_level, "the level is never lowered");
        assert_eq!(self.machine.live_keys(), u64::try_from(self.model.keys.len()).expect("few"));
        assert_eq!(invariant::violations(&*self.store).expect("readable"), Vec::<String>::new());
        self.check_latest_state(at_ms);
    }

    fn check_latest_state(&self, at_ms: u64) {
        let horizon = self.machine.horizon();
        let live = self.model.live(at_ms);
        for cluster in CLUSTERS {
            compare_view(&View::newest(&*self.store, &horizon), cluster, &self.model.dropped, &live);
        }
    }

    /// Every revision at or above the floor of a cluster reads the same as when it was the latest. Revisions below the
    /// floor, and all revisions of a dropped cluster, cannot be read.
    fn check_past_revisions(&self) {
        let horizon = self.machine.horizon();
        for cluster in CLUSTERS {
            let floor = horizon.floor(cluster);
            for (revision, state) in &self.model.states {
                let revision = Revision::new(*revision);
                let view = View::new(&*self.store, &horizon, revision, ExpiredKeys::Visible);
                if revision < floor && !self.model.dropped.contains(cluster) {
                    let error = view.get(&key(cluster, 0)).expect_err("below the floor");
                    assert!(matches!(error, ViewError::Compacted { floor: oldest, .. } if oldest == floor), "{error}");
                    let error = pages(&view, cluster).expect_err("below the floor");
                    assert!(matches!(error, ViewError::Compacted { .. }), "{error}");
                } else {
                    compare_view(&view, cluster, &self.model.dropped, state);
                }
            }
        }
    }

    /// History contains exactly the published events after the floor of each cluster.
    fn check_history(&self) {
        let horizon = self.machine.horizon();
        let view = View::newest(&*self.store, &horizon);
        for cluster in CLUSTERS {
            let floor = horizon.floor(cluster);
            if self.model.dropped.contains(cluster) {
                assert!(matches!(view.changes(cluster, floor, 2), Err(ViewError::Dropped)));
                continue;
            }

            let mut read = Vec::new();
            let mut after = floor;
            while after < horizon.revision {
                let (events, complete) = view.changes(cluster, after, 2).expect("not compacted");
                assert!(complete > after);
                assert!(events.last().is_none_or(|event| event.txn_end <= complete));
                read.extend(events);
                after = complete;
            }

            let expected = self.published.iter().filter(|event| event.revision > floor);
            let expected: Vec<Event> =
                expected.filter(|event| event.key.parts().cluster == cluster).map(|event| (**event).clone()).collect();
            assert_eq!(read, expected);
            assert!(read.iter().all(|event| (event.kind == EventKind::Create) == event.previous.is_none()));

            // `changed_keys` returns the same keys, here in pages of another size.
            let mut changed = BTreeSet::new();
            let mut after = floor;
            let prefix = KeyPrefix::cluster(cluster).expect("valid");
            while after < horizon.revision {
                let (keys, complete) = view.changed_keys(&prefix, after, 3).expect("not compacted");
                assert!(complete > after);
                changed.extend(keys);
                after = complete;
            }
            assert_eq!(changed, read.into_iter().map(|event| event.key).collect());
        }
    }

    fn count_rows_to_sweep(&self) -> usize {
        let dump = self.store.dump();
        let count =
            |family| dump.get(&family).map_or(0, |rows| rows.keys().filter(|row| row.starts_with(b"d\0")).count());
        let expiring =
            dump.get(&Family::Expiry).map_or(0, |rows| rows.keys().filter(|row| row[8..].starts_with(b"d\0")).count());
        count(Family::Versions) + count(Family::Changes) + expiring
    }

    /// Sweeps until no row of the dropped cluster is left, and checks that each sweep removes rows.
    fn sweep_to_the_end(&mut self) {
        while let before @ 1.. = self.count_rows_to_sweep() {
            self.apply(command_of(command::Kind::Sweep(Sweep { limit: 7 })));
            assert!(self.count_rows_to_sweep() < before, "a sweep removes rows");
        }
    }
}

/// Compares a view of a cluster with the expected keys, both key by key and in pages of two.
fn compare_view(
    view: &View<'_, MemoryStore>,
    cluster: &str,
    dropped: &BTreeSet<String>,
    expected: &BTreeMap<Key, u64>,
) {
    if dropped.contains(cluster) {
        assert!(matches!(view.get(&key(cluster, 0)), Err(ViewError::Dropped)));
        assert!(matches!(pages(view, cluster), Err(ViewError::Dropped)));
        return;
    }

    let expected: BTreeMap<&Key, u64> = expected
        .iter()
        .filter(|(key, _)| key.parts().cluster == cluster)
        .map(|(key, revision)| (key, *revision))
        .collect();
    let found = pages(view, cluster).expect("not compacted");
    assert_eq!(found.iter().map(|(key, revision)| (key, *revision)).collect::<BTreeMap<_, _>>(), expected);

    for key in (0..KEYS).map(|n| key(cluster, n)) {
        let record = view.get(&key).expect("not compacted");
        assert_eq!(record.map(|record| record.mod_revision), expected.get(&key).copied(), "get and scan agree");
        let revision = view.revision_of(&key).expect("not compacted");
        assert_eq!(revision.map(Revision::get), expected.get(&key).copied());
    }

    let revisions = view.revisions(&things(cluster)).expect("not compacted");
    assert!(revisions.iter().map(|(key, revision)| (key, revision.get())).eq(expected), "in key order");
}

/// Lists a cluster in pages of two, and returns each key with the revision at which it was last written.
fn pages(view: &View<'_, MemoryStore>, cluster: &str) -> Result<BTreeMap<Key, u64>, ViewError> {
    let mut all = BTreeMap::new();
    let mut after = None;
    loop {
        let page = view.scan(&things(cluster), after.as_ref(), Limit { records: 2, bytes: 1 << 20 })?;
        after = page.records.last().map(|(key, _)| key.clone());
        for (key, record) in page.records {
            let text = String::from_utf8(record.value.to_vec()).expect("text");
            assert!(text.contains(&format!(r#""resourceVersion":"{}""#, record.mod_revision)), "{text}");
            assert!(all.insert(key, record.mod_revision).is_none(), "a key is on one page only");
        }
        if !page.more {
            return Ok(all);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    #[test]
    fn machine_matches_the_model(
        acts in acts(), batch in 1..7_usize, cache_bytes in 0..2_000_usize, page in 1..400_usize,
    ) {
        let mut world = World::new(cache_bytes, page);
        for (cluster, act) in &acts {
            world.act(cluster, act);
        }
        if world.model.dropped.contains(DROPPED) {
            world.sweep_to_the_end();
            for act in [Act::Raise { level: 4 }, Act::Forget, Act::Put { key: 0, value: 0, ttl: 0 }] {
                world.act(DROPPED, &act);
            }
        }
        world.check_past_revisions();
        world.check_history();

        let World { store, machine, inputs, audits, .. } = &world;
        prop_assert!(*audits > 0 || inputs.len() < 60 || page < 300, "audits finish");
        let report = audit(&**store).expect("readable");
        prop_assert!(report.matches());
        prop_assert!(report.expected == machine.hash());

        // Replaying in other batches, with another cache and a restart in the middle, gives the same rows.
        let again = Arc::new(MemoryStore::new());
        let mut replay = Machine::open(Arc::clone(&again)).expect("opens");
        for (n, chunk) in inputs.chunks(batch).enumerate() {
            if n == 2 {
                replay = Machine::open(Arc::clone(&again)).expect("reopens");
            }
            replay.apply(chunk).expect("applies");
        }
        prop_assert_eq!(replay.hash(), machine.hash());
        if batch == 1 {
            prop_assert_eq!(again.dump(), store.dump());
        }
    }

    /// A new epoch has the same objects, but no history, no sessions, and none of the keys that the option `forget`
    /// selects. Entries can be applied to it as to any state.
    #[test]
    fn a_new_epoch_keeps_the_objects_only(acts in acts(), forgotten in 0..6_u8, jump in 0..200_u64) {
        let World { store, machine, model, .. } = World::after(&acts);
        let before = machine.horizon();
        let forgotten = key("c", forgotten);
        let mut expected = model.live(before.cluster_time_ms);
        expected.remove(&forgotten);

        let position = Position { index: 5_000, term: 9, leader: 0 };
        let forget = |candidate: &Key| *candidate == forgotten;
        let options = EpochOptions { revision: Revision::new(jump), position, membership: "m".into(), forget: &forget };
        let summary = new_epoch(&*store, &options).expect("a new epoch");
        prop_assert_eq!(invariant::violations(&*store).expect("readable"), Vec::<String>::new());
        prop_assert_eq!(summary.revision, Revision::new(jump).max(before.revision.next()));

        let mut machine = Machine::open(Arc::clone(&store)).expect("opens");
        prop_assert_eq!(machine.position(), Some(position));
        prop_assert_eq!(machine.membership(), &bytes::Bytes::from("m"));
        prop_assert_eq!(summary.live_keys, machine.live_keys());
        prop_assert!(!machine.session_is_open(SESSION));
        let horizon = machine.horizon();
        prop_assert_eq!(horizon.revision, summary.revision);
        prop_assert_eq!(&*horizon.dropped, &model.dropped);
        let view = View::newest(&*store, &horizon);
        for cluster in CLUSTERS {
            compare_view(&view, cluster, &model.dropped, &expected);
            if expected.keys().any(|key| key.parts().cluster == cluster) {
                prop_assert_eq!(horizon.floor(cluster), summary.revision);
                prop_assert!(view.changes(cluster, before.revision, 1).is_err(), "history of the old epoch is removed");
            }
        }

        let next = Command::from(Txn::new(vec![], vec![put(&key("c", 0), 7, 0)]));
        let entry = Entry { at_ms: horizon.cluster_time_ms, wall_ms: 1, commands: vec![next] };
        let position = Position { index: position.index + 1, ..position };
        let applied = machine.apply(&[Input { position, payload: Payload::Entry(entry) }]).expect("applies");
        prop_assert_eq!(applied.events[0].revision, summary.revision.next());
        prop_assert_eq!(invariant::violations(&*store).expect("readable"), Vec::<String>::new());
    }
}
