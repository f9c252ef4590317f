//! [`SeatQueue`]: limits how many requests a replica works on at once. A request takes a number of *seats* that depends
//! on its cost.
//!
//! Tenants share the seats of a replica, and users share the seats of their tenant. So a tenant gets no more by having
//! more users.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_shares::{Claim, Holder, Pool, PoolSpec, Size, Unit};
use quilt_values::status::Status;

use crate::gate::{Gate, WAIT_MAX};
use crate::http::problem::Problem;

pub(crate) const SEATS: PoolSpec = PoolSpec {
    name: "seats",
    holds: "requests of users that are worked on, for every two cores. A write takes 1, a read 4, and a list 48",
    unit: Unit::Count,
    size: Size { total: 1_024, share: 64, common: 0, reserve: 0 },
    beyond: "requests wait for 10 s, then 429",
};

/// When `SeatQueue::users` has this many entries, the tenants without requests are removed from it.
const TENANTS_KEPT: usize = 1_000;

/// A user with this many waiting requests counts as flooding the replica.
const FLOOD: usize = 16;
/// The pause before each chunk of a flooding user's list, while another tenant uses the replica. Without the pause, the
/// thread would keep its CPU for milliseconds at a time, and all other threads on that CPU would wait.
const PAUSE: Duration = Duration::from_millis(1);

pub(super) struct SeatQueue {
    gate: Arc<Gate>,
    seats: Arc<Pool>,
    /// For each tenant, the `Pool` (a semaphore with a limit for each user) in which its users share the tenant's
    /// seats.
    users: Mutex<HashMap<Arc<str>, Weak<Pool>>>,
}

/// A request's demand for seats.
#[derive(Clone, Debug)]
pub(super) struct SeatRequest {
    pub(super) tenant: Holder,
    /// The user. `None` for system identities such as nodes, which do not queue behind other users of their tenant,
    /// because the cluster would stop working if they did.
    pub(super) user: Option<Holder>,
    pub(super) seats: usize,
    /// The most requests of a user that may wait.
    pub(super) queue: u32,
    /// Whether the response is produced while it is sent, and each chunk waits for seats again.
    pub(super) is_list: bool,
}

/// The seats of a request that is being worked on. Dropping this value frees them.
#[derive(Debug)]
pub struct Working {
    _user: Option<Claim>,
    _tenant: Claim,
}

impl SeatQueue {
    pub(super) fn new(gate: Arc<Gate>, seats: Arc<Pool>) -> Self {
        Self { gate, seats, users: Mutex::default() }
    }

    pub(super) async fn begin(&self, waiting: &SeatRequest) -> Result<Working, Problem> {
        let seats = waiting.seats.min(self.count_seats_of_user());
        let user = match &waiting.user {
            Some(user) => Some(self.wait_among_users(waiting, user, seats).await?),
            None => None,
        };

        let tenant = self.seats.take_until(&waiting.tenant, seats, tokio::time::sleep(WAIT_MAX)).await?;
        Ok(Working { _user: user, _tenant: tenant })
    }

    /// Returns the most seats that one user may take: three quarters of the seats of a tenant. The rest is left for the
    /// small requests of the tenant's other users.
    fn count_seats_of_user(&self) -> usize {
        let share = self.seats.spec().size.share;
        share - share / 4
    }

    async fn wait_among_users(&self, waiting: &SeatRequest, user: &Holder, seats: usize) -> Result<Claim, Problem> {
        let users = self.find_pool_of_users(&waiting.tenant);
        let has_full_queue = users.count_waiting(user) >= waiting.queue as usize;
        let timeout = async {
            if !has_full_queue {
                tokio::time::sleep(WAIT_MAX).await;
            }
        };
        let Ok(seat) = users.take_until(user, seats, timeout).await else {
            return Err(Status::too_many_requests("too many of your requests are in progress", 1).into());
        };

        if waiting.is_list && users.count_waiting(user) >= FLOOD && self.gate.is_shared(&waiting.tenant) {
            tokio::time::sleep(PAUSE).await;
        }
        Ok(seat)
    }

    fn find_pool_of_users(&self, tenant: &Holder) -> Arc<Pool> {
        let mut users = self.users.lock();
        if let Some(pool) = users.get(tenant.name()).and_then(Weak::upgrade) {
            return pool;
        }
        if users.len() >= TENANTS_KEPT {
            users.retain(|_, pool| pool.strong_count() > 0);
        }

        let size =
            Size { total: self.seats.spec().size.share, share: self.count_seats_of_user(), common: 0, reserve: 0 };
        let pool = Pool::new(PoolSpec { size, ..SEATS });
        users.insert(Arc::clone(tenant.name()), Arc::downgrade(&pool));
        pool
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Returns a queue in which a tenant has eight seats.
    fn open() -> SeatQueue {
        SeatQueue::new(Gate::for_test(None), Pool::new(PoolSpec { size: SEATS.size.scale(1, 8), ..SEATS }))
    }

    fn waiting(tenant: &str, user: Option<u32>) -> SeatRequest {
        let user = user.map(|user| Holder::tenant(user.to_string()));
        SeatRequest { tenant: Holder::tenant(tenant), user, seats: 1, queue: 100, is_list: false }
    }

    /// However many users of four tenants flood a replica, another tenant's request begins at once. A request from a
    /// node of a flooding tenant begins as soon as that tenant has a free seat, ahead of the tenant's waiting users.
    #[tokio::test]
    async fn tenants_do_not_delay_others() {
        let turns = open();
        let flood = Vec::from_iter((0..800).map(|number| waiting(&(number / 200).to_string(), Some(number % 50))));
        let mut flood = Vec::from_iter(flood.iter().map(|waiting| Box::pin(turns.begin(waiting))));
        let working = Vec::from_iter(flood.iter_mut().filter_map(FutureExt::now_or_never));
        assert_eq!(working.len(), 4 * 8);

        assert!(turns.begin(&waiting("other", Some(1))).now_or_never().is_some_and(|turn| turn.is_ok()));

        let node = waiting("0", None);
        let mut node = Box::pin(turns.begin(&node));
        assert!((&mut node).now_or_never().is_none());
        drop(working);
        assert!(node.now_or_never().is_some_and(|turn| turn.is_ok()), "it does not wait for the users of its cluster");
    }

    /// When a user's queue is full, only that user is refused. A waiting request that is dropped frees its place in the
    /// queue.
    #[tokio::test]
    async fn the_queue_of_a_user_is_bounded() {
        let turns = open();
        let list = SeatRequest { seats: 64, queue: 1, ..waiting("t", Some(1)) };
        let first = turns.begin(&list).await.expect("a seat, however large the request is");
        let mut second = Box::pin(turns.begin(&list));
        assert!((&mut second).now_or_never().is_none());

        assert_eq!(turns.begin(&list).await.expect_err("the queue is full").code(), 429);
        assert!(turns.begin(&waiting("t", Some(2))).now_or_never().is_some_and(|turn| turn.is_ok()));

        drop(second);
        let mut third = Box::pin(turns.begin(&list));
        assert!((&mut third).now_or_never().is_none());
        drop(first);
        assert!(third.await.is_ok());
    }
}
