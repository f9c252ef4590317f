//! Builds the transaction that binds Pods to their nodes. Its preconditions (*compares*) are the versions of the
//! objects that the decisions were made on.
//!
//! The *snapshot* is the scheduler's in-memory copy of the cluster's objects.
//!
//! A Pod of a Quilt Workload may replace another Pod. The same transaction then deletes the replaced Pod, and names the
//! new Pod in the Workload's *slot*, which is the entry of its status for one replica.

use std::collections::{BTreeMap, HashSet};

use quilt_proto::{Compare, Key, Op, Put, Record, Revision, Txn};
use quilt_values::node_rules::copy_topology_labels;
use quilt_values::partial::PartialObject;
use quilt_values::stored::{StoredObject, mark_deleted};
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{GPU_IDS, PLACEMENT_ID, PREFIX, REPLACES, REPLICA_INDEX};
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::pod::Pod;
use crate::snapshot::Snapshot;

pub(crate) const UNSCHEDULABLE: &str = "Unschedulable";
pub(crate) const GENERATION: [&str; 2] = ["metadata", "generation"];
pub(crate) const NOMINATED: [&str; 2] = ["status", "nominatedNodeName"];
/// The fields of a Pod that its binding changes.
const BOUND_FIELDS: [[&str; 2]; 5] = [
    ["metadata", "annotations"],
    ["metadata", "labels"],
    ["spec", "nodeName"],
    ["status", "conditions"],
    ["status", "nominatedNodeName"],
];

/// The decision to bind one Pod to a node.
#[derive(Clone, Debug)]
pub struct Binding {
    /// The Pod, as in the snapshot.
    pub pod: Pod,
    pub node: String,
    /// The ids of the GPUs that the Pod gets.
    pub gpus: Vec<String>,
    /// The replica index that the Pod gets among its owner's Pods, if it has no index yet.
    pub index: Option<u32>,
    /// The metadata that admission has given the Kubernetes Binding object, or null. The Pod gets the labels and
    /// annotations in it, except those with Quilt's own `PREFIX`.
    pub metadata: Value,
}

impl Binding {
    /// Returns the Pod as the snapshot will have it once it is bound.
    pub(crate) fn to_bound_pod(&self) -> Pod {
        Pod {
            node: self.node.as_str().into(),
            gpu_ids: self.gpus.clone(),
            replica_index: self.index.or(self.pod.replica_index),
            ..self.pod.clone()
        }
    }
}

/// The object that a compare of the transaction checks. If the compare fails, this shows which bindings are affected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareSubject {
    Pod(Key),
    /// A node or Workload, which several bindings may share.
    Shared(Key),
}

/// Collects bindings for one transaction.
#[derive(Debug, Default)]
pub struct Batch {
    /// The subject of each element of `compares`.
    subjects: Vec<CompareSubject>,
    /// The keys that have a compare.
    known: HashSet<Key>,
    compares: Vec<Compare>,
    ops: Vec<Op>,
    /// Objects that several changes may modify. Each is written once, when the batch is finished.
    shared: BTreeMap<Key, StoredObject>,
    bytes: usize,
}

/// Reads whole objects from the replica's state at the revision of the snapshot.
pub type ReadRecord<'a> = &'a dyn Fn(&Key) -> Option<Record>;

impl Batch {
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.shared.is_empty()
    }

    /// Adds a binding. Returns `false`, and adds nothing, when the Pod has changed since the decision.
    pub fn add(&mut self, binding: &Binding, snapshot: &Snapshot, read: ReadRecord<'_>, now: Timestamp) -> bool {
        let key = &binding.pod.key;
        let Some(record) = read_at(read, key, binding.pod.revision) else { return false };
        let Ok(mut pod) = PartialObject::parse(key, &record, &BOUND_FIELDS) else { return false };
        let Some(node) = snapshot.node(&binding.node) else { return false };

        field::set(&mut pod.value, &["spec", "nodeName"], binding.node.as_str());
        for part in ["labels", "annotations"] {
            let entries = field::map(&binding.metadata, &[part]).into_iter().flatten();
            for (name, value) in entries.filter(|(name, value)| value.is_string() && !name.starts_with(PREFIX)) {
                field::set(&mut pod.value, &["metadata", part, name], value.clone());
            }
        }

        copy_topology_labels(&mut pod.value, |label| node.labels.get(label).map(String::as_str));
        mark_scheduled(&mut pod.value, now);
        field::remove(&mut pod.value, &["status", "nominatedNodeName"]);

        let annotations = ["metadata", "annotations"];
        if let Some(index) = binding.index {
            field::set(&mut pod.value, &["metadata", "annotations", REPLICA_INDEX], index.to_string());
        }
        if !binding.gpus.is_empty() {
            field::set(&mut pod.value, &["metadata", "annotations", GPU_IDS], binding.gpus.join(","));
        }
        field::remove(&mut pod.value, &["metadata", "annotations", REPLACES]);
        if field::map(&pod.value, &annotations).is_some_and(serde_json::Map::is_empty) {
            field::remove(&mut pod.value, &annotations);
        }

        let placement = field::text(&pod.value, &["metadata", "annotations", PLACEMENT_ID]).map(str::to_owned);
        self.compare(CompareSubject::Pod(key.clone()), key, binding.pod.revision);
        self.compare(CompareSubject::Shared(node.key.clone()), &node.key, node.revision);
        self.push(pod.put());

        if let Some(uid) = &binding.pod.replaces {
            self.replace_pod(binding, uid, placement.as_deref(), snapshot, read, now);
        }
        true
    }

    /// Deletes the Pod with the uid `replaced`, and names the new Pod in its Workload's slot. `placement` is the id of
    /// that slot, which the new Pod has in an annotation.
    fn replace_pod(
        &mut self,
        binding: &Binding,
        replaced: &str,
        placement: Option<&str>,
        snapshot: &Snapshot,
        read: ReadRecord<'_>,
        now: Timestamp,
    ) {
        if let Some(old) = snapshot.pod_by_uid(replaced).filter(|old| !old.terminating)
            && let Some(mut pod) = load(read, &old.key, old.revision)
        {
            let key = &old.key;
            self.compare(CompareSubject::Pod(key.clone()), key, old.revision);
            let node_exists = snapshot.node(&old.node).is_some();
            let is_held = !field::items(&pod.value, &["metadata", "finalizers"]).is_empty();
            if (old.node.is_empty() || old.ended || !node_exists) && !is_held {
                self.ops.push(Op::delete(key));
            } else {
                end_gracefully(&mut pod.value, now);
                self.put(&pod);
            }
        }

        let Some(owner) = &binding.pod.owner else { return };
        let Some(placement) = placement else { return };
        if owner.kind != "Workload" {
            return;
        }
        let parts = binding.pod.key.parts();
        let Ok(key) = Key::new(parts.cluster, "quilt.sh", "workloads", parts.namespace, &owner.name) else { return };
        let Some(workload) = self.shared(&key, read) else { return };

        let mut slots = field::items_mut(&mut workload.value, &["status", "slots"]).iter_mut();
        if let Some(slot) = slots.find(|slot| slot["placementId"] == placement) {
            slot["podName"] = json!(parts.name);
        }
    }

    /// Loads an object that other changes of the batch may modify too. It is written when the batch is finished.
    pub(crate) fn shared(&mut self, key: &Key, read: ReadRecord<'_>) -> Option<&mut StoredObject> {
        if !self.shared.contains_key(key) {
            let record = read(key)?;
            let object = StoredObject::parse(key.clone(), &record).ok()?;
            self.bytes += record.value.len();
            self.compare(CompareSubject::Shared(key.clone()), key, object.revision);
            self.shared.insert(key.clone(), object);
        }
        self.shared.get_mut(key)
    }

    /// Whether the batch has a compare on `key`.
    pub(crate) fn relies_on(&self, key: &Key) -> bool {
        self.known.contains(key)
    }

    /// Requires that `key` is at revision `at`, unless the batch has a compare on that key already.
    pub(crate) fn compare(&mut self, subject: CompareSubject, key: &Key, at: Revision) {
        if self.known.insert(key.clone()) {
            self.subjects.push(subject);
            self.compares.push(Compare::at(key, at));
        }
    }

    /// Requires that the Pod at `key` is as `put` creates it. This replaces the compare on its revision, which is not
    /// known yet.
    pub(crate) fn compare_new_pod(&mut self, key: &Key, put: &Put) {
        self.known.insert(key.clone());
        self.subjects.push(CompareSubject::Pod(key.clone()));
        self.compares.push(Compare::written_by(put));
    }

    pub(crate) fn put(&mut self, object: &StoredObject) {
        self.push(object.put_built_in());
    }

    fn push(&mut self, put: Put) {
        self.bytes += put.key.len() + put.value.len();
        self.ops.push(put.into());
    }

    /// Returns the transaction, and the subject of each of its compares.
    #[must_use]
    pub fn finish(mut self) -> (Txn, Vec<CompareSubject>) {
        for object in std::mem::take(&mut self.shared).into_values() {
            self.put(&object);
        }
        (Txn::new(self.compares, self.ops), self.subjects)
    }
}

/// The object at `key`, if it is still at `revision`.
pub(crate) fn load(read: ReadRecord<'_>, key: &Key, revision: Revision) -> Option<StoredObject> {
    StoredObject::parse(key.clone(), &read_at(read, key, revision)?).ok()
}

pub(crate) fn read_at(read: ReadRecord<'_>, key: &Key, revision: Revision) -> Option<Record> {
    read(key).filter(|record| record.mod_revision == revision.get())
}

/// Marks a Pod as being deleted, with its grace period.
pub(crate) fn end_gracefully(pod: &mut Value, now: Timestamp) {
    let grace = field::int(pod, &["spec", "terminationGracePeriodSeconds"]).unwrap_or(30);
    mark_deleted(pod, now, u64::try_from(grace).unwrap_or_default());
}

/// Sets the condition `PodScheduled` of a bound Pod.
fn mark_scheduled(pod: &mut Value, now: Timestamp) {
    let condition =
        json!({ "type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now });
    condition::set(pod, condition);
    set_observed_generation(pod, "PodScheduled", None);
}

/// Sets the condition `PodScheduled` of a Pod that fits no node. Returns whether the condition has changed.
pub fn unschedulable(pod: &mut Value, message: &str, now: Timestamp) -> bool {
    mark_pending(pod, UNSCHEDULABLE, message, now)
}

/// Sets the condition `PodScheduled` of a Pod that stays pending. Returns whether the condition has changed.
pub(crate) fn mark_pending(pod: &mut Value, reason: &str, message: &str, now: Timestamp) -> bool {
    let condition = json!({
        "type": "PodScheduled", "status": "False", "reason": reason, "message": message,
        "lastProbeTime": null, "lastTransitionTime": now,
    });
    let is_changed = condition::set(pod, condition);
    if is_changed {
        set_observed_generation(pod, "PodScheduled", field::int(pod, &GENERATION));
    }
    is_changed
}

/// Sets or removes `observedGeneration` in the Pod's condition of type `kind`.
pub(crate) fn set_observed_generation(pod: &mut Value, kind: &str, generation: Option<i64>) {
    if let Some(known) = condition::get_mut(pod, kind) {
        field::set_or_remove(known, &["observedGeneration"], generation.map(Value::from));
    }
}
