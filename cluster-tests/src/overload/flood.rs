//! [`Flood`]: the clients that overload the replicas. They have one thread of their own, which leaves the CPU of the
//! replicas alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use tokio::runtime::Builder;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use super::kind::{Kind, Outcome, Reading};
use super::{FACTOR, cpus};
use crate::client::Client;

/// The fewest connections, for requests that are served slowly.
const CONNECTIONS_PER_REPLICA: usize = 12;
/// Watches stay open, and so need more.
const WATCH_CONNECTIONS_PER_REPLICA: usize = 32;
/// A replica accepts 250 concurrent requests on a connection.
const STREAMS_PER_CONNECTION: usize = 240;
/// The HTTP/2 window of a client that does not read. Its responses then stay in the replica.
const UNREAD_WINDOW_BYTES: u32 = 1 << 10;
const TICK: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(super) struct Flood {
    pub(super) kind: Kind,
    /// A client of each replica.
    pub(super) replicas: Vec<Client>,
    pub(super) timeout: Duration,
    /// The connections have streams for what the replicas serve in this time.
    pub(super) carried: Duration,
    /// The number of requests so far, which gives each its own name.
    pub(super) requests: Arc<AtomicUsize>,
}

/// What became of the requests that were offered at a fixed rate.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Requests that were not sent, because all streams of all connections were in use.
    pub(super) unsent: usize,
    /// When each request that was served has ended, since the beginning.
    pub(super) served: Vec<Duration>,
    /// How long each refusal has taken.
    pub(super) refused: Vec<Duration>,
    /// How many requests had each other end.
    pub(super) failed: BTreeMap<String, usize>,
}

struct Connection {
    client: Client,
    streams: Arc<Semaphore>,
}

/// A request that has ended.
struct Ended {
    outcome: Result<Outcome>,
    sent_at: Instant,
    at: Instant,
    /// The stream of a watch that is still open.
    _stream: Option<OwnedSemaphorePermit>,
}

impl Flood {
    /// Returns the most requests per second that are served to clients which wait for each answer.
    pub(super) async fn measure_peak(&self, time: Duration) -> Result<f64> {
        let flood = self.clone();
        run_on_own_thread(async move || {
            let connections = flood.connect(Reading::All, 2).await?;
            let clients_max = if flood.kind == Kind::SmallWrites { 64 } else { 4 };

            let mut peak = 0.0_f64;
            for clients in [1, clients_max] {
                peak = peak.max(flood.measure_rate(&connections, clients, time / 2).await?);
            }
            Ok(peak)
        })
        .await
    }

    /// Returns the requests per second that are served to `clients` on each connection.
    async fn measure_rate(&self, connections: &[Connection], clients: usize, time: Duration) -> Result<f64> {
        let began = Instant::now();
        let repeat = async |connection: &Connection| {
            let mut served = 0_u32;
            while began.elapsed() < time {
                let number = self.requests.fetch_add(1, Ordering::Relaxed);
                let outcome = self.kind.send(&connection.client, number, Reading::All, self.timeout).await?;
                served += u32::from(matches!(outcome, Outcome::Served(_)));
            }
            anyhow::Ok(served)
        };

        let each = connections.iter().flat_map(|connection| std::iter::repeat_n(connection, clients));
        let served: u32 = try_join_all(each.map(repeat)).await?.into_iter().sum();
        Ok(f64::from(served) / began.elapsed().as_secs_f64())
    }

    /// Sends a multiple of `peak` requests per second for `time`, whatever becomes of them, and waits for the end of each.
    pub(super) async fn offer(&self, peak: f64, time: Duration, reading: Reading) -> Result<Tally> {
        let flood = self.clone();
        run_on_own_thread(async move || {
            let connections = flood.connect(reading, flood.count_connections(peak)).await?;
            let mut requests = JoinSet::new();
            let mut ended = Vec::new();
            let mut tally = Tally::default();

            let began = Instant::now();
            let mut offered = 0;
            while began.elapsed() < time {
                let due = (began.elapsed().as_secs_f64() * FACTOR * peak) as usize;
                for turn in offered..due {
                    let connection = &connections[turn % connections.len()];
                    match Arc::clone(&connection.streams).try_acquire_owned() {
                        Ok(stream) => drop(requests.spawn(flood.send(connection.client.clone(), stream, reading))),
                        Err(_) => tally.unsent += 1,
                    }
                }
                offered = due;
                while let Some(request) = requests.try_join_next() {
                    ended.push(request?);
                }
                tokio::time::sleep(TICK).await;
            }

            ended.extend(requests.join_all().await);
            for Ended { outcome, sent_at, at, .. } in ended {
                match outcome {
                    Ok(Outcome::Served(_)) => tally.served.push(at - began),
                    Ok(Outcome::Refused) => tally.refused.push(at - sent_at),
                    Err(error) => *tally.failed.entry(format!("{error:#}")).or_default() += 1,
                }
            }
            Ok(tally)
        })
        .await
    }

    /// Returns the number of connections to each replica.
    fn count_connections(&self, peak: f64) -> usize {
        if matches!(self.kind, Kind::UnreadWatches | Kind::Reconnects) {
            return WATCH_CONNECTIONS_PER_REPLICA;
        }

        let streams = (peak * self.carried.as_secs_f64()) as usize;
        streams.div_ceil(self.replicas.len() * STREAMS_PER_CONNECTION).max(CONNECTIONS_PER_REPLICA)
    }

    fn send(
        &self,
        client: Client,
        stream: OwnedSemaphorePermit,
        reading: Reading,
    ) -> impl Future<Output = Ended> + use<> {
        let Self { kind, timeout, .. } = *self;
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        async move {
            let sent_at = Instant::now();
            let outcome = kind.send(&client, number, reading, timeout).await;
            let is_open = matches!(outcome, Ok(Outcome::Served(Some(_))));
            Ended { outcome, sent_at, at: Instant::now(), _stream: is_open.then_some(stream) }
        }
    }

    /// Opens `count` connections to each replica. Neighbours in the result go to different replicas.
    async fn connect(&self, reading: Reading, count: usize) -> Result<Vec<Connection>> {
        let open = async |replica: &Client| {
            let window = (reading == Reading::Nothing).then_some(UNREAD_WINDOW_BYTES);
            let settings = reqwest::Client::builder().http2_prior_knowledge().http2_initial_stream_window_size(window);
            let client = replica.separate_with(settings)?;
            client.get("/health").await?;
            anyhow::Ok(Connection { client, streams: Arc::new(Semaphore::new(STREAMS_PER_CONNECTION)) })
        };
        try_join_all(self.replicas.iter().cycle().take(count * self.replicas.len()).map(open)).await
    }
}

async fn run_on_own_thread<T: Send + 'static>(work: impl AsyncFnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || {
        let _test_has_failed = sender.send(cpus::avoid_replicas().and_then(|()| runtime.block_on(work())));
    });
    receiver.await.context("the clients have panicked")?
}
