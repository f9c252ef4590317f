//! [`Pool`] divides a resource of which a replica has a fixed amount, such as memory, threads or streams, among its
//! tenants.
//!
//! A *holder* is a tenant, the operators, or all anonymous clients. A holder takes a [`Claim`] on a part of the pool,
//! and returns that part by dropping the claim. The pool's ledger decides whether there is room, and its queue orders
//! the requests that wait.
//!
//! Each holder has a guaranteed *share* of the pool. Beyond that it *borrows* from the pool's *common part*.

mod ledger;
mod queue;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use self::ledger::{Lack, Ledger, Lending, Units};
pub use self::queue::Precedence;
use self::queue::{Pace, Queue, Ticket};
use crate::holder::Holder;
use crate::spec::{PoolSpec, Unit};

/// The pace of a queue is trusted once it has been measured for this part of a request's time limit. The first moments
/// of a burst say little about the rest.
const MEASURED_PART: u32 = 4;

/// The list of the pools of one replica, for its metrics and alarms. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Pools(Arc<Mutex<Vec<Weak<Pool>>>>);

#[derive(Debug)]
pub struct Pool {
    spec: PoolSpec,
    state: Mutex<PoolState>,
}

#[derive(Debug)]
struct PoolState {
    ledger: Ledger,
    queue: Queue,
    refusals: u64,
    last_shortage: Option<Shortage>,
}

/// A part of a pool. It is returned when the claim is dropped.
#[must_use]
pub struct Claim {
    pool: Arc<Pool>,
    holder: Holder,
    units: Units,
}

/// The error when a pool has no room for a holder. That holder sees the text, so it names no other holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the pool '{pool}' of this replica is full: your tenant holds {} of it, and its share is {}",
    unit.describe(*held),
    unit.describe(*share)
)]
pub struct Full {
    pub pool: &'static str,
    unit: Unit,
    held: usize,
    share: usize,
}

/// The record of a refusal for the operator: when it happened, and which holder had most of the pool.
#[derive(Clone, Debug)]
pub struct Shortage {
    pub at: Instant,
    /// The name of the holder that had most of the pool.
    pub largest_holder: Arc<str>,
    /// The amount that the largest holder had.
    pub held: usize,
}

/// The current usage of a pool, for metrics and alarms.
#[derive(Clone, Debug)]
pub struct PoolUsage {
    pub spec: PoolSpec,
    pub used: usize,
    /// The name of each holder with the amount that it has, the largest first.
    pub holders: Vec<(Arc<str>, usize)>,
    pub waiting: usize,
    pub refusals: u64,
    pub last_shortage: Option<Shortage>,
}

impl Pools {
    /// Creates a pool, and keeps it in this list for as long as the pool exists.
    pub fn open(&self, spec: PoolSpec) -> Arc<Pool> {
        self.register(Pool::new(spec))
    }

    /// Creates a pool like `open`, but one that keeps some of the common part free (*headroom*) while several tenants
    /// borrow.
    ///
    /// This is for a resource of which each borrowing tenant also uses an amount that the pool cannot measure. To leave
    /// room for that, what tenants hold beyond their shares counts twice, except for the tenant that borrows most. So a
    /// single tenant still gets the whole common part.
    pub fn open_with_headroom(&self, spec: PoolSpec) -> Arc<Pool> {
        self.register(Pool::with_lending(spec, Lending::WithHeadroom))
    }

    fn register(&self, pool: Arc<Pool>) -> Arc<Pool> {
        let mut pools = self.0.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        pools.push(Arc::downgrade(&pool));
        pool
    }

    pub fn measure(&self) -> Vec<PoolUsage> {
        self.0.lock().iter().filter_map(Weak::upgrade).map(|pool| pool.measure()).collect()
    }
}

impl Pool {
    /// Creates a pool without metrics. A pool that tenants share is created with [`Pools::open`].
    pub fn new(spec: PoolSpec) -> Arc<Self> {
        Self::with_lending(spec, Lending::Whole)
    }

    fn with_lending(spec: PoolSpec, lending: Lending) -> Arc<Self> {
        let ledger = Ledger::new(spec.size, lending);
        let state = PoolState { ledger, queue: Queue::default(), refusals: 0, last_shortage: None };
        Arc::new(Self { spec, state: Mutex::new(state) })
    }

    pub const fn spec(&self) -> &PoolSpec {
        &self.spec
    }

    /// Creates a claim that holds nothing yet.
    pub fn begin_claim(self: &Arc<Self>, holder: &Holder) -> Claim {
        Claim { pool: Arc::clone(self), holder: holder.clone(), units: Units::default() }
    }

    /// Takes `amount` at once, even before requests that wait.
    ///
    /// # Errors
    /// The pool has no room. That counts as a refusal.
    pub fn try_take(self: &Arc<Self>, holder: &Holder, amount: usize) -> Result<Claim, Full> {
        let mut claim = self.begin_claim(holder);
        claim.grow(amount)?;
        Ok(claim)
    }

    /// Takes `amount` like [`Pool::try_take`], for a caller that can do without it. A failure does not count as a
    /// refusal.
    pub fn take_if_free(self: &Arc<Self>, holder: &Holder, amount: usize) -> Option<Claim> {
        let mut claim = self.begin_claim(holder);
        if claim.grow_if_free(amount) { Some(claim) } else { None }
    }

    /// Waits for `amount`, or for the most that a holder can have if that is less. The caller must not wait while it has a
    /// claim of the same pool, because all holders could then wait for each other.
    pub async fn take(self: &Arc<Self>, holder: &Holder, amount: usize) -> Claim {
        self.take_in_order(holder, amount, Precedence::UNTIMED).await
    }

    /// Waits like [`Pool::take`], at the place among the holder's requests that `precedence` gives.
    pub async fn take_in_order(self: &Arc<Self>, holder: &Holder, amount: usize, precedence: Precedence) -> Claim {
        let amount = amount.min(self.spec.size.most_for(holder));
        let mut claim = self.begin_claim(holder);

        let ticket = {
            let mut state = self.state.lock();
            if state.queue.is_empty() {
                let taken = claim.take_more(&mut state.ledger, amount);
                if taken.is_ok() {
                    return claim;
                }
            }

            let ticket = state.queue.join(holder, amount, precedence);
            serve_queue(state);
            ticket
        };

        let mut waiting = QueuedRequest { pool: self, holder, ticket: Some(ticket) };
        claim.units = poll_fn(|context| waiting.poll_units(context)).await;
        claim
    }

    /// Waits like [`Pool::take`], but only until `timeout` completes.
    ///
    /// # Errors
    /// The pool had no room in time. That counts as a refusal.
    pub async fn take_until(
        self: &Arc<Self>,
        holder: &Holder,
        amount: usize,
        timeout: impl Future<Output = ()>,
    ) -> Result<Claim, Full> {
        let mut taking = pin!(self.take(holder, amount));
        let mut timeout = pin!(timeout);
        poll_fn(|context| match taking.as_mut().poll(context) {
            Poll::Ready(claim) => Poll::Ready(Ok(claim)),
            Poll::Pending => timeout.as_mut().poll(context).map(|()| Err(self.refuse(holder))),
        })
        .await
    }

    /// Whether the queue of `holder` moves so slowly that work which joins it `now` would not be done within `limit`.
    /// The work that waits and the work that holds the pool both count.
    ///
    /// A queue that stands still is not too slow: it has no pace, and may only be waiting for a new leader.
    pub fn is_too_slow(&self, holder: &Holder, now: Duration, limit: Duration) -> bool {
        let state = self.state.lock();
        let Some(Pace { time, served, waiting }) = state.queue.measure_pace(holder, now) else { return false };
        if served == 0 || time < limit / MEASURED_PART {
            return false;
        }

        let ahead = waiting + state.ledger.held_by(holder).sum();
        time.as_micros() * ahead as u128 > limit.as_micros() * served as u128
    }

    /// Whether `holder` could take `amount` now.
    pub fn has_room(&self, holder: &Holder, amount: usize) -> bool {
        self.state.lock().ledger.find_room(holder, amount, None).is_ok()
    }

    /// Records for the pool's metrics and alarms that `holder` was refused, and returns the error for that holder.
    pub fn refuse(&self, holder: &Holder) -> Full {
        let mut state = self.state.lock();
        let largest = state.ledger.holders().max_by_key(|(_, held)| *held);
        let (name, held) = largest.unwrap_or((&holder.name, 0));
        state.last_shortage = Some(Shortage { at: Instant::now(), largest_holder: Arc::clone(name), held });
        state.refusals += 1;

        let PoolSpec { name, unit, size, .. } = self.spec;
        Full { pool: name, unit, held: state.ledger.held_by(holder).sum(), share: size.share }
    }

    pub fn held_by(&self, holder: &Holder) -> usize {
        self.state.lock().ledger.held_by(holder).sum()
    }

    pub fn count_waiting(&self, holder: &Holder) -> usize {
        self.state.lock().queue.count_of(holder)
    }

    /// Whether a request of any holder waits.
    pub fn is_awaited(&self) -> bool {
        !self.state.lock().queue.is_empty()
    }

    pub fn measure(&self) -> PoolUsage {
        let state = self.state.lock();
        let mut holders = Vec::from_iter(state.ledger.holders().map(|(name, held)| (Arc::clone(name), held)));
        holders.sort_by_key(|(_, held)| Reverse(*held));

        PoolUsage {
            spec: self.spec,
            used: state.ledger.used(),
            holders,
            waiting: state.queue.count(),
            refusals: state.refusals,
            last_shortage: state.last_shortage.clone(),
        }
    }
}

/// Serves the waiting requests that have room now, and wakes them after releasing the lock.
fn serve_queue(mut state: MutexGuard<'_, PoolState>) {
    let PoolState { ledger, queue, .. } = &mut *state;
    let wakers = queue.serve(ledger);
    drop(state);

    wakers.into_iter().for_each(Waker::wake);
}

/// A request in the queue. Dropping it removes it from the queue, and gives back to the pool any units that it was
/// granted meanwhile.
struct QueuedRequest<'a> {
    pool: &'a Pool,
    holder: &'a Holder,
    /// `None` once the request has its units.
    ticket: Option<Ticket>,
}

impl QueuedRequest<'_> {
    fn poll_units(&mut self, context: &Context<'_>) -> Poll<Units> {
        let collect = |ticket| self.pool.state.lock().queue.collect(self.holder, ticket, context.waker());
        let Some(units) = self.ticket.and_then(collect) else { return Poll::Pending };

        self.ticket = None;
        Poll::Ready(units)
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };

        let mut state = self.pool.state.lock();
        let units = state.queue.leave(self.holder, ticket);
        state.ledger.subtract(self.holder, units);
        serve_queue(state);
    }
}

impl Claim {
    pub const fn amount(&self) -> usize {
        self.units.sum()
    }

    pub const fn holder(&self) -> &Holder {
        &self.holder
    }

    /// Takes `amount` more at once.
    ///
    /// # Errors
    /// The pool has no room. That counts as a refusal, and the claim stays as it was.
    pub fn grow(&mut self, amount: usize) -> Result<(), Full> {
        if self.grow_if_free(amount) { Ok(()) } else { Err(self.pool.refuse(&self.holder)) }
    }

    /// Takes `amount` more like [`Claim::grow`], for a caller that can wait or do without it. A failure does not count
    /// as a refusal.
    pub fn grow_if_free(&mut self, amount: usize) -> bool {
        let pool = Arc::clone(&self.pool);
        self.take_more(&mut pool.state.lock().ledger, amount).is_ok()
    }

    /// Adds `amount` to the claim even if the pool has no room. This is for an amount that is in use already.
    pub fn overdraw(&mut self, amount: usize) {
        let mut state = self.pool.state.lock();
        let units = state.ledger.find_room_or_overdraft(&self.holder, amount);
        state.ledger.add(&self.holder, units);
        self.units.add(units);
    }

    /// Moves up to `amount` to a new claim. The pool does not change, so nobody else can take the units in between.
    pub fn split_off(&mut self, amount: usize) -> Self {
        Self { pool: Arc::clone(&self.pool), holder: self.holder.clone(), units: self.remove_units(amount) }
    }

    /// Gives back to the pool what the claim has beyond `amount`.
    pub fn shrink_to(&mut self, amount: usize) {
        let surplus = self.amount().saturating_sub(amount);
        if surplus == 0 {
            return;
        }

        let returned = self.remove_units(surplus);
        let mut state = self.pool.state.lock();
        state.ledger.subtract(&self.holder, returned);
        serve_queue(state);
    }

    /// Takes up to `amount` out of the claim, first what is from the reserve.
    fn remove_units(&mut self, amount: usize) -> Units {
        let reserved = amount.min(self.units.reserved);
        let removed = Units { ordinary: (amount - reserved).min(self.units.ordinary), reserved };
        self.units.subtract(removed);
        removed
    }

    fn take_more(&mut self, ledger: &mut Ledger, amount: usize) -> Result<(), Lack> {
        let units = ledger.find_room(&self.holder, amount, None)?;
        ledger.add(&self.holder, units);
        self.units.add(units);
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} for {}", self.amount(), self.pool.spec.name, self.holder.name)
    }
}
