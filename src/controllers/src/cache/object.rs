//! [`Object`]: the part of one object that controllers cache. It has a few dozen fields, which are read from the stored
//! bytes without building a document. The whole object is loaded from the replica when a reconcile needs to change it.

mod read;

use std::fmt::Debug;
use std::ops::Deref;
use std::sync::Arc;

use quilt_objects::admission::priority::Class;
use quilt_proto::Key;
use quilt_values::event::ObjectReference;
use quilt_values::label_selector::LabelSelector;
pub use quilt_values::summary::{Labels, NodeFacts, NodeNetwork, Owner, Phase, PodFacts, Port, Ready, Taint};
use quilt_values::summary::{Meta, Summary};
use serde_json::Value;

use crate::cache::definition::Definition;

#[derive(Clone, Debug)]
pub struct Object {
    /// The metadata. For a Pod or a Node, this is the same allocation as the `Summary` in `facts`.
    summary: Arc<Summary<dyn Debug + Send + Sync>>,
    pub facts: Facts,
    /// The size of the whole stored object, in bytes.
    pub(crate) stored_bytes: usize,
    /// Whether the object is a Pod whose text mentions the condition `DisruptionTarget`.
    pub(crate) may_be_disrupted: bool,
}

impl Deref for Object {
    type Target = Meta;

    fn deref(&self) -> &Meta {
        &self.summary.meta
    }
}

/// The fields that are cached besides the metadata, by kind.
#[derive(Clone, Debug)]
pub enum Facts {
    Plain,
    Pod(Arc<Summary<PodFacts>>),
    Node(Arc<Summary<NodeFacts>>),
    Service(Box<ServiceFacts>),
    /// The selector of a ReplicaSet, a StatefulSet, a DaemonSet, a Job or a disruption budget.
    Selects(Option<LabelSelector>),
    Definition(Box<Definition>),
    Priority(Box<Class>),
    Quota(Box<QuotaFacts>),
    /// The selectors of an aggregated ClusterRole, which gathers the rules of other roles.
    Gathers(Vec<LabelSelector>),
    Claim {
        /// The PersistentVolume that the claim has or asks for; empty for none.
        volume: Box<str>,
        is_bound: bool,
    },
    Volume(Box<VolumeFacts>),
    Attachment(Box<AttachmentFacts>),
}

#[derive(Clone, Debug)]
pub struct VolumeFacts {
    /// The claim that the volume is bound to or reserved for.
    pub claim: Option<Key>,
    /// The uid of that claim; empty if no claim has had the volume yet.
    pub claim_uid: String,
    /// The volume's CSI driver and its handle.
    pub csi: Option<(String, String)>,
    /// Several nodes can use the volume at once.
    pub is_shared: bool,
}

#[derive(Clone, Debug)]
pub struct AttachmentFacts {
    pub node: String,
    pub volume: String,
    pub is_attached: bool,
    /// Why the driver has not attached the volume; empty if it has not failed.
    pub error: String,
}

#[derive(Clone, Debug)]
pub struct ServiceFacts {
    pub selector: Option<LabelSelector>,
    /// The facts of a Service with the type `LoadBalancer` and no `loadBalancerClass`.
    pub balancer: Option<Balancer>,
    /// The Service has the topology mode `Auto`, so the zone hints of its endpoints depend on all nodes.
    pub has_zone_shares: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Balancer {
    /// `externalTrafficPolicy` is `Local`.
    pub is_local: bool,
    /// The Service's status has the condition in which the controller of load balancers reports the Service's
    /// addresses.
    pub is_managed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaFacts {
    pub spec: Value,
    pub status: Value,
}

impl Object {
    #[must_use]
    pub fn pod(&self) -> Option<&PodFacts> {
        match &self.facts {
            Facts::Pod(facts) => Some(facts),
            _ => None,
        }
    }

    #[must_use]
    pub fn node(&self) -> Option<&NodeFacts> {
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

    /// Returns this Pod as the subject of an Event.
    #[must_use]
    pub fn reference(&self) -> ObjectReference {
        ObjectReference::pod(self.namespace(), self.name(), &self.uid)
    }

    /// Whether it is a Pod that is neither being deleted nor finished.
    #[must_use]
    pub fn is_active_pod(&self) -> bool {
        self.deletion.is_none() && self.pod().is_some_and(|pod| pod.phase < Phase::Succeeded)
    }

    /// Whether it is a Pod that has succeeded or failed, and is not being deleted.
    pub(crate) fn is_finished_pod(&self) -> bool {
        self.deletion.is_none() && self.pod().is_some_and(|pod| pod.phase >= Phase::Succeeded)
    }

    /// Whether it is a Pod that uses this claim of its namespace.
    #[must_use]
    pub fn uses_claim(&self, name: &str) -> bool {
        self.pod().is_some_and(|pod| pod.claims.iter().any(|claim| **claim == *name))
    }

    /// Saves memory by sharing the parts of the metadata that are equal in `other`. Does nothing for Pods and Nodes,
    /// whose `Summary` is already shared with other parts of the process.
    pub(crate) fn share(&mut self, other: &Self) {
        if let Some(summary) = Arc::get_mut(&mut self.summary) {
            summary.meta.share(other);
        }
    }
}

/// Parses the selector of a ReplicaSet, a disruption budget or the like. Returns `None`, which selects nothing, when it
/// is absent or malformed.
#[must_use]
pub fn label_selector(selector: Option<&Value>) -> Option<LabelSelector> {
    let selector = selector.filter(|selector| selector.is_object())?;
    LabelSelector::from_object(Some(selector)).ok()
}

/// Parses a Service's selector, which is a plain map. Returns `None`, which selects nothing, when it is absent or
/// empty.
#[must_use]
pub fn map_selector(map: Option<&Value>) -> Option<LabelSelector> {
    let map = map?.as_object().filter(|map| !map.is_empty())?;
    Some(LabelSelector::from_map(Some(map)))
}
