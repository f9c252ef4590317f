//! [`Connections`]: limits the number of client connections, independently of their protocol.
//!
//! A replica without free file descriptors cannot write its data, so connections have to stay below the limit of open
//! files. At the limit of connections, the one that has been idle the longest is closed for a new one, as nginx does
//! with keep-alive connections. This costs its client at most a new handshake, and clients that open connections
//! without using them cannot lock out others.
//!
//! A connection is safe from being closed only while it has a *claim* on the *pool* [`CONNECTIONS`], a budget of busy
//! connections. Each claim counts against a *holder*, such as a tenant, and each holder may use only a part of the
//! pool. So a connection that carries only anonymous or refused requests counts as idle, and no tenant can fill the
//! limit. The pool's *reserve* is a part that is kept for operators and for the heartbeats of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_kube_api::ClientConnection;
use quilt_kube_api::gate::Disconnect;
use quilt_shares::{Claim, Full, Holder, Pool, PoolSpec, Pools, Size, Unit};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

pub(crate) const CONNECTIONS: PoolSpec = PoolSpec {
    name: "connections",
    holds: "connections with a request in progress; all parts scale with the limit of open connections",
    unit: Unit::Count,
    size: Size { total: CONNECTIONS_MAX, share: 384, common: 16_000, reserve: 1_024 },
    beyond: "429",
};

/// The pool for large headers that are being received, each of which may take a few megabytes.
pub(crate) const LARGE_HEADERS: PoolSpec = PoolSpec {
    name: "large_headers",
    holds: "headers above 4 KiB that are being received; their tenant is not known yet, so each address has a share",
    unit: Unit::Count,
    size: Size { total: 48, share: 1, common: 31, reserve: 0 },
    beyond: "further ones wait",
};

/// Open files that are not client connections: up to 256 table files and the logs of the database, and connections to
/// peers and agents.
const OTHER_FILES: usize = 512;
/// Limits the memory for connections if the limit of open files is high.
const CONNECTIONS_MAX: usize = 20_480;
/// A replica with much memory may exceed [`CONNECTIONS_MAX`], with one connection for every this many bytes.
const MEMORY_BYTES_EACH: u64 = 200 << 10;
/// The limit of connections that have not sent a request yet. Each takes up to 40 KiB.
const UNUSED_MAX: usize = 4_096;
/// This many connections are served even if the limit of open files is very low.
const CONNECTIONS_MIN: usize = 64;
/// How long a new connection waits for an idle one to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionLimits {
    pub(crate) connections: usize,
    /// The limit of connections that have not sent a request yet.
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
    busy: Arc<Pool>,
    large_headers: Arc<Pool>,
    idle: Mutex<IdleConnections>,
}

#[derive(Default)]
struct IdleConnections {
    /// The last key that was given out. Keys increase, so the smallest belongs to the connection that has been idle the
    /// longest.
    next: u64,
    /// The signal that closes each idle connection, by its key.
    closers: BTreeMap<u64, Arc<Notify>>,
    /// The keys of the connections that have not sent a request yet.
    unused: BTreeSet<u64>,
    /// Whether it was logged that the limit is reached.
    limit_logged: bool,
}

impl IdleConnections {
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
    pub(crate) fn new(limits: ConnectionLimits, pools: &Pools) -> Arc<Self> {
        let mut size = CONNECTIONS.size.scale(limits.connections, CONNECTIONS_MAX);
        // Round the reserve down to an even number. It is split evenly between operators and heartbeats, so an odd unit
        // could never be used.
        size.reserve -= size.reserve % 2;

        let permits = Arc::new(Semaphore::new(limits.connections));
        Arc::new(Self {
            limits,
            permits,
            busy: pools.open(PoolSpec { size, ..CONNECTIONS }),
            large_headers: pools.open(LARGE_HEADERS),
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

        Some(self.create(Arc::new(permit)))
    }

    fn create(self: &Arc<Self>, permit: Arc<OwnedSemaphorePermit>) -> Connection {
        let connection = Connection {
            all: Arc::clone(self),
            closer: Arc::default(),
            written_bytes: Arc::default(),
            activity: Mutex::new(Activity {
                requests: 0,
                served: 0,
                since: Instant::now(),
                idle: None,
                claims: Vec::new(),
            }),
            permit,
        };
        connection.set_idle(&mut connection.activity.lock());
        connection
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
    /// Other connections need its slot, or the memory of its responses.
    Replaced,
    Shutdown,
}

pub(crate) struct Connection {
    all: Arc<Connections>,
    closer: Arc<Notify>,
    written_bytes: Arc<AtomicU64>,
    activity: Mutex<Activity>,
    permit: Arc<OwnedSemaphorePermit>,
}

struct Activity {
    /// Requests being served.
    requests: usize,
    /// Requests since the connection was opened.
    served: u64,
    /// When the connection last began to count as idle.
    since: Instant,
    /// The connection's key in [`IdleConnections::closers`], while it counts as idle.
    idle: Option<u64>,
    /// One claim on the pool for each holder that has sent a request since the connection last had no requests.
    claims: Vec<Claim>,
}

impl Connection {
    /// Creates the connection that runs inside this one. It is limited like a new connection, but shares the slot, as it
    /// shares the socket.
    pub(crate) fn create_inner(&self) -> Self {
        self.all.create(Arc::clone(&self.permit))
    }

    /// Marks the connection as busy until the returned guard is dropped.
    pub(crate) fn request(self: &Arc<Self>) -> InRequest {
        let mut activity = self.activity.lock();
        activity.requests += 1;
        activity.served += 1;
        if activity.claims.is_empty() {
            // Move the connection to the end of the idle queue, so that it is not closed before its request is
            // authenticated.
            self.set_idle(&mut activity);
        }

        InRequest(Arc::clone(self))
    }

    /// Creates the request extension with which a handler counts this connection against the request's holder. The
    /// extension does not keep the connection open.
    pub(crate) fn create_extension(self: &Arc<Self>) -> ClientConnection {
        let connection = Arc::downgrade(self);
        ClientConnection(Arc::new(move |holder| connection.upgrade().map_or(Ok(()), |open| open.count_against(holder))))
    }

    /// Creates the handle with which the API closes the connection when its client has stopped reading.
    pub(crate) fn create_closer(&self) -> Disconnect {
        let closer = Arc::clone(&self.closer);
        Disconnect { close: Arc::new(move || closer.notify_one()), written_bytes: Arc::clone(&self.written_bytes) }
    }

    /// Notes that the client has taken `bytes`, which shows that it is still reading.
    pub(crate) fn count_written(&self, bytes: usize) {
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts the connection against `holder`, which protects it from being closed as idle.
    fn count_against(&self, holder: &Holder) -> Result<(), Full> {
        let mut activity = self.activity.lock();
        let is_anonymous = !holder.is_tenant() && !holder.has_reserve();
        // An existing claim of the same holder is enough, unless it was taken for a heartbeat and this request is not
        // one. A heartbeat's claim may be from the reserve, which other requests must not use.
        let covers = |known: &Holder| known.name() == holder.name() && (holder.has_reserve() || !known.has_reserve());
        if is_anonymous || activity.requests == 0 || activity.claims.iter().map(Claim::holder).any(covers) {
            return Ok(());
        }

        let claim = self.all.busy.try_take(holder, 1)?;
        activity.claims.retain(|known| known.holder().name() != holder.name());
        activity.claims.push(claim);
        self.clear_idle(&mut activity);
        Ok(())
    }

    fn clear_idle(&self, activity: &mut Activity) {
        if let Some(key) = activity.idle.take() {
            self.all.idle.lock().remove(key);
        }
    }

    fn set_idle(&self, activity: &mut Activity) {
        activity.since = Instant::now();
        activity.claims.clear();

        let mut idle = self.all.idle.lock();
        if let Some(key) = activity.idle {
            idle.remove(key);
        }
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

    pub(crate) fn large_headers(&self) -> Arc<Pool> {
        Arc::clone(&self.all.large_headers)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.count_requests() > 0
    }

    pub(crate) fn count_requests(&self) -> usize {
        self.activity.lock().requests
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
        self.clear_idle(&mut self.activity.lock());
    }
}

/// Held while a request is being served.
pub(crate) struct InRequest(Arc<Connection>);

impl InRequest {
    /// Lets the connection count as busy until it is closed. This is for a connection that has switched to another
    /// protocol, such as WebSocket.
    pub(crate) fn keep_busy(&self) {
        let mut activity = self.0.activity.lock();
        activity.requests += 1;
        self.0.clear_idle(&mut activity);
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
    use futures::FutureExt;

    use super::*;

    const LIMIT: usize = 640;

    fn create_connections() -> Arc<Connections> {
        Connections::new(ConnectionLimits::with_resources(OTHER_FILES + LIMIT, None), &Pools::default())
    }

    /// Opens a connection with a request that does not end, even if it is refused.
    async fn send_request(all: &Arc<Connections>, holder: &Holder) -> (InRequest, Result<(), Full>) {
        let connection = Arc::new(all.admit().await.expect("admitted"));
        (connection.request(), connection.create_extension().0(holder))
    }

    #[tokio::test]
    async fn tenants_with_endless_requests_keep_nobody_out() {
        let all = create_connections();
        let mut served = Vec::new();
        for tenant in ["a", "b", "c", "d"] {
            for _ in 0..LIMIT {
                match send_request(&all, &Holder::tenant(tenant)).await {
                    (request, Ok(())) => served.push(request),
                    (refused, Err(_)) => drop(tokio::spawn(async move { refused.0.must_close().await })),
                }
            }
        }
        assert_eq!(served.len(), 500 + 4 * 12, "the common part and four shares");
        assert_eq!(all.permits.available_permits(), 0);

        for holder in [Holder::tenant("quiet"), Holder::operators(), Holder::heartbeats_of("a")] {
            assert_eq!(send_request(&all, &holder).await.1, Ok(()), "{holder:?}");
        }
        assert!(served.iter().all(|request| request.0.closer.notified().now_or_never().is_none()));
    }

    #[tokio::test]
    async fn a_connection_counts_once_for_each_tenant_until_it_is_idle() {
        let all = create_connections();
        let (request, _) = send_request(&all, &Holder::heartbeats_of("a")).await;
        let connection = Arc::clone(&request.0);
        for holder in ["a", "b", "a"].map(Holder::tenant).iter().chain([&Holder::anonymous()]) {
            connection.count_against(holder).expect("there is room");
        }
        assert_eq!(all.busy.measure().holders, [("a".into(), 1), ("b".into(), 1)]);

        drop(request);
        assert_eq!(all.busy.measure().used, 0);
    }

    #[test]
    fn memory_raises_the_limit_of_connections_but_not_beyond_the_files() {
        let limit = |files, gib: u64| ConnectionLimits::with_resources(files, Some(gib << 30)).connections;
        assert_eq!([limit(1 << 20, 1), limit(1 << 20, 16), limit(20_000, 16)], [20_480, 83_886, 19_488]);
    }
}
