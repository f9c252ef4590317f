//! [`Object`]: what controllers cache of one object. A few dozen fields, read from the stored bytes without building a
//! document; the whole object is loaded from the replica when a plan needs to change it.

mod read;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use quilt_objects::admission::priority::Class;
use quilt_objects::custom::approval;
use quilt_objects::event::ObjectReference;
use quilt_objects::node_rules::Toleration;
use quilt_objects::place;
use quilt_objects::select::LabelSelector;
use quilt_objects::timestamp::Timestamp;
use quilt_objects::well_known::{PLACEMENT_ID, POD_AGENT, POD_DELETION_COST, REPLACES, SPEC_HASH, SPREAD};
use quilt_proto::{Key, Revision};
use serde_json::Value;

use crate::definition::Definition;
use crate::reconcile::{attachment, job};

pub type Labels = BTreeMap<String, String>;

#[derive(Clone, Debug)]
pub struct Object {
    /// Where it is stored.
    pub key: Key,
    pub revision: Revision,
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.labels`.
    pub labels: Arc<Labels>,
    /// Those that [`is_cached_annotation`] accepts. A map would need several times the memory.
    annotations: Box<[(Arc<str>, Arc<str>)]>,
    /// `metadata.ownerReferences`.
    pub owners: Arc<[Owner]>,
    /// `metadata.finalizers`.
    pub finalizers: Box<[String]>,
    /// `metadata.deletionTimestamp`: when its grace period ends.
    pub deletion: Option<Timestamp>,
    /// `metadata.creationTimestamp`.
    pub created: Timestamp,
    pub facts: Facts,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    /// Whether the owner is the managing controller.
    pub controller: bool,
    /// Whether foreground deletion of the owner waits for this object.
    pub blocks: bool,
}

/// What is cached besides metadata, by kind.
#[derive(Clone, Debug)]
pub enum Facts {
    Plain,
    Pod(PodFacts),
    Node(NodeFacts),
    Service(ServiceFacts),
    /// The selector of a ReplicaSet, a StatefulSet, a DaemonSet, a Job or a disruption budget.
    Selects(Option<LabelSelector>),
    Definition(Box<Definition>),
    Priority(Class),
    Quota(Box<QuotaFacts>),
    /// The selectors of a ClusterRole that gathers the rules of others.
    Gathers(Vec<LabelSelector>),
    Claim {
        /// The PersistentVolume that it has or asks for; empty for none.
        volume: Box<str>,
        is_bound: bool,
    },
    Volume(Box<VolumeFacts>),
    Attachment(Box<AttachmentFacts>),
}

#[derive(Clone, Debug)]
pub struct VolumeFacts {
    /// The claim that it is bound to or reserved for.
    pub claim: Option<Key>,
    /// Empty if no claim has had it yet.
    pub claim_uid: String,
    /// Its driver and its handle.
    pub csi: Option<(String, String)>,
    /// Several nodes can use it at once.
    pub is_shared: bool,
}

#[derive(Clone, Debug)]
pub struct AttachmentFacts {
    pub node: String,
    pub volume: String,
    pub is_attached: bool,
}

#[derive(Clone, Debug)]
pub struct ServiceFacts {
    pub selector: Option<LabelSelector>,
    /// If it has the type `LoadBalancer`, and no class.
    pub balancer: Option<Balancer>,
}

#[derive(Clone, Copy, Debug)]
pub struct Balancer {
    /// `externalTrafficPolicy` is `Local`.
    pub is_local: bool,
    /// It has the condition of the controller of load balancers.
    pub is_managed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub protocol: String,
}

impl Port {
    /// `field` has its number.
    pub(crate) fn read(port: &Value, field: &str) -> Option<Self> {
        let number = u16::try_from(place::int(port, &[field])?).ok().filter(|number| *number > 0)?;
        Some(Self { number, protocol: place::text(port, &["protocol"]).unwrap_or("TCP").to_owned() })
    }

    pub(crate) fn is(&self, protocol: &str, number: u16) -> bool {
        self.number == number && self.protocol == protocol
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaFacts {
    pub spec: Value,
    pub status: Value,
}

#[derive(Clone, Debug, Default)]
pub struct PodFacts {
    /// `spec.nodeName`, empty while unbound.
    pub node: String,
    /// While unbound, the only node to which it can be bound: that of a `DaemonSet`'s Pod.
    pub only_node: Option<Box<str>>,
    pub phase: Phase,
    /// Since when condition Ready is True.
    pub ready_since: Option<Timestamp>,
    /// `status.podIP`.
    pub ip: String,
    /// When the last container has ended, for Pods that have.
    pub ended: Option<Timestamp>,
    /// Restarts of all containers.
    pub restarts: u64,
    /// A container waits to be started again after a failure, or has failed.
    pub failing: bool,
    /// The scheduler has found no node for it.
    pub unschedulable: bool,
    /// When it was bound to its node.
    pub bound: Option<Timestamp>,
    /// Those of taints with effect `NoExecute`.
    pub tolerations: Arc<[Toleration]>,
    /// Names of the PersistentVolumeClaims that it uses.
    pub claims: Box<[Box<str>]>,
    /// So many of these, from the first, are those of its `ephemeral` volumes.
    pub ephemeral_claims: usize,
    /// Grows with each change of its spec, such as a resize.
    pub generation: i64,
    /// The ports of its node that it takes.
    pub host_ports: Box<[Port]>,
}

/// `status.phase` of a Pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Not all containers have started.
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    pub ready: Ready,
    /// `lastHeartbeatTime` of condition Ready: when the node last reported a change.
    pub heartbeat: Option<Timestamp>,
    /// `spec.unschedulable`.
    pub cordoned: bool,
    /// Taints that keep Pods away.
    pub taints: Vec<Taint>,
    /// Taint `quilt.sh/draining` is set.
    pub draining: bool,
    /// Taint `node.kubernetes.io/out-of-service` is set.
    pub out_of_service: bool,
    /// When the `NoExecute` taint of a node that is not ready or unreachable was set.
    pub unavailable_since: Option<Timestamp>,
    /// If its agent carries the traffic of Services.
    pub network: Option<Box<NodeNetwork>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeNetwork {
    /// The public ones first.
    pub addresses: Vec<Ipv4Addr>,
    /// Where the agent serves logs.
    pub agent_port: Option<u16>,
}

/// A taint of effect `NoSchedule` or `NoExecute`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
    /// `timeAdded`.
    pub since: Option<Timestamp>,
}

/// Condition Ready of a Node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ready {
    Yes,
    /// False because the agent has registered and has not reported yet.
    Registered,
    No,
    /// Unknown, or no such condition.
    #[default]
    Unknown,
}

impl Object {
    /// The owner that is its managing controller.
    #[must_use]
    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.controller)
    }

    #[must_use]
    pub const fn pod(&self) -> Option<&PodFacts> {
        match &self.facts {
            Facts::Pod(facts) => Some(facts),
            _ => None,
        }
    }

    #[must_use]
    pub const fn node(&self) -> Option<&NodeFacts> {
        match &self.facts {
            Facts::Node(facts) => Some(facts),
            _ => None,
        }
    }

    #[must_use]
    pub const fn service(&self) -> Option<&ServiceFacts> {
        match &self.facts {
            Facts::Service(facts) => Some(facts),
            _ => None,
        }
    }

    #[must_use]
    pub const fn definition(&self) -> Option<&Definition> {
        match &self.facts {
            Facts::Definition(definition) => Some(definition),
            _ => None,
        }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        self.key.parts().name
    }

    /// The object's namespace; empty for cluster-scoped kinds.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.key.parts().namespace
    }

    /// This Pod, as the subject of an Event.
    #[must_use]
    pub fn reference(&self) -> ObjectReference {
        ObjectReference::pod(self.namespace(), self.name(), &self.uid)
    }

    /// Whether it is a Pod that is neither being deleted nor finished.
    #[must_use]
    pub fn is_active_pod(&self) -> bool {
        self.deletion.is_none() && self.pod().is_some_and(|pod| pod.phase < Phase::Succeeded)
    }

    /// Whether it is a Pod that uses this claim of its namespace.
    #[must_use]
    pub fn uses_claim(&self, name: &str) -> bool {
        self.pod().is_some_and(|pod| pod.claims.iter().any(|claim| **claim == *name))
    }

    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<&str> {
        debug_assert!(is_cached_annotation(name), "annotation {name} is not cached");
        self.annotations.iter().find(|(known, _)| **known == *name).map(|(_, value)| &**value)
    }

    /// Uses the memory of another object for what is the same in both, as in all Pods of one owner.
    pub(crate) fn share(&mut self, other: &Self) {
        if self.labels == other.labels {
            self.labels = Arc::clone(&other.labels);
        }
        if self.owners == other.owners {
            self.owners = Arc::clone(&other.owners);
        }
        for ((name, value), (other_name, other_value)) in self.annotations.iter_mut().zip(&other.annotations) {
            if name == other_name {
                *name = Arc::clone(other_name);
                if value == other_value {
                    *value = Arc::clone(other_value);
                }
            }
        }
        if let (Facts::Pod(own), Facts::Pod(other)) = (&mut self.facts, &other.facts)
            && own.tolerations == other.tolerations
        {
            own.tolerations = Arc::clone(&other.tolerations);
        }
    }
}

/// Whether a controller reads this annotation from the cache.
fn is_cached_annotation(name: &str) -> bool {
    [PLACEMENT_ID, SPEC_HASH, REPLACES, SPREAD, POD_AGENT, POD_DELETION_COST, approval::ANNOTATION].contains(&name)
        || name == attachment::MANAGED
        || name.starts_with(job::INDEX_ANNOTATIONS)
}

/// The selector of a controller; `None`, which selects nothing, when it is absent or malformed.
#[must_use]
pub fn label_selector(selector: Option<&Value>) -> Option<LabelSelector> {
    let selector = selector.filter(|selector| selector.is_object())?;
    LabelSelector::from_object(Some(selector)).ok()
}

/// A Service's selector, a plain map; `None`, which selects nothing, when it is absent or empty.
#[must_use]
pub fn map_selector(map: Option<&Value>) -> Option<LabelSelector> {
    let map = map?.as_object().filter(|map| !map.is_empty())?;
    Some(LabelSelector::from_map(Some(map)))
}
