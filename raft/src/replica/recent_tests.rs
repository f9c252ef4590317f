//! Tests of [`Recent`] on a whole replica. `Recent` is the in-memory index of the revisions at which each resource was
//! written, and a cache of small records.

use std::time::Duration;

use quilt_proto::{Key, KeyPrefix, Op, ReplicaId, Revision, Txn};

use super::Replica;
use crate::state::recent::{Recent, SPANS_MAX};
use crate::state::view::Consistency;

const LONG: Duration = Duration::from_secs(10);

/// Whatever is written, a cached record is the one that the store has, whether it is read at the newest revision or at
/// an older one. Deleted and expired records are not cached.
#[tokio::test]
async fn kept_records_equal_stored_ones() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let key = |resource: &str, name: &str| Key::new("c", "", resource, "", name).expect("a key");
    let keys = [key("a", "x"), key("a", "y"), key("b", "x")];
    let mut views = Vec::new();

    for step in 0..60_usize {
        let written = &keys[step * 7 % 3];
        let op = if step % 5 == 4 { Op::delete(written) } else { Op::put(written, step.to_string()) };
        replica.propose(Txn::new(vec![], vec![op]), LONG).await.expect("proposed");
        views.push(replica.read(Consistency::Linearizable, LONG).await.expect("readable"));

        for view in views.iter().rev().step_by(9) {
            for key in &keys {
                assert_eq!(view.get_cached(key).expect("readable"), view.get(key).expect("readable"), "{key:?}");
                assert_eq!(view.cached_revision_of(key), view.revision_of(key), "{key:?}");
            }
        }
    }

    replica.shutdown().await;
}

/// A prefix counts as unchanged since a revision if no record of its resources was written since, whatever other
/// resources were written. For a revision from before `Recent` was created, no prefix counts as unchanged.
#[tokio::test]
async fn writes_are_known_by_resource() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let write = async |group: &str, resource: &str| {
        let key = Key::new("c", group, resource, "n", "x").expect("a key");
        replica.propose(Txn::new(vec![], vec![Op::put(&key, "v")]), LONG).await.expect("proposed");
        replica.read(Consistency::Linearizable, LONG).await.expect("readable")
    };
    let first = write("rbac", "roles").await;
    let second = write("", "pods").await;

    let group = KeyPrefix::group("c", "rbac").expect("a prefix");
    let pods = KeyPrefix::namespace("c", "", "pods", "other").expect("a prefix");
    assert!(second.is_unchanged(&group, first.revision()));
    assert!(!second.is_unchanged(&pods, first.revision()), "known for whole resources only");
    assert!(first.is_unchanged(&pods, second.revision()), "the view is older than the change");
    assert!(!second.is_unchanged(&KeyPrefix::cluster("c").expect("a prefix"), first.revision()));

    let third = write("rbac", "rolebindings").await;
    assert!(!third.is_unchanged(&group, second.revision()));
    replica.shutdown().await;

    let recent = Recent::new(Revision::new(7));
    assert!(recent.is_unchanged(b"c\0", Revision::new(7)));
    assert!(!recent.is_unchanged(b"c\0", Revision::new(6)));
}

/// The written keys of a rarely written resource are found without reading the history of other resources, however old
/// the writes are.
#[tokio::test]
async fn written_keys_skip_other_resources() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let key = |resource: &str, name: usize| Key::new("c", "", resource, "", &name.to_string()).expect("a key");
    let mut revisions = vec![replica.own_view().revision()];
    for round in 0..2 * SPANS_MAX {
        let busy = (0..100).map(|name| Op::put(&key("busy", name), "v"));
        let ops = busy.chain([Op::put(&key("quiet", round), "v")]).collect();
        replica.propose(Txn::new(vec![], ops), LONG).await.expect("proposed");
        revisions.push(replica.read(Consistency::Linearizable, LONG).await.expect("readable").revision());
    }

    let written = |resource: &str, after: usize, upto: usize, limit: usize| {
        let prefix = KeyPrefix::resource("c", "", resource).expect("a prefix");
        let view = replica.own_view().at(revisions[upto]).expect("reached");
        view.written_keys(&prefix, revisions[after], limit).expect("readable")
    };

    for (after, upto, limit) in [(20, 32, 1), (25, 26, 1), (7, 7, 1), (0, 32, 5000), (3, 9, 5000)] {
        let expected = (after..upto).map(|round| key("quiet", round)).collect();
        assert_eq!(written("quiet", after, upto, limit), Some(expected), "{after} to {upto}");
    }
    assert_eq!(written("busy", 0, 32, 1000), None);
    replica.shutdown().await;
}
