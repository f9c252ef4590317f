//! [`Replica`]: one address of the control plane, and what a client knows about its health.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;
use tracing::{info, warn};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Unknown,
    /// As of this time.
    Ready(Instant),
    Failed,
}

#[derive(Debug)]
pub struct Replica {
    /// Without a slash at its end.
    pub url: String,
    /// Whether the user has named it. Otherwise it was learned.
    pub is_given: bool,
    health: Mutex<Health>,
    /// Bytes that connections have received. As long as there are more, the replica does not hang.
    pub(crate) received: AtomicU64,
    /// Held by the one connection that probes for all.
    pub(super) prober: tokio::sync::Mutex<()>,
    /// Tells the others when it gives the replica up.
    pub(super) lost: Notify,
}

impl Replica {
    pub(super) fn new(url: String, is_given: bool) -> Self {
        let (health, prober) = (Mutex::new(Health::Unknown), tokio::sync::Mutex::new(()));
        Self { url, is_given, health, received: AtomicU64::new(0), prober, lost: Notify::new() }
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

    /// It is tried last from now on, and probed before it is used again.
    pub fn mark_failed(&self, reason: &str) {
        if self.replace_health(Health::Failed) != Health::Failed {
            warn!(replica = %self.url, reason, "the replica is unavailable");
        }
    }

    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}
