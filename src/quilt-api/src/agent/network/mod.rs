//! `GET .../network`: a node asks for the other nodes, the Services with their endpoints, and the NetworkPolicy rules
//! of its Pods. This is a *long poll*: the response, a JSON document, is held back until its content changes.
//!
//! The entity tag consists of digests of the content, so it means the same on every replica and after a restore from a
//! backup. The agent sends the tag of the content that it has. A replica that has recently had that content answers
//! with a *delta*, the changes since then. Any other replica answers with the whole document.
//!
//! - `index`: the state of a cluster's network, from which all polls are answered.
//! - `journal`: a map that remembers its recent changes, for the deltas.
//! - `services`: joins Services with their EndpointSlices.
//! - `policy`: one NetworkPolicy. `policies`: what all of them together allow each Pod.
//! - `ports`: parses ports and protocols.

mod index;
mod journal;
mod policies;
mod policy;
mod ports;
mod services;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::select_all;
use quilt_kube_api::Api;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::index::Index;
use quilt_kube_api::store::{NETWORK_POLICIES, directory};
use quilt_raft::{Consistency, Limit, View};
use tokio::time::Instant;

pub(crate) use self::index::Network;
use self::index::{Answer, Changes};
use super::changes::{batches, watch_entry};
use super::peering::NO_KEY;
use crate::agent::AgentState;
use crate::request::call::{Agent, Call};
use crate::request::query::query_value;
use crate::response::refuse;
use crate::response::reply::Reply;

/// How long a waiting poll may take to get a view of the local state.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn get(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    query: &str,
    wait_secs: u64,
) -> Result<Reply, Problem> {
    let mut timeout = pin!(tokio::time::sleep_until(Instant::now() + Duration::from_secs(wait_secs)));
    call.build_index(&agents.network, cluster, node).await?;
    let supports_wireguard = query_value(query, "wireguard") == Some("supported");
    let authenticate = |view: &View| {
        let agent = call.agent(view, cluster, node)?;
        // An agent that ignores the setting would send plain text. Without the network, it starts no Pod.
        if agent.entry.cluster.wireguard && !supports_wireguard {
            return Err(refuse::with(Code::Conflict, NO_KEY));
        }
        Ok((view.clone(), agent))
    };

    // The read is linearizable, so that the answer is not older than what another replica has answered.
    let (view, agent) = call.read(authenticate).await?;
    let mut current = answer(agents, call, view, agent).await?;

    // Respond early if this replica stops or is cut off, so that the agent can use another one.
    let mut unavailable = call.api.unavailable();
    while wait_secs > 0 && current.document.is_none() {
        let changed = tokio::select! {
            changed = wait_for_change(agents, call.api, cluster, &mut current.changes) => changed,
            () = &mut timeout => false,
            () = &mut unavailable => false,
        };
        if !changed {
            break;
        }

        // This view of the local state may be stale, so authentication may fail on it although the token is valid. In
        // that case only end the wait: the agent's next poll is checked on a linearizable view.
        let view = call.replica().read(Consistency::Stale, VIEW_TIMEOUT).await?;
        let Ok((view, agent)) = authenticate(&view) else { break };
        current = answer(agents, call, view, agent).await?;
    }

    Ok(match current.document {
        Some(document) => Reply::text(document.into()).with_etag(current.tag),
        None => Reply::not_modified(current.tag),
    })
}

async fn answer(agents: &AgentState, call: &Call<'_>, view: View, agent: Agent) -> Result<Answer, Problem> {
    let cluster = agent.entry.cluster.id.clone();
    let headers = call.headers.clone();
    with_index(agents, call.api, view, cluster, move |network| network.answer(&agent, &headers)).await
}

/// Updates the index and reads it. Resolving policies can take long, and other users of the index wait meanwhile. So in
/// a cluster that has policies, this runs on a worker thread.
async fn with_index<T: Send + 'static>(
    agents: &AgentState,
    api: &Api,
    view: View,
    cluster: String,
    read: impl FnOnce(&mut Network) -> T + Send + 'static,
) -> Result<T, Problem> {
    let first =
        NETWORK_POLICIES.prefix(&cluster).map(|prefix| view.scan(&prefix, None, Limit { records: 1, bytes: 1 }));
    let has_policies = first.transpose()?.is_some_and(|page| !page.records.is_empty());

    let place = api.store.parsers.place(Some(&cluster), if has_policies { usize::MAX } else { 0 });
    let network = Arc::clone(&agents.network);
    let read = place.run(async move { network.update(&view, &cluster, read) }).await;
    Ok(read.ok_or_else(|| Problem::unavailable("this replica is stopping"))??)
}

/// Waits until the answer may have changed. Returns `false` if changes may have been missed.
///
/// Only one of the waiting polls watches the store and keeps the index up to date, and the index wakes the polls that a
/// change concerns. So a status update of a Pod or a Node is processed once, however many nodes wait.
async fn wait_for_change(agents: &AgentState, api: &Api, cluster: &str, changes: &mut Changes) -> bool {
    let Changes { of_cluster, of_node, follower } = changes;
    let follow = async {
        let _only_one = follower.lock().await;
        Box::pin(follow(agents, api, cluster)).await;
    };

    // When the index is rebuilt, it drops the senders of these channels. A closed channel counts as a change.
    tokio::select! {
        _ = of_cluster.changed() => true,
        _ = of_node.changed() => true,
        () = follow => false,
    }
}

/// Updates the index whenever one of the stored objects that it is built from changes. Returns when that fails.
async fn follow(agents: &AgentState, api: &Api, cluster: &str) -> Option<()> {
    let replica = &api.replica;
    let mut view = replica.read(Consistency::Stale, VIEW_TIMEOUT).await.ok()?;

    let watches = Network::prefixes(cluster).into_iter().map(|prefix| batches(replica.watch(prefix, view.revision())));
    let mut changes = select_all(watches.chain(watch_entry(replica, cluster, view.revision())));
    loop {
        let entry = directory::find(&view, cluster).ok()??;
        let note_settings = move |network: &mut Network| network.note_settings(&entry.cluster);
        with_index(agents, api, view, cluster.to_owned(), note_settings).await.ok()?;
        changes.next().await??;
        view = replica.read(Consistency::Stale, VIEW_TIMEOUT).await.ok()?;
    }
}
