//! `/api/admin/tenants/{t}/keys`, and `/api/keys` for the tenant itself: creates, lists and revokes API keys.
//!
//! A short-lived credential has a *bound*: its expiry, and the list of the credentials from which it is derived. It is
//! valid only while those are. A key that is created with a short-lived credential inherits the bound, and so cannot
//! outlive its creator.

use quilt_api_types::keys::{self, CreatedKey, KEY_TTL_SECS_MAX, NewKey};
use quilt_kube_api::access::authn::bound::{GENERATIONS_MAX, limit_expiry};
use quilt_kube_api::access::authn::credential::api_key_record;
use quilt_kube_api::access::authn::role::{KeyKind, KeyRecord};
use quilt_kube_api::access::authn::secret::{Secret, SecretKind, fresh_id};
use quilt_kube_api::access::authn::{Bound, Role};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{directory, put_record, tenant_range};
use quilt_proto::{Compare, Key, Op, Revision};
use quilt_raft::View;
use serde_json::{Map, Value};

use super::tenants::all;
use crate::request::call::Call;
use crate::request::fields::{self, check_length, in_range};
use crate::request::lookup::find_tenant;
use crate::response::refuse;
use crate::response::reply::Reply;

/// The maximum number of valid keys of a tenant.
const KEYS_MAX: usize = 1_000;
/// Creating a key also deletes expired keys of the tenant, but at most this many.
const EXPIRED_MAX: usize = 100;

/// Whose keys a request manages.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys<'a> {
    /// The keys of the tenant with this id, managed by an operator.
    OfTenant(&'a str),
    /// The keys of the tenant that sends the request.
    Own,
}

impl Keys<'_> {
    /// Authenticates the request. Returns the tenant's id, and the preconditions for the transaction.
    fn tenant(self, call: &Call<'_>, view: &View) -> Result<(String, Vec<Compare>), Problem> {
        match self {
            Self::OfTenant(id) => {
                let mut compares = call.operator(view)?;
                let (_, key, _) = find_tenant(view, id)?;
                compares.push(Compare::exists(&key));
                Ok((id.to_owned(), compares))
            }
            Self::Own => call.tenant(view).map(|tenant| (tenant.id, tenant.compares)),
        }
    }

    /// Returns the bound that a new key inherits from the credential of the request.
    fn bound(self, call: &Call<'_>, view: &View) -> Result<Option<Bound>, Problem> {
        let bound = match self {
            Self::OfTenant(_) => call.admin_key(view)?.0.bound,
            Self::Own => call.tenant(view)?.bound,
        };

        if bound.as_ref().is_some_and(|bound| bound.keys.len() >= GENERATIONS_MAX) {
            let message = format!("this key is the last of {GENERATIONS_MAX} short-lived keys that created each other");
            return Err(refuse::with(Code::Forbidden, message).hint("create the key with one that does not expire"));
        }

        Ok(bound.as_deref().cloned())
    }
}

/// Returns the record of a new tenant's first key, which inherits the bound of the admin key.
pub(super) fn first_key(call: &Call<'_>, view: &View, tenant: &str, key_id: &str) -> Result<Value, Problem> {
    let created_at = call.replica().wall_ms() / 1000;
    let Some(bound) = Keys::OfTenant(tenant).bound(call, view)? else {
        return Ok(api_key_record(tenant, key_id, created_at));
    };

    let record = KeyRecord {
        kind: KeyKind::Limited,
        key_id: key_id.into(),
        tenant_id: Some(tenant.into()),
        role: Some(Role::Owner.to_string()),
        created_at,
        expires_at: Some(bound.expires_at),
        expires_at_cluster_ms: Some(bound.expires_at_cluster_ms),
        bound: Some(bound),
        ..KeyRecord::default()
    };
    Ok(record.to_json())
}

/// Returns the records of a tenant's keys.
pub(crate) fn list_key_records(view: &View, tenant: &str) -> Result<Vec<(Key, KeyRecord, Revision)>, Problem> {
    let mut keys = all::<KeyRecord>(view, "credentials")?;
    keys.retain(|(_, credential, _)| credential.tenant_id.as_deref() == Some(tenant));
    Ok(keys)
}

/// Renders a key without its secret, which is not stored.
fn render(record: KeyRecord) -> keys::Key {
    keys::Key {
        key_id: record.key_id,
        name: record.name.unwrap_or_default(),
        role: record.role.unwrap_or_else(|| Role::Owner.to_string()),
        cluster_id: record.cluster_id,
        created_at: record.created_at,
        expires_at: record.expires_at,
    }
}

pub(crate) async fn list(call: &Call<'_>, keys: Keys<'_>) -> Result<Reply, Problem> {
    call.read(|view| {
        let (tenant, _) = keys.tenant(call, view)?;

        let mut keys = Vec::new();
        for (_, record, _) in list_key_records(view, &tenant)? {
            if !record.is_revoked(view)? {
                keys.push(render(record));
            }
        }

        Ok(Reply::ok(&keys::Keys { keys }))
    })
    .await
}

pub(crate) async fn create(call: &Call<'_>, keys: Keys<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| keys.tenant(call, view)).await?;
    let NewKey { name, role, cluster_id: cluster, ttl_secs } = fields::read(body)?;

    let replica = call.replica();
    let is_limited = role.is_some() || cluster.is_some() || ttl_secs.is_some();

    let key_id = fresh_id();
    let secret = Secret::generate(SecretKind::ApiKey);
    let created_at = replica.wall_ms() / 1000;
    let now_ms = replica.cluster_time_ms();

    let written = call
        .write(|view| {
            let (tenant, mut compares) = keys.tenant(call, view)?;

            if let Some(name) = &name {
                check_length("name", name, 128)?;
            }
            let role = role.as_deref().map_or(Ok(Role::Owner), parse_role)?;
            let ttl_secs = ttl_secs.map(|secs| in_range("ttl_secs", secs, 60, KEY_TTL_SECS_MAX)).transpose()?;
            let ttl_secs = ttl_secs.map(i64::unsigned_abs);

            if let Some(cluster) = &cluster {
                let entry = directory::find_owned(view, cluster, &tenant)?;
                compares.push(entry.ok_or_else(|| refuse::not_found("cluster"))?.exists());
                if role == Role::Owner {
                    let message = "a key for one cluster needs the role view, edit or admin";
                    return Err(refuse::invalid("role", message, &["view", "edit", "admin"], role.name()));
                }
            }

            let has_ended = |key: &KeyRecord| key.has_expired(now_ms) || key.is_revoked(view).unwrap_or(false);
            let (expired, valid): (Vec<_>, Vec<_>) =
                list_key_records(view, &tenant)?.into_iter().partition(|(_, credential, _)| has_ended(credential));
            if valid.len() >= KEYS_MAX {
                return Err(refuse::with(Code::UnprocessableEntity, format!("the tenant has {KEYS_MAX} keys already"))
                    .hint("revoke keys that are no longer used"));
            }

            let key = tenant_range("credentials", "", secret.digest().as_str())
                .ok_or_else(|| refuse::internal("credential key"))?;
            compares.push(Compare::absent(&key));

            let bound = keys.bound(call, view)?;
            let asked = ttl_secs.map(|secs| (now_ms + secs * 1000, created_at + secs));
            let (expires_at_cluster_ms, expires_at) = limit_expiry(asked, bound.as_ref()).unzip();
            let record = KeyRecord {
                kind: if is_limited || bound.is_some() { KeyKind::Limited } else { KeyKind::Tenant },
                key_id: key_id.clone(),
                tenant_id: Some(tenant),
                name: name.clone(),
                role: Some(role.to_string()),
                cluster_id: cluster.clone(),
                created_at,
                expires_at,
                expires_at_cluster_ms,
                bound,
            };

            let mut ops = vec![put_record(&key, &record.to_json())];
            for (key, _, revision) in expired.iter().take(EXPIRED_MAX) {
                compares.push(Compare::at(key, *revision));
                ops.push(Op::delete(key));
            }

            let answer = CreatedKey { key: render(record), api_key: secret.plain().to_owned() };
            call.record_reply(WritePlan::commit(compares, ops, answer), Reply::created)
        })
        .await?;

    Ok(Reply::created(&written.answer))
}

fn parse_role(name: &str) -> Result<Role, Problem> {
    Role::parse(name).ok_or_else(|| refuse::unknown_word("role", Role::NAMES, name))
}

pub(crate) async fn revoke(call: &Call<'_>, keys: Keys<'_>, key_id: &str) -> Result<Reply, Problem> {
    call.write(|view| {
        let (tenant, mut compares) = keys.tenant(call, view)?;
        let found = list_key_records(view, &tenant)?.into_iter().find(|(_, credential, _)| credential.key_id == key_id);
        let (key, _, revision) = found.ok_or_else(|| refuse::not_found("key"))?;

        // A key may revoke itself. The precondition from authenticating with that key is then replaced by the
        // precondition for deleting it.
        compares.retain(|compare| compare.key != *key.bytes());
        compares.push(Compare::at(&key, revision));
        Ok(WritePlan::commit(compares, vec![Op::delete(&key)], ()))
    })
    .await?;
    Ok(Reply::success())
}
