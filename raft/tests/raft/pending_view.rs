//! Tests that a view with pending (uncommitted) operations shows the state that their transaction leaves once it is
//! committed.
//!
//! A *view* reads a replica's state at one revision. `View::add` puts pending operations on top of that state.

use bytes::Bytes;
use quilt_proto::{Key, KeyPrefix, Op, Put, Record, ReplicaId, Txn};
use quilt_raft::{Consistency, Limit, Replica, View};
use quilt_test_support::Rng;

use crate::harness::DEADLINE;

fn random_key(rng: &mut Rng) -> Key {
    let resource = if rng.percent(25) { "secrets" } else { "configmaps" };
    let namespace = format!("n{}", rng.below(3));
    Key::new("default", "", resource, &namespace, &format!("k{}", rng.below(12))).expect("valid")
}

fn random_op(rng: &mut Rng) -> Op {
    let key = random_key(rng);
    if rng.below(3) == 0 {
        return Op::delete(&key);
    }

    let value: Bytes = format!("{{\"resourceVersion\":\"\",\"x\":{}}}", rng.below(1_000_000)).into();
    let splice_at = if rng.percent(20) { 0 } else { 20 };
    Put { key: key.bytes().clone(), value, splice_at, sealed: "s".into(), ..Put::default() }.into()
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
    let mut rng = Rng::new(7);
    let mut base = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");

    for round in 0..150 {
        let ops: Vec<Op> = (0..=rng.below(25)).map(|_| random_op(&mut rng)).collect();
        // Add the operations in two steps, like a caller that builds a transaction part by part.
        let (first, rest) = ops.split_at(ops.len() / 2);
        let before = base.clone();
        let mut planned = base;
        planned.add(first).expect("readable");
        planned.add(rest).expect("readable");

        replica.propose(Txn::new(vec![], ops.clone()), DEADLINE).await.expect("applied");
        let committed = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");

        for _ in 0..30 {
            let key = random_key(&mut rng);
            assert_eq!(planned.get(&key), committed.get(&key), "round {round}: {key:?}");
            assert_eq!(planned.revision_of(&key), committed.revision_of(&key), "round {round}: {key:?}");
            let is_written = ops.iter().any(|op| op.key() == key.bytes());
            assert_eq!(planned.is_pending(&key), is_written);
            assert!(!before.is_pending(&key));
        }

        for prefix in prefixes() {
            assert_eq!(planned.revisions(&prefix), committed.revisions(&prefix), "round {round}: {prefix:?}");
            for limit in [(1, 1 << 20), (3, 1 << 20), (1_000, 90), (1_000, 1 << 20)] {
                let limit = Limit { records: limit.0, bytes: limit.1 };
                let shown = pages(&planned, &prefix, limit);
                let expected = pages(&committed, &prefix, limit);
                assert_eq!(shown, expected, "round {round}: {prefix:?} {limit:?}");
            }
        }

        base = committed;
    }

    let all = KeyPrefix::cluster("default").expect("valid");
    assert!(base.add(&[Op::delete_range(all.bytes().clone(), all.end(), 5)]).is_err(), "ranges are not supported");
}
