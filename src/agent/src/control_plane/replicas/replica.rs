//! [`Replica`]: one address of the control plane, and what a client knows about its health.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use reqwest::Url;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::{info, warn};

use super::proxy::PROXY;
use crate::host::progress::LastProgress;

/// The time limit for connecting and one small request is at least this many round trips. TCP, TLS and the request take
/// three or four.
const EXCHANGE_ROUND_TRIPS: u32 = 5;
/// The upper bound of a time limit that has grown with the round trip.
pub(super) const EXCHANGE_TIMEOUT_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Unknown,
    /// The replica was ready at this time.
    Ready(Instant),
    Failed,
}

#[derive(Debug)]
pub struct Replica {
    /// The URL, without a trailing slash.
    pub url: String,
    /// Whether the user has named the replica. Otherwise it was learned from another replica.
    pub is_given: bool,
    health: Mutex<Health>,
    /// Whether the last probe has found a reverse proxy at this address.
    pub(crate) needs_passthrough: AtomicBool,
    /// The bytes that connections have received from the replica. While this count grows, the replica is known not to
    /// hang.
    pub(crate) received: AtomicU64,
    /// The progress of large responses from the replica. Its other responses wait behind them.
    pub(crate) downloads: LastProgress,
    /// The last measured round trip, or zero.
    round_trip: Mutex<Duration>,
    /// Many client connections may use the replica. The one that holds this lock probes its health for all of them.
    pub(super) prober: tokio::sync::Mutex<()>,
    /// Notifies the other connections when the connection that probes has concluded that the replica has failed.
    pub(super) lost: Notify,
}

impl Replica {
    pub(super) fn new(url: String, is_given: bool) -> Self {
        let health = Mutex::new(Health::Unknown);
        let prober = tokio::sync::Mutex::new(());
        Self {
            url,
            is_given,
            health,
            needs_passthrough: AtomicBool::new(false),
            received: AtomicU64::new(0),
            downloads: LastProgress::default(),
            round_trip: Mutex::default(),
            prober,
            lost: Notify::new(),
        }
    }

    pub(crate) async fn connect(&self) -> io::Result<TcpStream> {
        let url = Url::parse(&self.url).map_err(io::Error::other)?;
        PROXY.connect(&url).await
    }

    /// Returns the time limit for connecting and one small request: `usual`, or more if the link is known to need it.
    pub(crate) fn scale_timeout(&self, usual: Duration) -> Duration {
        let round_trip = *self.round_trip.lock().unwrap_or_else(PoisonError::into_inner);
        (round_trip * EXCHANGE_ROUND_TRIPS).min(EXCHANGE_TIMEOUT_MAX).max(usual)
    }

    pub(super) fn record_round_trip(&self, round_trip: Duration) {
        *self.round_trip.lock().unwrap_or_else(PoisonError::into_inner) = round_trip;
    }

    /// Measures the round trip by the TCP handshake. Only a slow link gets a longer time limit from this: a dead host
    /// does not answer, and the kernel answers at once for a process that hangs.
    pub(super) async fn measure_round_trip(&self) {
        let start = Instant::now();
        let is_connected = matches!(timeout(EXCHANGE_TIMEOUT_MAX, self.connect()).await, Ok(Ok(_)));
        self.record_round_trip(if is_connected { start.elapsed() } else { Duration::ZERO });
    }

    pub(super) fn health(&self) -> Health {
        *self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replace_health(&self, health: Health) -> Health {
        std::mem::replace(&mut self.health.lock().unwrap_or_else(PoisonError::into_inner), health)
    }

    pub(super) fn mark_ready(&self) {
        if self.replace_health(Health::Ready(Instant::now())) == Health::Failed {
            info!(replica = %self.url, "the replica is ready again");
        }
    }

    /// Records a failure. The replica is tried last from now on, and is probed before it is used again.
    pub fn mark_failed(&self, reason: &str) {
        if self.replace_health(Health::Failed) != Health::Failed {
            warn!(replica = %self.url, reason, "the replica is unavailable");
        }
    }

    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_secs(5);

    #[test]
    fn only_long_round_trips_lengthen_a_limit() {
        let replica = Replica::new(String::new(), true);
        for (round_trip_ms, limit_secs) in [(0, 5), (2_000, 10), (60_000, 20), (300, 5)] {
            replica.record_round_trip(Duration::from_millis(round_trip_ms));
            assert_eq!(replica.scale_timeout(USUAL), Duration::from_secs(limit_secs), "{round_trip_ms} ms");
        }
    }

    #[tokio::test]
    async fn a_dead_replica_loses_its_longer_limit() {
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let replica = Replica::new(format!("https://{}", not_listening.local_addr().unwrap()), true);
        replica.record_round_trip(USUAL);

        replica.measure_round_trip().await;
        assert_eq!(replica.scale_timeout(USUAL), USUAL);
    }
}
