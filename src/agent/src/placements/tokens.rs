//! Requests the service account tokens for the volumes of a pod when the pod starts. Replaces them long before they
//! expire, and when the control plane signs with another key.

use std::time::{Duration, SystemTime};

use quilt_api_types::agents::PodToken;
use tokio::sync::watch;
use tracing::{debug, warn};

use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::{Session, SessionError};
use crate::pod::assignment::{Assignment, Tokens};
use crate::supervisor::observation::{Observation, Progress};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often tokens are requested if the control plane has issued none, or does not know that the Pod is bound to this
/// node.
const NO_TOKENS_INTERVAL: Duration = Duration::from_secs(60);
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the tokens in `assignment`, which holds all that the node needs to run the pod, valid as long as the pod runs.
pub(crate) async fn run(
    session: Session,
    assignment: watch::Sender<Assignment>,
    mut observed: watch::Receiver<Observation>,
) {
    tokio::select! {
        () = renew(&session, &assignment) => {}
        _ended = observed.wait_for(|seen| seen.progress != Progress::Active) => {}
    }
}

async fn renew(session: &Session, assignment: &watch::Sender<Assignment>) {
    let mut backoff = RetryBackoff::default();
    let mut changes = assignment.subscribe();

    loop {
        let (placement, pod, key) = {
            let assignment = assignment.borrow();
            let key = assignment.token_key().map(str::to_owned);
            (assignment.placement_id.clone(), assignment.pod.name.clone(), key)
        };

        let wait = match session.tokens(&placement).await {
            Ok(answer) => {
                backoff.reset();
                if let Some(missing) = answer.missing {
                    warn!(%pod, %missing, "the pod gets no tokens yet: its service account does not exist");
                    RETRY_INTERVAL
                } else {
                    let (tokens, renewal) = group_by_volume(answer.tokens);
                    store(assignment, tokens);
                    renewal.unwrap_or(NO_TOKENS_INTERVAL)
                }
            }
            Err(SessionError::Removed) => return,
            Err(SessionError::Refused { status: 404, .. }) => {
                store(assignment, Tokens::new());
                NO_TOKENS_INTERVAL
            }
            Err(SessionError::Refused { status, message }) => {
                warn!(%pod, status, %message, "the control plane refused to issue tokens for the pod");
                RETRY_INTERVAL
            }
            Err(SessionError::Unavailable(reason)) => {
                debug!(%reason, "cannot get tokens yet: retrying");
                backoff.wait().await;
                continue;
            }
        };

        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = sleep_by_wall_clock(SystemTime::now(), wait) => {}
            // The sender lives as long as this task, so only a new signing key ends this wait.
            _changed = changes.wait_for(|now| now.token_key() != key.as_deref()) => {}
        }
    }
}

/// Sleeps until the wall clock has advanced by `wait`. Tokens expire by wall time, and timers notice neither that the
/// host was suspended nor that its clock was set forward.
async fn sleep_by_wall_clock(since: SystemTime, wait: Duration) {
    while since.elapsed().unwrap_or_default() < wait {
        tokio::time::sleep(CLOCK_CHECK_INTERVAL).await;
    }
}

/// Groups tokens by volume and path. Also returns the time until they must be replaced, unless there are none.
fn group_by_volume(issued: Vec<PodToken>) -> (Tokens, Option<Duration>) {
    let mut tokens = Tokens::new();
    let mut renewal: Option<Duration> = None;
    for PodToken { volume, path, token, ttl_secs } in issued {
        tokens.entry(volume).or_default().insert(path, token.into_bytes());
        let due = Duration::from_secs(ttl_secs / 5 * 4).max(RETRY_INTERVAL);
        renewal = Some(renewal.map_or(due, |earlier| earlier.min(due)));
    }

    (tokens, renewal)
}

/// Stores new tokens in the assignment. If there are none, the pod keeps its old tokens.
fn store(assignment: &watch::Sender<Assignment>, tokens: Tokens) {
    assignment.send_if_modified(|assignment| {
        let is_new = assignment.tokens.is_none() || !tokens.is_empty();
        if is_new {
            assignment.tokens = Some(tokens);
        }
        is_new
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The token with the shortest validity decides when all are replaced.
    #[test]
    fn tokens_are_replaced_in_time() {
        let token =
            |path: &str, ttl_secs: u64| PodToken { volume: "v".into(), path: path.into(), token: "t".into(), ttl_secs };
        let (tokens, renewal) = group_by_volume(vec![token("a", 3600), token("b", 600)]);

        assert_eq!(renewal, Some(Duration::from_secs(480)));
        assert_eq!(tokens["v"].keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(group_by_volume(vec![]), (Tokens::new(), None));
        assert_eq!(group_by_volume(vec![PodToken::default()]).1, Some(RETRY_INTERVAL));
    }
}
