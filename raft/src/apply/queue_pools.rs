//! [`QueuePools`]: limits each tenant's share of the reads and writes that are on their way to the leader.
//!
//! A *pool* is a limited capacity that tenants share: a request takes a part of it (a `Claim`) in the name of its
//! tenant (the `Holder`), and gives that part back when the request ends.
//!
//! Once a write is sent, it cannot overtake earlier writes on its way into the leader's log. So a large write waits
//! here, where tenants take turns, and only a few MiB are ahead of any write that has been sent.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use openraft::Instant as _;
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use quilt_shares::allowance::Exceeded;
use quilt_shares::{Claim, Holder, Pool, PoolSpec, Pools, Precedence, Size, Unit};

use crate::base::error::{ProposeError, ReadError};
use crate::base::types::TypeConfig;

/// A write up to this size is sent at once, even if large writes of its tenant are stuck on a bad link.
const SMALL_WRITE_BYTES: usize = 4 << 10;

pub(crate) const OPEN_WRITES: PoolSpec = PoolSpec {
    name: "open_writes",
    holds: "writes that wait for their outcome; each counts as at least 4 KiB",
    unit: Unit::Bytes,
    size: Size { total: 136 << 20, share: 8 << 20, common: 56 << 20, reserve: 16 << 20 },
    beyond: "429",
};

pub(crate) const SENT_WRITES: PoolSpec = PoolSpec {
    name: "sent_writes",
    holds: "open writes above 4 KiB that have been sent to the leader",
    unit: Unit::Bytes,
    size: Size { total: 8 << 20, share: 512 << 10, common: 3 << 20, reserve: 1 << 20 },
    beyond: "further ones wait; 429 if they would not end in time, and 503 at their deadline if no write ends",
};

pub(crate) const BACKGROUND_WRITES: PoolSpec = PoolSpec {
    name: "background_writes",
    holds: "Events of controllers, the scheduler and agents in the leader's queue",
    unit: Unit::Bytes,
    size: Size { total: 768 << 10, share: 64 << 10, common: 256 << 10, reserve: 0 },
    beyond: "further ones wait, and are dropped after a minute",
};

pub(crate) const OPEN_READS: PoolSpec = PoolSpec {
    name: "open_reads",
    holds: "reads that wait for the leader",
    unit: Unit::Count,
    size: Size { total: 131_072, share: 4_096, common: 61_440, reserve: 4_096 },
    beyond: "429",
};

pub(crate) struct QueuePools {
    open_writes: Arc<Pool>,
    sent_writes: Arc<Pool>,
    background_writes: Arc<Pool>,
    open_reads: Arc<Pool>,
    /// The beginning of the clock by which the pace of `sent_writes` is measured.
    opened: InstantOf<TypeConfig>,
}

/// The parts of the pools that a write holds until it has an outcome, even if its caller has left.
#[derive(Debug, Default)]
pub(crate) struct WriteClaims {
    _open: Option<Claim>,
    _sent: Option<Claim>,
}

impl QueuePools {
    pub(crate) fn open(pools: &Pools) -> Self {
        Self {
            open_writes: pools.open(OPEN_WRITES),
            sent_writes: pools.open(SENT_WRITES),
            background_writes: pools.open(BACKGROUND_WRITES),
            open_reads: pools.open(OPEN_READS),
            opened: TypeConfig::now(),
        }
    }

    /// Waits until a write may be sent.
    pub(crate) async fn admit_write(
        &self,
        holder: &Holder,
        bytes: usize,
        deadline: Duration,
    ) -> Result<WriteClaims, ProposeError> {
        let open = self.open_writes.try_take(holder, bytes.max(SMALL_WRITE_BYTES)).map_err(Exceeded::Busy)?;
        if bytes <= SMALL_WRITE_BYTES {
            return Ok(WriteClaims { _open: Some(open), _sent: None });
        }

        let sent = self.wait_to_send(holder, bytes, deadline).await?;
        Ok(WriteClaims { _open: Some(open), _sent: Some(sent) })
    }

    /// Waits for the turn of a large write, unless that would take half of its time. A write that is sent just before
    /// its deadline costs as much as any other, and its client does not learn the outcome.
    async fn wait_to_send(&self, holder: &Holder, bytes: usize, deadline: Duration) -> Result<Claim, ProposeError> {
        let pool = &self.sent_writes;
        let half = deadline / 2;
        let mut taking = pin!(pool.take_in_order(holder, bytes, Precedence::New { now: self.opened.elapsed() }));

        for _ in 0..2 {
            if pool.is_too_slow(holder, self.opened.elapsed(), half) {
                return Err(Exceeded::Busy(pool.refuse(holder)).into());
            }
            if let Some(claim) = take_within(taking.as_mut(), half).await {
                return Ok(claim);
            }
        }

        // This is not reported as overload, because the usual cause of a queue that stands still is that there is no
        // leader to answer the writes that fill the pool.
        Err(ProposeError::NotApplied)
    }

    /// Waits until a background write (an Event of a controller, the scheduler or an agent) may join the leader's
    /// queue.
    pub(crate) async fn admit_background(
        &self,
        holder: &Holder,
        bytes: usize,
        deadline: Duration,
    ) -> Result<Claim, ProposeError> {
        let claim = take_within(pin!(self.background_writes.take(holder, bytes)), deadline).await;
        claim.ok_or_else(|| Exceeded::Busy(self.background_writes.refuse(holder)).into())
    }

    pub(crate) fn admit_read(&self, holder: &Holder) -> Result<Claim, ReadError> {
        Ok(self.open_reads.try_take(holder, 1).map_err(Exceeded::Busy)?)
    }
}

async fn take_within(mut taking: Pin<&mut (impl Future<Output = Claim> + Send)>, deadline: Duration) -> Option<Claim> {
    if let Some(claim) = taking.as_mut().now_or_never() {
        return Some(claim);
    }

    // Boxed, so that the future of every write does not have room for a timer.
    Box::pin(TypeConfig::timeout(deadline, taking)).await.ok()
}
