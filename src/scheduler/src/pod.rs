//! [`Pod`]: a Pod as the scheduler sees it: its summary, and what decisions may assume to be different.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use quilt_proto::{Key, Record, Revision};
use quilt_values::labels::Labels;
use quilt_values::node_rules::{Term, Toleration};
use quilt_values::summary::{Phase, PodFacts, Summary, Text, share};
use quilt_values::well_known::{GPU, GPU_IDS, NO_IMAGE, REPLACES, SPREAD, WORKLOAD};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::requests::{RawContainer, RawResources, Requests};
use crate::resources::{Footprint, Resources};
use crate::rules::{Hashed, RawAffinity, RawConstraint, Reader, Rules};

#[derive(Clone, Debug)]
pub struct Pod {
    /// What is stored. Controllers and indexes hold the same.
    pub summary: Arc<Summary<PodFacts>>,
    pub template: Arc<Template>,
    /// `None` only for hypothetical Pods.
    pub key: Option<Key>,
    pub revision: Revision,
    /// Revision at which it was created.
    pub created: Revision,
    /// `metadata.uid`.
    pub uid: Arc<str>,
    /// `spec.nodeName`, empty while unbound.
    pub node: Text,
    /// `status.nominatedNodeName`: the node where Pods were evicted for it.
    pub nominated: Option<String>,
    /// All its containers have ended.
    pub ended: bool,
    /// It is being deleted.
    pub terminating: bool,
    /// Ids of devices that it requests, or has.
    pub gpu_ids: Vec<String>,
    /// Uid of the Pod it replaces.
    pub replaces: Option<String>,
    /// It replaces that Pod only to spread the Pods of their owner more evenly.
    pub spreads: bool,
    /// Index among its owner's Pods, once assigned.
    pub replica_index: Option<u32>,
    /// `spec.priority`. A running Pod of an earlier release may have a class without its value: it has the highest, so that
    /// it is not evicted for Pods that may be less important.
    pub priority: i64,
}

/// What most Pods of one owner have in common. It is read once for all of them.
#[derive(Debug)]
pub struct Template {
    pub owner: Option<Arc<Owner>>,
    pub labels: Arc<Labels>,
    pub requests: Arc<Resources>,
    pub footprint: Footprint,
    pub tolerations: Arc<[Toleration]>,
    /// Labels its node must have.
    pub node_selector: Arc<Labels>,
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
    /// Another scheduler binds it.
    pub foreign: bool,
    /// It has scheduling gates.
    pub gated: bool,
    /// Pods of lower priority may be evicted for it: `spec.preemptionPolicy` is not `Never`.
    pub preempts: bool,
    /// It is that of a Workload without an image.
    pub runs_on_host: bool,
    declared_priority: Option<i64>,
    has_class: bool,
}

impl Deref for Pod {
    type Target = Template;

    fn deref(&self) -> &Template {
        &self.template
    }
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

    /// Reads a stored Pod.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(key: &Key, record: &Record) -> Result<Self, serde_json::Error> {
        Self::read_with(key, record, |_| None)
    }

    /// `similar` finds a Pod that may have the same template, by the uid of the owner.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read_with<'a>(
        key: &Key,
        record: &Record,
        similar: impl FnOnce(Option<&str>) -> Option<&'a Self>,
    ) -> Result<Self, serde_json::Error> {
        let summary = PodFacts::read(key, Revision::new(record.mod_revision), &record.value)?;
        let meta = &summary.meta;
        let is_alike = |other: &Summary<PodFacts>| {
            (&other.spec, &other.meta.labels, &other.meta.owners) == (&summary.spec, &meta.labels, &meta.owners)
                && other.meta.namespace() == meta.namespace()
        };
        let template = match similar(meta.controller().map(|owner| owner.uid.as_str())) {
            Some(other) if is_alike(&other.summary) => Arc::clone(&other.template),
            other => {
                let mut template = Template::read(&summary)?;
                if let Some(other) = other {
                    template.share(other);
                }
                Arc::new(template)
            }
        };
        let unknown_priority = if template.has_class && !summary.node.is_empty() { i64::MAX } else { 0 };
        Ok(Self {
            key: Some(meta.key.clone()),
            revision: meta.revision,
            created: Revision::new(record.create_revision),
            uid: Arc::clone(&meta.uid.0),
            node: summary.node.clone(),
            nominated: summary.nominated.as_deref().map(str::to_owned),
            ended: summary.phase >= Phase::Succeeded,
            terminating: meta.deletion.is_some(),
            gpu_ids: meta.annotation(GPU_IDS).into_iter().flat_map(|ids| ids.split(',')).map(str::to_owned).collect(),
            replaces: meta.annotation(REPLACES).map(str::to_owned),
            spreads: meta.annotation(SPREAD).is_some(),
            replica_index: summary.replica_index,
            priority: template.declared_priority.unwrap_or(unknown_priority),
            template,
            summary,
        })
    }
}

impl Template {
    fn read(pod: &Summary<PodFacts>) -> Result<Self, serde_json::Error> {
        let spec: RawSpec = serde_json::from_str(&pod.scheduling)?;
        let affinity = pod.affinity.as_deref().map(serde_json::from_str::<RawAffinity>);
        let mut affinity = affinity.transpose()?.unwrap_or_default();
        let node_terms = affinity.required_node_terms().map(Arc::from);
        let node_selector = Arc::new(spec.node_selector.unwrap_or_default());
        let at = pod.meta.key.parts();
        let labels = &pod.meta.labels;
        let reader = Reader {
            namespace: at.namespace,
            labels,
            node_selector: &node_selector,
            node_terms: node_terms.as_ref(),
            tolerations: &pod.tolerations,
        };
        let constraints = spec.topology_spread_constraints.unwrap_or_default();
        let rules = reader.rules(affinity, constraints);
        let claims = || {
            let names = pod.claims.iter();
            names.map(|name| Key::new(at.cluster, "", "persistentvolumeclaims", at.namespace, name).ok())
        };
        let containers = spec.containers.unwrap_or_default();
        let init_containers = spec.init_containers.unwrap_or_default();
        let mut host_ports = Vec::new();
        let sidecars = init_containers.iter().filter(|container| container.is_sidecar());
        for port in containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten()) {
            if let Some(number) = port.host_port.filter(|number| *number > 0) {
                let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
                host_ports.push((protocol, port.host_ip.clone().unwrap_or_default(), number));
            }
        }
        let requests = Requests {
            containers: &containers,
            init_containers: &init_containers,
            pod: spec.resources.as_ref(),
            overhead: spec.overhead.as_ref(),
        };
        Ok(Self {
            owner: pod.meta.controller().map(|owner| {
                Arc::new(Owner { kind: owner.kind.clone(), name: owner.name.clone(), uid: owner.uid.as_str().into() })
            }),
            labels: Arc::clone(labels),
            requests: Arc::new(requests.total_with(spec.allocated.as_ref(), spec.is_infeasible)),
            footprint: requests.footprint(),
            tolerations: Arc::clone(&pod.tolerations),
            node_selector,
            node_terms,
            rules: Arc::new(Hashed::new(rules)),
            host_ports: host_ports.into(),
            claims: claims().flatten().collect(),
            ephemeral_claims: claims().take(pod.ephemeral_claims).flatten().count(),
            foreign: spec.scheduler_name.is_some_and(|name| !name.is_empty() && name != "default-scheduler"),
            gated: spec.scheduling_gates.is_some_and(|gates| !gates.is_empty()),
            preempts: spec.preemption_policy.is_none_or(|policy| policy != "Never"),
            runs_on_host: labels.contains_key(WORKLOAD)
                && containers.iter().any(|container| container.image.as_deref() == Some(NO_IMAGE)),
            declared_priority: spec.priority,
            has_class: spec.priority_class_name.is_some_and(|class| !class.is_empty()),
        })
    }

    /// Uses the memory of `other` for what is the same in both, as in the Pods of a `StatefulSet` or a `DaemonSet`.
    fn share(&mut self, other: &Self) {
        share(&mut self.owner, &other.owner);
        share(&mut self.requests, &other.requests);
        share(&mut self.node_selector, &other.node_selector);
        share(&mut self.node_terms, &other.node_terms);
        share(&mut self.rules, &other.rules);
        share(&mut self.claims, &other.claims);
    }
}

/// See [`quilt_values::summary::PodSpec::scheduling`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSpec {
    scheduler_name: Option<String>,
    node_selector: Option<Labels>,
    containers: Option<Vec<RawContainer>>,
    init_containers: Option<Vec<RawContainer>>,
    overhead: Option<BTreeMap<String, Value>>,
    resources: Option<RawResources>,
    topology_spread_constraints: Option<Vec<RawConstraint>>,
    scheduling_gates: Option<Vec<IgnoredAny>>,
    priority: Option<i64>,
    priority_class_name: Option<String>,
    preemption_policy: Option<String>,
    allocated: Option<BTreeMap<String, Value>>,
    #[serde(default)]
    is_infeasible: bool,
}
