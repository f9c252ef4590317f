//! The scopes of a ResourceQuota, such as `BestEffort` or a priority class. A quota applies only to objects that are in
//! all of its scopes.

use quilt_values::amounts::quality_of_service;
use quilt_values::field;
use serde_json::Value;

use super::Resource;
use crate::rules::validate::policy::{PRIORITY_CLASS, VOLUME_ATTRIBUTES_CLASS};

/// One condition of a quota's spec.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub(crate) name: &'a str,
    pub(crate) operator: &'a str,
    pub(crate) values: &'a [Value],
}

/// All scopes of a quota: its `scopes`, and the expressions of its `scopeSelector`.
pub(crate) fn of_quota(spec: &Value) -> impl Iterator<Item = Scope<'_>> {
    let named = field::items(spec, &["scopes"]).iter().filter_map(Value::as_str);
    let named = named.map(|name| Scope { name, operator: "Exists", values: &[] });
    let expressions = field::items(spec, &["scopeSelector", "matchExpressions"]).iter();
    named.chain(expressions.map(|expression| Scope {
        name: field::text_or_empty(expression, &["scopeName"]),
        operator: field::text_or_empty(expression, &["operator"]),
        values: field::items(expression, &["values"]),
    }))
}

/// Whether a quota with this spec applies to `object`.
#[must_use]
pub fn select(spec: &Value, resource: Resource<'_>, object: &Value) -> bool {
    of_quota(spec).all(|scope| scope.has(resource, object))
}

impl Scope<'_> {
    fn has(&self, resource: Resource<'_>, object: &Value) -> bool {
        if resource.is("persistentvolumeclaims") && self.name == VOLUME_ATTRIBUTES_CLASS {
            return self.any_value(&volume_attributes_classes(object));
        }
        if !resource.is("pods") {
            return false;
        }

        let has_deadline = field::int(object, &["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0);
        match self.name {
            "Terminating" => has_deadline,
            "NotTerminating" => !has_deadline,
            "BestEffort" => quality_of_service(object) == "BestEffort",
            "NotBestEffort" => quality_of_service(object) != "BestEffort",
            PRIORITY_CLASS => {
                let class = field::text(object, &["spec", "priorityClassName"]).filter(|class| !class.is_empty());
                self.any_value(class.as_slice())
            }
            "CrossNamespacePodAffinity" => crosses_namespaces(object),
            _ => false,
        }
    }

    /// Whether the values `found` in an object, or their absence, satisfy the scope's operator.
    fn any_value(&self, found: &[&str]) -> bool {
        let is_listed = |value: &&str| self.values.iter().any(|listed| listed.as_str() == Some(value));
        match self.operator {
            "In" => found.iter().any(is_listed),
            "NotIn" => found.is_empty() || found.iter().any(|value| !is_listed(value)),
            "DoesNotExist" => found.is_empty(),
            _ => !found.is_empty(),
        }
    }
}

/// Returns the VolumeAttributesClasses that a claim has or is about to get.
fn volume_attributes_classes(claim: &Value) -> Vec<&str> {
    const PLACES: [&[&str]; 3] = [
        &["spec", "volumeAttributesClassName"],
        &["status", "currentVolumeAttributesClassName"],
        &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"],
    ];
    let names = PLACES.iter().filter_map(|path| field::text(claim, path));
    names.filter(|name| !name.is_empty()).collect()
}

/// Whether a Pod has affinity rules about Pods of other namespaces.
fn crosses_namespaces(pod: &Value) -> bool {
    let crosses = |term: &Value| {
        !field::items(term, &["namespaces"]).is_empty() || field::get(term, &["namespaceSelector"]).is_some()
    };
    ["podAffinity", "podAntiAffinity"].into_iter().any(|rule| {
        let terms = |list| field::items(pod, &["spec", "affinity", rule, list]);
        terms("requiredDuringSchedulingIgnoredDuringExecution").iter().any(crosses)
            || terms("preferredDuringSchedulingIgnoredDuringExecution")
                .iter()
                .filter_map(|preferred| field::get(preferred, &["podAffinityTerm"]))
                .any(crosses)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PODS: Resource<'_> = Resource::new("", "pods");

    /// Each scope splits Pods in two groups. Objects of other kinds are in no scope.
    #[test]
    fn scopes_of_pods() {
        let plain = json!({"spec": {"containers": [{"name": "a"}]}});
        let term = json!({"topologyKey": "a", "namespaces": ["b"]});
        let special = json!({"spec": {"activeDeadlineSeconds": 5, "containers": [{"resources": {"requests": {"cpu": "1"}}}],
            "affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}}}});

        for (scope, of_plain) in [
            ("Terminating", false),
            ("NotTerminating", true),
            ("BestEffort", true),
            ("NotBestEffort", false),
            ("CrossNamespacePodAffinity", false),
        ] {
            let spec = json!({"scopes": [scope]});
            assert_eq!(select(&spec, PODS, &plain), of_plain, "{scope}");
            assert_eq!(select(&spec, PODS, &special), !of_plain, "{scope}");
            assert!(!select(&spec, Resource::new("", "services"), &plain), "{scope}");
        }

        assert!(select(&json!({}), PODS, &plain));
        assert!(!select(&json!({"scopes": ["BestEffort", "Terminating"]}), PODS, &plain), "it needs both");
    }

    /// Quotas select Pods by their priority class, and claims by their volume attributes class.
    #[test]
    fn selectors_compare_values() {
        let spec = |scope: &str, operator: &str| {
            let values = if operator.ends_with("In") { json!(["high"]) } else { json!([]) };
            json!({"scopeSelector": {"matchExpressions": [{"scopeName": scope, "operator": operator, "values": values}]}})
        };
        let pod = |class: &str| json!({"spec": {"priorityClassName": class}});

        for (operator, expected) in [("In", "high"), ("NotIn", "low,"), ("Exists", "high,low"), ("DoesNotExist", "")] {
            for class in ["high", "low", ""] {
                let found = select(&spec(PRIORITY_CLASS, operator), PODS, &pod(class));
                assert_eq!(found, expected.split(',').any(|name| name == class), "{operator} {class:?}");
            }
        }

        let claim = json!({"spec": {"volumeAttributesClassName": "high"}});
        let claims = Resource::new("", "persistentvolumeclaims");
        assert!(select(&spec(VOLUME_ATTRIBUTES_CLASS, "In"), claims, &claim));
        assert!(!select(&spec(VOLUME_ATTRIBUTES_CLASS, "In"), claims, &json!({})));
    }
}
