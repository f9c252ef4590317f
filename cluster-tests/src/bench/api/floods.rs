//! Measures floods of requests by one tenant against one replica: how much more memory the replica takes, and the
//! latency of another tenant's client there, compared with its latency alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use rustls::pki_types::ServerName;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::super::client::{Client, Dial, Freshness};
use super::super::load::{Spec, Work};
use super::super::objects::{Objects, TEXT};
use super::super::pairs::{Pair, Row};
use super::super::servers::{Servers, raise_budget};
use super::super::slices::{self, Failures, Load, Measured, Slices, slice, spec};
use super::super::usage;
use super::case::Case;
use super::hostile::p99;
use super::{NAMESPACE, Plan, definitions};
use crate::client::Credential;
use crate::cluster::text;

#[derive(Clone, Copy)]
enum Flood {
    /// Connections that never finish the header of their first request.
    SlowConnections,
    /// HTTP/2 streams that are reset at once (the "rapid reset" attack). The size is a rate per second.
    Resets,
    /// Watches of one user. Most are refused.
    Watches,
    /// Clients that list everything again and again.
    Lists,
}

/// Each flood with its full size, and the names of its two rows in the table of results. The size is the number of
/// connections, resets per second, watches or listing clients.
const FLOODS: [(Flood, usize, [&str; 2]); 4] = [
    (Flood::SlowConnections, 10_000, ["get-p99-beside-slow-connections", "memory-for-slow-connections"]),
    (Flood::Resets, 100_000, ["get-p99-beside-resets", "memory-for-resets"]),
    (Flood::Watches, 50_000, ["get-p99-beside-watches", "memory-for-watches"]),
    (Flood::Lists, 1_000, ["get-p99-beside-lists", "memory-for-lists"]),
];
pub(super) const COUNT: usize = FLOODS.len();

/// The number of objects in each list, at full size.
const LISTED: usize = 5_000;
/// The number of objects that the client whose latency is measured reads.
const READ: u64 = 100;
/// The number of concurrent requests on one connection, which is the most that a replica allows.
const STREAMS: usize = 250;
const RESETS_PER_CONNECTION: usize = 1_000;
const HANDSHAKES_AT_ONCE: usize = 16;
/// The pause after a flood. The replica takes a while to notice that the flood is over.
const REST: Duration = Duration::from_secs(1);

pub(super) fn rows() -> impl Iterator<Item = &'static str> {
    FLOODS.into_iter().flat_map(|(_, _, rows)| rows)
}

/// The Tokio runtime that sends the flood. A real flood would come from another host, so the runtime's thread has the
/// lowest CPU priority.
struct FloodRuntime(Option<Runtime>);

impl FloodRuntime {
    fn new() -> Result<Self> {
        // On Linux, `nice` affects only the calling thread. If it fails, the results are worse, but not wrong.
        let yield_to_others = || {
            let _ = rustix::process::nice(19);
        };
        let runtime =
            Builder::new_multi_thread().worker_threads(1).on_thread_start(yield_to_others).enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    fn handle(&self) -> Handle {
        self.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for FloodRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The tenant that floods.
#[derive(Clone)]
struct Flooder {
    dial: Dial,
    /// The collection that it lists and watches.
    path: Arc<str>,
    /// Connections, resets or requests that have reached the replica.
    sent: Arc<AtomicUsize>,
}

impl Flooder {
    /// Creates a tenant with a cluster and objects in it.
    async fn new(slices: &Slices, servers: &Servers, objects: usize, value_bytes: usize) -> Result<Self> {
        let admin = definitions::client(servers, 0)?;
        let tenant = admin.post("/api/admin/tenants", &json!({"name": "floods"})).await?.expect(201)?;
        raise_budget(servers.cluster()?, &text(&tenant["tenant_id"])).await?;
        let key = text(&tenant["api_key"]);
        let wanted = json!({"name": "floods", "pod_cidr": "10.0.0.0/16"});
        let cluster = admin.with(Credential::ApiKey(key.clone())).post("/api/clusters", &wanted).await?.expect(201)?;

        let path = format!("/clusters/{}/api/v1/namespaces/{NAMESPACE}/configmaps", text(&cluster["id"]));
        let listed = Some(Objects::new(&path, "listed", &json!({"data": {"text": TEXT}})));
        let load = Load { servers, work: Work::Fill, objects: listed, token: Some(key.clone()) };
        slices::fill(&Slices { keys: objects as u64, ..slices.clone() }, &load, value_bytes).await?;

        Ok(Self { dial: Dial { token: Some(key), ..servers.dial()? }, path: path.into(), sent: Arc::default() })
    }

    /// Begins a flood, which lasts until the tasks are dropped.
    async fn flood(self, flood: Flood, size: usize) -> Result<JoinSet<Result<()>>> {
        let mut tasks = JoinSet::new();
        match flood {
            Flood::SlowConnections => {
                let tls = self.dial.tls(b"http/1.1")?;
                let handshakes = Arc::new(Semaphore::new(HANDSHAKES_AT_ONCE));
                for _ in 0..size {
                    tasks.spawn(self.clone().stall(tls.clone(), Arc::clone(&handshakes)));
                }
                while self.sent.load(Ordering::Relaxed) < size {
                    tasks.try_join_next().transpose()?.transpose()?;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
            Flood::Resets => {
                tasks.spawn(self.clone().reset(size));
            }
            Flood::Watches | Flood::Lists => {
                for first in (0..size).step_by(STREAMS) {
                    let client = self.dial.connect(0).await?;
                    let requests = STREAMS.min(size - first);
                    if matches!(flood, Flood::Watches) {
                        tasks.spawn(self.clone().watch(client, requests));
                    } else {
                        for _ in 0..requests {
                            tasks.spawn(self.clone().list(client.clone()));
                        }
                    }
                }
            }
        }

        Ok(tasks)
    }

    async fn connect(&self, tls: &TlsConnector) -> Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect(self.dial.servers.first().context("a replica")?).await?;
        Ok(tls.connect(ServerName::try_from("localhost")?, socket).await?)
    }

    /// Opens a connection, sends half a header, and waits forever.
    async fn stall(self, tls: TlsConnector, handshakes: Arc<Semaphore>) -> Result<()> {
        let turn = handshakes.acquire().await?;
        let mut stream = self.connect(&tls).await?;
        stream.write_all(b"GET /api HTTP/1.1\r\nhost: localhost\r\nx-slow: ").await?;
        stream.flush().await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        drop(turn);
        std::future::pending().await
    }

    /// Opens streams and resets them at once. The replica closes a connection with too many resets, so each batch has a
    /// new connection.
    async fn reset(self, per_second: usize) -> Result<()> {
        /// `GET https://x/`, in HPACK.
        const HEADER: [u8; 6] = [0x82, 0x87, 0x84, 0x01, 0x01, b'x'];
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            [&[0, 0, u8::try_from(payload.len()).unwrap_or(u8::MAX), kind, flags], &stream.to_be_bytes()[..], payload]
                .concat()
        };

        // The preface and an empty SETTINGS frame, and then a HEADERS and an RST_STREAM frame for each stream.
        let mut batch = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[])].concat();
        for stream in (1..).step_by(2).take(RESETS_PER_CONNECTION) {
            batch.extend([frame(1, 0x5, stream, &HEADER), frame(3, 0, stream, &8_u32.to_be_bytes())].concat());
        }

        let tls = self.dial.tls(b"h2")?;
        let pause = Duration::from_secs(RESETS_PER_CONNECTION as u64) / u32::try_from(per_second)?;
        let mut turns = tokio::time::interval(pause);
        loop {
            turns.tick().await;
            let mut stream = self.connect(&tls).await?;
            // The replica may close the connection before it has read all.
            let _ = stream.write_all(&batch).await;
            let _ = stream.flush().await;
            self.sent.fetch_add(RESETS_PER_CONNECTION, Ordering::Relaxed);
            let _ = tokio::time::timeout(pause, stream.read_to_end(&mut Vec::new())).await;
        }
    }

    async fn watch(self, mut client: Client, watches: usize) -> Result<()> {
        let path = format!("{}?watch=true&fieldSelector=metadata.name%3Dnone", self.path);
        let mut open = Vec::new();
        for _ in 0..watches {
            let response = client.http(Method::GET, &path, Bytes::new()).await?;
            self.count_answer(response.status())?;
            if response.status() == StatusCode::OK {
                open.push(response);
            }
        }
        std::future::pending().await
    }

    async fn list(self, mut client: Client) -> Result<()> {
        loop {
            let (status, _) = client.exchange(Method::GET, &self.path, Bytes::new()).await?;
            self.count_answer(status)?;
        }
    }

    fn count_answer(&self, status: StatusCode) -> Result<()> {
        ensure!(
            matches!(status, StatusCode::OK | StatusCode::TOO_MANY_REQUESTS),
            "a request was answered with {status}"
        );
        self.sent.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Measures a client's reads alone and beside each flood.
pub(super) async fn beside(plan: &Plan, servers: &Servers, case: &Case, say: &mut dyn FnMut(&str)) -> Result<Measured> {
    let scaled = |full: usize| full * plan.flood_percent / 100;
    usage::allow_connections(scaled(FLOODS[0].1))?;
    let flooder = Flooder::new(&plan.slices, servers, scaled(LISTED), case.size.value_bytes).await?;

    let objects = Some(Objects::config_maps(NAMESPACE, "beside-floods"));
    let load = Load { servers, work: Work::Get(Freshness::Linear), objects, token: None };
    let slices = &Slices { keys: READ, ..plan.slices.clone() };
    slices::fill(slices, &load, case.size.value_bytes).await?;
    let reads = Spec { first_server: 0, ..spec(slices, &load, &case.size, 0).await? };
    let pid = *servers.pids().first().context("a replica runs")?;
    let runtime = FloodRuntime::new()?;

    let mut rows = Vec::new();
    let mut failures = Failures::default();
    for (flood, size, [latency_row, memory_row]) in FLOODS {
        let mut latencies = Vec::new();
        let mut growths = Vec::new();
        for _ in 0..slices.pairs {
            let alone = slice(&reads).await?;

            usage::forget_peak(pid)?;
            let resident = usage::peak_rss_kib(&[pid])?;
            let mut tasks = runtime.handle().spawn(flooder.clone().flood(flood, scaled(size))).await??;
            let together = slice(&reads).await?;
            tasks.try_join_next().transpose()?.transpose().context("the flood")?;
            tasks.shutdown().await;

            let growth = usage::peak_rss_kib(&[pid])?.saturating_sub(resident) as f64 / 1_024.0;
            growths.push(Pair { ours: growth, peer: None });

            failures.note(&together, Some(&alone));
            let (ours, alone) = p99(&together).zip(p99(&alone)).context("the other client got no answer")?;
            latencies.push(Pair { ours, peer: Some(alone) });

            let sent = flooder.sent.swap(0, Ordering::Relaxed);
            say(&format!("  {latency_row}: {ours:.1} against {alone:.1}; {sent} sent, {growth:.0} MiB more"));
            tokio::time::sleep(REST).await;
        }

        rows.extend(Row::of(case.row(latency_row), "ms", &latencies));
        rows.extend(Row::of(case.row(memory_row), "MiB", &growths));
    }

    Ok(Measured { failures, baseline: Some("the same client alone"), ..Measured::counted(rows, slices.pairs) })
}
