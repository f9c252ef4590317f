//! [`Meter`]: measures the load. Latency counts from when a step was due, so that a cluster that hangs shows as latency
//! and not as missing load.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The period of the measured values.
const SPAN: Duration = Duration::from_secs(2);
/// With a higher median latency and this many unfinished steps, the load is more than the host can serve.
const OVERLOADED_LATENCY: Duration = Duration::from_secs(1);
const OVERLOADED_STEPS: usize = 24;

/// The latency of steps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Latency {
    pub p50: Duration,
    pub p99: Duration,
    pub max: Duration,
    /// The age of the oldest unfinished step.
    pub waiting: Duration,
    pub under_way: usize,
}

impl Latency {
    /// Whether steps wait for each other. A replica that hangs does not cause this: its steps do not end.
    pub(super) fn is_overloaded(&self) -> bool {
        self.p50 > OVERLOADED_LATENCY && self.under_way >= OVERLOADED_STEPS
    }
}

/// How many requests ended in which way, since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ended {
    pub due: u64,
    pub acknowledged: u64,
    pub refused: u64,
    pub unknown: u64,
    /// Steps that were skipped because too many were unfinished.
    pub shed: u64,
}

#[derive(Debug, Default)]
struct Figures {
    /// By end, the latency of recent steps.
    steps: VecDeque<(Instant, Duration)>,
    acknowledged: VecDeque<Instant>,
    under_way: BTreeMap<u64, Instant>,
    ended: Ended,
}

#[derive(Debug, Default)]
pub(super) struct Meter {
    figures: Mutex<Figures>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Acknowledged,
    Refused,
    Unknown,
}

impl Meter {
    fn figures(&self) -> MutexGuard<'_, Figures> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self, step: u64, due: Instant) {
        let mut figures = self.figures();
        figures.ended.due += 1;
        figures.under_way.insert(step, due);
    }

    pub(super) fn end(&self, step: u64) {
        let now = Instant::now();
        let mut figures = self.figures();
        if let Some(due) = figures.under_way.remove(&step) {
            figures.steps.push_back((now, now - due));
        }
        while figures.steps.front().is_some_and(|(at, _)| now - *at > SPAN) {
            figures.steps.pop_front();
        }
    }

    /// Records a skipped step.
    pub(super) fn shed(&self) {
        let mut figures = self.figures();
        figures.ended.due += 1;
        figures.ended.shed += 1;
    }

    pub(super) fn request(&self, fate: Fate) {
        let now = Instant::now();
        let mut figures = self.figures();
        match fate {
            Fate::Acknowledged => {
                figures.ended.acknowledged += 1;
                figures.acknowledged.push_back(now);
            }
            Fate::Refused => figures.ended.refused += 1,
            Fate::Unknown => figures.ended.unknown += 1,
        }
        while figures.acknowledged.front().is_some_and(|at| now - *at > SPAN) {
            figures.acknowledged.pop_front();
        }
    }

    pub(super) fn under_way(&self) -> usize {
        self.figures().under_way.len()
    }

    /// Acknowledged requests per second.
    pub(super) fn rate(&self) -> f64 {
        let now = Instant::now();
        let figures = self.figures();
        let lately = figures.acknowledged.iter().filter(|at| now - **at <= SPAN).count();
        lately as f64 / SPAN.as_secs_f64()
    }

    pub(super) fn latency(&self) -> Latency {
        let now = Instant::now();
        let figures = self.figures();
        let lately = figures.steps.iter().filter(|(at, _)| now - *at <= SPAN);
        let mut took: Vec<Duration> = lately.map(|(_, took)| *took).collect();
        took.sort_unstable();
        let at = |part: usize| took.get(took.len() * part / 100).or_else(|| took.last()).copied().unwrap_or_default();
        let waiting = figures.under_way.values().map(|due| now.saturating_duration_since(*due)).max();
        Latency {
            p50: at(50),
            p99: at(99),
            max: took.last().copied().unwrap_or_default(),
            waiting: waiting.unwrap_or_default(),
            under_way: figures.under_way.len(),
        }
    }

    pub(super) fn ended(&self) -> Ended {
        self.figures().ended
    }
}

#[cfg(test)]
mod tests {
    use super::{Fate, Meter};
    use std::time::{Duration, Instant};

    /// Steps that hang are no overload. Steps that end slowly while many others wait are.
    #[test]
    fn slow_steps_show_an_overload() {
        let meter = Meter::default();
        let due = Instant::now().checked_sub(Duration::from_secs(3)).expect("the host runs longer");
        (0..30).for_each(|step| meter.begin(step, due));
        assert!(!meter.latency().is_overloaded());
        meter.end(0);
        assert!(meter.latency().is_overloaded());
        (1..20).for_each(|step| meter.end(step));
        assert!(!meter.latency().is_overloaded());
    }

    /// An unfinished step counts as waiting. One that ends late has the latency from when it was due.
    #[test]
    fn a_stall_shows_as_latency() {
        let meter = Meter::default();
        let now = Instant::now();
        meter.begin(1, now);
        meter.begin(2, now.checked_sub(Duration::from_millis(300)).expect("the host runs longer"));
        assert!(meter.latency().waiting >= Duration::from_millis(300));
        meter.end(2);
        meter.request(Fate::Acknowledged);
        let latency = meter.latency();
        assert!(latency.max >= Duration::from_millis(300), "{latency:?}");
        assert!(latency.under_way == 1, "{latency:?}");
        assert!(meter.rate() > 0.0);
        assert_eq!((meter.ended().due, meter.ended().acknowledged), (2, 1));
    }
}
