//! `GET .../peers`: the other nodes of the cluster, with their addresses and subnets.
//!
//! Every agent asks for them every few seconds, so the answer that the list is unchanged must not cost more in a large
//! cluster. To that end, an index in memory has an entry for each node, and keeps the sum of their hashes up to date.
//! The entity tag is computed from that sum, without reading the other nodes.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;

use quilt_api_types::agents::Peer;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::index::Index;
use quilt_kube_api::store::{self, NODES, StoredObject};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::ReadError;
use ring::digest::{SHA256, digest};
use serde_json::json;

use super::AgentState;
use crate::request::call::Call;
use crate::resources::view::node as view_of;
use crate::response::reply::{Reply, is_known};

pub(crate) async fn list(agents: &AgentState, call: &Call<'_>, cluster: &str, node: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        let own = sort_key(&call.agent(view, cluster, node)?.node);
        let (_, reply) = agents.peers.read(view, cluster, |peers| {
            let tag = peers.tag_without(&own);
            if is_known(call.headers, &tag) {
                Reply::not_modified(tag)
            } else {
                Reply::text(peers.document_without(&own).into()).with_etag(tag)
            }
        })?;
        Ok(reply)
    })
    .await
}

/// The entries of all nodes that others can reach.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    entries: BTreeMap<SortKey, PeerEntry>,
    sort_keys: HashMap<Key, SortKey>,
    /// The sum of the hashes of all entries. It changes with each of them, at the same cost in a cluster of any size.
    hashes: u128,
}

/// The sort key of a node in the list: its creation time and its id.
type SortKey = (u64, String);

fn sort_key(node: &StoredObject) -> SortKey {
    (node.created_at(), node.uid().to_owned())
}

#[derive(Debug)]
struct PeerEntry {
    document: String,
    hash: u128,
}

impl Peers {
    fn tag_without(&self, own: &SortKey) -> String {
        let own = self.entries.get(own).map_or(0, |entry| entry.hash);
        format!("\"{:032x}\"", self.hashes.wrapping_sub(own))
    }

    fn document_without(&self, own: &SortKey) -> String {
        let others =
            self.entries.iter().filter(|(sort_key, _)| *sort_key != own).map(|(_, entry)| entry.document.as_str());
        format!(r#"{{"peers":[{}]}}"#, others.collect::<Vec<_>>().join(","))
    }
}

impl Index for Peers {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        NODES.prefix(cluster)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        if let Some(sort_key) = self.sort_keys.remove(&key)
            && let Some(entry) = self.entries.remove(&sort_key)
        {
            self.hashes = self.hashes.wrapping_sub(entry.hash);
        }

        let Some(record) = record else { return Ok(()) };
        let node = store::parse(&key, record)?;
        if node.is_terminating() {
            return Ok(());
        }
        let Some(address) = reachable(&node) else { return Ok(()) };

        let allocation = view_of::allocation(key.cluster(), &node);
        let document = json!(Peer { node_id: node.uid().into(), reachable_ip: address.into(), allocation }).to_string();
        let sort_key = sort_key(&node);
        let hash = digest(&SHA256, format!("{} {document}", sort_key.0).as_bytes());
        let hash = hash.as_ref().first_chunk().map_or(0, |first| u128::from_be_bytes(*first));

        self.hashes = self.hashes.wrapping_add(hash);
        self.entries.insert(sort_key.clone(), PeerEntry { document, hash });
        self.sort_keys.insert(key, sort_key);
        Ok(())
    }
}

/// Returns the address at which other nodes reach a node: its `InternalIP` if that is IPv4, or else its `ExternalIP` if
/// that is IPv4.
pub(super) fn reachable(node: &StoredObject) -> Option<&str> {
    ["InternalIP", "ExternalIP"]
        .into_iter()
        .filter_map(|kind| view_of::address(&node.value, kind))
        .find(|address| address.parse::<Ipv4Addr>().is_ok())
}
