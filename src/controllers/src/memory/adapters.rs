//! [`Adapters`]: the requests of one cluster's autoscalers to metrics adapters, which are the servers of custom and
//! external metrics, and their answers. A reconcile never blocks on an adapter: it starts a request, and runs again a
//! moment later to look for the answer. An *evaluation* is one attempt of an autoscaler to read all its metrics, and
//! may span several reconciles.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::Value;

/// How long an answer can be used after its request, and how long a request stays queued after an autoscaler has last asked
/// for it. That is long enough for an autoscaler that has given up waiting to begin its next evaluation.
const KEPT_MS: u64 = 30_000;
/// Most requests of one cluster in flight to one of the two APIs, those of custom and of external metrics.
const ASKED_MAX: usize = 32;
/// No further request joins the queue of an API once its paths are this long together. That is about 3,000 requests.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// The memory for the answers of one API to one cluster. Reading further metrics fails while it is used up.
const KEPT_BYTES_MAX: usize = 24 << 20;
/// The part of `KEPT_BYTES_MAX` that only small answers get, so that one autoscaler with large answers does not stop
/// the others.
const RESERVED_BYTES: usize = 8 << 20;
/// A small answer has the values of about 200 Pods at most.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// The least time between two removals of expired requests and answers.
const SWEEP_MS: u64 = 1_000;

/// An adapter's list of metric values, or an error message for the user.
pub type Answer = Result<Value, String>;
/// The part of an answer that is kept: the name of each described object, with its value in thousandths.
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

/// The requests to one API, and their answers. Times are cluster time, the clock that leaders stamp on log entries.
#[derive(Default)]
struct Requests {
    /// The paths in `queued` (not sent yet) and in `asked` (sent), each with the last time at which an autoscaler has
    /// asked for it.
    pending: HashMap<String, u64>,
    queued: VecDeque<String>,
    queued_bytes: usize,
    /// The requests in flight, each with its path and the time at which it was sent.
    asked: Vec<(String, u64, BoxFuture<'static, Answer>)>,
    answers: HashMap<String, Reading>,
    kept_bytes: usize,
    /// When expired requests and answers were last removed.
    swept_ms: u64,
}

/// An answer that is kept.
struct Reading {
    values: Arc<Values>,
    sent_ms: u64,
    arrived_ms: u64,
    /// The answer's share of [`Requests::kept_bytes`].
    bytes: usize,
}

/// The times of an autoscaler's evaluation, which decide whether it can use an answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(crate) now_ms: u64,
    /// When the evaluation has begun.
    pub(crate) begun_ms: u64,
    /// When the previous evaluation gave up waiting for answers, if it did. This evaluation may use the answers that
    /// have arrived since. Otherwise an autoscaler at the end of a long queue would never get an answer in time.
    pub(crate) timed_out_ms: Option<u64>,
    /// Since when the autoscaler's target is known to have its present number of replicas. The answer to an earlier
    /// request is not used, because it has measured another number of replicas.
    pub(crate) scaled_ms: u64,
}

impl Reading {
    fn is_usable(&self, times: Times) -> bool {
        let is_fresh = self.sent_ms >= times.begun_ms;
        let is_late = times.timed_out_ms.is_some_and(|timed_out_ms| timed_out_ms < self.arrived_ms);
        (is_fresh || is_late) && self.sent_ms >= times.scaled_ms && !self.is_old(times.now_ms)
    }

    const fn is_old(&self, now_ms: u64) -> bool {
        self.sent_ms + KEPT_MS <= now_ms
    }
}

impl Adapters {
    pub(crate) fn new(reader: Option<MetricReader>) -> Self {
        Self { reader, groups: Mutex::default() }
    }

    /// Returns the values at `path`. Until a usable answer is there, it requests one and returns `None`.
    pub(crate) fn read(&self, cluster: &str, group: &'static str, path: &str, times: Times) -> Option<Arc<Values>> {
        let Some(reader) = &self.reader else {
            let kind = group.split('.').next().unwrap_or_default();
            return Some(Arc::new(Err(format!("no {kind} metrics API ({group}) registered"))));
        };

        let mut groups = self.groups.lock();
        let requests = groups.entry(group).or_default();
        requests.update(times.now_ms);

        let usable = requests.answers.get(path).filter(|reading| reading.is_usable(times));
        let values = usable.map(|reading| Arc::clone(&reading.values));
        if requests.kept_bytes >= KEPT_BYTES_MAX {
            return values.or_else(|| Some(Arc::new(Err(describe_memory_limit()))));
        }

        if values.is_none() {
            requests.enqueue(path, times.now_ms);
        }
        requests.send_queued(times.now_ms, |path| reader(cluster, group, path));

        values
    }

    /// Whether this evaluation has sent the request for `path` before the target's number of replicas last changed.
    pub(crate) fn is_outdated(&self, group: &str, path: &str, times: Times) -> bool {
        let groups = self.groups.lock();
        let Some(requests) = groups.get(group) else { return false };

        let answered = requests.answers.get(path).map(|reading| reading.sent_ms);
        let open = requests.asked.iter().filter(|(asked, ..)| asked == path).map(|(_, sent_ms, _)| *sent_ms);
        open.chain(answered).any(|sent_ms| (times.begun_ms..times.scaled_ms).contains(&sent_ms))
    }

    /// Frees the expired requests and answers of all APIs, also of those that no autoscaler reads any more.
    pub(crate) fn remove_expired(&self, now_ms: u64) {
        for requests in self.groups.lock().values_mut() {
            requests.update(now_ms);
        }
    }

    /// Drops the requests that have not been sent.
    pub(crate) fn clear_queues(&self) {
        for requests in self.groups.lock().values_mut() {
            requests.retain_queued(|_| false);
        }
    }

    /// Whether no request is pending, and no answer is kept.
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.lock().values().all(|requests| requests.pending.is_empty() && requests.answers.is_empty())
    }
}

impl Requests {
    /// Collects the answers that have arrived, and removes the requests and answers that have expired.
    fn update(&mut self, now_ms: u64) {
        self.collect_answers(now_ms);

        if self.swept_ms + SWEEP_MS <= now_ms {
            self.retain_queued(|wanted_ms| now_ms < wanted_ms + KEPT_MS);
            self.answers.retain(|_, reading| !reading.is_old(now_ms));
            self.kept_bytes = self.answers.values().map(|reading| reading.bytes).sum();
            self.swept_ms = now_ms;
        }
    }

    /// Removes the queued requests that `keep` rejects. It gets the last time at which an autoscaler has asked for each.
    fn retain_queued(&mut self, keep: impl Fn(u64) -> bool) {
        self.queued.retain(|path| {
            let is_wanted = self.pending.get(path).is_some_and(|wanted_ms| keep(*wanted_ms));
            if !is_wanted {
                self.pending.remove(path);
                self.queued_bytes -= path.len();
            }
            is_wanted
        });
    }

    fn enqueue(&mut self, path: &str, now_ms: u64) {
        if let Some(wanted_ms) = self.pending.get_mut(path) {
            *wanted_ms = now_ms;
        } else if self.queued_bytes < QUEUED_BYTES_MAX {
            self.pending.insert(path.to_owned(), now_ms);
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

            self.pending.remove(path);
            if let Some(replaced) = self.answers.remove(path) {
                self.kept_bytes -= replaced.bytes;
            }

            let mut values = answer.and_then(|list| parse_values(&list));
            if !has_room(self.kept_bytes, count_bytes(path, &values)) {
                values = Err(describe_memory_limit());
            }
            let bytes = count_bytes(path, &values);
            self.kept_bytes += bytes;

            let reading = Reading { values: Arc::new(values), sent_ms: *sent_ms, arrived_ms: now_ms, bytes };
            self.answers.insert(path.clone(), reading);
            false
        });
    }
}

const fn has_room(kept_bytes: usize, bytes: usize) -> bool {
    let reserved = if bytes > SMALL_BYTES_MAX { RESERVED_BYTES } else { 0 };
    kept_bytes + bytes + reserved <= KEPT_BYTES_MAX
}

fn count_bytes(path: &str, values: &Values) -> usize {
    let content: usize = match values {
        Ok(values) => values.iter().map(|item| size_of_val(item) + item.0.len()).sum(),
        Err(message) => message.len(),
    };
    size_of::<(String, Reading, Values)>() + path.len() + content
}

fn describe_memory_limit() -> String {
    let secs = KEPT_MS / 1_000;
    let mib = (KEPT_BYTES_MAX - RESERVED_BYTES) >> 20;
    format!("its answers of the last {secs} s take more than {mib} MiB; select fewer values, or use fewer metrics")
}

/// Reads the values of an answer. Fails if any value is unreadable, because the sum of the others would be too low, and
/// the autoscaler would remove replicas that are needed.
fn parse_values(list: &Value) -> Values {
    let items = field::items(list, &["items"]);
    let mut values = Vec::with_capacity(items.len());
    for (index, item) in items.iter().enumerate() {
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

    const FIRST: Times = begin_at(1);

    const fn begin_at(now_ms: u64) -> Times {
        Times { now_ms, begun_ms: now_ms, timed_out_ms: None, scaled_ms: 0 }
    }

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

    /// Requests so many different paths of the custom API.
    fn request_numbers(adapters: &Adapters, count: usize) {
        for number in 0..count {
            adapters.read("c", "custom", &number.to_string(), FIRST);
        }
    }

    fn name_last_request(sent: &Sent) -> String {
        sent.lock().back().expect("a request").0.clone()
    }

    #[test]
    fn an_api_that_hangs_does_not_delay_the_other() {
        let (adapters, sent) = start();
        request_numbers(&adapters, 2 * ASKED_MAX);
        assert_eq!(sent.lock().len(), ASKED_MAX);

        adapters.read("c", "external", "queue", FIRST);
        assert_eq!(name_last_request(&sent), "queue");
    }

    #[test]
    fn requests_are_sent_in_their_order() {
        let (adapters, sent) = start();
        request_numbers(&adapters, ASKED_MAX);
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
    fn an_answer_serves_the_evaluations_that_have_waited_for_it_until_it_is_old() {
        for (times, is_used) in [
            (Times { now_ms: KEPT_MS, ..FIRST }, true),
            (Times { now_ms: KEPT_MS + 1, ..FIRST }, false),
            (Times { now_ms: 20, ..begin_at(2) }, false),
            (Times { timed_out_ms: Some(19), ..begin_at(KEPT_MS) }, true),
            (Times { timed_out_ms: Some(19), ..begin_at(KEPT_MS + 1) }, false),
            (Times { timed_out_ms: Some(20), ..begin_at(15_020) }, false),
            (Times { now_ms: 20, scaled_ms: 1, ..FIRST }, true),
            (Times { now_ms: 20, scaled_ms: 2, ..FIRST }, false),
            (Times { timed_out_ms: Some(19), scaled_ms: 2, ..begin_at(KEPT_MS) }, false),
        ] {
            let (adapters, sent) = start();
            let read = |times| adapters.read("c", "external", "queue", times);
            assert_eq!(read(FIRST), None);
            let (_, answer) = sent.lock().pop_front().expect("a request");
            answer.send(json!({"items": [{"value": "2"}]})).expect("awaited");
            assert_eq!(read(Times { now_ms: 20, ..FIRST }), Some(Arc::new(Ok(vec![(String::new(), 2_000)]))));

            assert_eq!(read(times).is_some(), is_used, "{times:?}");
            assert_eq!(sent.lock().is_empty(), is_used, "{times:?}");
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

    /// Requests a path, answers with a value whose name has so many bytes, and returns whether the answer was kept.
    fn is_kept(adapters: &Adapters, sent: &Sent, path: &str, bytes: usize) -> bool {
        adapters.read("c", "custom", path, FIRST);
        let list = json!({"items": [{"value": "1", "describedObject": {"name": "x".repeat(bytes)}}]});
        if let Some((_, answer)) = sent.lock().pop_front() {
            answer.send(list).expect("awaited");
        }

        let values = adapters.read("c", "custom", path, FIRST).expect("an answer");
        if let Err(message) = &*values {
            assert_eq!(*message, describe_memory_limit());
        }
        values.is_ok()
    }

    #[test]
    fn large_answers_leave_room_for_small_ones() {
        let (adapters, sent) = start();
        let large = (0..8).filter(|number| is_kept(&adapters, &sent, &number.to_string(), 5 << 20));
        assert_eq!(large.count(), 3);

        assert!(is_kept(&adapters, &sent, "small", 100));
    }

    #[test]
    fn metrics_fail_while_the_kept_answers_are_too_large() {
        let (adapters, sent) = start();
        let kept = (0..2_000).filter(|number| is_kept(&adapters, &sent, &number.to_string(), 15 << 10)).count();
        assert!((1_600..=KEPT_BYTES_MAX / (15 << 10)).contains(&kept), "{kept}");
        assert!(adapters.groups.lock()["custom"].kept_bytes < KEPT_BYTES_MAX + 1_024);

        assert_eq!(adapters.read("c", "custom", "further", begin_at(KEPT_MS + 1)), None);
        assert_eq!(name_last_request(&sent), "further");
    }

    #[test]
    fn a_request_leaves_the_queue_when_nobody_asks_for_it_any_more() {
        let (adapters, sent) = start();
        request_numbers(&adapters, ASKED_MAX);
        adapters.read("c", "custom", "abandoned", FIRST);
        adapters.read("c", "custom", "wanted", FIRST);
        adapters.read("c", "custom", "wanted", begin_at(KEPT_MS / 2));

        sent.lock().clear();
        adapters.read("c", "custom", "new", begin_at(KEPT_MS + 1));
        let paths: Vec<String> = sent.lock().iter().map(|(path, _)| path.clone()).collect();
        assert_eq!(paths, ["wanted", "new"]);
        assert_eq!(adapters.groups.lock()["custom"].queued_bytes, 0);
    }

    #[test]
    fn one_unreadable_value_fails_the_answer() {
        let list = json!({"items": [{"value": "1"}, {"value": "NaN"}]});
        assert_eq!(parse_values(&list), Err("items[1].value is not a quantity".to_owned()));
    }
}
