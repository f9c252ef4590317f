//! The steps before the work of any request on a Kubernetes path: authenticate, authorize, count against the rate
//! limits, and wait for a *seat*, which is a slot for concurrent work.
//!
//! A [`Target`] is what the path of a request addresses. A new variant of it does not compile until [`find_rule`] says
//! which permission it needs, and against which rate limit it counts.

use std::sync::Arc;

use axum::body::Body;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use parking_lot::Mutex;

use super::repeats::Repeatable;
use crate::access::authz::Attributes;
use crate::access::limits::{Class, Permit};
use crate::history::{self, restore};
use crate::http::problem::Problem;
use crate::http::request_labels::RequestLabels;
use crate::http::route::Target;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::{self, Objects, limited, metrics, scheduling};
use crate::store::NODES;

/// The permission that a request needs, and the rate limit against which it counts.
#[derive(Default)]
struct EntranceRule {
    /// The permission that is needed. If this is `None`, a role has to allow the path itself.
    permission: Option<Attributes>,
    /// The class of the rate limit. If this is `None`, the request is not counted, except that requests for objects
    /// have the class of their verb.
    class: Option<Class>,
}

enum Work {
    Objects(Objects),
    Path(Target),
}

pub(super) async fn serve(
    mut request: ClusterRequest,
    target: Target,
    parts: &Parts,
    mut body: Body,
    labels: &Mutex<RequestLabels>,
) -> Result<Response<Body>, Problem> {
    let EntranceRule { permission, class } = find_rule(&request, &parts.method, &target);
    if let Some(permission) = permission {
        request.attributes = Arc::new(permission);
    }
    if let Target::Resource(path) = &target {
        kubernetes::describe_request(&request, path, &parts.method, &mut labels.lock());
    }

    let sender = match limited::identify(&mut request).await {
        Ok(sender) => sender,
        Err(refusal) => return kubernetes::refuse_document(&request, refusal),
    };
    let work = match target {
        Target::Resource(path) => Work::Objects(Objects::find(&mut request, path).await?),
        other => Work::Path(other),
    };

    // Count the request against the rate limits even if no role allows it.
    let counted = match &work {
        Work::Objects(objects) => limited::admit(&request, &sender.identity, objects.kind(), &mut body).await,
        Work::Path(_) => limited::admit_as(&request, &sender.identity, class).await,
    };
    let replica = request.api.replica.clone();
    let takes_seats = sender.forbidden.is_none() && matches!(&work, Work::Objects(objects) if objects.take_seats());
    let permit = match counted.and_then(|permit| if takes_seats { permit.check_queue() } else { Ok(permit) }) {
        Ok(permit) => permit,
        Err(refused) => {
            let mut response = refused.response(replica.wall_ms());
            // Only their bodies say whether these are dry runs, which have another limit.
            let is_deletion = parts.method == Method::DELETE || request.attributes.subresource == "eviction";
            if response.status() == StatusCode::TOO_MANY_REQUESTS && !is_deletion {
                response.extensions_mut().insert(Repeatable);
            }
            return Ok(response);
        }
    };

    let mut feed = None;
    let response = match (sender.forbidden, work) {
        (Some(forbidden), _) => kubernetes::refuse_document(&request, forbidden),
        (None, Work::Objects(objects)) => objects.serve(request, parts, body, &permit, &mut feed).await,
        (None, Work::Path(target)) => Box::pin(serve_path(request, target, &parts.method, body, &permit)).await,
    };

    let response = permit.finish(response.unwrap_or_else(|problem| problem.response()), replica.wall_ms());
    match feed {
        Some(feed) if response.status().is_success() => Ok(feed.switch(crate::gate::count_response(response)?)),
        _ => Ok(response),
    }
}

fn find_rule(request: &ClusterRequest, method: &Method, target: &Target) -> EntranceRule {
    let rule = |permission, class| EntranceRule { permission: Some(permission), class: Some(class) };
    // Any user of the cluster may read discovery. The routes that require only this permission authorize each object
    // themselves before they read it.
    let discovery = || Attributes::path("get", "/apis");

    match target {
        // The permission comes from the path alone, so a user without access to a resource does not find out whether it
        // exists.
        Target::Resource(path) => {
            EntranceRule { permission: Some(Attributes::from_request(method, path, &request.query)), class: None }
        }
        Target::Restore if method == Method::POST => rule(discovery(), Class::Write),
        Target::Restore => rule(discovery(), Class::Get),
        Target::History | Target::Commands => rule(discovery(), Class::List),
        Target::Export => rule(restore::find_export_permission(&request.query), Class::List),
        Target::Scheduling => rule(Attributes::object("list", NODES.kind(), "", ""), Class::List),
        Target::Paths
        | Target::Health { .. }
        | Target::Metrics
        | Target::HealthMetrics
        | Target::Version
        | Target::CoreVersions
        | Target::Groups
        | Target::Group(_)
        | Target::Resources { .. }
        | Target::OpenApiV2
        | Target::OpenApiIndex
        | Target::OpenApiDocument(_)
        | Target::OpenIdConfiguration
        | Target::OpenIdKeys => EntranceRule::default(),
    }
}

async fn serve_path(
    request: ClusterRequest,
    target: Target,
    method: &Method,
    body: Body,
    permit: &Permit,
) -> Result<Response<Body>, Problem> {
    // A request to `/quilt/restore`, which restores objects from the history or from its body, takes its seat only once
    // its body has arrived.
    if target == Target::Restore {
        return Box::pin(restore::serve(request, method, body, permit)).await;
    }

    let _seat = permit.begin().await?;
    match (target, matches!(*method, Method::GET | Method::HEAD)) {
        (target @ (Target::Metrics | Target::HealthMetrics), true) => metrics::serve(&request, &target).await,
        (target @ (Target::History | Target::Commands), true) => Box::pin(history::serve(request, target)).await,
        (Target::Export, true) => Box::pin(restore::export(request)).await,
        (Target::Scheduling, true) => Box::pin(scheduling::serve(&request)).await,
        (target, _) => kubernetes::serve_document(&request, method, target).await,
    }
}
