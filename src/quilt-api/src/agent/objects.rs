//! `GET .../revisions` and `GET .../objects`: an agent polls for the revisions of the objects that it needs, and then
//! reads the objects that it lacks. So it gets each version of an object once, however many Pods refer to it, and from
//! any replica.
//!
//! A node's *listing* has the ids and revisions of its Pods, and of the objects that they refer to.

use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::agents::{OBJECTS_MAX, OWN_NODE};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::SECRETS;
use quilt_objects::kinds::registry::registry;
use quilt_proto::Key;
use quilt_raft::{Consistency, View};
use quilt_values::canonical::Prefix;
use serde_json::json;
use tokio::time::Instant;

use super::AgentState;
use super::changes::{SETTLE, wait_for_change};
use super::listing::{Listing, listing_id};
use super::materials::open_secret;
use crate::request::call::Call;
use crate::request::query::query_value;
use crate::request::removed_node::identify_control_plane;
use crate::response::refuse::{self, clip};
use crate::response::reply::{Document, Reply, is_known};

/// No further object is added to a response once it has this many bytes.
const RESPONSE_BYTES: usize = 4 << 20;

/// Authenticates the agent. Returns the key of its Node, a linearizable view, and the node's listing in that view.
async fn read_listing(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
) -> Result<(Key, View, Arc<Listing>), Problem> {
    call.build_index(&agents.bound, cluster, node).await?;
    let (view, key) = call.read(|view| Ok((view.clone(), call.agent(view, cluster, node)?.node.key))).await?;
    let (view, listing) = agents.listings.read(call, &agents.bound, &view, &key).await?;
    Ok((key, view, listing))
}

/// Handles `GET .../revisions`. If the agent has the current listing, waits up to `wait_secs` for it to change.
pub(crate) async fn list_revisions(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    wait_secs: u64,
) -> Result<Reply, Problem> {
    let until = Instant::now() + Duration::from_secs(wait_secs);
    // The view, a snapshot of the store, is dropped here, because a request must not keep a snapshot while it waits.
    let (key, mut from, mut listing) = Box::pin(read_listing(agents, call, cluster, node))
        .await
        .map(|(key, view, listing)| (key, view.revision(), listing))?;

    // If this replica knows the listing that the agent has, the response contains only the changes since that listing.
    let candidates = [Some(Arc::clone(&listing)), agents.listings.sent.get(&key)];
    let known = candidates.into_iter().flatten().find(|listing| is_known(call.headers, &listing.tag));

    // Respond early if this replica stops or is cut off, so that the agent can use another one.
    let mut unavailable = call.api.unavailable();
    while wait_secs > 0 && is_known(call.headers, &listing.tag) {
        let changed = tokio::select! {
            changed = wait_for_change(call.replica(), &key, &listing.dependencies, from) => changed,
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
        let Ok(_) = call.agent(&view, cluster, node) else { break };
        let Ok((view, now)) = Box::pin(agents.listings.read(call, &agents.bound, &view, &key)).await else { break };
        from = view.revision();
        listing = now;
    }

    agents.listings.sent.insert(key, Arc::clone(&listing));
    let tag = listing.tag.clone();
    if is_known(call.headers, &tag) {
        return Ok(Reply::not_modified(tag).with_control_plane(identify_control_plane(call.api)));
    }

    let document = serde_json::to_vec(&listing.document(known.as_deref())).map_err(refuse::internal)?;
    Ok(Reply::text(document.into()).with_etag(tag).with_control_plane(identify_control_plane(call.api)))
}

/// Returns the objects whose ids are in the query.
pub(crate) async fn get(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    query: &str,
) -> Result<Reply, Problem> {
    let (own, view, listing) = read_listing(agents, call, cluster, node).await?;
    let asked = query_value(query, "ids").unwrap_or_default();
    let decoded = asked.replace("%2F", "/").replace("%2C", ",");
    let ids: Vec<&str> = decoded.split(',').collect();
    if asked.is_empty() || ids.len() > OBJECTS_MAX {
        let expected = format!("1 to {OBJECTS_MAX} ids, separated by commas");
        return Err(refuse::invalid("ids", format!("ids must have {expected}"), &[&expected], clip(asked)));
    }
    let max_bytes = read_max_bytes(query)?;

    let mut document = Document::default();
    let mut bytes = 0;
    document.write(r#"{"objects":["#);
    for (index, id) in ids.into_iter().enumerate() {
        // A node may read only its own Node, its Pods, and the objects that they refer to.
        let key = listing.objects.keys().find(|key| id.ends_with(key.parts().name) && listing_id(key) == id);
        let key = if id == OWN_NODE { Some(&own) } else { key };
        let found = key.map(|key| view.get(key)).transpose()?.flatten().zip(key);
        bytes += found.as_ref().map_or(0, |(record, _)| record.count_bytes());
        if index > 0 && bytes > max_bytes {
            break;
        }

        let separator = if index == 0 { "" } else { "," };
        let revision = found.as_ref().map_or(0, |(it, _)| it.mod_revision);
        document.write(format!(r#"{separator}{{"id":{},"revision":{revision},"object":"#, json!(id)));
        match &found {
            None => document.write("null"),
            Some((record, key)) if key.parts().resource == SECRETS.resource => {
                document.share(&open_secret(&call.api.options.root_key, key, record)?.to_string().into());
            }
            Some((record, key)) => {
                // Stored objects have no `apiVersion` and `kind`. The prefix is an opening brace followed by both
                // fields, and replaces the opening brace of the stored JSON.
                document.write(object_prefix(key)?.bytes());
                document.share(&record.value.slice(record.value.len().min(1)..));
            }
        }
        document.write("}");
        if bytes >= RESPONSE_BYTES {
            break;
        }
    }

    document.write("]}");
    Ok(Reply::parts(document.finish()))
}

fn read_max_bytes(query: &str) -> Result<usize, Problem> {
    let Some(text) = query_value(query, "max_bytes") else { return Ok(usize::MAX) };
    let expected = "a number of bytes";
    text.parse()
        .map_err(|_| refuse::invalid("max_bytes", format!("max_bytes must be {expected}"), &[expected], clip(text)))
}

/// Returns the prefix that adds `apiVersion` and `kind` to the stored JSON of the object at `key`.
fn object_prefix(key: &Key) -> Result<Prefix, Problem> {
    let parts = key.parts();
    let kind =
        registry().stored(parts.group, parts.resource).ok_or_else(|| refuse::internal("an unknown kind is listed"))?;
    Ok(Prefix::new(&kind.api_version(), &kind.kind))
}
