//! Measures a control plane with many custom kinds whose schemas have a megabyte each: its memory, the time until a
//! kind is served, the time for the documents of discovery and OpenAPI, and the time for a small object of each kind.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use serde_json::{Map, Value, json};

use super::super::servers::Servers;
use super::super::usage;
use super::{Figure, case, definitions};
use crate::client::Client;

/// The number of fields in a schema, which determines its size. Each has a name, a type and a description.
const FIELDS: usize = 4_200;
const DESCRIPTION_BYTES: usize = 200;
/// The number of kinds that share a group, and so an OpenAPI document.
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

/// Returns the time until a whole document has arrived.
async fn time_document(client: &Client, path: &str, accept: &str) -> Result<Duration> {
    let began = Instant::now();
    // The document is requested compressed, as kubectl does.
    let request = client.request(Method::GET, path).header(ACCEPT, accept).header(ACCEPT_ENCODING, "gzip");
    let mut response = request.send().await?;
    ensure!(response.status() == 200, "{path} was answered with {}", response.status());
    while response.chunk().await?.is_some() {}
    Ok(began.elapsed())
}

async fn time_documents(client: &Client, path: &str, accept: &str) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        times.push(time_document(client, path, accept).await?);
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
        // The object goes to another replica than the one that took the definition.
        let client = definitions::client(servers, number + 1)?;
        client.get("/version").await?.expect(200)?;
        let began = Instant::now();
        client.post(path, &object).await?.expect(201)?;
        first_objects.push(began.elapsed());
    }

    let client = definitions::client(servers, 0)?;
    let discovery = time_documents(&client, "/apis", AGGREGATED).await?;
    let group = time_documents(&client, "/openapi/v3/apis/large0.example.com/v1", ANY).await?;
    let all = time_documents(&client, "/openapi/v2", ANY).await?;

    // The difference can be negative, since the allocator may meanwhile return more memory of earlier cases than these
    // kinds need.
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

    /// A definition is about a megabyte, and below the limit for a stored object.
    #[test]
    fn definitions_are_large() {
        let bytes = schema().to_string().len();
        assert!((1_000_000..1_300_000).contains(&bytes), "{bytes}");
    }
}
