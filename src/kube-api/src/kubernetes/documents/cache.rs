//! [`Cache`]: keeps generated discovery and OpenAPI documents and their parts, up to a number of bytes.
//!
//! Each value has a *stamp*, which identifies the data that it was made from. A value with another stamp than the
//! wanted one is made again.

use std::sync::Arc;

use quilt_shares::{Pool, PoolSpec, Size, Unit};

use crate::http::problem::Problem;
use crate::store::cache;

/// The memory of an entry besides its value.
const ENTRY_BYTES: usize = 512;

pub(crate) const DOCUMENTS: PoolSpec = PoolSpec {
    name: "documents",
    holds: "threads that generate parts of discovery and OpenAPI documents",
    unit: Unit::Count,
    size: Size { total: 2, share: 1, common: 0, reserve: 0 },
    beyond: "requests wait",
};

/// A cluster and a name. The cluster is empty for values that all clusters share.
type Name = (String, String);

pub(super) struct Cache<V> {
    /// Each value with its stamp and its size.
    values: cache::Cache<Name, (u64, V, usize)>,
    /// Returns the size of a value.
    bytes: fn(&V) -> usize,
    /// The permits to make a value. Each tenant gets one permit at a time, which limits the tenant's use of CPUs and
    /// memory.
    turns: Arc<Pool>,
}

impl<V: Clone + Send + Sync + 'static> Cache<V> {
    pub(super) fn new(turns: &Arc<Pool>, bytes_max: usize, bytes: fn(&V) -> usize) -> Arc<Self> {
        let values = cache::Cache::with_max_bytes(bytes_max, |_, (_, _, bytes)| bytes + ENTRY_BYTES);
        Arc::new(Self { values, bytes, turns: Arc::clone(turns) })
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.values.weight()
    }

    fn find(&self, name: &Name, stamp: u64) -> Option<V> {
        self.values.get(name).and_then(|(made_from, value, _)| (made_from == stamp).then_some(value))
    }

    /// Returns the value with this stamp. If it is not in the cache, makes it on a blocking thread.
    pub(super) async fn get(
        self: &Arc<Self>,
        cluster: &str,
        name: &str,
        stamp: u64,
        make: impl FnOnce() -> Result<V, Problem> + Send + 'static,
    ) -> Result<V, Problem> {
        let name = (cluster.to_owned(), name.to_owned());
        if let Some(value) = self.find(&name, stamp) {
            return Ok(value);
        }

        let turn = self.turns.take(&crate::gate::holder(), 1).await;
        // Look again: another request may have made the value while this one waited for the permit.
        if let Some(value) = self.find(&name, stamp) {
            return Ok(value);
        }

        let cache = Arc::clone(self);
        let made = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let value = make()?;
            cache.values.insert(name, (stamp, value.clone(), (cache.bytes)(&value)));
            Ok(value)
        });
        made.await.map_err(|error| Problem::internal(&error.to_string()))?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A value is made once for each stamp, even if many requests need it at the same time.
    #[tokio::test]
    async fn values_are_made_once() {
        let cache = Cache::new(&Pool::new(DOCUMENTS), 1 << 20, |_: &u64| 8);
        let made = Arc::new(AtomicUsize::new(0));
        let ask = |stamp: u64| {
            let made = Arc::clone(&made);
            let cache = Arc::clone(&cache);
            async move {
                let make = move || {
                    made.fetch_add(1, Ordering::Relaxed);
                    Ok(stamp)
                };
                cache.get("c", "name", stamp, make).await.expect("made")
            }
        };

        assert_eq!(futures::future::join_all((0..9).map(|_| ask(1))).await, [1; 9]);

        assert_eq!(ask(2).await, 2);
        assert_eq!(made.load(Ordering::Relaxed), 2);

        let failed = cache.get("c", "other", 1, || Err(Problem::internal("broken"))).await;
        assert!(failed.is_err());
        assert_eq!(cache.get("c", "other", 1, || Ok(3)).await.expect("an error is not kept"), 3);
    }

    /// All values share a limit. Recently used ones are kept.
    #[tokio::test]
    async fn memory_is_bounded() {
        let cache = Cache::new(&Pool::new(DOCUMENTS), 10 * (1000 + ENTRY_BYTES), |_: &&str| 1000);
        for at in 0..50 {
            cache.get("c", &at.to_string(), 1, || Ok("other")).await.expect("made");
            assert_eq!(cache.get("c", "used", 1, || Ok("used")).await.expect("made"), "used");
            assert!(cache.values.len() <= 10);
        }

        assert_eq!(cache.get("c", "used", 1, || Ok("made again")).await.expect("known"), "used");
    }
}
