//! Authorizes the control plane's own requests to kubelets, such as those for logs and `exec`.
//!
//! A kubelet finds the user and group of a replica in the replica's certificate, and asks its cluster with a
//! `SubjectAccessReview` whether that user may send the request. The answer is built in, and does not come from an RBAC
//! binding. So every cluster gives the same answer, and the group gets no rights at the Kubernetes API itself. No other
//! client can appear to a kubelet as a member of the group, because no signer of certificate requests puts the group
//! into a certificate and no `TokenReview` returns it.
//!
//! The user name in the replica's certificate contains the cluster whose Node the replica has called. That matters
//! because any tenant can write the address of another cluster's kubelet into a Node of its own. The replica then calls
//! that kubelet in the name of the tenant's cluster. The kubelet asks its own cluster, which sees another cluster in
//! the user name and refuses.

use crate::access::authz::Attributes;
use crate::access::identity::Identity;

/// The group of replicas, which their certificates have as the organization.
pub(crate) const CONTROL_PLANE: &str = "quilt:control-plane";

/// The prefix of the user name in the client certificate that a replica shows to the nodes of a cluster. The id of the
/// cluster follows it.
pub(crate) const CLUSTER_USER: &str = "quilt:cluster:";

/// Whether a kubelet of `cluster` asks about a request that the control plane has sent for another cluster.
pub(crate) fn is_for_other_cluster(identity: &Identity, cluster: &str) -> bool {
    identity.user.strip_prefix(CLUSTER_USER).is_some_and(|named| named != cluster)
}

/// Whether a kubelet asks about a kind of request that the control plane sends. Kubelets authorize container logs and
/// connections to containers as the subresource `proxy`. The control plane sends requests for `stats` and `log` when it
/// forwards a client's request for `nodes/proxy`.
pub(crate) fn is_own_request(identity: &Identity, attributes: &Attributes) -> bool {
    let Attributes { group, resource, subresource, .. } = attributes;
    identity.is_in(CONTROL_PLANE)
        && group.is_empty()
        && resource == "nodes"
        && matches!(subresource.as_str(), "proxy" | "metrics" | "stats" | "log")
}
