//! [`Backlog`]: the events that the watchers of a tenant keep in memory until their clients read them. A watcher whose tenant
//! has no room keeps only its position, and reads the events again later.

use std::sync::Arc;

use quilt_proto::Event;
use quilt_shares::{Holder, Pool, PoolSpec, Size, Unit};

use super::change::Change;
use super::mailbox::weigh;

pub(crate) const WATCH_EVENTS: PoolSpec = PoolSpec {
    name: "watch_events",
    holds: "events that watches have selected and not sent yet",
    unit: Unit::Bytes,
    size: Size { total: 128 << 20, share: 8 << 20, common: 64 << 20, reserve: 0 },
    beyond: "the watches read them again later",
};

#[derive(Clone)]
pub(super) struct Backlog {
    pub(super) pool: Arc<Pool>,
    pub(super) tenant: Holder,
}

impl Backlog {
    /// Returns `None` if the tenant has no room for the event.
    pub(super) fn keep(&self, event: &Arc<Event>) -> Option<Arc<Change>> {
        let claim = self.pool.take_if_free(&self.tenant, weigh(event))?;
        Some(Change::new(Arc::clone(event), Some(claim)))
    }
}
