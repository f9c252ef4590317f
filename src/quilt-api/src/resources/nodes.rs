//! `/api/clusters/{c}/nodes`: lists, deletes, drains and uncordons the nodes of a tenant's cluster.

use std::collections::BTreeMap;

use quilt_api_types::nodes::{Node, NodeDetails, Nodes};
use quilt_kube_api::access::Authorized;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::leader::{last_heartbeats, stored_heartbeat};
use quilt_kube_api::store::{NODES, StoredObject, contains};
use quilt_kube_api::write::admission::Part;
use quilt_kube_api::write::delete::DeleteOptions;
use quilt_proto::Record;
use quilt_raft::View;
use quilt_values::well_known;
use serde_json::Value;

use super::node_report;
use super::view::node as view_of;
use crate::request::call::Call;
use crate::request::objects::ObjectTarget;
use crate::response::refuse;
use crate::response::reply::Reply;

fn find(call: &Call<'_>, view: &View, cluster: &str, id: &str) -> Result<StoredObject, Problem> {
    call.api.store.by_uid.node(view, cluster, id)?.filter(is_live).ok_or_else(|| refuse::not_found("node"))
}

/// Whether the Quilt API shows a node. It hides a Node that is being deleted. Only a Node that is run by a kubelet can
/// be in that state.
fn is_live(node: &StoredObject) -> bool {
    !node.is_terminating()
}

/// A rendered node that still lacks the time of its last heartbeat.
struct RenderedNode {
    /// The name of the Node object.
    name: String,
    /// The last heartbeat that is stored in the Node object, in Unix seconds.
    heartbeat: Option<u64>,
    document: Node,
}

impl RenderedNode {
    fn new(cluster: &str, node: &StoredObject) -> Self {
        let document = view_of::render(cluster, node);
        Self { name: node.name().to_owned(), heartbeat: stored_heartbeat(node), document }
    }
}

/// Adds the times of the last heartbeats, which the leader keeps in memory. Without a leader, the stored times are
/// used.
async fn with_heartbeats(call: &Call<'_>, cluster: &str, nodes: Vec<RenderedNode>) -> Vec<Node> {
    let received = if call.stale {
        BTreeMap::new()
    } else {
        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        last_heartbeats(call.replica(), cluster, &names, call.remaining()).await.unwrap_or_default()
    };

    let shown = nodes.into_iter().map(|RenderedNode { name, heartbeat, document }| Node {
        last_heartbeat_at: heartbeat.max(received.get(&name).copied()),
        ..document
    });
    shown.collect()
}

pub(crate) async fn list(call: &Call<'_>, cluster: &str, query: &str) -> Result<Reply, Problem> {
    let query = call.parse_query(cluster, query).await?;
    let mut nodes = call
        .read(|view| {
            let (_, entry) = call.tenant_cluster(view, cluster)?;
            let mut nodes = Vec::new();
            let add = |node: StoredObject| {
                if is_live(&node) {
                    nodes.push((node.created_at(), node.uid().to_owned(), RenderedNode::new(cluster, &node)));
                }
            };

            match query.all("match").next() {
                Some(word) => list_matching(view, &entry.cluster.id, word)?.into_iter().for_each(add),
                None => NODES.each(view, &entry.cluster.id, add)?,
            }
            Ok(nodes)
        })
        .await?;

    nodes.sort_by(|one, two| (one.0, &one.1).cmp(&(two.0, &two.1)));
    let nodes = nodes.into_iter().map(|(_, _, shown)| shown).collect();
    Ok(Reply::ok(&Nodes { nodes: with_heartbeats(call, cluster, nodes).await }))
}

/// Returns the nodes whose id or name is `word`. It parses only the Nodes that have this text.
fn list_matching(view: &View, cluster: &str, word: &str) -> Result<Vec<StoredObject>, Problem> {
    let text = Value::from(word).to_string();
    let fields = ["uid", "name", well_known::NAME].map(|field| format!("\"{field}\":{text}"));
    let has_text = |record: &Record| fields.iter().any(|field| contains(&record.value, field.as_bytes()));

    let mut nodes = NODES.list(view, cluster, has_text)?;
    nodes.retain(|node| node.uid() == word || view_of::exact_name(node) == word);
    Ok(nodes)
}

pub(crate) async fn get(call: &Call<'_>, cluster: &str, id: &str) -> Result<Reply, Problem> {
    let (shown, allocation) = call
        .read(|view| {
            let (_, entry) = call.tenant_cluster(view, cluster)?;
            let node = find(call, view, &entry.cluster.id, id)?;
            Ok((RenderedNode::new(cluster, &node), view_of::allocation(&entry.cluster.id, &node)))
        })
        .await?;

    let node = with_heartbeats(call, cluster, vec![shown]).await.remove(0);
    Ok(Reply::ok(&NodeDetails { node, allocation }))
}

pub(crate) async fn delete(call: &Call<'_>, cluster: &str, id: &str) -> Result<Reply, Problem> {
    call.write(|view| {
        let (tenant, entry) = call.tenant_cluster(view, cluster)?;
        let node = find(call, view, &entry.cluster.id, id)?;
        removal(call, view, tenant.authorized(entry), &node)
    })
    .await?;
    Ok(Reply::success())
}

/// Returns the transaction that removes `node`. It also deletes the token of the node's agent, and frees the node's
/// name and subnet.
pub(crate) fn removal(
    call: &Call<'_>,
    view: &View,
    authorized: Authorized,
    node: &StoredObject,
) -> Result<WritePlan<()>, Problem> {
    ObjectTarget::new(call, authorized, NODES.kind(), "", node.name())
        .delete(view, &DeleteOptions::background(node.uid()))
}

pub(crate) async fn drain(call: &Call<'_>, cluster: &str, id: &str) -> Result<Reply, Problem> {
    let now = call.attempts.now().rfc3339();
    change(call, cluster, id, |node| node_report::drain(node, &now)).await
}

/// Ends a drain or a cordon. The node then shows the state that its agent reported last, because heartbeats keep the
/// Node's condition `Ready` up to date during a drain, and the state is derived from that condition.
pub(crate) async fn uncordon(call: &Call<'_>, cluster: &str, id: &str) -> Result<Reply, Problem> {
    change(call, cluster, id, node_report::uncordon).await
}

async fn change(
    call: &Call<'_>,
    cluster: &str,
    id: &str,
    change: impl Fn(&mut Value) + Sync,
) -> Result<Reply, Problem> {
    call.write(|view| {
        let (tenant, entry) = call.tenant_cluster(view, cluster)?;
        let node = find(call, view, &entry.cluster.id, id)?;

        let target = ObjectTarget::new(call, tenant.authorized(entry), NODES.kind(), "", node.name());
        let changed = |node: &mut Value| {
            change(node);
            Ok(())
        };
        call.record_reply(target.update(view, Part::Main, changed)?.map(drop), |()| Reply::success())
    })
    .await?;
    Ok(Reply::success())
}
