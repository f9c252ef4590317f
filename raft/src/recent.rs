//! [`Recent`]: when each resource was last written, and small records that most requests read. With both, a reader often
//! knows without the store that nothing has changed.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::RwLock;
use quilt_proto::{Event, Key, Record, Revision};

/// Resources whose last write is known. If there are more, all are forgotten.
const RESOURCES_MAX: usize = 16_384;
/// Records that are kept. If there are more, all are forgotten.
const RECORDS_MAX: usize = 2_048;
const RECORD_BYTES_MAX: usize = 4 << 10;
/// Parts of a key that name its resource: cluster, group and resource.
const RESOURCE_PARTS: usize = 3;

pub(crate) struct Recent {
    writes: RwLock<Writes>,
    records: RwLock<HashMap<Key, Kept>>,
}

struct Writes {
    /// Every write after this revision is known.
    since: Revision,
    /// The revision of the last write, by the encoded prefix of the resource.
    last: BTreeMap<Box<[u8]>, Revision>,
}

struct Kept {
    record: Record,
    read_at: Revision,
}

/// The part of a key or prefix that names a resource.
fn resource(key: &[u8]) -> &[u8] {
    let mut ends = key.iter().enumerate().filter(|(_, byte)| **byte == 0).map(|(at, _)| at + 1);
    ends.nth(RESOURCE_PARTS - 1).and_then(|end| key.get(..end)).unwrap_or(key)
}

impl Recent {
    pub(crate) fn new(revision: Revision) -> Self {
        Self { writes: RwLock::new(Writes { since: revision, last: BTreeMap::new() }), records: RwLock::default() }
    }

    /// Notes the writes of one apply. Has to be called before a view can show them.
    pub(crate) fn note(&self, events: &[Arc<Event>]) {
        if events.is_empty() {
            return;
        }
        let mut writes = self.writes.write();
        for event in events {
            let resource = resource(event.key.bytes());
            if let Some(last) = writes.last.get_mut(resource) {
                *last = event.revision;
                continue;
            }
            if writes.last.len() >= RESOURCES_MAX {
                *writes = Writes { since: event.revision, last: BTreeMap::new() };
            }
            writes.last.insert(resource.into(), event.revision);
        }
    }

    /// The state was replaced by one at `revision`, and the writes in between are unknown.
    pub(crate) fn reset(&self, revision: Revision) {
        *self.writes.write() = Writes { since: revision, last: BTreeMap::new() };
        self.records.write().clear();
    }

    /// Whether no resource under `prefix`, or none that it is in, was written after revision `at`. False if that is not
    /// known.
    pub(crate) fn is_unchanged(&self, prefix: &[u8], at: Revision) -> bool {
        let prefix = resource(prefix);
        let writes = self.writes.read();
        let from = writes.last.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let mut under = from.take_while(|(resource, _)| resource.starts_with(prefix));
        at >= writes.since && under.all(|(_, last)| *last <= at)
    }

    /// The record of `key` at revision `at`, if it is kept and known to be the same there.
    pub(crate) fn get(&self, key: &Key, at: Revision) -> Option<Record> {
        let (record, read_at) = self.records.read().get(key).map(|kept| (kept.record.clone(), kept.read_at))?;
        self.is_unchanged(key.bytes(), read_at.min(at)).then_some(record)
    }

    /// Keeps a record that was read at revision `at`, if it is small.
    pub(crate) fn keep(&self, key: &Key, record: &Record, at: Revision) {
        if record.value.len() + record.sealed.len() > RECORD_BYTES_MAX {
            return;
        }
        let mut records = self.records.write();
        if records.len() >= RECORDS_MAX && !records.contains_key(key) {
            records.clear();
        }
        records.insert(key.clone(), Kept { record: record.clone(), read_at: at });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quilt_proto::{KeyPrefix, Op, ReplicaId, Txn};

    use super::*;
    use crate::{Consistency, Replica};

    const LONG: Duration = Duration::from_secs(10);

    /// Whatever is written, a kept record is the one that the store has, on new views and on old ones. Deleted and expired
    /// records are not kept.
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
                }
            }
        }
        replica.shutdown().await;
    }

    /// A prefix is unchanged if nothing under it was written, whatever else was. Nothing is known about the time before
    /// the start.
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
        assert!(recent.is_unchanged(b"c\0", Revision::new(7)) && !recent.is_unchanged(b"c\0", Revision::new(6)));
    }
}
