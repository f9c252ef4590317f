//! [`RequestMetrics`]: counts and times the requests of the Kubernetes API and of quiltd's own Quilt API. Also logs the
//! end of each request, and where a slow request has spent its time.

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

/// A request that takes longer is logged as slow.
const SLOW: Duration = Duration::from_secs(1);
/// The most lines of one kind that are logged in a second, in case all requests are slow or fail.
const LOGGED_MAX: u32 = 10;
/// The longest logged text that a client chooses, such as a path or an audit id.
const TEXT_BYTES_MAX: usize = 400;
/// The status code of a request whose client has left before the response, as in nginx.
const CLIENT_LEFT: u16 = 499;

/// The histogram buckets of kube-apiserver, whose bounds appear in Prometheus rules, and one smaller bucket.
const BUCKETS: [f64; 24] = [
    0.001, 0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0,
    30.0, 45.0, 60.0,
];

type CodeLabel = [(&'static str, u16); 1];
type LabelPairs = Vec<(&'static str, &'static str)>;

#[derive(Default)]
pub(crate) struct RequestMetrics {
    kubernetes: ApiMetrics,
    quilt: ApiMetrics,
    mutating: Gauge,
    read_only: Gauge,
    long_running: Family<LabelPairs, Gauge>,
    slow: Counter,
    /// Totals of requests, errors and latency for the charts of the web console.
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
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);

        let mut traffic = self.traffic.lock();
        traffic.requests += 1;
        traffic.errors += u64::from(code == 429 || code >= 500);
        traffic.total_us = traffic.total_us.saturating_add(micros);

        let last = traffic.latency.len() - 1;
        let bucket = (0..last).find(|bucket| micros < 128_u64 << bucket).unwrap_or(last);
        traffic.latency[bucket] += 1;
    }

    fn may_log(&self, now: Instant) -> bool {
        admit_line(&self.logged, now)
    }
}

/// Counts a log line against a rate limit with a fixed window, and returns whether the line may be logged. `logged` has
/// the start of the current second, and the lines since.
pub(crate) fn admit_line(logged: &Mutex<Option<(Instant, u32)>>, now: Instant) -> bool {
    let mut logged = logged.lock();
    let (since, count) = logged.filter(|(since, _)| now < *since + SLOW).unwrap_or((now, 0));
    *logged = Some((since, count.saturating_add(1)));
    count < LOGGED_MAX
}

/// The request counters and histograms of one of the two APIs.
struct ApiMetrics {
    total: Family<(CodeLabel, LabelPairs), Counter>,
    duration: Family<LabelPairs, Histogram>,
    /// The series of both families, so that a request costs one lookup and no allocation.
    series: Mutex<HashMap<RequestLabels, Series>>,
}

struct Series {
    duration: Histogram,
    by_code: BTreeMap<u16, Counter>,
}

impl Default for ApiMetrics {
    fn default() -> Self {
        Self {
            total: Family::default(),
            duration: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            series: Mutex::default(),
        }
    }
}

impl ApiMetrics {
    fn count(&self, labels: &RequestLabels, code: u16, took: Duration) {
        let mut all = self.series.lock();
        let series = all.entry(*labels).or_insert_with(|| Series {
            duration: self.duration.get_or_create_owned(&sorted_pairs(labels)),
            by_code: BTreeMap::new(),
        });
        series.duration.observe(took.as_secs_f64());

        let counter = series
            .by_code
            .entry(code)
            .or_insert_with(|| self.total.get_or_create_owned(&([("code", code)], sorted_pairs(labels))));
        counter.inc();
    }
}

/// Returns all labels of a series, sorted by name. Only the Kubernetes API has `dry_run`.
fn sorted_pairs(labels: &RequestLabels) -> LabelPairs {
    let mut pairs = labels.pairs();
    if labels.routes.is_none() {
        pairs.push(("dry_run", if labels.is_dry_run { "All" } else { "" }));
    }

    pairs.sort_unstable();
    pairs
}

/// Adds one to a gauge until it is dropped.
struct GaugeGuard(Gauge);

impl GaugeGuard {
    fn count_in(gauge: Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A request under way. It is counted when this value is dropped, so a request whose client leaves is counted too.
pub(crate) struct MeasuredRequest {
    /// The labels, which the handler completes as it learns more, on any thread.
    pub(crate) labels: Arc<Mutex<RequestLabels>>,
    pub(crate) stopwatch: Stopwatch,
    pub(crate) code: u16,
    metrics: Arc<RequestMetrics>,
    uri: Uri,
    audit_id: Option<HeaderValue>,
    span: Span,
    open: Option<GaugeGuard>,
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
        let mut labels = RequestLabels::from_method(request.method());
        if is_quilt {
            labels.name_quilt_route(request.uri());
        }

        let in_flight = if request.method().is_safe() { &metrics.read_only } else { &metrics.mutating };
        let open = if is_quilt { None } else { Some(GaugeGuard::count_in(in_flight.clone())) };

        Self {
            labels: Arc::new(Mutex::new(labels)),
            stopwatch: Stopwatch::start(),
            code: CLIENT_LEFT,
            metrics: Arc::clone(metrics),
            uri: request.uri().clone(),
            audit_id,
            span,
            open,
            sending: None,
        }
    }

    /// Records the status of the response. A streamed response is measured until its body is dropped.
    pub(crate) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        self.code = response.status().as_u16();
        if !response.status().is_success() || response.body().size_hint().exact().is_some() {
            return response;
        }

        let labels = *self.labels.lock();
        if labels.is_long_running() && labels.routes.is_none() {
            self.open = Some(GaugeGuard::count_in(self.metrics.long_running.get_or_create_owned(&labels.pairs())));
            // Drop the URI and the audit id. They point into the connection's read buffer, and would keep that buffer
            // allocated for as long as the stream lasts.
            self.uri = Uri::default();
            self.audit_id = None;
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
        // Leave the heartbeats of node agents out of the web console's charts. The replica delays heartbeats on
        // purpose, to process them in batches, and that delay would look like a spike of latency every ten seconds.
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
