//! The operator routes by which a new replica joins the control plane. An administrator creates a *replica token* at
//! `/api/admin/replica-tokens`. The new replica fetches the CA from `/api/admin/ca`, and presents the token at
//! `/api/admin/replicas/join` to get its ID, its certificates and the *root key*, which encrypts sensitive data.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quilt_api_types::operators::{CreatedReplicaToken, Joined, NewReplicaToken, ReplicaTokens};
use quilt_api_types::service::{SUCCESS, Success};
use quilt_host::identity;
use quilt_host::identity::names::Wanted;
use quilt_host::identity::token::{ReplicaToken, ca_hash};
use quilt_host::join::FEATURE_LEVEL;
use quilt_host::machine::parse_peer_address;
use quilt_host::tls::authority::Authority;
use quilt_host::tls::validity;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::control_plane::{Authorities, PemPair, Roster, Standing};
use quilt_raft::{Consistency, feature_level_refusal};
use rcgen::CertificateSigningRequestParams;

use super::body::{AdminBody, JoinBody};
use super::refusal::Refusal;
use super::{LINEARIZABLE_READ_TIMEOUT, Operator, hosts};

/// The allowed lifetimes of a replica token.
const TTL_SECS: std::ops::RangeInclusive<u64> = 60..=86_400;
/// The allowed numbers of replicas that may join with one token.
const USES: std::ops::RangeInclusive<u64> = 1..=100;
/// How many names a replica may request for its certificate.
const NAMES_MAX: usize = 32;

/// Returns the CA certificate. This route needs no credentials: a new replica verifies the certificate by the hash in
/// its token.
pub(super) async fn ca(State(operator): State<Operator>) -> Response {
    let pem = operator.api.options.serving_ca.get().to_string();
    ([(header::CONTENT_TYPE, "application/x-pem-file")], pem).into_response()
}

pub(super) async fn create_token(
    State(operator): State<Operator>,
    headers: HeaderMap,
    AdminBody(NewReplicaToken { ttl_secs, max_uses, host }): AdminBody<NewReplicaToken>,
) -> Result<(StatusCode, Json<CreatedReplicaToken>), Refusal> {
    let ttl_secs = check_range("ttl_secs", ttl_secs.unwrap_or(3600), TTL_SECS)?;
    let max_uses = check_range("max_uses", max_uses.unwrap_or(1), USES)?;
    let ca_hash = ca_hash(&operator.api.options.serving_ca.get()).map_err(|error| {
        Refusal::conflict(format!("{error:#}"), "tls/ca.crt of this replica must contain the serving CA certificate")
    })?;

    let (view, sender) = operator.viewer(&headers).await?;
    if let Some(host) = &host {
        hosts::check_exists(&operator, &view, host)?;
    }

    let created = operator.roster.create_token(ttl_secs, max_uses, sender.bound.as_deref(), host).await?;
    let token = ReplicaToken { secret: created.secret.plain().to_owned(), ca_hash };
    Ok((StatusCode::CREATED, Json(CreatedReplicaToken { info: created.info, token: token.text() })))
}

fn check_range(field: &str, value: u64, range: std::ops::RangeInclusive<u64>) -> Result<u64, Refusal> {
    if range.contains(&value) {
        return Ok(value);
    }

    let hint = format!("use a value from {} to {}", range.start(), range.end());
    Err(Refusal::invalid(format!("invalid {field}: {value}"), hint))
}

/// Lists replica tokens, the oldest first, without their secrets.
pub(super) async fn list_tokens(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<ReplicaTokens>, Refusal> {
    let (view, _) = operator.viewer(&headers).await?;
    Ok(Json(ReplicaTokens { tokens: Roster::tokens(&view)? }))
}

pub(super) async fn revoke_token(
    State(operator): State<Operator>,
    Path(token_id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Success>, Refusal> {
    operator.admin(&headers).await?;
    operator.roster.revoke_token(&token_id).await?;
    Ok(Json(SUCCESS))
}

/// Admits a new replica. The whole request is checked before a use of the token is spent.
pub(super) async fn join(
    State(operator): State<Operator>,
    headers: HeaderMap,
    JoinBody(request): JoinBody,
) -> Result<(StatusCode, Json<Joined>), Refusal> {
    let token = bearer(&headers).ok_or_else(|| Refusal::from(quilt_kube_api::control_plane::RosterError::Token))?;
    let serving = parse_csr("serving_csr", &request.serving_csr)?;
    let peer = parse_csr("peer_csr", &request.peer_csr)?;
    let address = parse_peer_address(&request.address)
        .map_err(|why| Refusal::invalid(format!("invalid address {:?}", request.address), why))?;
    if request.names.len() > NAMES_MAX {
        let error = format!("too many names for the certificate: {}", request.names.len());
        return Err(Refusal::invalid(error, format!("use at most {NAMES_MAX}")));
    }

    let replica = &operator.api.replica;
    let root = &operator.api.options.root_key;
    let view = replica.read(Consistency::Linearizable, LINEARIZABLE_READ_TIMEOUT).await?;
    let authorities = Roster::authorities(&view, root)?.ok_or_else(Refusal::no_authorities)?;

    let status = replica.status();
    // The header gives the highest *feature level* (version of the replicated commands and formats) that the new
    // replica supports. A release of quiltd that does not send it supports only level 0.
    let supported = headers.get(FEATURE_LEVEL).and_then(|level| level.to_str().ok()?.parse().ok()).unwrap_or(0);
    let level = status.feature_level.in_force;
    if supported < level {
        let hint = "upgrade quiltd on the new host; the token can still be used, and quiltd status shows the versions";
        return Err(Refusal::conflict(feature_level_refusal(&request.address, supported, level), hint));
    }

    let members: BTreeMap<u64, String> = status.members.into_iter().map(|one| (one.id.0, one.address)).collect();
    let key = Digest::from_plain(&hex::encode(rcgen::PublicKeyData::subject_public_key_info(&peer.public_key)));
    let wanted = Wanted { api_addresses: None, own: request.names, shared: Some(operator.shared_names(&view)?.names) };
    let (names, shared_names) = wanted.after(&[], &BTreeSet::new());

    let id = operator.roster.join(&Digest::from_plain(token), &key, &address, &members).await?;
    let (serving_certificate, peer_certificate) = sign_certificates(&authorities, id, names, &serving, &peer)
        .map_err(|error| Refusal::invalid(format!("invalid names: {error:#}"), "use DNS names and IP addresses"))?;

    // The leader adds only the replicas in its queue. The replica of a host is not in it, and waits as a learner.
    let entries = Roster::entries(&replica.own_view())?;
    if entries.iter().any(|entry| entry.id == id.0 && entry.standing == Standing::Member) {
        replica.admin().add_learner(id, address.clone()).await?;
    }
    tracing::info!(replica = id.0, address, "admitted a new replica");

    Ok((
        StatusCode::CREATED,
        Json(Joined {
            id: id.0,
            control_plane: status.cluster,
            epoch: status.epoch,
            serving_certificate,
            peer_certificate,
            serving_ca: authorities.serving.certificate,
            peer_ca: authorities.peer.certificate,
            // Read the root key only now, after `roster.join` has added the replica to the stored list of replicas. A
            // concurrent rotation of the root key then either waits for the new replica, or has already added its new
            // key to the key ring `root`.
            root_key: root.text(),
            admin_key_sha256: operator.admin_key_sha256.clone(),
            shared_names,
        }),
    ))
}

/// Returns the secret part of the replica token in the request.
pub(super) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let token = text.strip_prefix("Bearer ")?.trim();
    Some(token.split_once('.').map_or(token, |(secret, _)| secret))
}

/// Parses a certificate signing request, and verifies that its sender has the private key.
fn parse_csr(field: &str, text: &str) -> Result<CertificateSigningRequestParams, Refusal> {
    CertificateSigningRequestParams::from_pem(text)
        .map_err(|error| Refusal::invalid(format!("invalid {field}: {error}"), "use a signing request in PEM format"))
}

/// Returns the serving certificate and the peer certificate of a new replica, as PEM.
fn sign_certificates(
    authorities: &Authorities,
    id: quilt_proto::ReplicaId,
    names: BTreeSet<String>,
    serving: &CertificateSigningRequestParams,
    peer: &CertificateSigningRequestParams,
) -> anyhow::Result<(String, String)> {
    let authority = |pair: &PemPair| Authority::from_pair(pair.clone());
    let common_name = identity::common_name(id);
    let now = validity::now();

    let serving = authority(&authorities.serving).sign(
        identity::serving_subject(&common_name, names),
        &serving.public_key,
        now,
    )?;
    let peer = authority(&authorities.peer).sign(identity::peer_subject(&common_name, id), &peer.public_key, now)?;
    Ok((serving, peer))
}
