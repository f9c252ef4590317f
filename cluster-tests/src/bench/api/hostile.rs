//! Measures a client's latency beside a hostile client, compared with its latency alone. The hostile client writes
//! custom resource definitions with costly schemas, and objects that exercise them.
//!
//! The schemas are as expensive as the control plane accepts, or a little more. It refuses the latter, which takes time
//! as well.
//!
//! A *slice* is a few seconds of the measured client's writes or reads, either alone or while the hostile client runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use super::super::client::Freshness;
use super::super::load::{SliceResult, Work};
use super::super::objects::Objects;
use super::super::pairs::{Pair, Row};
use super::super::servers::Servers;
use super::super::slices::{self, Failures, Load, Measured, Slices, slice, spec};
use super::case::{self, Case};
use super::{NAMESPACE, definitions};
use crate::client::Client;

/// The most pairs of slices, each with one slice alone and one beside the hostile client. This ends the measurement if
/// the definitions take long to write.
const PAIRS_MAX: usize = 100;
/// The pause after a slice. The server may work on the hostile client's requests for this long after that client stops.
const REST: Duration = Duration::from_secs(1);
/// The number of objects that the hostile client creates of each kind.
const OBJECTS_PER_KIND: usize = 3;
/// The number of objects that the measured client reads.
const READ: u64 = 1_000;

/// Counts what the hostile client has sent and what was refused.
#[derive(Default)]
struct Progress {
    /// The next definition to write.
    next: AtomicUsize,
    definitions: AtomicUsize,
    refused: AtomicUsize,
    objects: AtomicUsize,
    refused_objects: AtomicUsize,
}

/// Writes one definition after the other, and objects of its kind.
async fn write_hostile(client: Client, progress: Arc<Progress>) -> Result<()> {
    loop {
        let number = progress.next.fetch_add(1, Ordering::Relaxed);
        let (schema, content) = schema(number);
        let definition = definitions::definition("hostile.example.com", &format!("hostile{number}"), &schema);
        progress.definitions.fetch_add(1, Ordering::Relaxed);
        if client.post(definitions::PATH, &definition).await?.status != 201 {
            progress.refused.fetch_add(1, Ordering::Relaxed);
            continue;
        }

        let path = definitions::collection(&definition);
        definitions::served(&client, &path).await?;
        for number in 0..OBJECTS_PER_KIND {
            let object = json!({"metadata": {"name": format!("o{number}")}, "spec": content});
            let reply = client.post(&path, &object).await?;
            progress.objects.fetch_add(1, Ordering::Relaxed);
            progress.refused_objects.fetch_add(usize::from(reply.status != 201), Ordering::Relaxed);
        }
    }
}

pub(super) fn p99(result: &SliceResult) -> Option<f64> {
    Some(result.latency.permille(990)?.as_secs_f64() * 1_000.0)
}

/// Measures pairs of slices, alone and beside the hostile client, until `count` definitions have been written.
pub(super) async fn beside(
    slices: &Slices,
    servers: &Servers,
    count: usize,
    case: &Case,
    say: &mut dyn FnMut(&str),
) -> Result<Measured> {
    let load = |work, prefix: &str| Load {
        servers,
        work,
        objects: Some(Objects::config_maps(NAMESPACE, prefix)),
        token: None,
    };
    let loads = [load(Work::Put, "beside"), load(Work::Get(Freshness::Linear), "read-beside")];
    let slices = &Slices { keys: READ.min(slices.keys), ..slices.clone() };
    slices::fill(slices, &loads[1], case.size.value_bytes).await?;

    let progress = Arc::new(Progress::default());
    let mut pairs = [Vec::new(), Vec::new()];
    let mut failures = Failures::default();
    for number in 0..PAIRS_MAX {
        if number >= 2 * slices.pairs && progress.next.load(Ordering::Relaxed) > count {
            break;
        }

        let load = &loads[number % 2];
        let alone = slice(&spec(slices, load, &case.size, 2 * number).await?).await?;

        let client = definitions::client(servers, number / 2)?;
        let hostile = tokio::spawn(write_hostile(client, Arc::clone(&progress)));
        let together = slice(&spec(slices, load, &case.size, 2 * number + 1).await?).await;
        if hostile.is_finished() {
            hostile.await?.context("the hostile client")?;
        } else {
            hostile.abort();
        }
        let together = together?;

        failures.note(&together, Some(&alone));
        if let (Some(ours), Some(alone)) = (p99(&together), p99(&alone)) {
            say(&format!("  {:>2}: {ours:.1} against {alone:.1}", number + 1));
            pairs[number % 2].push(Pair { ours, peer: Some(alone) });
        }
        tokio::time::sleep(REST).await;
    }

    let read = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
    say(&format!(
        "  {} definitions, of which {} were refused, and {} objects, of which {} were refused",
        read(&progress.definitions),
        read(&progress.refused),
        read(&progress.objects),
        read(&progress.refused_objects)
    ));

    let [creates, reads] = &pairs;
    let rows = [(case::HOSTILE_CREATE, creates), (case::HOSTILE_GET, reads)]
        .into_iter()
        .filter_map(|(name, pairs)| Row::of(case.row(name), "ms", pairs));
    let measured = Measured::counted(rows.collect(), creates.len() + reads.len());
    Ok(Measured { failures, baseline: Some("the same client alone"), ..measured })
}

/// Returns hostile schema `number` for the field `spec`, and a `spec` that is costly to validate with it. There are ten
/// shapes, whose size varies a little with the number, so that few schemas are equal.
fn schema(number: usize) -> (Value, Value) {
    let shape = number % 10;
    let more = number / 10;
    match shape {
        0 => deep(20 + more % 6),
        1 => wide(3_000 + more),
        2 => patterns(more),
        3 => loops(340 + more),
        4 => matches(more),
        5 => alternatives(100 + more),
        6 => unique(10_000 + more),
        7 => choices(10_000 + more),
        8 => defaults(100 + more),
        _ => growth(more),
    }
}

fn object(properties: &Value, rules: &[String]) -> Value {
    let rules: Vec<Value> = rules.iter().map(|rule| json!({"rule": rule})).collect();
    json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules})
}

fn list(items: &Value, most: usize) -> Value {
    json!({"type": "array", "maxItems": most, "items": items})
}

fn text(most: usize) -> Value {
    json!({"type": "string", "maxLength": most})
}

/// Objects within objects, with a rule on each level.
fn deep(levels: usize) -> (Value, Value) {
    let mut schema = text(10);
    let mut value = json!("a");
    for _ in 0..levels {
        schema = object(&json!({"a": schema}), &["has(self.a) && self == self".to_owned()]);
        value = json!({"a": value});
    }
    (schema, value)
}

/// Many fields, each with a pattern.
fn wide(fields: usize) -> (Value, Value) {
    let each = |value: &Value| (0..fields).map(|n| (format!("f{n}"), value.clone())).collect::<Map<_, _>>();
    let schema = json!({"type": "string", "pattern": "^([a-z]+[0-9]*)+$"});
    (json!({"type": "object", "properties": each(&schema)}), each(&json!("abcdefghijklmnop1")).into())
}

/// Patterns on which a search with backtracking takes exponential time.
fn patterns(more: usize) -> (Value, Value) {
    let patterns = ["^(a+)+$", "^(a|aa)+$", "^(a|a)*b$", "^(.*a){20}$", "^([ab]*a[ab]{100})*c$", "^(a{1,100}){1,10}$"];
    let long = format!("{}!", "a".repeat(50_000 + more));
    let mut fields = Map::new();
    let mut value = Map::new();
    for (at, pattern) in patterns.iter().enumerate() {
        fields.insert(format!("f{at}"), json!({"type": "string", "pattern": pattern}));
        value.insert(format!("f{at}"), long.as_str().into());
    }
    (json!({"type": "object", "properties": fields}), value.into())
}

/// Ten rules, each of which nearly uses the cost budget of an expression, and which together nearly use that of an
/// object.
fn loops(items: usize) -> (Value, Value) {
    let rule = |at: usize| format!("self.list.all(x, self.list.all(y, x + y >= {at}))");
    let schema = object(&json!({"list": list(&json!({"type": "integer"}), items)}), &[0; 10].map(rule));
    (schema, json!({"list": vec![1; items]}))
}

/// Patterns within expressions, on long texts.
fn matches(more: usize) -> (Value, Value) {
    let rules = ["(a|aa)+$", "[ab]*a[ab]{200}c", "(a{1,50}){1,50}$"]
        .map(|pattern| format!("self.words.all(word, word.matches('{pattern}') || true)"));
    let schema = object(&json!({"words": list(&text(5_000), 20)}), &rules);
    (schema, json!({"words": vec!["ab".repeat(2_400 + more); 20]}))
}

/// Every item of a list is compared with many alternatives.
fn alternatives(count: usize) -> (Value, Value) {
    let any: Vec<Value> = (0..count).map(|n| json!({"properties": {"a": {"pattern": format!("^x{n}$")}}})).collect();
    let item = json!({"type": "object", "properties": {"a": text(100)}, "anyOf": any});
    let schema = json!({"type": "object", "properties": {"list": list(&item, 2_000)}});
    (schema, json!({"list": vec![json!({"a": format!("x{}", count - 1)}); 2_000]}))
}

/// A long set, whose items have to differ.
fn unique(items: usize) -> (Value, Value) {
    let mut set = list(&text(100), items);
    set["x-kubernetes-list-type"] = "set".into();
    let value: Vec<String> = (0..items).map(|n| format!("{}{n}", "x".repeat(50))).collect();
    (json!({"type": "object", "properties": {"set": set}}), json!({"set": value}))
}

/// A long list whose items must each be found in a large `enum`.
fn choices(count: usize) -> (Value, Value) {
    let choices: Vec<String> = (0..count).map(|n| format!("choice{n}")).collect();
    let last = choices.last().cloned().unwrap_or_default();
    let item = json!({"type": "string", "enum": choices});
    (json!({"type": "object", "properties": {"list": list(&item, 2_000)}}), json!({"list": vec![last; 2_000]}))
}

/// Short objects that defaults make long.
fn defaults(fields: usize) -> (Value, Value) {
    let fields: Map<String, Value> =
        (0..fields).map(|n| (format!("f{n}"), json!({"type": "string", "default": "x".repeat(50)}))).collect();
    let item = json!({"type": "object", "properties": fields});
    let schema = json!({"type": "object", "properties": {"list": list(&item, 10_000)}});
    (schema, json!({"list": vec![json!({}); 150]}))
}

/// Texts that an expression makes ten times as long with each step.
fn growth(more: usize) -> (Value, Value) {
    let steps = ".replace('a', 'aaaaaaaaaa')".repeat(3);
    let rule = format!("self.text{steps}.size() > {more} || true");
    (object(&json!({"text": text(100)}), &vec![rule; 10]), json!({"text": "a".repeat(100)}))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Most schemas differ, and each fits into a request.
    #[test]
    fn schemas_differ() {
        let mut schemas: Vec<String> = (0..100).map(|number| schema(number).0.to_string()).collect();
        assert!(schemas.iter().all(|schema| schema.len() < 1 << 20));

        schemas.sort();
        schemas.dedup();
        assert!(schemas.len() >= 70, "{}", schemas.len());
    }
}
