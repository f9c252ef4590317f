//! `GET .../network`: the other nodes, the Services with their endpoints, and the policies of the node's Pods.
//!
//! The entity tag consists of digests of the content, so it means the same on every replica and after a restore. A
//! replica that has recently had that content answers with the changes since then, and any other with the whole document.

mod index;
mod journal;
mod policies;
mod policy;
mod ports;
mod services;

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::select_all;
use quilt_api::http::problem::Problem;
use quilt_api::store::index::Index;
use quilt_raft::{Consistency, Replica, View};
use tokio::time::Instant;

pub(crate) use self::index::Network;
use self::index::{Answer, Changes};
use super::placements::batches;
use crate::Quilt;
use crate::call::Call;
use crate::reply::Reply;

/// How long a waiting poll may take to get a view of the local state.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn get(
    quilt: &Quilt,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    wait_secs: u64,
) -> Result<Reply, Problem> {
    let mut timeout = pin!(tokio::time::sleep_until(Instant::now() + Duration::from_secs(wait_secs)));
    call.build_index(&quilt.network, cluster, node).await?;
    let answer = |view: &View| -> Result<Answer, Problem> {
        let agent = call.agent(view, cluster, node)?;
        Ok(quilt.network.update(view, cluster, |network| network.answer(&agent, call.headers))?)
    };
    // Linearizable, so that it is not older than what another replica has answered.
    let mut current = call.read(answer).await?;
    // Respond early if this replica stops or is cut off, so that the agent can use another one.
    let mut unavailable = call.api.unavailable();
    while wait_secs > 0 && current.document.is_none() {
        let changed = tokio::select! {
            changed = wait_for_change(quilt, call.replica(), cluster, &mut current.changes) => changed,
            () = &mut timeout => false,
            () = &mut unavailable => false,
        };
        if !changed {
            break;
        }
        // An error on local state may be wrong. End the wait: the next poll uses a linearizable view.
        match answer(&call.replica().read(Consistency::Stale, VIEW_TIMEOUT).await?) {
            Ok(now) => current = now,
            Err(_) => break,
        }
    }
    Ok(match current.document {
        Some(document) => Reply::text(document.into()).with_etag(current.tag),
        None => Reply::not_modified(current.tag),
    })
}

/// Waits until the answer may be another one. Returns `false` if changes may have been missed.
///
/// One of the waiting polls keeps the index up to date, and the index wakes those that a change concerns. So the status
/// of a Pod or a Node costs the same however many nodes wait.
async fn wait_for_change(quilt: &Quilt, replica: &Replica, cluster: &str, changes: &mut Changes) -> bool {
    let Changes { of_cluster, of_node, follower } = changes;
    let follow = async {
        let _only_one = follower.lock().await;
        Box::pin(follow(quilt, replica, cluster)).await;
    };
    // A rebuilt index has dropped the senders, which counts as a change.
    tokio::select! {
        _ = of_cluster.changed() => true,
        _ = of_node.changed() => true,
        () = follow => false,
    }
}

/// Updates the index with every change of its records. Returns when that fails.
async fn follow(quilt: &Quilt, replica: &Replica, cluster: &str) -> Option<()> {
    let mut view = replica.read(Consistency::Stale, VIEW_TIMEOUT).await.ok()?;
    let watches = Network::prefixes(cluster).into_iter().map(|prefix| batches(replica.watch(prefix, view.revision())));
    let mut changes = select_all(watches);
    loop {
        quilt.network.newest(&view, cluster, |_| ()).ok()?;
        changes.next().await??;
        view = replica.read(Consistency::Stale, VIEW_TIMEOUT).await.ok()?;
    }
}
