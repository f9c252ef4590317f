//! Secrets that hold credentials: service account tokens and bootstrap tokens.
//!
//! A Secret of type `kubernetes.io/service-account-token` gets a token for the service account that it names, in the
//! write that creates it. The account owns the Secret, so deleting the account deletes the Secret.
//!
//! If a short-lived credential writes either kind of token, the token inherits its *bound*: it expires and is revoked
//! together with that credential.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_objects::rules::system_objects::ROOT_CA;
use quilt_raft::{ReadError, View};
use quilt_values::field;
use quilt_values::well_known::{
    SERVICE_ACCOUNT_NAME, SERVICE_ACCOUNT_TOKEN, SERVICE_ACCOUNT_TOKEN_ID, SERVICE_ACCOUNT_UID,
};
use serde_json::{Value, json};

use super::{AllocationContext, Claims};
use crate::access::authn::service_account_claims::Reference;
use crate::access::authn::service_account_issuer::TokenIssuer;
use crate::access::authn::{bootstrap_token, bound};
use crate::http::problem::Problem;
use crate::store::{CONFIG_MAPS, SECRETS, SERVICE_ACCOUNTS, StoredObject};
use crate::write::ObjectWrite;
use crate::write::admission::Part;

const TOKEN: [&str; 2] = ["data", "token"];
const TOKEN_ID: [&str; 3] = ["metadata", "annotations", SERVICE_ACCOUNT_TOKEN_ID];

/// The keys in the data of a bootstrap token that decide who logs in with it, as whom, and for how long.
const BOOTSTRAP_KEYS: [&str; 5] =
    ["token-id", "token-secret", "expiration", "usage-bootstrap-authentication", "auth-extra-groups"];

/// Records the bound of the writer's credential in an annotation of a Secret whose token is new or changed. Only a
/// writer without a bound can remove a bound.
#[expect(clippy::unnecessary_wraps, reason = "the signature of `Lifecycle::admit`")]
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    _: &View,
    _: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    let Some(inherited) = write.identity.inherited_bound() else { return Ok(Claims::default()) };

    let old = old.unwrap_or(&Value::Null);
    let differs = |key: &&str| field::get(old, &["data", key]) != field::get(new, &["data", key]);
    let is_new = match field::text(new, &["type"]) {
        Some(SERVICE_ACCOUNT_TOKEN) => field::text_or_empty(new, &TOKEN).is_empty(),
        Some(bootstrap_token::TYPE) => BOOTSTRAP_KEYS.iter().any(differs),
        _ => return Ok(Claims::default()),
    };

    if is_new {
        field::set(new, &bound::ANNOTATION, json!(inherited).to_string());
    } else if field::get(old, &bound::ANNOTATION) != field::get(new, &bound::ANNOTATION) {
        field::keep(new, old, &bound::ANNOTATION);
    }
    Ok(Claims::default())
}

/// Fills in a service account token Secret: the CA, the namespace, the owner, and a new token if it has none.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    let Some(secret) = new.filter(|secret| field::text(secret, &["type"]) == Some(SERVICE_ACCOUNT_TOKEN)) else {
        return Ok(Claims::default());
    };
    if context.writer.store.api_only.is_some() {
        return Ok(Claims::default());
    }

    let text = |path: &[&str]| field::text_or_empty(secret, path).to_owned();
    let [namespace, name] = ["namespace", "name"].map(|field| text(&["metadata", field]));
    let account = text(&["metadata", "annotations", SERVICE_ACCOUNT_NAME]);
    let Some(account) = SERVICE_ACCOUNTS.get(context.view, &context.cluster.id, &namespace, &account)? else {
        if old.is_some() {
            return Ok(Claims::default());
        }
        let why =
            format!("error looking up service account {namespace}/{account}: serviceaccount \"{account}\" not found");
        return Err(Problem::forbidden(SECRETS.kind(), &name, &why));
    };

    if let Some(authority) = read_serving_ca(context, &namespace)? {
        field::set(secret, &["data", "ca.crt"], STANDARD.encode(authority));
    }
    field::set(secret, &["data", "namespace"], STANDARD.encode(&namespace));
    set_account_as_owner(secret, &account);

    let token = field::text_or_empty(secret, &TOKEN);
    if !token.is_empty() {
        // The annotation `TOKEN_ID` identifies a token that the control plane has issued for this Secret; other tokens
        // have no id. So keep the stored id if the token is unchanged, and discard any id that the client has sent.
        let issued = old.filter(|old| field::text(old, &TOKEN) == Some(token)).cloned().unwrap_or_default();
        if field::get(secret, &TOKEN_ID) != field::get(&issued, &TOKEN_ID) {
            field::keep(secret, &issued, &TOKEN_ID);
        }
        return Ok(Claims::default());
    }

    let issuer = TokenIssuer::new(&context.writer.store, context.view, &context.cluster.id)?;
    let (token, id) = issuer.issue_stored(&namespace, &name, Reference::to(&account))?;
    field::set(secret, &TOKEN, STANDARD.encode(token));
    field::set(secret, &TOKEN_ID, id);
    let (compares, ops) = issuer.claims();
    Ok(Claims { compares, ops })
}

/// Makes the service account an owner of the Secret, so that garbage collection deletes the Secret when the account is
/// gone.
fn set_account_as_owner(secret: &mut Value, account: &StoredObject) {
    field::set(secret, &["metadata", "annotations", SERVICE_ACCOUNT_UID], account.uid());
    let owners = field::items(secret, &["metadata", "ownerReferences"]);
    if !owners.iter().any(|owner| field::text(owner, &["uid"]) == Some(account.uid())) {
        let owner = json!({
            "apiVersion": SERVICE_ACCOUNTS.api_version, "kind": SERVICE_ACCOUNTS.kind, "name": account.name(),
            "uid": account.uid(),
        });
        field::push(secret, &["metadata", "ownerReferences"], owner);
    }
}

/// Returns the CA with which Pods of the namespace verify the API.
fn read_serving_ca(context: &AllocationContext<'_>, namespace: &str) -> Result<Option<String>, ReadError> {
    let map = CONFIG_MAPS.get(context.view, &context.cluster.id, namespace, ROOT_CA)?;
    let authority = map.as_ref().map_or("", |map| map.text(&["data", "ca.crt"]));
    let authority =
        if authority.is_empty() { context.writer.serving_ca.get() } else { std::sync::Arc::from(authority) };
    Ok((!authority.is_empty()).then(|| authority.to_string()))
}
