//! Limits of delete-ranges: the work of one transaction is bounded whatever the range contains, repeating it with the
//! returned `next` empties the range, and the result does not depend on how entries are batched.

use std::sync::Arc;

use quilt_proto::state::outcome;
use quilt_proto::{Command, Entry, Key, KeyPrefix, Op, Put, Txn};
use quilt_state::limits::{RANGE_BYTES_MAX, RANGE_KEYS_SEEN_MAX, TXN_OPS_MAX};
use quilt_state::{Input, Machine, MemoryStore, Payload, Position, invariant};

struct World {
    store: Arc<MemoryStore>,
    machine: Machine<MemoryStore>,
    index: u64,
}

impl World {
    fn new() -> Self {
        let store = Arc::new(MemoryStore::new());
        Self { machine: Machine::open(Arc::clone(&store)).expect("opens"), store, index: 0 }
    }

    /// Applies each transaction as an entry of its own, all in one batch.
    fn apply(&mut self, txns: Vec<Txn>) -> Vec<outcome::Result> {
        let inputs: Vec<Input> = txns
            .into_iter()
            .map(|txn| {
                self.index += 1;
                let entry = Entry { at_ms: self.index, wall_ms: 0, commands: vec![Command::from(txn)] };
                let position = Position { index: self.index, term: 1, leader: 1 };
                Input { position, payload: Payload::Entry(entry) }
            })
            .collect();
        let applied = self.machine.apply(&inputs).expect("applies");
        applied.outcomes.into_iter().map(|outcome| outcome.outcome.result.expect("decided")).collect()
    }
}

fn key(n: usize) -> Key {
    Key::new("c", "", "things", "", &format!("{n:06}")).expect("valid")
}

fn everything(limit: u32) -> Txn {
    let all = KeyPrefix::resource("c", "", "things").expect("valid");
    Txn::new(vec![], vec![Op::delete_range(all.bytes().clone(), all.end(), limit)])
}

/// The number of deleted keys, and where to continue.
fn deleted(result: &outcome::Result) -> (u32, bytes::Bytes) {
    match result {
        outcome::Result::Applied(applied) => (applied.ranges[0].deleted, applied.ranges[0].next.clone()),
        other => panic!("{other:?}"),
    }
}

/// A range full of tombstones is processed in bounded steps, and returns where it stopped. The result is the same
/// whether the deletions and the delete-range are applied in one batch or one by one.
#[test]
fn tombstones_are_skipped_in_bounded_steps() {
    let all: Vec<usize> = (0..RANGE_KEYS_SEEN_MAX + 10).collect();
    let put = |keys: &[usize]| Txn::new(vec![], keys.iter().map(|n| Op::put(&key(*n), "{}")).collect());
    let delete = |keys: &[usize]| Txn::new(vec![], keys.iter().map(|n| Op::delete(&key(*n))).collect());
    let mut apart = World::new();
    let mut together = World::new();

    // All keys but the last three are deleted.
    let puts: Vec<Txn> = all.chunks(TXN_OPS_MAX).map(put).collect();
    let deletes = all[..all.len() - 3].chunks(TXN_OPS_MAX).map(delete);
    let deletes: Vec<Txn> = deletes.chain([everything(2)]).collect();

    let outcomes: Vec<_> = puts.iter().chain(&deletes).flat_map(|txn| apart.apply(vec![txn.clone()])).collect();
    together.apply(puts);
    assert_eq!(together.apply(deletes).last(), outcomes.last());

    let (count, next) = deleted(outcomes.last().expect("one for each transaction"));
    assert_eq!(count, 0);
    assert_eq!(&next, key(RANGE_KEYS_SEEN_MAX).bytes());

    for (at, expected_count, is_last) in [(next, 2, false), (key(all.len() - 1).bytes().clone(), 1, true)] {
        let end = KeyPrefix::resource("c", "", "things").expect("valid").end();
        let op = Op::delete_range(at, end, 2);
        let (count, next) = deleted(&apart.apply(vec![Txn::new(vec![], vec![op])])[0]);
        assert_eq!(count, expected_count);
        assert_eq!(next.is_empty(), is_last);
    }

    assert_eq!(apart.machine.live_keys(), 0);
    assert_eq!(invariant::violations(&*apart.store).expect("readable"), Vec::<String>::new());
}

/// Deleted records are part of the events, so their total size is limited too.
#[test]
fn large_records_are_deleted_a_few_at_a_time() {
    let mut world = World::new();
    let value = bytes::Bytes::from(vec![b'x'; 1 << 20]);
    for n in 0..12 {
        let put = Put { key: key(n).bytes().clone(), value: value.clone(), ..Put::default() };
        world.apply(vec![Txn::new(vec![], vec![put.into()])]);
    }

    let (count, next) = deleted(&world.apply(vec![everything(5_000)])[0]);
    assert_eq!(usize::try_from(count).expect("small"), RANGE_BYTES_MAX / value.len());
    assert_eq!(next, key(8).bytes());
}

/// Every key that a delete-range may delete counts towards the limit of operations.
#[test]
fn delete_ranges_count_towards_the_operation_limit() {
    let mut world = World::new();
    let most = u32::try_from(TXN_OPS_MAX).expect("small");
    assert!(matches!(world.apply(vec![everything(most)])[0], outcome::Result::Applied(_)));

    assert!(
        matches!(&world.apply(vec![everything(most + 1)])[0], outcome::Result::Invalid(text) if text.contains("5001"))
    );

    let mut beside = everything(most);
    beside.ops.push(Op::delete(&Key::new("c", "", "others", "", "x").expect("valid")));
    assert!(matches!(world.apply(vec![beside])[0], outcome::Result::Invalid(_)));
}
