//! [`Meter`]: measures the rate and the latency of a load. A *step* is one action of a client. Latency counts from when
//! a step was due, so that a cluster that hangs shows as latency and not as missing load (which avoids coordinated
//! omission).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The sliding window over which rate and latency are measured.
const WINDOW: Duration = Duration::from_secs(2);
/// The load counts as more than the host can serve if the median latency is above this and at least
/// [`OVERLOADED_STEPS`] steps are unfinished.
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
    /// The number of unfinished steps.
    pub under_way: usize,
}

impl Latency {
    /// Whether steps queue up because the host is too slow for the load. A replica that hangs does not cause this,
    /// since its steps do not end and so do not raise the median.
    pub(super) fn is_overloaded(&self) -> bool {
        self.p50 > OVERLOADED_LATENCY && self.under_way >= OVERLOADED_STEPS
    }
}

/// Totals since the start of a load: the steps that were due or skipped, and the requests by their outcome.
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
struct Measurements {
    /// The end time and the latency of each recent step, oldest first.
    steps: VecDeque<(Instant, Duration)>,
    /// The times at which recent requests were acknowledged.
    acknowledged: VecDeque<Instant>,
    /// When each unfinished step was due, keyed by the step's id.
    under_way: BTreeMap<u64, Instant>,
    ended: Ended,
}

#[derive(Debug, Default)]
pub(super) struct Meter {
    measurements: Mutex<Measurements>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestResult {
    Acknowledged,
    Refused,
    Unknown,
}

impl Meter {
    fn measurements(&self) -> MutexGuard<'_, Measurements> {
        self.measurements.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self, step: u64, due: Instant) {
        let mut measurements = self.measurements();
        measurements.ended.due += 1;
        measurements.under_way.insert(step, due);
    }

    pub(super) fn end(&self, step: u64) {
        self.end_at(step, Instant::now());
    }

    fn end_at(&self, step: u64, now: Instant) {
        let mut measurements = self.measurements();
        if let Some(due) = measurements.under_way.remove(&step) {
            measurements.steps.push_back((now, now - due));
        }

        while measurements.steps.front().is_some_and(|(at, _)| now - *at > WINDOW) {
            measurements.steps.pop_front();
        }
    }

    /// Records a skipped step.
    pub(super) fn shed(&self) {
        let mut measurements = self.measurements();
        measurements.ended.due += 1;
        measurements.ended.shed += 1;
    }

    pub(super) fn request(&self, result: RequestResult) {
        let now = Instant::now();
        let mut measurements = self.measurements();
        match result {
            RequestResult::Acknowledged => {
                measurements.ended.acknowledged += 1;
                measurements.acknowledged.push_back(now);
            }
            RequestResult::Refused => measurements.ended.refused += 1,
            RequestResult::Unknown => measurements.ended.unknown += 1,
        }

        while measurements.acknowledged.front().is_some_and(|at| now - *at > WINDOW) {
            measurements.acknowledged.pop_front();
        }
    }

    pub(super) fn under_way(&self) -> usize {
        self.measurements().under_way.len()
    }

    /// Returns the acknowledged requests per second.
    pub(super) fn rate(&self) -> f64 {
        self.rate_at(Instant::now())
    }

    fn rate_at(&self, now: Instant) -> f64 {
        let measurements = self.measurements();
        let recent = measurements.acknowledged.iter().filter(|at| now - **at <= WINDOW).count();
        recent as f64 / WINDOW.as_secs_f64()
    }

    pub(super) fn latency(&self) -> Latency {
        self.latency_at(Instant::now())
    }

    fn latency_at(&self, now: Instant) -> Latency {
        let measurements = self.measurements();
        let recent = measurements.steps.iter().filter(|(at, _)| now - *at <= WINDOW);
        let mut took: Vec<Duration> = recent.map(|(_, took)| *took).collect();
        took.sort_unstable();

        let percentile =
            |percent: usize| took.get(took.len() * percent / 100).or_else(|| took.last()).copied().unwrap_or_default();
        let waiting = measurements.under_way.values().map(|due| now.saturating_duration_since(*due)).max();
        Latency {
            p50: percentile(50),
            p99: percentile(99),
            max: took.last().copied().unwrap_or_default(),
            waiting: waiting.unwrap_or_default(),
            under_way: measurements.under_way.len(),
        }
    }

    pub(super) fn ended(&self) -> Ended {
        self.measurements().ended
    }
}

#[cfg(test)]
mod tests {
    use super::{Meter, RequestResult};
    use std::time::{Duration, Instant};

    /// Steps that hang are no overload. Steps that end slowly while many others wait are.
    #[test]
    fn slow_steps_show_an_overload() {
        let meter = Meter::default();
        let due = Instant::now();
        let now = due + Duration::from_secs(3);
        (0..30).for_each(|step| meter.begin(step, due));
        assert!(!meter.latency_at(now).is_overloaded());

        meter.end_at(0, now);
        assert!(meter.latency_at(now).is_overloaded());

        (1..20).for_each(|step| meter.end_at(step, now));
        assert!(!meter.latency_at(now).is_overloaded());
    }

    /// An unfinished step counts as waiting. One that ends late has the latency from when it was due.
    #[test]
    fn a_stall_shows_as_latency() {
        let meter = Meter::default();
        let now = Instant::now();
        meter.begin(1, now);
        meter.begin(2, now.checked_sub(Duration::from_millis(300)).expect("the host runs longer"));
        assert!(meter.latency_at(now).waiting >= Duration::from_millis(300));

        meter.end_at(2, now);
        meter.request(RequestResult::Acknowledged);

        let latency = meter.latency_at(now);
        assert!(latency.max >= Duration::from_millis(300), "{latency:?}");
        assert_eq!(latency.under_way, 1, "{latency:?}");
        assert!(meter.rate_at(now) > 0.0);
        assert_eq!(meter.ended().due, 2);
        assert_eq!(meter.ended().acknowledged, 1);
    }
}
