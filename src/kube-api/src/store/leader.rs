//! Sends requests to services that run only on the leader, such as the one that tracks the heartbeats of nodes. Retries
//! the requests while leadership changes, since a new leader may not have started the service yet.

use std::collections::BTreeMap;
use std::time::Duration;

use quilt_proto::leader_service::{HeartbeatsRequest, LeaderRequest, NodeName};
use quilt_raft::{AskError, Replica};
use quilt_values::condition;
use quilt_values::timestamp::Timestamp;
use tokio::time::Instant;

use crate::http::problem::Problem;
use crate::store::StoredObject;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Sends `request` to the leader, and retries until the deadline while the leader's service reports a failure.
pub async fn request_leader<Q: LeaderRequest>(
    replica: &Replica,
    request: &Q,
    deadline: Duration,
) -> Result<Q::Reply, AskError> {
    let until = Instant::now() + deadline;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        match replica.request_leader(request, left).await {
            Err(AskError::Failed(reason)) if left > RETRY_INTERVAL => {
                tracing::debug!(reason, service = Q::SERVICE, "retrying a request to the leader");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            answer => return answer,
        }
    }
}

/// Returns the heartbeat time that is stored in a Node's condition `Ready`, in Unix seconds. Only a heartbeat that
/// changes the Node is stored, so the leader may know a later one.
pub fn stored_heartbeat(node: &StoredObject) -> Option<u64> {
    let ready = condition::get(&node.value, "Ready")?;
    Timestamp::parse(ready["lastHeartbeatTime"].as_str()?).map(Timestamp::unix_secs)
}

/// Asks the leader for the last heartbeat of each node, in Unix seconds. Nodes from which the leader has received none
/// are left out.
pub async fn last_heartbeats(
    replica: &Replica,
    cluster: &str,
    nodes: &[String],
    deadline: Duration,
) -> Result<BTreeMap<String, u64>, AskError> {
    if nodes.is_empty() {
        return Ok(BTreeMap::new());
    }

    let last = nodes.iter().map(|node| NodeName { cluster: cluster.to_owned(), node: node.clone() }).collect();
    let reply = request_leader(replica, &HeartbeatsRequest { last, ..HeartbeatsRequest::default() }, deadline).await?;
    Ok(nodes.iter().cloned().zip(reply.last).filter_map(|(node, at)| Some((node, at?))).collect())
}

/// Returns the error for a request that found no leader before its deadline, so that nothing was applied.
pub fn no_leader() -> Problem {
    Problem::unavailable("no leader responded in time; nothing was changed")
}

/// Returns the error for a request that the leader did not execute. While leadership changes this is expected, so the
/// client should retry.
pub fn leader_failed(error: AskError) -> Problem {
    match error {
        AskError::NoLeader | AskError::Stopped => no_leader(),
        AskError::Failed(reason) => {
            Problem::unavailable(format!("the leader cannot execute this request now: {reason}"))
        }
        AskError::Unknown(_) | AskError::TooLarge { .. } => Problem::internal(&error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the leader cannot execute a request now, the error is 503 with the reason. If it never can, the error is 500.
    #[test]
    fn temporary_errors_of_the_leader_are_503() {
        let code = |error| leader_failed(error).code();
        assert_eq!(code(AskError::NoLeader), 503);
        assert_eq!(code(AskError::Stopped), 503);
        assert_eq!(code(AskError::Unknown("reconcile".into())), 500);
        assert_eq!(code(AskError::TooLarge { bytes: 2, limit: 1 }), 500);

        let failed = leader_failed(AskError::Failed("the controllers are not running".into()));
        assert_eq!(failed.code(), 503);
        assert!(failed.to_string().contains("not running"), "{failed}");
    }
}
