//! [`RequestMetrics`]: counts and times the requests of both APIs, and logs their ends and the stages of slow ones.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use http_body::Body as _;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use quilt_api_types::console::Traffic;
use quilt_raft::{Stage, StageGuard, Stopwatch};
use tracing::Span;

use super::observed_body::{ObservedBody, Observer, Polled};
use super::request_labels::RequestLabels;

const SLOW: Duration = Duration::from_secs(1);
/// When all requests are slow or fail, only so many are logged in a second.
const LOGGED_MAX: u32 = 10;
/// The client chooses path and audit id.
const TEXT_BYTES_MAX: usize = 400;
/// As in nginx, for a request whose client has left before the response.
const CLIENT_LEFT: u16 = 499;

/// Those of kube-apiserver, which rules name by their bounds, and one below them.
const BUCKETS: [f64; 24] = [
    0.001, 0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0,
    30.0, 45.0, 60.0,
];

type Code = [(&'static str, u16); 1];
type Pairs = Vec<(&'static str, &'static str)>;

#[derive(Default)]
pub(crate) struct RequestMetrics {
    kubernetes: OfApi,
    quilt: OfApi,
    mutating: Gauge,
    read_only: Gauge,
    long_running: Family<Pairs, Gauge>,
    slow: Counter,
    /// For the charts of the console.
    pub(crate) traffic: Mutex<Traffic>,
    /// The start of the current second, and the slow requests since.
    logged: Mutex<Option<(Instant, u32)>>,
}

impl RequestMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        for (api, total, duration) in [
            (&self.kubernetes, "apiserver_request", "apiserver_request_duration_seconds"),
            (&self.quilt, "quiltd_api_requests", "quiltd_api_request_duration_seconds"),
        ] {
            registry.register(total, "Requests that have ended, by the code of their response", api.total.clone());
            registry.register(duration, "Time from a request to the end of its response", api.duration.clone());
        }
        let sli = "apiserver_request_sli_duration_seconds";
        let help = "The same durations, for the rules about availability";
        registry.register(sli, help, self.kubernetes.duration.clone());
        let (major, minor) = quilt_values::well_known::KUBERNETES_VERSION;
        let build = [
            ("major", major.to_string()),
            ("minor", minor.to_string()),
            ("git_version", format!("v{major}.{minor}.0")),
        ];
        registry.register("kubernetes_build", "The version of Kubernetes that is served", Info::new(build));
        let in_flight = Family::<_, Gauge>::default();
        for (kind, gauge) in [("mutating", &self.mutating), ("readOnly", &self.read_only)] {
            in_flight.get_or_create(&[("request_kind", kind)]).set(gauge.get());
        }
        registry.register(
            "apiserver_current_inflight_requests",
            "Requests under way that are not long-running",
            in_flight,
        );
        registry.register("apiserver_longrunning_requests", "Open watches and streams", self.long_running.clone());
        registry.register("quiltd_slow_requests", "Requests that took more than a second", self.slow.clone());
    }

    fn add_traffic(&self, code: u16, took: Duration) {
        let (micros, mut traffic) = (u64::try_from(took.as_micros()).unwrap_or(u64::MAX), self.traffic.lock());
        traffic.requests += 1;
        traffic.errors += u64::from(code == 429 || code >= 500);
        traffic.total_us = traffic.total_us.saturating_add(micros);
        let last = traffic.latency.len() - 1;
        traffic.latency[(0..last).find(|bucket| micros < 128_u64 << bucket).unwrap_or(last)] += 1;
    }

    fn may_log(&self, now: Instant) -> bool {
        admit_line(&self.logged, now)
    }
}

/// Whether the log has room for another line of a kind. `logged` has the start of the current second, and the lines since.
pub(crate) fn admit_line(logged: &Mutex<Option<(Instant, u32)>>, now: Instant) -> bool {
    let mut logged = logged.lock();
    let (since, count) = logged.filter(|(since, _)| now < *since + SLOW).unwrap_or((now, 0));
    *logged = Some((since, count.saturating_add(1)));
    count < LOGGED_MAX
}

struct OfApi {
    total: Family<(Code, Pairs), Counter>,
    duration: Family<Pairs, Histogram>,
    /// The series of both families, so that a request costs one lookup and no allocation.
    series: Mutex<HashMap<RequestLabels, Series>>,
}

struct Series {
    duration: Histogram,
    by_code: BTreeMap<u16, Counter>,
}

impl Default for OfApi {
    fn default() -> Self {
        Self {
            total: Family::default(),
            duration: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            series: Mutex::default(),
        }
    }
}

impl OfApi {
    fn count(&self, labels: &RequestLabels, code: u16, took: Duration) {
        let pairs = || {
            let dry_run = labels.routes.is_none().then_some(("dry_run", if labels.is_dry_run { "All" } else { "" }));
            let mut pairs: Pairs = labels.pairs().into_iter().chain(dry_run).collect();
            pairs.sort_unstable();
            pairs
        };
        let mut all = self.series.lock();
        let new = || Series { duration: self.duration.get_or_create_owned(&pairs()), by_code: BTreeMap::new() };
        let series = all.entry(*labels).or_insert_with(new);
        series.duration.observe(took.as_secs_f64());
        series
            .by_code
            .entry(code)
            .or_insert_with(|| self.total.get_or_create_owned(&([("code", code)], pairs())))
            .inc();
    }
}

/// Counts in a gauge until it is dropped.
struct Open(Gauge);

impl Open {
    fn count_in(gauge: Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A request under way. It is counted when this is dropped, so also if its client leaves.
pub(crate) struct MeasuredRequest {
    /// The request completes them, on any thread.
    pub(crate) labels: Arc<Mutex<RequestLabels>>,
    pub(crate) stopwatch: Stopwatch,
    pub(crate) code: u16,
    metrics: Arc<RequestMetrics>,
    uri: Uri,
    audit_id: Option<HeaderValue>,
    span: Span,
    open: Option<Open>,
    sending: Option<StageGuard>,
}

impl MeasuredRequest {
    pub(crate) fn begin(
        metrics: &Arc<RequestMetrics>,
        request: &Request<Body>,
        is_quilt: bool,
        audit_id: Option<HeaderValue>,
        span: Span,
    ) -> Self {
        let mut labels = RequestLabels::of(request.method());
        if is_quilt {
            labels.name_quilt_route(request.uri());
        }
        let in_flight = if request.method().is_safe() { &metrics.read_only } else { &metrics.mutating };
        Self {
            labels: Arc::new(Mutex::new(labels)),
            stopwatch: Stopwatch::start(),
            code: CLIENT_LEFT,
            metrics: Arc::clone(metrics),
            uri: request.uri().clone(),
            audit_id,
            span,
            open: (!is_quilt).then(|| Open::count_in(in_flight.clone())),
            sending: None,
        }
    }

    /// A response that is streamed is measured to its end.
    pub(crate) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        self.code = response.status().as_u16();
        if !response.status().is_success() || response.body().size_hint().exact().is_some() {
            return response;
        }
        let labels = *self.labels.lock();
        if labels.is_long_running() && labels.routes.is_none() {
            self.open = Some(Open::count_in(self.metrics.long_running.get_or_create_owned(&labels.pairs())));
            // They would keep the buffer of the connection that they were read into.
            (self.uri, self.audit_id) = (Uri::default(), None);
        }
        self.sending = self.stopwatch.clone().enter(Stage::Send);
        response.map(|body| ObservedBody::wrap(body, self))
    }

    fn log(&self, took: Duration) {
        let spent = |stage| Some(millis(self.stopwatch.spent(stage))).filter(|ms| *ms > 0);
        tracing::info!(
            audit_id = clip(self.audit_id.as_ref().and_then(|id| id.to_str().ok()).unwrap_or_default()),
            verb = self.labels.lock().verb,
            path = clip(self.uri.path()),
            code = self.code,
            total_ms = millis(took),
            queue_ms = spent(Stage::Queue),
            receive_ms = spent(Stage::Receive),
            read_ms = spent(Stage::Read),
            admission_ms = spent(Stage::Admission),
            webhook_ms = spent(Stage::Webhook),
            forward_ms = spent(Stage::Forward),
            sync_ms = spent(Stage::Sync),
            apply_ms = spent(Stage::Apply),
            send_ms = spent(Stage::Send),
            other_ms = spent(Stage::Other),
            "slow request"
        );
    }
}

/// Shortens a text that a client has chosen, for the log.
pub(crate) fn clip(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Observer for MeasuredRequest {
    fn polled(&mut self, _: &Polled) {}

    fn dropped(&mut self, _: &mut Body) {}
}

impl Drop for MeasuredRequest {
    fn drop(&mut self) {
        let took = self.stopwatch.stop();
        let metrics = &self.metrics;
        let labels = *self.labels.lock();
        let labels = if StatusCode::UNAUTHORIZED == self.code { labels.without_resource() } else { labels };
        let api = if labels.routes.is_some() { &metrics.quilt } else { &metrics.kubernetes };
        api.count(&labels, self.code, took);
        let is_observer =
            ["/api/admin/", "/api/console/", "/readyz"].iter().any(|path| self.uri.path().starts_with(path));
        // A heartbeat waits for its batch on purpose, which would look like a spike of latency every ten seconds.
        let is_heartbeat = labels.routes.is_some() && self.uri.path().ends_with("/heartbeat");
        if !is_observer && !is_heartbeat && !labels.is_long_running() {
            metrics.add_traffic(self.code, took);
        }

        let _entered = self.span.enter();
        tracing::debug!(code = self.code, total_ms = millis(took), "request finished");
        if took > SLOW && !labels.is_long_running() {
            metrics.slow.inc();
            if metrics.may_log(Instant::now()) {
                self.log(took);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_are_not_in_the_charts_of_the_console() {
        let metrics = Arc::<RequestMetrics>::default();
        for (route, requests) in [("heartbeat", 0), ("events", 1)] {
            let request = Request::post(format!("/api/agent/clusters/c/nodes/n/{route}")).body(Body::empty());
            drop(MeasuredRequest::begin(&metrics, &request.expect("a request"), true, None, Span::none()));
            assert_eq!(metrics.traffic.lock().requests, requests);
        }
    }
}
