//! The operator routes below `/api/admin/hosts`. A *host* is a machine with a replica, a node and an admin key.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use quilt_api_types::hosts::{HostKey, HostParts, Hosts, NewHost};
use quilt_api_types::service::{SUCCESS, Success};
use quilt_host::machine::parse_peer_address;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::authn::credential::bearer;
use quilt_kube_api::control_plane::RosterError;
use quilt_raft::{Consistency, Feature, View};

use super::body::{AdminBody, receive};
use super::refusal::Refusal;
use super::{LINEARIZABLE_READ_TIMEOUT, Operator, keys};

/// The longest name of a node.
const NAME_BYTES_MAX: usize = 253;

pub(super) async fn list(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Hosts>, Refusal> {
    let (view, _) = operator.viewer(&headers).await?;
    Ok(Json(Hosts { hosts: operator.roster.list_hosts(&view)? }))
}

pub(super) async fn record(
    State(operator): State<Operator>,
    AdminBody(parts): AdminBody<HostParts>,
) -> Result<Json<Success>, Refusal> {
    check_parts(&parts)?;
    require_feature(&operator).await?;
    operator.roster.record_host(&parts).await?;
    Ok(Json(SUCCESS))
}

/// Checks a host that wants to join, and exchanges its login token for its admin key. The token is checked before the
/// body is received, and only a host that is admitted uses it up.
pub(super) async fn admit(
    State(operator): State<Operator>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Success>, Refusal> {
    let token = Digest::from_plain(bearer(&headers).ok_or(RosterError::LoginToken)?);
    let view = operator.api.replica.read(Consistency::Linearizable, LINEARIZABLE_READ_TIMEOUT).await?;
    operator.roster.check_login_token(&view, &token)?;

    let NewHost { parts, key } = receive(body, &operator).await?;
    check_parts(&parts)?;
    let Some(HostKey { name, sha256 }) = key else {
        operator.roster.check_host(&view, &parts)?;
        return Ok(Json(SUCCESS));
    };

    require_feature(&operator).await?;
    keys::check_name(&name)?;
    let digest = Digest::from_hex(&sha256)
        .ok_or_else(|| Refusal::invalid("invalid key.sha256", "use 64 lower-case hexadecimal digits"))?;
    operator.roster.admit_host(&token, &parts, &name, &digest).await?;
    tracing::info!(host = parts.name, address = parts.address, key = name, "admitted a host, and stored its admin key");
    Ok(Json(SUCCESS))
}

/// Answers as a replica of an earlier release does, which lacks these routes, while such a replica may be a member.
async fn require_feature(operator: &Operator) -> Result<(), Refusal> {
    if operator.api.store.has_feature(Feature::HostRecords).await {
        return Ok(());
    }
    let hint = "finish the upgrade of all replicas; quiltd status shows their releases";
    Err(Refusal::not_found("hosts are not recorded while a replica of an earlier release is a member", hint))
}

fn check_parts(HostParts { name, address, .. }: &HostParts) -> Result<(), Refusal> {
    check_name(name)?;
    parse_peer_address(address).map_err(|why| Refusal::invalid(format!("invalid address {address:?}"), why))?;
    Ok(())
}

/// Refuses the name of a host that has no record.
pub(super) fn check_exists(operator: &Operator, view: &View, name: &str) -> Result<(), Refusal> {
    check_name(name)?;
    if operator.roster.list_hosts(view)?.iter().any(|host| host.name == name) {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid host {name:?}"), "use a name that quiltd host list shows, or leave it out"))
}

fn check_name(name: &str) -> Result<(), Refusal> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(Refusal::invalid("invalid name of a host", format!("use the name of its node, of 1 to {NAME_BYTES_MAX} bytes")))
}
