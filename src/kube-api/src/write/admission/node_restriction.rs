//! Limits which objects and fields a kubelet may write, like upstream's admission plugin `NodeRestriction`.
//!
//! For Nodes, Pods and PersistentVolumeClaims this is an allowlist: a kubelet cannot change any field that is not
//! listed.

use quilt_objects::kinds::Kind;
use quilt_raft::View;
use quilt_values::field;
use quilt_values::well_known::MIRROR;
use serde_json::Value;

use crate::access::authz::node::{LEASES, node_of};
use crate::access::authz::node_pods::{CLAIM_STATUSES, Referred, references};
use crate::access::identity::Identity;
use crate::http::problem::Problem;
use crate::store::PODS;
use crate::write::ObjectWrite;
use crate::write::admission::Part;

/// The path of a field.
type Field = &'static [&'static str];

/// The fields of an existing object that a kubelet may change.
struct Writable {
    group: &'static str,
    resource: &'static str,
    /// The fields that the kubelet may change by writing the object itself.
    main: &'static [Field],
    /// The fields that the kubelet may change through a subresource, such as `status`.
    status: &'static [Field],
}

const NODE_METADATA: [Field; 2] = [&["metadata", "labels"], &["metadata", "annotations"]];

/// The kinds of which a kubelet may change only some fields. Other kinds are not restricted by field.
const WRITABLE: [Writable; 3] = [
    Writable {
        group: "",
        resource: "nodes",
        main: &NODE_METADATA,
        status: &[NODE_METADATA[0], NODE_METADATA[1], &["status"]],
    },
    Writable { group: "", resource: "pods", main: &[], status: &[&["status"]] },
    Writable { group: "", resource: "persistentvolumeclaims", main: &[], status: &[&["status"]] },
];

/// Metadata that the API itself writes.
const KEPT_BY_API: [Field; 3] =
    [&["metadata", "managedFields"], &["metadata", "resourceVersion"], &["metadata", "generation"]];

/// Labels in the domains of Kubernetes that kubelets set.
const LABELS: [&str; 11] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
/// Kubelets may also set any label in these domains and their subdomains.
const LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

/// Refuses a write that a kubelet may not make. Writes of other clients always pass.
pub(crate) fn restrict(
    identity: &Identity,
    kind: &Kind,
    part: Part,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Problem> {
    let Some(node) = node_of(identity) else { return Ok(()) };
    let name = field::text_or_empty(new, &["metadata", "name"]);
    check_kubelet_write(node, kind, part, old, new).map_err(|why| Problem::forbidden(kind, name, &why))
}

fn check_kubelet_write(node: &str, kind: &Kind, part: Part, old: Option<&Value>, new: &Value) -> Result<(), String> {
    let text = |path: &[&str]| field::text_or_empty(new, path);
    let is_own = text(&["metadata", "name"]) == node;

    match (&*kind.group, &*kind.plural) {
        ("", "nodes") if !is_own => {
            return Err(format!("node {node:?} is not allowed to modify node {:?}", text(&["metadata", "name"])));
        }
        ("", "nodes") => check_labels(node, old, new)?,
        ("", "pods") if old.is_none() => return check_mirror(node, new),
        // A kubelet may not change `status.resourceClaimStatuses`: the kubelet could name any ResourceClaim there, and
        // so gain the right to read that claim.
        ("", "pods")
            if old.is_some_and(|old| field::items(old, &CLAIM_STATUSES) != field::items(new, &CLAIM_STATUSES)) =>
        {
            return Err(format!("node {node:?} cannot update resource claim statuses"));
        }
        ("coordination.k8s.io", "leases") if !is_own || text(&["metadata", "namespace"]) != LEASES => {
            return Err(format!(
                "can only access leases in namespace {LEASES:?} with the same name as the requesting node"
            ));
        }
        ("storage.k8s.io", "csinodes") if !is_own => {
            return Err("can only access CSINode with the same name as the requesting node".into());
        }
        _ => {}
    }

    let writable = WRITABLE.iter().find(|entry| entry.resource == kind.plural && entry.group == kind.group);
    let (Some(writable), Some(old)) = (writable, old) else {
        // A kubelet may not give its Node an owner, because deleting the owner would delete the Node.
        let owners = field::items(new, &["metadata", "ownerReferences"]);
        let is_new_node = old.is_none() && kind.group.is_empty() && kind.plural == "nodes";
        if is_new_node && !owners.is_empty() {
            return Err(format!("node {node:?} is not allowed to set metadata.ownerReferences"));
        }
        return Ok(());
    };

    // Apart from the writable fields, the two versions must be equal.
    let fields = if part == Part::Main { writable.main } else { writable.status };
    let mut before = old.clone();
    let mut after = new.clone();
    for field in fields.iter().chain(&KEPT_BY_API) {
        field::remove(&mut before, field);
        field::remove(&mut after, field);
    }

    match find_difference(&before, &after) {
        Some(field) => Err(format!("node {node:?} is not allowed to modify {field}")),
        None => Ok(()),
    }
}

/// Returns the path of the first field that differs, at most two levels deep, such as `spec.taints`.
fn find_difference(before: &Value, after: &Value) -> Option<String> {
    let fields =
        |value: &Value| value.as_object().map(|map| map.keys().cloned().collect::<Vec<_>>()).unwrap_or_default();

    for part in fields(before).into_iter().chain(fields(after)) {
        let old = field::get(before, &[&part]);
        let new = field::get(after, &[&part]);
        if old == new {
            continue;
        }

        let old = old.unwrap_or(&Value::Null);
        let new = new.unwrap_or(&Value::Null);
        let differs = |field: &String| field::get(old, &[field]) != field::get(new, &[field]);
        let field = fields(old).into_iter().chain(fields(new)).find(differs);
        match field {
            Some(field) => return Some(format!("{part}.{field}")),
            // An empty map equals a missing one.
            None if old.is_object() || new.is_object() => {}
            None => return Some(part),
        }
    }

    None
}

/// Kubelets may not set the labels by which operators keep Pods away from nodes.
fn check_labels(node: &str, old: Option<&Value>, new: &Value) -> Result<(), String> {
    let labels = |object: Option<&Value>| {
        object.and_then(|object| field::map(object, &["metadata", "labels"])).cloned().unwrap_or_default()
    };
    let before = labels(old);
    let after = labels(Some(new));

    let changed =
        before.keys().chain(after.keys()).find(|key| before.get(*key) != after.get(*key) && is_restricted_label(key));
    match changed {
        Some(label) => Err(format!("node {node:?} is not allowed to modify labels: {label}")),
        None => Ok(()),
    }
}

/// Whether nodes are forbidden to give themselves this label.
#[must_use]
pub fn is_restricted_label(label: &str) -> bool {
    (is_in_domain(label, "kubernetes.io") || is_in_domain(label, "k8s.io")) && !is_kubelet_label(label)
}

/// Whether kubelets set this label to describe their host.
pub(crate) fn is_kubelet_label(label: &str) -> bool {
    LABELS.contains(&label) || LABEL_DOMAINS.iter().any(|parent| is_in_domain(label, parent))
}

fn is_in_domain(label: &str, parent: &str) -> bool {
    let domain = label.split_once('/').map_or("", |(domain, _)| domain);
    domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Checks a Pod that a kubelet creates. It must be a *mirror Pod*: the copy in the API of a static Pod, which the
/// kubelet runs from a local file. A mirror Pod may not refer to other objects.
fn check_mirror(node: &str, pod: &Value) -> Result<(), String> {
    let mut pod = pod.clone();
    if field::remove(&mut pod, &["metadata", "annotations", MIRROR]).is_none() {
        return Err(format!("pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"));
    }

    if field::text_or_empty(&pod, &["spec", "nodeName"]) != node {
        return Err(format!("node {node:?} can only create pods with spec.nodeName set to itself"));
    }

    // The default service account does not count as a reference, because every Pod has it.
    let referred = references(&pod).into_iter().find(|(what, name)| (*what, name.as_str()) != DEFAULT_ACCOUNT);
    match referred {
        Some((what, name)) => Err(format!("node {node:?} can not create pods that reference a {what:?}: {name}")),
        None => Ok(()),
    }
}

const DEFAULT_ACCOUNT: (Referred, &str) = (Referred::ServiceAccount, "default");

/// Refuses a kubelet's TokenRequest unless the token is bound to a Pod on the kubelet's own node.
pub(crate) fn check_token(write: &ObjectWrite<'_>, view: &View, bound_to: Option<&Value>) -> Result<(), Problem> {
    let Some(node) = node_of(write.identity) else { return Ok(()) };
    let refuse = |why: &str| Err(Problem::forbidden(write.kind, write.name, &format!("node requested token {why}")));

    let Some(reference) = bound_to.filter(|reference| field::text(reference, &["kind"]) == Some("Pod")) else {
        return refuse("not bound to a pod");
    };

    let uid = field::text_or_empty(reference, &["uid"]);
    if uid.is_empty() {
        return refuse("with a pod binding without a uid");
    }

    let name = field::text_or_empty(reference, &["name"]);
    match PODS.get(view, &write.cluster.id, write.namespace, name)? {
        Some(pod) if pod.uid() == uid && pod.text(&["spec", "nodeName"]) == node => Ok(()),
        _ => refuse("bound to a pod scheduled on a different node"),
    }
}
