//! Request bodies of the operator routes. The credentials are checked before the body is received.

use std::error::Error;
use std::fmt::Display;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::HeaderMap;
use quilt_api_types::operators::JoinRequest;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::control_plane::{Roster, RosterError};
use quilt_raft::Consistency;
use quilt_values::document;
use serde::de::DeserializeOwned;

use super::refusal::Refusal;
use super::{LINEARIZABLE_READ_TIMEOUT, Operator, join};

/// The size limit of a body. The largest valid body is a join request, with two certificate signing requests of about a
/// kilobyte each.
const BYTES_MAX: usize = 64 << 10;

/// The body of a request with a valid admin key.
pub(super) struct AdminBody<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequest<Operator> for AdminBody<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, operator: &Operator) -> Result<Self, Refusal> {
        let (parts, body) = request.into_parts();
        operator.admin(&parts.headers).await?;
        receive(body, operator).await.map(Self)
    }
}

/// The body of a join request with a known *replica token*, the secret with which a new replica joins. A token without
/// remaining uses is accepted here, because a replica may repeat its request.
pub(super) struct JoinBody(pub(super) JoinRequest);

impl FromRequest<Operator> for JoinBody {
    type Rejection = Refusal;

    async fn from_request(request: Request, operator: &Operator) -> Result<Self, Refusal> {
        let (parts, body) = request.into_parts();
        check_token(&parts.headers, operator).await?;
        receive(body, operator).await.map(Self)
    }
}

async fn check_token(headers: &HeaderMap, operator: &Operator) -> Result<(), Refusal> {
    let token = join::bearer(headers).ok_or(RosterError::Token)?;
    let view = operator.api.replica.read(Consistency::Linearizable, LINEARIZABLE_READ_TIMEOUT).await?;
    if Roster::knows_token(&view, &Digest::from_plain(token))? { Ok(()) } else { Err(RosterError::Token.into()) }
}

/// Receives and decodes a JSON body. An empty body counts as `{}`.
pub(super) async fn receive<T: DeserializeOwned>(body: Body, operator: &Operator) -> Result<T, Refusal> {
    let bytes = operator.api.read_body(body, BYTES_MAX).await?;
    let text: &[u8] = if bytes.is_empty() { b"{}" } else { &bytes };
    let document = document::parse_unique(text).map_err(|error| invalid(&error))?;
    decode_json(document.to_string().as_bytes())
}

/// Decodes JSON with axum's extractor, whose errors name the field, unlike those of `serde_json`.
pub(super) fn decode_json<T: DeserializeOwned>(text: &[u8]) -> Result<T, Refusal> {
    match axum::Json::from_bytes(text) {
        Ok(axum::Json(body)) => Ok(body),
        Err(rejection) => Err(invalid(&rejection.source().unwrap_or(&rejection))),
    }
}

fn invalid(error: &dyn Display) -> Refusal {
    Refusal::invalid(format!("invalid request body: {error}"), "correct what the error names")
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use quilt_kube_api::{Api, ApiOptions, RootKey};
    use quilt_proto::ReplicaId;
    use quilt_raft::Replica;
    use quilt_storage::{Home, Identity};
    use tower::ServiceExt;

    use super::*;

    #[tokio::test]
    async fn invalid_credentials_are_refused_before_the_body_is_received() {
        let dir = std::env::temp_dir().join(format!("quiltd-operator-{}", uuid::Uuid::new_v4()));
        let home = Home::open(&dir, Identity { cluster: "test".into(), replica: 1 }).expect("a data directory");
        let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), Replica::memory(ReplicaId(1)).await);
        let listen = "127.0.0.1:0".parse().expect("an address");
        let names = crate::operator::PublicNames { sni: std::sync::Arc::default(), of_proxies: Vec::new() };
        let workers = crate::operator::Workers::new(&api, &home, listen, quilt_raft::LevelHold::default(), names);
        let router = crate::operator::router(&api, &home, &quilt_host::secret::sha256_hex("qa_first"), workers);

        for path in [
            "replicas",
            "replicas/1/promote",
            "replicas/join",
            "replica-tokens",
            "leader",
            "endpoint/names",
            "keys",
            "hosts",
            "hosts/join",
            "login",
            "login-tokens",
        ] {
            let endless = Body::from_stream(futures::stream::pending::<std::io::Result<bytes::Bytes>>());
            let request = Request::post(format!("/api/admin/{path}")).header("authorization", "Bearer nonsense");
            let answer = router.clone().oneshot(request.body(endless).expect("a request")).await;
            assert_eq!(answer.expect("an answer").status(), StatusCode::UNAUTHORIZED, "{path}");
        }

        // The admin key with which the control plane was set up gets a 503 instead of a 401, because the control plane
        // has not stored that key yet.
        for path in ["status", "replica-tokens"] {
            let request = Request::get(format!("/api/admin/{path}")).header("authorization", "Bearer qa_first");
            let answer = router.clone().oneshot(request.body(Body::empty()).expect("a request")).await;
            assert_eq!(answer.expect("an answer").status(), StatusCode::SERVICE_UNAVAILABLE, "{path}");
        }

        drop(home);
        std::fs::remove_dir_all(&dir).expect("removed");
    }
}
