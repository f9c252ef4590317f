//! Authorizes the control plane's own requests to kubelets, such as those for logs and `exec`.
//!
//! A kubelet finds the user and group of a replica in the replica's certificate, and asks its cluster with a
//! `SubjectAccessReview` whether they may send the request. The answer is built in, and does not come from an RBAC
//! binding: so every cluster gives it, and the group gets no rights at the Kubernetes API itself. No other client can
//! show the group to a kubelet, because no signer puts it into a certificate and no `TokenReview` names it.
//!
//! The user name in that certificate contains the cluster whose Node the replica has called. That matters because any
//! tenant can write the address of another cluster's kubelet into a Node of its own. That kubelet asks its own cluster,
//! which sees another cluster in the user name and refuses.

use crate::access::authz::Attributes;
use crate::access::identity::Identity;

/// The organization in the certificates of replicas.
pub(crate) const CONTROL_PLANE: &str = "quilt:control-plane";

/// The common name in the client certificate for the nodes of a cluster is this prefix and the id of the cluster.
pub(crate) const CLUSTER_USER: &str = "quilt:cluster:";

/// Whether a kubelet of `cluster` asks about a request that the control plane has sent for another cluster.
pub(crate) fn is_for_other_cluster(identity: &Identity, cluster: &str) -> bool {
    identity.user.strip_prefix(CLUSTER_USER).is_some_and(|named| named != cluster)
}

/// Whether a kubelet asks about a kind of request that the control plane sends. `proxy` stands for logs and connections
/// to containers. Clients cause requests for `stats` and `log` through `nodes/proxy`.
pub(crate) fn is_own_request(identity: &Identity, attributes: &Attributes) -> bool {
    let Attributes { group, resource, subresource, .. } = attributes;
    identity.is_in(CONTROL_PLANE)
        && group.is_empty()
        && resource == "nodes"
        && matches!(subresource.as_str(), "proxy" | "metrics" | "stats" | "log")
}
