//! [`Pod`]: what the scheduler knows of one Pod, read from stored bytes without building a document.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_objects::node_rules::{Term, Toleration};
use quilt_objects::phase;
use quilt_objects::timestamp::Timestamp;
use quilt_objects::volumes::ephemeral_claim_name;
use quilt_objects::well_known::{GPU, GPU_IDS, NO_IMAGE, REPLACES, REPLICA_INDEX, SPREAD, WORKLOAD};
use quilt_proto::{Key, Record, Revision};
use serde::Deserialize;
use serde_json::Value;

use crate::requests::{RawContainer, RawResources, Requests};
use crate::resources::{Footprint, Resources};
use crate::rules::{Hashed, RawAffinity, RawConstraint, Reader, Rules};

#[derive(Clone, Debug, Default)]
pub struct Pod {
    /// `None` only for hypothetical Pods.
    pub key: Option<Key>,
    pub revision: Revision,
    /// Revision at which it was created.
    pub created: Revision,
    /// `metadata.uid`.
    pub uid: Arc<str>,
    pub owner: Option<Arc<Owner>>,
    pub labels: Arc<BTreeMap<String, String>>,
    /// `spec.nodeName`, empty while unbound.
    pub node: String,
    /// `status.nominatedNodeName`: the node where Pods were evicted for it.
    pub nominated: Option<String>,
    /// `status.startTime`
    pub started: Option<Timestamp>,
    /// All its containers have ended.
    pub ended: bool,
    /// It is being deleted.
    pub terminating: bool,
    pub requests: Arc<Resources>,
    pub footprint: Footprint,
    pub tolerations: Arc<[Toleration]>,
    /// Labels its node must have.
    pub node_selector: Arc<BTreeMap<String, String>>,
    /// Required node affinity: any of these terms must hold, if there are any.
    pub node_terms: Option<Arc<[Term]>>,
    /// What it asks of other Pods, and what it prefers.
    pub rules: Arc<Hashed<Rules>>,
    /// Host ports: protocol, address, port.
    pub host_ports: Box<[(String, String, i64)]>,
    /// The claims whose volumes it uses.
    pub claims: Arc<[Key]>,
    /// So many of these, from the first, are those of its `ephemeral` volumes.
    pub ephemeral_claims: usize,
    /// Ids of devices that it requests, or has.
    pub gpu_ids: Vec<String>,
    /// Uid of the Pod it replaces.
    pub replaces: Option<String>,
    /// It replaces that Pod only to spread the Pods of their owner more evenly.
    pub spreads: bool,
    /// Index among its owner's Pods, once assigned.
    pub replica_index: Option<u32>,
    /// Another scheduler binds it.
    pub foreign: bool,
    /// It has scheduling gates.
    pub gated: bool,
    /// `spec.priority`. A running Pod of an earlier release may have a class without its value: it has the highest, so that
    /// it is not evicted for Pods that may be less important.
    pub priority: i64,
    /// Pods of lower priority may be evicted for it: `spec.preemptionPolicy` is not `Never`.
    pub preempts: bool,
    /// It is that of a Workload without an image.
    pub runs_on_host: bool,
}

/// The managing controller of a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub kind: String,
    pub name: String,
    pub uid: Arc<str>,
}

impl Pod {
    /// Whether it is pending and this scheduler's to bind.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.node.is_empty() && !self.terminating && !self.ended && !self.gated && !self.foreign
    }

    /// The node where Pods were evicted for it, as long as it waits for a node.
    #[must_use]
    pub fn nomination(&self) -> Option<&str> {
        self.nominated.as_deref().filter(|_| self.is_waiting())
    }

    /// Empty for hypothetical Pods.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.key.as_ref().map_or("", |key| key.parts().namespace)
    }

    /// The uid of its owner, if Pods of such owners are spread without a constraint that says so.
    #[must_use]
    pub fn spread_owner(&self) -> Option<&str> {
        let spread =
            |owner: &&Arc<Owner>| ["ReplicaSet", "StatefulSet", "ReplicationController"].contains(&owner.kind.as_str());
        self.owner.as_ref().filter(spread).map(|owner| &*owner.uid)
    }

    /// The names of the nodes that its required affinity permits, if it names them, as for Pods of a `DaemonSet`.
    #[must_use]
    pub fn only_nodes(&self) -> Option<Vec<&str>> {
        self.node_terms.as_ref()?.iter().map(Term::only_node).collect()
    }

    /// The number of devices it requests.
    #[must_use]
    pub fn gpus(&self) -> usize {
        usize::try_from(self.requests.get(GPU).unwrap_or_default()).unwrap_or_default()
    }

    /// Uses the memory of another Pod for what is the same in both, as in most Pods of one owner.
    pub(crate) fn share(&mut self, other: &Self) {
        fn share<T: PartialEq + Clone>(own: &mut T, other: &T) {
            if own == other {
                own.clone_from(other);
            }
        }
        share(&mut self.owner, &other.owner);
        share(&mut self.labels, &other.labels);
        share(&mut self.requests, &other.requests);
        share(&mut self.tolerations, &other.tolerations);
        share(&mut self.node_selector, &other.node_selector);
        share(&mut self.node_terms, &other.node_terms);
        share(&mut self.rules, &other.rules);
        share(&mut self.claims, &other.claims);
    }

    /// Reads a stored Pod.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(key: &Key, record: &Record) -> Result<Self, serde_json::Error> {
        Self::read_with(key, record, true)
    }

    /// Reads a stored Pod, with or without what had no effect before [`Feature::SchedulingRules`].
    ///
    /// # Errors
    /// The record is corrupt.
    ///
    /// [`Feature::SchedulingRules`]: quilt_raft::Feature::SchedulingRules
    pub fn read_with(key: &Key, record: &Record, has_rules: bool) -> Result<Self, serde_json::Error> {
        let raw: Raw = serde_json::from_slice(&record.value)?;
        let spec = raw.spec.unwrap_or_default();
        let meta = raw.metadata.unwrap_or_default();
        let annotations = meta.annotations.unwrap_or_default();
        let owner = meta.owner_references.unwrap_or_default().into_iter().find(|owner| owner.controller == Some(true));
        let status = raw.status.unwrap_or_default();
        let phase = status.phase.unwrap_or_default();
        let mut affinity = spec.affinity.unwrap_or_default();
        let node_terms = affinity.required_node_terms().map(Arc::from);
        let (node_selector, tolerations) =
            (Arc::new(spec.node_selector.unwrap_or_default()), Arc::from(spec.tolerations.unwrap_or_default()));
        let labels = Arc::new(meta.labels.unwrap_or_default());
        let reader = Reader {
            namespace: key.parts().namespace,
            labels: &labels,
            node_selector: &node_selector,
            node_terms: node_terms.as_ref(),
            tolerations: &tolerations,
        };
        let constraints = spec.topology_spread_constraints.unwrap_or_default();
        let rules = if has_rules { reader.rules(affinity, constraints) } else { Rules::default() };
        let (at, volumes) = (key.parts(), spec.volumes.filter(|_| has_rules).unwrap_or_default());
        let claim = |name: &str| Key::new(at.cluster, "", "persistentvolumeclaims", at.namespace, name).ok();
        let ephemeral = volumes.iter().filter(|volume| volume.ephemeral.is_some());
        let ephemeral: Vec<Key> =
            ephemeral.filter_map(|volume| claim(&ephemeral_claim_name(at.name, &volume.name))).collect();
        let named = volumes.iter().filter_map(|volume| claim(&volume.persistent_volume_claim.as_ref()?.claim_name));
        let ephemeral_claims = ephemeral.len();
        let claims: Arc<[Key]> = ephemeral.into_iter().chain(named).collect();
        let gpu_ids = annotations.get(GPU_IDS).map(|ids| ids.split(',').map(str::to_owned).collect());
        let containers = spec.containers.unwrap_or_default();
        let init_containers = spec.init_containers.unwrap_or_default();
        let mut host_ports = Vec::new();
        for port in containers.iter().chain(&init_containers).flat_map(|container| container.ports.iter().flatten()) {
            if let Some(number) = port.host_port.filter(|number| *number > 0) {
                let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
                host_ports.push((protocol, port.host_ip.clone().unwrap_or_default(), number));
            }
        }
        let requests = Requests {
            containers: &containers,
            init_containers: &init_containers,
            pod: spec.resources.as_ref().filter(|_| has_rules),
            overhead: spec.overhead.as_ref(),
        };
        let is_bound = spec.node_name.as_deref().is_some_and(|node| !node.is_empty());
        let has_class = spec.priority_class_name.as_deref().is_some_and(|class| !class.is_empty());
        let runs_on_host = labels.contains_key(WORKLOAD)
            && containers.iter().any(|container| container.image.as_deref() == Some(NO_IMAGE));
        Ok(Self {
            runs_on_host,
            key: Some(key.clone()),
            revision: Revision::new(record.mod_revision),
            created: Revision::new(record.create_revision),
            uid: meta.uid.unwrap_or_default().into(),
            owner: owner.map(|owner| {
                Arc::new(Owner {
                    kind: owner.kind.unwrap_or_default(),
                    name: owner.name.unwrap_or_default(),
                    uid: owner.uid.unwrap_or_default().into(),
                })
            }),
            labels,
            node: spec.node_name.unwrap_or_default(),
            nominated: status.nominated_node_name.filter(|node| !node.is_empty()),
            started: status.start_time.as_deref().and_then(Timestamp::parse),
            ended: phase::terminal(&phase).is_some(),
            terminating: meta.deletion_timestamp.is_some(),
            requests: Arc::new(requests.total()),
            footprint: requests.footprint(),
            tolerations,
            node_selector,
            node_terms,
            rules: Arc::new(Hashed::new(rules)),
            claims,
            ephemeral_claims,
            host_ports: host_ports.into(),
            gpu_ids: gpu_ids.unwrap_or_default(),
            replaces: annotations.get(REPLACES).cloned(),
            spreads: annotations.contains_key(SPREAD),
            replica_index: annotations.get(REPLICA_INDEX).and_then(|index| index.parse().ok()),
            foreign: spec.scheduler_name.is_some_and(|name| !name.is_empty() && name != "default-scheduler"),
            gated: spec.scheduling_gates.is_some_and(|gates| !gates.is_empty()),
            priority: spec.priority.unwrap_or(if is_bound && has_class { i64::MAX } else { 0 }),
            preempts: spec.preemption_policy.is_none_or(|policy| policy != "Never"),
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
#[serde(rename_all = "camelCase")]
struct RawMeta {
    uid: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<RawOwner>>,
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
struct RawOwner {
    kind: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    controller: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSpec {
    node_name: Option<String>,
    scheduler_name: Option<String>,
    node_selector: Option<BTreeMap<String, String>>,
    tolerations: Option<Vec<Toleration>>,
    affinity: Option<RawAffinity>,
    containers: Option<Vec<RawContainer>>,
    init_containers: Option<Vec<RawContainer>>,
    overhead: Option<BTreeMap<String, Value>>,
    resources: Option<RawResources>,
    volumes: Option<Vec<RawVolume>>,
    topology_spread_constraints: Option<Vec<RawConstraint>>,
    scheduling_gates: Option<Vec<Value>>,
    priority: Option<i64>,
    priority_class_name: Option<String>,
    preemption_policy: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawVolume {
    #[serde(default)]
    name: String,
    persistent_volume_claim: Option<RawClaim>,
    ephemeral: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawClaim {
    #[serde(default)]
    claim_name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStatus {
    phase: Option<String>,
    start_time: Option<String>,
    nominated_node_name: Option<String>,
}
