//! [`Webhook`]: asks an external service with a `TokenReview` who owns a token, and caches both acceptance and refusal.
//!
//! While the service is down, cached logins continue to work, and a circuit breaker refuses other tokens without a long
//! wait. Any client can send any token, and must not be able to open the breaker with tokens that cause errors. So an
//! error response makes the service count as down only if its status is 502, 503 or 504.

mod cache;
mod kubeconfig;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_objects::rules::system_objects::API_ISSUER;
use quilt_proto::ClusterId;
use quilt_values::field;
use reqwest::{Client, Response, StatusCode, Url};
use serde_json::{Value, json};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use super::external::{Calls, User, http};
use super::secret::Digest;
use crate::access::identity::{Identity, Scope};
use cache::Cache;
use kubeconfig::Credential;

/// The most calls at once. Further calls wait, but not longer than one call may take.
const CALLS_MAX: usize = 32;
/// A failed call is repeated once after this time, since an idle connection may have been closed.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// After this many failed calls in a row, an alarm is raised. After this many calls in a row that have found the
/// service down, the circuit breaker opens.
const FAILURES_MAX: u32 = 3;
/// While the service is down, only one token is sent to it in each such interval, as a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The version of `TokenReview` that a webhook understands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReviewVersion {
    V1,
    /// The default of kube-apiserver.
    #[default]
    V1Beta1,
}

impl std::str::FromStr for ReviewVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "v1" => Ok(Self::V1),
            "v1beta1" => Ok(Self::V1Beta1),
            _ => Err("expected v1 or v1beta1"),
        }
    }
}

impl std::fmt::Display for ReviewVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::V1 => "v1",
            Self::V1Beta1 => "v1beta1",
        })
    }
}

/// The outcome of a review: the user, or `None` if the token is invalid.
type Outcome = Result<Option<User>, String>;

#[derive(Debug)]
pub(super) struct Webhook {
    url: Url,
    client: Client,
    credential: Credential,
    version: ReviewVersion,
    cache: Cache,
    /// The reviews under way, so that each token is sent only once.
    pending: Mutex<HashMap<Digest, Arc<OnceCell<Outcome>>>>,
    calls: Semaphore,
    /// How the calls have ended.
    ended: Calls,
    health: Mutex<Health>,
}

#[derive(Debug, Default)]
struct Health {
    /// The number of calls in a row that have ended with `ReviewError::Failed` or `ReviewError::Down`.
    failures: u32,
    /// The number of calls in a row that have found the service down.
    outages: u32,
    /// When the last token was sent to the service while it was down.
    probed: Option<Instant>,
}

/// Why a call has brought no review.
#[derive(Debug)]
enum ReviewError {
    /// Some services refuse a token with an HTTP status. The same status can also mean that the replica's own
    /// credential for the service is wrong, so this refusal is not cached.
    Refused(String),
    /// The response is an error, of which the token may be the cause.
    Failed(String),
    /// There is no response, or one that says that the service is unavailable.
    Down(String),
}

impl ReviewError {
    fn from_status(status: Option<StatusCode>, why: String) -> Self {
        match status.map(|status| status.as_u16()) {
            Some(400 | 401 | 403 | 413 | 422 | 431) => Self::Refused(why),
            None | Some(502..=504) => Self::Down(why),
            Some(_) => Self::Failed(why),
        }
    }
}

/// A guard that removes a review from the pending ones when the last request that waited for it has gone.
struct PendingReview<'a> {
    webhook: &'a Webhook,
    digest: &'a Digest,
    outcome: Arc<OnceCell<Outcome>>,
}

impl Drop for PendingReview<'_> {
    fn drop(&mut self) {
        let mut pending = self.webhook.pending.lock();
        let is_listed = pending.get(self.digest).is_some_and(|listed| Arc::ptr_eq(listed, &self.outcome));
        // One reference is in the map, and one is here.
        if is_listed && Arc::strong_count(&self.outcome) == 2 {
            pending.remove(self.digest);
        }
    }
}

impl Webhook {
    /// Returns the user of a token. Such users are accepted only in the built-in cluster, `default`.
    pub(super) async fn review(&self, token: &str) -> Result<Option<Identity>, String> {
        let identity = |user: User| user.identity(Scope::Cluster(ClusterId::built_in().to_string()));
        let digest = Digest::from_plain(token);
        if let Some(known) = self.cache.get(&digest) {
            return Ok(known.map(identity));
        }

        let outcome = Arc::clone(self.pending.lock().entry(digest.clone()).or_default());
        let pending = PendingReview { webhook: self, digest: &digest, outcome };
        let outcome = pending.outcome.get_or_init(|| async {
            let asked = self.ask(token).await;
            if let Ok(user) = &asked {
                self.cache.put(&digest, user.clone());
            }
            // Remove the pending review. Later requests find its outcome in the cache, or ask again if it failed.
            self.pending.lock().remove(&digest);
            asked
        });

        outcome.await.clone().map(|user| user.map(identity)).map_err(|why| format!("the webhook {}: {why}", self.url))
    }

    async fn ask(&self, token: &str) -> Outcome {
        if !self.may_ask() {
            return Err("it is down, as earlier calls have shown".to_owned());
        }

        let call = async {
            let _call = self.calls.acquire().await.map_err(|error| ReviewError::Down(error.to_string()))?;
            match self.post(token).await {
                Err(ReviewError::Down(_) | ReviewError::Failed(_)) => {
                    tokio::time::sleep(RETRY_AFTER).await;
                    self.post(token).await
                }
                answer => answer,
            }
        };
        let called = tokio::time::timeout(http::TIMEOUT, call).await;
        let answer = called.unwrap_or_else(|_| Err(ReviewError::Down("no response in time".to_owned())));

        let is_down = matches!(answer, Err(ReviewError::Down(_)));
        let answered = match answer {
            Ok(review) => Ok(parse_user(&review)),
            Err(ReviewError::Refused(why)) => Ok(Err(why)),
            Err(ReviewError::Failed(why) | ReviewError::Down(why)) => Err(why),
        };
        self.ended.note(&answered);

        let mut health = self.health.lock();
        health.failures = if answered.is_ok() { 0 } else { health.failures.saturating_add(1) };
        health.outages = if is_down { health.outages.saturating_add(1) } else { 0 };
        drop(health);

        answered?
    }

    pub(in crate::access::authn) const fn calls(&self) -> &Calls {
        &self.ended
    }

    /// Returns why users without a cached review cannot log in, if the service keeps failing.
    pub(in crate::access::authn) fn alarm(&self) -> Option<String> {
        let is_down = self.health.lock().failures >= FAILURES_MAX;
        if !is_down {
            return None;
        }

        let why = self.ended.failure()?;
        Some(format!("users whose tokens the webhook {} has not reviewed lately cannot log in: {why}", self.url))
    }

    /// Whether the service is up, or it is time to probe it.
    fn may_ask(&self) -> bool {
        let mut health = self.health.lock();
        if health.outages < FAILURES_MAX {
            return true;
        }

        let is_due = health.probed.is_none_or(|last| last.elapsed() >= PROBE_INTERVAL);
        if is_due {
            health.probed = Some(Instant::now());
        }
        is_due
    }

    async fn post(&self, token: &str) -> Result<Value, ReviewError> {
        let review = json!({
            "apiVersion": format!("authentication.k8s.io/{}", self.version), "kind": "TokenReview",
            "metadata": {"creationTimestamp": null}, "spec": {"token": token, "audiences": [API_ISSUER]}, "status": {"user": {}},
        });

        let request = self.credential.add_to(self.client.post(self.url.clone()).json(&review));
        let response = request.send().await;
        let status = response.as_ref().ok().map(Response::status);
        let body = http::body(response).await.map_err(|why| ReviewError::from_status(status, why))?;
        serde_json::from_slice(&body).map_err(|error| ReviewError::Failed(format!("the response is not JSON: {error}")))
    }
}

/// Reads the user from the response to a review.
fn parse_user(review: &Value) -> Outcome {
    let Some(status) = field::get(review, &["status"]).filter(|status| status.is_object()) else {
        return Err("the response is no TokenReview with a status".to_owned());
    };
    if !field::flag(status, &["authenticated"]) {
        return Ok(None);
    }

    // A service that does not support audiences returns an empty list, which is accepted.
    let audiences = field::items(status, &["audiences"]);
    if !audiences.is_empty() && !audiences.iter().any(|audience| audience == API_ISSUER) {
        return Ok(None);
    }

    let text = |field| field::text_or_empty(status, &["user", field]).to_owned();
    let texts = |values: &[Value]| values.iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>();
    let username = text("username");
    if username.is_empty() {
        return Err("the response has a user without a name".to_owned());
    }

    let extra = field::map(status, &["user", "extra"]).into_iter().flatten();
    let extra: BTreeMap<_, _> =
        extra.map(|(key, values)| (key.clone(), texts(values.as_array().map_or(&[], Vec::as_slice)))).collect();
    Ok(Some(User { username, uid: text("uid"), groups: texts(field::items(status, &["user", "groups"])), extra }))
}

#[cfg(test)]
mod tests;
