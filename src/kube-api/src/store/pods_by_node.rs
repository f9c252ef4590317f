//! [`PodsByNode`]: an index of Pods by node, so that the cost of a request about one node depends only on the Pods of
//! that node.
//!
//! The index also has each Pod's *placement id*, the id under which the Quilt API shows the Pod. For a Pod of a
//! Workload (the Quilt API's kind for a set of identical Pods), it is the annotation `quilt.sh/placement-id`; for any
//! other Pod, it is the Pod's uid.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quilt_proto::{Key, KeyPrefix, Record, Revision};
use quilt_raft::ReadError;
use quilt_values::summary::{PodFacts, Summary, Text};
use quilt_values::well_known::PLACEMENT_ID;
use serde::Deserialize;

use crate::store::index::Index;
use crate::store::{PODS, WORKLOADS, corrupt};

/// The Pods of one node, with their placement ids.
pub type OnNode = Vec<(Key, String)>;

/// A version that changes whenever the Pods of a node change. A new or changed Pod raises `written`. If Pods are only
/// deleted, `count` falls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodsVersion {
    count: usize,
    written: Revision,
}

#[derive(Debug, Default)]
struct NodePods {
    placements: BTreeMap<Arc<Key>, Text>,
    /// A revision after which none of these Pods was written.
    written: Revision,
}

#[derive(Debug, Default)]
pub struct PodsByNode {
    nodes: HashMap<Arc<str>, NodePods>,
    /// The node of each bound Pod.
    places: HashMap<Arc<Key>, Arc<str>>,
}

impl PodsByNode {
    pub fn on(&self, node: &str) -> OnNode {
        let pods = self.nodes.get(node).into_iter().flat_map(|pods| &pods.placements);
        pods.map(|(key, placement)| (Key::clone(key), placement.to_string())).collect()
    }

    pub fn version_on(&self, node: &str) -> PodsVersion {
        let version = |pods: &NodePods| PodsVersion { count: pods.placements.len(), written: pods.written };
        self.nodes.get(node).map(version).unwrap_or_default()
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
        let place = record.map(|record| PodBinding::read(&key, record)).transpose()?;

        if let Some(node) = self.places.remove(&key)
            && let Some(pods) = self.nodes.get_mut(&node)
        {
            pods.placements.remove(&key);
            if pods.placements.is_empty() {
                self.nodes.remove(&node);
            }
        }

        let Some(PodBinding { key, node, placement }) = place.flatten() else { return Ok(()) };
        let node = self.nodes.get_key_value(node.as_str()).map_or(node.0, |(known, _)| Arc::clone(known));
        let pods = self.nodes.entry(Arc::clone(&node)).or_default();
        pods.placements.insert(Arc::clone(&key), placement);
        pods.written = pods.written.max(Revision::new(record.map_or(0, |record| record.mod_revision)));
        self.places.insert(key, node);
        Ok(())
    }
}

/// The node that a Pod is bound to, and the Pod's placement id.
struct PodBinding {
    key: Arc<Key>,
    node: Text,
    placement: Text,
}

impl PodBinding {
    /// Reads the binding from the Pod's *summary*, a cached extract of its fields, if controllers or the scheduler have
    /// made one. Otherwise parses only the needed fields, which is cheaper than making a summary.
    fn read(key: &Key, record: &Record) -> Result<Option<Self>, ReadError> {
        match PodFacts::find(key, Revision::new(record.mod_revision), &record.value) {
            Some(summary) => Ok(Self::from_summary(&summary)),
            None => Ok(Pod::read(key, record)?.place(key)),
        }
    }

    fn from_summary(pod: &Summary<PodFacts>) -> Option<Self> {
        if pod.node.is_empty() {
            return None;
        }

        let meta = &pod.meta;
        let belongs_to_workload = meta.controller().is_some_and(|owner| is_workload(&owner.api_version, &owner.kind));
        let slot = if belongs_to_workload { meta.shared_annotation(PLACEMENT_ID) } else { None };
        let placement = slot.unwrap_or(&meta.uid);

        Some(Self { key: Arc::clone(&meta.handle), node: pod.node.clone(), placement: placement.clone() })
    }
}

fn is_workload(api_version: &str, kind: &str) -> bool {
    kind == WORKLOADS.kind && api_version == WORKLOADS.api_version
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

    /// Returns the binding of the Pod, or `None` while the Pod is not bound.
    fn place(self, key: &Key) -> Option<PodBinding> {
        let node = self.spec?.node_name.filter(|node| !node.is_empty())?;

        let belongs_to_workload = self
            .metadata
            .owner_references
            .into_iter()
            .flatten()
            .any(|owner| owner.controller == Some(true) && is_workload(&owner.api_version, &owner.kind));
        let slot = if belongs_to_workload {
            self.metadata.annotations.and_then(|annotations| annotations.placement)
        } else {
            None
        };

        Some(PodBinding {
            key: Arc::new(key.clone()),
            node: node.into(),
            placement: slot.unwrap_or(self.metadata.uid).into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::store::parsed_objects;

    /// If a node has the same `PodsVersion` at two times, it has the same Pods. Tries every sequence of four writes and
    /// deletions of two Pods on two nodes, also with an index that is built later.
    #[test]
    fn equal_versions_mean_equal_pods() {
        let put = |index: &mut PodsByNode, name: &str, pod: Option<(&str, u64)>| {
            let record = pod.map(|(node, mod_revision)| {
                let value = json!({"metadata": {"uid": "u"}, "spec": {"nodeName": node}}).to_string().into();
                Record { mod_revision, value, ..Record::default() }
            });
            index.put(PODS.key("c", "default", name).expect("a key"), record.as_ref()).expect("read");
        };

        for sequence in 0..6_usize.pow(4) {
            let mut index = PodsByNode::default();
            let mut pods = BTreeMap::new();
            let mut seen = Vec::new();
            for step in 0..4 {
                let choice = sequence / 6_usize.pow(step) % 6;
                let name = ["a", "b"][choice % 2];
                let node = [Some("n"), Some("other"), None][choice / 2];
                let pod = node.map(|node| (node, u64::from(step) + 1));
                put(&mut index, name, pod);
                pods.insert(name, pod);
                pods.retain(|_, pod| pod.is_some_and(|(node, _)| node == "n"));

                let mut rebuilt = PodsByNode::default();
                for (name, pod) in &pods {
                    put(&mut rebuilt, name, *pod);
                }
                for version in [index.version_on("n"), rebuilt.version_on("n")] {
                    assert!(seen.iter().all(|(other, were)| *other != version || *were == pods), "{sequence}");
                    seen.push((version, pods.clone()));
                }
            }
        }
    }

    #[test]
    fn a_pod_whose_summary_is_held_is_not_parsed() {
        let key = PODS.key("held", "default", "p").expect("a key");
        for (kind, node, placement) in
            [("Workload", "n", Some("slot")), ("Other", "n", Some("u")), ("Workload", "", None)]
        {
            let owner = json!({"apiVersion": "quilt.sh/v1", "kind": kind, "controller": true});
            let metadata = json!({"uid": "u", "annotations": {PLACEMENT_ID: "slot"}, "ownerReferences": [owner]});
            let value = json!({"metadata": metadata, "spec": {"nodeName": node}}).to_string().into();
            let record = Record { mod_revision: 3, value, ..Record::default() };

            let indexed = || {
                let mut index = PodsByNode::default();
                parsed_objects::take();
                index.put(key.clone(), Some(&record)).expect("read");
                (index.on(node).pop().map(|(_, placement)| placement), parsed_objects::take())
            };

            let placement = placement.map(str::to_owned);
            let held = PodFacts::read(&key, Revision::new(3), &record.value).expect("a pod");
            assert_eq!(indexed(), (placement.clone(), 0));
            drop(held);
            assert_eq!(indexed(), (placement, 1));
        }
    }
}
