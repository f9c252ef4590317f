//! The Kubernetes API: routes a request to the verb or document that answers it.

mod aggregation;
mod anonymous;
mod body;
pub(crate) mod context;
mod descriptions;
mod documents;
mod field_manager;
mod forward;
mod health;
mod history;
mod kind_lookup;
mod kubelet;
mod limited;
mod metrics;
mod metrics_api;
mod node_lease;
mod options;
mod permission;
mod pod_location;
mod protobuf;
mod proxy;
mod render;
mod request;
pub mod restore;
mod scheduling;
mod selection;
mod streaming;
mod subresources;
mod verbs;

use std::sync::{Arc, Weak};

use axum::body::Body;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION};
use http::{HeaderMap, Method, Request, Response};
use quilt_objects::kinds::{Kind, Verb};
use quilt_raft::Stage;

use crate::access::audit::Trail;
use crate::access::authn::logins::Method as Login;
use crate::access::authz::{self, Attributes, Impersonation};
use crate::access::limits::Permit;
use crate::access::{ClusterPath, Credentials};
use crate::http::compress::{accepts_gzip, compress};
use crate::http::problem::{Problem, Refusal};
use crate::http::query::{DryRun, Query, ReadAt};
use crate::http::request_labels::RequestLabels;
use crate::http::route::{self, ResourcePath, RouteError, Target};
use crate::kubernetes::context::Api;
use crate::kubernetes::render::warn;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::subresources::{binding, eviction, finalize, log, review, scale, token, token_review};
use crate::kubernetes::verbs::{create, delete, get, list, patch, update, watch};
use crate::store::cluster_kinds;
use crate::write::admission::Part;
use crate::write::admission::reviews::InProgress;

/// Subresources that are served. The table of kinds has more.
pub const SUBRESOURCES: [&str; 14] = [
    "approval",
    "attach",
    "binding",
    "ephemeralcontainers",
    "eviction",
    "exec",
    "finalize",
    "log",
    "portforward",
    "proxy",
    "resize",
    "scale",
    "status",
    "token",
];

/// Whether a kind is served: its objects are stored, or code of its own answers requests. Discovery lists only these.
#[must_use]
pub fn serves(kind: &Kind) -> bool {
    let is_answered = || kind.kind == "Binding" || review::is_review(kind) || token_review::is_token_review(kind);
    kind.allows(Verb::Get) || is_answered()
}

/// Completes `labels` as soon as it is known what the request is about.
pub(crate) async fn serve(api: &Arc<Api>, mut request: Request<Body>, labels: &mut RequestLabels) -> Response<Body> {
    let wants_protobuf = protobuf::negotiate(&mut request);
    let gzip = accepts_gzip(request.headers());
    let trail = Trail::of(request.extensions());
    let mut login = None;
    // The states of all verbs together are too large to be moved around.
    let response = Box::pin(route_request(api, request, &mut login, labels)).await;
    let response = response.unwrap_or_else(|problem| problem.response());
    if let Some(method) = login {
        api.logins.note(method, response.status());
    }
    let mut response = trail.keep(response);
    if wants_protobuf {
        response = Box::pin(protobuf::convert(response)).await;
    }
    if gzip { compress(response) } else { response }
}

impl From<RouteError> for Problem {
    fn from(error: RouteError) -> Self {
        match error {
            RouteError::NotFound => Self::no_such_path(),
            RouteError::Encoding(_) => Self::bad_request(error.to_string()),
        }
    }
}

/// `login` is set to the kind of the credential, unless the request needs none.
async fn route_request(
    api: &Arc<Api>,
    request: Request<Body>,
    login: &mut Option<Login>,
    labels: &mut RequestLabels,
) -> Result<Response<Body>, Problem> {
    let (mut parts, body) = request.into_parts();
    if let Some(token) = streaming::token_of_protocol(&parts.headers) {
        parts.headers.insert(AUTHORIZATION, token);
    }
    let path = parts.uri.path();
    let query = Query::parse(parts.uri.query())?;
    let parsed = route::parse(path);
    // Probes and the version need no credential at the root. Below `/clusters/{id}` they do, so that nobody can find
    // out which clusters exist.
    if let Ok(route::Route { cluster: None, target }) = &parsed {
        labels.name_document(target);
        match target {
            Target::Health { endpoint, check } => {
                return health::serve(api, *endpoint, check.as_deref(), &query).await;
            }
            Target::Version => return documents::version(api),
            _ => {}
        }
    }
    let reviewed = match &api.options.external {
        Some(external) => {
            let _stage = Stage::Webhook.enter();
            Box::pin(external.identify(&api.store, &parts.headers)).await
        }
        None => None,
    };
    let named = parsed.as_ref().ok().and_then(|route| route.cluster.as_deref());
    let credentials = Credentials::new(&parts.headers, api.replica.cluster_time_ms(), reviewed)
        .or_bootstrap_token(&parts.headers, named, &api.store)
        .or_certificate(parts.extensions.get(), api.replica.wall_ms() / 1000)
        .with_trail(Trail::of(&parts.extensions));
    *login = Some(credentials.method());
    let is_anonymous = credentials.is_empty();
    if is_anonymous && !parsed.as_ref().is_ok_and(|route| anonymous::may_ask(api, &parts.method, &route.target)) {
        return Err(Problem::unauthorized());
    }
    let address = is_anonymous.then(|| anonymous::address(&parts)).flatten();
    let credentials = if is_anonymous {
        credentials.anonymous_in(&ClusterPath::of(named, None).id)
    } else {
        credentials.acting_as(Impersonation::parse(&parts.headers)?)
    };
    // Even an invalid path gets its 404 only after authentication.
    let (cluster, target) = match parsed {
        Ok(route) => (ClusterPath::of(route.cluster.as_deref(), credentials.home()), Ok(route.target)),
        Err(error) => (ClusterPath::of(None, credentials.home()), Err(error)),
    };
    let deadline = query.deadline(api.options.deadline)?;
    let mut request = KubeRequest {
        api: Arc::clone(api),
        cluster,
        kind: Arc::clone(crate::write::create::namespaces()),
        definition: None,
        namespace: String::new(),
        name: String::new(),
        query,
        headers: parts.headers,
        wants_protobuf: parts.extensions.get::<protobuf::Wanted>().is_some(),
        credentials,
        attributes: Arc::new(Attributes::path(&parts.method.as_str().to_lowercase(), &route::in_cluster(path))),
        authorized: None,
        deadline,
        upgrade: parts.extensions.remove(),
        in_progress: Weak::new(),
    };
    let resource = match target {
        Ok(Target::Resource(resource)) => resource,
        Ok(target) if is_anonymous => return Box::pin(document(&request, target)).await.map_err(anonymous::hide),
        Ok(target @ (Target::Metrics | Target::HealthMetrics)) if parts.method == Method::GET => {
            return metrics::serve(&request, &target).await;
        }
        Ok(Target::History) if parts.method == Method::GET => return Box::pin(history::serve(request)).await,
        Ok(Target::Export) if parts.method == Method::GET => return Box::pin(restore::export(request)).await,
        Ok(Target::Scheduling) if parts.method == Method::GET => return Box::pin(scheduling::serve(request)).await,
        Ok(Target::Restore) => return Box::pin(restore::serve(request, &parts.method, body)).await,
        Ok(target) => {
            if !matches!(parts.method, Method::GET | Method::HEAD) {
                return request.refuse(Problem::method_not_allowed(None, parts.method.as_str())).await;
            }
            // Clients of aggregated discovery only show the message of an error that is plain text.
            return match document(&request, target).await {
                Err(problem) if accepts_aggregated_discovery(&request.headers) => Ok(problem.as_text()),
                other => other,
            };
        }
        Err(error) => return request.refuse(error.into()).await,
    };
    // Whoever has no access to a resource does not find out whether it exists.
    request.attributes = Arc::new(Attributes::of(&parts.method, &resource, &request.query));
    labels.name_resource(&resource, if request.is_apply() { "apply" } else { &request.attributes.verb });
    labels.is_dry_run = !parts.method.is_safe() && request.query.dry_run().is_ok_and(|dry_run| dry_run == DryRun::All);
    let mut service = aggregation::find(&request, &resource.group, &resource.version);
    if service.is_none()
        && let Err(unknown) = request.find_kind(&resource).await
    {
        // This replica has caught up in search of the kind.
        service = Some(aggregation::find(&request, &resource.group, &resource.version).ok_or(unknown)?);
    }
    if let Some(service) = service {
        return Box::pin(aggregation::serve(request, &service, &parts.method, &parts.uri, body)).await;
    }
    if is_anonymous {
        request.namespace = resource.namespace.unwrap_or_default();
        return Box::pin(anonymous::cluster_info(&request, address)).await.map_err(anonymous::hide);
    }
    if proxy::is_asked(&request, &resource) {
        return Box::pin(proxy::serve(request, resource, &parts.method, &parts.uri, body)).await;
    }
    Box::pin(dispatch(request, resource, &parts.method, body)).await
}

/// Discovery, OpenAPI, health and version of a cluster.
async fn document(request: &KubeRequest, target: Target) -> Result<Response<Body>, Problem> {
    // The documents are the same for everyone, but the cluster must be visible to the client.
    request.view(ReadAt::Any).await?;
    if let Some(response) = Box::pin(aggregation::document(request, &target)).await? {
        return Ok(response);
    }
    match target {
        Target::Health { endpoint, check } => {
            health::serve(&request.api, endpoint, check.as_deref(), &request.query).await
        }
        Target::Version => documents::version(&request.api),
        Target::Paths => documents::paths(request).await,
        Target::CoreVersions => documents::core_versions(request).await,
        Target::Groups => documents::groups(request).await,
        Target::Group(group) => documents::group(request, &group).await,
        Target::Resources { group, version } => documents::resources(request, &group, &version).await,
        Target::OpenApiV2 => documents::open_api_v2(request).await,
        Target::OpenApiIndex => documents::open_api_index(request).await,
        Target::OpenApiDocument(name) => documents::open_api(request, &name).await,
        Target::OpenIdConfiguration => documents::open_id::configuration(request).await,
        Target::OpenIdKeys => documents::open_id::key_set(request).await,
        Target::Metrics
        | Target::HealthMetrics
        | Target::History
        | Target::Restore
        | Target::Export
        | Target::Scheduling
        | Target::Resource(_) => Err(Problem::no_such_path()),
    }
}

async fn dispatch(
    mut request: KubeRequest,
    mut path: ResourcePath,
    method: &Method,
    mut body: Body,
) -> Result<Response<Body>, Problem> {
    let watches = authz::watches(method, &path, &request.query)?;
    request.credentials.trail().about(request.cluster.id.as_str(), &request.kind);
    request.namespace = path.namespace.take().unwrap_or_default();
    request.name = path.name.take().unwrap_or_default();
    let subresource = path.subresource.take().unwrap_or_default();
    let verb = authz::verb(method, !request.name.is_empty(), watches)
        .ok_or_else(|| Problem::method_not_allowed(Some(&request.kind), method.as_str()))?;
    let api = Arc::clone(&request.api);
    let permit = match limited::admit(&mut request, &mut body).await {
        Ok(permit) => permit,
        Err(refused) => return Ok(refused.response(api.replica.wall_ms())),
    };
    let in_progress = Arc::<InProgress>::default();
    request.in_progress = Arc::downgrade(&in_progress);
    let feed = streaming::feed::Feed::requested(&mut request, method, verb, &subresource);
    // That of a custom kind can change while the request is served.
    let deprecation = request.kind.deprecation().filter(|_| request.kind.custom.is_none()).map(str::to_owned);
    let response = Box::pin(admitted(request, &path, subresource, verb, method, body, &permit)).await;
    let mut response = response.unwrap_or_else(|problem| problem.response());
    warn(&mut response, deprecation.as_slice());
    warn(&mut response, &in_progress.warnings.lock());
    let response = permit.finish(response, api.replica.wall_ms());
    Ok(match feed {
        Some(feed) => feed.switch(response),
        None => response,
    })
}

/// Serves a request that is within the limits of its user.
async fn admitted(
    mut request: KubeRequest,
    path: &ResourcePath,
    subresource: String,
    verb: &'static str,
    method: &Method,
    body: Body,
    permit: &Permit,
) -> Result<Response<Body>, Problem> {
    let reads = matches!(*method, Method::GET | Method::HEAD);
    // The old `/watch/` paths are only for watching objects.
    if path.rest.is_some() || path.watch && !subresource.is_empty() {
        return request.refuse(Problem::no_such_path()).await;
    }
    if path.watch && !reads {
        return request.refuse(Problem::method_not_allowed(Some(&request.kind), verb)).await;
    }
    let body = if reads { Bytes::new() } else { request.read_body(body).await? };
    request.credentials.trail().received(&body);
    let seat = permit.begin().await?;
    if let Some(in_progress) = request.in_progress.upgrade() {
        *in_progress.seat.lock() = seat;
    }
    let mut starts = 1;
    loop {
        // Only the definition of a custom kind can change while a request is served.
        let again = request.definition.is_some().then(|| request.clone());
        match (run(request, subresource.clone(), verb, method.clone(), body.clone()).await, again) {
            (Err(problem), Some(mut again)) if is_refusal(&problem) && starts < STARTS_MAX => {
                // The client may have seen a newer definition on another replica, under which the request is valid.
                match Box::pin(again.has_current_kind()).await {
                    Ok(true) if !problem.is_retried() => return Ok(with_deprecation(&again.kind, Err(problem))),
                    Err(unknown) => return Err(if problem.rests_on_state() { unknown } else { problem }),
                    Ok(_) => {}
                }
                Box::pin(again.renew_kind()).await?;
                request = again;
                starts += 1;
            }
            (response, Some(again)) => return Ok(with_deprecation(&again.kind, response)),
            (response, None) => return response,
        }
    }
}

/// Whether the request itself is the reason for the refusal, and not the load or a failure of the control plane.
fn is_refusal(problem: &Problem) -> bool {
    problem.is_answerable() && (400..429).contains(&problem.code())
}

/// Maximum number of attempts when the definition of the kind changes during a request.
const STARTS_MAX: u32 = 8;

/// About how much work a request makes, as the length of a body that makes as much.
fn weight(request: &KubeRequest, method: &Method, body: &Bytes) -> usize {
    let is_definition = request.kind.group == cluster_kinds::GROUP && request.kind.plural == cluster_kinds::RESOURCE;
    let is_write = !matches!(*method, Method::GET | Method::HEAD);
    // However short the body is, the write may run a large schema with all its rules.
    if is_write && (is_definition || request.definition.is_some()) { usize::MAX } else { body.len() }
}

async fn run(
    request: KubeRequest,
    subresource: String,
    verb: &'static str,
    method: Method,
    body: Bytes,
) -> Result<Response<Body>, Problem> {
    if matches!(verb, "create" | "update" | "patch") {
        options::check(&request, verb)?;
    }
    let weight = weight(&request, &method, &body);
    let place = request.api.store.parsers.place(Some(request.cluster.id.as_str()), weight);
    let response = place.run(Box::pin(async move {
        if subresource.is_empty() {
            main_resource(request, verb, body).await
        } else {
            sub_resource(request, &subresource, &method, body).await
        }
    }));
    response.await.unwrap_or_else(|| Err(Problem::unknown_outcome()))
}

/// Adds the warning of a deprecated version, also to errors.
fn with_deprecation(kind: &Kind, response: Result<Response<Body>, Problem>) -> Response<Body> {
    let mut response = response.unwrap_or_else(|problem| problem.response());
    if let Some(warning) = kind.deprecation().map(str::to_owned) {
        warn(&mut response, &[warning]);
    }
    response
}

async fn main_resource(request: KubeRequest, verb: &str, body: Bytes) -> Result<Response<Body>, Problem> {
    let kind = &*request.kind;
    let served = serves(kind) && Verb::parse(verb).is_some_and(|verb| kind.allows(verb));
    // Objects of namespaced kinds are created in a namespace, and only a named object can be changed.
    let has_target = match verb {
        "create" => request.name.is_empty() && (!kind.is_namespaced() || !request.namespace.is_empty()),
        "update" | "patch" => !request.name.is_empty(),
        // No single request deletes the objects of all namespaces.
        "deletecollection" => !kind.is_namespaced() || !request.namespace.is_empty(),
        _ => true,
    };
    if !served || !has_target {
        return request.refuse(Problem::method_not_allowed(Some(kind), verb)).await;
    }
    match verb {
        "get" if metrics_api::is_metrics(kind) => Box::pin(metrics_api::get(&request)).await,
        "list" if metrics_api::is_metrics(kind) => Box::pin(metrics_api::list(&request)).await,
        "get" => get::get(&request).await,
        "list" => list::list(&request).await,
        "watch" => watch::watch(&request).await,
        "create" => {
            if review::is_review(kind) {
                review::create(&request, body).await
            } else if token_review::is_token_review(kind) {
                token_review::create(&request, body).await
            } else if kind.kind == "Binding" {
                binding::create_in_collection(&request, body).await
            } else {
                create::create(&request, body).await
            }
        }
        "update" => update::update(&request, body, Part::Main).await,
        "patch" => patch::patch(&request, body, Part::Main).await,
        "delete" => delete::delete(&request, body).await,
        "deletecollection" => delete::delete_collection(&request, body).await,
        other => Err(Problem::method_not_allowed(Some(kind), other)),
    }
}

async fn sub_resource(
    request: KubeRequest,
    subresource: &str,
    method: &Method,
    body: Bytes,
) -> Result<Response<Body>, Problem> {
    if request.kind.subresource(subresource).is_none() {
        return request.refuse(Problem::no_such_path()).await;
    }
    match (subresource, method.as_str()) {
        ("status" | "approval" | "ephemeralcontainers" | "resize", "GET" | "HEAD") => get::get(&request).await,
        ("status", "PUT") => update::update(&request, body, Part::Status).await,
        ("status", "PATCH") => patch::patch(&request, body, Part::Status).await,
        ("approval", "PUT") => update::update(&request, body, Part::Approval).await,
        ("approval", "PATCH") => patch::patch(&request, body, Part::Approval).await,
        ("ephemeralcontainers", "PUT") => update::update(&request, body, Part::EphemeralContainers).await,
        ("ephemeralcontainers", "PATCH") => patch::patch(&request, body, Part::EphemeralContainers).await,
        ("resize", "PUT") => update::update(&request, body, Part::Resize).await,
        ("resize", "PATCH") => patch::patch(&request, body, Part::Resize).await,
        ("scale", "GET" | "HEAD") => scale::get(&request).await,
        ("scale", "PUT") => scale::update(&request, body).await,
        ("scale", "PATCH") => scale::patch(&request, body).await,
        ("binding", "POST") => binding::create(&request, body).await,
        ("eviction", "POST") => eviction::create(&request, body).await,
        ("log", "GET") => log::get(&request).await,
        ("exec" | "attach" | "portforward", "GET" | "POST") => streaming::connect(&request, subresource, method).await,
        ("token", "POST") => token::create(&request, body).await,
        ("finalize", "PUT") => finalize::update(&request, body).await,
        _ => request.refuse(Problem::method_not_allowed(Some(&request.kind), method.as_str())).await,
    }
}

pub(crate) fn accepts_aggregated_discovery(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepted.into_iter().any(|value| value.contains("as=APIGroupDiscoveryList"))
}
