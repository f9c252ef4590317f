//! Tests the *gate*, which limits the memory, CPU time, threads and unread responses of each tenant's requests. The
//! tests use stand-ins for routes and for the allocator. A *worker* is a thread for long work.

use std::cell::Cell;
use std::sync::mpsc;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use quilt_shares::allowance::Event;
use tokio::sync::oneshot;

use super::*;
use crate::http::request_body::BODIES;

const MIB: usize = 1 << 20;

thread_local! {
    /// Stands in for the counters of the allocator.
    static ALLOCATED: Cell<u64> = const { Cell::new(0) };
}

fn allocate(bytes: usize) {
    ALLOCATED.set(ALLOCATED.get() + bytes as u64);
}

fn open_gate_with(pools: &Pools, resources: Resources) -> Arc<Gate> {
    let resources = Resources { thread_memory: || ALLOCATED.get(), ..resources };
    Gate::new(pools, pools.open(BODIES), Some(Handle::current()), resources)
}

fn open_gate() -> Arc<Gate> {
    open_gate_with(&Pools::default(), Resources::default())
}

/// Serves a request of `tenant`. An empty name stands for a route that does not identify its sender.
fn serve<B: Into<Body>>(
    gate: &Arc<Gate>,
    tenant: &'static str,
    work: impl Future<Output = B> + Send + 'static,
) -> BoxFuture<'static, Result<Response<Body>, Problem>> {
    let work = async move {
        if !tenant.is_empty() {
            identify(&Holder::tenant(tenant), TenantState::Active).await.expect("room");
        }
        Response::new(work.await.into())
    };
    gate.receive(0, &Extensions::new()).serve(work.boxed(), |_| false).boxed()
}

fn code(served: Result<Response<Body>, Problem>) -> u16 {
    served.map_or_else(|problem| problem.code(), |response| response.status().as_u16())
}

/// Allocates and charges memory. It ignores a refusal, as a careless route would.
async fn use_memory(bytes: usize) {
    allocate(bytes);
    let _ignored = allowance::charge();
}

fn on_worker(gate: &Arc<Gate>, work: impl FnOnce() + Send + 'static) -> BoxFuture<'static, ()> {
    let place = Place::Apart { gate: Arc::clone(gate), holder: Holder::operators() };
    place.run(async move { work() }).map(drop).boxed()
}

/// Works without an `await` until it is refused.
fn spin() -> Exceeded {
    loop {
        if let Err(exceeded) = allowance::charge() {
            return exceeded;
        }
    }
}

#[tokio::test]
async fn a_refusal_replaces_the_response() {
    let gate = open_gate();

    assert_eq!(code(serve(&gate, "a", use_memory(700 * MIB)).await), 200);
    assert_eq!(code(serve(&gate, "a", use_memory(800 * MIB)).await), 413);
    assert_eq!(gate.memory.measure().used, 0);
}

#[tokio::test]
async fn a_route_that_identifies_nobody_gets_less() {
    assert_eq!(code(serve(&open_gate(), "", use_memory(33 * MIB)).await), 413);
}

#[tokio::test]
async fn a_route_that_charges_nothing_is_stopped_when_it_waits() {
    let work = async {
        allocate(800 * MIB);
        std::future::pending::<()>().await;
    };

    assert_eq!(code(serve(&open_gate(), "a", work).await), 413);
}

#[tokio::test]
async fn exempt_work_is_not_charged() {
    let work = async {
        exempt(use_memory(800 * MIB)).await;
        use_memory(1).await;
    };

    assert_eq!(code(serve(&open_gate(), "a", work).await), 200);
}

#[tokio::test]
async fn a_refusal_does_not_deny_a_write() {
    let work = async {
        allowance::note(Event::WriteApplied);
        use_memory(800 * MIB).await;
    };

    assert_eq!(code(serve(&open_gate(), "a", work).await), 504);
}

#[tokio::test]
async fn a_tenant_keeps_its_share_and_the_alarm_names_the_other() {
    let pools = Pools::default();
    let gate = open_gate_with(&pools, Resources::default());
    let mut rude = serve(&gate, "rude", use_memory(736 * MIB).then(|()| std::future::pending::<()>()));
    assert!((&mut rude).now_or_never().is_none());

    assert_eq!(code(serve(&gate, "quiet", use_memory(32 * MIB)).await), 200);
    assert_eq!(code(serve(&gate, "quiet", use_memory(64 * MIB)).await), 429);

    let alarm = "the pool 'memory' is full: tenant rude held 735 MiB of it, and a share is 32 MiB";
    assert_eq!(list_alarms(&pools, Instant::now()), [alarm]);
    assert!(list_alarms(&pools, Instant::now() + Duration::from_secs(60)).is_empty());
}

#[tokio::test]
async fn endless_work_is_refused() {
    let gate = open_gate_with(&Pools::default(), Resources { cpu_time_max: Duration::ZERO, ..Resources::default() });

    let refusal = serve(&gate, "a", async { _ = spin() }).await.expect_err("refused");

    assert!(refusal.to_string().contains("of CPU time"), "{refusal}");
}

/// Endless work that occupies all workers of its tenant still lets another request of the tenant run, and stops when
/// its client leaves.
#[tokio::test]
async fn long_work_yields_and_stops_when_its_client_leaves() {
    let gate = open_gate();
    let _others = gate.workers.take(&Holder::tenant("a"), gate.workers.spec().size.common).await;
    let (begin, begun) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    let work = on_worker(&gate, move || {
        begin.send(()).expect("awaited");
        end.send(spin()).expect("awaited");
    });
    let long = tokio::spawn(serve(&gate, "a", work));
    begun.await.expect("begun");

    assert_eq!(code(serve(&gate, "a", on_worker(&gate, || ())).await), 200);

    long.abort();
    assert_eq!(ended.await, Ok(Exceeded::ClientLeft));
}

#[tokio::test]
async fn work_that_never_yields_delays_no_other_tenant() {
    let gate = open_gate();
    let mut releases = Vec::new();
    for _ in 0..200 {
        let (release, released) = mpsc::channel::<()>();
        releases.push(release);
        tokio::spawn(serve(&gate, "rude", on_worker(&gate, move || _ = released.recv())));
    }
    while !gate.workers.is_awaited() {
        tokio::task::yield_now().await;
    }

    assert_eq!(code(serve(&gate, "quiet", on_worker(&gate, || ())).await), 200);
}

/// A route does endless work without asking for a worker, on a runtime with one thread. Other tasks must still run.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unexpected_long_work_frees_the_serving_thread() {
    let gate = open_gate();
    let (begin, begun) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    tokio::spawn(serve(&gate, "rude", async move {
        begin.send(()).expect("awaited");
        end.send(spin()).expect("awaited");
    }));
    begun.await.expect("begun");

    tokio::spawn(async move { gate.stop().await }).await.expect("another task runs");

    assert_eq!(ended.await, Ok(Exceeded::ClientLeft));
}

#[tokio::test]
async fn unread_responses_stop_only_their_tenant() {
    let gate = open_gate();
    let pages = futures::stream::repeat_with(|| Ok::<_, Problem>(vec![0; MIB]));
    let list = serve(&gate, "rude", async { Body::from_stream(pages) }).await.expect("served");
    let mut chunks = list.into_body().into_data_stream();

    let mut unread = Vec::from_iter(std::iter::from_fn(|| chunks.next().now_or_never()).take(1_000));
    assert_eq!(unread.len() * MIB, RESPONSES.size.most() - 3 * MIB);
    for (tenant, bytes, expected) in [("rude", MIB, 200), ("rude", 8 * MIB, 429), ("quiet", 8 * MIB, 200)] {
        assert_eq!(
            code(serve(&gate, tenant, std::future::ready(vec![0_u8; bytes])).await),
            expected,
            "{tenant} {bytes}"
        );
    }

    unread.pop();
    assert!(chunks.next().await.is_some());
}

/// Clients come one after the other, and take their response from the gate without reading it.
#[tokio::test]
async fn unread_responses_stay_within_their_pool_for_every_holder() {
    const BYTES: usize = 200 << 10;
    let zeros = Bytes::from(vec![0; BYTES + 2_000]);
    let holders = [Holder::operators(), Holder::heartbeats_of("a"), Holder::tenant("a"), Holder::anonymous()];

    for (holder, is_stream) in holders.iter().flat_map(|holder| [(holder, false), (holder, true)]) {
        let gate = open_gate();
        let mut unread = Vec::new();
        for start in 0..2_000 {
            // Each chunk has an address of its own, since equal chunks count once.
            let chunk = zeros.slice(start..start + BYTES);
            let holder = holder.clone();
            let work = async move {
                identify(&holder, TenantState::Active).await.expect("room");
                let chunks = futures::stream::iter([Ok::<_, Problem>(chunk.clone())]);
                if is_stream { Body::from_stream(chunks) } else { Body::from(chunk) }
            };
            let Ok(response) = serve(&gate, "", work).await else { break };
            unread.push(response.into_body().into_data_stream().next().now_or_never());
        }

        let used = gate.responses.measure().used;
        assert!(used > RESPONSES.size.share / 2, "{holder:?} has only {used}");
        assert!(used <= RESPONSES.size.most() + RESPONSES.size.reserve / 2, "{holder:?} has {used}");
    }
}

#[tokio::test]
async fn a_large_response_waits_for_its_room_and_lets_smaller_ones_pass() {
    let gate = open_gate();
    let mut unread = gate.responses.try_take(&Holder::tenant("a"), RESPONSES.size.most() - MIB).expect("room");
    let mut large = serve(&gate, "a", async {
        assert!(take_spare_room(1).is_none());
        take_room(MIB / 2, tokio::time::Instant::now() + PAUSE_MAX).await.expect("room");
        vec![0_u8; MIB / 2]
    });
    assert!((&mut large).now_or_never().is_none());
    assert_eq!(code(serve(&gate, "a", async { vec![0_u8; MIB / 32] }).await), 200);

    unread.shrink_to(unread.amount() - MIB / 2);

    let _response = large.await.expect("served");
    assert_eq!(gate.responses.measure().used, unread.amount() + MIB / 2);
}

#[tokio::test]
async fn watches_leave_some_open_requests_to_others() {
    let gate = open_gate();
    let _open = gate.requests.try_take(&Holder::tenant("a"), REQUESTS.size.most() - SPARE_REQUESTS).expect("room");

    assert_eq!(code(serve(&gate, "a", async { assert!(check_spare_requests().is_err()) }).await), 200);
    assert_eq!(code(serve(&gate, "b", async { assert!(check_spare_requests().is_ok()) }).await), 200);
}

#[tokio::test]
async fn only_stalled_connections_of_large_holders_are_closed() {
    let gate = open_gate();
    let closed = Arc::new(Mutex::new(Vec::new()));
    // `read` is what the client reads of other responses on its connection.
    let send = |name: &'static str, tenant: &str, bytes, read: u64| {
        let closed = Arc::clone(&closed);
        let connection =
            Disconnect { close: Arc::new(move || closed.lock().push(name)), written_bytes: Arc::default() };
        let written_bytes = Arc::clone(&connection.written_bytes);
        let claim = gate.responses.begin_claim(&Holder::tenant(tenant));
        let chunk = UnreadChunks::follow(&gate.unread, vec![0; bytes].into(), claim, Some(connection));
        written_bytes.store(read, Ordering::Relaxed);
        chunk
    };
    let start = Instant::now();
    let _unread =
        [send("stopped", "rude", MIB, 0), send("busy", "rude", 10 * MIB, 1 << 30), send("small", "quiet", MIB, 0)];
    drop(send("done", "rude", MIB, 0));
    let sent = Instant::now();

    gate.unread.lock().close_stalled(&gate.responses, start);
    assert!(closed.lock().is_empty());

    gate.unread.lock().close_stalled(&gate.responses, sent + Duration::from_secs(4));
    assert_eq!(*closed.lock(), ["stopped"]);

    gate.unread.lock().close_stalled(&gate.responses, sent + Duration::from_secs(111));
    assert_eq!(*closed.lock(), ["stopped", "busy"]);
}

#[tokio::test]
async fn a_chunk_for_many_clients_counts_once() {
    let gate = open_gate();
    let event = Bytes::from(vec![0; MIB]);
    let send =
        |_| UnreadChunks::follow(&gate.unread, event.clone(), gate.responses.begin_claim(&Holder::tenant("a")), None);

    let unread = Vec::from_iter((0..200).map(send));
    assert_eq!(gate.responses.measure().used, MIB);

    drop(unread);
    assert_eq!(gate.responses.measure().used, 0);
}

#[tokio::test]
async fn anonymous_clients_with_large_headers_get_only_each_other_refused() {
    let gate = open_gate();
    let send = |work| gate.receive(MIB, &Extensions::new()).serve(work, |_| false).boxed();
    let mut waiting = Vec::from_iter((0..100).map(|_| send(std::future::pending().boxed())));

    let refused = waiting.iter_mut().filter_map(FutureExt::now_or_never).count();
    assert_eq!(refused, 100 - BODIES.size.share / MIB);

    let tenant_request = async {
        identify(&Holder::tenant("a"), TenantState::Active).await.expect("room");
        Response::default()
    };
    assert_eq!(code(send(tenant_request.boxed()).await), 200);
}

#[tokio::test]
async fn a_full_pool_of_memory_refuses_the_tenant_with_most_and_lets_another_wait() {
    let gate = open_gate();
    let held = gate.memory.try_take(&Holder::tenant("rude"), MEMORY.size.most()).expect("room");
    let (begin, begun) = oneshot::channel();
    let work = on_worker(&gate, move || {
        begin.send(()).expect("awaited");
        let _ignored = allowance::charge_ahead(200 * MIB);
    });
    let quiet = tokio::spawn(serve(&gate, "quiet", work));
    begun.await.expect("begun");

    assert_eq!(code(serve(&gate, "rude", use_memory(MIB)).await), 429);

    drop(held);
    assert_eq!(code(quiet.await.expect("served")), 200);
}

#[tokio::test]
async fn several_tenants_together_get_less_memory_than_one() {
    let gate = open_gate();
    let _held = ["a", "b", "c"].map(|tenant| gate.memory.try_take(&Holder::tenant(tenant), 132 * MIB).expect("room"));

    assert_eq!(code(serve(&gate, "d", use_memory(132 * MIB)).await), 200);
    assert_eq!(code(serve(&gate, "d", use_memory(140 * MIB)).await), 429);
}
