//! [`IdleConnections`]: connections that wait a short time for the next request to the same server.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Tls;
use super::connect::Sender;

/// Short, because nothing notices that the node of an idle connection is gone.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// An agent accepts 256 connections from all replicas together.
const OF_CLUSTER_MAX: usize = 16;
const OF_ALL_MAX: usize = 256;

/// What two requests have in common if they may use one connection.
#[derive(PartialEq, Eq)]
pub(super) struct Key {
    cluster: String,
    route: String,
    tls: Option<Tls>,
}

impl Key {
    pub(super) fn new(cluster: &str, route: String, tls: Option<&Tls>) -> Self {
        Self { cluster: cluster.to_owned(), route, tls: tls.cloned() }
    }
}

/// With the time at which each is closed, the oldest first.
#[derive(Default)]
pub(super) struct IdleConnections(Mutex<Vec<(Key, Sender, Instant)>>);

impl IdleConnections {
    pub(super) fn take(&self, key: Key) -> Option<(Key, Sender)> {
        let mut all = self.0.lock();
        let at = all.iter().rposition(|(own, sender, _)| *own == key && sender.is_ready())?;
        Some((key, all.remove(at).1))
    }

    /// Adds a connection once its response has been read.
    pub(super) fn keep(self: &Arc<Self>, key: Key, mut sender: Sender) {
        let this = Arc::clone(self);
        tokio::spawn(async move {
            if sender.ready().await.is_err() {
                return;
            }
            let until = Instant::now() + IDLE_TIME;
            this.insert(key, sender, until);
            tokio::time::sleep_until(until).await;
            this.0.lock().retain(|(.., own)| *own > until);
        });
    }

    fn insert(&self, key: Key, sender: Sender, until: Instant) {
        let mut all = self.0.lock();
        let of_cluster = || all.iter().enumerate().filter(|(_, (own, ..))| own.cluster == key.cluster);
        if of_cluster().count() >= OF_CLUSTER_MAX || all.len() >= OF_ALL_MAX {
            let oldest = of_cluster().next().map_or(0, |(at, _)| at);
            all.remove(oldest);
        }
        all.push((key, sender, until));
    }
}
