//! The names and sizes of the pools that any request can use. A *pool* is a limited resource that tenants share, such
//! as memory or threads.
//!
//! Each tenant has a `share` of its own, and takes anything beyond that from the `common` part. The `reserve` is kept
//! for the operators of the control plane and for the heartbeats of nodes, and `total` is the size of the whole pool.
//! `holds` and `beyond` are texts for the manual: what the pool holds, and what happens to a tenant that gets no more.
//!
//! *Long work* is work, such as parsing a large body, that would delay other requests on a thread that serves
//! connections. It runs on separate *worker* threads.
//!
//! The sizes are given for a replica with two cores and 2 GiB.

use quilt_shares::{PoolSpec, Size, Unit};

const MIB: usize = 1 << 20;

pub(crate) const REQUESTS: PoolSpec = PoolSpec {
    name: "requests",
    holds: "open requests, watches and polls included, for every 2 GiB of memory",
    unit: Unit::Count,
    size: Size { total: 36_864, share: 1_024, common: 16_384, reserve: 4_096 },
    beyond: "429; watches leave the last 128 to other requests",
};

pub(crate) const MEMORY: PoolSpec = PoolSpec {
    name: "memory",
    holds: "what requests allocate while they are worked on",
    unit: Unit::Bytes,
    size: Size { total: 1_024 * MIB, share: 32 * MIB, common: 704 * MIB, reserve: 64 * MIB },
    beyond: "429, after up to 5 s unless the tenant holds most; 413 if one request alone needs more",
};

pub(crate) const RESPONSES: PoolSpec = PoolSpec {
    name: "responses",
    holds: "responses that their clients have not read yet",
    unit: Unit::Bytes,
    size: Size { total: 272 * MIB, share: 16 * MIB, common: 128 * MIB, reserve: 16 * MIB },
    beyond: "lists and watches that have begun pause, and end after a minute; other requests get 429, after up to 5 s",
};

pub(crate) const WATCH_STATE: PoolSpec = PoolSpec {
    name: "watch_state",
    holds: "what a watch keeps beyond 64 KiB, such as a long selector",
    unit: Unit::Bytes,
    size: Size { total: 96 * MIB, share: 4 * MIB, common: 64 * MIB, reserve: 0 },
    beyond: "429",
};

pub(crate) const WORKERS: PoolSpec = PoolSpec {
    name: "workers",
    holds: "threads for long work; every two further cores add one to the common part",
    unit: Unit::Count,
    size: Size { total: 20, share: 1, common: 0, reserve: 4 },
    beyond: "the requests of the tenant take turns",
};

pub(crate) const QUICK_WORKERS: PoolSpec = PoolSpec {
    name: "quick_workers",
    holds: "threads for the other requests of a tenant with much long work; the common part grows likewise",
    ..WORKERS
};

/// Long work that pauses, so that other work can run, keeps its thread. This pool limits such threads.
///
/// Each unit of this pool, and of the two pools of workers, is a blocking thread of Tokio. So the three pools together
/// have to stay far below the 512 blocking threads of a runtime.
pub(crate) const PAUSED: PoolSpec = PoolSpec {
    name: "paused_work",
    holds: "threads of long work that lets other work go first",
    unit: Unit::Count,
    size: Size { total: 128, share: 8, common: 0, reserve: 0 },
    beyond: "further long work keeps its turn until it ends",
};
