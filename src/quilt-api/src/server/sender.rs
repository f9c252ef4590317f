//! Checks the credential of a request before its handler runs, and identifies the sender for idempotency keys.
//!
//! An agent registers its node with a *join token*, and then uses its *node token*. A request with an *idempotency key*
//! has its reply recorded, and a repetition by the same *principal* (sender) gets that reply again.

use http::request::Parts;
use quilt_api_types::field;
use quilt_api_types::manifests::Manifest;
use quilt_kube_api::access::authn::PresentedKeys;
use quilt_kube_api::access::authn::token::{self, JOIN_TOKEN_HEADER, NODE_TOKEN_HEADER};
use quilt_kube_api::http::problem::Problem;
use quilt_raft::View;
use serde_json::{Map, Value};

use crate::openapi;
use crate::openapi::route::{Credential, Route};
use crate::request::call::Call;
use crate::request::idempotency::{self, IdempotentRequest, Scope};
use crate::response::refuse;

/// Whether a request has a credential of the kind that `route` requires. If not, it is refused without reading any
/// state.
pub(super) fn has_credential(call: &Call<'_>, route: &Route<'_>) -> bool {
    match route.credential() {
        Credential::None => true,
        Credential::Tenant => !call.tenant_keys.is_empty(),
        Credential::JoinToken => token::presented(call.headers, JOIN_TOKEN_HEADER).is_some(),
        Credential::NodeToken => token::presented(call.headers, NODE_TOKEN_HEADER).is_some(),
        Credential::AdminKey => !PresentedKeys::for_admin(call.headers, call.replica().cluster_time_ms()).is_empty(),
    }
}

/// Whether the state of this replica has the node token of a request.
pub(super) fn knows_node_token(call: &Call<'_>, cluster: &str, node: &str) -> bool {
    let Some(digest) = token::presented(call.headers, NODE_TOKEN_HEADER) else { return false };
    matches!(token::node_token(&call.replica().own_view(), cluster, &digest), Ok(Some(token)) if token.node_id == node)
}

/// Adds a hint that says which header the route of `path` requires. It does not depend on what is wrong with the
/// credential.
pub(super) fn with_credential_hint(problem: Problem, path: &str) -> Problem {
    let credential = openapi::find(path).map_or(Credential::Tenant, |(_, route)| route.credential());
    problem.hint(credential.hint())
}

/// Identifies a request with an idempotency key. The sender of a join token or a node token is identified by the
/// token's digest and is not authenticated here. The reason is that the first request may have used up the token, and
/// its repetition must still get the recorded reply.
pub(super) async fn identify(
    call: &Call<'_>,
    route: &Route<'_>,
    path: &str,
    key: &str,
    body: &Map<String, Value>,
) -> Result<IdempotentRequest, Problem> {
    let token = |kind: &str, header: &str| {
        let digest = token::presented(call.headers, header).ok_or_else(refuse::unauthorized)?;
        Ok::<_, Problem>(format!("{kind}:{}", digest.as_str()))
    };

    let mut tenant = None;
    let principal = match route.credential() {
        Credential::JoinToken => token("join", JOIN_TOKEN_HEADER)?,
        Credential::NodeToken => token("node", NODE_TOKEN_HEADER)?,
        Credential::AdminKey => {
            // Admin keys share one principal, and so can get each other's recorded replies. The exception is a
            // short-lived admin key, which is a principal of its own: it must not get a reply with a newly created key
            // that would outlive it.
            let (key, _) = call.check(|view| call.admin_key(view)).await?;
            if key.bound.is_some() { format!("operator:{}", key.id) } else { "operator".to_owned() }
        }
        Credential::Tenant | Credential::None => {
            let found = call.check(|view| call.tenant(view)).await?;
            let sender = found.sender();
            tenant = Some(found);
            sender
        }
    };

    let tenant = tenant.as_ref().map(|tenant| tenant.id.as_str());
    IdempotentRequest::new(
        &Scope { principal: &principal, tenant, path, key, cluster: target_cluster(route, body) },
        body,
    )
}

/// Returns the cluster that a request writes in. It is in the path, or for an apply in the body.
pub(super) fn target_cluster<'a>(route: &Route<'a>, body: &'a Map<String, Value>) -> Option<&'a str> {
    match route {
        Route::Apply => body.get(field!(Manifest.cluster_id)).and_then(Value::as_str).filter(|id| is_cluster_id(id)),
        _ => route.cluster(),
    }
}

/// Whether there could be a cluster with this id.
fn is_cluster_id(id: &str) -> bool {
    (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Checks that the request may write in `cluster`, which comes from [`target_cluster`].
pub(super) fn authorize_cluster(
    call: &Call<'_>,
    route: &Route<'_>,
    cluster: Option<&str>,
    view: &View,
) -> Result<(), Problem> {
    match *route {
        Route::Register { cluster } => call.joining(view, cluster).map(|_| ()),
        Route::Agent { cluster, node, .. } => call.agent(view, cluster, node).map(|_| ()),
        _ => match cluster {
            Some(cluster) => call.tenant_cluster(view, cluster).map(|_| ()),
            None => Ok(()),
        },
    }
}

/// Checks the credential before the body is read. A token that has been used up is accepted for a repetition of the
/// request that used it.
pub(super) async fn check_sender(call: &Call<'_>, route: &Route<'_>, parts: &Parts) -> Result<(), Problem> {
    let Err(refusal) = check_credential(call, route).await else { return Ok(()) };
    if refusal.code() != 401 || !matches!(route, Route::Register { .. } | Route::Agent { .. }) {
        return Err(refusal);
    }

    let Ok(Some(key)) = idempotency::read_key(&parts.method, &parts.headers) else { return Err(refusal) };
    let request = identify(call, route, parts.uri.path(), key, &Map::new()).await?;
    if request.has_reply(call).await? { Ok(()) } else { Err(refusal) }
}

/// Checks the credential, without the exception that `check_sender` makes for a repeated request. Callers that have
/// found another error in a request call this first, so that an invalid credential is reported before that error.
pub(super) async fn check_credential(call: &Call<'_>, route: &Route<'_>) -> Result<(), Problem> {
    call.check(|view| match *route {
        Route::Register { cluster } => call.joining(view, cluster).map(|_| ()),
        Route::Agent { cluster, node, .. } => call.agent(view, cluster, node).map(|_| ()),
        _ => match route.credential() {
            Credential::None => Ok(()),
            Credential::AdminKey => call.operator(view).map(|_| ()),
            _ => call.tenant(view).map(|_| ()),
        },
    })
    .await
}
