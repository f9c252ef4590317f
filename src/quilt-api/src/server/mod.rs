//! The entry point of the Quilt API. [`Quilt::serve`] handles every route, so all routes check a request in the same
//! order: route, credential, body size, JSON, field types, objects in the path, ranges of values, stored state.
//!
//! - `sender`: checks the credential of a request before its handler runs.
//! - `limits`: counts the request against the rate and concurrency limits of its sender.
//! - `body`: receives and parses the body.
//! - `dispatch`: calls the handler of the route.

mod body;
mod dispatch;
mod limits;
mod sender;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::extract::ConnectInfo;
use http::header::DATE;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response};
use quilt_api_types::service::Health;
use quilt_kube_api::access::audit::PendingEvent;
use quilt_kube_api::access::authn::PresentedKeys;
use quilt_kube_api::access::authn::token::CA_HEADER;
use quilt_kube_api::access::limits::{Permit, Standing};
use quilt_kube_api::http::headers::{REQUEST_ID, mark_unique, request_id};
use quilt_kube_api::http::problem::{Abandon, Problem};
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::write::Attempts;
use quilt_kube_api::write::admission::reviews::{InProgress, Sent};
use quilt_kube_api::{Api, Mount};
use tokio::time::Instant;

use self::body::read_object;
use self::sender::{check_credential, check_sender, has_credential, identify, with_credential_hint};
use crate::agent::{self, AgentState};
use crate::openapi;
use crate::openapi::route::{AgentVerb, Route};
use crate::request::call::Call;
use crate::request::idempotency;
use crate::request::query::query_value;
use crate::resources::workload_index::WorkloadIndex;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;
use crate::tenancy::deletion::sweep::serve_drops;
use crate::volume_backups::store::BackupStore;
use crate::volume_backups::{BackupState, restic};

const STALE: HeaderName = HeaderName::from_static("x-quilt-stale");

/// The Quilt API of one replica.
pub struct Quilt {
    pub(crate) api: Arc<Api>,
    pub(crate) agents: AgentState,
    workloads: Arc<Indexes<WorkloadIndex>>,
    pub(crate) backups: BackupState,
}

/// Returns the Quilt API for a server to mount. Routes that the server merges into the router take precedence.
#[must_use]
pub fn mount(api: Arc<Api>, backup_store: Option<Arc<dyn BackupStore>>) -> Mount {
    into_mount(Arc::new(Quilt::with_backup_store(api, backup_store)))
}

pub(crate) fn into_mount(quilt: Arc<Quilt>) -> Mount {
    let router = Router::new().fallback(move |request: Request<Body>| {
        let quilt = Arc::clone(&quilt);
        async move { quilt.serve(request).await }
    });
    Mount { serves, router }
}

/// Whether a path belongs to the Quilt API, even if it is no route. `/api` and `/api/v1` belong to Kubernetes.
fn serves(path: &str) -> bool {
    let mut segments = path.split('/').filter(|segment| !segment.is_empty());
    match segments.next() {
        Some("api") => !matches!(segments.next(), None | Some("v1")),
        Some("openapi") => segments.next() == Some("quilt.json"),
        first => first == Some("health"),
    }
}

impl Quilt {
    /// Creates the API. Also registers a handler for requests between replicas, with which this replica drops the data
    /// of deleted clusters while it is the leader. Call it only once per replica.
    #[must_use]
    pub fn new(api: Arc<Api>) -> Self {
        serve_drops(&api.replica);
        let backups = BackupState::new(&api.replica);
        Self { api, agents: AgentState::default(), workloads: Arc::default(), backups }
    }

    /// Like [`Self::new`], with the object storage that holds backups of volumes.
    pub(crate) fn with_backup_store(api: Arc<Api>, backup_store: Option<Arc<dyn BackupStore>>) -> Self {
        let mut quilt = Self::new(api);
        quilt.backups.store = backup_store;
        quilt
    }

    /// Serves one request whose path does not belong to the Kubernetes API.
    pub async fn serve(&self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let request_id = request_id(&parts.headers);

        let mut standing = Standing::default();
        let mut response = match self.answer(&parts, body, &mut standing).await {
            Ok(response) => response,
            Err(problem) => {
                let problem =
                    if problem.code() == 401 { with_credential_hint(problem, parts.uri.path()) } else { problem };
                let mut response = problem.envelope().into_response(&request_id);
                if !problem.is_answerable() {
                    response.extensions_mut().insert(Abandon);
                }
                response
            }
        };

        standing.show(&mut response, self.api.replica.wall_ms());
        self.add_headers(&mut response, &parts, &request_id);
        PendingEvent::from_extensions(&parts.extensions).keep(response)
    }

    /// Adds the headers that do not depend on the handler.
    fn add_headers(&self, response: &mut Response<Body>, parts: &Parts, request_id: &str) {
        let is_accepted = response.status().is_success();
        let headers = response.headers_mut();

        if let Ok(mut value) = HeaderValue::from_str(request_id) {
            mark_unique(&mut value);
            headers.insert(REQUEST_ID, value);
        }

        // Set the date here, marked so that header compression (HPACK) does not remember it. If the HTTP server set it,
        // each of thousands of connections would keep its last hundred dates in its HPACK table.
        let now = UNIX_EPOCH + Duration::from_millis(self.api.replica.wall_ms());
        if let Ok(mut date) = HeaderValue::from_str(&httpdate::fmt_http_date(now)) {
            mark_unique(&mut date);
            headers.insert(DATE, date);
        }

        // Add the digest of the CA certificate to the response to a heartbeat. The agent compares it with its own copy,
        // and fetches the current CA if they differ.
        if is_accepted
            && parts.uri.path().ends_with("/heartbeat")
            && let Ok(ca) = HeaderValue::from_str(&self.api.options.serving_ca.sha256())
            && !ca.is_empty()
        {
            headers.insert(CA_HEADER, ca);
        }

        let stale = parts.uri.query().is_some_and(|query| query_value(query, "consistency") == Some("stale"));
        if stale && parts.method == Method::GET {
            headers.insert(STALE, HeaderValue::from_static("true"));
        }
    }

    /// Routes, authenticates and executes a request. If it counts against a rate limit, `standing` gets the state of
    /// that limit.
    async fn answer(&self, parts: &Parts, body: Body, standing: &mut Standing) -> Result<Response<Body>, Problem> {
        let Some((path, route)) = openapi::find(parts.uri.path()) else { return Err(refuse::not_found("route")) };
        // HEAD is served like GET; the HTTP server omits the body.
        let method = if parts.method == Method::HEAD { &Method::GET } else { &parts.method };
        if !path.allows(method.as_str()) {
            return Err(refuse::method_not_allowed(clip(method.as_str()).as_str(), path.allow()));
        }

        match route {
            Route::Health => return Ok(Reply::ok(&Health { status: "ok".into() }).into_response()),
            Route::OpenApiDocument => return Ok(openapi::get(&parts.headers).into_response()),
            _ => {}
        }

        let tenant_keys = PresentedKeys::for_tenant(&parts.headers, self.api.replica.cluster_time_ms());
        let audit_event = PendingEvent::from_extensions(&parts.extensions);
        let in_progress = Arc::<InProgress>::default();
        let sent = Sent { in_progress: Arc::downgrade(&in_progress), ..Sent::default() };
        let attempts = Arc::new(Attempts::of_request(&self.api.writer, audit_event.clone(), sent));
        let mut call = Call {
            api: &self.api,
            headers: &parts.headers,
            client_address: parts.extensions.get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(client)| client.ip()),
            tenant_keys: &tenant_keys,
            deadline: Instant::now() + self.api.options.deadline,
            stale: false,
            idempotency: None,
            attempts: &attempts,
            audit_event: &audit_event,
            role: path.role(method.as_str()),
        };

        if !has_credential(&call, &route) {
            return Err(refuse::unauthorized());
        }

        let query = parts.uri.query().unwrap_or_default();
        call.stale = match query_value(query, "consistency") {
            None => false,
            Some("stale") if *method == Method::GET => true,
            Some(other) => {
                check_credential(&call, &route).await?;
                let expected = ["stale, in GET requests"];
                let message = "consistency must be 'stale', and is allowed only in GET requests";
                return Err(refuse::invalid("consistency", message, &expected, clip(other)));
            }
        };

        let permit = Box::pin(limits::admit(self, &call, &route, parts, standing)).await?;
        if let Route::Agent { cluster, node, verb: AgentVerb::Restic { volume } } = route {
            return Box::pin(restic::serve(&self.backups, &call, [cluster, node, volume], parts, body)).await;
        }

        if let Route::Agent { cluster, node, verb: AgentVerb::Tunnel } = route {
            return Box::pin(agent::tunnel::open(&call, cluster, node, parts)).await;
        }

        // The handlers' futures are boxed, so that a GET that waits long for a change does not hold as much memory as
        // the largest handler needs.
        if *method == Method::GET {
            let _seat = permit.begin().await?;
            return Box::pin(self.read(&call, route, parts)).await.map(Reply::into_response);
        }
        if *method == Method::DELETE {
            attempts.hold_seat(permit.begin().await?);
            return Box::pin(Self::delete(&call, route, query)).await.map(Reply::into_response);
        }
        Box::pin(self.write(call, route, parts, body, &permit, standing)).await.map(Reply::into_response)
    }

    /// Receives the body of a POST, PUT or PATCH, and executes the request.
    async fn write(
        &self,
        mut call: Call<'_>,
        route: Route<'_>,
        parts: &Parts,
        body: Body,
        permit: &Permit,
        standing: &mut Standing,
    ) -> Result<Reply, Problem> {
        let method = &parts.method;
        let audit_event = call.audit_event;

        // The sender of a usual heartbeat (see `is_usual_heartbeat`) is not authenticated yet. If the heartbeat repeats
        // the last one, `heartbeat::repeats` checks its token and accepts it, and the route's handler does not run.
        let body = if self.is_usual_heartbeat(&call, &route, parts) {
            let body = match read_object(&self.api, body).await {
                Ok(body) => body,
                Err(problem) => {
                    check_sender(&call, &route, parts).await?;
                    return Err(problem);
                }
            };
            if agent::heartbeat::repeats(&self.agents, &call, &route, &body).await? {
                if let Route::Agent { node, .. } = route {
                    audit_event.sent_by_node(node);
                }
                return Ok(Reply::success());
            }
            body
        } else {
            read_object(&self.api, body).await?
        };

        audit_event.received_fields(&body);
        let counted = limits::admit_body(&call, &route, &body, standing).await?;

        // These three routes change nothing, so they ignore an `Idempotency-Key`: a repeated request is simply executed
        // again.
        let changes_state = !matches!(route, Route::Validate | Route::Diff | Route::Export);
        if let Some(key) = idempotency::read_key(method, &parts.headers)?
            && changes_state
        {
            call.idempotency = Some(Arc::new(identify(&call, &route, parts.uri.path(), key, &body).await?));
        }

        call.attempts.hold_seat(counted.as_ref().unwrap_or(permit).begin().await?);
        Box::pin(self.execute(&call, route, &body)).await
    }

    /// Whether a request is a heartbeat, without an idempotency key, of a node whose last heartbeat was accepted.
    fn is_usual_heartbeat(&self, call: &Call<'_>, route: &Route<'_>, parts: &Parts) -> bool {
        let Route::Agent { cluster, node, verb: AgentVerb::Heartbeat } = *route else { return false };
        let is_plain = matches!(idempotency::read_key(&parts.method, &parts.headers), Ok(None));
        is_plain && self.agents.unchanged.knows(call.headers, cluster, node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openapi::paths;

    /// The routes of the Quilt API share the prefix `/api` with the core API group of Kubernetes.
    #[test]
    fn quilt_and_kubernetes_paths() {
        for path in ["/api", "/api/", "/api/v1/pods", "/apis", "/clusters/c/api", "/version", "/"] {
            assert!(!serves(path), "{path}");
        }
        for path in ["/api/clusters", "/api/agent/clusters/c/nodes/register", "/api/k8s/apply", "/health", "/api/x"] {
            assert!(serves(path), "{path}");
        }
    }

    /// Each path matches its own template only, and none belongs to the Kubernetes API.
    #[test]
    fn templates_are_distinct() {
        for path in paths() {
            let sample = path.template.replace(['{', '}'], "");
            let found: Vec<&str> =
                paths().filter(|other| other.parse(&sample).is_some()).map(|other| other.template).collect();
            assert_eq!(found, [path.template]);
            assert!(serves(&sample), "{sample}");
        }
    }
}
