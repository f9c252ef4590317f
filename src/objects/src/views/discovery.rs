//! Builds the discovery documents (`/api`, `/apis`), from which clients learn the served groups, versions and
//! resources. The plain format has one document for each version of a group, and the aggregated format has all in one.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use serde_json::{Map, Value, json};

use crate::kinds::registry::Registry;
use crate::kinds::{Kind, Scope, Subresource, Verb, api_version, rank_version};

/// The built-in and custom kinds to list, and a filter for their subresources.
#[derive(Clone, Debug)]
pub struct Catalogue<'a> {
    kinds: Vec<&'a Kind>,
    serves: fn(&Kind, &Subresource) -> bool,
}

impl<'a> From<&'a Registry> for Catalogue<'a> {
    fn from(registry: &'a Registry) -> Self {
        Self { kinds: registry.kinds().iter().map(Arc::as_ref).collect(), serves: |_, _| true }
    }
}

impl<'a> Catalogue<'a> {
    /// Adds `kinds`, which may be custom ones.
    #[must_use]
    pub fn with(mut self, kinds: impl IntoIterator<Item = &'a Kind>) -> Self {
        self.kinds.extend(kinds);
        self
    }

    /// Keeps only the kinds and subresources for which the two functions return true.
    #[must_use]
    pub fn only(mut self, kinds: fn(&Kind) -> bool, subresources: fn(&Kind, &Subresource) -> bool) -> Self {
        self.kinds.retain(|kind| kinds(kind));
        self.serves = subresources;
        self
    }

    #[must_use]
    pub fn kinds(&self) -> &[&'a Kind] {
        &self.kinds
    }

    pub(crate) fn subresources<'k>(&self, kind: &'k Kind) -> impl Iterator<Item = &'k Subresource> + use<'k> {
        let serves = self.serves;
        kind.subresources.iter().filter(move |sub| serves(kind, sub))
    }

    /// Returns every group and version once: the core group first, then the other groups in the order of discovery.
    #[must_use]
    pub fn group_versions(&self) -> Vec<(&'a str, &'a str)> {
        let groups = std::iter::once("").chain(self.groups());
        groups.flat_map(|group| self.versions(group).into_iter().map(move |version| (group, version))).collect()
    }

    /// The kinds of one group and version, ordered by plural.
    #[must_use]
    pub fn of(&self, group: &str, version: &str) -> Vec<&'a Kind> {
        let mut kinds: Vec<&'a Kind> =
            self.kinds.iter().copied().filter(|kind| kind.group == group && kind.version == version).collect();
        kinds.sort_by(|a, b| a.plural.cmp(&b.plural));
        kinds
    }

    /// Returns all groups except the core group, in the order in which clients resolve a short name.
    fn groups(&self) -> Vec<&'a str> {
        let groups: BTreeSet<&'a str> =
            self.kinds.iter().map(|kind| &*kind.group).filter(|group| !group.is_empty()).collect();
        let mut groups: Vec<&'a str> = groups.into_iter().collect();

        let place = |group: &str| BUILT_IN.iter().position(|known| *known == group).unwrap_or(BUILT_IN.len());
        groups.sort_by_key(|group| (*group == LAST, place(group), *group));
        groups
    }

    /// The versions of a group, preferred one first.
    fn versions(&self, group: &str) -> Vec<&'a str> {
        let versions: BTreeSet<&'a str> =
            self.kinds.iter().filter(|kind| kind.group == group).map(|kind| &*kind.version).collect();
        let mut versions: Vec<&'a str> = versions.into_iter().collect();
        versions.sort_by(|a, b| rank_version(b).cmp(&rank_version(a)).then_with(|| a.cmp(b)));
        versions
    }
}

/// The groups of Kubernetes, in its own order. Groups of custom resources follow, ordered by name.
const BUILT_IN: [&str; 20] = [
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];
/// The group that has to come last. Its resources are named `pods` and `nodes` like those of the core group, and
/// clients resolve a name to the first group that has it.
const LAST: &str = "metrics.k8s.io";

/// Builds the document of `/api`.
#[must_use]
pub fn core_versions() -> Value {
    json!({"kind": "APIVersions", "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": ""}]})
}

/// Builds the document of `/apis`.
pub fn groups(catalogue: &Catalogue<'_>) -> Value {
    let groups: Vec<Value> = catalogue.groups().into_iter().map(|group| group_value(catalogue, group)).collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// Builds the document of `/apis/{group}`. Returns `None` for a group that is not served.
pub fn group(catalogue: &Catalogue<'_>, group: &str) -> Option<Value> {
    if group.is_empty() || catalogue.versions(group).is_empty() {
        return None;
    }

    let mut value = group_value(catalogue, group);
    let map = value.as_object_mut()?;
    map.insert("kind".to_owned(), "APIGroup".into());
    map.insert("apiVersion".to_owned(), "v1".into());
    Some(value)
}

fn group_value(catalogue: &Catalogue<'_>, group: &str) -> Value {
    let version = |version: &str| json!({"groupVersion": api_version(group, version), "version": version});
    let versions: Vec<Value> = catalogue.versions(group).into_iter().map(version).collect();
    let preferred = versions.first().cloned().unwrap_or_default();
    json!({"name": group, "versions": versions, "preferredVersion": preferred})
}

fn verb_names(verbs: &[Verb]) -> Vec<&'static str> {
    verbs.iter().map(|verb| verb.name()).collect()
}

/// Builds the document of `/api/v1` or `/apis/{group}/{version}`. Returns `None` for a version that is not served.
pub fn resources(catalogue: &Catalogue<'_>, group: &str, version: &str) -> Option<Value> {
    let kinds = catalogue.of(group, version);
    if kinds.is_empty() {
        return None;
    }

    let mut resources = Vec::new();
    for kind in kinds {
        resources.push(resource(kind));
        resources.extend(catalogue.subresources(kind).map(|sub| plain_subresource(kind, sub)));
    }

    Some(
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api_version(group, version), "resources": resources}),
    )
}

fn resource(kind: &Kind) -> Value {
    let mut out = json!({"name": kind.plural, "singularName": kind.singular, "namespaced": kind.is_namespaced(),
        "kind": kind.kind, "verbs": verb_names(&kind.verbs)});
    short_names_and_categories(kind, &mut out);
    if let Some(hash) = storage_version_hash(kind) {
        quilt_values::field::set(&mut out, &["storageVersionHash"], hash);
    }
    out
}

/// A hash that changes with the storage version. Kinds that are not stored have none.
fn storage_version_hash(kind: &Kind) -> Option<String> {
    const BYTES: usize = 8;
    if !kind.allows(Verb::Watch) {
        return None;
    }

    let stored = format!("{}/{}/{}", kind.storage_group, kind.storage_version, kind.kind);
    digest(&SHA256, stored.as_bytes()).as_ref().get(..BYTES).map(|hash| STANDARD.encode(hash))
}

fn short_names_and_categories(kind: &Kind, out: &mut Value) {
    for (key, words) in [("shortNames", &kind.short_names), ("categories", &kind.categories)] {
        if !words.is_empty() {
            quilt_values::field::set(out, &[key], words.iter().map(|word| Value::from(&**word)).collect::<Vec<_>>());
        }
    }
}

fn plain_subresource(kind: &Kind, sub: &Subresource) -> Value {
    let mut out = json!({"name": format!("{}/{}", kind.plural, sub.name), "singularName": "",
        "namespaced": kind.is_namespaced(), "kind": sub.kind.kind, "verbs": verb_names(&sub.verbs)});
    if sub.kind.group != kind.group || sub.kind.version != kind.version {
        quilt_values::field::set(&mut out, &["group"], &*sub.kind.group);
        quilt_values::field::set(&mut out, &["version"], &*sub.kind.version);
    }
    out
}

/// Builds the document of `/api` in the aggregated format.
pub fn aggregated_core(catalogue: &Catalogue<'_>) -> Value {
    aggregated(vec![aggregated_group(catalogue, "")])
}

/// Builds the document of `/apis` in the aggregated format.
pub fn aggregated_groups(catalogue: &Catalogue<'_>) -> Value {
    aggregated(catalogue.groups().into_iter().map(|group| aggregated_group(catalogue, group)).collect())
}

fn aggregated(items: Vec<Value>) -> Value {
    let mut out = Map::new();
    out.insert("kind".to_owned(), "APIGroupDiscoveryList".into());
    out.insert("apiVersion".to_owned(), "apidiscovery.k8s.io/v2".into());
    out.insert("metadata".to_owned(), json!({}));
    out.insert("items".to_owned(), items.into());
    Value::Object(out)
}

fn aggregated_group(catalogue: &Catalogue<'_>, group: &str) -> Value {
    let versions: Vec<Value> = catalogue
        .versions(group)
        .into_iter()
        .map(|version| {
            let resources: Vec<Value> =
                catalogue.of(group, version).into_iter().map(|kind| aggregated_resource(catalogue, kind)).collect();
            json!({"version": version, "resources": resources, "freshness": "Current"})
        })
        .collect();

    let metadata = if group.is_empty() {
        json!({"creationTimestamp": null})
    } else {
        json!({"name": group, "creationTimestamp": null})
    };
    json!({"metadata": metadata, "versions": versions})
}

fn response_kind(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

fn aggregated_resource(catalogue: &Catalogue<'_>, kind: &Kind) -> Value {
    let scope = match kind.scope {
        Scope::Cluster => "Cluster",
        Scope::Namespaced => "Namespaced",
    };

    let mut out = json!({"resource": kind.plural, "responseKind": response_kind(&kind.group, &kind.version, &kind.kind),
        "scope": scope, "singularResource": kind.singular, "verbs": verb_names(&kind.verbs)});
    short_names_and_categories(kind, &mut out);

    let subresources: Vec<Value> = catalogue
        .subresources(kind)
        .map(|sub| {
            json!({"subresource": sub.name, "verbs": verb_names(&sub.verbs),
                "responseKind": response_kind(&sub.kind.group, &sub.kind.version, &sub.kind.kind)})
        })
        .collect();
    if !subresources.is_empty() {
        quilt_values::field::set(&mut out, &["subresources"], subresources);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::registry::registry;

    fn built_in() -> Catalogue<'static> {
        registry().into()
    }

    /// Both formats list every kind once, with its verbs.
    #[test]
    fn both_forms_list_every_kind() {
        let core = aggregated_core(&built_in());
        let all = aggregated_groups(&built_in());
        for kind in registry().kinds() {
            let list = resources(&built_in(), &kind.group, &kind.version).expect("served");
            let plain: Vec<&Value> = list["resources"]
                .as_array()
                .expect("list")
                .iter()
                .filter(|resource| resource["name"] == json!(kind.plural))
                .collect();
            assert_eq!(plain.len(), 1, "{}", kind.plural);
            assert_eq!(plain[0]["kind"], json!(kind.kind));
            assert_eq!(plain[0]["verbs"].as_array().map(Vec::len), Some(kind.verbs.len()));

            let document = if kind.group.is_empty() { &core } else { &all };
            let found = document["items"].as_array().expect("items").iter().any(|group| {
                group["metadata"].get("name").and_then(Value::as_str).unwrap_or_default() == kind.group
                    && group["versions"].as_array().expect("versions").iter().any(|version| {
                        version["version"] == json!(kind.version)
                            && version["resources"].as_array().expect("resources").iter().any(|resource| {
                                resource["resource"] == json!(kind.plural)
                                    && resource["responseKind"]["kind"] == json!(kind.kind)
                            })
                    })
            });
            assert!(found, "{}/{} {}", kind.group, kind.version, kind.plural);
        }
    }

    /// The fields that clients read, and an order of groups in which core resources come first.
    #[test]
    fn documents() {
        let apps = resources(&built_in(), "apps", "v1").expect("served");
        let list = apps["resources"].as_array().expect("list");
        let scale = list.iter().find(|resource| resource["name"] == json!("deployments/scale")).expect("scale");
        assert_eq!(scale["group"], "autoscaling");
        assert_eq!(scale["version"], "v1");
        assert_eq!(scale["kind"], "Scale");

        let deployments = list.iter().find(|resource| resource["name"] == json!("deployments")).expect("deployments");
        assert_eq!(deployments["shortNames"], json!(["deploy"]));
        assert_eq!(deployments["singularName"], "deployment");
        assert_eq!(deployments["namespaced"], true);

        let listed = groups(&built_in());
        let names: Vec<&str> =
            listed["groups"].as_array().expect("groups").iter().filter_map(|group| group["name"].as_str()).collect();
        assert_eq!(names.last(), Some(&"metrics.k8s.io"));

        let autoscaling = group(&built_in(), "autoscaling").expect("served");
        assert_eq!(autoscaling["preferredVersion"]["version"], json!("v2"));

        assert!(group(&built_in(), "").is_none());
        assert!(group(&built_in(), "no.such").is_none());
        assert!(resources(&built_in(), "apps", "v1beta1").is_none());

        let served =
            Catalogue::from(registry()).only(|kind| kind.group != "metrics.k8s.io", |_, sub| sub.name != "exec");
        assert!(group(&served, "metrics.k8s.io").is_none());
        let core = resources(&served, "", "v1").expect("served");
        let names: Vec<&str> =
            core["resources"].as_array().expect("list").iter().filter_map(|one| one["name"].as_str()).collect();
        assert!(names.contains(&"pods/log"), "{names:?}");
        assert!(!names.contains(&"pods/exec"), "{names:?}");
    }

    /// The hashes equal those of kube-apiserver.
    #[test]
    fn storage_version_hashes() {
        let hash = |group, name| storage_version_hash(registry().kind(group, "v1", name).expect("a kind"));
        assert_eq!(hash("", "Pod").as_deref(), Some("xPOwRZ+Yhw8="));
        assert_eq!(hash("apps", "Deployment").as_deref(), Some("8aSe+NMegvE="));
        assert_eq!(hash("events.k8s.io", "Event"), hash("", "Event"));
        assert_eq!(hash("", "Binding"), None);
    }

    /// Versions sort as Kubernetes sorts them.
    #[test]
    fn versions_sort() {
        let mut versions = ["v1alpha1", "foo", "v1", "v2beta1", "v11", "v1beta2", "v2"];
        versions.sort_by(|a, b| rank_version(b).cmp(&rank_version(a)).then_with(|| a.cmp(b)));
        assert_eq!(versions, ["v11", "v2", "v1", "v2beta1", "v1beta2", "v1alpha1", "foo"]);
    }
}
