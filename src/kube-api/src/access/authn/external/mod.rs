//! [`ExternalLogins`]: authenticates bearer tokens through the services that the operator has configured: OIDC issuers,
//! a webhook that reviews tokens, and a file of static tokens.
//!
//! Asking a service may need the network, so it happens once for each request, before the request reads the replicated
//! state. Valid tokens of the control plane itself are never sent to another service.

mod calls;
mod files;
pub(in crate::access::authn) mod http;
mod token_file;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ::http::HeaderMap;
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use quilt_api_types::console::{AuthorizationCode, Provider};
use quilt_proto::ClusterId;
use quilt_raft::Consistency;
use tokio::time::Instant;

use super::bootstrap_token;
use super::console_token::Parent;
use super::credential::{PresentedKeys, bearer};
use super::oidc::{Issuer, Token};
use super::secret::SecretKind;
use super::service_account::ServiceAccountToken;
use super::tenant_token;
use super::webhook_review::Webhook;
use crate::access::identity::{AUTHENTICATED, Identity, IdentityKind, OWN_PREFIX, Scope};
use crate::store::Store;

pub use super::webhook_review::ReviewVersion;
pub(super) use calls::Calls;
pub use files::{ExternalError, ExternalFiles};
pub use http::tls as service_tls;
pub use token_file::TokenFile;

/// The owner of a token, as an external service describes it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct User {
    pub(super) username: String,
    pub(super) uid: String,
    pub(super) groups: Vec<String>,
    pub(super) extra: BTreeMap<String, Vec<String>>,
}

impl User {
    pub(super) fn identity(self, scope: Scope) -> Identity {
        let mut groups = self.groups;
        if !groups.iter().any(|group| group == AUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }

        Identity {
            user: self.username,
            uid: self.uid,
            groups,
            extra: self.extra,
            scope,
            kind: IdentityKind::User,
            guards: Vec::new(),
            bound: None,
        }
    }
}

/// The configured login services. Their configuration is read again when it changes.
#[derive(Debug)]
pub struct ExternalLogins {
    files: ExternalFiles,
    issuers: RwLock<Arc<Vec<Arc<Issuer>>>>,
    webhook: RwLock<Option<Arc<Webhook>>>,
    refusals: RefusalLog,
    read: Mutex<files::ReadFiles>,
}

impl ExternalLogins {
    fn is_configured(&self) -> bool {
        self.webhook.read().is_some() || !self.issuers.read().is_empty() || !self.files.tokens.is_empty()
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let issuers = self.issuers.read();
        let webhook = self.webhook.read();

        let issuer_calls: Vec<&Calls> = issuers.iter().map(|issuer| issuer.calls()).collect();
        calls::register_metrics(registry, &issuer_calls, webhook.as_ref().map(|webhook| webhook.calls()));
    }

    /// Returns why the users of a service cannot log in at the moment, or `None` if all services work.
    #[must_use]
    pub fn alarm(&self) -> Option<String> {
        let issuer_alarm = self.issuers.read().iter().find_map(|issuer| issuer.alarm());
        issuer_alarm.or_else(|| self.webhook.read().as_ref()?.alarm())
    }

    /// Returns the owner of the bearer token in these headers, if an external service accepts the token.
    pub async fn identify(&self, store: &Store, headers: &HeaderMap) -> Option<Identity> {
        if self.is_configured() { self.identify_text(store, bearer(headers)?).await } else { None }
    }

    /// Returns the owner of a token, if an external service accepts the token.
    pub(crate) async fn identify_text(&self, store: &Store, text: &str) -> Option<Identity> {
        if let Some(user) = self.files.tokens.user(text) {
            return Some(user.identity(Scope::Cluster(ClusterId::built_in().0)));
        }

        let is_own = SecretKind::from_prefix(text).is_some()
            || bootstrap_token::is_bootstrap_token(text)
            || tenant_token::is_tenant_token(text)
            || ServiceAccountToken::parse(text, store.replica.cluster_time_ms()).is_some();
        if is_own {
            return None;
        }

        let issuers = Arc::clone(&self.issuers.read());
        let token = Token::parse(text);
        let issuer = token.as_ref().and_then(|token| issuers.iter().find(|issuer| issuer.url() == token.issuer()));
        let identified = match (issuer, token) {
            (Some(issuer), Some(token)) => {
                let now = Duration::from_millis(store.replica.wall_ms()).as_secs_f64();
                let user = issuer.authenticate(token, now).await;
                user.map(Some).map_err(|why| format!("a token of {} is refused: {why}", issuer.url()))
            }
            _ => self.review(store, text).await,
        };

        identified.unwrap_or_else(|why| {
            self.refusals.log(&why);
            None
        })
    }

    /// Returns the issuers with which users can log in to the console.
    pub(crate) fn providers(&self) -> Vec<Provider> {
        self.issuers.read().iter().filter_map(|issuer| issuer.provider()).collect()
    }

    /// Returns the digests of the settings of the issuers with which users can log in to the console.
    pub(crate) fn console_configurations(&self) -> Vec<String> {
        self.issuers.read().iter().filter_map(|issuer| issuer.console_configuration()).collect()
    }

    /// Exchanges an OAuth authorization code for the user to whom the issuer has given it.
    pub(crate) async fn redeem(&self, store: &Store, code: &AuthorizationCode) -> Option<Parent> {
        let issuer = self.issuers.read().iter().find(|issuer| issuer.url() == code.issuer).cloned();
        let user = match issuer {
            Some(issuer) => issuer.redeem(code, Duration::from_millis(store.replica.wall_ms()).as_secs_f64()).await,
            None => Err("no such issuer is configured".to_owned()),
        };

        if let Err(why) = &user {
            self.refusals.log(&format!("a code of {} is refused: {why}", code.issuer));
        }
        user.ok()
    }

    /// Asks the webhook, if there is one, who owns a token.
    async fn review(&self, store: &Store, text: &str) -> Result<Option<Identity>, String> {
        let webhook = self.webhook.read().clone();
        let reviewed = match webhook {
            Some(webhook) if !is_own(store, text).await => webhook.review(text).await?,
            _ => None,
        };

        match reviewed {
            Some(Identity { user, .. }) if user.starts_with(OWN_PREFIX) => {
                Err(format!("the webhook names the user {user:?}, but no user may begin with {OWN_PREFIX}"))
            }
            reviewed => Ok(reviewed),
        }
    }
}

/// Returns when an OIDC ID token expires, in Unix seconds. Returns `None` for tokens that only a webhook understands.
pub(crate) fn ends_at(text: &str) -> Option<u64> {
    Token::parse(text)?.ends_at()
}

/// Whether a text is a valid credential of the control plane itself. Also true if the state cannot be read to check it.
async fn is_own(store: &Store, text: &str) -> bool {
    let Ok(view) = store.replica.read(Consistency::Stale, store.deadline).await else { return true };
    let presented = PresentedKeys::from_text(text, store.replica.cluster_time_ms());
    !matches!(presented.authenticate(&view, |_| true), Ok(None))
}

/// Logs why logins are refused, at most once a second, since any client can cause a refusal.
#[derive(Debug, Default)]
struct RefusalLog {
    last: Mutex<Option<Instant>>,
}

impl RefusalLog {
    const INTERVAL: Duration = Duration::from_secs(1);
    const CHARS_MAX: usize = 500;

    fn log(&self, why: &str) {
        let mut last = self.last.lock();
        if last.is_none_or(|last| last.elapsed() >= Self::INTERVAL) {
            *last = Some(Instant::now());
            // Parts of the reason may come from the client.
            let why: String = why.chars().filter(|c| !c.is_control()).take(Self::CHARS_MAX).collect();
            tracing::warn!("login refused: {why}");
        }
    }
}
