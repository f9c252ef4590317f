//! [`Node`] has the fields of a Kubernetes Node that the scheduler needs, parsed once.

use std::sync::Arc;

use quilt_proto::{Key, Record, Revision};
use quilt_values::labels::Labels;
use quilt_values::node_rules::Toleration;
use quilt_values::summary::{NodeFacts, Ready, Summary};
use quilt_values::well_known::{AGENT, GPU, GPU_INVENTORY, POD_NETWORK};
use serde_json::Value;

use crate::resources::{PODS, Resources};

/// The number of Pods that a node with quiltd's agent takes if it does not report a number.
const AGENT_PODS: i64 = 110;

#[derive(Clone, Debug)]
pub struct Node {
    /// The fields of the stored Node that are parsed once for both the scheduler and the controllers.
    pub summary: Arc<Summary<NodeFacts>>,
    pub key: Key,
    pub revision: Revision,
    /// The revision at which the Node was created.
    pub created: Revision,
    pub name: String,
    pub labels: Arc<Labels>,
    pub taints: Vec<Taint>,
    /// `spec.unschedulable`.
    pub cordoned: bool,
    /// Whether the condition `Ready` is true.
    pub ready: bool,
    pub allocatable: Resources,
    /// Whether CPU, memory and ephemeral storage are unlimited if the node does not report them. That holds for nodes
    /// of quiltd's agent, which may report no resources. Other unreported resources are absent, except for
    /// `AGENT_PODS`.
    pub unreported_is_unlimited: bool,
    /// The ids of the node's GPUs.
    pub gpus: Vec<String>,
    /// Whether the node's agent runs containers, and so cannot run a program of the host without an image.
    pub needs_images: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Taint {
    pub key: String,
    pub value: Option<String>,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
}

impl Taint {
    /// Whether the taint keeps Pods away, rather than only making them prefer other nodes.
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
    /// The amount of `resource` that the node has for Pods; `None` when that is unlimited.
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

    /// Whether two versions of a node accept the same Pods, apart from what is in use on the node.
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
        let summary = NodeFacts::read(key, Revision::new(record.mod_revision), &record.value)?;
        let meta = &summary.meta;

        let devices: Vec<Value> =
            meta.annotation(GPU_INVENTORY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let gpus: Vec<String> =
            devices.iter().filter_map(|device| device.get("id")?.as_str().map(str::to_owned)).collect();

        let mut allocatable = match &summary.allocatable {
            Some(amounts) => Resources::read(&serde_json::from_str(amounts)?),
            None => Resources::default(),
        };
        if !gpus.is_empty() {
            allocatable.set(GPU, i64::try_from(gpus.len()).unwrap_or(i64::MAX));
        }

        let taints = summary.taints.iter().chain(&summary.soft_taints).map(|taint| Taint {
            key: taint.key.clone(),
            value: (!taint.value.is_empty()).then(|| taint.value.clone()),
            effect: taint.effect.clone(),
        });
        Ok(Self {
            key: meta.key.clone(),
            revision: meta.revision,
            created: Revision::new(record.create_revision),
            name: meta.name().to_owned(),
            unreported_is_unlimited: meta.labels.contains_key(AGENT),
            labels: Arc::clone(&meta.labels),
            taints: taints.collect(),
            cordoned: summary.cordoned,
            ready: summary.ready == Ready::Yes,
            allocatable,
            gpus,
            needs_images: meta.annotation(POD_NETWORK) == Some("true"),
            summary,
        })
    }
}
