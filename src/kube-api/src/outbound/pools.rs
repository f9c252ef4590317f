//! [`OutboundPools`]: limits the concurrent calls that a replica makes into clusters, and shares them among tenants.
//! They need limits because the tenant's server decides how long a call takes.

use std::sync::Arc;

use quilt_shares::{Pool, PoolSpec, Pools, Size, Unit};

pub(crate) const WEBHOOK_CALLS: PoolSpec = PoolSpec {
    name: "webhook_calls",
    holds: "calls of admission and conversion webhooks",
    unit: Unit::Count,
    size: Size { total: 1_056, share: 32, common: 480, reserve: 64 },
    beyond: "further ones wait, within the webhook's timeout",
};

pub(crate) const API_PROBES: PoolSpec = PoolSpec {
    name: "api_probes",
    holds: "the leader's checks of aggregated APIs",
    unit: Unit::Count,
    size: Size { total: 48, share: 2, common: 14, reserve: 0 },
    beyond: "further ones wait",
};

pub(crate) const QUICK_SCRAPES: PoolSpec = PoolSpec {
    name: "quick_scrapes",
    holds: "requests for the metrics of kubelets",
    unit: Unit::Count,
    size: Size { total: 64, share: 4, common: 16, reserve: 0 },
    beyond: "further ones wait",
};

pub(crate) const SLOW_SCRAPES: PoolSpec = PoolSpec {
    name: "slow_scrapes",
    holds: "requests for the metrics of kubelets that were slow or failed the last time",
    unit: Unit::Count,
    size: Size { total: 64, share: 4, common: 16, reserve: 0 },
    beyond: "further ones wait",
};

pub(crate) const NAME_LOOKUPS: PoolSpec = PoolSpec {
    name: "name_lookups",
    holds: "DNS lookups for nodes that announce only a host name",
    unit: Unit::Count,
    size: Size { total: 72, share: 2, common: 32, reserve: 8 },
    beyond: "further ones wait, within the time for connecting",
};

pub(crate) const TUNNEL_STREAMS: PoolSpec = PoolSpec {
    name: "tunnel_streams",
    holds: "connections to nodes in the tunnels that end at this replica, also those of other replicas",
    unit: Unit::Count,
    size: Size { total: 2_048, share: 64, common: 896, reserve: 128 },
    beyond: "503",
};

pub(crate) struct OutboundPools {
    pub(crate) webhook_calls: Arc<Pool>,
    pub(crate) api_probes: Arc<Pool>,
    pub(crate) quick_scrapes: Arc<Pool>,
    pub(crate) slow_scrapes: Arc<Pool>,
    pub(crate) name_lookups: Arc<Pool>,
}

impl OutboundPools {
    pub(super) fn open(pools: &Pools) -> Self {
        Self {
            webhook_calls: pools.open(WEBHOOK_CALLS),
            api_probes: pools.open(API_PROBES),
            quick_scrapes: pools.open(QUICK_SCRAPES),
            slow_scrapes: pools.open(SLOW_SCRAPES),
            name_lookups: pools.open(NAME_LOOKUPS),
        }
    }
}
