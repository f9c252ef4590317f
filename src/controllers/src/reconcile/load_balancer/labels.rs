//! [`NodeChoice`]: which nodes may serve a load balancer, by the labels of Kubernetes and those of k3s' ServiceLB.

use quilt_values::k3s::{ENABLE_LB, LB_POOL};

use crate::cache::object::Object;
use crate::view::View;

/// The label of nodes whose addresses no Service gets.
pub(crate) const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The nodes that may serve a Service. Those with the label [`EXCLUDED`] never do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeChoice<'a> {
    All,
    /// The nodes on which [`ENABLE_LB`] is `true`.
    Enabled,
    /// Those of the enabled nodes on which [`LB_POOL`] has this value.
    Pool(&'a str),
}

impl<'a> NodeChoice<'a> {
    /// Returns the choice for the Services that name no pool. As in k3s, a label with any value restricts it.
    pub(super) fn of_cluster(view: &View<'_>) -> Self {
        let mut nodes = view.cluster.resource("", "nodes", "");
        let is_restricted = view.settings.k3s_conventions && nodes.any(|node| node.labels.contains_key(ENABLE_LB));
        if is_restricted { Self::Enabled } else { Self::All }
    }

    /// Narrows the cluster's choice to the pool of a Service. As in k3s, pools count only among enabled nodes.
    pub(super) fn for_service(self, service: &'a Object) -> Self {
        match (self, find_pool(service)) {
            (Self::Enabled, Some(pool)) => Self::Pool(pool),
            _ => self,
        }
    }

    pub(super) fn allows(self, node: &Object) -> bool {
        let is_enabled = node.labels.get(ENABLE_LB).is_some_and(|value| value == "true");
        let is_chosen = match self {
            Self::All => true,
            Self::Enabled => is_enabled,
            Self::Pool(pool) => is_enabled && find_pool(node) == Some(pool),
        };
        is_chosen && !node.labels.contains_key(EXCLUDED)
    }

    /// Different pools share no node, so their Services can have the same port.
    pub(super) const fn pool(self) -> Option<&'a str> {
        if let Self::Pool(pool) = self { Some(pool) } else { None }
    }

    /// Returns the message for a Service none of whose nodes is ready.
    pub(super) fn describe_lack(self) -> String {
        let wanted = match self {
            Self::All => String::new(),
            Self::Enabled => format!(", with the label {ENABLE_LB}=true,"),
            Self::Pool(pool) => format!(", with the labels {ENABLE_LB}=true and {LB_POOL}={pool},"),
        };
        format!("No node that runs containers is ready{wanted} and without the label {EXCLUDED}")
    }

    /// Returns a warning if the Service names a pool, and is served by all nodes nevertheless.
    pub(super) fn check_pool(self, view: &View<'_>, service: &Object) -> Option<String> {
        let is_ignored = view.settings.k3s_conventions && self == Self::All && find_pool(service).is_some();
        is_ignored.then(|| format!("{LB_POOL} has no effect until a node has the label {ENABLE_LB}=true"))
    }
}

fn find_pool(object: &Object) -> Option<&str> {
    object.labels.get(LB_POOL).map(String::as_str).filter(|pool| !pool.is_empty())
}
