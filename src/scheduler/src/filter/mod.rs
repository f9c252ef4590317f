//! The scheduler's filters. Each filter checks one requirement of a Pod against one node, and either lets the node pass
//! or returns the reason why not.

pub(crate) mod affinity;
mod cordon;
mod fit;
pub mod gpu;
mod image;
mod name;
mod pod_affinity;
mod pod_anti_affinity;
mod ports;
mod ready;
mod single_pod_claims;
mod taints;
mod topology_spread;
mod volumes;

use crate::node::Node;
use crate::others::OtherObjects;
use crate::pod::Pod;
use crate::snapshot::NodeLedger;

/// A Pod and a node that it may go to.
#[derive(Clone, Copy)]
pub struct Candidate<'a> {
    pub pod: &'a Pod,
    pub node: &'a Node,
    /// What other Pods use on the node, not counting a Pod that this Pod replaces.
    pub ledger: &'a NodeLedger,
    /// The requirements that follow from other Pods and from the Pod's volumes.
    pub others: &'a OtherObjects<'a>,
}

#[derive(Clone, Copy)]
pub struct Filter {
    pub name: &'static str,
    /// The reason why the Pod cannot go to the node; `None` lets it pass.
    pub refuse: fn(&Candidate<'_>) -> Option<String>,
    /// Whether other Pods cause the refusal, so that the node may take the Pod once those Pods have gone.
    pub by_pods: bool,
}

/// All filters in their order; the first refusal is the node's reason.
pub const FILTERS: [Filter; 14] = [
    Filter { name: "Unschedulable", refuse: cordon::refuse, by_pods: false },
    Filter { name: "NodeName", refuse: name::refuse, by_pods: false },
    Filter { name: "TaintToleration", refuse: taints::refuse, by_pods: false },
    Filter { name: "NodeReady", refuse: ready::refuse, by_pods: false },
    Filter { name: "NodeAffinity", refuse: affinity::refuse, by_pods: false },
    Filter { name: "Image", refuse: image::refuse, by_pods: false },
    Filter { name: "NodePorts", refuse: ports::refuse, by_pods: true },
    Filter { name: "ResourcesFit", refuse: fit::refuse, by_pods: true },
    Filter { name: "Gpu", refuse: gpu::refuse, by_pods: true },
    Filter { name: "VolumeRestrictions", refuse: single_pod_claims::refuse, by_pods: true },
    Filter { name: "VolumeBinding", refuse: volumes::refuse, by_pods: false },
    Filter { name: "PodTopologySpread", refuse: topology_spread::refuse, by_pods: true },
    Filter { name: "PodAffinity", refuse: pod_affinity::refuse, by_pods: false },
    Filter { name: "PodAntiAffinity", refuse: pod_anti_affinity::refuse, by_pods: true },
];
