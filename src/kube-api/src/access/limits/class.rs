//! [`Class`]: the classes of requests that have separate rate limits, and which class a request of the Kubernetes API
//! has.

use crate::access::authz::Attributes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    List,
    Get,
    Write,
    Delete,
    /// This class has no rate limit. Only the number of watches that are open at once is limited.
    Watch,
}

impl Class {
    pub(crate) const COUNTED: [Self; 4] = [Self::List, Self::Get, Self::Write, Self::Delete];

    /// Returns the name of the class in metrics.
    pub const fn name(self) -> &'static str {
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

/// Returns the class of a request of the Kubernetes API, or `None` if the request has no limit.
pub(crate) fn classify_resource_request(attributes: &Attributes) -> Option<Class> {
    if attributes.resource.is_empty() {
        return None;
    }

    // Clients open these streams with GET or POST, and neither changes an object.
    if matches!(attributes.subresource.as_str(), "exec" | "attach" | "portforward") {
        return Some(Class::Get);
    }

    VERBS.into_iter().find_map(|(verb, class)| (verb == attributes.verb).then_some(class))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_have_classes() {
        let class = |verb: &str, group: &str, resource: &str| {
            let verb = verb.into();
            let group = group.into();
            let resource = resource.into();
            classify_resource_request(&Attributes { verb, group, resource, ..Attributes::default() })
        };

        assert_eq!(class("list", "", "pods"), Some(Class::List));
        assert_eq!(class("patch", "apps", "deployments"), Some(Class::Write));
        assert_eq!(class("deletecollection", "", "pods"), Some(Class::Delete));
        assert_eq!(classify_resource_request(&Attributes::path("get", "/apis")), None);

        let exec = Attributes { subresource: "exec".into(), resource: "pods".into(), ..Attributes::default() };
        assert_eq!(classify_resource_request(&Attributes { verb: "create".into(), ..exec }), Some(Class::Get));
    }
}
