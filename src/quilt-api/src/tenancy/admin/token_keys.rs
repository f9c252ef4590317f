//! `/api/admin/clusters/{c}/token-keys`: the keys that sign the service-account tokens of a cluster.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_api_types::keys::{TokenKey, TokenKeys};
use quilt_kube_api::access::Authorized;
use quilt_kube_api::access::authn::issuer::{Issuer, PublicKey};
use quilt_kube_api::access::authn::jwt::UnverifiedToken;
use quilt_kube_api::access::authn::service_account_claims::issuer;
use quilt_kube_api::access::identity::Identity;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::directory::{self, Entry};
use quilt_kube_api::store::{SECRETS, contains};
use quilt_kube_api::write::admission::Part;
use quilt_proto::{Compare, Op};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::well_known::SERVICE_ACCOUNT_TOKEN;
use serde_json::Value;

use crate::request::call::Call;
use crate::request::objects::ObjectTarget;
use crate::response::refuse;
use crate::response::reply::Reply;

/// The maximum number of keys that a cluster has at a time.
const KEYS_MAX: usize = 16;
/// The path of the token in a Secret.
const TOKEN: [&str; 2] = ["data", "token"];

fn find(view: &View, cluster: &str) -> Result<Entry, Problem> {
    directory::find(view, cluster)?.ok_or_else(|| refuse::not_found("cluster"))
}

fn render(key: PublicKey) -> TokenKey {
    TokenKey { key_id: key.id, created_at: key.created_at, signs: key.signs }
}

pub(crate) async fn list(call: &Call<'_>, cluster: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        call.operator(view)?;
        find(view, cluster)?;

        let keys = Issuer::service_accounts(cluster).keys(view)?;
        Ok(Reply::ok(&TokenKeys { keys: keys.into_iter().map(render).collect() }))
    })
    .await
}

/// Signs new tokens with a new key. Tokens of the old keys stay valid.
pub(crate) async fn rotate(call: &Call<'_>, cluster: &str) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;

    let written = call
        .write(|view| {
            let mut compares = call.operator(view)?;
            compares.push(find(view, cluster)?.exists());

            let issuers = Issuer::service_accounts(cluster);
            if issuers.keys(view)?.len() >= KEYS_MAX {
                let message = format!("the cluster has {KEYS_MAX} keys already");
                return Err(refuse::with(Code::ValidationFailed, message).hint("retire the oldest ones first"));
            }

            let created_at = call.replica().wall_ms() / 1000;
            let signer = issuers.next_signer(view, &call.api.options.root_key, &issuer(cluster), created_at)?;
            compares.extend(signer.compares);
            let answer = TokenKey { key_id: signer.key.id().to_owned(), created_at, signs: true };
            call.record_reply(WritePlan::commit(compares, signer.ops, answer), Reply::created)
        })
        .await?;

    Ok(Reply::created(&written.answer))
}

/// Deletes a signing key, which revokes all tokens that it has signed. Secrets that hold such a token get a new one
/// first, and the key is deleted last. So if the request is interrupted, a repetition still finds the key and renews
/// the remaining Secrets.
pub(crate) async fn retire(call: &Call<'_>, cluster: &str, key: &str) -> Result<Reply, Problem> {
    let find_key = |view: &View| {
        let compares = call.operator(view)?;
        let entry = find(view, cluster)?;
        let mut keys = Issuer::service_accounts(cluster).keys(view)?.into_iter();
        let found = keys.find(|known| known.id == key).ok_or_else(|| refuse::not_found("key"))?;
        Ok::<_, Problem>((compares, entry, found))
    };

    let (entry, is_in_use) = call.read(|view| find_key(view).map(|(_, entry, key)| (entry, key.signs))).await?;
    if is_in_use {
        rotate(call, cluster).await?;
    }

    let of_type = format!(r#""type":"{SERVICE_ACCOUNT_TOKEN}""#);
    let is_token = |record: &quilt_proto::Record| contains(&record.value, of_type.as_bytes());
    for secret in call.read(|view| Ok(SECRETS.list(view, cluster, is_token)?)).await? {
        let authorized = Authorized { identity: Identity::control_plane(), cluster: entry.cluster.clone() };
        let target = ObjectTarget::new(call, authorized, SECRETS.kind(), secret.namespace(), secret.name());
        let renew = |secret: &mut Value| {
            if is_signed_by(key, field::text_or_empty(secret, &TOKEN)) {
                // Remove the token, because admission fills in a new one when such a Secret is written without one.
                field::remove(secret, &TOKEN);
            }
            Ok(())
        };

        let renewed = call.write_plain(|view| Ok(target.update(view, Part::Main, renew)?.map(drop))).await;
        // Ignore the error if the Secret was deleted (404) or is immutable (422). Its token is then simply revoked with
        // the key.
        if let Err(problem) = renewed
            && ![404, 422].contains(&problem.code())
        {
            return Err(problem);
        }
    }

    call.write(|view| {
        let (mut compares, _, found) = find_key(view)?;
        let (stored, revision) = &found.stored;
        compares.push(Compare::at(stored, *revision));
        Ok(WritePlan::commit(compares, vec![Op::delete(stored)], ()))
    })
    .await?;

    Ok(Reply::success())
}

/// Whether `token`, in base64, names this key as its signer.
fn is_signed_by(key: &str, token: &str) -> bool {
    let text = STANDARD.decode(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.and_then(|text| UnverifiedToken::parse(&text)).is_some_and(|token| token.key_id() == key)
}
