//! Finds the credentials and the cluster of a request on a Kubernetes path, and passes the request on to the code that
//! serves that path.

use std::sync::{Arc, Weak};

use axum::body::Body;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Request, Response};
use parking_lot::Mutex;
use quilt_raft::Stage;

use super::entrance;
use super::request_span::record_cluster;
use crate::access::audit::PendingEvent;
use crate::access::authn::logins::Method as Login;
use crate::access::authz::{Attributes, Impersonation};
use crate::access::{ClusterPath, Credentials};
use crate::http::compress::{accepts_gzip, compress};
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::http::request_labels::RequestLabels;
use crate::http::route::{self, Target};
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::context::Api;
use crate::kubernetes::{self, anonymous, documents, health, limited, protobuf, streaming};

/// Serves a request to the Kubernetes API. Completes the metric `labels` as soon as it is known what the request is
/// about.
pub(super) async fn serve(api: &Arc<Api>, mut request: Request<Body>, labels: &Mutex<RequestLabels>) -> Response<Body> {
    let wants_protobuf = protobuf::negotiate(&mut request);
    let gzip = accepts_gzip(request.headers());
    let audit_event = PendingEvent::from_extensions(request.extensions());
    let mut login = None;

    // The future holds the states of all verbs, so it is boxed instead of moved around.
    let response = Box::pin(route_request(api, request, &mut login, labels)).await;
    let response = response.unwrap_or_else(|problem| problem.response());
    if let Some(method) = login {
        api.logins.note(method, response.status());
    }

    let mut response = audit_event.keep(response);
    if wants_protobuf {
        response = Box::pin(protobuf::convert(response)).await;
    }
    if gzip { compress(response, crate::gate::take_spare_room) } else { response }
}

/// Routes a request. Sets `login` to the kind of the credential, unless the request needs none.
async fn route_request(
    api: &Arc<Api>,
    request: Request<Body>,
    login: &mut Option<Login>,
    labels: &Mutex<RequestLabels>,
) -> Result<Response<Body>, Problem> {
    let (mut parts, body) = request.into_parts();
    if let Some(token) = streaming::token_of_protocol(&parts.headers) {
        parts.headers.insert(AUTHORIZATION, token);
    }

    let query = Query::parse(parts.uri.query())?;
    let parsed = route::parse(parts.uri.path());

    // Health checks and the version need no credential at the root of the API. Below `/clusters/{id}` they do, so that
    // an anonymous client cannot find out which clusters exist.
    if let Ok(route::Route { cluster: None, target }) = &parsed {
        labels.lock().name_document(target);
        match target {
            Target::Health { endpoint, check } => return health::serve(api, *endpoint, check.as_deref(), &query).await,
            Target::Version => return documents::version(api),
            _ => {}
        }
    }

    let named = parsed.as_ref().ok().and_then(|route| route.cluster.as_deref());
    let credentials = read_credentials(api, &parts, named).await;
    *login = Some(credentials.method());
    if credentials.is_empty() {
        let route = parsed.ok().filter(|route| anonymous::may_ask(&parts.method, &route.target));
        let route = route.ok_or_else(Problem::unauthorized)?;
        let address = anonymous::address(&parts);
        let named = route.cluster.as_deref();
        let request = build_request(
            api,
            &mut parts,
            query,
            named,
            credentials.anonymous_in(&ClusterPath::resolve(named, None).id),
        )?;
        return Box::pin(kubernetes::serve_anonymous(request, route.target, address, labels)).await;
    }

    let credentials = credentials.acting_as(Impersonation::parse(&parts.headers)?);
    let mut request = build_request(api, &mut parts, query, named, credentials)?;
    match parsed {
        Ok(route) => entrance::serve(request, route.target, &parts, body, labels).await,
        // Even an invalid path gets its 404 only after authentication.
        Err(error) => Err(limited::identify(&mut request).await?.forbidden.unwrap_or_else(|| error.into())),
    }
}

/// Collects the credentials of a request, and asks external login services. `named` is the cluster that the path names.
async fn read_credentials(api: &Api, parts: &Parts, named: Option<&str>) -> Credentials {
    let reviewed = match &api.options.external {
        Some(external) => {
            let _stage = Stage::Webhook.enter();
            Box::pin(external.identify(&api.store, &parts.headers)).await
        }
        None => None,
    };
    Credentials::new(&parts.headers, api.replica.cluster_time_ms(), reviewed)
        .or_bootstrap_token(&parts.headers, named, &api.store)
        .or_certificate(parts.extensions.get(), api.replica.wall_ms() / 1000)
        .with_audit_event(PendingEvent::from_extensions(&parts.extensions))
}

/// Builds the request for a cluster. Takes the headers and the upgradable connection out of `parts`.
fn build_request(
    api: &Arc<Api>,
    parts: &mut Parts,
    query: Query,
    named: Option<&str>,
    credentials: Credentials,
) -> Result<ClusterRequest, Problem> {
    let cluster = ClusterPath::resolve(named, credentials.home());
    if named.is_none() {
        record_cluster(&cluster.id.0);
    }

    let verb = parts.method.as_str().to_lowercase();
    Ok(ClusterRequest {
        api: Arc::clone(api),
        cluster,
        definition: None,
        namespace: String::new(),
        name: String::new(),
        deadline: query.deadline(api.options.deadline)?,
        query,
        headers: std::mem::take(&mut parts.headers),
        wants_protobuf: parts.extensions.get::<protobuf::Wanted>().is_some(),
        credentials,
        attributes: Arc::new(Attributes::path(&verb, &route::in_cluster(parts.uri.path()))),
        authorized: None,
        upgrade: parts.extensions.remove(),
        in_progress: Weak::new(),
        place: None,
    })
}
