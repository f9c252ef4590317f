//! [`PodsByNode`]: an index of Pods by node, so that the cost of a request about one node depends only on the Pods of
//! that node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::ReadError;
use serde::Deserialize;

use crate::store::index::Index;
use crate::store::{PODS, WORKLOADS, corrupt};

/// The Pods of one node, with their placement ids.
pub type OnNode = Vec<(Key, String)>;

#[derive(Debug, Default)]
pub struct PodsByNode {
    /// For each node, its Pods and their placement ids.
    nodes: HashMap<Arc<str>, BTreeMap<Key, String>>,
    places: HashMap<Key, Arc<str>>,
}

impl PodsByNode {
    pub fn on(&self, node: &str) -> OnNode {
        let pods = self.nodes.get(node).into_iter().flatten();
        pods.map(|(key, placement)| (key.clone(), placement.clone())).collect()
    }

    /// All nodes with Pods.
    #[cfg(test)]
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().map(|node| &**node)
    }
}

impl Index for PodsByNode {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        PODS.prefix(cluster)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let pod = record.map(|record| Pod::read(&key, record)).transpose()?;
        if let Some(node) = self.places.remove(&key)
            && let Some(pods) = self.nodes.get_mut(&node)
        {
            pods.remove(&key);
            if pods.is_empty() {
                self.nodes.remove(&node);
            }
        }
        let Some((node, placement)) = pod.and_then(Pod::place) else { return Ok(()) };
        let node = self.nodes.get_key_value(node.as_str()).map_or_else(|| node.into(), |(known, _)| Arc::clone(known));
        self.nodes.entry(Arc::clone(&node)).or_default().insert(key.clone(), placement);
        self.places.insert(key, node);
        Ok(())
    }
}

/// The fields of a Pod that the index needs.
#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
    spec: Option<Spec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    annotations: Option<Annotations>,
    owner_references: Option<Vec<Owner>>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "quilt.sh/placement-id")]
    placement: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Owner {
    api_version: String,
    kind: String,
    controller: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
}

impl Pod {
    fn read(key: &Key, record: &Record) -> Result<Self, ReadError> {
        #[cfg(test)]
        crate::store::parsed_objects::count();
        serde_json::from_slice(&record.value).map_err(|error| corrupt(key, &error))
    }

    /// The node and the placement id; `None` while the Pod is not bound.
    fn place(self) -> Option<(String, String)> {
        let node = self.spec?.node_name.filter(|node| !node.is_empty())?;
        let fills_a_slot = self.metadata.owner_references.into_iter().flatten().any(|owner| {
            owner.controller == Some(true) && owner.kind == WORKLOADS.kind && owner.api_version == WORKLOADS.api_version
        });
        let slot = self.metadata.annotations.and_then(|annotations| annotations.placement).filter(|_| fills_a_slot);
        Some((node, slot.unwrap_or(self.metadata.uid)))
    }
}
