//! Replays logs of earlier releases: the same entries must always give the same outcomes, revisions and rows.
//!
//! Each log is a text file in `golden/`. A line has an entry, the hash of its outcomes, the revision after it, and the
//! hash of the state's current rows after it. New logs are added, but an existing log is never changed.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "golden logs are files")]

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use prost::Message;
use quilt_proto::state::{
    Acknowledge, Compact, DropCluster, Expire, ForgetClusters, RegisterSession, Sweep, command, op,
};
use quilt_proto::{Command, Compare, Entry, FeatureLevel, Key, Op, Put, RequestId, Txn};
use quilt_state::{Input, Machine, MemoryStore, Payload, Position, invariant};

fn directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// FNV-1a, 64 bits.
fn fnv(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// A machine in memory to which the entries of a log are applied one by one.
struct Replay {
    store: Arc<MemoryStore>,
    machine: Machine<MemoryStore>,
    index: u64,
}

impl Replay {
    fn new() -> Self {
        let store = Arc::new(MemoryStore::new());
        Self { machine: Machine::open(Arc::clone(&store)).expect("opens"), store, index: 0 }
    }

    /// Applies an entry. Returns what the golden log has after it: the hash of the outcomes, the revision, and the hash
    /// of the current rows.
    fn apply(&mut self, entry: Entry) -> String {
        self.index += 1;
        let position = Position { index: self.index, term: 1 + self.index / 100, leader: 1 };
        let applied = self.machine.apply(&[Input { position, payload: Payload::Entry(entry) }]).expect("applies");

        let outcomes = applied
            .outcomes
            .iter()
            .fold(0xcbf2_9ce4_8422_2325, |hash, outcome| fnv(hash, &outcome.outcome.encode_length_delimited_to_vec()));
        let (high, low) = self.machine.hash().halves();
        format!("{outcomes:016x} {} {high:016x}{low:016x}", self.machine.horizon().revision)
    }
}

#[test]
fn golden_logs_replay() {
    let mut files: Vec<PathBuf> = std::fs::read_dir(directory())
        .expect("there are golden logs")
        .map(|file| file.expect("readable").path())
        .filter(|file| file.extension().is_some_and(|extension| extension == "log"))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "there are no golden logs");

    for file in files {
        let mut replay = Replay::new();
        let text = std::fs::read_to_string(&file).expect("readable");
        for (n, line) in text.lines().enumerate() {
            let (entry, expected) = line.split_once(' ').expect("entry and hashes");
            let entry = Entry::decode(&*hex::decode(entry).expect("hexadecimal")).expect("an entry");
            assert_eq!(replay.apply(entry), expected, "{}:{}", file.display(), n + 1);
        }

        let violations = invariant::violations(&*replay.store).expect("readable");
        assert_eq!(violations, Vec::<String>::new(), "{}", file.display());
    }
}

/// Knuth's MMIX generator, which gives the same numbers on every machine.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// A key that is nearly always in `cluster`: transactions that use two clusters are rejected.
fn key(numbers: &mut Numbers, cluster: u64) -> Key {
    let cluster = if numbers.below(40) == 0 { numbers.below(4) } else { cluster };
    let cluster = ["", "a", "b", "c"][usize::try_from(cluster).expect("small")];
    Key::new(cluster, "", "things", "ns", &format!("k{}", numbers.below(12))).expect("valid")
}

fn put(numbers: &mut Numbers, cluster: u64) -> Op {
    let value = format!(r#"{{"metadata":{{"resourceVersion":""}},"v":{}}}"#, numbers.below(1000));
    let sealed = if numbers.below(4) == 0 { "sealed" } else { "" };
    let ttl_ms = if numbers.below(3) == 0 { 1 + numbers.below(400) } else { 0 };
    let tags = (0..numbers.below(3)).map(|n| format!("n=node-{n}").into()).collect();
    let key = key(numbers, cluster).bytes().clone();
    Put { key, value: value.into(), splice_at: 32, sealed: sealed.into(), ttl_ms, tags }.into()
}

/// A delete-range that is nearly always valid.
fn range(numbers: &mut Numbers, cluster: u64) -> Op {
    let one = key(numbers, cluster);
    let other = key(numbers, cluster);
    let limit = u32::try_from(numbers.below(6)).expect("small");
    Op::delete_range(one.bytes().min(other.bytes()).clone(), one.bytes().max(other.bytes()).clone(), limit)
}

fn txn(numbers: &mut Numbers, session: u64, sequence: u64, at_ms: u64, revision: u64) -> Txn {
    let cluster = numbers.below(4);
    let compare = |numbers: &mut Numbers| match numbers.below(3) {
        0 => Compare::absent(&key(numbers, cluster)),
        1 => Compare::exists(&key(numbers, cluster)),
        _ => Compare::at(&key(numbers, cluster), quilt_proto::Revision::new(numbers.below(revision + 2))),
    };
    let op = |numbers: &mut Numbers| match numbers.below(8) {
        0..3 => Op::delete(&key(numbers, cluster)),
        3 => range(numbers, cluster),
        _ => put(numbers, cluster),
    };

    let compares = (0..numbers.below(3).saturating_sub(1)).map(|_| compare(numbers)).collect();
    let ops = (0..numbers.below(4)).map(|_| op(numbers)).collect();
    // Let some transactions expire before they are applied.
    let expires_at_ms = if numbers.below(6) == 0 { at_ms.saturating_sub(5) + numbers.below(10) } else { 0 };
    Txn { request_id: Some(RequestId { session, sequence }), expires_at_ms, ..Txn::new(compares, ops) }
}

/// Makes `txn` depend on the value of the first put of `earlier`, if that has one. It then only changes that key.
fn depend_on_value(txn: &mut Txn, earlier: &Txn) {
    let Some(Op { kind: Some(op::Kind::Put(put)) }) = earlier.ops.first() else { return };

    let value = [&put.value[..], b" "].concat().into();
    txn.compares = vec![Compare::written_by(put)];
    txn.ops = vec![Put { value, ..put.clone() }.into()];
}

/// Records a new golden log. Needed when a release adds a kind of command or compare; existing logs are never changed.
#[test]
#[ignore = "records a new golden log: run it by name, rename the file to the release, and commit it"]
fn record_a_golden_log() {
    let mut numbers = Numbers(2_026);
    let mut replay = Replay::new();
    let mut text = String::new();
    let mut sequences = [0_u64; 2];
    let mut last = None;

    for n in 0..400_u64 {
        let at_ms = 1_000 + n * 7;
        let mut commands = Vec::new();
        for _ in 0..=numbers.below(3) {
            let session = numbers.below(2);
            let at = usize::try_from(session).expect("small");
            let kind = match (n, numbers.below(20)) {
                (0, _) | (_, 0) => {
                    command::Kind::RegisterSession(RegisterSession { session: session + 1, replica: session + 1 })
                }
                (_, 1) => {
                    let answered_below = numbers.below(sequences[at] + 1);
                    command::Kind::Acknowledge(Acknowledge { session: session + 1, answered_below })
                }
                (_, 2 | 3) => {
                    command::Kind::Expire(Expire { limit: 1 + u32::try_from(numbers.below(4)).expect("small") })
                }
                (_, 4) => {
                    let newest = replay.machine.horizon().revision.get();
                    let floor = newest.saturating_sub(numbers.below(40));
                    let cluster = ["", "a", "b"][usize::try_from(numbers.below(3)).expect("small")].to_owned();
                    command::Kind::Compact(Compact { cluster, floor, limit: 5 })
                }
                (100, _) => command::Kind::RaiseFeatureLevel(FeatureLevel { level: 4, release: "0.5.0".into() }),
                (250, _) => command::Kind::DropCluster(DropCluster { cluster: "c".into() }),
                (300..310, _) => command::Kind::Sweep(Sweep { limit: 100 }),
                (240.., 7) => command::Kind::ForgetClusters(ForgetClusters { clusters: vec!["b".into(), "c".into()] }),
                (251.., 5) => command::Kind::Sweep(Sweep { limit: 3 }),
                (_, 6) if last.is_some() => last.clone().expect("checked above"),
                _ => {
                    sequences[at] += 1;
                    let revision = replay.machine.horizon().revision.get();
                    let mut txn = txn(&mut numbers, session + 1, sequences[at], at_ms, revision);
                    if let Some(command::Kind::Txn(earlier)) = &last
                        && numbers.below(3) == 0
                    {
                        depend_on_value(&mut txn, earlier);
                    }

                    let txn = command::Kind::Txn(txn);
                    last = Some(txn.clone());
                    txn
                }
            };
            commands.push(Command { kind: Some(kind) });
        }

        let entry = Entry { at_ms, wall_ms: 1_700_000_000_000 + at_ms, commands };
        let bytes = hex::encode(entry.encode_to_vec());
        writeln!(text, "{bytes} {}", replay.apply(entry)).expect("text grows");
    }

    let mut file =
        std::fs::File::create_new(directory().join("new.log")).expect("an earlier new.log was renamed to its release");
    file.write_all(text.as_bytes()).expect("written");
}
