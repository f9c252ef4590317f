//! An interning table through which readers share summaries. It holds weak references: an entry is removed when its
//! summary is dropped.
//!
//! A summary depends only on key, revision and bytes, and a lookup compares all three. So one table can serve the whole
//! process.
//!
//! A *summary* holds the few fields of one version of a stored object that *readers*, such as controllers and the
//! scheduler, keep in memory.

use std::any::Any;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak};

use quilt_proto::{Key, Revision};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Meta, Summary};

/// The digest of a summary that is in no table.
pub(super) const UNLISTED: u64 = 0;

type Entries = HashMap<u64, Weak<dyn Any + Send + Sync>>;

/// The newest summary of each key, and the last parsed summary of each [`family`]. No summary may be dropped while the
/// table is locked, because dropping locks it too.
static TABLE: LazyLock<Mutex<Entries>> = LazyLock::new(Mutex::default);
/// The hasher's seed is random, so that users cannot choose objects with colliding hashes.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The kind-specific part of a summary that several readers share.
pub(super) trait Facts: Sized + Send + Sync + 'static {
    fn parse(key: &Key, revision: Revision, bytes: &[u8]) -> Result<(Meta, Self), serde_json::Error>;

    /// Shares memory with `other` for the fields that are equal.
    fn share(&mut self, other: &Self);
}

fn lock() -> MutexGuard<'static, Entries> {
    TABLE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn digest(bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, HASHER.hash_one(())) | 1
}

/// Hashes an object's family: its cluster, resource, namespace and first owner. Objects of one family are mostly alike,
/// so they can share memory.
fn family(meta: &Meta) -> u64 {
    let at = meta.key.parts();
    HASHER.hash_one((at.cluster, at.resource, at.namespace, meta.owners.first().map(|owner| &owner.uid)))
}

fn get<F: Facts>(id: u64) -> Option<Arc<Summary<F>>> {
    let found = lock().get(&id).and_then(Weak::upgrade);
    found?.downcast().ok()
}

impl<F> Summary<F> {
    fn is_version(&self, key: &Key, revision: Revision, digest: impl FnOnce() -> u64) -> bool {
        self.meta.revision == revision && self.meta.key == *key && self.digest == digest()
    }
}

/// Returns the summary of this version if a reader holds it.
pub(super) fn find<F: Facts>(key: &Key, revision: Revision, bytes: &[u8]) -> Option<Arc<Summary<F>>> {
    get::<F>(HASHER.hash_one(key)).filter(|known| known.is_version(key, revision, || digest(bytes)))
}

/// Returns the summary of this version, and parses it unless a reader holds it.
pub(super) fn read<F: Facts>(
    key: &Key,
    revision: Revision,
    bytes: &[u8],
) -> Result<Arc<Summary<F>>, serde_json::Error> {
    let id = HASHER.hash_one(key);
    let digest = digest(bytes);
    let is_wanted = |known: &&Arc<Summary<F>>| known.is_version(key, revision, || digest);

    let known = get::<F>(id);
    if let Some(known) = known.as_ref().filter(is_wanted) {
        return Ok(Arc::clone(known));
    }

    let (mut meta, mut facts) = F::parse(key, revision, bytes)?;
    let family = family(&meta);
    for similar in known.iter().chain(&get::<F>(family)) {
        meta.share(&similar.meta);
        facts.share(&similar.facts);
    }

    let parsed = Arc::new(Summary { meta, digest, facts });
    let entry: Weak<Summary<F>> = Arc::downgrade(&parsed);
    let entry: Weak<dyn Any + Send + Sync> = entry;

    // Another reader may have parsed the same version in the meantime.
    let mut table = lock();
    let listed = table.get(&id).and_then(Weak::upgrade).map(|listed| listed.downcast::<Summary<F>>());
    let newest = listed.as_ref().and_then(|listed| listed.as_ref().ok());
    let same = newest.filter(is_wanted).map(Arc::clone);
    if same.is_none() && newest.is_none_or(|newest| newest.meta.revision <= revision) {
        table.insert(id, Weak::clone(&entry));
        table.insert(family, entry);
    }
    drop(table);

    Ok(same.unwrap_or(parsed))
}

impl<F: ?Sized> Drop for Summary<F> {
    fn drop(&mut self) {
        if self.digest == UNLISTED {
            return;
        }

        let ids = [HASHER.hash_one(&self.meta.key), family(&self.meta)];
        let mut table = lock();
        for id in ids {
            if table.get(&id).is_some_and(|entry| entry.strong_count() == 0) {
                table.remove(&id);
            }
        }

        if table.len() < table.capacity() / 8 {
            table.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;

    use super::*;
    use crate::summary::{PodFacts, RawMeta};

    thread_local!(static PARSED: Cell<usize> = const { Cell::new(0) });

    struct Counted;

    impl Facts for Counted {
        fn parse(key: &Key, revision: Revision, _: &[u8]) -> Result<(Meta, Self), serde_json::Error> {
            PARSED.set(PARSED.get() + 1);
            Ok((Meta::new(key, revision, RawMeta::default()), Self))
        }

        fn share(&mut self, _: &Self) {}
    }

    #[test]
    fn a_version_is_parsed_once_for_all_readers_and_goes_with_the_last() {
        let key = Key::new("once", "", "pods", "default", "p").expect("valid");
        let version = |revision, bytes: &str| read::<Counted>(&key, Revision::new(revision), bytes.as_bytes());
        let found = |revision, bytes: &str| find::<Counted>(&key, Revision::new(revision), bytes.as_bytes());
        assert!(found(2, "b").is_none());

        let held = [version(2, "b").expect("read"), version(2, "b").expect("read"), found(2, "b").expect("held")];
        assert!(held.iter().all(|one| Arc::ptr_eq(one, &held[0])));
        assert_eq!(PARSED.take(), 1);
        assert!(found(2, "other").is_none());
        assert!(found(3, "b").is_none());

        // Reading an older version does not displace the newer summary from the table: the reader that lags behind will
        // want the newer one next.
        assert_eq!(version(1, "a").expect("read").meta.revision, Revision::new(1));
        assert!(Arc::ptr_eq(&version(2, "b").expect("read"), &held[0]));
        assert_eq!(PARSED.take(), 1);

        let ids = [HASHER.hash_one(&key), family(&held[0].meta)];
        let listed = || ids.map(|id| lock().contains_key(&id));
        assert_eq!(listed(), [true; 2]);
        drop(held);
        assert_eq!(listed(), [false; 2]);
    }

    #[test]
    fn pods_of_one_template_have_the_same_memory() {
        let pod = |name: &str, revision, cpu: &str| {
            let key = Key::new("alike", "", "pods", "default", name).expect("valid");
            let value = json!({
                "metadata": {"uid": name, "labels": {"app": "web"}, "ownerReferences": [{"uid": "set"}]},
                "spec": {"nodeName": name, "tolerations": [{"operator": "Exists"}], "volumes": [{"name": name}],
                    "containers": [{"resources": {"requests": {"cpu": cpu}}, "volumeMounts": [{"name": name}]}]},
            });
            PodFacts::read(&key, Revision::new(revision), value.to_string().as_bytes()).expect("a pod")
        };

        let a = pod("a", 1, "1");
        let b = pod("b", 2, "1");
        let resized = pod("a", 3, "2");

        assert!(Arc::ptr_eq(&a.spec, &b.spec));
        assert!(Arc::ptr_eq(&a.meta.labels, &b.meta.labels));
        assert!(Arc::ptr_eq(&a.meta.owners, &b.meta.owners));

        assert!(a.spec != resized.spec);
        assert!(Arc::ptr_eq(&a.tolerations, &resized.tolerations));
        assert!(Arc::ptr_eq(&a.meta.handle, &resized.meta.handle));
        assert!(Arc::ptr_eq(&a.node.0, &resized.node.0));
    }
}
