//! Authorization. Operators of the control plane, members of `system:masters` and a tenant's own API keys may do
//! everything in the clusters for which their credential is valid.
//!
//! There are two exceptions: an operator's admin key with the role `view` may only read, and a tenant's API key with a
//! limited role counts as an ordinary user. The rights of ordinary users follow from the Roles, ClusterRoles and
//! bindings of the cluster, as in Kubernetes' RBAC. Kubelets also have built-in rights.
//!
//! [`check`] decides on a view of the replicated state. The [`Grant`] that it returns names the records that the
//! decision depends on, so that a write fails if those records have changed meanwhile.

mod impersonation;
pub(crate) mod kubelet_rights;
pub(crate) mod node;
pub(crate) mod node_pods;
pub(crate) mod roles;
pub(crate) mod rule;

use http::Method;
use quilt_objects::kinds::Kind;
use quilt_objects::views::select::FieldSelector;
use quilt_raft::{ReadError, View};
use quilt_values::status::{Attempt, Resource, Status};

use crate::access::identity::{Identity, IdentityKind, MASTERS, TENANT_ADMINS};
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::http::route::ResourcePath;
use crate::store::directory::Cluster;
use crate::store::index::{Index, Indexes};

pub use impersonation::{Impersonation, PREFIX as IMPERSONATE};
use node_pods::NodePods;
pub(crate) use roles::{Grant, Roles};
pub use rule::Rule;

/// API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// The in-memory indexes that authorization reads.
#[derive(Default)]
pub struct Authorizer {
    /// The roles and bindings of each cluster. A cluster is indexed only once a decision needs its roles.
    roles: Indexes<Roles>,
    pods_of_nodes: Indexes<NodePods>,
}

/// The action of a request, in the terms of RBAC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The verb, such as `get`, `list`, `watch` or `create`.
    pub verb: String,
    /// The API group. Empty for the core group.
    pub group: String,
    /// The plural name of the resource. Empty for a path that is not a resource.
    pub resource: String,
    pub subresource: String,
    /// The namespace. Empty for all namespaces, and for cluster-scoped resources.
    pub namespace: String,
    /// The name of the object. Empty for a collection.
    pub name: String,
    /// The value that the field selector of a list, watch or `deletecollection` requires for `spec.nodeName`. Empty if
    /// there is none.
    pub node: String,
    /// The path of a request that is not for a resource. Empty for a resource.
    pub path: String,
}

impl Attributes {
    /// Returns the permission that is needed to act as one of Kubernetes' controllers. It is `escalate` on
    /// ClusterRoles, because the controllers together have every right.
    pub(crate) fn escalation() -> Self {
        Self { verb: "escalate".into(), group: GROUP.into(), resource: "clusterroles".into(), ..Self::default() }
    }

    /// Returns the attributes of a request for an object of `kind`.
    pub fn object(verb: &str, kind: &Kind, namespace: &str, name: &str) -> Self {
        Self {
            verb: verb.into(),
            group: kind.group.to_string(),
            resource: kind.plural.to_string(),
            namespace: namespace_of(&kind.group, &kind.plural, namespace, name).into(),
            name: name.into(),
            ..Self::default()
        }
    }

    /// Returns the attributes of a request for a path that is not a resource, such as discovery. `verb` is the method
    /// in lower case.
    pub fn path(verb: &str, path: &str) -> Self {
        Self { verb: verb.into(), path: path.into(), ..Self::default() }
    }

    /// Returns the attributes of a request for a resource. They do not depend on whether the resource exists.
    pub fn from_request(method: &Method, path: &ResourcePath, query: &Query) -> Self {
        let text = |part: &Option<String>| part.clone().unwrap_or_default();
        let mut name = text(&path.name);
        let mut node = String::new();

        // Ignore an invalid `watch` parameter here. It is refused later, once the request is authorized.
        let watches = watches(method, path, query).unwrap_or(false);
        let verb = verb(method, !name.is_empty(), watches).unwrap_or_default();

        // If the field selector of a list names one object, authorize the request for that name only.
        if name.is_empty()
            && matches!(verb, "list" | "watch" | "deletecollection")
            && let Some(Ok(selector)) = query.get("fieldSelector").map(FieldSelector::parse_any)
        {
            if verb != "deletecollection" {
                selector.required("metadata.name").unwrap_or_default().clone_into(&mut name);
            }
            selector.required("spec.nodeName").unwrap_or_default().clone_into(&mut node);
        }

        let in_path = path.namespace.as_deref().unwrap_or_default();
        let named = path.name.as_deref().unwrap_or_default();
        let namespace = namespace_of(&path.group, &path.resource, in_path, named).to_owned();
        Self {
            verb: verb.into(),
            group: path.group.clone(),
            resource: path.resource.clone(),
            subresource: text(&path.subresource),
            namespace,
            name,
            node,
            path: String::new(),
        }
    }
}

/// Returns the namespace for RBAC. A Namespace counts as being in itself, so that a role in a namespace can allow
/// reading its Namespace.
fn namespace_of<'a>(group: &str, resource: &str, namespace: &'a str, name: &'a str) -> &'a str {
    if group.is_empty() && resource == "namespaces" && namespace.is_empty() { name } else { namespace }
}

/// Whether a request watches objects, by its path or its query.
pub(crate) fn watches(method: &Method, path: &ResourcePath, query: &Query) -> Result<bool, Problem> {
    let reads = matches!(*method, Method::GET | Method::HEAD) && path.subresource.is_none();
    Ok(reads && (path.watch || path.name.is_none() && query.flag("watch")?))
}

/// Returns RBAC's verb for a request on a resource.
pub(crate) fn verb(method: &Method, names_object: bool, watches: bool) -> Option<&'static str> {
    Some(match *method {
        Method::GET | Method::HEAD if watches => "watch",
        Method::GET | Method::HEAD if names_object => "get",
        Method::GET | Method::HEAD => "list",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE if names_object => "delete",
        Method::DELETE => "deletecollection",
        _ => return None,
    })
}

/// Whether `identity` may do everything in `cluster`, whatever roles there are.
pub(crate) fn is_unlimited(identity: &Identity, cluster: &Cluster) -> bool {
    // External login services may name any group, so `TENANT_ADMINS` counts only with a tenant's own credential.
    let is_tenant = identity.kind == IdentityKind::Tenant && identity.is_in(TENANT_ADMINS);
    identity.kind == IdentityKind::ControlPlane
        || identity.scope.covers(cluster) && (is_tenant || identity.is_in(MASTERS))
}

/// Whether an admin key with the role `view` may perform the action in `attributes`. RBAC bindings are ignored, because
/// tenants write them and must not be able to give more rights to an operator's key.
fn may_view(attributes: &Attributes) -> bool {
    let Attributes { verb, group, resource, subresource, .. } = attributes;
    match (group.as_str(), resource.as_str()) {
        ("", "secrets") => false,
        ("authentication.k8s.io", "selfsubjectreviews")
        | ("authorization.k8s.io", "selfsubjectaccessreviews" | "selfsubjectrulesreviews") => verb == "create",
        // A GET of other subresources, such as `exec` and `proxy`, does more than read.
        _ => {
            matches!(verb.as_str(), "get" | "list" | "watch")
                && matches!(subresource.as_str(), "" | "status" | "scale" | "log")
        }
    }
}

/// Returns the grant that allows `identity` to perform the action in `attributes` in `cluster`, or `None` if nothing
/// allows it. The roles come from an index that all requests share, so they may be newer than `view`.
pub(crate) fn allows(
    authorizer: &Authorizer,
    view: &View,
    cluster: &Cluster,
    identity: &Identity,
    attributes: &Attributes,
) -> Result<Option<Grant>, ReadError> {
    if is_unlimited(identity, cluster) {
        return Ok(Some(Grant::default()));
    }
    if identity.kind == IdentityKind::Admin {
        return Ok(may_view(attributes).then(Grant::default));
    }

    if !identity.scope.covers(cluster) {
        return Ok(None);
    }

    if let Some(node) = node::node_of(identity)
        && node::allows(authorizer, view, cluster, node, attributes)?
    {
        return Ok(Some(Grant::default()));
    }

    read_roles(authorizer, view, cluster, |roles| roles.grant(identity, attributes))
}

/// Whether `identity` may get or list at least one kind of object in `cluster`. If not, the caller need not search the
/// cluster's history of changes, because it could show none of the changed objects to `identity`.
pub(crate) fn may_read_objects(
    authorizer: &Authorizer,
    view: &View,
    cluster: &Cluster,
    identity: &Identity,
) -> Result<bool, ReadError> {
    if is_unlimited(identity, cluster) || identity.kind == IdentityKind::Admin || node::node_of(identity).is_some() {
        return Ok(true);
    }

    let reads = |rule: &Rule| {
        !rule.resources.is_empty() && rule.verbs.iter().any(|verb| matches!(verb.as_str(), "get" | "list" | "*"))
    };
    read_roles(authorizer, view, cluster, |roles| roles.has_rule(identity, reads))
}

/// Works like [`allows`], but without a grant it returns the 403 that Kubernetes gives.
pub fn check(
    authorizer: &Authorizer,
    view: &View,
    cluster: &Cluster,
    identity: &Identity,
    attributes: &Attributes,
) -> Result<Grant, Problem> {
    allows(authorizer, view, cluster, identity, attributes)?.ok_or_else(|| refusal(identity, attributes))
}

/// Returns the rules that apply to `identity` in `namespace`.
pub(crate) fn rules(
    authorizer: &Authorizer,
    view: &View,
    cluster: &Cluster,
    identity: &Identity,
    namespace: &str,
) -> Result<Vec<Rule>, ReadError> {
    let mut held = read_roles(authorizer, view, cluster, |roles| roles.held(identity, namespace))?;
    // Many small bindings may name one large role, whose rules are listed only once.
    let mut seen = std::collections::HashSet::new();
    held.retain(|held| seen.insert(held.rules.as_ptr()));

    let all = if is_unlimited(identity, cluster) { Rule::everything().to_vec() } else { Vec::new() };
    Ok(all.into_iter().chain(held.iter().flat_map(|held| held.rules.iter().cloned())).collect())
}

fn refusal(identity: &Identity, attributes: &Attributes) -> Problem {
    let Attributes { verb, group, resource, subresource, namespace, name, path, .. } = attributes;
    if !path.is_empty() {
        return Status::denied_path(&identity.user, verb, path).into();
    }

    Status::denied(Attempt {
        user: &identity.user,
        verb,
        resource: Resource { group, plural: resource, kind: "" },
        subresource,
        namespace: Some(namespace.as_str()).filter(|namespace| !namespace.is_empty()),
        name,
    })
    .into()
}

pub(crate) fn read_roles<T>(
    authorizer: &Authorizer,
    view: &View,
    cluster: &Cluster,
    read: impl FnOnce(&Roles) -> T,
) -> Result<T, ReadError> {
    read_index(&authorizer.roles, view, cluster, read)
}

/// Reads the index of `cluster`. `view` may include operations that are not committed yet. Those operations are left
/// out here, because all requests share the index and must only see committed state.
fn read_index<I: Index, T>(
    indexes: &Indexes<I>,
    view: &View,
    cluster: &Cluster,
    read: impl FnOnce(&I) -> T,
) -> Result<T, ReadError> {
    indexes.newest(&view.at(view.revision())?, &cluster.id, read)
}

#[cfg(test)]
mod tests;
