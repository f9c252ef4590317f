//! [`Backlog`]: limits the memory of the events that a tenant's watchers keep until their clients read them. If the
//! tenant has no room, a watcher keeps only its position, and reads the events again later.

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
    /// Reserves memory for an event, which is held as long as the returned change. Returns `None` if the tenant has no
    /// room.
    pub(super) fn keep(&self, event: &Arc<Event>) -> Option<Arc<Change>> {
        let claim = self.pool.take_if_free(&self.tenant, weigh(event))?;
        Some(Change::new(Arc::clone(event), Some(claim)))
    }
}
