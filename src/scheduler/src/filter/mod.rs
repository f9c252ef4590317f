//! Filters: each lets a node pass for a Pod, or returns the reason why not.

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
use crate::others::Others;
use crate::pod::Pod;
use crate::snapshot::Ledger;

/// A Pod, a node that it may go to, and what other Pods use there, without the one that it replaces.
#[derive(Clone, Copy)]
pub struct Candidate<'a> {
    pub pod: &'a Pod,
    pub node: &'a Node,
    pub ledger: &'a Ledger,
    /// What other Pods and its volumes mean for it.
    pub others: &'a Others<'a>,
}

#[derive(Clone, Copy)]
pub struct Filter {
    pub name: &'static str,
    /// The reason why the Pod cannot go to the node; `None` lets it pass.
    pub refuse: fn(&Candidate<'_>) -> Option<String>,
    /// Whether the node may take the Pod once other Pods have gone.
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
