//! [`Access`]: asks the control plane whether the bearer token of a scraper may read an endpoint of this node.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode, header};
use quilt_api_types::nodes::{AccessDecision, AccessReview};
use ring::digest::{SHA256, digest};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::debug;

use super::refuse;
use crate::control_plane::session::Session;

/// How long the decision that a token may read an endpoint is cached. A kubelet caches it for five minutes.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
const REMEMBERED_MAX: usize = 1_000;
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// The limit for parallel *reviews*: the requests that ask the control plane about a token. Any client can send a
/// token, so this limit and the pause after a refusal bound the load on the control plane.
const REVIEWS_MAX: usize = 4;
const REFUSAL_PAUSE: Duration = Duration::from_millis(100);

/// The time at which each cached permission expires, by the hash of the token and by the subresource of the Node that
/// the token may read, such as `metrics`.
type Permissions = HashMap<(Vec<u8>, &'static str), Instant>;

pub(crate) struct Access {
    session: Session,
    reviews: Semaphore,
    allowed_until: Mutex<Permissions>,
}

impl Access {
    pub(super) fn new(session: Session) -> Self {
        Self { session, reviews: Semaphore::new(REVIEWS_MAX), allowed_until: Mutex::default() }
    }

    /// Checks the token in a request's headers. The error is the response for the client, with the text of a kubelet.
    pub(crate) async fn check(&self, headers: &HeaderMap, subresource: &'static str) -> Result<(), Response<String>> {
        let unauthorized = || refuse(StatusCode::UNAUTHORIZED, "Unauthorized");
        let token = read_bearer_token(headers).ok_or_else(unauthorized)?;

        let key = (digest(&SHA256, token.as_bytes()).as_ref().to_vec(), subresource);
        if self.permissions().contains_key(&key) {
            return Ok(());
        }

        let _permit = self.reviews.acquire().await;
        let review = AccessReview { token: token.to_owned(), subresource: subresource.to_owned() };
        let refusal = match self.session.review_access(&review).await {
            Ok(AccessDecision { allowed: true, .. }) => {
                let mut permissions = self.permissions();
                if permissions.len() < REMEMBERED_MAX {
                    permissions.insert(key, Instant::now() + REMEMBERED_FOR);
                }
                return Ok(());
            }
            Ok(AccessDecision { user: None, .. }) => unauthorized(),
            Ok(AccessDecision { user: Some(user), .. }) => {
                let text = format!("Forbidden (user={user}, verb=get, resource=nodes, subresource(s)=[{subresource}])");
                refuse(StatusCode::FORBIDDEN, &text)
            }
            Err(error) => {
                debug!(%error, "cannot review the token of a scraper");
                let text = "the token cannot be checked: the control plane is unavailable, or of an earlier release";
                refuse(StatusCode::SERVICE_UNAVAILABLE, text)
            }
        };

        tokio::time::sleep(REFUSAL_PAUSE).await;
        Err(refusal)
    }

    /// Locks the cache, and removes the permissions that have expired.
    fn permissions(&self) -> MutexGuard<'_, Permissions> {
        let mut permissions = self.allowed_until.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        permissions.retain(|_, until| *until > now);
        permissions
    }
}

fn read_bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && token.len() <= TOKEN_BYTES_MAX).then(|| token.trim())
}
