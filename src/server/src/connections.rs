//! [`Connections`]: limits the number of client connections, independently of their protocol.
//!
//! A replica without free file descriptors cannot write its data, so connections have to stay below the limit of open
//! files. At the limit of connections, the one that has been idle the longest is closed for a new one, as nginx does
//! with keep-alive connections. This costs its client at most a new handshake, and clients that open connections
//! without using them cannot lock out others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Open files that are not client connections: up to 256 tables and the logs of the store, peers, agents.
const OTHER_FILES: usize = 512;
/// Limits the memory for connections if the limit of open files is high.
const CONNECTIONS_MAX: usize = 16_384;
/// A replica with much memory serves more: one connection for each this many bytes.
const MEMORY_BYTES_EACH: u64 = 256 << 10;
/// Connections that have not sent a request yet. Each takes up to 40 KiB.
const UNUSED_MAX: usize = 4_096;
/// Served even if the limit of open files is very low.
const CONNECTIONS_MIN: usize = 64;
/// Large headers received at once. Each may take a few megabytes.
const LARGE_HEADERS: usize = 32;
/// How long a new connection waits for an idle one to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionLimits {
    pub(crate) connections: usize,
    /// Those of them that have not sent a request yet.
    pub(crate) unused: usize,
    /// Time for a TLS handshake.
    pub(crate) handshake: Duration,
    /// Time for the header of a request, and until the first request.
    pub(crate) header: Duration,
    /// Time between requests, the same as in kube-apiserver.
    pub(crate) idle: Duration,
}

impl ConnectionLimits {
    pub(crate) fn with_resources(open_files: usize, memory_bytes: Option<u64>) -> Self {
        let by_memory = memory_bytes.and_then(|bytes| usize::try_from(bytes / MEMORY_BYTES_EACH).ok());
        let most = by_memory.unwrap_or(0).max(CONNECTIONS_MAX);
        Self {
            connections: open_files.saturating_sub(OTHER_FILES).clamp(CONNECTIONS_MIN, most),
            unused: UNUSED_MAX,
            handshake: Duration::from_secs(10),
            header: Duration::from_secs(30),
            idle: Duration::from_secs(90),
        }
    }
}

/// The open connections of all listeners.
pub(crate) struct Connections {
    pub(crate) limits: ConnectionLimits,
    permits: Arc<Semaphore>,
    large_headers: Arc<Semaphore>,
    idle: Mutex<Idle>,
}

#[derive(Default)]
struct Idle {
    /// Increases, so that the first connection is the one that has been idle the longest.
    next: u64,
    /// Closes an idle connection.
    closers: BTreeMap<u64, Arc<Notify>>,
    /// The keys of those that have not sent a request yet.
    unused: BTreeSet<u64>,
    /// Whether it was logged that the limit is reached.
    limit_logged: bool,
}

impl Idle {
    fn remove(&mut self, key: u64) -> Option<Arc<Notify>> {
        self.unused.remove(&key);
        self.closers.remove(&key)
    }

    fn close(&mut self, key: u64) {
        if let Some(closer) = self.remove(key) {
            closer.notify_one();
        }
    }

    /// Closes the connection that has been idle the longest, if there is one.
    fn close_oldest(&mut self) -> Option<()> {
        let oldest = *self.closers.first_key_value()?.0;
        self.close(oldest);
        Some(())
    }

    /// Closes the oldest unused connection if there are more than `most`.
    fn limit_unused(&mut self, most: usize) {
        if self.unused.len() > most
            && let Some(&oldest) = self.unused.first()
        {
            self.close(oldest);
        }
    }
}

impl Connections {
    pub(crate) fn new(limits: ConnectionLimits) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(limits.connections));
        Arc::new(Self {
            limits,
            permits,
            large_headers: Arc::new(Semaphore::new(LARGE_HEADERS)),
            idle: Mutex::default(),
        })
    }

    /// Admits a new connection, unless the limit is reached and none is idle.
    pub(crate) async fn admit(self: &Arc<Self>) -> Option<Connection> {
        let permit = match Arc::clone(&self.permits).try_acquire_owned() {
            Ok(permit) => {
                self.log_limit(false);
                permit
            }
            Err(_) => {
                self.log_limit(true);
                self.idle.lock().close_oldest()?;
                let closed = Arc::clone(&self.permits).acquire_owned();
                tokio::time::timeout(CLOSE_TIMEOUT, closed).await.ok()?.ok()?
            }
        };
        let connection = Connection {
            all: Arc::clone(self),
            closer: Arc::default(),
            activity: Mutex::new(Activity { requests: 0, served: 0, since: Instant::now(), idle: None }),
            _permit: permit,
        };
        connection.set_idle(&mut connection.activity.lock());
        Some(connection)
    }

    /// Logs when the limit is reached, and when connections are below it again.
    fn log_limit(&self, reached: bool) {
        let limit = self.limits.connections;
        let mut idle = self.idle.lock();
        if reached && !idle.limit_logged {
            tracing::warn!(limit, "connection limit reached: closing idle connections to accept new ones");
            idle.limit_logged = true;
        } else if idle.limit_logged && self.permits.available_permits() > limit / 10 {
            tracing::info!(limit, "connections are below their limit again");
            idle.limit_logged = false;
        }
    }
}

/// Why the server closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    IdleTimeout,
    /// A new connection replaces it at the limit.
    Replaced,
    Shutdown,
}

pub(crate) struct Connection {
    all: Arc<Connections>,
    closer: Arc<Notify>,
    activity: Mutex<Activity>,
    _permit: OwnedSemaphorePermit,
}

struct Activity {
    /// Requests being served.
    requests: usize,
    /// Requests since the connection was opened.
    served: u64,
    /// When the last request ended.
    since: Instant,
    /// Key in [`Idle::closers`].
    idle: Option<u64>,
}

impl Connection {
    /// Marks the connection as busy until the returned guard is dropped.
    pub(crate) fn request(self: &Arc<Self>) -> InRequest {
        let mut activity = self.activity.lock();
        activity.requests += 1;
        activity.served += 1;
        if let Some(idle) = activity.idle.take() {
            self.all.idle.lock().remove(idle);
        }
        InRequest(Arc::clone(self))
    }

    fn set_idle(&self, activity: &mut Activity) {
        activity.since = Instant::now();
        let mut idle = self.all.idle.lock();
        idle.next += 1;
        let key = idle.next;
        idle.closers.insert(key, Arc::clone(&self.closer));
        activity.idle = Some(key);
        if activity.served == 0 {
            idle.unused.insert(key);
            idle.limit_unused(self.all.limits.unused);
        }
    }

    pub(crate) fn limits(&self) -> &ConnectionLimits {
        &self.all.limits
    }

    /// Number of completed requests; `None` while a request is being served.
    pub(crate) fn served(&self) -> Option<u64> {
        let activity = self.activity.lock();
        (activity.requests == 0).then_some(activity.served)
    }

    pub(crate) fn large_headers(&self) -> Arc<Semaphore> {
        Arc::clone(&self.all.large_headers)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.activity.lock().requests > 0
    }

    /// Completes when the connection has to be closed.
    pub(crate) async fn must_close(&self) -> CloseReason {
        tokio::select! {
            () = self.closer.notified() => CloseReason::Replaced,
            () = self.idle_timeout() => CloseReason::IdleTimeout,
        }
    }

    async fn idle_timeout(&self) {
        loop {
            let deadline = {
                let activity = self.activity.lock();
                let limits = &self.all.limits;
                let limit = if activity.served > 0 { limits.idle } else { limits.header };
                if activity.requests > 0 { Instant::now() + limit } else { activity.since + limit }
            };
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(idle) = self.activity.lock().idle.take() {
            self.all.idle.lock().remove(idle);
        }
    }
}

/// Held while a request is being served.
pub(crate) struct InRequest(Arc<Connection>);

impl InRequest {
    /// Lets the connection count as busy until it is closed: it has switched to another protocol.
    pub(crate) fn keep_busy(&self) {
        self.0.activity.lock().requests += 1;
    }
}

impl Drop for InRequest {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.requests -= 1;
        if activity.requests == 0 {
            self.0.set_idle(&mut activity);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_raises_the_limit_of_connections_but_not_beyond_the_files() {
        let limit = |files, gib: u64| ConnectionLimits::with_resources(files, Some(gib << 30)).connections;
        assert_eq!([limit(1 << 20, 1), limit(1 << 20, 16), limit(20_000, 16)], [16_384, 65_536, 19_488]);
    }
}
