//! [`SeatQueue`]: limits how much work a replica has begun. A request takes a number of *seats* that depends on its
//! cost, and keeps them until that work is done.
//!
//! Tenants share the seats of a replica, and users share the seats of their tenant. So a tenant gets no more by having
//! more users. The long lists of a user wait apart from its other requests, which therefore never wait for them.
//!
//! Requests begin in the order of their arrival. One that would spend half of its timeout in the queue is refused, and
//! that happens on its arrival as soon as the pace of the queue is known. So under overload, the work that begins also
//! ends in time.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use quilt_shares::{Claim, Holder, Pool, PoolSpec, Precedence, Size, Unit};
use quilt_values::status::Status;
use tokio::time::Instant;

use super::class::Class;
use crate::gate::{self, Gate};
use crate::http::problem::Problem;

pub(crate) const SEATS: PoolSpec = PoolSpec {
    name: "seats",
    holds: "requests that have begun, by [their cost](rate-limits.md#seats), for every two cores",
    unit: Unit::Count,
    size: Size { total: 20_480, share: 1_280, common: 0, reserve: 0 },
    beyond: "requests wait for up to 5 s; 429 if they would not end in time",
};

/// The seats of a long list. A user has enough for four, which keep two cores busy. More would only slow each other
/// down.
const LIST_SEATS: usize = 192;
const READ_SEATS: usize = 4;
/// A request takes at least one seat for this many bytes of its body.
const BYTES_PER_SEAT: usize = 8 << 10;
/// The most requests that may wait of a tenant's system components, of the operators, or of a user while the limits are
/// off. It bounds their memory.
pub(super) const WAITING_MAX: usize = 4_096;

/// When `SeatQueue::users` has this many entries, the tenants without requests are removed from it.
const TENANTS_KEPT: usize = 1_000;
/// A user with this many waiting lists counts as flooding the replica.
const FLOOD: usize = 16;

pub(super) struct SeatQueue {
    gate: Arc<Gate>,
    seats: Arc<Pool>,
    /// For each tenant, the `Pool` (a semaphore with a limit for each user) in which its users share the tenant's
    /// seats.
    users: Mutex<HashMap<Arc<str>, Arc<Pool>>>,
    /// The beginning of the clock by which the pace of the queues is measured.
    opened: Instant,
}

/// Where and how a request waits for seats.
#[derive(Clone)]
pub(crate) struct QueuePlace {
    pub(super) queue: Arc<SeatQueue>,
    pub(super) tenant: Holder,
    /// `None` for operators, and for system identities such as nodes. These do not queue behind other users of their
    /// tenant, because the cluster would stop working if they did.
    pub(super) user: Option<QueuedUser>,
    pub(super) class: Class,
    pub(super) weight: Weight,
    /// How long the request may wait before it begins.
    pub(super) patience: Duration,
    pub(super) arrived_at: Instant,
}

#[derive(Clone, Debug)]
pub(super) struct QueuedUser {
    pub(super) holder: Holder,
    /// The most requests of the user that may wait.
    pub(super) waiting_max: usize,
}

/// The factor for the seats of reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weight {
    /// For agents, of which a tenant may have thousands, also behind slow links.
    Agent = 1,
    /// Enough requests begin to fill the batches of the log, and few enough that a Lease does not wait long behind them.
    Unlimited = 4,
    /// So few requests begin that those of other tenants hardly wait for a CPU. This is for users while the limits are
    /// on.
    Limited = 16,
}

/// The seats of a request that is being worked on. Dropping this value frees them.
#[derive(Debug)]
pub struct Working {
    _user: Option<Claim>,
    _tenant: Claim,
}

/// Returns how long a request may wait in all, for seats or for its turn to be refused.
pub(super) fn find_patience(timeout: Duration) -> Duration {
    timeout / 2
}

impl SeatQueue {
    pub(super) fn new(gate: Arc<Gate>, seats: Arc<Pool>) -> Self {
        Self { gate, seats, users: Mutex::default(), opened: Instant::now() }
    }

    fn find_pool_of_users(&self, tenant: &Holder) -> Arc<Pool> {
        let mut users = self.users.lock();
        if let Some(pool) = users.get(tenant.name()) {
            return Arc::clone(pool);
        }
        if users.len() >= TENANTS_KEPT {
            users.retain(|_, pool| Arc::strong_count(pool) > 1);
        }

        // Users leave a fifth of the tenant's seats to its system components, and each leaves a quarter of the rest to
        // the other users.
        let total = self.seats.spec().size.share * 4 / 5;
        let size = Size { total, share: total * 3 / 4, common: 0, reserve: 0 };
        let pool = Pool::new(PoolSpec { size, ..SEATS });
        users.insert(Arc::clone(tenant.name()), Arc::clone(&pool));
        pool
    }
}

impl QueuePlace {
    /// Returns the place of an operator's request that has `timeout` to end.
    pub(super) fn new(queue: &Arc<SeatQueue>, class: Class, timeout: Duration) -> Self {
        let queue = Arc::clone(queue);
        Self {
            queue,
            tenant: Holder::operators(),
            user: None,
            class,
            weight: Weight::Unlimited,
            patience: find_patience(timeout),
            arrived_at: gate::find_arrival(),
        }
    }

    /// Returns until when a request with a body of this length may wait. The time that its body took counts too, but a
    /// body that came over a slow link leaves a quarter of the patience.
    pub(super) fn find_end_of_wait(&self, body_bytes: usize) -> Instant {
        let until = self.arrived_at + self.patience;
        if body_bytes < BYTES_PER_SEAT { until } else { until.max(Instant::now() + self.patience / 4) }
    }

    /// Waits for the seats of a new request with a body of this length.
    pub(super) async fn take_seats(&self, body_bytes: usize, until: Instant) -> Result<Working, Problem> {
        let seats = match self.class {
            Class::List => return self.take_list_seats(self.arrive(), until).await,
            Class::Get | Class::Watch => READ_SEATS,
            Class::Write | Class::Delete => 1,
        };
        let seats = (seats * self.weight as usize).max(body_bytes / BYTES_PER_SEAT);
        self.take(self.user.as_ref(), seats, self.arrive(), until).await
    }

    /// Waits for the seats of a long list.
    pub(super) async fn take_list_seats(&self, precedence: Precedence, until: Instant) -> Result<Working, Problem> {
        self.take(Some(&self.find_line_of_lists()), LIST_SEATS, precedence, until).await
    }

    /// Refuses a list that may be long, if a long one would be refused now. Finding out whether it is long costs so much
    /// that a flood of lists would leave no CPU time to those that have begun.
    pub(crate) fn check_line_of_lists(&self) -> Result<(), Problem> {
        self.check_line_of(Some(&self.find_line_of_lists()))
    }

    /// Refuses a request that [`Self::take_seats`] would refuse now.
    pub(super) fn check_line(&self) -> Result<(), Problem> {
        if self.class == Class::List { self.check_line_of_lists() } else { self.check_line_of(self.user.as_ref()) }
    }

    fn check_line_of(&self, user: Option<&QueuedUser>) -> Result<(), Problem> {
        let line = self.find_line(user);
        let is_refused = line.pool.is_awaited() && line.refuses(self.arrive(), self.find_end_of_wait(0));
        if is_refused { Err(self.refuse()) } else { Ok(()) }
    }

    /// Returns the line of a user for the seats of its tenant, or else that of the tenant for those of the replica.
    fn find_line<'a>(&'a self, user: Option<&'a QueuedUser>) -> Line<'a> {
        match user {
            Some(QueuedUser { holder, waiting_max }) => {
                Line { pool: self.queue.find_pool_of_users(&self.tenant), holder, waiting_max: *waiting_max }
            }
            None => Line { pool: Arc::clone(&self.queue.seats), holder: &self.tenant, waiting_max: WAITING_MAX },
        }
    }

    /// Returns the precedence of new work that arrives now.
    pub(super) fn arrive(&self) -> Precedence {
        Precedence::New { now: self.queue.opened.elapsed() }
    }

    /// Whether many lists of this user wait while another tenant uses the replica.
    pub(super) fn floods_shared_replica(&self) -> bool {
        let count_waiting =
            || self.queue.find_pool_of_users(&self.tenant).count_waiting(&self.find_line_of_lists().holder);
        self.tenant.is_tenant() && self.queue.gate.is_shared(&self.tenant) && count_waiting() >= FLOOD
    }

    /// Returns the user in whose name long lists wait. Those of all system components share one.
    fn find_line_of_lists(&self) -> QueuedUser {
        match &self.user {
            Some(user) => QueuedUser { holder: Holder::tenant(["(lists) ", user.holder.name()].concat()), ..*user },
            None => QueuedUser { holder: Holder::tenant("(lists)"), waiting_max: WAITING_MAX },
        }
    }

    async fn take(
        &self,
        user: Option<&QueuedUser>,
        seats: usize,
        precedence: Precedence,
        until: Instant,
    ) -> Result<Working, Problem> {
        let first = self.wait_in(self.find_line(user), seats, precedence, until).await?;
        if user.is_none() {
            return Ok(Working { _user: None, _tenant: first });
        }

        // The request has had its turn, so it does not queue a second time behind a flood of system components.
        let of_tenant = self.wait_in(self.find_line(None), first.amount(), Precedence::Begun, until).await?;
        Ok(Working { _user: Some(first), _tenant: of_tenant })
    }

    async fn wait_in(
        &self,
        line: Line<'_>,
        seats: usize,
        precedence: Precedence,
        until: Instant,
    ) -> Result<Claim, Problem> {
        if line.refuses(precedence, until) {
            return Err(self.refuse());
        }

        let mut taking = pin!(line.pool.take_in_order(line.holder, seats, precedence));
        if let Some(claim) = taking.as_mut().now_or_never() {
            return Ok(claim);
        }
        // Boxed, so that the future of every request does not have room for a timer.
        Box::pin(tokio::time::timeout_at(until, taking)).await.map_err(|_| self.refuse())
    }

    fn refuse(&self) -> Problem {
        let pool = self.queue.seats.refuse(&self.tenant).pool;
        let message = format!(
            "too many of your requests are in progress, so this one would not end in time: \
             the pool '{pool}' of this replica is full"
        );
        Status::too_many_requests(message, 1).into()
    }
}

/// The requests of one holder that wait for a pool.
struct Line<'a> {
    pool: Arc<Pool>,
    holder: &'a Holder,
    waiting_max: usize,
}

impl Line<'_> {
    fn refuses(&self, precedence: Precedence, until: Instant) -> bool {
        let Self { ref pool, holder, waiting_max } = *self;
        let waiting = pool.count_waiting(holder);
        match precedence {
            Precedence::New { now } => {
                // The pace varies, and a request that is refused at the end of its wait has cost far more.
                let find_limit = || until.saturating_duration_since(Instant::now()) * 3 / 4;
                waiting >= waiting_max || (waiting > 0 && pool.is_too_slow(holder, now, find_limit()))
            }
            // Any client can claim that its list has begun, by sending a `continue` token.
            Precedence::Begun => waiting >= 2 * waiting_max,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::future::BoxFuture;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    pub(in crate::access::limits) fn open() -> Arc<SeatQueue> {
        Arc::new(SeatQueue::new(Gate::for_test(None), Pool::new(SEATS)))
    }

    /// Returns the place of a request of a user, or of a system component, while the limits are on.
    fn place(queue: &Arc<SeatQueue>, tenant: &str, user: Option<u32>, class: Class) -> QueuePlace {
        let user = user.map(|user| QueuedUser { holder: Holder::tenant(user.to_string()), waiting_max: 100 });
        QueuePlace {
            tenant: Holder::tenant(tenant),
            user,
            weight: Weight::Limited,
            ..QueuePlace::new(queue, class, LONG)
        }
    }

    fn begin(place: &QueuePlace) -> BoxFuture<'_, Result<Working, Problem>> {
        place.take_seats(0, Instant::now() + LONG).boxed()
    }

    /// Begins requests until one has to wait.
    fn fill(place: &QueuePlace, body_bytes: usize) -> Vec<Working> {
        let begin = || place.take_seats(body_bytes, Instant::now() + LONG).now_or_never()?.ok();
        std::iter::from_fn(begin).take(10_000).collect()
    }

    /// However many users of four tenants flood a replica, a request of another tenant begins at once, and so does one
    /// from a node of a flooding tenant.
    #[tokio::test]
    async fn users_delay_neither_other_tenants_nor_nodes() {
        let queue = open();
        let of_user = |number: u32| place(&queue, &(number / 200).to_string(), Some(number % 50), Class::Write);
        let flood = Vec::from_iter((0..800).map(of_user));
        let mut flood = Vec::from_iter(flood.iter().map(begin));
        let working = Vec::from_iter(flood.iter_mut().filter_map(FutureExt::now_or_never));
        assert_eq!(working.len(), 4 * 64);

        for quiet in [place(&queue, "other", Some(1), Class::Write), place(&queue, "0", None, Class::Write)] {
            assert!(begin(&quiet).now_or_never().is_some_and(|seats| seats.is_ok()));
        }
    }

    #[tokio::test]
    async fn every_sender_begins_a_bounded_amount_of_work() {
        let queue = open();
        let count = |class, body_bytes| {
            let operator = QueuePlace::new(&queue, class, LONG);
            let places = [operator, place(&queue, "t", None, class), place(&queue, "t", Some(1), class)];
            places.map(|place| fill(&place, body_bytes).len())
        };

        assert_eq!(count(Class::Write, 0), [320, 80, 48]);
        assert_eq!(count(Class::Write, 900_000), [11, 11, 7]);
        assert_eq!(count(Class::Get, 0), [80, 20, 12]);
        assert_eq!(count(Class::List, 0), [4, 4, 4]);
    }

    #[tokio::test]
    async fn lists_do_not_delay_the_other_requests_of_their_sender() {
        let queue = open();
        for user in [None, Some(1)] {
            let list = place(&queue, "t", user, Class::List);
            let _working = fill(&list, 0);
            let mut waiting = begin(&list);
            assert!((&mut waiting).now_or_never().is_none());

            let get = place(&queue, "t", user, Class::Get);
            assert!(begin(&get).now_or_never().is_some_and(|seats| seats.is_ok()));
        }
    }

    /// When a user's queue is full, only that user is refused. A waiting request that is dropped frees its place in the
    /// queue.
    #[tokio::test]
    async fn the_queue_of_a_user_is_bounded() {
        let queue = open();
        let get = place(&queue, "t", Some(1), Class::Get);
        let working = fill(&get, 0);
        let mut waiting = Vec::from_iter((0..100).map(|_| begin(&get)));
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));

        assert_eq!(begin(&get).await.expect_err("the queue is full").code(), 429);
        assert!(get.check_line().is_err());
        assert!(get.check_line_of_lists().is_ok());
        assert!(begin(&place(&queue, "t", Some(2), Class::Get)).now_or_never().is_some_and(|seats| seats.is_ok()));

        waiting.clear();
        let mut next = begin(&get);
        assert!((&mut next).now_or_never().is_none());
        drop(working);
        assert!(next.await.is_ok());
    }

    #[tokio::test]
    async fn the_queue_of_lists_that_have_begun_is_bounded_too() {
        let queue = open();
        let list = place(&queue, "t", Some(1), Class::List);
        let _working = fill(&list, 0);
        let go_on = |_| list.take_list_seats(Precedence::Begun, Instant::now() + LONG).boxed();
        let mut waiting = Vec::from_iter((0..300).map(go_on));

        let refused = waiting.iter_mut().filter_map(FutureExt::now_or_never).filter(Result::is_err);

        assert_eq!(refused.count(), 100);
        assert!(list.check_line_of_lists().is_err());
    }

    #[tokio::test]
    async fn work_that_would_end_too_late_is_refused_on_arrival() {
        let queue = open();
        let list = QueuePlace::new(&queue, Class::List, Duration::from_secs(10));
        let arrive = |seconds| {
            let precedence = Precedence::New { now: Duration::from_secs(seconds) };
            list.take_list_seats(precedence, Instant::now() + list.patience).boxed()
        };
        let mut working = fill(&list, 0);
        let mut waiting = Vec::from_iter((0..10).map(|_| arrive(0)));
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));

        // One list has ended in two seconds.
        working.pop();

        let refusal = arrive(2).now_or_never().expect("no wait").expect_err("refused");
        assert_eq!(refusal.code(), 429);
        assert!(refusal.to_string().contains("would not end in time"), "{refusal}");
    }

    /// The time that a request has waited for a CPU counts against its patience.
    #[tokio::test]
    async fn a_request_that_is_late_already_is_refused_before_a_punctual_one() {
        let queue = open();
        let list = QueuePlace::new(&queue, Class::List, LONG);
        let arrive = |seconds, left| {
            let precedence = Precedence::New { now: Duration::from_secs(seconds) };
            list.take_list_seats(precedence, Instant::now() + left).boxed()
        };
        let mut working = fill(&list, 0);
        let mut waiting = [arrive(0, LONG), arrive(0, LONG)];
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));

        // One list has ended in 20 s, and five are ahead.
        working.pop();

        assert!(arrive(20, Duration::from_secs(300)).now_or_never().is_none());
        assert!(arrive(20, Duration::from_secs(60)).now_or_never().is_some_and(|seats| seats.is_err()));
    }
}
