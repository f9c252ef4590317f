//! Applies the request limits to the Kubernetes API: finds the sender of a request, decides its [`Class`], and counts
//! it against that sender's limits. A *free* request is not counted.
//!
//! The class says which rate limit applies, such as the one for lists or for writes. The *gate* is the component that
//! limits the memory and CPU time of each tenant's requests.

use std::borrow::Cow;
use std::sync::Arc;

use axum::body::Body;
use http::header::CONTENT_TYPE;
use http_body::Body as _;
use quilt_objects::kinds::Kind;

use super::cluster_request::ClusterRequest;
use super::metrics_api;
use super::subresources::{eviction, review, token_review};
use super::verbs::delete;
use crate::access::authz::{self, Attributes};
use crate::access::identity::{Identity, IdentityKind, NODES};
use crate::access::limits::{Class, Demand, Permit, Purpose, Refused, Settings, classify_resource_request};
use crate::http::problem::Problem;
use crate::http::query::{DryRun, ReadAt};
use crate::store::directory;

pub(crate) const COORDINATION: &str = "coordination.k8s.io";
/// The largest Lease that is free, and the largest body that is read before its request is counted.
const SMALL_BYTES: usize = 4 << 10;

/// An authenticated client.
pub(crate) struct Sender {
    /// The identity whose limits apply. A client that impersonates another user still counts as itself, so that it
    /// cannot use the limits of others. Only the control plane's operators (`IdentityKind::Admin`) count as the
    /// impersonated user, since they have no limits of their own.
    pub(crate) identity: Identity,
    /// The response, if the sender may not make the request.
    pub(crate) forbidden: Option<Problem>,
}

/// Authenticates and authorizes a request, and tells the gate who has sent it, so that the gate charges the request's
/// work to that sender. The authorization may be based on this replica's stale state, so each handler authorizes again
/// in the state that it reads or changes.
pub(crate) async fn identify(request: &mut ClusterRequest) -> Result<Sender, Problem> {
    // Identify the client before authorizing it, so that its tenant is charged for the authorization too: the roles of
    // a cluster can be large.
    let mut client = identify_client(request).await?;
    let mut authorized = request.authorize(&request.api.replica.own_view());
    if authorized.is_err() || client.is_none() {
        authorized = Box::pin(request.authorized_view(ReadAt::Any)).await.map(|(_, authorized)| authorized);
        client = identify_client(request).await?;
    }

    let (authorized, client) = match (authorized, client) {
        (Ok(authorized), Some(client)) => (authorized, client),
        (Err(refusal), Some(identity)) if refusal.code() == 403 => {
            return Ok(Sender { identity, forbidden: Some(refusal) });
        }
        (Err(refusal), _) => return Err(refusal),
        (Ok(_), None) => return Err(Problem::unauthorized()),
    };

    let is_operator_as_user = request.credentials.is_impersonating() && client.kind == IdentityKind::Admin;
    let identity = if is_operator_as_user { authorized.identity.clone() } else { client };
    request.authorized = Some(Arc::new(authorized));
    Ok(Sender { identity, forbidden: None })
}

/// Looks up the client's credential in this replica's own state, and tells the gate who the client is. Returns `None`
/// if this replica does not know the credential.
async fn identify_client(request: &ClusterRequest) -> Result<Option<Identity>, Problem> {
    let Some(client) = request.credentials.identify(&request.api.replica.own_view())? else { return Ok(None) };

    let Attributes { resource, subresource, verb, .. } = &*request.attributes;
    let is_sign_of_life = matches!((resource.as_str(), subresource.as_str()), ("leases", "") | ("nodes", "status"));
    let is_heartbeat = is_sign_of_life && verb != "watch" && client.is_in(NODES);
    let purpose = if is_heartbeat { Purpose::Heartbeat } else { Purpose::Other };

    request.api.limits.identify(&client, request.cluster.id.as_str(), purpose).await?;
    Ok(Some(client))
}

/// Counts a request for objects against its sender's limits. `kind` is `None` if an aggregated API serves the request.
/// An error is the complete response to send to the client.
pub(crate) async fn admit(
    request: &ClusterRequest,
    identity: &Identity,
    kind: Option<&Kind>,
    body: &mut Body,
) -> Result<Permit, Refused> {
    let limits = &request.api.limits;

    // Access reviews and token reviews are free: servers use them to authorize their own clients, and would stop
    // working if the reviews were refused.
    let is_free = |kind: &Kind| review::is_review(kind) || token_review::is_token_review(kind);
    if kind.is_some_and(is_free) {
        return Ok(Permit::default());
    }

    let Some(mut class) = classify_resource_request(&request.attributes) else { return Ok(Permit::default()) };
    // A list of stored objects begins like a read, and takes more seats only if it is long.
    let is_stored_list = class == Class::List && kind.is_some_and(|kind| !metrics_api::is_metrics(kind));
    let seated_as = if is_stored_list { Class::Get } else { class };
    if class == Class::Watch && request.query.flag("sendInitialEvents").unwrap_or(false) {
        class = Class::List;
    }

    let leases = kind.filter(|kind| kind.group == COORDINATION && kind.kind == "Lease" && kind.custom.is_none());
    let may_be_free = leases.is_some() && matches!(class, Class::Get | Class::Write);
    let writes = matches!(class, Class::Write | Class::Delete);
    if writes
        && limits.apply_to(request.cluster.id.as_str())
        && Box::pin(is_dry_run(request, kind, class, body)).await?
    {
        class = if request.attributes.verb == "deletecollection" { Class::List } else { Class::Get };
    }

    // Requests for small Leases are free. Each sender may write only a limited number of bytes in this way; beyond
    // that, its writes are counted.
    let small = match leases {
        Some(leases) if may_be_free => small_lease(request, leases, body),
        _ => None,
    };
    if let Some(bytes) = small {
        // `is_free` also deducts the bytes from what the sender may write for free.
        let is_free = !writes || limits.is_free(identity, bytes);
        if is_free {
            return Ok(Permit::for_sign_of_life());
        }
    }

    count(request, identity, class, seated_as).await
}

async fn count(
    request: &ClusterRequest,
    identity: &Identity,
    class: Class,
    seated_as: Class,
) -> Result<Permit, Refused> {
    let limits = &request.api.limits;
    let cluster = request.cluster.id.as_str();
    let has_limits_of_user = Settings::is_ordinary(identity) && limits.apply_to(cluster);

    let demand = Demand {
        namespace: &request.namespace,
        seated_as,
        timeout: request.deadline,
        is_by_administrator: has_limits_of_user && is_administrator(request, identity)?,
        ..Demand::new(cluster, class)
    };
    limits.admit(identity, demand).await
}

/// Counts a request for a path without objects, if it has a class.
pub(crate) async fn admit_as(
    request: &ClusterRequest,
    identity: &Identity,
    class: Option<Class>,
) -> Result<Permit, Refused> {
    match class {
        Some(class) => count(request, identity, class, class).await,
        None => Ok(Permit::default()),
    }
}

/// Returns the length of a body if it is known in advance to be small, and its request is authorized.
fn small_length(request: &ClusterRequest, body: &Body) -> Option<usize> {
    let length = usize::try_from(body.size_hint().exact()?).ok()?;
    (length <= SMALL_BYTES && request.authorized.is_some()).then_some(length)
}

/// Whether a write is a dry run. Deletions and evictions may say so in their body, which is then read and put back.
async fn is_dry_run(
    request: &ClusterRequest,
    kind: Option<&Kind>,
    class: Class,
    body: &mut Body,
) -> Result<bool, Problem> {
    if request.query.dry_run().is_ok_and(|dry_run| dry_run == DryRun::All) {
        return Ok(true);
    }

    let is_eviction = request.attributes.subresource == "eviction";
    if !(is_eviction || class == Class::Delete) || small_length(request, body).is_none_or(|length| length == 0) {
        return Ok(false);
    }

    let bytes = request.read_body(std::mem::take(body)).await?;
    let options = if is_eviction {
        eviction::parse_options(request, &bytes)
    } else {
        delete::parse_options(request, kind, &bytes)
    };
    *body = Body::from(bytes);
    Ok(options.is_ok_and(|options| options.dry_run() == DryRun::All))
}

/// Returns the size of a Lease, if it is small both before the request and after it.
fn small_lease(request: &ClusterRequest, leases: &Kind, body: &Body) -> Option<usize> {
    let sent = small_length(request, body)?;

    // Never treat YAML or a JSON patch as small: with aliases or the operation `copy`, a small body can make a large
    // object.
    let media_type =
        request.headers.get(CONTENT_TYPE).map_or(Ok(""), |value| value.to_str()).ok()?.to_ascii_lowercase();
    if media_type.contains("yaml") || media_type.contains("json-patch") {
        return None;
    }

    if request.name.is_empty() {
        return Some(sent);
    }

    let stored =
        request.api.replica.own_view().get(&request.key_of(leases, &request.namespace, &request.name).ok()?).ok()?;
    let stored = stored.map_or(0, |record| record.value.len());
    (stored <= SMALL_BYTES).then(|| sent.max(stored))
}

/// Whether the client passes `kubectl auth can-i '*' '*' --all-namespaces`, as it does with a ClusterRoleBinding to
/// `cluster-admin`. This is cheap, because the roles are indexed in memory by subject.
fn is_administrator(request: &ClusterRequest, identity: &Identity) -> Result<bool, Problem> {
    let view = request.api.replica.own_view();
    let cluster = match &request.authorized {
        Some(authorized) => Cow::Borrowed(&authorized.cluster),
        None => match directory::find(&view, request.cluster.id.as_str())? {
            Some(entry) => Cow::Owned(entry.cluster),
            None => return Ok(false),
        },
    };

    let everything = Attributes { verb: "*".into(), group: "*".into(), resource: "*".into(), ..Attributes::default() };
    Ok(authz::allows(&request.api.writer.authorizer, &view, &cluster, identity, &everything)?.is_some())
}
