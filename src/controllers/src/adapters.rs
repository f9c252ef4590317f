//! [`Adapters`]: what the servers of custom and external metrics have answered the autoscalers of one cluster. A reconcile
//! never waits for them: it asks, and looks again a moment later.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::Value;

/// How long after its request an answer can be used. That is long enough for an autoscaler that has given up waiting for it.
const KEPT_MS: u64 = 30_000;
/// Requests of one cluster to one API at a time.
const ASKED_MAX: usize = 32;
/// No further request joins the queue of an API once its paths are this long together. That is about 3,000 requests.
const QUEUED_BYTES_MAX: usize = 256 << 10;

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
    /// Each API group has its own requests, so a server that hangs does not delay the other one.
    groups: Mutex<HashMap<&'static str, Requests>>,
}

/// The requests to one API, and their answers. Times are cluster time.
#[derive(Default)]
struct Requests {
    /// The paths in `queued` and in `asked`.
    pending: HashSet<String>,
    queued: VecDeque<String>,
    queued_bytes: usize,
    /// Each with the time at which it was sent.
    asked: Vec<(String, u64, BoxFuture<'static, Answer>)>,
    answers: HashMap<String, Reading>,
    /// When old answers were last removed.
    swept_ms: u64,
}

struct Reading {
    values: Arc<Values>,
    sent_ms: u64,
    arrived_ms: u64,
}

/// The times of an evaluation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(crate) now_ms: u64,
    /// When the previous evaluation of the autoscaler has ended. It wants answers that have arrived since then.
    pub(crate) previous_ms: Option<u64>,
}

impl Adapters {
    pub(crate) fn new(reader: Option<MetricReader>) -> Self {
        Self { reader, groups: Mutex::default() }
    }

    /// Returns `None` until the answer is there.
    pub(crate) fn read(&self, cluster: &str, group: &'static str, path: &str, times: Times) -> Option<Arc<Values>> {
        let Some(reader) = &self.reader else {
            let kind = group.split('.').next().unwrap_or_default();
            return Some(Arc::new(Err(format!("no {kind} metrics API ({group}) registered"))));
        };

        let Times { now_ms, previous_ms } = times;
        let mut groups = self.groups.lock();
        let requests = groups.entry(group).or_default();
        requests.collect_answers(now_ms);
        requests.remove_old_answers(now_ms);

        let is_usable = |reading: &&Reading| {
            previous_ms.is_none_or(|previous| previous < reading.arrived_ms) && now_ms < reading.sent_ms + KEPT_MS
        };
        let values = requests.answers.get(path).filter(is_usable).map(|reading| Arc::clone(&reading.values));
        if values.is_none() {
            requests.enqueue(path);
        }
        requests.send_queued(now_ms, |path| reader(cluster, group, path));

        values
    }
}

impl Requests {
    fn remove_old_answers(&mut self, now_ms: u64) {
        if self.swept_ms + KEPT_MS <= now_ms {
            self.answers.retain(|_, reading| now_ms < reading.sent_ms + KEPT_MS);
            self.swept_ms = now_ms;
        }
    }

    fn enqueue(&mut self, path: &str) {
        if self.queued_bytes < QUEUED_BYTES_MAX && self.pending.insert(path.to_owned()) {
            self.queued.push_back(path.to_owned());
            self.queued_bytes += path.len();
        }
    }

    fn send_queued(&mut self, now_ms: u64, send: impl Fn(String) -> BoxFuture<'static, Answer>) {
        while self.asked.len() < ASKED_MAX
            && let Some(path) = self.queued.pop_front()
        {
            self.queued_bytes -= path.len();
            self.asked.push((path.clone(), now_ms, send(path)));
        }
    }

    fn collect_answers(&mut self, now_ms: u64) {
        self.asked.retain_mut(|(path, sent_ms, request)| {
            let Some(answer) = request.now_or_never() else { return true };

            let values = Arc::new(answer.and_then(|list| parse_values(&list)));
            self.pending.remove(path);
            self.answers.insert(path.clone(), Reading { values, sent_ms: *sent_ms, arrived_ms: now_ms });
            false
        });
    }
}

/// Fails if any value is unreadable, because the sum of the others would remove replicas that are needed.
fn parse_values(list: &Value) -> Values {
    let mut values = Vec::new();
    for (index, item) in field::items(list, &["items"]).iter().enumerate() {
        let amount = item.get("value").and_then(|value| Quantity::from_value(value).ok());
        let amount = amount.ok_or_else(|| format!("items[{index}].value is not a quantity"))?;

        let name = field::text_or_empty(item, &["describedObject", "name"]);
        values.push((name.to_owned(), i128::from(amount.milli_value())));
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;
    use serde_json::json;

    use super::*;

    /// The requests that have been sent and not answered.
    type Sent = Arc<Mutex<VecDeque<(String, oneshot::Sender<Value>)>>>;

    const FIRST: Times = Times { now_ms: 1, previous_ms: None };

    fn start() -> (Adapters, Sent) {
        let sent = Sent::default();
        let noted = Arc::clone(&sent);
        let reader = move |_: &str, _: &'static str, path: String| {
            let (answer, answered) = oneshot::channel();
            noted.lock().push_back((path, answer));
            answered.map(|list| list.map_err(|error| error.to_string())).boxed()
        };
        (Adapters::new(Some(Arc::new(reader))), sent)
    }

    fn name_last_request(sent: &Sent) -> String {
        sent.lock().back().expect("a request").0.clone()
    }

    #[test]
    fn an_api_that_hangs_does_not_delay_the_other() {
        let (adapters, sent) = start();
        for number in 0..2 * ASKED_MAX {
            adapters.read("c", "custom", &number.to_string(), FIRST);
        }
        assert_eq!(sent.lock().len(), ASKED_MAX);

        adapters.read("c", "external", "queue", FIRST);
        assert_eq!(name_last_request(&sent), "queue");
    }

    #[test]
    fn requests_are_sent_in_their_order() {
        let (adapters, sent) = start();
        for number in 0..ASKED_MAX {
            adapters.read("c", "custom", &number.to_string(), FIRST);
        }
        adapters.read("c", "custom", "early", FIRST);

        sent.lock().pop_front();
        adapters.read("c", "custom", "late", FIRST);
        assert_eq!(name_last_request(&sent), "early");
    }

    #[test]
    fn the_queue_is_limited() {
        let (adapters, _sent) = start();
        for number in 0..1_000 {
            adapters.read("c", "custom", &format!("{number:01024}"), FIRST);
        }
        assert_eq!(adapters.groups.lock()["custom"].pending.len(), ASKED_MAX + QUEUED_BYTES_MAX / 1_024);
    }

    #[test]
    fn an_answer_serves_one_evaluation_of_each_autoscaler_until_it_is_old() {
        for (now_ms, previous_ms, is_used) in
            [(20, None, true), (KEPT_MS, Some(19), true), (KEPT_MS + 1, None, false), (15_020, Some(20), false)]
        {
            let (adapters, sent) = start();
            let read = |now_ms, previous_ms| adapters.read("c", "external", "queue", Times { now_ms, previous_ms });
            assert_eq!(read(1, None), None);
            let (_, answer) = sent.lock().pop_front().expect("a request");
            answer.send(json!({"items": [{"value": "2"}]})).expect("awaited");
            assert_eq!(read(20, None), Some(Arc::new(Ok(vec![(String::new(), 2_000)]))));

            assert_eq!(read(now_ms, previous_ms).is_some(), is_used, "at {now_ms} after {previous_ms:?}");
            assert_eq!(sent.lock().is_empty(), is_used, "at {now_ms} after {previous_ms:?}");
        }
    }

    #[test]
    fn an_answer_that_is_collected_late_is_neither_used_nor_kept() {
        let (adapters, sent) = start();
        adapters.read("c", "external", "queue", FIRST);
        let (_, answer) = sent.lock().pop_front().expect("a request");
        answer.send(json!({"items": [{"value": "2"}]})).expect("awaited");

        assert_eq!(adapters.read("c", "external", "queue", Times { now_ms: 2 * KEPT_MS, ..FIRST }), None);
        assert!(adapters.groups.lock()["external"].answers.is_empty());
    }

    #[test]
    fn one_unreadable_value_fails_the_answer() {
        let list = json!({"items": [{"value": "1"}, {"value": "NaN"}]});
        assert_eq!(parse_values(&list), Err("items[1].value is not a quantity".to_owned()));
    }
}
