//! [`IssuerKeys`]: the public keys of one OIDC issuer, found through its discovery document. They are cached, so that
//! logins work while the issuer is down.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use quilt_values::field;
use reqwest::Client;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::console::Endpoints;
use super::jwk::{Algorithm, PublicKey};
use super::token::Token;
use crate::access::authn::external::{Calls, http};

/// Keys are read again after this time, so that tokens of keys that the issuer has withdrawn are refused.
const AGE_MAX: Duration = Duration::from_secs(3_600);
/// The most attempts to read the keys in [`WINDOW`]. Any client can cause an attempt, with a token that no known key
/// has signed.
const ATTEMPTS_MAX: usize = 3;
const WINDOW: Duration = Duration::from_secs(30);

/// The URL that keys come from, and the certificate authorities to trust there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeySource {
    /// The issuer that the discovery document has to name.
    pub(super) issuer: String,
    pub(super) discovery_url: String,
    /// The trusted certificate authorities, as PEM. Without them, the host's authorities are trusted.
    pub(super) authorities: Option<String>,
}

#[derive(Debug)]
pub(super) struct IssuerKeys {
    pub(super) source: KeySource,
    /// The outcomes of the attempts to read the keys.
    pub(super) calls: Calls,
    pub(super) client: Client,
    pub(super) endpoints: RwLock<Option<Endpoints>>,
    cached: RwLock<Option<Arc<CachedKeys>>>,
    /// When the latest attempts to read the keys ended. The lock is held during an attempt.
    attempts: Mutex<VecDeque<Instant>>,
}

#[derive(Debug)]
struct CachedKeys {
    keys: Vec<PublicKey>,
    read_at: Instant,
}

impl CachedKeys {
    fn has(&self, id: Option<&str>) -> bool {
        self.keys.iter().any(|key| key.is_named(id))
    }

    fn verify(&self, token: &Token<'_>) -> bool {
        let Some(algorithm) = Algorithm::parse(&token.algorithm) else { return false };
        let mut named = self.keys.iter().filter(|key| key.is_named(token.key_id.as_deref()));
        named.any(|key| key.verifies(algorithm, token.signed.as_bytes(), &token.signature))
    }
}

impl IssuerKeys {
    pub(super) fn new(source: KeySource) -> Result<Self, String> {
        let client = http::reader(http::tls(source.authorities.as_deref())?)?;
        Ok(Self {
            source,
            calls: Calls::default(),
            client,
            endpoints: RwLock::default(),
            cached: RwLock::default(),
            attempts: Mutex::default(),
        })
    }

    /// Checks that the issuer has signed a token.
    pub(super) async fn verify(self: &Arc<Self>, token: &Token<'_>) -> Result<(), String> {
        if Algorithm::parse(&token.algorithm).is_none() {
            return Err(format!("tokens that are signed with {} are not accepted", token.algorithm));
        }

        let known = self.cached.read().clone();
        if let Some(known) = known.as_ref().filter(|known| known.verify(token)) {
            if known.read_at.elapsed() > AGE_MAX && self.attempts.try_lock().is_ok() {
                self.spawn_renewal(Some(Arc::clone(known)));
            }
            return Ok(());
        }

        // No cached key verifies the token, so read the keys again, even if the token's key id is known: a new key may
        // have the id of the old one, or no id. The attempt runs in its own task, so that it is not cancelled when this
        // client disconnects while other requests wait for the keys.
        let known = self.spawn_renewal(known).await.map_err(|error| error.to_string())??;
        if !known.has(token.key_id.as_deref()) {
            return Err("the issuer has no such key".to_owned());
        }
        if known.verify(token) { Ok(()) } else { Err("the signature is not valid".to_owned()) }
    }

    /// Returns why there are no keys, if reading them has failed.
    pub(super) fn missing(&self) -> Option<String> {
        if self.cached.read().is_none() { self.calls.failure() } else { None }
    }

    /// Starts to read the keys in the background if none are cached, so that the first login need not wait for them.
    pub(super) fn prepare(self: &Arc<Self>) {
        if self.cached.read().is_none() && self.attempts.try_lock().is_ok() {
            self.spawn_renewal(None);
        }
    }

    fn spawn_renewal(
        self: &Arc<Self>,
        known: Option<Arc<CachedKeys>>,
    ) -> tokio::task::JoinHandle<Result<Arc<CachedKeys>, String>> {
        let keys = Arc::clone(self);
        tokio::spawn(async move { keys.renew(known).await })
    }

    /// Reads the keys again, unless another task has replaced the `known` keys meanwhile.
    async fn renew(&self, known: Option<Arc<CachedKeys>>) -> Result<Arc<CachedKeys>, String> {
        let asked_at = Instant::now();
        let mut attempts = self.attempts.lock().await;

        let current = self.cached.read().clone();
        if let Some(current) = &current
            && known.is_none_or(|known| !Arc::ptr_eq(&known, current))
        {
            return Ok(Arc::clone(current));
        }

        while attempts.front().is_some_and(|end| end.elapsed() >= WINDOW) {
            attempts.pop_front();
        }
        // Make no new attempt if the limit is reached, or if an attempt has failed while this request waited for the
        // lock.
        if attempts.len() >= ATTEMPTS_MAX || attempts.back().is_some_and(|end| *end >= asked_at) {
            return current.ok_or_else(|| "the keys of the issuer could not be read a moment ago".to_owned());
        }

        let read = self.read().await;
        self.calls.note(&read);
        attempts.push_back(Instant::now());

        match read {
            Ok(keys) => {
                let cached = Arc::new(CachedKeys { keys, read_at: Instant::now() });
                *self.cached.write() = Some(Arc::clone(&cached));
                Ok(cached)
            }
            Err(error) => {
                let issuer = &self.source.issuer;
                tracing::warn!(
                    issuer,
                    error,
                    cached = current.is_some(),
                    "cannot read the keys of an issuer of tokens"
                );
                current.ok_or(error)
            }
        }
    }

    async fn read(&self) -> Result<Vec<PublicKey>, String> {
        let document = self.document(&self.source.discovery_url).await?;
        let issuer = field::text_or_empty(&document, &["issuer"]);
        if issuer != self.source.issuer {
            return Err(format!("{} is the document of the issuer {issuer:?}", self.source.discovery_url));
        }

        *self.endpoints.write() = serde_json::from_value(document.clone()).ok();
        let set = self.document(field::text_or_empty(&document, &["jwks_uri"])).await?;
        let keys: Vec<_> = field::items(&set, &["keys"]).iter().filter_map(PublicKey::parse).collect();
        if keys.is_empty() {
            Err("the issuer has no key for signatures that is supported".to_owned())
        } else {
            Ok(keys)
        }
    }

    async fn document(&self, url: &str) -> Result<Value, String> {
        let read = http::body(self.client.get(url).send().await).await;
        let read = read.and_then(|body| serde_json::from_slice(&body).map_err(|error| error.to_string()));
        read.map_err(|error| format!("{url}: {error}"))
    }
}
