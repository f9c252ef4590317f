//! [`IdleConnections`]: a pool of HTTP connections that are kept for a short time, for the next request to the same
//! server.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Tls;
use super::connect::Sender;

/// How long a connection is kept. It is short, because nothing notices that the node of an idle connection is gone.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The most idle connections into one cluster. A Quilt agent, which runs a node in place of a kubelet and relays
/// connections to its Pods, accepts 256 connections from all replicas together.
const PER_CLUSTER_MAX: usize = 16;
const TOTAL_MAX: usize = 256;

/// Identifies a server. Two requests may use the same connection if their keys are equal.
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

/// The idle connections, the oldest first, each with the time at which it is closed.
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
        let same_cluster = || all.iter().enumerate().filter(|(_, (own, ..))| own.cluster == key.cluster);
        if same_cluster().count() >= PER_CLUSTER_MAX || all.len() >= TOTAL_MAX {
            let oldest = same_cluster().next().map_or(0, |(at, _)| at);
            all.remove(oldest);
        }

        all.push((key, sender, until));
    }
}
