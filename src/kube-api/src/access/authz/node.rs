//! The built-in rights of kubelets, like Kubernetes' Node authorizer. A kubelet is a user `system:node:NAME` in the
//! group `system:nodes`. Everything that is not listed here needs a role, as for any other user.

use quilt_raft::{ReadError, View};
use quilt_values::field;

use super::node_pods::Referred;
use super::{Attributes, Authorizer, read_index};
use crate::access::identity::{Identity, NODE_USER, NODES};
use crate::store::directory::Cluster;
use crate::store::{ResourceKind, record};

/// The namespace of the Leases by which kubelets show that they are alive.
pub(crate) const LEASES: &str = "kube-node-lease";
const STORAGE: &str = "storage.k8s.io";

/// Returns the name of the node, if `identity` is a kubelet.
pub(crate) fn node_of(identity: &Identity) -> Option<&str> {
    let name = identity.user.strip_prefix(NODE_USER).filter(|name| !name.is_empty())?;
    identity.is_in(NODES).then_some(name)
}

/// The objects of a resource that a permission of a kubelet covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    All,
    /// The object with the name of the node. A creation has no name in its path, so admission checks the name instead.
    Own,
    /// The object with the name of the node, in the namespace of node Leases.
    OwnLease,
    /// Pods that are bound to the node.
    Bound,
    /// The objects that the node's Pods refer to.
    Referred(Referred),
    /// The PersistentVolumes of the PersistentVolumeClaims that the node's Pods refer to.
    Volume,
    /// The VolumeAttachments of the node.
    Attached,
    /// `ResourceSlices` that describe the node.
    Slice,
}

struct Permission {
    group: &'static str,
    /// The resource, with the subresource if there is one.
    resource: &'static str,
    verbs: &'static [&'static str],
    reach: Reach,
}

const fn on(group: &'static str, resource: &'static str, verbs: &'static [&'static str], reach: Reach) -> Permission {
    Permission { group, resource, verbs, reach }
}

const READ: &[&str] = &["get", "list", "watch"];
const CHANGE: &[&str] = &["patch", "update"];
const CREATE: &[&str] = &["create"];
const GET: &[&str] = &["get"];
const MANAGE: &[&str] = &["create", "delete", "get", "patch", "update"];

const PERMISSIONS: [Permission; 29] = [
    on("", "nodes", &["create", "get", "list", "patch", "update", "watch"], Reach::Own),
    on("", "nodes/status", CHANGE, Reach::Own),
    on("", "pods", &["delete", "get", "list", "watch"], Reach::Bound),
    on("", "pods", CREATE, Reach::All),
    on("", "pods/status", CHANGE, Reach::Bound),
    on("", "pods/eviction", CREATE, Reach::Bound),
    on("", "secrets", READ, Reach::Referred(Referred::Secret)),
    on("", "configmaps", READ, Reach::Referred(Referred::ConfigMap)),
    on("", "persistentvolumeclaims", GET, Reach::Referred(Referred::PersistentVolumeClaim)),
    on(
        "",
        "persistentvolumeclaims/status",
        &["get", "patch", "update"],
        Reach::Referred(Referred::PersistentVolumeClaim),
    ),
    on("", "persistentvolumes", GET, Reach::Volume),
    on("", "serviceaccounts", GET, Reach::Referred(Referred::ServiceAccount)),
    on("", "serviceaccounts/token", CREATE, Reach::Referred(Referred::ServiceAccount)),
    on("", "services", READ, Reach::All),
    on("", "endpoints", GET, Reach::All),
    on("", "events", &["create", "patch", "update"], Reach::All),
    on("authentication.k8s.io", "tokenreviews", CREATE, Reach::All),
    on("authorization.k8s.io", "subjectaccessreviews", CREATE, Reach::All),
    on("authorization.k8s.io", "localsubjectaccessreviews", CREATE, Reach::All),
    on("certificates.k8s.io", "certificatesigningrequests", &["create", "get", "list", "watch"], Reach::All),
    // This permission lets kubelets renew their own certificates.
    on("certificates.k8s.io", "certificatesigningrequests/selfnodeclient", CREATE, Reach::All),
    on("coordination.k8s.io", "leases", MANAGE, Reach::OwnLease),
    on("node.k8s.io", "runtimeclasses", READ, Reach::All),
    on("resource.k8s.io", "resourceclaims", GET, Reach::Referred(Referred::ResourceClaim)),
    // A kubelet deletes the ResourceSlices of the device drivers that are gone from its node.
    on(SLICES.0, SLICES.1, &["delete", "deletecollection", "get", "list", "watch"], Reach::Slice),
    on(STORAGE, "csidrivers", READ, Reach::All),
    on(STORAGE, "csinodes", MANAGE, Reach::Own),
    on(STORAGE, "volumeattachments", GET, Reach::Attached),
    on("events.k8s.io", "events", &["create", "patch", "update"], Reach::All),
];

/// Whether the built-in rights let the kubelet of `node` perform the action in `attributes`. Roles are not considered.
pub(crate) fn allows(
    authorizer: &Authorizer,
    view: &View,
    cluster: &Cluster,
    node: &str,
    attributes: &Attributes,
) -> Result<bool, ReadError> {
    let mut resource = attributes.resource.clone();
    if !attributes.subresource.is_empty() {
        resource = format!("{resource}/{}", attributes.subresource);
    }

    let permission = PERMISSIONS.iter().find(|permission| {
        permission.group == attributes.group
            && permission.resource == resource
            && permission.verbs.contains(&attributes.verb.as_str())
    });
    let Some(permission) = permission else { return Ok(false) };

    let Attributes { verb, namespace, name, .. } = attributes;
    let is_own = name == node || name.is_empty() && verb == "create";
    let indexes = &authorizer.pods_of_nodes;
    match permission.reach {
        Reach::All => Ok(true),
        Reach::Own => Ok(is_own),
        Reach::OwnLease => Ok(is_own && namespace == LEASES),
        Reach::Bound if name.is_empty() => Ok(attributes.node == node),
        Reach::Bound => read_index(indexes, view, cluster, |pods| pods.has_pod(node, namespace, name)),
        Reach::Referred(_) if name.is_empty() => Ok(false),
        Reach::Referred(what) => read_index(indexes, view, cluster, |pods| pods.refers(node, namespace, what, name)),
        Reach::Volume => {
            let claims = read_index(indexes, view, cluster, |pods| pods.claims(node))?;
            for (namespace, claim) in claims {
                if !name.is_empty()
                    && read_spec_field(view, cluster, CLAIMS, &namespace, &claim, "volumeName")? == *name
                {
                    return Ok(true);
                }
            }
            Ok(false)
        }
        Reach::Attached => Ok(read_spec_field(view, cluster, ATTACHMENTS, "", name, "nodeName")? == node),
        Reach::Slice if name.is_empty() => Ok(attributes.node == node),
        Reach::Slice => Ok(read_spec_field(view, cluster, SLICES, "", name, "nodeName")? == node),
    }
}

const CLAIMS: (&str, &str) = ("", "persistentvolumeclaims");
const SLICES: (&str, &str) = ("resource.k8s.io", "resourceslices");
const ATTACHMENTS: (&str, &str) = (STORAGE, "volumeattachments");

/// Reads a field of the spec of an object. Returns an empty string if the object or the field does not exist.
fn read_spec_field(
    view: &View,
    cluster: &Cluster,
    group_and_resource: (&'static str, &'static str),
    namespace: &str,
    name: &str,
    field: &str,
) -> Result<String, ReadError> {
    let (group, resource) = group_and_resource;
    let kind = ResourceKind { group, resource, api_version: "", kind: "" };
    let Some(key) = kind.key(&cluster.id, namespace, name) else { return Ok(String::new()) };

    let found = record(view, &key)?;
    Ok(found.map(|(object, _)| field::text_or_empty(&object, &["spec", field]).to_owned()).unwrap_or_default())
}
