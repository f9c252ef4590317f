//! Many kinds with schemas of a megabyte each in one control plane: memory, the time until a kind is served, the
//! documents of discovery and OpenAPI, and a small object of each kind.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use serde_json::{Map, Value, json};

use super::super::servers::Servers;
use super::super::usage;
use super::{Figure, case, definitions};
use crate::client::Client;

/// The size of a definition is that of its fields: each has a name, a type and a description.
const FIELDS: usize = 4_200;
const DESCRIPTION_BYTES: usize = 200;
/// Kinds that share a group, and so a document of OpenAPI.
const GROUP_KINDS: usize = 10;
/// How often each document is requested.
const REQUESTS: usize = 3;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const ANY: &str = "application/json";

fn schema() -> Value {
    let description = "What this field of the object means, and which values it may have. ".repeat(4);
    let description = description.get(..DESCRIPTION_BYTES).unwrap_or_default();
    let fields: Map<String, Value> = (0..FIELDS)
        .map(|number| (format!("field{number:05}"), json!({"type": "string", "description": description})))
        .collect();
    json!({"type": "object", "properties": fields})
}

/// The time until a document has arrived.
async fn document(client: &Client, path: &str, accept: &str) -> Result<Duration> {
    let began = Instant::now();
    // Compressed, as kubectl requests it.
    let request = client.request(Method::GET, path).header(ACCEPT, accept).header(ACCEPT_ENCODING, "gzip");
    let mut response = request.send().await?;
    ensure!(response.status() == 200, "{path} was answered with {}", response.status());
    while response.chunk().await?.is_some() {}
    Ok(began.elapsed())
}

async fn documents(client: &Client, path: &str, accept: &str) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        times.push(document(client, path, accept).await?);
    }
    Ok(times)
}

fn resident_mib(servers: &Servers) -> Result<f64> {
    let kib = usage::rss_kib(&servers.pids())?.into_iter().max().unwrap_or(0);
    Ok(kib as f64 / 1_024.0)
}

pub(super) async fn create(servers: &Servers, count: usize) -> Result<Vec<Figure>> {
    let before = resident_mib(servers)?;
    let schema = schema();
    let mut served = Vec::new();
    let mut paths = Vec::new();
    for number in 0..count {
        let client = definitions::client(servers, number)?;
        let group = format!("large{}.example.com", number / GROUP_KINDS);
        let definition = definitions::definition(&group, &format!("large{number}"), &schema);
        let path = definitions::collection(&definition);
        let began = Instant::now();
        client.post(definitions::PATH, &definition).await?.expect(201).context("a large definition")?;
        definitions::served(&client, &path).await?;
        served.push(began.elapsed());
        paths.push(path);
    }
    let object = json!({"metadata": {"name": "small"}, "spec": {"field00000": "a"}});
    let mut first_objects = Vec::new();
    for (number, path) in paths.iter().enumerate() {
        // Another replica than the one that took the definition.
        let client = definitions::client(servers, number + 1)?;
        client.get("/version").await?.expect(200)?;
        let began = Instant::now();
        client.post(path, &object).await?.expect(201)?;
        first_objects.push(began.elapsed());
    }
    let client = definitions::client(servers, 0)?;
    let discovery = documents(&client, "/apis", AGGREGATED).await?;
    let group = documents(&client, "/openapi/v3/apis/large0.example.com/v1", ANY).await?;
    let all = documents(&client, "/openapi/v2", ANY).await?;
    // The allocator may meanwhile return more memory of earlier rows than a few kinds need.
    let memory = (resident_mib(servers)? - before).max(0.0);
    Ok(vec![
        Figure::new(case::LARGE_MEMORY, "MiB", vec![memory]),
        Figure::millis(case::LARGE_SERVED, &served),
        Figure::millis(case::LARGE_FIRST_OBJECT, &first_objects),
        Figure::millis(case::LARGE_DISCOVERY, &discovery),
        Figure::millis(case::LARGE_OPENAPI_V3, &group),
        Figure::millis(case::LARGE_OPENAPI_V2, &all),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A definition is about a megabyte, and less than the largest object that is stored.
    #[test]
    fn definitions_are_large() {
        let bytes = schema().to_string().len();
        assert!((1_000_000..1_300_000).contains(&bytes), "{bytes}");
    }
}
