//! Adds aggregated APIs to the documents of [`crate::views::discovery`]. An [`Extension`] is a version of a group that
//! another server serves, registered by an APIService.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::kinds::rank_version;
use quilt_values::field;
use serde_json::{Value, json};

use crate::kinds::registry::registry;

/// The priorities that Kubernetes gives the groups and the versions of custom resources.
const CUSTOM_GROUP_PRIORITY: i64 = 1_000;
const CUSTOM_VERSION_PRIORITY: i64 = 100;

/// The one built-in group that an extension can replace.
pub const METRICS: &str = "metrics.k8s.io";

#[derive(Clone, Debug)]
pub struct Extension {
    pub group: String,
    pub version: String,
    pub group_priority: i64,
    pub version_priority: i64,
}

impl Extension {
    /// Reads the `spec` of an APIService.
    #[must_use]
    pub fn from_spec(spec: &Value) -> Self {
        Self {
            group: field::text_or_empty(spec, &["group"]).to_owned(),
            version: field::text_or_empty(spec, &["version"]).to_owned(),
            group_priority: field::int(spec, &["groupPriorityMinimum"]).unwrap_or_default(),
            version_priority: field::int(spec, &["versionPriority"]).unwrap_or_default(),
        }
    }
}

/// Adds extensions to an `APIGroupList`.
pub fn add_to_groups(list: &mut Value, extensions: &[Extension]) {
    let entry =
        |own: &Extension| json!({"groupVersion": format!("{}/{}", own.group, own.version), "version": own.version});
    add(list, "groups", &["name"], extensions, extensions.iter().map(entry));

    for group in field::items_mut(list, &["groups"]) {
        let preferred = field::items(group, &["versions"]).first().cloned();
        field::set_or_remove(group, &["preferredVersion"], preferred);
    }
}

/// Adds extensions to an `APIGroupDiscoveryList`, each with its [`resources`]. An extension whose entry in `resources`
/// is `None` is marked as stale.
pub fn add_to_aggregated(list: &mut Value, extensions: &[Extension], resources: Vec<Option<Value>>) {
    let entries = extensions.iter().zip(resources).map(|(own, resources)| match resources {
        Some(resources) => json!({"version": own.version, "resources": resources, "freshness": "Current"}),
        None => json!({"version": own.version, "freshness": "Stale"}),
    });
    add(list, "items", &["metadata", "name"], extensions, entries);
}

/// Adds the extensions to the groups in `list`, and sorts the groups by priority. `field` names the list of groups,
/// `name` is the path of a group's name, and `entries` has one version entry for each extension.
fn add(list: &mut Value, field: &str, name: &[&str], extensions: &[Extension], entries: impl Iterator<Item = Value>) {
    let Some(groups) = field::ensure_items(list, &[field]) else { return };

    let mut added: BTreeMap<&str, Vec<(&Extension, Value)>> = BTreeMap::new();
    for (extension, entry) in extensions.iter().zip(entries) {
        added.entry(&extension.group).or_default().push((extension, entry));
    }

    let mut ranked: Vec<(i64, Value)> = Vec::new();
    for mut group in std::mem::take(groups) {
        let own = field::text_or_empty(&group, name).to_owned();
        let priority = added.remove(own.as_str()).map(|versions| add_versions(&mut group, versions));
        let priority = match priority {
            _ if own == METRICS => i64::MIN,
            _ if registry().kinds().iter().any(|kind| kind.group == own) => i64::MAX,
            priority => priority.unwrap_or_default().max(CUSTOM_GROUP_PRIORITY),
        };
        ranked.push((priority, group));
    }

    for (own, versions) in added {
        let mut group = json!({});
        field::set(&mut group, name, own);
        ranked.push((add_versions(&mut group, versions), group));
    }

    ranked.sort_by_key(|(priority, _)| Reverse(*priority));
    groups.extend(ranked.into_iter().map(|(_, group)| group));
}

/// Adds versions to a group and sorts them by priority. Returns the highest group priority that the added versions ask
/// for.
fn add_versions(group: &mut Value, added: Vec<(&Extension, Value)>) -> i64 {
    let priority = added.iter().map(|(own, _)| own.group_priority).max().unwrap_or_default();

    let version = |entry: &Value| field::text_or_empty(entry, &["version"]).to_owned();
    let mut all: BTreeMap<String, (i64, Value)> = BTreeMap::new();
    let known = field::items(group, &["versions"]).iter().map(|entry| (CUSTOM_VERSION_PRIORITY, entry.clone()));
    for (priority, entry) in known.chain(added.into_iter().map(|(own, entry)| (own.version_priority, entry))) {
        all.insert(version(&entry), (priority, entry));
    }

    let mut all: Vec<(i64, Value)> = all.into_values().collect();
    all.sort_by_key(|(priority, entry)| Reverse((*priority, rank_version(&version(entry)))));
    field::set(group, &["versions"], all.into_iter().map(|(_, entry)| entry).collect::<Vec<_>>());
    priority
}

/// Converts the resources of an `APIResourceList` to the form that they have in an `APIGroupDiscoveryList`, ordered by
/// name.
#[must_use]
pub fn resources(list: &Value) -> Value {
    let mut listed: Vec<&Value> = field::items(list, &["resources"]).iter().collect();
    listed.sort_by_key(|entry| field::text_or_empty(entry, &["name"]));

    let mut all: BTreeMap<&str, Value> = BTreeMap::new();
    for entry in listed {
        let text = |field| field::text_or_empty(entry, &[field]);
        // Keep only the strings of a list, because clients fail on the whole document if one field has the wrong type.
        let words = |field| field::items(entry, &[field]).iter().filter_map(Value::as_str).collect::<Vec<_>>();
        let kind = json!({"group": text("group"), "version": text("version"), "kind": text("kind")});
        let scope = if field::flag(entry, &["namespaced"]) { "Namespaced" } else { "Cluster" };

        if let Some((parent, name)) = text("name").split_once('/') {
            // Add the parent resource if it is missing, because metrics adapters list subresources without it.
            let parent = all.entry(parent).or_insert_with(|| {
                json!({"resource": parent, "scope": scope, "singularResource": "", "verbs": null,
                    "responseKind": {"group": "", "version": "", "kind": ""}})
            });
            let subresource = json!({"subresource": name, "responseKind": kind, "verbs": words("verbs")});
            field::push(parent, &["subresources"], subresource);
            continue;
        }

        let mut resource = json!({"resource": text("name"), "responseKind": kind, "scope": scope,
            "singularResource": text("singularName"), "verbs": words("verbs")});
        for field in ["shortNames", "categories"] {
            let words = Some(words(field)).filter(|words| !words.is_empty());
            field::set_or_remove(&mut resource, &[field], words.map(Value::from));
        }
        all.insert(text("name"), resource);
    }

    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Built-in groups stay first and the metrics last, whatever an extension asks for.
    #[test]
    fn groups_and_versions_are_ordered_by_priority() {
        let group = |name: &str| json!({"name": name, "versions": [{"version": "v1"}]});
        let mut list = json!({"groups": [group("apps"), group("custom.io"), group(METRICS)]});
        let extensions = [
            ("low.io", "v1", 5, 1),
            ("high.io", "v1beta1", 90_000, 7),
            ("high.io", "v1", 1, 7),
            ("custom.io", "v2", 1, 9),
        ];
        let extensions = extensions.map(|(group, version, group_priority, version_priority)| Extension {
            group: group.into(),
            version: version.into(),
            group_priority,
            version_priority,
        });

        add_to_groups(&mut list, &extensions);

        let preferred = |group: &Value| {
            let text = |path| field::text_or_empty(group, path);
            format!("{}/{}", text(&["name"]), text(&["preferredVersion", "version"]))
        };
        let order: Vec<String> = field::items(&list, &["groups"]).iter().map(preferred).collect();
        assert_eq!(order, ["apps/v1", "high.io/v1", "custom.io/v1", "low.io/v1", "metrics.k8s.io/v1"]);
    }
}
