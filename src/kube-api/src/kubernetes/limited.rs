//! Finds the sender of a request of the Kubernetes API, and counts the request against the limits of that sender.

use std::borrow::Cow;
use std::sync::Arc;

use axum::body::Body;
use http::header::CONTENT_TYPE;
use http_body::Body as _;
use quilt_objects::kinds::Kind;

use super::cluster_request::ClusterRequest;
use super::subresources::{eviction, review, token_review};
use super::verbs::delete;
use crate::access::authz::{self, Attributes};
use crate::access::identity::{Identity, IdentityKind, NODES};
use crate::access::limits::{Class, Demand, Permit, Purpose, Refused, Settings, of_resource};
use crate::http::problem::Problem;
use crate::http::query::{DryRun, ReadAt};
use crate::store::directory;

const COORDINATION: &str = "coordination.k8s.io";
/// Release 0.2.0 counts no request in these groups.
const FORMERLY_FREE_GROUPS: [&str; 3] = ["authentication.k8s.io", "authorization.k8s.io", COORDINATION];
/// The largest Lease that is free, and the largest body that is read before it is counted.
const SMALL_BYTES: usize = 4 << 10;

/// An authenticated client.
pub(crate) struct Sender {
    /// Whose limits apply. Whoever acts as another user is still the sender, so that nobody gets the limits of others. Only
    /// operators count as that user: they have no limits themselves.
    pub(crate) identity: Identity,
    /// The response, if the sender may not make the request.
    pub(crate) forbidden: Option<Problem>,
}

/// Authenticates and authorizes a request, and names its sender to the gate. A success may rest on an old state, so a route
/// checks again in the state that it reads or changes.
pub(crate) async fn identify(request: &mut ClusterRequest) -> Result<Sender, Problem> {
    // The roles of a cluster can be large, so the tenant pays for the authorization too.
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

/// Returns `None` if this replica does not know the credential.
async fn identify_client(request: &ClusterRequest) -> Result<Option<Identity>, Problem> {
    let Some(client) = request.credentials.identify(&request.api.replica.own_view())? else { return Ok(None) };

    let Attributes { resource, subresource, verb, .. } = &*request.attributes;
    let is_sign_of_life = matches!((resource.as_str(), subresource.as_str()), ("leases", "") | ("nodes", "status"));
    let is_heartbeat = is_sign_of_life && verb != "watch" && client.is_in(NODES);
    let purpose = if is_heartbeat { Purpose::Heartbeat } else { Purpose::Other };

    request.api.limits.identify(&client, request.cluster.id.as_str(), purpose).await?;
    Ok(Some(client))
}

/// Counts a request for objects. `kind` is `None` if an aggregated API serves it. The error is the whole response.
pub(crate) async fn admit(
    request: &ClusterRequest,
    identity: &Identity,
    kind: Option<&Kind>,
    body: &mut Body,
) -> Result<Permit, Refused> {
    let free = Ok(Permit::default());
    let limits = &request.api.limits;
    // Whoever is refused a question about access stops working.
    let is_free = |kind: &Kind| {
        review::is_review(kind)
            || token_review::is_token_review(kind)
            || FORMERLY_FREE_GROUPS.contains(&&*kind.group) && !limits.bound_tenants()
    };
    if !limits.apply_to(Some(request.cluster.id.as_str())) || kind.is_some_and(is_free) {
        return free;
    }
    let Some(mut class) = of_resource(&request.attributes) else { return free };
    let is_watch = class == Class::Watch;
    if is_watch && request.query.flag("sendInitialEvents").unwrap_or(false) {
        class = Class::List;
    }
    let leases = kind.filter(|kind| kind.group == COORDINATION && kind.kind == "Lease" && kind.custom.is_none());
    let may_be_free = leases.is_some() && matches!(class, Class::Get | Class::Write);
    let writes = matches!(class, Class::Write | Class::Delete);
    if writes && Box::pin(is_dry_run(request, kind, class, body)).await? {
        class = if request.attributes.verb == "deletecollection" { Class::List } else { Class::Get };
    }
    let limits = &request.api.limits;
    let small = leases.filter(|_| may_be_free).and_then(|leases| small_lease(request, leases, body));
    if small.is_some_and(|bytes| !writes || limits.is_free(identity, bytes)) {
        return free;
    }
    count(request, identity, class, is_watch).await
}

async fn count(request: &ClusterRequest, identity: &Identity, class: Class, is_watch: bool) -> Result<Permit, Refused> {
    let is_by_administrator = Settings::is_ordinary(identity) && is_administrator(request, identity)?;
    let cluster = request.cluster.id.as_str();
    let namespace = request.namespace.as_str();
    request.api.limits.admit(identity, Demand { cluster, namespace, class, is_watch, is_by_administrator }).await
}

/// Counts a request for another path, if it has a class.
pub(crate) async fn admit_as(
    request: &ClusterRequest,
    identity: &Identity,
    class: Option<Class>,
) -> Result<Permit, Refused> {
    match class.filter(|_| request.api.limits.apply_to(Some(request.cluster.id.as_str()))) {
        Some(class) => count(request, identity, class, false).await,
        None => Ok(Permit::default()),
    }
}

/// The length of a body that is known to be small, if its request is authorized.
fn small_length(request: &ClusterRequest, body: &Body) -> Option<usize> {
    let length = usize::try_from(body.size_hint().exact()?).ok()?;
    (length <= SMALL_BYTES && request.authorized.is_some()).then_some(length)
}

/// Clients send the options of deletions and evictions in the body, which is put back.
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

/// The size of a Lease that is small before the request and after it.
fn small_lease(request: &ClusterRequest, leases: &Kind, body: &Body) -> Option<usize> {
    let sent = small_length(request, body)?;
    // Aliases of YAML and the operation `copy` of JSON patches make much of little.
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

/// As `kubectl auth can-i '*' '*' --all-namespaces`, which a ClusterRoleBinding to `cluster-admin` allows. The roles are in
/// memory, by subject.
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
