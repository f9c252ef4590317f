//! [`ThrottledLog`]: a log for tests whose syncs can be slowed down while it is in use, and that can report two appends
//! in reverse order.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_storage::{Bounds, Completion, LogEngine, LogError, LogPosition, LogRecord, Loss};

/// Controls how slow a log is, and the order of its completions.
#[derive(Default)]
pub(crate) struct Throttle {
    delay_ms: AtomicU64,
    /// Whether the next append is reported after the one that follows it.
    swaps: AtomicBool,
    /// The completion of that append, once it is durable.
    late: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Throttle {
    pub(crate) fn set(&self, delay: Duration) {
        self.delay_ms.store(u64::try_from(delay.as_millis()).expect("a short delay"), Ordering::Relaxed);
    }

    pub(crate) fn release(&self) {
        self.set(Duration::ZERO);
    }

    /// Reports the next append only after the one that follows it.
    pub(crate) fn swap_next_two(&self) {
        self.swaps.store(true, Ordering::Relaxed);
    }

    /// Whether two appends have been reported in reverse order.
    pub(crate) fn has_swapped(&self) -> bool {
        !self.swaps.load(Ordering::Relaxed) && self.late.lock().is_none()
    }

    /// Holds back the completion of an append that is to be reported late, until another one has been reported.
    fn reorder(throttle: &Arc<Self>, done: Completion) -> Completion {
        let first = throttle.swaps.swap(false, Ordering::Relaxed);
        let throttle = Arc::clone(throttle);
        Box::new(move |result| {
            if first {
                *throttle.late.lock() = Some(Box::new(move || done(result)));
                return;
            }

            done(result);
            let late = throttle.late.lock().take();
            if let Some(late) = late {
                late();
            }
        })
    }

    /// Waits for the configured delay, or until it is lowered.
    fn wait(&self) {
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(self.delay_ms.load(Ordering::Relaxed)) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// A log with a throttle.
pub(crate) struct ThrottledLog {
    log: Arc<dyn LogEngine>,
    /// The log for use by completions, which run on the writer's thread. If a completion held the last reference, the
    /// writer's thread would drop the log without waiting, and the data directory would stay in use for a while. So
    /// dropping `self` takes the reference away from them.
    shared: Arc<Mutex<Option<Arc<dyn LogEngine>>>>,
    throttle: Arc<Throttle>,
    /// The last sync that was delayed.
    delayed: Arc<AtomicU64>,
}

impl ThrottledLog {
    pub(crate) fn new(log: Arc<dyn LogEngine>, throttle: Arc<Throttle>) -> Self {
        let shared = Arc::new(Mutex::new(Some(Arc::clone(&log))));
        Self { log, shared, throttle, delayed: Arc::default() }
    }

    /// Delays a completion, and with it the writer's thread, as a slow sync would, once for each sync.
    fn delay(&self, done: Completion) -> Completion {
        let shared = Arc::clone(&self.shared);
        let throttle = Arc::clone(&self.throttle);
        let delayed = Arc::clone(&self.delayed);
        Box::new(move |result| {
            let sync = shared.lock().as_ref().map_or(0, |log| log.syncs());
            let last_delayed = delayed.swap(sync, Ordering::Relaxed);
            if last_delayed != sync {
                throttle.wait();
            }
            done(result);
        })
    }
}

impl Drop for ThrottledLog {
    fn drop(&mut self) {
        self.shared.lock().take();
    }
}

impl LogEngine for ThrottledLog {
    fn append(&self, records: Vec<LogRecord>, done: Completion) {
        self.log.append(records, Throttle::reorder(&self.throttle, self.delay(done)));
    }

    fn save_vote(&self, vote: Bytes, done: Completion) {
        self.log.save_vote(vote, self.delay(done));
    }

    fn truncate_after(&self, index: Option<u64>, done: Completion) {
        self.log.truncate_after(index, self.delay(done));
    }

    fn purge(&self, upto: LogPosition, done: Completion) {
        self.log.purge(upto, done);
    }

    fn save_committed(&self, committed: Bytes) {
        self.log.save_committed(committed);
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<LogRecord>, LogError> {
        self.log.read(range)
    }

    fn read_limited(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<LogRecord>, LogError> {
        self.log.read_limited(range, max_bytes)
    }

    fn bounds(&self) -> Bounds {
        self.log.bounds()
    }

    fn vote(&self) -> Option<Bytes> {
        self.log.vote()
    }

    fn committed(&self) -> Option<Bytes> {
        self.log.committed()
    }

    fn bytes(&self) -> u64 {
        self.log.bytes()
    }

    fn pending_bytes(&self) -> u64 {
        self.log.pending_bytes()
    }

    fn purgeable(&self, keep_bytes: u64) -> Result<Option<u64>, LogError> {
        self.log.purgeable(keep_bytes)
    }

    fn syncs(&self) -> u64 {
        self.log.syncs()
    }

    fn loss(&self) -> Option<Loss> {
        self.log.loss()
    }

    fn resolve_loss(&self, at: LogPosition, done: Completion) {
        self.log.resolve_loss(at, done);
    }

    fn mark_reverted(&self, what: &str) {
        self.log.mark_reverted(what);
    }

    fn damage(&self) -> Option<String> {
        self.log.damage()
    }
}
