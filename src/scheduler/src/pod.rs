//! [`Pod`] has the fields of a Kubernetes Pod that the scheduler needs, parsed once. The scheduler may change some of
//! them in its own copy, to assume that a decision has been written.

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
use crate::rules::{Hashed, RawAffinity, RawConstraint, Rules, RulesReader};

#[derive(Clone, Debug)]
pub struct Pod {
    /// The fields of the stored Pod that are parsed once for the scheduler, the controllers and the API's indexes.
    pub summary: Arc<Summary<PodFacts>>,
    pub template: Arc<Template>,
    pub key: Key,
    pub revision: Revision,
    /// The revision at which the Pod was created.
    pub created: Revision,
    /// `metadata.uid`.
    pub uid: Arc<str>,
    /// `spec.nodeName`, empty while unbound.
    pub node: Text,
    /// `status.nominatedNodeName`: the node from which other Pods were evicted for this Pod.
    pub nominated: Option<String>,
    /// Whether all containers of the Pod have ended.
    pub ended: bool,
    /// Whether the Pod is being deleted.
    pub terminating: bool,
    /// The ids of the GPUs that the Pod requests, or has.
    pub gpu_ids: Vec<String>,
    /// The uid of the Pod that this Pod replaces.
    pub replaces: Option<String>,
    /// Whether this Pod replaces another only to spread the owner's Pods more evenly.
    pub spreads: bool,
    /// The Pod's index among its owner's Pods, once assigned.
    pub replica_index: Option<u32>,
    /// `spec.priority`. A running Pod that an earlier release of quiltd created may name a priority class but have no
    /// value. It gets the highest priority, so that it is not evicted for Pods that may be less important.
    pub priority: i64,
}

/// The fields that most Pods of one owner have in common. They are parsed once, and shared by these Pods.
#[derive(Debug)]
pub struct Template {
    pub owner: Option<Arc<Owner>>,
    pub labels: Arc<Labels>,
    pub requests: Arc<Resources>,
    /// The CPU and memory that the scoring of nodes counts for the Pod, with defaults for what it does not request.
    pub footprint: Footprint,
    pub tolerations: Arc<[Toleration]>,
    /// The labels that the Pod's node must have.
    pub node_selector: Arc<Labels>,
    /// Required node affinity: any of these terms must hold, if there are any.
    pub node_terms: Option<Arc<[Term]>>,
    /// The Pod's rules about other Pods, and its preferred node affinity.
    pub rules: Arc<Hashed<Rules>>,
    /// Host ports: protocol, address, port.
    pub host_ports: Box<[(String, String, i64)]>,
    /// The claims whose volumes the Pod uses.
    pub claims: Arc<[Key]>,
    /// How many of the first `claims` belong to the Pod's `ephemeral` volumes.
    pub ephemeral_claims: usize,
    /// Whether the Pod names another scheduler.
    pub foreign: bool,
    /// Whether the Pod has scheduling gates.
    pub gated: bool,
    /// Whether Pods of lower priority may be evicted for this Pod: `spec.preemptionPolicy` is not `Never`.
    pub preempts: bool,
    /// Whether the Pod belongs to a Quilt Workload without an image, and so runs a program of the host.
    pub runs_on_host: bool,
    declared_priority: Option<i64>,
    /// Whether the Pod names a priority class.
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
    /// Whether the Pod is pending, and this scheduler has to find a node for it.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.node.is_empty() && !self.terminating && !self.ended && !self.gated && !self.foreign
    }

    /// The node from which other Pods were evicted for this Pod, as long as it waits for a node.
    #[must_use]
    pub fn nomination(&self) -> Option<&str> {
        if self.is_waiting() { self.nominated.as_deref() } else { None }
    }

    #[must_use]
    pub fn namespace(&self) -> &str {
        self.key.parts().namespace
    }

    /// The uid of the Pod's owner, if the Pods of such owners are spread by default, without a spread constraint.
    #[must_use]
    pub fn spread_owner(&self) -> Option<&str> {
        let spread =
            |owner: &&Arc<Owner>| ["ReplicaSet", "StatefulSet", "ReplicationController"].contains(&owner.kind.as_str());
        self.owner.as_ref().filter(spread).map(|owner| &*owner.uid)
    }

    /// The names of the nodes that the Pod's required affinity permits, if it lists them by name, as in Pods of a
    /// `DaemonSet`.
    #[must_use]
    pub fn only_nodes(&self) -> Option<Vec<&str>> {
        self.node_terms.as_ref()?.iter().map(Term::only_node).collect()
    }

    /// The number of GPUs that the Pod requests.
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

    /// Reads a stored Pod, and shares the template of a similar Pod if possible. `similar` gets the uid of the owner,
    /// and returns a Pod that may have the same template.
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
            other.spec == summary.spec
                && other.meta.labels == meta.labels
                && other.meta.owners == meta.owners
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
            key: meta.key.clone(),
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
        let reader = RulesReader {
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

    /// Shares the memory of `other` for the fields that are equal in both, as most are in the Pods of a `StatefulSet`
    /// or a `DaemonSet`.
    fn share(&mut self, other: &Self) {
        share(&mut self.owner, &other.owner);
        share(&mut self.requests, &other.requests);
        share(&mut self.node_selector, &other.node_selector);
        share(&mut self.node_terms, &other.node_terms);
        share(&mut self.rules, &other.rules);
        share(&mut self.claims, &other.claims);
    }
}

/// The fields of a Pod that affect scheduling, as JSON. See [`quilt_values::summary::PodSpec::scheduling`].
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
