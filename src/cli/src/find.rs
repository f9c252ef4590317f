//! Finds objects by what users type: an ID, or a name that no other object has.

use quilt_api_types::clusters::{Cluster, Clusters};
use quilt_api_types::nodes::{Node, Nodes};
use quilt_api_types::workloads::{Placement, Placements, Workload, Workloads};
use quilt_api_types::{Verbatim, field};
use quilt_host::exit::{Failure, hinted};
use serde::de::DeserializeOwned;

/// An object of the Quilt API of which a cluster has a list: a node, a *workload* (a container that runs in several
/// copies) or a *placement* (one of those copies).
pub(crate) trait Listed: Clone + DeserializeOwned {
    /// The field of the response that has the list, and the last part of its path.
    const PLURAL: &'static str;

    fn id(&self) -> &str;

    fn name(&self) -> Option<&str> {
        None
    }

    /// Returns the Kubernetes object that this one comes from, such as `Deployment default/web`.
    fn source(&self) -> Option<String> {
        None
    }
}

impl Listed for Node {
    const PLURAL: &'static str = field!(Nodes.nodes);

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl Listed for Workload {
    const PLURAL: &'static str = field!(Workloads.workloads);

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn source(&self) -> Option<String> {
        self.source.as_ref().map(|source| format!("{} {}/{}", source.kind, source.namespace, source.name))
    }
}

impl Listed for Placement {
    const PLURAL: &'static str = field!(Placements.placements);

    fn id(&self) -> &str {
        &self.id
    }
}

/// Finds the object with the ID or name `word`. IDs come before names, so that no object can pose as another by taking
/// the other's ID as its name. `kind` is the object's type, as commands name it.
pub(crate) fn object<'a, T: Listed>(
    list: &'a [Verbatim<T>],
    kind: &str,
    word: &str,
) -> anyhow::Result<&'a Verbatim<T>> {
    if let Some(found) = list.iter().find(|item| item.id() == word) {
        return Ok(found);
    }

    let named: Vec<_> = list.iter().filter(|item| item.name() == Some(word)).collect();
    match named.as_slice() {
        [found] => Ok(found),
        [] => Err(missing(kind, word)),
        several => Err(ambiguous(kind, word, several)),
    }
}

/// The objects of a list that `words` stand for.
pub(crate) fn objects<T: Listed>(
    list: &[Verbatim<T>],
    kind: &str,
    words: &[String],
) -> anyhow::Result<Vec<Verbatim<T>>> {
    words.iter().map(|word| object(list, kind, word).cloned()).collect()
}

/// Whether one of `words` is the ID or the name of an object. If `words` is empty, every object is wanted.
pub(crate) fn is_wanted(object: &impl Listed, words: &[String]) -> bool {
    words.is_empty() || words.iter().any(|word| object.id() == word || object.name() == Some(word))
}

pub(crate) fn missing(kind: &str, word: &str) -> anyhow::Error {
    hinted(Failure::NotFound(format!("{kind} '{word}' not found")), format!("see quiltd {kind} list"))
}

/// The error for a name that several objects have.
pub(crate) fn ambiguous<T: Listed>(kind: &str, word: &str, objects: &[&Verbatim<T>]) -> anyhow::Error {
    let ids: Vec<String> = objects.iter().map(|object| with_source(object.id(), object)).collect();
    let failure = Failure::Usage(format!("{} {kind}s are named '{word}'", objects.len()));
    hinted(failure, format!("use the ID of one: {}", ids.join(", ")))
}

/// The ID or name of an object, and the Kubernetes object that it comes from, if any.
pub(crate) fn with_source<T: Listed>(word: &str, object: &Verbatim<T>) -> String {
    object.source().map_or_else(|| word.to_owned(), |source| format!("{word} ({source})"))
}

/// The ID of a cluster given by name or ID.
pub(crate) fn cluster(Clusters { clusters }: &Clusters, word: &str) -> anyhow::Result<String> {
    let by = |field: fn(&Cluster) -> &str| clusters.iter().find(|cluster| field(cluster) == word);
    let found = by(|cluster| &cluster.id).or_else(|| by(|cluster| &cluster.name));
    found.map(|found| found.id.clone()).ok_or_else(|| {
        let failure = Failure::NotFound(format!("this tenant has no cluster '{word}'"));
        hinted(failure, "see quiltd cluster list; for another tenant's cluster, use that tenant's key")
    })
}

/// The ID of the tenant's only cluster.
pub(crate) fn only_cluster(Clusters { clusters }: &Clusters) -> anyhow::Result<String> {
    match clusters.as_slice() {
        [only] => Ok(only.id.clone()),
        [] => {
            let failure = Failure::NotFound("this tenant has no cluster".into());
            Err(hinted(failure, "create one: quiltd cluster create NAME --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24"))
        }
        several => {
            let names: Vec<&str> = several.iter().map(|cluster| cluster.name.as_str()).collect();
            let failure = Failure::Usage(format!("this tenant has {} clusters: {}", several.len(), names.join(", ")));
            Err(hinted(failure, "choose one with --cluster NAME or QUILTD_CLUSTER"))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn an_id_counts_before_a_name() {
        let list: Vec<Verbatim<Node>> = typed(json!([{"id": "1", "name": "2"}, {"id": "2", "name": "web"}]));
        let id = |word: &str| object(&list, "node", word).expect("found").id.as_str();
        assert_eq!(id("1"), "1");
        assert_eq!(id("2"), "2");
        assert_eq!(id("web"), "2");

        let missing = object(&list, "node", "db").expect_err("not found");
        assert_eq!(missing.to_string(), "node 'db' not found\nhint: see quiltd node list");
    }

    /// The IDs to choose from are in the message, with what distinguishes the objects.
    #[test]
    fn a_name_of_several_is_refused() {
        let source = json!({"api_version": "apps/v1", "kind": "Deployment", "namespace": "shop", "name": "web"});
        let list: Vec<Verbatim<Workload>> =
            typed(json!([{"id": "1", "name": "web"}, {"id": "2", "name": "web", "source": source}]));
        assert_eq!(
            object(&list, "workload", "web").expect_err("ambiguous").to_string(),
            "2 workloads are named 'web'\nhint: use the ID of one: 1, 2 (Deployment shop/web)"
        );
        assert_eq!(object(&list, "workload", "2").expect("found").id, "2");
    }

    #[test]
    fn a_tenants_only_cluster_needs_no_name() {
        let response = |names: &[&str]| {
            let cluster = |name: &&str| typed(json!({"id": format!("id-{name}"), "name": name}));
            Clusters { clusters: names.iter().map(cluster).collect() }
        };

        assert_eq!(only_cluster(&response(&["a"])).expect("one"), "id-a");
        assert!(only_cluster(&response(&[])).expect_err("none").to_string().contains("create one"));
        let several = only_cluster(&response(&["a", "b"])).expect_err("two").to_string();
        assert!(several.starts_with("this tenant has 2 clusters: a, b\nhint: choose one with --cluster"), "{several}");
        assert_eq!(cluster(&response(&["a", "b"]), "b").expect("found"), "id-b");
    }
}
