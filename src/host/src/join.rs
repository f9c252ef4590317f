//! The new replica's side of joining a control plane.
//!
//! The replica authenticates the control plane by the hash of its CA certificate, which is part of the *replica token*,
//! the credential that an operator creates for a join. The replica creates its own private keys, and receives an ID,
//! certificates and the *root key*, with which replicas encrypt sensitive data.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use quilt_api_types::operators::{JoinRequest, Joined};
use rcgen::{CertificateParams, KeyPair};
use reqwest::StatusCode;

use crate::exit::{Failure, Hinted, hinted};
use crate::identity::token::{ReplicaToken, ca_hash};
use crate::identity::{Membership, names};
use crate::tls::files::{self, ReplicaFiles};
use crate::{http, identity, output, secret};

/// The header with the *feature level* that a new replica supports, a number that says which features replicas may
/// write to their data.
///
/// It is not a field of the body, because earlier releases of quiltd refuse unknown fields.
pub const FEATURE_LEVEL: &str = "quilt-feature-level";

/// The beginning of a secret from [`derive_leave_secret`].
pub const LEAVE_SECRET_PREFIX: &str = "qx_";

/// Returns the secret with which root on a replica's host makes that replica leave the control plane, without an admin
/// key. It is derived from the replica's private key, and only that replica accepts it.
pub fn derive_leave_secret(data_dir: &Path) -> anyhow::Result<String> {
    let key = files::read(&ReplicaFiles::new(data_dir).peer().1)?;
    Ok(format!("{LEAVE_SECRET_PREFIX}{}", secret::sha256_hex(&format!("quiltd leave\n{key}"))))
}

#[derive(Debug)]
pub struct Joining {
    pub url: String,
    pub token_file: PathBuf,
    pub data_dir: PathBuf,
    pub address: String,
    pub names: Vec<String>,
    /// The command with which the user can create a new token, such as `quiltd token create`. The error for a refused
    /// token suggests it.
    pub token_command: &'static str,
}

/// How long to retry while the control plane does not respond or has no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

impl Joining {
    /// Joins, and writes the data directory. This may be repeated: a replica that asks again with the same keys gets
    /// the same ID.
    pub async fn run(&self) -> anyhow::Result<()> {
        let paths = ReplicaFiles::new(&self.data_dir);
        let text = files::read(&self.token_file)?;
        let token = ReplicaToken::parse(&text).map_err(|why| {
            Failure::Usage(format!("no valid replica token in '{}': {why}", self.token_file.display()))
        })?;

        let _only_writer = files::lock_for_keys(&self.data_dir)?;
        let serving_key = read_or_create_key(&paths.serving().1)?;
        let peer_key = read_or_create_key(&paths.peer().1)?;
        let request = JoinRequest {
            serving_csr: CertificateParams::default().serialize_request(&serving_key)?.pem()?,
            peer_csr: CertificateParams::default().serialize_request(&peer_key)?.pem()?,
            address: self.address.clone(),
            names: self.names.clone(),
        };

        let ca = self.fetch_authority(&token).await?;
        let joined = self.join(&token, &ca, &request).await?;
        write_data_dir(&paths, &self.data_dir, &joined, &self.address)?;
        output::note(&format!("joined control plane {} as replica {}", joined.control_plane, joined.id));
        Ok(())
    }

    /// Fetches the CA certificate over a connection that is not verified yet, and verifies it by the hash in the token.
    async fn fetch_authority(&self, token: &ReplicaToken) -> anyhow::Result<String> {
        let client = http::unverified_client(REQUEST_TIMEOUT)?;
        let url = format!("{}/api/admin/ca", self.url.trim_end_matches('/'));
        let pem = self.send_with_retries(None, || client.get(&url)).await?.text().await?;

        let found = ca_hash(&pem).context("the control plane sent no valid CA certificate")?;
        // The response has several certificates while the CA is being replaced. An attacker could add one, so only the
        // certificate that the token names is trusted.
        token.authority(&pem)?.ok_or_else(|| {
            let error = format!(
                "the CA certificate of '{}' does not match the replica token: its SHA-256 is {found}",
                self.url
            );
            let hint = "check that the URL is that of the control plane which issued the token, and that no proxy \
                        intercepts TLS; then create a new token";
            hinted(Failure::Refused(error), hint)
        })
    }

    async fn join(&self, token: &ReplicaToken, ca: &str, request: &JoinRequest) -> anyhow::Result<Joined> {
        let client = http::client(Some(ca), REQUEST_TIMEOUT)?;
        let url = format!("{}/api/admin/replicas/join", self.url.trim_end_matches('/'));
        let request = || {
            let post = client.post(&url).bearer_auth(&token.secret);
            post.header(FEATURE_LEVEL, quilt_raft::FEATURE_LEVEL_SUPPORTED).json(request)
        };
        let response = self.send_with_retries(Some(ca), request).await?;
        response.json().await.context("the control plane sent a response that this release does not understand")
    }

    /// Sends a request, and retries it while the control plane is unreachable or unavailable.
    async fn send_with_retries(
        &self,
        ca: Option<&str>,
        request: impl Fn() -> reqwest::RequestBuilder,
    ) -> anyhow::Result<reqwest::Response> {
        let started = Instant::now();
        let mut logged = false;
        loop {
            let error = match request().send().await {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => {
                    if response.status() == StatusCode::UNAUTHORIZED {
                        let error = "the replica token is unknown, used up, expired or revoked";
                        let hint = format!("create a new one: {}", self.token_command);
                        return Err(Failure::Refused(error.into())).hint(hint);
                    }
                    let unavailable =
                        matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT);
                    let error = http::response_error(response).await;
                    if !unavailable {
                        return Err(error);
                    }
                    error
                }
                Err(error) => http::unreachable(&self.url, ca, &error),
            };

            if started.elapsed() > RETRY_TIMEOUT {
                return Err(error);
            }
            if !logged {
                tracing::warn!("cannot join yet, retrying for {} s: {error}", RETRY_TIMEOUT.as_secs());
                logged = true;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Reads the private key in `file`, or creates it. The key is kept because the control plane recognises a repeated
/// request by it.
fn read_or_create_key(file: &Path) -> anyhow::Result<KeyPair> {
    if file.exists() {
        let text = files::read_private(file)?;
        return KeyPair::from_pem(&text).with_context(|| format!("no valid private key in '{}'", file.display()));
    }

    let key = quilt_tls::generate_key()?;
    files::write_private(file, key.serialize_pem().as_bytes())?;
    Ok(key)
}

fn write_data_dir(paths: &ReplicaFiles, data_dir: &Path, joined: &Joined, address: &str) -> anyhow::Result<()> {
    files::write_public(&paths.serving().0, joined.serving_certificate.as_bytes())?;
    files::write_public(&paths.peer().0, joined.peer_certificate.as_bytes())?;
    files::write_public(&paths.serving_ca(), joined.serving_ca.as_bytes())?;
    files::write_public(&paths.peer_ca(), joined.peer_ca.as_bytes())?;
    files::write_private(&paths.root_key(), joined.root_key.as_bytes())?;

    let identity = quilt_storage::Identity { cluster: joined.control_plane.clone(), replica: joined.id };
    quilt_storage::Home::prepare(data_dir, identity, joined.epoch)?;
    names::note_shared(paths, &joined.shared_names)?;

    let membership = Membership { replica: joined.id, address: address.to_owned(), is_provisional: false };
    identity::write_joined(paths, &joined.control_plane, &joined.admin_key_sha256, membership)
}
