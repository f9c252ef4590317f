//! [`Gate`]: runs every request of the Kubernetes API and the Quilt API under an *allowance*, which is a limit on the
//! request's memory and CPU time.
//!
//! A *pool* is a resource that tenants share, such as memory or threads. A *claim* is an amount taken from a pool, and
//! its *holder* is the tenant or other party that it counts against. A *worker* is a thread for long work, as opposed
//! to the threads that serve connections.
//!
//! A request begins as anonymous, with a small allowance. Once its sender is known, [`identify`] counts it against the
//! pools of its tenant, and gives it the usual, larger allowance. So a route that forgets to call `identify` only
//! leaves its requests with the small allowance.
//!
//! Read `meter` for what is measured, `drive` and `turn` for where work runs, and `response` for the accounting of
//! responses that outlast their request. Decision 80 in `docs/decisions/` gives the reasons.

mod counters;
mod drive;
mod load;
mod meter;
mod metrics;
mod place;
pub(crate) mod pools;
mod response;
#[cfg(test)]
mod tests;
mod turn;
mod unread;

use std::future::poll_fn;
use std::num::NonZero;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use axum::body::Body;
use futures::future::BoxFuture;
use http::{Extensions, Response};
use parking_lot::{Mutex, MutexGuard};
use quilt_shares::allowance::{self, Exceeded};
use quilt_shares::{Claim, Full, Holder, Pool, PoolSpec, Pools, Size};
use quilt_values::status::{Reason, Status};
use tokio::runtime::Handle;

pub use self::counters::ThreadMemory;
use self::load::Load;
use self::meter::{Allowance, Bounds, Effect};
pub use self::metrics::list_alarms;
pub(crate) use self::metrics::register_metrics;
pub use self::place::{Parsers, Place};
use self::pools::{MEMORY, PAUSED, QUICK_WORKERS, REQUESTS, RESPONSES, WATCH_STATE, WORKERS};
pub(crate) use self::response::LARGE_RESPONSE_BYTES;
use self::response::Output;
pub use self::unread::Disconnect;
use self::unread::UnreadChunks;
use crate::http::connection::{ClientConnection, ReceivedAt};
use crate::http::problem::{Abandon, Problem};

/// The sizes in the module `pools` are given for a replica with this much memory, and are scaled for other replicas.
const USUAL_MEMORY_MIB: usize = 2 << 10;
/// The longest that a stream pauses for room. It must not pause for ever, because while it is paused it notices neither
/// its timeout nor the revocation of its credential.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a stop waits for the workers.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Watches leave this much of the pool of open requests free, so that they cannot keep out Leases.
const SPARE_REQUESTS: usize = 128;
const CHECK_TENANT_EVERY: Duration = Duration::from_secs(1);
/// The largest body of a request with a small allowance.
const SMALL_BODY_BYTES: usize = 256 << 10;
/// Larger headers count against the pool that limits the memory of request bodies.
pub(crate) const SMALL_HEADER_BYTES: usize = 16 << 10;

/// The facts about the process that the gate needs: its memory, and functions of its allocator.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// The memory of the host or the cgroup.
    pub memory_bytes: u64,
    /// The memory that the operator has given the replica.
    pub configured_memory_bytes: Option<u64>,
    pub thread_memory: ThreadMemory,
    /// Switches the current worker to an arena of the allocator in which it can reuse the memory that large requests
    /// have freed on any CPU.
    pub use_shared_arena: fn(),
    /// The most CPU time of one request.
    pub cpu_time_max: Duration,
}

impl Default for Resources {
    /// Returns resources without the counters of an allocator. Only memory that a request announces in advance is then
    /// charged.
    fn default() -> Self {
        Self {
            memory_bytes: (USUAL_MEMORY_MIB as u64) << 20,
            configured_memory_bytes: None,
            thread_memory: || 0,
            use_shared_arena: || (),
            cpu_time_max: Duration::from_secs(60),
        }
    }
}

pub struct Gate {
    resources: Resources,
    /// The runtime whose blocking threads are the workers. Without it, all work stays on the thread of its connection.
    threads: Option<Handle>,
    requests: Arc<Pool>,
    bodies: Arc<Pool>,
    memory: Arc<Pool>,
    responses: Arc<Pool>,
    watch_state: Arc<Pool>,
    workers: Arc<Pool>,
    quick_workers: Arc<Pool>,
    paused: Arc<Pool>,
    load: Mutex<Load>,
    unread: Arc<Mutex<UnreadChunks>>,
    is_stopped: AtomicBool,
}

/// The claims and connection handles that a request keeps until its response is sent.
#[derive(Default)]
struct Entry {
    /// The request's claim in the pool of open requests, once its sender is known.
    open: Option<Claim>,
    arrived_at: Option<tokio::time::Instant>,
    header_bytes: usize,
    /// The claim for a large header in the pool of bodies.
    header: Option<Claim>,
    /// The claim for the memory that a [`Lasting`] response keeps.
    memory: Option<Claim>,
    /// The room that [`take_room`] has taken for the response.
    room: Option<Claim>,
    connection: Option<ClientConnection>,
    disconnect: Option<Disconnect>,
}

impl Entry {
    /// Counts a large header against `holder`. This is called only when the sender is known or the request has to wait.
    /// Counting every header on arrival would let anonymous clients cause the refusal of other clients.
    fn count_header(&mut self, gate: &Gate, holder: &Holder) -> Result<(), Full> {
        if self.header_bytes > SMALL_HEADER_BYTES && self.header.as_ref().map(Claim::holder) != Some(holder) {
            self.header = Some(gate.bodies.try_take(holder, self.header_bytes)?);
        }
        Ok(())
    }
}

/// Marks a response, such as a watch, that keeps the memory of its request allocated until it ends, even if its client
/// reads promptly.
#[derive(Clone, Copy)]
pub(crate) struct Lasting;

/// Marks a response whose stream calls [`wait_for_room`] itself, because it must not be paused while it occupies a
/// seat, which is one of its tenant's slots for concurrent requests. The mark holds for as long as its pointer is alive.
#[derive(Clone)]
pub(crate) struct PausesItself(pub(crate) Weak<()>);

/// A request that the gate has received, and whose work has not begun yet.
pub(crate) struct Arrival(Arc<Allowance>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenantState {
    Active,
    /// Of the tenant's credentials, only those of its nodes are still accepted. The Pods on these nodes go on running,
    /// but the nodes' requests keep the small allowance.
    Disabled,
}

impl Gate {
    pub(crate) fn new(pools: &Pools, bodies: Arc<Pool>, threads: Option<Handle>, resources: Resources) -> Arc<Self> {
        let open = |spec: PoolSpec, size: Size| pools.open(PoolSpec { size, ..spec });
        let to_mib = |bytes: u64| usize::try_from(bytes >> 20).unwrap_or(USUAL_MEMORY_MIB);

        // A large host is often shared with other programs, so requests get more of it only if the operator says so.
        let host_mib = to_mib(resources.memory_bytes);
        let own_mib = resources.configured_memory_bytes.map_or_else(|| host_mib.min(USUAL_MEMORY_MIB), to_mib);
        let scale = |size: Size| size.scale(own_mib.max(USUAL_MEMORY_MIB / 2), USUAL_MEMORY_MIB);

        // Limit the workers that one tenant can use to half of the cores. The other half is left to the threads that
        // serve connections.
        let common = std::thread::available_parallelism().map_or(1, NonZero::get).div_ceil(2) - 1;
        let workers = Size { total: WORKERS.size.total + common, common, ..WORKERS.size };

        Arc::new(Self {
            resources,
            threads,
            requests: open(REQUESTS, REQUESTS.size.scale(host_mib.max(USUAL_MEMORY_MIB), USUAL_MEMORY_MIB)),
            bodies,
            // This pool needs headroom, which means that it keeps a part unused while several tenants hold much of it.
            // The reason is that some memory is not covered by claims: the controllers of each tenant load its large
            // objects on their own threads, and a request can exceed its claim until its next check.
            memory: pools.open_with_headroom(PoolSpec { size: scale(MEMORY.size), ..MEMORY }),
            responses: open(RESPONSES, scale(RESPONSES.size)),
            workers: open(WORKERS, workers),
            quick_workers: open(QUICK_WORKERS, workers),
            watch_state: pools.open(WATCH_STATE),
            paused: pools.open(PAUSED),
            load: Mutex::default(),
            unread: Arc::default(),
            is_stopped: AtomicBool::new(false),
        })
    }

    #[cfg(test)]
    pub(crate) fn for_test(threads: Option<Handle>) -> Arc<Self> {
        Self::new(&Pools::default(), Pool::new(crate::http::request_body::BODIES), threads, Resources::default())
    }

    /// Takes in a request as anonymous, with the small allowance.
    pub(crate) fn receive(self: &Arc<Self>, header_bytes: usize, extensions: &Extensions) -> Arrival {
        let allowance = Allowance::new(self, &Holder::anonymous(), Bounds::Small);
        allowance.usage.lock().entry = Entry {
            arrived_at: Some(ReceivedAt::find(extensions)),
            header_bytes,
            connection: extensions.get().cloned(),
            disconnect: extensions.get().cloned(),
            ..Entry::default()
        };
        Arrival(allowance)
    }

    /// Starts a task that serves several requests of `holder`. It shares the workers with other work like a request,
    /// but is never refused.
    pub(crate) fn spawn(self: &Arc<Self>, holder: &Holder, work: BoxFuture<'static, ()>) {
        let allowance = Allowance::new(self, holder, Bounds::None);
        allowance.usage.lock().is_long_lived = true;
        tokio::spawn(async move { drive::drive(&allowance, work).await });
    }

    /// Ends the work on the workers. That work must not outlive the runtime to which its timers belong.
    pub async fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);

        let until = Instant::now() + STOP_TIMEOUT;
        let threads = [&self.workers, &self.quick_workers, &self.paused];
        while threads.iter().any(|pool| pool.measure().used > 0) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Whether so little memory is in use that a request may keep optional data in memory to save time.
    pub(crate) fn has_spare_memory(&self) -> bool {
        self.memory.measure().used + self.responses.measure().used < self.memory.spec().size.share
    }

    /// Whether a tenant other than `tenant` has recently used this replica.
    pub(crate) fn is_shared(&self, tenant: &Holder) -> bool {
        self.load.lock().is_shared(tenant.name(), Instant::now())
    }

    fn is_heavy(&self, holder: &Holder) -> bool {
        holder.is_tenant() && self.load.lock().is_heavy(holder.name(), Instant::now())
    }

    fn close_stalled_connections(&self) {
        self.unread.lock().close_stalled(&self.responses, Instant::now());
    }
}

impl Arrival {
    /// Runs `work`, which is the whole handling of the request, under the request's allowance.
    ///
    /// # Errors
    /// The request has exceeded its allowance, or its tenant was disabled. Any response of `work` is then dropped.
    pub(crate) async fn serve(
        self,
        work: BoxFuture<'static, Response<Body>>,
        is_disabled: impl Fn(&str) -> bool,
    ) -> Result<Response<Body>, Problem> {
        let Self(allowance) = self;
        let response = tokio::select! {
            biased;
            refusal = notice_disabling(&allowance, is_disabled) => return Err(refusal),
            response = drive::drive(&allowance, work) => response,
        };

        let is_abandoned = response.as_ref().is_some_and(|response| response.extensions().get::<Abandon>().is_some());
        if is_abandoned || allowance.is_abandoned() {
            return Err(Problem::unknown_outcome());
        }

        if let Some(refusal) = allowance.describe_refusal() {
            return Err(refusal);
        }

        let response = response.ok_or_else(Problem::unknown_outcome)?;
        Ok(response::count(&allowance, response)?)
    }
}

/// Completes with a refusal if the request's tenant is disabled while the request runs, unless the request has already
/// begun a write. The future has no timer, and checks only when the request wakes up. That is enough, because a request
/// that makes no progress ends by itself.
fn notice_disabling(allowance: &Allowance, is_disabled: impl Fn(&str) -> bool) -> impl Future<Output = Problem> {
    let mut checked = Instant::now();
    poll_fn(move |_| {
        if checked.elapsed() < CHECK_TENANT_EVERY {
            return Poll::Pending;
        }
        checked = Instant::now();

        if !allowance.stop_if(&is_disabled) {
            return Poll::Pending;
        }
        // The code is 403, because a node's agent from quiltd 0.4.0 would take a 401 to mean that its node was removed.
        Poll::Ready(Status::new(Reason::Forbidden, "the tenant was disabled while the request was served").into())
    })
}

/// Counts the current request against `holder` from now on. Only the first call of a request has an effect.
///
/// # Errors
/// The holder has too many open requests or connections.
pub async fn identify(holder: &Holder, state: TenantState) -> Result<(), Full> {
    let Some(allowance) = Allowance::current() else { return Ok(()) };
    let gate = &allowance.gate;

    {
        let mut usage = allowance.usage.lock();
        if usage.entry.open.is_some() {
            return Ok(());
        }
        if let Some(ClientConnection(count_connection)) = &usage.entry.connection {
            count_connection(holder)?;
        }
        usage.entry.open = Some(gate.requests.try_take(holder, 1)?);
        usage.entry.count_header(gate, holder)?;

        usage.memory = gate.memory.begin_claim(holder);
        if state == TenantState::Active {
            usage.bounds = Bounds::Usual;
        }
    }

    if holder.is_tenant() {
        gate.load.lock().note_request(holder.name(), Instant::now());
    }
    drive::move_if_needed(&allowance).await;
    Ok(())
}

/// Returns the holder that the current work counts against. Outside of a request, that is the control plane itself.
pub fn holder() -> Holder {
    allowance::holder().unwrap_or_else(Holder::operators)
}

/// Returns when the current request was read from its connection. Outside of a request, that is now.
pub(crate) fn find_arrival() -> tokio::time::Instant {
    let arrived_at = Allowance::current().and_then(|allowance| allowance.usage.lock().entry.arrived_at);
    arrived_at.unwrap_or_else(tokio::time::Instant::now)
}

/// Marks the current request as one that waits for changes for minutes. Its counts of memory and CPU time are then
/// reset after each wait.
pub fn mark_long_lived() {
    if let Some(allowance) = Allowance::current() {
        allowance.usage.lock().is_long_lived = true;
    }
}

/// Notes that the current request may take effect without a transaction of its own, for example because it is forwarded
/// to another server.
///
/// If the request exceeds its allowance later, the error then does not tell the client that nothing has happened.
pub fn note_effect() {
    if let Some(allowance) = Allowance::current() {
        allowance.usage.lock().effect = Effect::Applied;
    }
}

/// Runs a future without charging it to the current request. This is the asynchronous form of [`allowance::exempt`].
pub async fn exempt<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|context| allowance::exempt(|| work.as_mut().poll(context))).await
}

/// Waits for a lock that work inside `exempt` may hold for long. The request's allowance is checked repeatedly during
/// the wait, so that the gate notices the delay and moves the other requests of this thread to another thread.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> Result<MutexGuard<'_, T>, Exceeded> {
    loop {
        match mutex.try_lock_for(Duration::from_millis(5)) {
            Some(guard) => return Ok(guard),
            None => allowance::charge()?,
        }
    }
}

/// Returns the largest body that the current request may have, on a route that accepts `bytes_max`.
pub(crate) fn limit_body(bytes_max: usize) -> usize {
    let is_small = Allowance::current().is_some_and(|allowance| allowance.usage.lock().bounds == Bounds::Small);
    if is_small { bytes_max.min(SMALL_BODY_BYTES) } else { bytes_max }
}

/// Whether the tenant of the current request has *room*: so few bytes of its responses wait for their clients to read
/// them that the request may produce more.
pub(crate) fn has_room() -> bool {
    Allowance::current().is_none_or(|allowance| response::has_room(&allowance))
}

/// Waits until the tenant of the current request has room for more unread responses. A write waits before it is
/// applied, because its response cannot be refused afterwards.
///
/// Another request can take the room first, so the caller may have to wait again.
pub(crate) async fn wait_for_room(until: tokio::time::Instant) -> Result<Option<Claim>, Full> {
    match Allowance::current() {
        Some(allowance) => Box::pin(response::wait_for_room(allowance, until)).await.map(Some),
        None => Ok(None),
    }
}

/// Waits until the current request has room to begin a streamed response. Without it, the response would pause after
/// its status, where its client could still have been told to come back.
pub(crate) async fn wait_to_begin_stream(until: tokio::time::Instant) -> Result<(), Full> {
    let Some(allowance) = Allowance::current() else { return Ok(()) };
    allowance.usage.lock().output = Output::NewStream;
    if response::has_room(&allowance) { Ok(()) } else { wait_for_room(until).await.map(drop) }
}

/// Waits for the room for a response of about `bytes`, which is above [`LARGE_RESPONSE_BYTES`]. The current request
/// keeps that room for its response.
pub(crate) async fn take_room(bytes: usize, until: tokio::time::Instant) -> Result<(), Full> {
    match Allowance::current() {
        Some(allowance) => response::take_room(allowance, bytes, until).await,
        None => Ok(()),
    }
}

/// Takes room for `bytes` that the response to the current request can do without. Returns `None` if its tenant has
/// used half of its room, so that such claims never keep a stream from going on.
pub(crate) fn take_spare_room(bytes: usize) -> Option<Claim> {
    let allowance = Allowance::current()?;
    let pool = &allowance.gate.responses;
    let holder = holder();

    let has_spare_room =
        pool.held_by(&holder) < pool.spec().size.share / 2 || pool.has_room(&holder, pool.spec().size.most() / 2);
    if has_spare_room { pool.take_if_free(&holder, bytes) } else { None }
}

/// Refuses the current request, which would stay open for long, if its tenant can open only few further requests.
pub(crate) fn check_spare_requests() -> Result<(), Full> {
    let Some(allowance) = Allowance::current() else { return Ok(()) };
    let pool = &allowance.gate.requests;
    let holder = holder();
    if pool.has_room(&holder, SPARE_REQUESTS) { Ok(()) } else { Err(pool.refuse(&holder)) }
}

/// Counts the unread bytes of a response against the tenant of the current request. This is for a response that is sent
/// on an upgraded connection, such as a WebSocket, and not as the HTTP body.
pub(crate) fn count_response(response: Response<Body>) -> Result<Response<Body>, Full> {
    match Allowance::current() {
        Some(allowance) => response::count(&allowance, response),
        None => Ok(response),
    }
}
