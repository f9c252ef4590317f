//! [`RunnerPools`]: how tenants share the time of the controllers and the scheduler, however many clusters each has.
//!
//! A *pool* is a limited resource that tenants share, and a *claim* is the part of it that some work has taken. After
//! an election, each cluster is loaded once to see whether the controllers or the scheduler have work left in it; this
//! is its *check*.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use openraft::type_config::TypeConfigExt;
use quilt_proto::ClusterId;
use quilt_shares::{Holder, Pool, PoolSpec, Pools, Size, Unit};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::base::host;
use crate::base::types::TypeConfig;

pub const CONTROLLER_THREADS: PoolSpec = PoolSpec {
    name: "controller_threads",
    holds: "threads for the controllers and the scheduler; every two further cores add one to the common part",
    unit: Unit::Count,
    size: Size { total: 32, share: 1, common: 0, reserve: 0 },
    beyond: "the tenant's clusters take turns",
};

/// This pool sets no capacity aside for each tenant, because more checks at once would fill the CPUs after an election.
/// Waiting is cheap, since a check holds its claim for milliseconds only.
pub(crate) const CLUSTER_CHECKS: PoolSpec = PoolSpec {
    name: "cluster_checks",
    holds: "clusters that are being examined after a start, and idle ones that are being loaded after an election",
    unit: Unit::Count,
    size: Size { total: 2, share: 0, common: 2, reserve: 0 },
    beyond: "further ones wait; tenants take turns",
};

pub(crate) const PRELOAD_STEPS: PoolSpec = PoolSpec {
    name: "preload_steps",
    holds: "indexes that a starting replica loads before they are asked for; grows like `controller_threads`",
    unit: Unit::Count,
    size: CONTROLLER_THREADS.size,
    beyond: "the tenant's clusters take turns",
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
    /// The tenant of the built-in cluster, and the runtime that it has to itself.
    built_in: OnceLock<(Holder, Handle)>,
    pub(crate) checks: Arc<Pool>,
    pub(crate) preload_steps: Arc<Pool>,
    pub(crate) resync_steps: Arc<Pool>,
}

impl RunnerPools {
    pub(crate) fn open(pools: &Pools) -> Self {
        let mut threads = CONTROLLER_THREADS;
        threads.size.common = std::thread::available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(2)) - 1;
        threads.size.total += threads.size.common;

        Self {
            threads: pools.open(threads),
            built_in: OnceLock::new(),
            checks: pools.open(CLUSTER_CHECKS),
            preload_steps: pools.open(PoolSpec { size: threads.size, ..PRELOAD_STEPS }),
            resync_steps: pools.open(RESYNC_STEPS),
        }
    }

    /// Gives the built-in tenant a runtime of its own. Only the first call has an effect.
    pub(super) fn set_built_in_runtime(&self, runtime: &Handle) {
        self.built_in.get_or_init(|| (Holder::tenant(ClusterId::built_in().as_str()), runtime.clone()));
    }

    fn find_own_runtime(&self, holder: &Holder) -> Option<&Handle> {
        self.built_in.get().filter(|(built_in, _)| built_in == holder).map(|(_, runtime)| runtime)
    }

    /// Starts the task of a cluster on the runtime of its tenant, or else on that of the caller.
    pub(crate) fn spawn(&self, holder: &Holder, task: impl Future<Output = ()> + Send + 'static) {
        let _entered = self.find_own_runtime(holder).map(Handle::enter);
        TypeConfig::spawn(task);
    }

    /// Runs `work`, with a claim on a thread for each poll. No claim is held while `work` waits for anything else. The
    /// calling task must come from [`RunnerPools::spawn`].
    pub(crate) async fn share_threads<F: Future>(&self, holder: &Holder, mut work: Pin<Box<F>>) -> F::Output {
        loop {
            let claim = self.threads.take(holder, 1).await;
            // Yield while holding the claim, so that the claim counts while this task waits in tokio's queue of
            // runnable tasks. Otherwise, with a single thread, no task would ever find a claim taken, and the pool
            // would limit nothing. Yielding also lets the runtime see timers and the tasks that other threads have
            // woken.
            host::yield_now().await;
            let polled = poll_fn(|context| Poll::Ready(self.run_step(holder, || work.as_mut().poll(context)))).await;
            if let Poll::Ready(output) = polled {
                return output;
            }

            drop(claim);
            // Sleep until `work` can continue. It was polled with this task's waker, and so wakes this task.
            futures::pending!();
        }
    }

    /// Runs one poll. A tenant can make one reconcile take minutes, so the tasks of other tenants are moved to another
    /// thread meanwhile. A runtime of the tenant's own has no such tasks.
    fn run_step<T>(&self, holder: &Holder, step: impl FnOnce() -> T) -> T {
        let is_shared = self.find_own_runtime(holder).is_none();
        if is_shared && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
            return tokio::task::block_in_place(step);
        }
        step()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_step_that_does_not_end_delays_no_other_tenant() {
        let own = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a runtime");
        let pools = Arc::new(RunnerPools::open(&Pools::default()));
        pools.set_built_in_runtime(own.handle());
        let run = |tenant: &'static str, step: Box<dyn FnOnce() + Send>| {
            let shared = Arc::clone(&pools);
            let (finish, finished) = tokio::sync::oneshot::channel();
            pools.spawn(&Holder::tenant(tenant), async move {
                shared.share_threads(&Holder::tenant(tenant), Box::pin(async { step() })).await;
                finish.send(()).expect("awaited");
            });
            finished
        };

        // Three tenants each start a step that blocks; without `block_in_place` these steps would occupy all threads.
        let mut releases = Vec::new();
        let mut rude = Vec::new();
        for tenant in ["default", "second", "third"] {
            let (begin, begun) = tokio::sync::oneshot::channel();
            let (release, released) = std::sync::mpsc::channel();
            let endless = move || {
                begin.send(()).expect("awaited");
                released.recv_timeout(std::time::Duration::from_secs(60)).expect("the other tenant runs meanwhile");
            };
            rude.push(run(tenant, Box::new(endless)));
            releases.push(release);
            begun.await.expect("begun");
        }

        run("quiet", Box::new(|| ())).await.expect("done");
        for release in releases {
            release.send(()).expect("awaited");
        }
        futures::future::try_join_all(rude).await.expect("released");
        own.shutdown_background();
    }
}
