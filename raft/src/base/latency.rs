//! [`Latency`]: a histogram of durations. The simulation has no metrics, so in the simulation `Latency` records
//! nothing.

#[cfg(not(simulated))]
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

type Instant = openraft::alias::InstantOf<crate::base::types::TypeConfig>;

#[cfg(not(simulated))]
pub(crate) struct Latency(pub(crate) Histogram);

#[cfg(not(simulated))]
impl Default for Latency {
    /// Creates buckets from 125 µs to 8 s.
    fn default() -> Self {
        Self(Histogram::new(exponential_buckets(0.000_125, 2.0, 17)))
    }
}

#[cfg(not(simulated))]
impl Latency {
    pub(crate) fn observe_since(&self, began: Instant) {
        self.0.observe(openraft::Instant::elapsed(&began).as_secs_f64());
    }
}

#[cfg(simulated)]
#[derive(Default)]
pub(crate) struct Latency {}

#[cfg(simulated)]
impl Latency {
    pub(crate) fn observe_since(&self, _began: Instant) {}
}
