//! Builds custom resource definitions for the benchmarks, and measures the time until the first object of a new kind
//! exists.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Map, Value, json};

use super::super::servers::Servers;
use super::{Figure, case};
use crate::client::Client;

pub(super) const PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The pause before a client tries again. A new kind is not served at once.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
const LIMIT: Duration = Duration::from_secs(60);

/// Returns the definition of a namespaced kind. `spec` is the schema of the field `spec`.
pub(super) fn definition(group: &str, plural: &str, spec: &Value) -> Value {
    let kind = format!("K{plural}");
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced",
            "names": {"plural": plural, "singular": plural, "kind": kind, "listKind": format!("{kind}List")},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}],
        },
    })
}

/// Returns the path of the collection that a definition creates.
pub(super) fn collection(definition: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let group = text(&definition["spec"]["group"]);
    let plural = text(&definition["spec"]["names"]["plural"]);
    format!("/apis/{group}/v1/namespaces/default/{plural}")
}

/// Returns an admin client, which may write definitions. `number` selects the replica, round robin.
pub(super) fn client(servers: &Servers, number: usize) -> Result<Client> {
    let cluster = servers.cluster()?;
    let ids = cluster.ids();
    cluster.admin(*ids.get(number % ids.len().max(1)).context("a replica")?)
}

/// Waits until the server serves the collection at `path`.
pub(super) async fn served(client: &Client, path: &str) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < LIMIT {
        let reply = client.get(path).await?;
        if reply.status != 404 {
            return reply.expect(200).map(drop);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }

    bail!("{path} was not served within {LIMIT:?}")
}

/// Measures the time to the first object for each of `count` new kinds. The time counts from when the definition was
/// sent.
pub(super) async fn first_objects(servers: &Servers, count: usize) -> Result<Vec<Figure>> {
    let schema = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    let object = json!({"metadata": {"name": "first"}, "spec": {"size": 1}});
    let mut times = Vec::new();
    for number in 0..count {
        let client = client(servers, number)?;
        // This opens the connection before the time is measured.
        client.get("/version").await?.expect(200)?;

        let definition = definition("first.example.com", &format!("things{number}"), &schema);
        let path = collection(&definition);

        let began = Instant::now();
        client.post(PATH, &definition).await?.expect(201)?;
        loop {
            let reply = client.post(&path, &object).await?;
            if reply.status != 404 {
                reply.expect(201)?;
                break;
            }
            if began.elapsed() > LIMIT {
                bail!("{path} was not served within {LIMIT:?}");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        times.push(began.elapsed());
    }

    Ok(vec![Figure::millis(case::FIRST_OBJECT, &times)])
}

/// Returns the definition of a kind with twenty typical CEL rules, and the content of a valid object whose `spec.text`
/// is `text`.
pub(super) fn with_rules(text: &str) -> (Value, Value) {
    let rules = [
        "self.minReplicas <= self.replicas",
        "self.replicas <= self.maxReplicas",
        "self.maxReplicas <= 100",
        "self.replicas > 0 || self.paused",
        "has(self.text)",
        "self.text.size() <= 100000",
        "!self.text.startsWith('-')",
        "self.mode in ['Active', 'Standby']",
        "self.mode != 'Standby' || self.replicas <= 10",
        "self.version.matches('^[0-9]+[.][0-9]+[.][0-9]+$')",
        "self.hosts.size() > 0",
        "self.hosts.all(host, host.endsWith('.example.com'))",
        "self.hosts.exists(host, host.startsWith('a'))",
        "self.ports.all(port, port.number > 0 && port.number < 65536)",
        "self.ports.exists_one(port, port.name == 'http')",
        "self.ports.all(port, port.name.size() <= 15)",
        "!has(self.backup) || self.backup.keep >= 1",
        "!has(self.backup) || self.backup.schedule != ''",
        "has(self.backup) || self.mode == 'Standby'",
        "self.minReplicas + self.maxReplicas >= self.replicas",
    ];

    let field = |kind: &str| json!({"type": kind});
    let text_field = |length: u32| json!({"type": "string", "maxLength": length});
    let mut properties = Map::new();
    for name in ["minReplicas", "maxReplicas", "replicas"] {
        properties.insert(name.to_owned(), field("integer"));
    }
    properties.insert("paused".to_owned(), field("boolean"));
    for (name, length) in [("text", 100_000), ("mode", 16), ("version", 32)] {
        properties.insert(name.to_owned(), text_field(length));
    }
    properties.insert("hosts".to_owned(), json!({"type": "array", "maxItems": 16, "items": text_field(253)}));
    let port = json!({"type": "object", "required": ["name", "number"],
        "properties": {"name": text_field(63), "number": field("integer")}});
    properties.insert("ports".to_owned(), json!({"type": "array", "maxItems": 16, "items": port}));
    let backup = json!({"type": "object", "required": ["keep", "schedule"],
        "properties": {"keep": field("integer"), "schedule": text_field(100)}});
    properties.insert("backup".to_owned(), backup);

    let required = ["minReplicas", "maxReplicas", "replicas", "paused", "text", "mode", "version", "hosts", "ports"];
    let schema = json!({
        "type": "object", "properties": properties, "required": required,
        "x-kubernetes-validations": rules.map(|rule| json!({"rule": rule})),
    });

    let content = json!({"spec": {
        "minReplicas": 1, "maxReplicas": 10, "replicas": 3, "paused": false, "mode": "Active", "version": "1.20.3",
        "hosts": ["a.example.com", "b.example.com"],
        "ports": [{"name": "http", "number": 80}, {"name": "https", "number": 443}],
        "backup": {"keep": 7, "schedule": "0 3 * * *"}, "text": text,
    }});
    (definition("rules.example.com", "servers", &schema), content)
}
