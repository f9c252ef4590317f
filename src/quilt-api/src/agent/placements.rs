//! `GET .../placements`: the Pods that this node has to run, with everything that the agent needs to run them.
//!
//! With `wait_secs` this is a long poll: the response waits until the list differs from the one that the agent has.
//! `quiltd agent` uses [`super::objects`] instead, which sends each object once.

use std::time::Duration;

use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::{PODS, StoredObject};
use quilt_kube_api::write::delete::DeleteOptions;
use quilt_raft::{Consistency, View};
use tokio::time::Instant;

use super::AgentState;
use super::assignments::Assignments;
use super::changes::{SETTLE, wait_for_change};
use crate::request::call::Call;
use crate::request::objects::ObjectTarget;
use crate::response::reply::{Reply, is_known};

/// How long a response may be delayed by removing deleted Pods.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn list(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    wait_secs: u64,
) -> Result<Reply, Problem> {
    let until = Instant::now() + Duration::from_secs(wait_secs);
    call.build_index(&agents.bound, cluster, node).await?;

    let authenticate = |view: &View| Ok((view.clone(), call.agent(view, cluster, node)?.node));
    // The future is boxed, so that a waiting poll does not hold its memory.
    let read_list = |(view, node)| Box::pin(agents.known_lists.list(call, &agents.bound, view, node));
    let mut list = read_list(call.read(authenticate).await?).await?;

    // Respond early if this replica stops or is cut off, so that the agent can use another one.
    let mut unavailable = call.api.unavailable();
    while wait_secs > 0 && is_known(call.headers, &list.tag) {
        // Free the document while waiting. It is sent only if the list changes, and is built again then.
        list.document = Vec::new();
        let changed = tokio::select! {
            changed = wait_for_change(call.replica(), &list.node, &list.dependencies, list.revision) => changed,
            () = tokio::time::sleep_until(until) => false,
            () = &mut unavailable => false,
        };
        if !changed {
            break;
        }

        tokio::time::sleep(SETTLE).await;
        let view = call.replica().read(Consistency::Stale, Duration::from_secs(1)).await?;
        // This view of the local state may be stale, so the next two steps may fail on it although the request is
        // valid. In that case only end the wait: the agent's next poll is checked on a linearizable view.
        let Ok(agent) = authenticate(&view) else { break };
        let Ok(now) = read_list(agent).await else { break };
        list = now;
    }

    if !list.ended.is_empty() {
        Box::pin(remove_ended_pods(call, cluster, &list)).await;
    }

    Ok(if is_known(call.headers, &list.tag) {
        Reply::not_modified(list.tag)
    } else {
        Reply::parts(list.document).with_etag(list.tag)
    })
}

/// Removes terminating Pods from the store for an agent that does not report when a Pod has stopped. Such an agent
/// stops a Pod when it receives a list without that Pod.
async fn remove_ended_pods(call: &Call<'_>, cluster: &str, list: &Assignments) {
    // If this fails, they are removed with the next poll, or after their grace period.
    let brief = Call { deadline: call.deadline.min(Instant::now() + REMOVAL_TIMEOUT), idempotency: None, ..*call };
    for pod in list.ended.iter().filter(|pod: &&StoredObject| !pod.has_finalizers()) {
        let removed = brief
            .write(|view| {
                let agent = brief.agent(view, cluster, &list.node_id)?;
                let target = ObjectTarget::new(&brief, agent.authorized(), PODS.kind(), pod.namespace(), pod.name());
                target.delete(view, &DeleteOptions::ended(pod.uid()))
            })
            .await;
        if let Err(problem) = removed {
            tracing::debug!(%problem, pod = pod.name(), "cannot remove a deleted pod yet");
            return;
        }
    }
}
