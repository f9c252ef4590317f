//! [`RunnerPools`]: how tenants share the time of the controllers and the scheduler, however many clusters each has.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use quilt_shares::{Holder, Pool, PoolSpec, Pools, Size, Unit};

use crate::host;

/// The threads serve all holders in turn, so the total only has to exceed the number of busy tenants.
pub(crate) const CONTROLLER_THREADS: PoolSpec = PoolSpec {
    name: "controller_threads",
    holds: "clusters whose controllers or scheduler are in line for a thread; the common part is for every two cores",
    unit: Unit::Count,
    size: Size { total: 16_384, share: 1, common: 1, reserve: 0 },
    beyond: "the tenant's clusters take turns",
};

/// It has no shares, because more checks at once would fill the CPUs after an election. A claim lasts for milliseconds.
pub(crate) const CLUSTER_CHECKS: PoolSpec = PoolSpec {
    name: "cluster_checks",
    holds: "idle clusters that are being loaded after a start or an election",
    unit: Unit::Count,
    size: Size { total: 2, share: 0, common: 2, reserve: 0 },
    beyond: "further ones wait; tenants take turns",
};

pub(crate) const RESYNC_STEPS: PoolSpec = PoolSpec {
    name: "resync_steps",
    holds: "clusters in which a new leader is checking objects that have not changed",
    unit: Unit::Count,
    size: Size { total: 8, share: 1, common: 0, reserve: 0 },
    beyond: "the tenant's clusters take turns",
};

pub(crate) struct RunnerPools {
    threads: Arc<Pool>,
    pub(super) checks: Arc<Pool>,
    pub(super) resync_steps: Arc<Pool>,
}

impl RunnerPools {
    pub(crate) fn open(pools: &Pools) -> Self {
        let mut threads = CONTROLLER_THREADS;
        threads.size.common *= std::thread::available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(2));

        Self {
            threads: pools.open(threads),
            checks: pools.open(CLUSTER_CHECKS),
            resync_steps: pools.open(RESYNC_STEPS),
        }
    }

    /// Runs `work`, with a claim for each poll. It holds no claim while it waits for anything else.
    pub(super) async fn share_threads<F: Future>(&self, holder: &Holder, mut work: Pin<Box<F>>) -> F::Output {
        loop {
            let claim = self.threads.take(holder, 1).await;
            // The claim must be held while the task is in the thread's queue, or a single thread would always find the pool
            // empty. This also lets the runtime see timers and the tasks that other threads have woken.
            host::yield_now().await;
            if let Poll::Ready(output) = futures::poll!(work.as_mut()) {
                return output;
            }

            drop(claim);
            // `work` has the waker of this task.
            futures::pending!();
        }
    }
}
