//! [`Adapters`]: what the servers of custom and external metrics have answered the autoscalers of one cluster. A reconcile
//! never waits for them: it asks, and looks again a moment later.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::Value;

/// How long an answer is used. Less than the interval of an autoscaler, and more than a request may take.
const KEPT_MS: u64 = 10_000;
/// Requests of one cluster at a time.
const ASKED_MAX: usize = 32;

/// A list of values, or a text for the user.
pub type Answer = Result<Value, String>;
/// What is kept of an answer: the name of each described object, with its value in thousandths.
type Values = Result<Vec<(String, i128)>, String>;

/// Starts a request, given a cluster, an API group and a path below its version. The request goes on without being polled,
/// and ends within seconds.
pub type MetricReader = Arc<dyn Fn(&str, &'static str, String) -> BoxFuture<'static, Answer> + Send + Sync>;

#[derive(Default)]
pub struct Adapters {
    reader: Option<MetricReader>,
    /// By group and path.
    readings: Mutex<HashMap<(&'static str, String), Reading>>,
}

enum Reading {
    Asked(BoxFuture<'static, Answer>),
    /// With the cluster time of its arrival.
    Answered(Arc<Values>, u64),
}

impl Adapters {
    pub(crate) fn new(reader: Option<MetricReader>) -> Self {
        Self { reader, readings: Mutex::default() }
    }

    /// `None` until the answer is there.
    pub(crate) fn read(&self, cluster: &str, group: &'static str, path: String, now_ms: u64) -> Option<Arc<Values>> {
        let Some(reader) = &self.reader else {
            let kind = group.split('.').next().unwrap_or_default();
            return Some(Arc::new(Err(format!("no {kind} metrics API ({group}) registered"))));
        };
        let (mut readings, key) = (self.readings.lock(), (group, path));
        readings.retain(|_, reading| !matches!(reading, Reading::Answered(_, at) if *at + KEPT_MS <= now_ms));
        let asked = readings.values().filter(|reading| matches!(reading, Reading::Asked(_))).count();
        if asked < ASKED_MAX && !readings.contains_key(&key) {
            readings.insert(key.clone(), Reading::Asked(reader(cluster, group, key.1.clone())));
        }
        for reading in readings.values_mut() {
            if let Reading::Asked(request) = reading
                && let Some(answer) = request.now_or_never()
            {
                *reading = Reading::Answered(Arc::new(answer.as_ref().map(values).map_err(String::clone)), now_ms);
            }
        }
        match readings.get(&key)? {
            Reading::Answered(answer, _) => Some(Arc::clone(answer)),
            Reading::Asked(_) => None,
        }
    }
}

fn values(list: &Value) -> Vec<(String, i128)> {
    let value = |item: &Value| {
        let amount = Quantity::from_value(item.get("value")?).ok()?;
        Some((field::text_or_empty(item, &["describedObject", "name"]).to_owned(), i128::from(amount.milli_value())))
    };
    field::items(list, &["items"]).iter().filter_map(value).collect()
}
