//! Kinds and fields that are stored and served but have no effect. Clients that send them get a warning, so that
//! nothing is ignored silently.
//!
//! The fields are those of a Pod spec that the section `node` of `src/objects/differences.yaml` lists.

use std::sync::LazyLock;

use quilt_shares::allowance;
use quilt_values::document::yaml;
use quilt_values::field::{self, is_set};
use serde_json::Value;

use crate::kinds::{Kind, pod_spec};

/// The kinds without effect: group, kind, and the explanation in the warning.
const KINDS: [(&str, &str, &str); 6] = [
    ("flowcontrol.apiserver.k8s.io", "FlowSchema", "requests are not classified"),
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration", "requests are not classified"),
    ("resource.k8s.io", "DeviceClass", "no devices are allocated"),
    ("resource.k8s.io", "ResourceClaim", "no devices are allocated"),
    ("resource.k8s.io", "ResourceClaimTemplate", "no devices are allocated"),
    ("resource.k8s.io", "ResourceSlice", "no devices are allocated"),
];

/// The paths of the fields of a Pod spec that have no effect, each with the text of its warning. A path covers every
/// item of a list.
static POD_FIELDS: LazyLock<Vec<(Vec<String>, String)>> = LazyLock::new(|| {
    let parsed = allowance::exempt(|| yaml(include_bytes!("../../differences.yaml")));
    let table = parsed.expect("the table is valid: a test checks it").value;

    let fields = table.get("node").and_then(Value::as_array).into_iter().flatten().flat_map(|row| {
        let paths = field::items(&row["fields"], &[]).iter().filter_map(Value::as_str);
        paths.map(|path| {
            (path.split('.').map(str::to_owned).collect(), row["warning"].as_str().unwrap_or_default().to_owned())
        })
    });
    fields.collect()
});

/// Returns one warning for the kind, or one for each field that is set and has no effect.
#[must_use]
pub fn warnings(kind: &Kind, object: &Value) -> Vec<String> {
    if let Some(effect) = find_missing_effect(kind) {
        return vec![format!("{} has no effect here yet: {effect}", kind.kind)];
    }

    let Some(at) = pod_spec::path(kind) else { return Vec::new() };
    let Some(spec) = field::get(object, at) else { return Vec::new() };

    let present = POD_FIELDS.iter().filter(|(path, _)| is_set(spec, path));
    present.map(|(path, warning)| format!("{}.{} {warning}", at.join("."), path.join("."))).collect()
}

/// Returns the explanation for the warning, such as "no devices are allocated", if objects of this kind are stored but
/// have no effect.
#[must_use]
pub fn find_missing_effect(kind: &Kind) -> Option<&'static str> {
    let found = KINDS.iter().find(|(group, name, _)| *group == kind.group && *name == kind.kind);
    found.map(|(_, _, effect)| *effect)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::registry::registry;

    /// Every listed kind and field exists.
    #[test]
    fn listed_kinds_and_fields_exist() {
        let known =
            |group: &str, name: &str| registry().kinds().iter().any(|kind| kind.group == group && kind.kind == name);
        for (group, name, _) in KINDS {
            assert!(known(group, name), "{group} {name}");
        }

        for (group, name, at) in pod_spec::PATHS {
            let kind = registry().kind(group, "v1", name).expect("a kind");
            for (path, warning) in POD_FIELDS.iter() {
                assert!(warning.starts_with("has no effect"), "{warning}");
                let path = format!("{}.{}", at.join("."), path.join("."));
                assert!(kind.node().path(&path).is_some(), "{name} {path}");
            }
        }
    }

    /// A kind or a field gets one warning, however often the field is set. Supported kinds and fields get none.
    #[test]
    fn one_warning_each() {
        let kind = |group, name| registry().kind(group, "v1", name).expect("a kind");
        let pod = json!({"spec": {
            "containers": [
                {"name": "a", "lifecycle": {"postStart": {"exec": {"command": ["a"]}}}},
                {"name": "b", "lifecycle": {"postStart": {"exec": {"command": ["b"]}}, "preStop": {"sleep": {"seconds": 1}}}}],
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}},
            "resourceClaims": [{"name": "a"}, {"name": "b"}], "activeDeadlineSeconds": 5}});
        let expected = |at: &str| [format!("{at}.resourceClaims has no effect here yet, and the Pod does not start")];
        assert_eq!(warnings(kind("", "Pod"), &pod), expected("spec"));

        let deployment = json!({"spec": {"template": pod}});
        assert_eq!(warnings(kind("apps", "Deployment"), &deployment), expected("spec.template.spec"));

        let class = warnings(kind("resource.k8s.io", "DeviceClass"), &json!({}));
        assert_eq!(class, ["DeviceClass has no effect here yet: no devices are allocated"]);

        assert!(warnings(kind("", "ConfigMap"), &pod).is_empty());
        assert!(warnings(kind("", "Pod"), &json!({"spec": {"containers": [{"name": "a"}]}})).is_empty());
    }
}
