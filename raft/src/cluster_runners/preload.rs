//! The *preload*: after its start, a replica loads the index of each cluster that is not idle, so that it can act at
//! once if it is elected. An *index* is the in-memory view that the controllers or the scheduler have of one cluster.
//!
//! The replica counts as [loading](crate::Loading) until the preload is over. Only the clusters count that it has found
//! at its start, and each only once, so that no tenant can make the loading begin again.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::{Either, select};
use openraft::type_config::TypeConfigExt;
use quilt_proto::{Key, KeyPrefix};
use quilt_shares::{Holder, Pool};
use tokio::sync::watch;

use super::{ClusterRunner, RunnerError};
use crate::base::types::TypeConfig;
use crate::election::loading::LoadingGuard;
use crate::state::view::{Limit, View};

/// The index of a cluster whose objects have more bytes than this is preloaded even if none of them is timed.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// After this time a replica no longer counts as loading, although its preload continues. One tenant must not hold up
/// a rolling restart, which by default waits twice as long for a step.
pub(super) const LOADING_MAX: Duration = Duration::from_secs(300);

/// Held by the task of a cluster until its index is loaded, or not needed. A task that is stopped drops it too.
#[derive(Clone)]
pub(super) struct PendingPreload {
    _receiver: watch::Receiver<()>,
}

/// Keeps `loading` until all clones of the result are dropped, or for `limit`.
pub(super) fn track(runner: &'static str, loading: LoadingGuard, limit: Duration) -> PendingPreload {
    let (sender, receiver) = watch::channel(());
    TypeConfig::spawn(async move {
        if TypeConfig::timeout(limit, sender.closed()).await.is_ok() {
            tracing::info!(runner, "the indexes are loaded");
        } else {
            let clusters = sender.receiver_count();
            tracing::warn!(runner, clusters, "indexes are not loaded after {limit:?}: nothing waits for them any more");
        }
        drop(loading);
    });

    PendingPreload { _receiver: receiver }
}

/// Whether a cluster is large or may have timed objects. Parses no object, and so costs far less than loading the
/// index.
pub(super) fn is_needed<R: ClusterRunner>(view: &View, cluster: &str) -> Result<bool, RunnerError> {
    for (group, resource) in R::TIMED_RESOURCES {
        let prefix = KeyPrefix::resource(cluster, group, resource)?;
        if !view.scan(&prefix, None, Limit { records: 1, bytes: usize::MAX })?.records.is_empty() {
            return Ok(true);
        }
    }

    let mut bytes = 0;
    for prefix in R::list_prefixes(cluster)? {
        let mut after: Option<Key> = None;
        loop {
            let page = view.scan(&prefix, after.as_ref(), Limit { records: 1_000, bytes: SMALL_BYTES_MAX })?;
            bytes += page.records.iter().map(|(_, record)| record.value.len()).sum::<usize>();
            if bytes > SMALL_BYTES_MAX {
                return Ok(true);
            }

            after = page.records.into_iter().last().map(|(key, _)| key);
            if !page.more || after.is_none() {
                break;
            }
        }
    }

    Ok(false)
}

/// Runs `load` with a claim of `steps` for each poll, so that the preloads of a tenant take turns, and together get no
/// more time than one cluster with urgent work. Once `asked_for` completes, `load` needs no claim.
pub(super) async fn run_in_steps<T>(
    steps: &Arc<Pool>,
    holder: &Holder,
    asked_for: impl Future<Output = ()>,
    load: impl Future<Output = T>,
) -> T {
    let mut asked_for = pin!(asked_for);
    let mut load = pin!(load);
    loop {
        let _claim = match select(asked_for.as_mut(), pin!(steps.take(holder, 1))).await {
            Either::Left(_) => break,
            Either::Right((claim, _)) => claim,
        };
        if let Poll::Ready(loaded) = futures::poll!(load.as_mut()) {
            return loaded;
        }

        // Keep the claim until this task runs again. With a single thread, no task would otherwise find it taken.
        futures::pending!();
    }

    load.await
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::FutureExt;
    use futures::future::{join, join_all, pending, ready};

    use super::*;
    use crate::base::host::yield_now;
    use crate::election::loading::Loading;
    use crate::replica::shares::runner_pools::PRELOAD_STEPS;

    /// Loads ten indexes of 100 steps in the background, and one more. Returns how many steps the ten have done by the
    /// time the last one is loaded.
    async fn count_other_steps(steps: usize, is_asked_for: bool) -> usize {
        let pool = Pool::new(PRELOAD_STEPS);
        let holder = Holder::tenant("acme");
        let done = RefCell::new(0);
        let load = async |steps: usize, weight: usize| {
            for _ in 0..steps {
                *done.borrow_mut() += weight;
                yield_now().await;
            }
            *done.borrow()
        };

        let others = join_all((0..10).map(|_| run_in_steps(&pool, &holder, pending(), load(100, 1))));
        let asked_for = if is_asked_for { ready(()).left_future() } else { pending().right_future() };
        join(others, run_in_steps(&pool, &holder, asked_for, load(steps, 0))).await.1
    }

    #[tokio::test]
    async fn a_small_index_waits_for_no_large_one() {
        let steps = count_other_steps(1, false).await;
        assert!(steps <= 20, "{steps} of 1,000");
    }

    #[tokio::test]
    async fn an_index_that_is_asked_for_overtakes_the_others() {
        assert_eq!(count_other_steps(100, false).await, 1_000);

        let steps = count_other_steps(100, true).await;
        assert!(steps <= 200, "{steps} of 1,000");
    }

    #[tokio::test]
    async fn a_preload_that_never_ends_counts_only_until_the_limit() {
        let loading = Loading::default();
        let _pending = track("test", loading.begin(), Duration::from_millis(1));
        assert!(loading.is_loading());

        let ended = async {
            while loading.is_loading() {
                yield_now().await;
            }
        };
        TypeConfig::timeout(Duration::from_secs(30), ended).await.expect("the loading ends");
    }
}
