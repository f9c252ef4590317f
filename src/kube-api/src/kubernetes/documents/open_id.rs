//! OpenID Connect discovery: the two documents with which other services verify the service account tokens of a
//! cluster.

use std::sync::Arc;

use axum::body::Body;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Response, StatusCode};
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::system_objects::API_ISSUER;
use serde_json::{Value, json};

use crate::access::authn::issuer::{Issuer, PublicKey};
use crate::access::authn::jwt::{ALGORITHM, json_web_key};
use crate::access::authn::service_account_claims::issuer;
use crate::access::authn::service_account_issuer::TokenIssuer;
use crate::access::identity::IdentityKind;
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::http::query::{DryRun, ReadAt};
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::render::respond_value;

const KEYS_PATH: &str = "/openid/v1/jwks";
/// As in upstream, clients may cache both documents for an hour. A token with an unknown key makes them fetch the keys
/// again.
const CACHED: &str = "public, max-age=3600";

/// Serves `/.well-known/openid-configuration`.
pub(crate) async fn configuration(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let keys = keys(request).await?;
    let own = issuer(request.cluster.id.as_str());
    let issuer = keys.iter().find(|key| key.signs).map_or(&own, |key| &key.issuer);

    // The URL of the keys names this replica's address, because the issuer's host name resolves only inside the
    // cluster. The URL begins with the issuer's URL instead if the replica advertises no address, or if the client is a
    // Pod and the address is a loopback address, which a Pod cannot reach.
    let is_pod = request.authorized.as_ref().is_some_and(|it| matches!(it.identity.kind, IdentityKind::ServiceAccount));
    let reachable = request.api.options.advertise.filter(|address| !(is_pod && address.ip().is_loopback()));
    let base = reachable.map(|address| {
        let path = issuer.strip_prefix(API_ISSUER).unwrap_or_default();
        format!("https://{address}{path}")
    });

    let document = json!({
        "issuer": issuer,
        "jwks_uri": format!("{}{KEYS_PATH}", base.as_ref().unwrap_or(issuer)),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": [ALGORITHM],
    });
    respond(&document, "application/json")
}

/// Serves `/openid/v1/jwks`.
pub(crate) async fn key_set(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let keys = keys(request).await?;
    let keys: Vec<Value> = keys.iter().filter_map(|key| json_web_key(&key.id, &key.public_key)).collect();
    respond(&json!({ "keys": keys }), "application/jwk-set+json")
}

async fn keys(request: &ClusterRequest) -> Result<Vec<PublicKey>, Problem> {
    let cluster = request.cluster.id.as_str();
    // The cluster's first signing key is created on first use. So make a write that creates the key if there is none
    // yet.
    let accounts = registry().resource("", "v1", "serviceaccounts").expect("the kinds table has it");
    request
        .clone()
        .with_kind(Arc::clone(accounts))
        .write(DryRun::Off, |_, view| Ok(TokenIssuer::new(&request.api.store, view, cluster)?.plan(())))
        .await?;

    let view = request.view(ReadAt::Latest).await?;
    Ok(Issuer::service_accounts(cluster).keys(&view)?)
}

fn respond(document: &Value, content_type: &'static str) -> Result<Response<Body>, Problem> {
    let mut response = respond_value(StatusCode::OK, Encoding::Json, document)?;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(CACHED));
    Ok(response)
}
