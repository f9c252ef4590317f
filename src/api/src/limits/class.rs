//! [`Class`]: the classes of requests that have limits. The two tables here say which class a request of either API has.

use http::Method;

use crate::authz::Attributes;
use crate::quilt::path::{AgentVerb, Credential, Route};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    List,
    Get,
    Write,
    Delete,
    /// Not counted. Only the watches that are open at once are limited.
    Watch,
}

impl Class {
    pub(crate) const COUNTED: [Self; 4] = [Self::List, Self::Get, Self::Write, Self::Delete];

    /// Its name in metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Get => "get",
            Self::Write => "write",
            Self::Delete => "delete",
            Self::Watch => "watch",
        }
    }
}

/// The classes of RBAC's verbs.
const VERBS: [(&str, Class); 8] = [
    ("list", Class::List),
    ("get", Class::Get),
    ("watch", Class::Watch),
    ("create", Class::Write),
    ("update", Class::Write),
    ("patch", Class::Write),
    ("delete", Class::Delete),
    ("deletecollection", Class::Delete),
];

/// Groups whose resources have no limits: questions about access, and the leases of nodes and of leader election. Whoever
/// is refused these stops working.
const FREE_GROUPS: [&str; 3] = ["authentication.k8s.io", "authorization.k8s.io", "coordination.k8s.io"];

/// The class of a request of the Kubernetes API; `None` if it has no limit.
pub(crate) fn of_resource(attributes: &Attributes) -> Option<Class> {
    if attributes.resource.is_empty() || FREE_GROUPS.contains(&attributes.group.as_str()) {
        return None;
    }
    // Clients begin these with GET or POST, and neither changes an object.
    if matches!(attributes.subresource.as_str(), "exec" | "attach" | "portforward") {
        return Some(Class::Get);
    }
    VERBS.into_iter().find_map(|(verb, class)| (verb == attributes.verb).then_some(class))
}

/// The class of a request of the Quilt API; `None` if it has no limit: heartbeats are leases, the uses of join tokens are
/// limited anyway, and operators are exempt.
pub(crate) fn of_route(route: &Route<'_>, method: &Method) -> Option<Class> {
    if !matches!(route.credential(), Credential::Tenant | Credential::NodeToken) {
        return None;
    }
    Some(match route {
        Route::Agent { verb: AgentVerb::Heartbeat, .. } => return None,
        // Agents wait there for changes.
        Route::Agent { verb: AgentVerb::Placements, .. } => Class::Watch,
        // They are sent with POST, but change nothing.
        Route::Schema | Route::Validate | Route::Diff | Route::Export => Class::Get,
        _ if *method == Method::DELETE => Class::Delete,
        _ if *method != Method::GET => Class::Write,
        Route::Clusters
        | Route::Nodes { .. }
        | Route::Workloads { .. }
        | Route::Placements { .. }
        | Route::Resources
        | Route::Agent { verb: AgentVerb::Peers, .. } => Class::List,
        _ => Class::Get,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quilt::openapi::{find, paths};

    #[test]
    fn resources_have_classes() {
        let class = |verb: &str, group: &str, resource: &str| {
            let (verb, group, resource) = (verb.into(), group.into(), resource.into());
            of_resource(&Attributes { verb, group, resource, ..Attributes::default() })
        };
        assert_eq!(class("list", "", "pods"), Some(Class::List));
        assert_eq!(class("patch", "apps", "deployments"), Some(Class::Write));
        assert_eq!(class("deletecollection", "", "pods"), Some(Class::Delete));
        assert_eq!(class("update", "coordination.k8s.io", "leases"), None);
        assert_eq!(class("create", "authorization.k8s.io", "selfsubjectaccessreviews"), None);
        assert_eq!(of_resource(&Attributes::path("get", "/apis")), None);
        let exec = Attributes { subresource: "exec".into(), resource: "pods".into(), ..Attributes::default() };
        assert_eq!(of_resource(&Attributes { verb: "create".into(), ..exec }), Some(Class::Get));
    }

    /// Every route for tenants has a class for each of its methods.
    #[test]
    fn routes_have_classes() {
        let class = |method: Method, path: &str| of_route(&find(path).expect("a route").1, &method);
        for (method, path, expected) in [
            (Method::GET, "/api/clusters", Some(Class::List)),
            (Method::POST, "/api/clusters", Some(Class::Write)),
            (Method::GET, "/api/clusters/c", Some(Class::Get)),
            (Method::DELETE, "/api/clusters/c", Some(Class::Delete)),
            (Method::POST, "/api/k8s/validate", Some(Class::Get)),
            (Method::POST, "/api/agent/clusters/c/nodes/n/heartbeat", None),
            (Method::GET, "/api/admin/tenants", None),
            (Method::GET, "/health", None),
        ] {
            assert_eq!(class(method, path), expected, "{path}");
        }
        for path in paths().filter(|path| path.credential() == Credential::Tenant) {
            for operation in path.operations {
                let method = operation.method.parse().expect("a method");
                assert!(class(method, path.template).is_some(), "{} {}", operation.method, path.template);
            }
        }
    }
}
