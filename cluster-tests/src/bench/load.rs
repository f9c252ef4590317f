//! Generates the load of many clients for one *slice*, which is one short measurement of one set of servers. It runs in
//! a process of its own, which reads its [`Spec`] from standard input and prints its [`SliceResult`] as JSON.
//!
//! Closed loop: each client waits for its answer before the next request. Open loop: requests are due at fixed times,
//! whether or not earlier ones are answered, and latency counts from when a request was due, so that it includes the
//! time for which a server stalls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use quilt_test_support::Rng;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::client::{Client, Dial, Freshness};
use super::fanout;
use super::histogram::Histogram;
use super::objects::Objects;
use super::usage::{self, Usage};

/// The number of clients that share a connection, as in the connection pools of applications.
const CLIENTS_PER_CONNECTION: usize = 10;
/// The time limit of a slice that ends after a number of requests.
const COUNTED_MAX: Duration = Duration::from_secs(3_600);
/// Values are cut from this many random bytes, so that compression has no effect.
const RANDOM_BYTES: usize = 1 << 20;

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// They write random keys, or create new objects.
    Put,
    /// They write every key once.
    Fill,
    /// They read random keys.
    Get(Freshness),
    /// One client writes one key, and the others watch it.
    Fanout,
}

/// The description of one slice.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub dial: Dial,
    pub work: Work,
    /// If set, these objects are written and read through the Kubernetes API, instead of keys.
    pub objects: Option<Objects>,
    pub clients: usize,
    /// The size of each value.
    pub value_bytes: usize,
    /// The number of different keys.
    pub keys: u64,
    /// Requests due per second over all clients (open loop). Without it the loop is closed.
    pub rate: Option<u64>,
    /// If set, the slice ends after this many requests, all of which are measured, and `warm_ms` and `measure_ms` do
    /// not apply.
    pub requests: Option<u64>,
    pub warm_ms: u64,
    pub measure_ms: u64,
    /// Time after the last answer in which the servers' resource usage still counts.
    pub settle_ms: u64,
    /// The index of the server that gets the first connection.
    pub first_server: usize,
    /// The seed for the random choice of keys.
    pub seed: u64,
    /// The servers' processes, whose resource usage is measured.
    pub pids: Vec<u32>,
}

/// The results of a slice.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SliceResult {
    /// The requests that were answered within the measured time.
    pub done: u64,
    /// The requests that were answered with an error, or not at all.
    pub errors: u64,
    /// The first error.
    pub error: Option<String>,
    pub elapsed_us: u64,
    /// The latencies of the requests that became due within the measured time.
    pub latency: Histogram,
    pub servers: Usage,
    pub client_cpu_us: u64,
    /// CPU time that this host spent on other processes meanwhile.
    pub foreign_cpu_us: u64,
    /// CPU time that the hypervisor withheld from this virtual machine.
    pub stolen_cpu_us: u64,
}

/// The measured time of a slice, which begins after its warm-up.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub(super) from: Instant,
    pub(super) to: Instant,
}

impl Window {
    #[must_use]
    pub fn holds(&self, moment: Instant) -> bool {
        self.from <= moment && moment < self.to
    }
}

/// The results of one client.
#[derive(Debug, Default)]
pub struct Counted {
    pub(super) done: u64,
    pub(super) errors: u64,
    pub(super) error: Option<String>,
    pub(super) latency: Histogram,
}

impl Counted {
    pub(super) fn failed(&mut self, error: &dyn std::fmt::Display) {
        self.errors += 1;
        self.error.get_or_insert_with(|| error.to_string());
    }

    fn add(&mut self, other: Self) {
        self.done += other.done;
        self.errors += other.errors;
        self.error = self.error.take().or(other.error);
        self.latency.add(&other.latency);
    }
}

/// Returns the name of a key. Keys differ by value size, so that a read always gets the size that it expects.
#[must_use]
pub fn key(value_bytes: usize, number: u64) -> String {
    format!("bench/{value_bytes}/{number:010}")
}

/// Returns the random bytes from which values are cut.
#[must_use]
pub fn random_bytes(seed: u64) -> Bytes {
    Rng::new(seed).bytes(RANDOM_BYTES).into()
}

/// Returns random letters, from which the texts of objects are cut.
fn random_letters(seed: u64) -> Bytes {
    random_bytes(seed).iter().map(|byte| b'a' + byte % 26).collect::<Vec<u8>>().into()
}

/// One client of the load.
struct LoadClient {
    client: Client,
    spec: Arc<Spec>,
    bytes: Bytes,
    rng: Rng,
    /// The client's index among all clients.
    number: usize,
    /// The number of objects that it has created, for their names.
    created: u64,
}

impl LoadClient {
    fn value(&mut self) -> Bytes {
        let from = self.rng.index(RANDOM_BYTES - self.spec.value_bytes);
        self.bytes.slice(from..from + self.spec.value_bytes)
    }

    async fn send_request(&mut self, number: u64) -> Result<(), String> {
        if self.spec.objects.is_some() {
            return self.send_object_request(number).await.map_err(|error| format!("{error:#}"));
        }

        let key = key(self.spec.value_bytes, number);
        match self.spec.work {
            Work::Put | Work::Fill | Work::Fanout => {
                let value = self.value();
                self.client.put(key, value).await.map_err(|status| status.to_string())
            }
            Work::Get(freshness) => match self.client.get(key, freshness).await {
                Ok(Some(length)) if length == self.spec.value_bytes => Ok(()),
                Ok(found) => Err(format!("a value of {found:?} bytes was read")),
                Err(status) => Err(status.to_string()),
            },
        }
    }

    async fn send_object_request(&mut self, number: u64) -> Result<()> {
        let text = self.value();
        let objects = self.spec.objects.as_ref().context("the load has objects")?;
        match self.spec.work {
            Work::Get(_) => objects.read(&mut self.client, &objects.name(number), text.len()).await,
            Work::Fill => objects.create(&mut self.client, &objects.name(number), &text).await,
            Work::Put | Work::Fanout => {
                self.created += 1;
                objects.create(&mut self.client, &objects.new_name(self.number, self.created), &text).await
            }
        }
    }

    /// Sends requests until the window ends, or it has sent its share of them.
    async fn run(mut self, window: Window) -> Counted {
        let mut counted = Counted::default();

        // In an open loop, the clients take turns, so that the due times of all requests are evenly spaced.
        let mut due = None;
        let mut period = Duration::ZERO;
        if let Some(rate) = self.spec.rate {
            let spacing =
                Duration::from_secs(1).checked_div(u32::try_from(rate).unwrap_or(u32::MAX)).unwrap_or_default();
            due = Some(Instant::now() + spacing * u32::try_from(self.number).unwrap_or(0));
            period = spacing * u32::try_from(self.spec.clients).unwrap_or(1);
        }

        for _ in 0..self.spec.requests.map_or(u64::MAX, |all| all.div_ceil(self.spec.clients as u64)) {
            let began = match due {
                Some(due) => {
                    tokio::time::sleep_until(due.into()).await;
                    due
                }
                None => Instant::now(),
            };
            if began >= window.to {
                break;
            }

            let number = self.rng.below(self.spec.keys);
            let answer = self.send_request(number).await;
            let now = Instant::now();
            match answer {
                Ok(()) => {
                    counted.done += u64::from(window.holds(now));
                    if window.holds(began) {
                        counted.latency.record(now - began);
                    }
                }
                Err(error) => {
                    counted.failed(&error);
                    // Do not retry in a tight loop if the server refuses at once.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
            due = due.map(|due| due + period);
        }

        counted
    }

    /// Writes its share of all keys once.
    async fn fill(mut self) -> Counted {
        let mut counted = Counted::default();
        let mut number = self.number as u64;

        while number < self.spec.keys {
            match self.send_request(number).await {
                Ok(()) => {
                    counted.done += 1;
                    number += self.spec.clients as u64;
                }
                Err(error) => {
                    counted.failed(&error);
                    if counted.errors > 100 {
                        return counted;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
        counted
    }
}

/// Opens the connections for this many clients, spread over all servers.
pub(super) async fn connections(spec: &Spec, clients: usize) -> Result<Vec<Client>> {
    let count = clients.div_ceil(CLIENTS_PER_CONNECTION).max(clients.min(spec.dial.servers.len()));
    let mut connections = Vec::with_capacity(count);
    for n in 0..count {
        connections.push(spec.dial.connect(spec.first_server + n).await?);
    }
    Ok(connections)
}

/// Runs one slice.
pub async fn run(spec: Spec) -> Result<SliceResult> {
    ensure!(spec.clients > 0 && spec.keys > 0, "there are no clients or keys");
    let spec = Arc::new(spec);
    let connections = connections(&spec, spec.clients).await?;

    let now = Instant::now();
    let from = now + Duration::from_millis(spec.warm_ms);
    let is_timed = spec.work != Work::Fill && spec.requests.is_none();
    let window = if is_timed {
        Window { from, to: from + Duration::from_millis(spec.measure_ms) }
    } else {
        Window { from: now, to: now + COUNTED_MAX }
    };

    let mut clients = JoinSet::new();
    if spec.work == Work::Fanout {
        fanout::start(&spec, &connections, window, &mut clients).await?;
    } else {
        let bytes = if spec.objects.is_some() { random_letters(spec.seed) } else { random_bytes(spec.seed) };
        for number in 0..spec.clients {
            let client = connections[number % connections.len()].clone();
            let rng = Rng::new(spec.seed).child(number as u64);
            let load_client =
                LoadClient { client, spec: Arc::clone(&spec), bytes: bytes.clone(), rng, number, created: 0 };
            if spec.work == Work::Fill {
                clients.spawn(load_client.fill());
            } else {
                clients.spawn(load_client.run(window));
            }
        }
    }

    if is_timed {
        tokio::time::sleep_until(window.from.into()).await;
    }
    let began = Instant::now();
    let before = usage::of(&spec.pids)?;
    let client_before = usage::own_cpu_us()?;
    let host_before = usage::host()?;

    if is_timed {
        tokio::time::sleep_until(window.to.into()).await;
    }
    let mut sum = Counted::default();
    let mut elapsed = began.elapsed();
    let mut client_cpu_us = usage::own_cpu_us()? - client_before;
    while let Some(counted) = clients.join_next().await {
        sum.add(counted.context("a client broke off")?);
    }
    if !is_timed {
        elapsed = began.elapsed();
        client_cpu_us = usage::own_cpu_us()? - client_before;
    }

    tokio::time::sleep(Duration::from_millis(spec.settle_ms)).await;
    let servers = usage::of(&spec.pids)? - before;
    let host = usage::host()?;
    let own = usage::own_cpu_us()? - client_before;

    Ok(SliceResult {
        done: sum.done,
        errors: sum.errors,
        error: sum.error,
        elapsed_us: u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX),
        latency: sum.latency,
        servers,
        client_cpu_us,
        foreign_cpu_us: (host.busy_us - host_before.busy_us).saturating_sub(servers.cpu_us + own),
        stolen_cpu_us: host.stolen_us - host_before.stolen_us,
    })
}
