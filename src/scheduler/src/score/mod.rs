//! Scores choose which of the nodes that pass the filters gets a Pod.
//!
//! A *Workload* is quiltd's own kind for replicated Pods. For a Pod of a Workload, and for a Pod that replaces another,
//! nodes are compared by [`COSTS`]. For all other Pods they are compared by [`PREFERENCES`].

pub(crate) mod balanced_allocation;
pub(crate) mod least_allocated;
mod load;
pub(crate) mod node_affinity;
mod pod_affinity;
mod same_owner;
pub(crate) mod soft_taints;
mod staying;
mod topology_spread;

use crate::filter::Candidate;
use crate::soft_rules::SoftRules;

#[derive(Clone, Copy)]
pub struct Cost {
    pub name: &'static str,
    /// The cost of this candidate; less is better. If the Pod replaces another Pod, the second argument is that Pod's
    /// node.
    pub compute: fn(&Candidate<'_>, Option<&str>) -> u64,
}

/// The costs for Pods of Workloads and for replacement Pods. They are compared in this order, the most important first,
/// and the node with the lowest costs wins.
///
/// Among equal nodes the oldest wins. On an empty cluster of `n` equal nodes, replica `i` therefore goes to node `i mod
/// n`.
pub const COSTS: [Cost; 4] = [
    Cost { name: "Staying", compute: staying::cost },
    Cost { name: "SoftTaints", compute: soft_taints::cost },
    Cost { name: "SameOwner", compute: same_owner::cost },
    Cost { name: "Load", compute: load::cost },
];

#[derive(Clone, Copy)]
pub struct Preference {
    pub name: &'static str,
    pub weight: i64,
    /// The raw value of a candidate, which `scale` turns into points.
    pub value: fn(&Candidate<'_>, &SoftRules<'_>) -> i64,
    pub scale: Scale,
}

/// How values become points from 0 to 100.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// The values are points already.
    Points,
    /// Higher values are better, in proportion to the highest value.
    More,
    /// Lower values are better: 0 gets all points, and the highest value none.
    Fewer,
    /// The points rise linearly from the lowest value to the highest.
    Between,
    /// Lower values are better, and the lowest gets all points. Negative values get none.
    Evenness,
}

impl Scale {
    /// Returns the lowest and the highest of `values`. `Evenness` ignores negative values.
    #[must_use]
    pub fn range(self, values: impl Iterator<Item = i64>) -> (i64, i64) {
        let counted = values.filter(|value| self != Self::Evenness || *value >= 0);
        let range = counted.fold(None, |range: Option<(i64, i64)>, value| match range {
            Some((lowest, highest)) => Some((lowest.min(value), highest.max(value))),
            None => Some((value, value)),
        });
        range.unwrap_or_default()
    }

    /// Returns the points for `value`, given the `lowest` and the `highest` value of all compared nodes.
    #[must_use]
    pub fn points(self, value: i64, lowest: i64, highest: i64) -> i64 {
        let share = |part: i64, whole: i64| part.saturating_mul(100).checked_div(whole);
        match self {
            Self::Points => value,
            Self::More => share(value, highest).unwrap_or(0),
            Self::Fewer => 100 - share(value, highest).unwrap_or(0),
            Self::Between => share(value.saturating_sub(lowest), highest.saturating_sub(lowest)).unwrap_or(0),
            Self::Evenness if value < 0 => 0,
            Self::Evenness => share(highest + lowest - value, highest).unwrap_or(100),
        }
    }
}

/// The preferences for Pods that neither belong to a Workload nor replace a Pod. The node with the most weighted points
/// wins, as in the default profile of Kubernetes' scheduler.
pub const PREFERENCES: [Preference; 6] = [
    Preference { name: "TaintToleration", weight: 3, value: soft_taints::value, scale: Scale::Fewer },
    Preference { name: "NodeAffinity", weight: 2, value: node_affinity::value, scale: Scale::More },
    Preference { name: "PodTopologySpread", weight: 2, value: topology_spread::value, scale: Scale::Evenness },
    Preference { name: "InterPodAffinity", weight: 2, value: pod_affinity::value, scale: Scale::Between },
    Preference { name: "LeastAllocated", weight: 1, value: least_allocated::value, scale: Scale::Points },
    Preference { name: "BalancedAllocation", weight: 1, value: balanced_allocation::value, scale: Scale::Points },
];
