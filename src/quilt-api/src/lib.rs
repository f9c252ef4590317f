//! `quilt-api`: the Quilt API, a view of the objects of `quilt-kube-api`. One function serves every route, so that all of them check a request in the same order:
//! route, credential, body size, JSON, field types, objects in the path, ranges, state.
//!
//! Each resource has its own module.
#![forbid(unsafe_code)]

mod admin;
mod agent;
mod call;
mod capabilities;
mod clusters;
mod deletion;
mod fields;
mod heartbeats;
mod idempotency;
mod join_tokens;
mod limited;
mod manifests;
mod naming;
mod node_report;
mod nodes;
mod objects;
mod openapi;
mod path;
mod placements;
mod projection;
mod rebalance;
mod reconcile;
mod refuse;
mod reply;
mod sender;
mod service_ranges;
#[cfg(test)]
mod tests;
mod view;
mod volume_backups;
mod workload_spec;
mod workloads;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::header::DATE;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response};
use quilt_api_types::agents::{TIMEOUT_SECS_MAX, WAIT_SECS_MAX};
use quilt_api_types::service::{ErrorDetails, Health};
use quilt_kube_api::access::audit::PendingEvent;
use quilt_kube_api::access::authn::PresentedKeys;
use quilt_kube_api::access::authn::token::CA_HEADER;
use quilt_kube_api::access::limits::{Permit, Standing};
use quilt_kube_api::http::headers::{REQUEST_ID, mark_unique, request_id};
use quilt_kube_api::http::problem::{Abandon, Code, Envelope, Problem};
use quilt_kube_api::http::request_body::BodyError;
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::pods_by_node::PodsByNode;
use quilt_kube_api::write::Attempts;
use quilt_kube_api::write::admission::reviews::{InProgress, Sent};
use quilt_kube_api::{Api, Mount};
use quilt_raft::View;
use quilt_values::document;
use serde_json::{Map, Value};
use tokio::time::Instant;

use self::admin::keys::Keys;
use self::agent::claims::PodCall;
use self::agent::known_lists::KnownLists;
use self::agent::listing::Listings;
use self::agent::network::Network;
use self::agent::peers::Peers;
use self::agent::together::Registrations;
use self::agent::unchanged::UnchangedHeartbeats;
use self::call::Call;
use self::deletion::sweep::serve_drops;
use self::fields::{clip, type_name};
use self::heartbeats::HeartbeatBatcher;
use self::manifests::Request as ManifestRequest;
use self::path::{AgentVerb, Route};
use self::reply::Reply;
use self::sender::{
    authorize_cluster, check_credential, check_sender, cluster_of, has_credential, identify, with_credential_hint,
};
use self::volume_backups::account::UnrecordedBytes;
use self::volume_backups::restic;
use self::volume_backups::snapshots::SnapshotReader;
use self::volume_backups::transfer::{BACKUP_TRANSFERS, BACKUP_UPLOADS, TransferPools};

pub use self::deletion::sweep::sweep_clusters;
pub use self::manifests::add_on::AddOn;
pub use self::openapi::{OperatorRoute, operator_routes};
pub use self::volume_backups::StoreKeys;
pub use self::volume_backups::overdue::ClaimSurvey;
pub use self::volume_backups::store::{
    BACKUP_SECRET, BackupStore, StoreAnswer, StoreItems, StoredFile, UnfinishedFile,
};
pub use self::volume_backups::sweep::sweep_backups;

/// The pools that this crate opens.
pub const POOLS: &[quilt_shares::PoolSpec] = &[BACKUP_UPLOADS, BACKUP_TRANSFERS];

/// Largest request body.
const BODY_BYTES_MAX: usize = 4 << 20;
const STALE: HeaderName = HeaderName::from_static("x-quilt-stale");

/// The Quilt API of one replica.
pub struct Quilt {
    api: Arc<Api>,
    heartbeats: HeartbeatBatcher,
    unchanged: UnchangedHeartbeats,
    known_lists: Arc<KnownLists>,
    bound: Arc<Indexes<PodsByNode>>,
    peers: Indexes<Peers>,
    network: Arc<Indexes<Network>>,
    listings: Listings,
    registrations: Registrations,
    backup_store: Option<Arc<dyn BackupStore>>,
    transfers: TransferPools,
    unrecorded_backups: UnrecordedBytes,
    snapshots: SnapshotReader,
    /// The epoch of the control plane, which does not change while a replica runs.
    epoch: u64,
}

/// The Quilt API, for a server. Routes that are merged into its router go first.
#[must_use]
pub fn mount(api: Arc<Api>, backup_store: Option<Arc<dyn BackupStore>>) -> Mount {
    mount_of(Arc::new(Quilt { backup_store, ..Quilt::new(api) }))
}

fn mount_of(quilt: Arc<Quilt>) -> Mount {
    let router = Router::new().fallback(move |request: Request<Body>| {
        let quilt = Arc::clone(&quilt);
        async move { quilt.serve(request).await }
    });
    Mount { serves, router }
}

/// Whether a path belongs to the Quilt API, even if it is no route. `/api` and `/api/v1` are those of Kubernetes.
fn serves(path: &str) -> bool {
    let mut segments = path.split('/').filter(|segment| !segment.is_empty());
    match segments.next() {
        Some("api") => !matches!(segments.next(), None | Some("v1")),
        Some("openapi") => segments.next() == Some("quilt.json"),
        first => first == Some("health"),
    }
}

impl Quilt {
    /// Also registers the leader's part of deleting a cluster, so it must be called once per replica.
    #[must_use]
    pub fn new(api: Arc<Api>) -> Self {
        serve_drops(&api.replica);
        let epoch = api.replica.status().epoch;
        let transfers = TransferPools::open(api.replica.pools());
        Self {
            api,
            heartbeats: HeartbeatBatcher::default(),
            unchanged: UnchangedHeartbeats::default(),
            known_lists: Arc::default(),
            bound: Arc::default(),
            peers: Indexes::default(),
            network: Arc::default(),
            listings: Listings::default(),
            registrations: Registrations::default(),
            backup_store: None,
            transfers,
            unrecorded_backups: UnrecordedBytes::default(),
            snapshots: SnapshotReader::default(),
            epoch,
        }
    }

    /// Serves one request whose path does not belong to the Kubernetes API.
    pub async fn serve(&self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let request_id = request_id(&parts.headers);
        let stale = parts.uri.query().is_some_and(|query| query_value(query, "consistency") == Some("stale"));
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
        let is_accepted = response.status().is_success();
        let headers = response.headers_mut();
        if let Ok(mut value) = HeaderValue::from_str(&request_id) {
            mark_unique(&mut value);
            headers.insert(REQUEST_ID, value);
        }
        // Otherwise the HTTP server sets it, and each of thousands of connections remembers its last hundred values.
        let now = UNIX_EPOCH + Duration::from_millis(self.api.replica.wall_ms());
        if let Ok(mut date) = HeaderValue::from_str(&httpdate::fmt_http_date(now)) {
            mark_unique(&mut date);
            headers.insert(DATE, date);
        }
        // An agent that has another CA reads this one.
        if is_accepted
            && parts.uri.path().ends_with("/heartbeat")
            && let Some(ca) =
                HeaderValue::from_str(&self.api.options.serving_ca.sha256()).ok().filter(|ca| !ca.is_empty())
        {
            headers.insert(CA_HEADER, ca);
        }
        if stale && parts.method == Method::GET {
            headers.insert(STALE, HeaderValue::from_static("true"));
        }
        PendingEvent::of(&parts.extensions).keep(response)
    }

    /// `standing` is set when the request counts against a limit.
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
        let audit_event = PendingEvent::of(&parts.extensions);
        let in_progress = Arc::<InProgress>::default();
        let sent = Sent { in_progress: Arc::downgrade(&in_progress), ..Sent::default() };
        let attempts = Arc::new(Attempts::of_request(&self.api.writer, audit_event.clone(), sent));
        let mut call = Call {
            api: &self.api,
            headers: &parts.headers,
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
        let permit = Box::pin(limited::admit(self, &call, &route, parts, standing)).await?;
        if let Route::Agent { cluster, node, verb: AgentVerb::Restic { volume } } = route {
            return Box::pin(restic::serve(self, &call, [cluster, node, volume], parts, body)).await;
        }

        // Boxed, so that polls, which wait most of the time, do not have room for everything that others need.
        if *method == Method::GET {
            let _seat = permit.begin().await?;
            return Box::pin(self.read(&call, route, query)).await.map(Reply::into_response);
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
        let body = if self.is_usual_heartbeat(&call, &route, parts) {
            let body = match read_object(&self.api, body).await {
                Ok(body) => body,
                Err(problem) => {
                    check_sender(&call, &route, parts).await?;
                    return Err(problem);
                }
            };
            if agent::heartbeat::repeats(self, &call, &route, &body).await? {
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
        let counted = limited::admit_body(&call, &route, &body, standing).await?;
        // The others change nothing, so they can be repeated anyway.
        let changes_state = !matches!(route, Route::Validate | Route::Diff | Route::Export);
        if let Some(key) = idempotency::key_of(method, &parts.headers)?.filter(|_| changes_state) {
            call.idempotency = Some(Arc::new(identify(&call, &route, parts.uri.path(), key, &body).await?));
        }
        call.attempts.hold_seat(counted.as_ref().unwrap_or(permit).begin().await?);
        Box::pin(self.execute(&call, route, &body)).await
    }

    /// Whether a request is a heartbeat of a node whose last one was accepted.
    fn is_usual_heartbeat(&self, call: &Call<'_>, route: &Route<'_>, parts: &Parts) -> bool {
        let Route::Agent { cluster, node, verb: AgentVerb::Heartbeat } = *route else { return false };
        let is_plain = matches!(idempotency::key_of(&parts.method, &parts.headers), Ok(None));
        is_plain && self.unchanged.knows(call.headers, cluster, node)
    }

    async fn read(&self, call: &Call<'_>, route: Route<'_>, query: &str) -> Result<Reply, Problem> {
        match route {
            Route::Clusters => clusters::list(call).await,
            Route::Cluster { cluster } => clusters::get(call, cluster).await,
            Route::Capabilities { cluster } => capabilities::get(call, &self.api.options.version, cluster).await,
            Route::JoinTokens { cluster } => join_tokens::list(call, cluster).await,
            Route::Nodes { cluster } => nodes::list(call, cluster).await,
            Route::Node { cluster, node } => nodes::get(call, cluster, node).await,
            Route::Workloads { cluster } => workloads::list(call, cluster).await,
            Route::Workload { cluster, workload } => workloads::get(call, cluster, workload).await,
            Route::Placements { cluster } => placements::list(call, cluster).await,
            Route::VolumeBackups { cluster, is_admin } => {
                volume_backups::listing::list(self, call, (cluster, is_admin), query).await
            }
            Route::BackupPassword { cluster, is_admin } => {
                volume_backups::listing::show_password(self, call, (cluster, is_admin)).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::BackupTasks } => {
                volume_backups::tasks::list(self, call, [cluster, node], query).await
            }
            Route::Tenants => admin::tenants::list(call).await,
            Route::DeletedClusters => deletion::clusters::list(call).await,
            Route::DeletedTenants => deletion::tenants::list(call).await,
            Route::TenantKeys { tenant } => admin::keys::list(call, Keys::Of(tenant)).await,
            Route::OwnTenant => admin::tenants::show_own(call).await,
            Route::OwnKeys => admin::keys::list(call, Keys::Own).await,
            Route::TokenKeys { cluster } => admin::token_keys::list(call, cluster).await,
            Route::Schema => manifests::schema(call).await,
            Route::Applied { id } => manifests::serve(call, ManifestRequest::Applied(query.into(), id.into())).await,
            Route::Resources => manifests::serve(call, ManifestRequest::Resources(query.into())).await,
            Route::Resource { id } => manifests::serve(call, ManifestRequest::Resource(query.into(), id.into())).await,
            Route::Agent { cluster, node, verb: AgentVerb::Allocation } => {
                agent::allocation::get(call, cluster, node).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Peers } => {
                agent::peers::list(self, call, cluster, node).await
            }
            Route::Agent {
                cluster,
                node,
                verb: verb @ (AgentVerb::Placements | AgentVerb::Revisions | AgentVerb::Network),
            } => {
                let wait_secs = match wait_secs(query) {
                    Ok(wait_secs) => wait_secs,
                    Err(problem) => {
                        check_credential(call, &route).await?;
                        return Err(problem);
                    }
                };
                match verb {
                    AgentVerb::Network => agent::network::get(self, call, cluster, node, wait_secs).await,
                    AgentVerb::Revisions => agent::objects::list_revisions(self, call, cluster, node, wait_secs).await,
                    _ => agent::placements::list(self, call, cluster, node, wait_secs).await,
                }
            }
            Route::Agent { cluster, node, verb: AgentVerb::Objects } => {
                Box::pin(agent::objects::get(self, call, cluster, node, query)).await
            }
            _ => Err(refuse::not_found("route")),
        }
    }

    async fn delete(call: &Call<'_>, route: Route<'_>, query: &str) -> Result<Reply, Problem> {
        match route {
            Route::Cluster { cluster } => deletion::clusters::delete(call, cluster, query).await,
            Route::JoinToken { cluster, token } => join_tokens::revoke(call, cluster, token).await,
            Route::Node { cluster, node } => nodes::delete(call, cluster, node).await,
            Route::Workload { cluster, workload } => workloads::delete(call, cluster, workload).await,
            Route::Tenant { tenant } => deletion::tenants::delete(call, tenant, query).await,
            Route::TenantKey { tenant, key } => admin::keys::revoke(call, Keys::Of(tenant), key).await,
            Route::OwnKey { key } => admin::keys::revoke(call, Keys::Own, key).await,
            Route::TenantTokens { tenant } => admin::tokens::revoke_all(call, tenant).await,
            Route::TenantBudget { tenant } => admin::policies::reset_budget(call, tenant).await,
            Route::TokenKey { cluster, key } => admin::token_keys::retire(call, cluster, key).await,
            Route::Resource { id } => manifests::serve(call, ManifestRequest::Delete(query.into(), id.into())).await,
            _ => Err(refuse::not_found("route")),
        }
    }

    /// Executes POST, PUT and PATCH requests. A repeated request gets the reply of the first one instead.
    async fn execute(&self, call: &Call<'_>, route: Route<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
        let Some(request) = &call.idempotency else { return self.dispatch(call, route, body).await };
        if let Some(first) = request.first_reply(call).await? {
            return first;
        }
        let problem = match self.dispatch(call, route, body).await {
            Ok(reply) => {
                request.record_final_reply(call, &reply).await;
                return Ok(reply);
            }
            Err(problem) => problem,
        };
        if !problem.is_answerable() || !matches!(problem.code(), 401 | 404 | 409) {
            return Err(problem);
        }
        // The same request may have been executed by another replica meanwhile, and its effect may be the reason for
        // the error.
        if let Some(first) = request.first_reply(call).await? {
            return first;
        }
        let envelope = problem.envelope();
        if envelope.code.is_recorded() {
            let admits = |view: &View| authorize_cluster(call, &route, cluster_of(&route, body), view).is_ok();
            if let Err(error) = request.record_refusal(call, &envelope, admits).await {
                return request.first_reply(call).await?.unwrap_or(Err(error));
            }
        }
        Err(problem)
    }

    async fn dispatch(&self, call: &Call<'_>, route: Route<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
        match route {
            Route::Clusters => clusters::create(self, call, body).await,
            Route::Reconcile { cluster } => reconcile::run(call, cluster).await,
            Route::JoinTokens { cluster } => join_tokens::create(call, cluster, body).await,
            Route::Drain { cluster, node } => nodes::drain(call, cluster, node).await,
            Route::Uncordon { cluster, node } => nodes::uncordon(call, cluster, node).await,
            Route::Workloads { cluster } => workloads::create(call, cluster, body).await,
            Route::Workload { cluster, workload } => workloads::replace(call, cluster, workload, body).await,
            Route::Rebalance { cluster, workload } => rebalance::start(call, cluster, workload).await,
            Route::Register { cluster } => agent::register::register(self, call, cluster, body).await,
            Route::Agent { cluster, node, verb: AgentVerb::Heartbeat } => {
                agent::heartbeat::heartbeat(self, call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Report { placement } } => {
                agent::report::report(self, call, cluster, node, placement, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Tokens { placement } } => {
                agent::tokens::create(self, call, cluster, node, placement).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::CsiVolume { placement } } => {
                agent::csi::describe_volume(PodCall { quilt: self, call, cluster, node, placement }, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Expansion { placement } } => {
                agent::claims::record_expansion(PodCall { quilt: self, call, cluster, node, placement }, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::ClaimUsage { placement } } => {
                agent::claims::record_usage(PodCall { quilt: self, call, cluster, node, placement }, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Storage } => {
                agent::csi_node::report(call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::VolumeCreation { volume } } => {
                agent::volumes::record_creation(call, cluster, node, volume, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::VolumeDeletion { volume } } => {
                agent::volumes::begin_deletion(call, cluster, node, volume).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::AccessReviews } => {
                agent::access_reviews::review(call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Events } => {
                agent::events::report(call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Deregister } => {
                agent::deregister::deregister(call, cluster, node).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Directories } => {
                Box::pin(agent::orphans::record_directories(call, cluster, node, body)).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::VolumeReport { volume } } => {
                volume_backups::tasks::report(self, call, [cluster, node, volume], body).await
            }
            Route::UndeleteBackups { cluster, is_admin } => {
                Box::pin(volume_backups::removal::undelete(self, call, (cluster, is_admin), body)).await
            }
            Route::EraseBackups { cluster, is_admin } => {
                Box::pin(volume_backups::removal::erase(self, call, (cluster, is_admin), body)).await
            }
            Route::Tenants => admin::tenants::create(call, body).await,
            Route::UndeleteCluster { id } => deletion::clusters::undelete(call, id, body).await,
            Route::UndeleteTenant { tenant } => deletion::tenants::undelete(call, tenant, body).await,
            Route::Tenant { tenant } => admin::tenants::set(call, tenant, body).await,
            Route::TenantKeys { tenant } => admin::keys::create(call, Keys::Of(tenant), body).await,
            Route::OwnKeys => admin::keys::create(call, Keys::Own, body).await,
            Route::TenantTokens { tenant } => admin::tokens::create(call, tenant, body).await,
            Route::TenantBudget { tenant } => admin::policies::set_budget(call, tenant, body).await,
            Route::TenantPodSecurity { tenant } => admin::policies::set_floor(call, tenant, body).await,
            Route::Budgets => admin::policies::enforce(call, body).await,
            Route::AdminCluster { cluster } => clusters::set(call, cluster, body).await,
            Route::TokenKeys { cluster } => admin::token_keys::rotate(call, cluster).await,
            Route::Validate => manifests::serve(call, ManifestRequest::Validate(body.clone())).await,
            Route::Diff => manifests::serve(call, ManifestRequest::Diff(body.clone())).await,
            Route::Apply => manifests::serve(call, ManifestRequest::Apply(body.clone())).await,
            Route::Export => manifests::serve(call, ManifestRequest::Export(body.clone())).await,
            _ => Err(refuse::not_found("route")),
        }
    }
}

/// Reads the body as a JSON object. An empty body means `{}`.
async fn read_object(api: &Api, body: Body) -> Result<Map<String, Value>, Problem> {
    let bytes = api.read_body(body, BODY_BYTES_MAX).await.map_err(|error| match error {
        BodyError::TooLarge { .. } => refuse::too_large("the body", "body", BODY_BYTES_MAX, Value::Null),
        other => {
            let problem = Problem::from(other);
            let envelope = Envelope { details: Some(ErrorDetails::new("body", &[])), ..problem.envelope() };
            problem.with_envelope(envelope)
        }
    })?;
    let parsed = api.store.parsers.place(None, bytes.len()).run(async move { parse_object(&bytes) });
    parsed.await.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))
}

/// Errors name the line, the column and the cause. The last of duplicate keys counts.
fn parse_object(bytes: &Bytes) -> Result<Map<String, Value>, Problem> {
    let invalid = |message: &str, received: &str| {
        let details = ErrorDetails::new("body", &["a JSON object"]).received(received);
        refuse::with(Code::BadRequest, message).details(details)
    };
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(Map::new());
    }
    let text = document::utf8(bytes).map_err(|error| invalid(&error.to_string(), "another encoding"))?;
    match document::parse_long(&text).map(|parsed| parsed.value) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(other) => Err(invalid("the body must be a JSON object", type_name(&other))),
        Err(error) => Err(invalid(&error.to_string(), "invalid JSON")),
    }
}

/// The value of a query parameter, without decoding: no valid value needs escapes.
fn query_value<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| match pair.split_once('=') {
        Some((key, value)) => (key == name).then_some(value),
        None => (pair == name).then_some(""),
    })
}

/// For how long a poll may wait for a change.
fn wait_secs(query: &str) -> Result<u64, Problem> {
    let wait = read_seconds(query, "wait_secs", WAIT_SECS_MAX)?;
    Ok(read_seconds(query, "timeout_secs", TIMEOUT_SECS_MAX)?.or(wait).unwrap_or(0))
}

fn read_seconds(query: &str, name: &'static str, most: u64) -> Result<Option<u64>, Problem> {
    let Some(text) = query_value(query, name) else { return Ok(None) };
    let range = format!("an integer from 0 to {most}");
    match text.parse::<i64>() {
        Ok(secs) if secs >= 0 && secs.unsigned_abs() <= most => Ok(Some(secs.unsigned_abs())),
        Ok(secs) => Err(refuse::invalid(name, format!("{name} must be {range}"), &[&range], secs)),
        Err(_) => Err(refuse::with(Code::UnprocessableEntity, format!("{name} must be {range}"))
            .details(ErrorDetails::new(name, &[&range]).received(clip(text)))),
    }
}
