//! [`Allowance`]: measures the memory and CPU time of one request, and decides whether the request may go on.
//!
//! A *step* is one poll of the request's future. Code that reads, parses or renders calls [`quilt_shares::allowance`]
//! to *charge* the request. That call reaches `charge` in this file, which counts what the request has used and checks
//! it against the limits. The request's memory is covered by a *claim*, which is an amount reserved in the memory pool
//! that all tenants share. In that pool each tenant has a guaranteed *share*, and borrows anything more from the
//! *common part*. A *holder* is the tenant or other party that a claim counts against. *Exempt* work, such as updating
//! a shared cache, is not charged. A *worker* is a thread for long work, as opposed to the threads that serve
//! connections.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quilt_shares::allowance::{self, Event, Exceeded, Meter};
use quilt_shares::{Claim, Full, Holder};
use quilt_values::status::Status;

use super::counters::{CPU_RESOLUTION, CpuSpan};
use super::response::Output;
use super::turn::{Lane, Turn};
use super::{Entry, Gate};
use crate::http::problem::Problem;

/// The memory that a request may use without a claim in the memory pool.
const FREE_BYTES: usize = 64 << 10;
/// A claim grows by multiples of this, so that most charges need not ask the pool.
const STEP_BYTES: usize = 128 << 10;
/// After this time on a thread, a request lets other work have the thread.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// A request that has used more CPU time than this no longer runs on the workers that are kept for quick requests.
const QUICK_CPU_MAX: Duration = Duration::from_millis(50);
pub(super) const MEMORY_WAIT_MAX: Duration = Duration::from_secs(5);

thread_local! {
    static CURRENT: RefCell<Option<Arc<Allowance>>> = const { RefCell::new(None) };
}

/// The limits that apply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bounds {
    /// The sender is unknown, or its tenant is disabled. The request gets no more than one tenant's share of the memory
    /// pool.
    Small,
    Usual,
    /// No limits, for the control plane's own work. Like a request, that work yields its thread to other work, but it
    /// is never refused.
    None,
}

/// Whether a request has proposed a write to Raft, and whether that write has been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    None,
    Proposed,
    Applied,
}

pub(super) struct Allowance {
    pub(super) gate: Arc<Gate>,
    pub(super) has_client_left: AtomicBool,
    /// The number of parts of the request that have asked for a worker thread and have not ended.
    pub(super) long_parts: AtomicUsize,
    pub(super) usage: Mutex<Usage>,
}

pub(super) struct Usage {
    /// The claim in the memory pool. Its holder is the party that the request counts against.
    pub(super) memory: Claim,
    pub(super) entry: Entry,
    pub(super) bounds: Bounds,
    /// Set for a watch or a long poll. Such a request stays open for a long time, so its counts of memory and CPU time
    /// are reset after each step.
    pub(super) is_long_lived: bool,
    pub(super) effect: Effect,
    pub(super) output: Output,
    pub(super) refusal: Option<Exceeded>,
    /// The bytes that the request has allocated and not freed.
    pub(super) bytes: usize,
    peak_bytes: usize,
    cpu: Duration,
    /// How long the request has waited for memory in all.
    waited: Duration,
    /// The number of exempt sections that the request is in. While it is above zero, nothing is charged.
    exemptions: u32,
    step: Option<Step>,
}

/// One poll of the request's future.
struct Step {
    turn: Turn,
    span: CpuSpan,
    /// The last reading of the thread's memory.
    thread_bytes: u64,
}

impl Allowance {
    pub(super) fn new(gate: &Arc<Gate>, holder: &Holder, bounds: Bounds) -> Arc<Self> {
        let usage = Usage {
            memory: gate.memory.begin_claim(holder),
            entry: Entry::default(),
            bounds,
            is_long_lived: false,
            effect: Effect::None,
            output: Output::Response,
            refusal: None,
            bytes: 0,
            peak_bytes: 0,
            cpu: Duration::ZERO,
            waited: Duration::ZERO,
            exemptions: 0,
            step: None,
        };
        Arc::new(Self {
            gate: Arc::clone(gate),
            has_client_left: AtomicBool::new(false),
            long_parts: AtomicUsize::new(0),
            usage: Mutex::new(usage),
        })
    }

    /// Returns the allowance of the request that this thread works for.
    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs one step of the request on this thread.
    pub(super) fn measure<T>(self: &Arc<Self>, turn: Turn, step: impl FnOnce() -> T) -> T {
        let thread_bytes = (self.gate.resources.thread_memory)();
        self.usage.lock().step = Some(Step { turn, span: CpuSpan::begin(), thread_bytes });

        let outer = CURRENT.replace(Some(Arc::clone(self)));
        let output = allowance::enter(Arc::clone(self) as Arc<dyn Meter>, step);
        CURRENT.set(outer);

        let mut usage = self.usage.lock();
        usage.count_memory(&self.gate);
        usage.count_cpu(&self.gate);
        usage.step = None;
        output
    }

    /// Charges the memory that the request keeps while it waits between two steps. This stops a request that uses too
    /// much even if its handler never charges.
    ///
    /// # Errors
    /// The request is refused and can be dropped. A request that has proposed a write is never refused here, because it
    /// has to learn the outcome.
    pub(super) fn settle(&self) -> Result<(), Exceeded> {
        let mut usage = self.usage.lock();
        if usage.is_long_lived {
            usage.bytes = 0;
            usage.cpu = Duration::ZERO;
            usage.waited = Duration::ZERO;
        }

        let Usage { entry, memory, refusal, .. } = &mut *usage;
        if let Err(full) = entry.count_header(&self.gate, memory.holder()) {
            *refusal = Some(full.into());
        }

        let kept = usage.bytes.saturating_sub(FREE_BYTES);
        usage.memory.shrink_to(kept);

        if usage.effect == Effect::None {
            return self.check(&mut usage, 0);
        }

        let lacking = kept - usage.memory.amount();
        if lacking > 0 {
            usage.memory.overdraw(lacking);
        }
        Ok(())
    }

    /// Returns the kind of thread on which the current step began: one that serves connections, or a worker.
    pub(super) fn find_lane(&self) -> Lane {
        self.usage.lock().step.as_ref().map_or(Lane::Serving, |step| step.turn.lane)
    }

    /// Chooses the kind of thread for the next step.
    pub(super) fn choose_lane(&self) -> Lane {
        if self.gate.threads.is_none() {
            return Lane::Serving;
        }
        if self.long_parts.load(Ordering::Relaxed) > 0 {
            return Lane::Long;
        }

        let usage = self.usage.lock();
        if !self.gate.is_heavy(usage.memory.holder()) {
            return Lane::Serving;
        }
        if usage.cpu > QUICK_CPU_MAX { Lane::Long } else { Lane::Quick }
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.has_client_left.load(Ordering::Relaxed) || self.gate.is_stopped.load(Ordering::SeqCst)
    }

    /// Stops the request if its tenant `is_disabled`, and returns whether it did. The long polls and heartbeats of
    /// agents are not stopped, since the agents of a disabled tenant may still send them.
    pub(super) fn stop_if(&self, is_disabled: impl Fn(&str) -> bool) -> bool {
        // A step that runs on a worker now may be about to write, so the request is only stopped between steps.
        let Some(mut usage) = self.usage.try_lock() else { return false };
        if usage.step.is_some() {
            return false;
        }

        let holder = usage.memory.holder();
        let is_ordinary = usage.bounds == Bounds::Usual && !usage.is_long_lived && !holder.has_reserve();
        if !is_ordinary || usage.effect != Effect::None || !is_disabled(holder.name()) {
            return false;
        }

        usage.refusal = Some(Exceeded::ClientLeft);
        true
    }

    /// Returns the error for the client if the request was stopped.
    pub(super) fn describe_refusal(&self) -> Option<Problem> {
        let usage = self.usage.lock();
        let exceeded = usage.refusal?;
        if usage.effect < Effect::Applied {
            return Some(exceeded.into());
        }

        // The write has been applied, so answer with a timeout. The usual codes would mislead: a client repeats a
        // request after a 429, and takes a 413 to mean that nothing has happened.
        let message = format!("the request may have taken effect, but could not be finished: {exceeded}");
        Some(Status::timeout(&message).into())
    }

    /// Checks whether the request may go on and allocate `bytes_ahead` more. A refusal is final.
    fn check(&self, usage: &mut Usage, bytes_ahead: usize) -> Result<(), Exceeded> {
        if usage.bounds == Bounds::None || usage.exemptions > 0 {
            return Ok(());
        }

        if usage.refusal.is_none() {
            usage.refusal = if self.is_abandoned() {
                Some(Exceeded::ClientLeft)
            } else {
                usage.cover(&self.gate, bytes_ahead).err()
            };
        }
        usage.refusal.map_or(Ok(()), Err)
    }
}

impl Usage {
    fn count_memory(&mut self, gate: &Gate) {
        let Some(step) = &mut self.step else { return };
        let before = std::mem::replace(&mut step.thread_bytes, (gate.resources.thread_memory)());

        if self.exemptions == 0 {
            let change = step.thread_bytes.wrapping_sub(before).cast_signed();
            self.bytes = self.bytes.saturating_add_signed(isize::try_from(change).unwrap_or_default());
        }
    }

    fn count_cpu(&mut self, gate: &Gate) {
        let Some(step) = &self.step else { return };
        let cpu = step.span.measure();

        if self.exemptions == 0 {
            self.cpu += cpu;
        }
        let holder = self.memory.holder();
        if cpu >= CPU_RESOLUTION && holder.is_tenant() {
            gate.load.lock().note_long_work(holder.name(), cpu, Instant::now());
        }
    }

    /// Checks the limits of CPU time and memory, and grows the claim to cover the memory in use and `bytes_ahead`.
    fn cover(&mut self, gate: &Gate, bytes_ahead: usize) -> Result<(), Exceeded> {
        if self.cpu > gate.resources.cpu_time_max {
            return Err(Exceeded::Time { seconds_max: gate.resources.cpu_time_max.as_secs() });
        }

        let needed = self.bytes.saturating_add(bytes_ahead).saturating_sub(FREE_BYTES);
        if needed <= self.memory.amount() {
            return Ok(());
        }

        let size = gate.memory.spec().size;
        let bytes_max = if self.bounds == Bounds::Small { size.share } else { size.most() };
        if needed > bytes_max {
            return Err(Exceeded::Memory { bytes_max });
        }

        if needed > size.share && self.step.as_ref().is_some_and(|step| step.turn.lane != Lane::Serving) {
            (gate.resources.use_shared_arena)();
        }

        let wanted = needed.next_multiple_of(STEP_BYTES).min(bytes_max);
        let lacking = wanted - self.memory.amount();
        if self.effect == Effect::Applied && wanted <= self.peak_bytes + STEP_BYTES {
            // Grow the claim even if the pool is full: a write that has taken effect should get its response, which
            // takes no more memory than preparing the write did.
            self.memory.overdraw(lacking);
        } else {
            self.take_memory(gate, lacking)?;
            self.peak_bytes = self.peak_bytes.max(wanted);
        }
        Ok(())
    }

    fn take_memory(&mut self, gate: &Gate, bytes: usize) -> Result<(), Full> {
        while !self.memory.grow_if_free(bytes) {
            if !self.wait_for_memory(gate) {
                // Waiting has ended, usually because this tenant is the largest holder. Try once more anyway: it may
                // have become the largest only because another tenant has just returned its memory.
                return self.memory.grow(bytes);
            }
        }
        Ok(())
    }

    /// Sleeps for a moment and returns true if another tenant holds more memory than this one.
    ///
    /// A request does not wait if it has `Bounds::Small`, has already waited for `MEMORY_WAIT_MAX`, or cannot sleep
    /// without blocking a thread that serves connections. The tenant that holds the most does not wait either, so its
    /// request is refused at once. That request then returns its memory, and the waiting tenants get it.
    fn wait_for_memory(&mut self, gate: &Gate) -> bool {
        let Some(step) = &mut self.step else { return false };
        let holder = self.memory.holder();
        let holds_most = gate.memory.measure().holders.first().is_none_or(|(name, _)| name == holder.name());
        if holds_most || self.bounds == Bounds::Small || self.waited >= MEMORY_WAIT_MAX {
            return false;
        }

        let began = Instant::now();
        let has_slept = step.turn.try_sleep(gate, holder, TIME_SLICE);
        self.waited += began.elapsed();
        has_slept
    }

    /// Lets other work go first after a step has used up its time slice.
    fn end_time_slice(&mut self, gate: &Gate) {
        self.count_cpu(gate);
        let Some(step) = &mut self.step else { return };

        // Exempt work does not pause, because it holds locks that other requests wait for. Nor does a request whose
        // tenant has other large requests: if they ran interleaved, they would all grow at once and run out of memory.
        let holder = self.memory.holder();
        let held_by_others = gate.memory.held_by(holder) - self.memory.amount();
        let can_pause = self.exemptions == 0 && held_by_others < gate.memory.spec().size.most() / 8;

        step.turn.free_serving_thread(gate, holder);
        if can_pause && (step.turn.lane == Lane::Long || self.cpu >= TIME_SLICE) {
            step.turn.let_others_go_first(gate, holder);
        }

        step.span = CpuSpan::begin();
    }
}

impl Meter for Allowance {
    fn holder(&self) -> Holder {
        self.usage.lock().memory.holder().clone()
    }

    fn charge(&self, bytes_ahead: usize) -> Result<(), Exceeded> {
        let mut usage = self.usage.lock();
        usage.count_memory(&self.gate);
        self.check(&mut usage, bytes_ahead)?;

        if usage.step.as_ref().is_some_and(|step| step.span.elapsed() >= TIME_SLICE) {
            usage.end_time_slice(&self.gate);
        }
        Ok(())
    }

    fn note(&self, event: Event) {
        let mut usage = self.usage.lock();
        usage.count_memory(&self.gate);

        match event {
            Event::ExemptionBegan => usage.exemptions += 1,
            Event::ExemptionEnded => usage.exemptions -= 1,
            Event::WriteBegan => usage.effect = usage.effect.max(Effect::Proposed),
            Event::WriteApplied => usage.effect = Effect::Applied,
        }
    }
}
