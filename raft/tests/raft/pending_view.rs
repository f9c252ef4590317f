//! A view with pending operations shows the state that their transaction leaves.

use bytes::Bytes;
use quilt_proto::{Key, KeyPrefix, Op, Put, Record, ReplicaId, Txn};
use quilt_raft::{Consistency, Limit, Replica, View};

use crate::harness::DEADLINE;

/// A small generator of numbers: the test is the same each time.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides
    }

    fn key(&mut self) -> Key {
        let resource = ["configmaps", "secrets"][usize::from(self.roll(4) == 0)];
        let namespace = format!("n{}", self.roll(3));
        Key::new("default", "", resource, &namespace, &format!("k{}", self.roll(12))).expect("valid")
    }

    fn op(&mut self) -> Op {
        let key = self.key();
        if self.roll(3) == 0 {
            return Op::delete(&key);
        }
        let value: Bytes = format!("{{\"resourceVersion\":\"\",\"x\":{}}}", self.roll(1_000_000)).into();
        let splice_at = if self.roll(5) == 0 { 0 } else { 20 };
        Put { key: key.bytes().clone(), value, splice_at, sealed: "s".into(), ..Put::default() }.into()
    }
}

fn prefixes() -> Vec<KeyPrefix> {
    let namespace = |name| KeyPrefix::namespace("default", "", "configmaps", name);
    let resource = |name| KeyPrefix::resource("default", "", name);
    let all = [KeyPrefix::cluster("default"), resource("configmaps"), resource("secrets"), namespace("n1")];
    all.into_iter().map(|prefix| prefix.expect("valid")).collect()
}

/// Every page of a scan.
fn pages(view: &View, prefix: &KeyPrefix, limit: Limit) -> Vec<(Vec<(Key, Record)>, bool)> {
    let mut pages = Vec::new();
    let mut after = None;
    loop {
        let page = view.scan(prefix, after.as_ref(), limit).expect("readable");
        pages.push((page.records.clone(), page.more));
        match page.records.last() {
            Some((key, _)) if page.more => after = Some(key.clone()),
            _ => return pages,
        }
    }
}

/// Whatever the operations are, reads of single keys, of revisions and of pages are the same before the commit and
/// after it.
#[tokio::test]
async fn pending_operations_read_like_committed_ones() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let mut dice = Dice(7);
    let mut base = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    for round in 0..150 {
        let ops: Vec<Op> = (0..=dice.roll(25)).map(|_| dice.op()).collect();
        // In steps, as the parts of a transaction are planned.
        let (first, rest) = ops.split_at(ops.len() / 2);
        let (before, mut planned) = (base.clone(), base);
        planned.add(first).expect("readable");
        planned.add(rest).expect("readable");
        replica.propose(Txn::new(vec![], ops.clone()), DEADLINE).await.expect("applied");
        let committed = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
        for _ in 0..30 {
            let key = dice.key();
            assert_eq!(planned.get(&key), committed.get(&key), "round {round}: {key:?}");
            assert_eq!(planned.revision_of(&key), committed.revision_of(&key), "round {round}: {key:?}");
            let is_written = ops.iter().any(|op| op.key() == key.bytes());
            assert_eq!((planned.is_pending(&key), before.is_pending(&key)), (is_written, false));
        }
        for prefix in prefixes() {
            assert_eq!(planned.revisions(&prefix), committed.revisions(&prefix), "round {round}: {prefix:?}");
            for limit in [(1, 1 << 20), (3, 1 << 20), (1_000, 90), (1_000, 1 << 20)] {
                let limit = Limit { records: limit.0, bytes: limit.1 };
                let (shown, expected) = (pages(&planned, &prefix, limit), pages(&committed, &prefix, limit));
                assert_eq!(shown, expected, "round {round}: {prefix:?} {limit:?}");
            }
        }
        base = committed;
    }
    let all = KeyPrefix::cluster("default").expect("valid");
    assert!(base.add(&[Op::delete_range(all.bytes().clone(), all.end(), 5)]).is_err(), "ranges are not supported");
}
