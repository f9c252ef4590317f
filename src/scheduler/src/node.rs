//! [`Node`]: what the scheduler knows of one Node.

use std::collections::BTreeMap;

use quilt_objects::node_rules::Toleration;
use quilt_objects::well_known::{AGENT, GPU, GPU_INVENTORY, POD_NETWORK};
use quilt_proto::{Key, Record, Revision};
use serde::Deserialize;
use serde_json::Value;

use crate::resources::{PODS, Resources};

/// Pods that an agent's node takes when it does not report a number.
const AGENT_PODS: i64 = 110;

#[derive(Clone, Debug, Default)]
pub struct Node {
    /// `None` only for hypothetical Nodes.
    pub key: Option<Key>,
    pub revision: Revision,
    /// Revision at which it was created.
    pub created: Revision,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// `spec.unschedulable`.
    pub cordoned: bool,
    /// Condition Ready is True.
    pub ready: bool,
    pub allocatable: Resources,
    /// Resources that it does not report are unlimited, not absent: its agent may not report any.
    pub unreported_is_unlimited: bool,
    /// Ids of its devices.
    pub gpus: Vec<String>,
    /// Its agent runs containers, not processes of the host.
    pub needs_images: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct Taint {
    pub key: String,
    #[serde(default)]
    pub value: Option<String>,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    #[serde(default)]
    pub effect: String,
}

impl Taint {
    /// Whether it keeps Pods away, rather than only preferring others.
    #[must_use]
    pub fn is_hard(&self) -> bool {
        self.effect == "NoSchedule" || self.effect == "NoExecute"
    }

    #[must_use]
    pub fn is_tolerated(&self, tolerations: &[Toleration]) -> bool {
        let value = self.value.as_deref().unwrap_or_default();
        tolerations.iter().any(|toleration| toleration.tolerates(&self.key, value, &self.effect))
    }
}

impl Node {
    /// The amount of `resource` that it has for Pods; `None` when that is unlimited.
    #[inline]
    #[must_use]
    pub fn has(&self, resource: &str) -> Option<i64> {
        match self.allocatable.get(resource) {
            Some(amount) => Some(amount),
            None if resource == PODS && self.unreported_is_unlimited => Some(AGENT_PODS),
            None if self.unreported_is_unlimited && ["cpu", "memory", "ephemeral-storage"].contains(&resource) => None,
            None => Some(0),
        }
    }

    /// The first taint that keeps Pods with these tolerations away.
    #[must_use]
    pub fn untolerated_taint(&self, tolerations: &[Toleration]) -> Option<&Taint> {
        self.taints.iter().find(|taint| taint.is_hard() && !taint.is_tolerated(tolerations))
    }

    /// Whether the same Pods fit on both, as far as it depends on the nodes.
    #[must_use]
    pub fn offers_the_same(&self, other: &Self) -> bool {
        let conditions = |node: &Self| (node.ready, node.cordoned, node.unreported_is_unlimited, node.needs_images);
        conditions(self) == conditions(other)
            && self.allocatable == other.allocatable
            && self.taints == other.taints
            && self.labels == other.labels
            && self.gpus == other.gpus
    }

    /// Reads a stored Node.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(key: &Key, record: &Record) -> Result<Self, serde_json::Error> {
        let raw: Raw = serde_json::from_slice(&record.value)?;
        let meta = raw.metadata.unwrap_or_default();
        let spec = raw.spec.unwrap_or_default();
        let status = raw.status.unwrap_or_default();
        let labels = meta.labels.unwrap_or_default();
        let mut annotations = meta.annotations.unwrap_or_default();
        let inventory = annotations.remove(GPU_INVENTORY).unwrap_or_default();
        let devices: Vec<Value> = serde_json::from_str(&inventory).unwrap_or_default();
        let gpus: Vec<String> =
            devices.iter().filter_map(|device| device.get("id")?.as_str().map(str::to_owned)).collect();
        let mut allocatable =
            status.allocatable.or(status.capacity).map(|map| Resources::read(&map)).unwrap_or_default();
        if !gpus.is_empty() {
            allocatable.set(GPU, i64::try_from(gpus.len()).unwrap_or(i64::MAX));
        }
        let conditions = status.conditions.unwrap_or_default();
        Ok(Self {
            key: Some(key.clone()),
            revision: Revision::new(record.mod_revision),
            created: Revision::new(record.create_revision),
            name: key.parts().name.to_owned(),
            unreported_is_unlimited: labels.contains_key(AGENT),
            labels,
            taints: spec.taints.unwrap_or_default(),
            cordoned: spec.unschedulable.unwrap_or_default(),
            ready: conditions.iter().any(|condition| condition.kind == "Ready" && condition.status == "True"),
            allocatable,
            gpus,
            needs_images: annotations.get(POD_NETWORK).is_some_and(|value| value == "true"),
        })
    }
}

#[derive(Deserialize)]
struct Raw {
    metadata: Option<RawMeta>,
    spec: Option<RawSpec>,
    status: Option<RawStatus>,
}

#[derive(Default, Deserialize)]
struct RawMeta {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
struct RawSpec {
    taints: Option<Vec<Taint>>,
    unschedulable: Option<bool>,
}

#[derive(Default, Deserialize)]
struct RawStatus {
    allocatable: Option<BTreeMap<String, Value>>,
    capacity: Option<BTreeMap<String, Value>>,
    conditions: Option<Vec<RawCondition>>,
}

#[derive(Deserialize)]
struct RawCondition {
    #[serde(rename = "type", default)]
    kind: String,
    #[serde(default)]
    status: String,
}
