//! The Kubernetes API: routes a request to the verb, the subresource or the document that answers it.
//!
//! A request for objects goes through [`Objects::find`], which looks up its kind, and [`dispatch`], which receives its
//! body and runs its verb. A *document* is any other path, such as discovery, OpenAPI, health or the version.

mod aggregation;
pub(crate) mod anonymous;
mod body;
pub(crate) mod cluster_request;
pub(crate) mod context;
mod descriptions;
pub(crate) mod documents;
mod field_manager;
mod forward;
pub(crate) mod health;
mod kind_lookup;
pub(crate) mod limited;
mod links;
pub(crate) mod metrics;
mod metrics_api;
mod node_lease;
mod options;
mod permission;
mod pod_location;
pub(crate) mod protobuf;
mod proxy;
pub(crate) mod render;
mod request;
pub(crate) mod scheduling;
mod selection;
pub(crate) mod streaming;
mod subresources;
mod verbs;

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::header::ACCEPT;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, Method, Response};
use parking_lot::Mutex;
use quilt_objects::kinds::{Kind, Verb};
use quilt_shares::Holder;

pub(crate) use self::forward::PROXIED;
pub(crate) use self::verbs::watch::WATCH_EVENTS;
use crate::access::authz::{self, Attributes};
use crate::access::limits::Permit;
use crate::http::problem::{Problem, Refusal};
use crate::http::query::{DryRun, ReadAt};
use crate::http::request_labels::RequestLabels;
use crate::http::route::{ResourcePath, Target};
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::render::warn;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::streaming::feed::Feed;
use crate::kubernetes::subresources::{binding, eviction, finalize, log, review, scale, token, token_review};
use crate::kubernetes::verbs::{create, delete, get, list, patch, update, watch};
use crate::outbound::aggregation::ApiService;
use crate::store::cluster_kinds;
use crate::write::admission::Part;
use crate::write::admission::reviews::InProgress;

/// The subresources that are served. The table of built-in kinds in `quilt_objects` also lists some that are not.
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

/// Whether a kind is served: either its objects are stored, or it has a handler of its own, as TokenReview does.
/// Discovery lists only these kinds.
#[must_use]
pub fn serves(kind: &Kind) -> bool {
    let is_answered = || kind.kind == "Binding" || review::is_review(kind) || token_review::is_token_review(kind);
    kind.allows(Verb::Get) || is_answered()
}

/// Serves discovery, OpenAPI, health or the version of a cluster.
pub(crate) async fn serve_document(
    request: &ClusterRequest,
    method: &Method,
    target: Target,
) -> Result<Response<Body>, Problem> {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return request.refuse(Problem::method_not_allowed(None, method.as_str())).await;
    }
    document(request, target).await.or_else(|problem| refuse_document(request, problem))
}

/// Refuses a request for a document. Clients of aggregated discovery get the error as plain text, because they show its
/// message only in that form.
pub(crate) fn refuse_document(request: &ClusterRequest, problem: Problem) -> Result<Response<Body>, Problem> {
    if accepts_aggregated_discovery(&request.headers) { Ok(problem.as_text()) } else { Err(problem) }
}

/// Adds the resource, the verb and the dry-run flag of a request for objects to its labels for the metrics.
pub(crate) fn describe_request(
    request: &ClusterRequest,
    path: &ResourcePath,
    method: &Method,
    labels: &mut RequestLabels,
) {
    labels.name_resource(path, if request.is_apply() { "apply" } else { &request.attributes.verb });
    labels.is_dry_run = !method.is_safe() && request.query.dry_run().is_ok_and(|dry_run| dry_run == DryRun::All);
}

/// The server that answers a request for objects.
pub(crate) enum Objects {
    /// This replica serves the kind.
    Own(Arc<Kind>, ResourcePath),
    /// The server of an APIService serves the kind.
    Aggregated(Box<ApiService>),
}

impl Objects {
    pub(crate) async fn find(request: &mut ClusterRequest, mut path: ResourcePath) -> Result<Self, Problem> {
        let find_service = |request: &ClusterRequest| {
            aggregation::find(request, &path.group, &path.version).map(|service| Self::Aggregated(service.into()))
        };
        if let Some(aggregated) = find_service(request) {
            return Ok(aggregated);
        }

        let kind = match request.find_kind(&path).await {
            Ok(kind) => kind,
            // The failed search for the kind has waited for this replica to catch up with the leader, so look for an
            // APIService again.
            Err(unknown) => return find_service(request).ok_or(unknown),
        };

        request.credentials.audit_event().about(request.cluster.id.as_str(), &kind);
        request.namespace = path.namespace.take().unwrap_or_default();
        request.name = path.name.clone().unwrap_or_default();
        Ok(Self::Own(kind, path))
    }

    pub(crate) fn kind(&self) -> Option<&Kind> {
        match self {
            Self::Own(kind, _) => Some(kind),
            Self::Aggregated(_) => None,
        }
    }

    /// Whether the request waits for seats. One that is only passed on to another server does not.
    pub(crate) fn take_seats(&self) -> bool {
        matches!(self, Self::Own(kind, path) if !proxy::is_asked(kind, path))
    }

    /// Serves the request. Sets `feed` if the response has to be sent over a WebSocket.
    pub(crate) async fn serve(
        self,
        request: ClusterRequest,
        parts: &Parts,
        body: Body,
        permit: &Permit,
        feed: &mut Option<Box<Feed>>,
    ) -> Result<Response<Body>, Problem> {
        request.api.replica.refuse_if_aside()?;

        let Parts { method, uri, .. } = parts;
        match self {
            Self::Aggregated(service) => Box::pin(aggregation::serve(request, &service, method, uri, body)).await,
            Self::Own(kind, path) if proxy::is_asked(&kind, &path) => {
                Box::pin(proxy::serve(request.with_kind(kind), method, uri, body)).await
            }
            Self::Own(kind, path) => {
                Box::pin(dispatch(request.with_kind(kind), path, method, body, permit, feed)).await
            }
        }
    }
}

/// Serves what [`anonymous::may_ask`] allows without a credential.
pub(crate) async fn serve_anonymous(
    mut request: ClusterRequest,
    target: Target,
    address: Option<Authority>,
    labels: &Mutex<RequestLabels>,
) -> Result<Response<Body>, Problem> {
    let Target::Resource(resource) = target else { return document(&request, target).await.map_err(anonymous::hide) };
    request.attributes = Arc::new(Attributes::from_request(&Method::GET, &resource, &request.query));
    labels.lock().name_resource(&resource, &request.attributes.verb);
    let kind = request.find_kind(&resource).await?;
    request.namespace = resource.namespace.unwrap_or_default();
    anonymous::cluster_info(&request.with_kind(kind), address).await.map_err(anonymous::hide)
}

async fn document(request: &ClusterRequest, target: Target) -> Result<Response<Body>, Problem> {
    // The documents are the same for every client. Read the state anyway, to check that the client may see the cluster.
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
        | Target::Commands
        | Target::Restore
        | Target::Export
        | Target::Scheduling
        | Target::Resource(_) => Err(Problem::no_such_path()),
    }
}

/// Serves a request for objects of a kind that this replica serves, and adds its warnings to the response.
async fn dispatch(
    mut request: KubeRequest,
    mut path: ResourcePath,
    method: &Method,
    body: Body,
    permit: &Permit,
    feed: &mut Option<Box<Feed>>,
) -> Result<Response<Body>, Problem> {
    let watches = authz::watches(method, &path, &request.query)?;
    let subresource = path.subresource.take().unwrap_or_default();
    let verb = authz::verb(method, !request.name.is_empty(), watches)
        .ok_or_else(|| Problem::method_not_allowed(Some(&request.kind), method.as_str()))?;

    let in_progress = Arc::<InProgress>::default();
    request.in_progress = Arc::downgrade(&in_progress);
    *feed = Feed::requested(&mut request, method, verb, &subresource);

    // Take the deprecation warning here only for a built-in kind. A custom kind can change while the request is served,
    // so `receive_and_run` adds its warning afterwards.
    let deprecation = if request.kind.custom.is_none() { request.kind.deprecation().map(str::to_owned) } else { None };

    let response = Box::pin(receive_and_run(request, &path, subresource, verb, method, body, permit)).await;
    let mut response = response.unwrap_or_else(|problem| problem.response());
    warn(&mut response, deprecation.as_slice());
    warn(&mut response, &in_progress.warnings.lock());
    Ok(response)
}

/// Receives the body, waits until the replica's concurrency limit lets the request start, and runs its verb. If the
/// definition of a custom kind changes meanwhile, starts again with the new kind.
async fn receive_and_run(
    mut request: KubeRequest,
    path: &ResourcePath,
    subresource: String,
    verb: &'static str,
    method: &Method,
    body: Body,
    permit: &Permit,
) -> Result<Response<Body>, Problem> {
    let reads = matches!(*method, Method::GET | Method::HEAD);
    // Only the subresource `proxy`, which is not served here, may be followed by more segments (`path.rest`). The
    // deprecated `/watch/` paths are only for watching objects, and have no subresources.
    if path.rest.is_some() || (path.watch && !subresource.is_empty()) {
        return request.refuse(Problem::no_such_path()).await;
    }
    if path.watch && !reads {
        return request.refuse(Problem::method_not_allowed(Some(&request.kind), verb)).await;
    }

    let body = if reads { Bytes::new() } else { request.read_body(body).await? };
    request.credentials.audit_event().received(&body);
    // A list that waits for a conversion webhook takes no further seats, or a slow webhook would stop all long lists of
    // its sender. The pool of webhook calls bounds such lists.
    if matches!(verb, "list" | "watch") && !request.kind.has_webhook() {
        request.place = permit.place().cloned().map(Box::new);
    }
    let seat = permit.begin_with_body(body.len()).await?;
    match request.in_progress.upgrade() {
        Some(in_progress) if keeps_seats(&request.kind, &subresource) => *in_progress.seat.lock() = seat,
        _ => drop(seat),
    }

    let mut starts = 1;
    loop {
        // Only the definition of a custom kind can change while a request is served.
        let again = request.definition.is_some().then(|| request.clone());
        let response = run_verb(request, subresource.clone(), verb, method.clone(), body.clone()).await;
        match (response, again) {
            (Err(problem), Some(mut again)) if is_refusal(&problem) && starts < STARTS_MAX => {
                // Check whether the CustomResourceDefinition has changed, and if so run the verb again. The client may
                // have seen a newer definition on another replica, under which the request is valid.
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

/// Whether a request keeps its seats while it runs. One that waits for a node does not, or a hung node would stop all
/// requests of its sender. The operators share their seats across all clusters, so they keep none while a tenant's
/// conversion webhook may make them wait.
fn keeps_seats(kind: &Kind, subresource: &str) -> bool {
    let waits_for_node = matches!(subresource, "log" | "exec" | "attach" | "portforward");
    let is_shared_wait = kind.has_webhook() && crate::gate::holder() == Holder::operators();
    !waits_for_node && !is_shared_wait
}

/// Whether `problem` is caused by the request itself, and not by the load or a failure of the control plane.
fn is_refusal(problem: &Problem) -> bool {
    problem.is_answerable() && (400..429).contains(&problem.code())
}

/// Maximum number of attempts when the definition of the kind changes during a request.
const STARTS_MAX: u32 = 8;

/// Estimates the work of a request, as the length of a body that takes as much work.
fn estimate_work(request: &KubeRequest, method: &Method, body: &Bytes) -> usize {
    let is_definition = request.kind.group == cluster_kinds::GROUP && request.kind.plural == cluster_kinds::RESOURCE;
    let is_write = !matches!(*method, Method::GET | Method::HEAD);
    // Count a write of a CustomResourceDefinition or a custom resource as the most work. However short its body is, it
    // may evaluate a large schema with all its validation rules.
    if is_write && (is_definition || request.definition.is_some()) { usize::MAX } else { body.len() }
}

async fn run_verb(
    request: KubeRequest,
    subresource: String,
    verb: &'static str,
    method: Method,
    body: Bytes,
) -> Result<Response<Body>, Problem> {
    if matches!(verb, "create" | "update" | "patch") {
        options::check(&request, verb)?;
    }

    let work = estimate_work(&request, &method, &body);
    let place = request.api.store.parsers.place(Some(request.cluster.id.as_str()), work);
    let response = place.run(Box::pin(async move {
        if subresource.is_empty() {
            serve_main_resource(request, verb, body).await
        } else {
            serve_subresource(request, &subresource, &method, body).await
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

async fn serve_main_resource(request: KubeRequest, verb: &str, body: Bytes) -> Result<Response<Body>, Problem> {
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

async fn serve_subresource(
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
