//! The operator routes for admin keys, login tokens and the root key.
//!
//! An *admin key* authenticates an administrator. A *login token* is short-lived and is exchanged for a new admin key
//! at `/api/admin/login`. The *root key* encrypts sensitive fields and backups.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use quilt_api_types::admin_keys::{
    AdminKeys, CreatedAdminKey, ExportedRootKey, Login, LoginToken, NewAdminKey, NewLoginToken, RootKeyStatus,
    Rotation, SavedRootKey,
};
use quilt_api_types::keys::KEY_TTL_SECS_MAX;
use quilt_api_types::service::{SUCCESS, Success};
use quilt_kube_api::authn::Digest;
use quilt_kube_api::authn::credential::bearer;
use quilt_kube_api::control_plane::{Export, RootKeyRecord, Roster, RosterError};
use quilt_kube_api::seal;
use quilt_raft::Consistency;

use super::body::{AdminBody, receive};
use super::refusal::Refusal;
use super::{LINEARIZABLE_READ_TIMEOUT, Operator};

const NAME_CHARS_MAX: usize = 128;
const LOGIN_TTL_SECS: u64 = 3600;
const LOGIN_TTL_SECS_MAX: u64 = 86_400;

type Created<T> = Result<(StatusCode, Json<T>), Refusal>;

pub(super) async fn list_keys(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<AdminKeys>, Refusal> {
    let (view, own) = operator.viewer(&headers).await?;
    Ok(Json(operator.roster.list_admin_keys(&view, own.id)?))
}

pub(super) async fn create_key(
    State(operator): State<Operator>,
    headers: HeaderMap,
    AdminBody(new): AdminBody<NewAdminKey>,
) -> Created<CreatedAdminKey> {
    check_name(&new.name)?;
    check_ttl("ttl_secs", new.ttl_secs, KEY_TTL_SECS_MAX.unsigned_abs())?;

    let created = operator.roster.create_admin_key(&operator.presented_keys(&headers), &new).await?;
    tracing::info!(id = created.id, name = created.name, role = %created.role, "created an admin key");
    Ok((StatusCode::CREATED, Json(created)))
}

pub(super) async fn revoke_key(
    State(operator): State<Operator>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Success>, Refusal> {
    operator.admin(&headers).await?;

    operator.roster.revoke_admin_key(&operator.presented_keys(&headers), &id).await?;
    tracing::info!(id, "revoked an admin key or a login token");
    Ok(Json(SUCCESS))
}

pub(super) async fn create_login_token(
    State(operator): State<Operator>,
    headers: HeaderMap,
    AdminBody(NewLoginToken { ttl_secs, role, key_ttl_secs }): AdminBody<NewLoginToken>,
) -> Created<LoginToken> {
    check_ttl("ttl_secs", ttl_secs, LOGIN_TTL_SECS_MAX)?;
    check_ttl("key_ttl_secs", key_ttl_secs, KEY_TTL_SECS_MAX.unsigned_abs())?;

    let sender = operator.presented_keys(&headers);
    let ttl_secs = ttl_secs.unwrap_or(LOGIN_TTL_SECS);
    Ok((StatusCode::CREATED, Json(operator.roster.create_login_token(&sender, ttl_secs, role, key_ttl_secs).await?)))
}

/// Exchanges a login token for a new admin key. The token is checked before the body is received, and only a valid
/// request uses it up.
pub(super) async fn log_in(
    State(operator): State<Operator>,
    headers: HeaderMap,
    body: Body,
) -> Created<CreatedAdminKey> {
    let token = Digest::from_plain(bearer(&headers).ok_or(RosterError::LoginToken)?);
    let view = operator.api.replica.read(Consistency::Linearizable, LINEARIZABLE_READ_TIMEOUT).await?;
    operator.roster.check_login_token(&view, &token)?;

    let Login { name } = receive(body, &operator).await?;
    check_name(&name)?;

    let created = operator.roster.log_in(&token, &name).await?;
    tracing::info!(id = created.id, name, role = %created.role, "created an admin key for a login");
    Ok((StatusCode::CREATED, Json(created)))
}

pub(super) async fn show_root_key(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<RootKeyStatus>, Refusal> {
    let (view, _) = operator.viewer(&headers).await?;
    Ok(Json(describe_root_key(&operator, Roster::root_key(&view)?)))
}

fn describe_root_key(operator: &Operator, record: Option<RootKeyRecord>) -> RootKeyStatus {
    match record {
        Some(RootKeyRecord { fingerprint, rotation, .. }) => RootKeyStatus { fingerprint, rotation },
        None => RootKeyStatus { fingerprint: seal::fingerprint(&operator.api.options.root_key), rotation: None },
    }
}

pub(super) async fn export_root_key(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<ExportedRootKey>, Refusal> {
    let view = operator.admin(&headers).await?;
    let status = describe_root_key(&operator, Roster::root_key(&view)?);
    drop(view);

    let ring = &operator.api.options.root_key;
    let current = ring.only(&status.fingerprint);
    let current =
        current.ok_or_else(|| Refusal::unavailable(&"this replica does not have the current root key yet"))?;

    tracing::info!(fingerprint = status.fingerprint, "exported the root key");
    Ok(Json(ExportedRootKey { root_key: current.followed_by(ring).text() }))
}

/// Records that the administrator has saved the root key, which ends the alarm about an unsaved key. This is separate
/// from the export, because the client may fail to write its file.
pub(super) async fn confirm_export(
    State(operator): State<Operator>,
    AdminBody(SavedRootKey { fingerprint }): AdminBody<SavedRootKey>,
) -> Result<Json<Success>, Refusal> {
    operator.roster.store_fingerprint(&operator.api.options.root_key).await?;

    let confirm = |record: &mut RootKeyRecord| {
        if record.fingerprint == fingerprint {
            record.export = Some(Export::Done);
        }
    };
    let record = operator.roster.change_root_key(confirm).await?;
    if describe_root_key(&operator, record).fingerprint != fingerprint {
        let hint = "export it again: quiltd operator keys export FILE";
        return Err(Refusal::conflict("the saved key is not the current root key", hint));
    }
    Ok(Json(SUCCESS))
}

/// Begins a rotation of the root key, unless one is under way.
pub(super) async fn rotate_root_key(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<(StatusCode, Json<RootKeyStatus>), Refusal> {
    operator.admin(&headers).await?;
    operator.roster.store_fingerprint(&operator.api.options.root_key).await?;

    let requested_at = operator.api.replica.wall_ms() / 1000;
    let begin = |record: &mut RootKeyRecord| {
        let replaces = record.fingerprint.clone();
        let progress = "creating a new key".to_owned();
        record.rotation.get_or_insert(Rotation { replaces, requested_at, progress });
    };
    let record = operator.roster.change_root_key(begin).await?.ok_or_else(Refusal::no_authorities)?;
    Ok((StatusCode::ACCEPTED, Json(describe_root_key(&operator, Some(record)))))
}

pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    if name.is_empty()
        || name.trim() != name
        || name.chars().count() > NAME_CHARS_MAX
        || name.contains(char::is_control)
    {
        let hint = format!("use 1 to {NAME_CHARS_MAX} printable characters, without a space at either end");
        return Err(Refusal::invalid("invalid name", hint));
    }
    Ok(())
}

fn check_ttl(field: &str, secs: Option<u64>, max: u64) -> Result<(), Refusal> {
    match secs.filter(|secs| !(1..=max).contains(secs)) {
        Some(secs) => Err(Refusal::invalid(format!("invalid {field}: {secs}"), format!("use 1 to {max} seconds"))),
        None => Ok(()),
    }
}
