//! Limits the memory and the CPU time that one request may use, which are its *allowance*.
//!
//! The gate, which is the layer of the API server that runs every request, gives each request a [`Meter`]. The meter is
//! stored in a thread-local variable while a thread works for the request. It reads the counters of the allocator and
//! the thread's clock, so no code has to estimate what it builds. Widely used code such as parsers, and loops whose
//! length a tenant chooses, only have to call [`charge`] now and then, which checks the request's usage against its
//! allowance. Outside of a request, that call does nothing.
//!
//! Once a charge fails, the request is refused for good: later charges and writes of the request fail too, and the gate
//! sends the refusal in place of the response. So code that mistakes the error for something else, such as a missing
//! object, cannot cause a wrong answer. Such code must not keep its result for other requests, though: see [`exempt`].

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use crate::holder::Holder;
use crate::pool::Full;

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Meter>>> = const { RefCell::new(None) };
    static STEPS: Cell<u32> = const { Cell::new(0) };
}

/// The number of calls of [`charge_step`] after which it charges the meter.
const STEPS_PER_CHARGE: u32 = 256;

/// Why a request has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    #[error("the request needs more than {} MiB of memory: ask for fewer or smaller objects at a time", bytes_max >> 20)]
    Memory { bytes_max: usize },
    #[error("the request needs more than {seconds_max} s of CPU time: ask for fewer or smaller objects at a time")]
    Time { seconds_max: u64 },
    /// The request may succeed later.
    #[error(transparent)]
    Busy(#[from] Full),
    #[error("the client has left")]
    ClientLeft,
}

/// Measures the work of one request.
pub trait Meter: Send + Sync {
    /// Returns the holder (usually the tenant) against whose share of the replica's resources the request counts.
    fn holder(&self) -> Holder;

    /// Checks that the request is within its allowance, even if it allocates `bytes_ahead` more.
    ///
    /// # Errors
    /// The request has to stop.
    fn charge(&self, bytes_ahead: usize) -> Result<(), Exceeded>;

    /// Notifies the meter of an event.
    fn note(&self, event: Event);
}

/// What a [`Meter`] has to know about its request besides the usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Work that does not count against the request has begun: see [`exempt`]. Exemptions can be nested.
    ExemptionBegan,
    ExemptionEnded,
    /// The request has proposed a transaction.
    WriteBegan,
    /// A transaction of the request has been applied, so a later refusal has to tell the client that the write took
    /// effect.
    WriteApplied,
}

/// Makes `meter` the current one while `work` runs.
pub fn enter<T>(meter: Arc<dyn Meter>, work: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(Some(meter));
    let output = work();
    CURRENT.set(outer);
    output
}

/// Returns the holder of the request that this thread works for, if there is such a request.
pub fn holder() -> Option<Holder> {
    CURRENT.with_borrow(|meter| meter.as_deref().map(Meter::holder))
}

/// Checks what the request has used so far against its allowance. A request that has used up its time slice may pause
/// in this call, so that other requests that wait for a thread can run.
///
/// # Errors
/// The request has to stop.
pub fn charge() -> Result<(), Exceeded> {
    charge_ahead(0)
}

/// Charges like [`charge`], before a step that allocates about `bytes` and cannot be interrupted.
///
/// # Errors
/// The request has to stop.
pub fn charge_ahead(bytes: usize) -> Result<(), Exceeded> {
    CURRENT.with_borrow(|meter| meter.as_ref().map_or(Ok(()), |meter| meter.charge(bytes)))
}

/// A cheaper [`charge`] for steps that take nanoseconds, such as one value of a document. Most calls only increment a
/// counter.
///
/// # Errors
/// The request has to stop.
#[inline]
pub fn charge_step() -> Result<(), Exceeded> {
    let steps = STEPS.get() + 1;
    if steps < STEPS_PER_CHARGE {
        STEPS.set(steps);
        return Ok(());
    }

    // Reset the count only after a successful charge, so that after a failure every further step fails too.
    charge()?;
    STEPS.set(0);
    Ok(())
}

/// Runs work whose result other requests use too, such as an index or the entry of a cache. The work is neither refused
/// nor paused, and the memory that it keeps does not count against the request. So the work needs a bound of its own.
pub fn exempt<T>(work: impl FnOnce() -> T) -> T {
    note(Event::ExemptionBegan);
    let output = work();
    note(Event::ExemptionEnded);
    output
}

/// Notifies the meter of the current request, if there is one, of an event.
pub fn note(event: Event) {
    CURRENT.with_borrow(|meter| {
        if let Some(meter) = meter {
            meter.note(event);
        }
    });
}
