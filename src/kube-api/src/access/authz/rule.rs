//! [`Rule`]: one rule of a Role or ClusterRole, and whether it allows a request or covers another rule.

use quilt_values::field;
use serde_json::{Map, Value, json};

use super::Attributes;

const ALL: &str = "*";

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rule {
    pub verbs: Vec<String>,
    pub groups: Vec<String>,
    /// The resources, in forms such as `pods`, `pods/log`, `*/scale` or `*`.
    pub resources: Vec<String>,
    /// The names of objects. An empty list stands for all names.
    pub names: Vec<String>,
    /// Paths that are not resources. A `*` at the end stands for everything that follows.
    pub(crate) urls: Vec<String>,
}

fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == wanted)
}

fn has_or_all(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == ALL || item == wanted)
}

/// Whether `pattern`, which may end in `*`, covers `url`, which may be a pattern too.
pub(crate) fn url_covers(pattern: &str, url: &str) -> bool {
    pattern == url || pattern.strip_suffix('*').is_some_and(|start| url.starts_with(start.trim_end_matches('*')))
}

/// Whether `resource`, an item of a rule, covers `wanted` with `subresource`.
fn resource_covers(resource: &str, wanted: &str, subresource: &str) -> bool {
    if resource == ALL {
        return true;
    }
    match resource.split_once('/') {
        None => subresource.is_empty() && resource == wanted,
        Some((parent, part)) => !subresource.is_empty() && part == subresource && (parent == ALL || parent == wanted),
    }
}

impl Rule {
    /// Returns the rules that allow everything, for a user whom no role limits.
    pub(crate) fn everything() -> [Self; 2] {
        let all = || vec![ALL.to_owned()];
        [
            Self { verbs: all(), groups: all(), resources: all(), ..Self::default() },
            Self { verbs: all(), urls: all(), ..Self::default() },
        ]
    }

    /// Reads the `rules` of a role.
    pub(crate) fn list_from_role(role: &Value) -> Vec<Self> {
        field::items(role, &["rules"]).iter().map(Self::read).collect()
    }

    fn read(rule: &Value) -> Self {
        let texts = |field: &str| {
            let items = field::items(rule, &[field]).iter();
            items.filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Self {
            verbs: texts("verbs"),
            groups: texts("apiGroups"),
            resources: texts("resources"),
            names: texts("resourceNames"),
            urls: texts("nonResourceURLs"),
        }
    }

    /// Returns the rule as a `PolicyRule`.
    pub fn to_json(&self) -> Value {
        let lists = [
            ("verbs", &self.verbs),
            ("apiGroups", &self.groups),
            ("resources", &self.resources),
            ("resourceNames", &self.names),
            ("nonResourceURLs", &self.urls),
        ];
        let set = lists.into_iter().filter(|(_, list)| !list.is_empty());
        Value::Object(set.map(|(field, list)| (field.to_owned(), json!(list))).collect::<Map<_, _>>())
    }

    pub fn allows(&self, attributes: &Attributes) -> bool {
        let Attributes { verb, group, resource, subresource, name, path, .. } = attributes;
        if !has_or_all(&self.verbs, verb) {
            return false;
        }

        if !path.is_empty() {
            return self.urls.iter().any(|url| url_covers(url, path));
        }

        has_or_all(&self.groups, group)
            && self.resources.iter().any(|own| resource_covers(own, resource, subresource))
            && (self.names.is_empty() || has(&self.names, name))
    }

    /// Whether this rule grants `part`, which is one permission of another rule: one verb on one resource or URL.
    pub(crate) fn covers(&self, part: &Permission<'_>) -> bool {
        match *part {
            Permission::Url { verb, url } => {
                has_or_all(&self.verbs, verb) && self.urls.iter().any(|own| url_covers(own, url))
            }
            Permission::Resource { verb, group, resource, name } => {
                let (parent, subresource) = resource.split_once('/').unwrap_or((resource, ""));
                has_or_all(&self.verbs, verb)
                    && has_or_all(&self.groups, group)
                    && self.resources.iter().any(|own| own == resource || resource_covers(own, parent, subresource))
                    && (self.names.is_empty() || name.is_some_and(|name| has(&self.names, name)))
            }
        }
    }

    /// Splits the rule into single permissions: one for each combination of its lists.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Permission<'_>> {
        let names: Vec<Option<&str>> = if self.names.is_empty() {
            vec![None]
        } else {
            self.names.iter().map(|name| Some(name.as_str())).collect()
        };

        let resources = self.groups.iter().flat_map(move |group| {
            let names = names.clone();
            self.resources.iter().flat_map(move |resource| {
                let names = names.clone();
                self.verbs.iter().flat_map(move |verb| {
                    names.clone().into_iter().map(move |name| Permission::Resource { verb, group, resource, name })
                })
            })
        });

        let urls = self.urls.iter().flat_map(|url| self.verbs.iter().map(move |verb| Permission::Url { verb, url }));
        resources.chain(urls)
    }
}

/// The smallest part of a rule, which a single other rule either covers or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission<'a> {
    Resource { verb: &'a str, group: &'a str, resource: &'a str, name: Option<&'a str> },
    Url { verb: &'a str, url: &'a str },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(value: &Value) -> Rule {
        Rule::read(value)
    }

    fn on(verb: &str, group: &str, resource: &str, name: &str) -> Attributes {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        Attributes {
            verb: verb.into(),
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            name: name.into(),
            ..Attributes::default()
        }
    }

    /// Every list has to match. A resource does not include its subresources, and `*/scale` matches only `scale`.
    #[test]
    fn resources() {
        let pods = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "*/scale"]});
        let named = json!({"verbs": ["*"], "apiGroups": ["apps"], "resources": ["*"], "resourceNames": ["web"]});
        let cases = [
            (&pods, on("get", "", "pods", "a"), true),
            (&pods, on("get", "", "pods", ""), true),
            (&pods, on("list", "", "pods", ""), false),
            (&pods, on("get", "apps", "pods", "a"), false),
            (&pods, on("get", "", "pods/log", "a"), false),
            (&pods, on("get", "", "replicationcontrollers/scale", "a"), true),
            (&pods, on("get", "", "replicationcontrollers", "a"), false),
            (&pods, on("get", "", "replicationcontrollers/status", "a"), false),
            (&named, on("delete", "apps", "deployments", "web"), true),
            (&named, on("patch", "apps", "deployments/status", "web"), true),
            (&named, on("delete", "apps", "deployments", "other"), false),
            (&named, on("list", "apps", "deployments", ""), false),
            (&named, on("create", "apps", "deployments", ""), false),
            (&pods, Attributes::path("get", "/pods"), false),
        ];
        for (value, attributes, expected) in cases {
            assert_eq!(rule(value).allows(&attributes), expected, "{value} {attributes:?}");
        }
    }

    #[test]
    fn paths_that_are_not_resources() {
        let apis = rule(&json!({"verbs": ["get"], "nonResourceURLs": ["/apis/*", "/version"]}));
        let all = rule(&json!({"verbs": ["*"], "nonResourceURLs": ["*"]}));
        for (verb, path, expected) in [
            ("get", "/version", true),
            ("get", "/version/x", false),
            ("get", "/apis", false),
            ("get", "/apis/apps/v1", true),
            ("post", "/apis/apps", false),
        ] {
            assert_eq!(apis.allows(&Attributes::path(verb, path)), expected, "{verb} {path}");
            assert!(all.allows(&Attributes::path(verb, path)));
        }
        assert!(!all.allows(&on("get", "", "pods", "")));

        let [resources, urls] = Rule::everything();
        assert!(resources.allows(&on("get", "a", "b/c", "d")));
        assert!(urls.allows(&Attributes::path("get", "/x")));
    }

    /// The parts of a rule are covered by the rule itself, and permissions that it does not grant are not.
    #[test]
    fn parts_of_rules() {
        let own = rule(&json!({"verbs": ["get", "list"], "apiGroups": ["", "apps"], "resources": ["a", "b/c", "*/d"],
            "resourceNames": ["x", "y"]}));
        assert_eq!(own.parts().count(), 2 * 2 * 3 * 2);
        assert!(own.parts().all(|part| own.covers(&part)));

        let part = |verb, resource, name| Permission::Resource { verb, group: "", resource, name };
        assert!(own.covers(&part("get", "any/d", Some("x"))));
        assert!(!own.covers(&part("get", "a", None)), "all names are more than some");
        assert!(!own.covers(&part("*", "a", Some("x"))));
        assert!(!own.covers(&part("get", "*", Some("x"))));
        assert!(!own.covers(&part("get", "b", Some("x"))));

        let urls = rule(&json!({"verbs": ["get"], "nonResourceURLs": ["/a/*"]}));
        assert!(urls.covers(&Permission::Url { verb: "get", url: "/a/b/*" }));
        assert!(!urls.covers(&Permission::Url { verb: "get", url: "/*" }));
    }
}
