//! A small HTTP client of one replica, for the Kubernetes API and for quiltd's own REST API. It never retries, so that
//! tests see what clients of a running replica see.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::{ClientBuilder, Method, StatusCode};
use serde_json::{Value, json};

use crate::wait::until;

pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub const PODS: &str = "/api/v1/namespaces/default/pods";

/// The time limit of a request, which is longer than every deadline of the server.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How a client authenticates.
#[derive(Debug, Clone)]
pub enum Credential {
    /// A client certificate and its key (PEM). It belongs to the connection, so it works with [`Client::new`] but not
    /// with [`Client::with`].
    Certificate(String),
    None,
    /// The admin key, or any other bearer token.
    Bearer(String),
    ApiKey(String),
    Node(String),
    Join(String),
}

/// A complete HTTP response.
#[derive(Debug, Clone)]
pub struct Reply {
    pub status: StatusCode,
    /// The parsed JSON. An empty body is null, and a body that is not JSON is a string.
    pub body: Value,
}

impl Reply {
    /// Returns the body if the response has this status.
    pub fn expect(self, status: u16) -> Result<Value> {
        ensure!(self.status.as_u16() == status, "expected {status}, got {}: {}", self.status, self.body);
        Ok(self.body)
    }
}

/// A client of one replica. Clones share their connections; [`Client::separate`] makes a copy that does not.
#[derive(Debug, Clone)]
pub struct Client {
    http: reqwest::Client,
    base: String,
    ca_pem: String,
    credential: Credential,
}

impl Client {
    /// Creates a client of the replica at the URL `base`, whose certificate must be signed by the CA `ca_pem`.
    pub fn new(base: &str, ca_pem: &str, credential: Credential) -> Result<Self> {
        Self::build(reqwest::Client::builder(), base, ca_pem, credential)
    }

    fn build(mut builder: ClientBuilder, base: &str, ca_pem: &str, credential: Credential) -> Result<Self> {
        // The provider is global, so only the first call installs it.
        let _already_installed = crypto_provider().install_default();

        let certificate = reqwest::Certificate::from_pem(ca_pem.as_bytes())?;
        if let Credential::Certificate(pem) = &credential {
            builder = builder.identity(reqwest::Identity::from_pem(pem.as_bytes())?);
        }
        let http = builder.tls_certs_only([certificate]).no_proxy().build()?;

        Ok(Self { http, base: base.to_owned(), ca_pem: ca_pem.to_owned(), credential })
    }

    /// Returns a copy of this client with connections of its own.
    pub fn separate(&self) -> Result<Self> {
        Self::new(&self.base, &self.ca_pem, self.credential.clone())
    }

    /// Returns a copy of this client with connections of its own, which use `settings`.
    pub fn separate_with(&self, settings: ClientBuilder) -> Result<Self> {
        Self::build(settings, &self.base, &self.ca_pem, self.credential.clone())
    }

    /// Returns a client of the same replica with another credential.
    #[must_use]
    pub fn with(&self, credential: Credential) -> Self {
        Self { credential, ..self.clone() }
    }

    /// Starts an authenticated request, for tests that need more control than [`Client::get`] and its siblings give.
    pub fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let request = self.http.request(method, format!("{}{path}", self.base));
        match &self.credential {
            Credential::None | Credential::Certificate(_) => request,
            Credential::Bearer(token) => request.bearer_auth(token),
            Credential::ApiKey(key) => request.header("x-api-key", key),
            Credential::Node(token) => request.header("x-quilt-node-token", token),
            Credential::Join(token) => request.header("x-quilt-join-token", token),
        }
    }

    /// Sends a request and reads the whole response.
    pub async fn send(&self, request: reqwest::RequestBuilder) -> Result<Reply> {
        let response =
            request.timeout(TIMEOUT).send().await.with_context(|| format!("no answer from {}", self.base))?;
        let status = response.status();
        let bytes = response.bytes().await.with_context(|| format!("incomplete answer from {}", self.base))?;

        let body = if bytes.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&bytes)
                .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&bytes).into_owned()))
        };

        Ok(Reply { status, body })
    }

    pub async fn get(&self, path: &str) -> Result<Reply> {
        self.send(self.request(Method::GET, path)).await
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<Reply> {
        self.send(self.request(Method::POST, path).json(body)).await
    }

    pub async fn put(&self, path: &str, body: &Value) -> Result<Reply> {
        self.send(self.request(Method::PUT, path).json(body)).await
    }

    /// Sends a JSON merge patch.
    pub async fn patch(&self, path: &str, body: &Value) -> Result<Reply> {
        let request =
            self.request(Method::PATCH, path).header("content-type", "application/merge-patch+json").json(body);
        self.send(request).await
    }

    pub async fn delete(&self, path: &str) -> Result<Reply> {
        self.send(self.request(Method::DELETE, path)).await
    }

    /// Creates an empty ConfigMap in the namespace `default`.
    pub async fn create_config_map(&self, name: &str) -> Result<Value> {
        self.post(CONFIG_MAPS, &json!({"metadata": {"name": name}})).await?.expect(201)
    }

    /// Repeats a GET until it has this status, and returns the body.
    pub async fn wait_for(&self, path: &str, status: u16) -> Result<Value> {
        until(&format!("{}{path}", self.base), || async { self.get(path).await?.expect(status) }).await
    }

    /// Repeats a GET until it succeeds with a body that `is_wanted` accepts, and returns that body.
    pub async fn wait_until(&self, what: &str, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        until(what, || async {
            let body = self.get(path).await?.expect(200)?;
            ensure!(is_wanted(&body), "{body}");
            Ok(body)
        })
        .await
    }
}

/// Returns the cryptography for the TLS connections of the harness.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the one library of cryptography here")]
#[must_use]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    use rustls::crypto::ring::{default_provider, kx_group};

    // P-384 is left out: a rustls server chooses it whenever it is offered, and its handshake takes milliseconds.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    rustls::crypto::CryptoProvider { kx_groups, ..default_provider() }
}

/// Generates a key of the type that quiltd uses, so that a peer in a benchmark has the same costs.
pub fn generate_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Makes all clients of this process offer the key exchanges of kubectl, in its order, so that a benchmark's connection
/// costs a server what a user's does. ring lacks two of them, X25519MLKEM768 and P-521.
pub fn offer_key_exchanges_of_kubectl() -> Result<()> {
    let mut provider = crypto_provider();
    provider.kx_groups.push(rustls::crypto::ring::kx_group::SECP384R1);
    ensure!(provider.install_default().is_ok(), "a client has been created already");
    Ok(())
}

/// Begins the configuration of a TLS client.
pub(crate) fn tls_client() -> Result<rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier>> {
    let installed = rustls::crypto::CryptoProvider::get_default().cloned();
    let provider = installed.unwrap_or_else(|| crypto_provider().into());
    Ok(rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?)
}
