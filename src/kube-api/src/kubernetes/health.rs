//! Serves `/healthz`, `/livez` and `/readyz`. The checks read only local state, because a probe must not wait for a
//! leader.
//!
//! At the root of the API these paths need no credential. Below `/clusters/{id}` they do.

use std::sync::Arc;

use axum::body::Body;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quilt_raft::{Consistency, Contact};

use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::http::route::Endpoint;
use crate::kubernetes::context::Api;

/// The deadline of a local read, which only waits while the replica catches up after its start.
const LOCAL_READ_DEADLINE: std::time::Duration = std::time::Duration::from_millis(100);

struct Check {
    name: &'static str,
    failure: Option<String>,
}

/// The results of the checks, for `/metrics/slis`.
#[derive(Default)]
pub(super) struct HealthMetrics {
    latest: Family<[(&'static str, &'static str); 2], Gauge>,
    total: Family<[(&'static str, &'static str); 3], Counter>,
}

/// Returns the metrics of the health checks. It runs all checks first, because the metrics would otherwise be missing
/// or outdated if nothing probes this replica.
pub(super) async fn collect_metrics(api: &Arc<Api>) -> Registry {
    for endpoint in [Endpoint::Healthz, Endpoint::Livez, Endpoint::Readyz] {
        check(api, endpoint).await;
    }

    let mut registry = Registry::default();
    registry.register("kubernetes_healthcheck", "Whether a health check passes", api.health.latest.clone());
    registry.register("kubernetes_healthchecks", "Results of a health check", api.health.total.clone());
    registry
}

const fn name_of(endpoint: Endpoint) -> &'static str {
    match endpoint {
        Endpoint::Healthz => "healthz",
        Endpoint::Livez => "livez",
        Endpoint::Readyz => "readyz",
    }
}

impl Api {
    /// Whether `/readyz` answers `ok`.
    pub async fn is_ready(self: &Arc<Self>) -> bool {
        check(self, Endpoint::Readyz).await.iter().all(|check| check.failure.is_none())
    }
}

async fn check(api: &Arc<Api>, endpoint: Endpoint) -> Vec<Check> {
    let mut checks = vec![Check { name: "ping", failure: None }];
    if endpoint != Endpoint::Livez {
        checks.push(Check { name: "state", failure: state_failure(api).await });
    }
    if endpoint == Endpoint::Readyz {
        checks.push(Check { name: "leader", failure: leader_failure(api.replica.contact()).map(str::to_owned) });
        checks.push(Check { name: "bootstrap", failure: bootstrap_failure(api).await });
        let failure = api.draining().borrow().then(|| "this replica is shutting down".to_owned());
        checks.push(Check { name: "shutdown", failure });
    }

    for check in &checks {
        let name = ("name", check.name);
        let kind = ("type", name_of(endpoint));
        let passes = check.failure.is_none();
        api.health.latest.get_or_create(&[name, kind]).set(passes.into());
        api.health.total.get_or_create(&[name, ("status", if passes { "success" } else { "error" }), kind]).inc();
    }

    checks
}

/// Answers a health endpoint, or only its check `only`.
pub(crate) async fn serve(
    api: &Arc<Api>,
    endpoint: Endpoint,
    only: Option<&str>,
    query: &Query,
) -> Result<Response<Body>, Problem> {
    let mut checks = check(api, endpoint).await;
    if let Some(only) = only {
        checks.retain(|check| check.name == only);
        if checks.is_empty() {
            return Err(Problem::no_such_path());
        }
    }

    let excluded: Vec<&str> = query.all("exclude").collect();
    checks.retain(|check| !excluded.contains(&check.name));

    let name = name_of(endpoint);
    let failed = checks.iter().any(|check| check.failure.is_some());
    let body = if failed || query.has("verbose") { report(name, &checks, failed) } else { "ok".to_owned() };

    let mut response = Response::new(Body::from(body));
    if failed {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    }
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if endpoint == Endpoint::Readyz && api.replica.contact() != Contact::Hung {
        crate::store::api_addresses::add_replicas_header(&api.replica, response.headers_mut());
    }
    Ok(response)
}

/// Fails while the replica's state is not readable yet, since it must not receive requests then.
async fn state_failure(api: &Arc<Api>) -> Option<String> {
    api.replica.read(Consistency::Stale, LOCAL_READ_DEADLINE).await.err().map(|error| error.to_string())
}

/// Fails if the replica cannot work with a leader. Only readiness depends on this, because a restart does not cure a
/// network partition.
const fn leader_failure(contact: Contact) -> Option<&'static str> {
    match contact {
        Contact::Held => None,
        Contact::Starting | Contact::Lost => Some("this replica has no contact with a majority"),
        Contact::Behind => Some("this replica is far behind the leader"),
        Contact::Stalled => Some("writes through this replica are not committed"),
        Contact::Hung => Some("the Raft thread of this replica does not run"),
        Contact::Aside => Some("this replica has stepped aside, because its disk is full"),
    }
}

/// Fails until the control plane has created its initial objects, since no client can be authenticated before then.
async fn bootstrap_failure(api: &Arc<Api>) -> Option<String> {
    // Skip this check if the Raft thread hangs, because a probe must not wait for a disk that hangs. The check `leader`
    // fails in that case.
    if api.replica.contact() == Contact::Hung {
        return None;
    }

    let view = api.replica.read(Consistency::Stale, LOCAL_READ_DEADLINE).await.ok()?;
    let missing = || Some("the control plane's first objects do not exist yet".to_owned());
    let Some(key) = crate::store::tenant_range("clusters", "", "default") else { return missing() };
    match view.get(&key) {
        Ok(Some(_)) => None,
        Ok(None) => missing(),
        Err(error) => Some(error.to_string()),
    }
}

fn report(name: &str, checks: &[Check], failed: bool) -> String {
    let mut text = String::new();
    for check in checks {
        match &check.failure {
            None => text.push_str(&format!("[+]{} ok\n", check.name)),
            Some(why) => text.push_str(&format!("[-]{} failed: {why}\n", check.name)),
        }
    }

    text.push_str(&format!("{name} check {}\n", if failed { "failed" } else { "passed" }));
    text
}
