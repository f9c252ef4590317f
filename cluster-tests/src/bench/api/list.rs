//! Measures a LIST of many objects: the memory that it needs on the server, and how soon the response begins.
//!
//! How many objects the server reads before it begins to respond cannot be seen from outside. It is estimated from the
//! time to the first byte, less that of an empty list, as a share of the time for the whole list.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::json;

use super::super::client::Client;
use super::super::load::Work;
use super::super::objects::Objects;
use super::super::servers::Servers;
use super::super::slices::{self, Load, Slices};
use super::super::usage;
use super::case::{self, Case};
use super::{Figure, definitions};

const NAMESPACE: &str = "listed";
const ROUNDS: usize = 9;

/// The times and the size of one response.
struct TimedResponse {
    first_byte: Duration,
    whole: Duration,
    bytes: usize,
}

async fn read_timed(client: &mut Client, path: &str) -> Result<TimedResponse> {
    let began = Instant::now();
    let response = client.http(Method::GET, path, Bytes::new()).await?;
    ensure!(response.status() == StatusCode::OK, "{path} was answered with {}", response.status());

    let mut body = response.into_body();
    let mut bytes = 0;
    let mut first_byte = None;
    while let Some(frame) = body.frame().await {
        bytes += frame?.data_ref().map_or(0, Bytes::len);
        first_byte.get_or_insert_with(|| began.elapsed());
    }

    Ok(TimedResponse { first_byte: first_byte.context("an empty body")?, whole: began.elapsed(), bytes })
}

pub(super) async fn list(slices: &Slices, servers: &Servers, objects: u64, case: &Case) -> Result<Vec<Figure>> {
    let admin = definitions::client(servers, 0)?;
    admin.post("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await?.expect(201)?;

    let load =
        Load { servers, work: Work::Fill, objects: Some(Objects::config_maps(NAMESPACE, "listed")), token: None };
    let value_bytes = case.size.value_bytes;
    slices::fill(&Slices { keys: objects, ..slices.clone() }, &load, value_bytes).await?;

    let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps");
    // A paged list first fills the caches of the database, so that they do not count as memory of the measured list.
    let mut next = Some(String::new());
    while let Some(token) = next {
        let page = admin.get(&format!("{path}?limit=500&continue={token}")).await?.expect(200)?;
        next = page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()).map(str::to_owned);
    }

    let pid = *servers.pids().first().context("a replica runs")?;
    let mut client = servers.dial_tenant()?.connect(0).await?;

    let mut memory = Vec::new();
    let mut before = Vec::new();
    let mut first = Vec::new();
    let mut whole = Vec::new();
    for _ in 0..ROUNDS {
        // An empty list takes the same path through the code, and shows the cost that does not depend on the objects.
        let empty = read_timed(&mut client, "/api/v1/namespaces/empty/configmaps").await?;

        usage::forget_peak(pid)?;
        let resident = usage::peak_rss_kib(&[pid])?;
        let list = read_timed(&mut client, &path).await?;
        let peak = usage::peak_rss_kib(&[pid])?;
        ensure!(list.bytes as u64 > objects * value_bytes as u64, "a list of {} bytes is not whole", list.bytes);

        memory.push(peak.saturating_sub(resident) as f64 / 1_024.0);
        let share = list.first_byte.saturating_sub(empty.first_byte).as_secs_f64() / list.whole.as_secs_f64();
        before.push(share * objects as f64);
        first.push(list.first_byte);
        whole.push(list.whole);
    }

    Ok(vec![
        Figure::new(case::LIST_MEMORY, "MiB", memory),
        Figure::new(case::LIST_READ_BEFORE, "objects", before),
        Figure::millis(case::LIST_FIRST_BYTE, &first),
        Figure::millis(case::LIST_WHOLE, &whole),
    ])
}
