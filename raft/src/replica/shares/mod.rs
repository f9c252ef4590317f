//! The *pools* of a replica: limited resources of which each tenant may use only a share. Each piece of work counts
//! against a *holder*, which is a tenant or the operators.

#[cfg(not(simulated))]
pub(crate) mod runner_pools;

use quilt_proto::{Txn, op};
use quilt_shares::{Holder, Pools, allowance};

use super::Replica;

impl Replica {
    /// The pools that tenants share on this replica. Other crates open their pools here too.
    #[must_use]
    pub fn pools(&self) -> &Pools {
        &self.inner.pools
    }

    /// Returns the holder that work in `cluster` counts against: the holder that sent the current API request, or else
    /// the cluster's tenant, or else the operators.
    #[must_use]
    pub fn find_holder(&self, cluster: &str) -> Holder {
        let find_tenant = || self.inner.applied.metering().find_tenant(cluster).map(Holder::tenant);
        allowance::holder().or_else(find_tenant).unwrap_or_else(Holder::operators)
    }

    /// Returns the holder of a transaction. A transaction writes in one cluster, so its first key names the cluster.
    pub(super) fn find_holder_of_write(&self, txn: &Txn) -> Holder {
        let key = txn.ops.first().map(|first| match &first.kind {
            Some(op::Kind::DeleteRange(range)) => &range.from[..],
            _ => first.key(),
        });
        let cluster = key.and_then(|key| key.split(|byte| *byte == 0).next()).unwrap_or_default();
        self.find_holder(str::from_utf8(cluster).unwrap_or_default())
    }

    /// Runs controllers and scheduler of the built-in tenant on a runtime that does nothing else, which saves moving each
    /// of their steps to another thread. Call this before they start.
    #[cfg(not(simulated))]
    pub fn set_built_in_runtime(&self, runtime: &tokio::runtime::Handle) {
        self.inner.runner_pools.set_built_in_runtime(runtime);
    }

    #[cfg(not(simulated))]
    pub(crate) fn runner_pools(&self) -> &runner_pools::RunnerPools {
        &self.inner.runner_pools
    }
}

#[cfg(all(test, not(simulated)))]
mod tests;
