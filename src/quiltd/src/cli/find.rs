//! Finds objects by what users type: an ID, or a name that no other object has.

use anyhow::Context;
use serde_json::Value;

use crate::exit::{Failure, hinted};

/// The object of a list. IDs come before names, so that no object can pose as another by taking its ID as a name.
/// `kind` is the word for it in commands.
pub(crate) fn object<'a>(list: &'a [Value], kind: &str, word: &str) -> anyhow::Result<&'a Value> {
    if let Some(found) = list.iter().find(|item| item["id"] == word) {
        return Ok(found);
    }
    let named: Vec<&Value> = list.iter().filter(|item| item["name"] == word).collect();
    match named.as_slice() {
        [found] => Ok(found),
        [] => Err(missing(kind, word)),
        several => Err(ambiguous(kind, word, several)),
    }
}

/// The objects of a list that `words` stand for.
pub(crate) fn objects(list: &[Value], kind: &str, words: &[String]) -> anyhow::Result<Vec<Value>> {
    words.iter().map(|word| object(list, kind, word).cloned()).collect()
}

/// Whether one of `words` is the ID or the name of an object. No words stand for all objects.
pub(crate) fn is_wanted(object: &Value, words: &[String]) -> bool {
    words.is_empty() || words.iter().any(|word| object["id"] == *word || object["name"] == *word)
}

pub(crate) fn id(object: &Value) -> &str {
    object["id"].as_str().unwrap_or_default()
}

pub(crate) fn missing(kind: &str, word: &str) -> anyhow::Error {
    hinted(Failure::NotFound(format!("{kind} '{word}' not found")), format!("see quiltd {kind} list"))
}

/// The error for a name that several objects have.
pub(crate) fn ambiguous(kind: &str, word: &str, objects: &[&Value]) -> anyhow::Error {
    let ids: Vec<String> = objects.iter().map(|object| described(object)).collect();
    let failure = Failure::Usage(format!("{} {kind}s are named '{word}'", objects.len()));
    hinted(failure, format!("use the ID of one: {}", ids.join(", ")))
}

/// The ID of an object, and the Kubernetes object that it comes from, if any.
fn described(object: &Value) -> String {
    let id = id(object);
    match source(object) {
        Some(source) => format!("{id} ({source})"),
        None => id.to_owned(),
    }
}

/// The Kubernetes object that a workload comes from, such as `Deployment default/web`.
pub(crate) fn source(workload: &Value) -> Option<String> {
    let field = |name: &str| workload["source"][name].as_str();
    Some(format!("{} {}/{}", field("kind")?, field("namespace")?, field("name")?))
}

/// The ID of a cluster in the response of `/api/clusters`.
pub(crate) fn cluster(response: &Value, word: &str) -> anyhow::Result<String> {
    let by = |field: &str| response["clusters"].as_array()?.iter().find(|cluster| cluster[field] == word);
    let found = by("id").or_else(|| by("name")).and_then(|found| found["id"].as_str());
    found.map(str::to_owned).ok_or_else(|| {
        let failure = Failure::NotFound(format!("this tenant has no cluster '{word}'"));
        hinted(failure, "see quiltd cluster list; for another tenant's cluster, use that tenant's key")
    })
}

/// The ID of the tenant's only cluster.
pub(crate) fn only_cluster(response: &Value) -> anyhow::Result<String> {
    let clusters = response["clusters"].as_array().map(Vec::as_slice).unwrap_or_default();
    match clusters {
        [only] => Ok(only["id"].as_str().context("the cluster has no ID")?.to_owned()),
        [] => {
            let failure = Failure::NotFound("this tenant has no cluster".into());
            Err(hinted(failure, "create one: quiltd cluster create NAME --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24"))
        }
        several => {
            let names: Vec<&str> = several.iter().filter_map(|cluster| cluster["name"].as_str()).collect();
            let failure = Failure::Usage(format!("this tenant has {} clusters: {}", several.len(), names.join(", ")));
            Err(hinted(failure, "choose one with --cluster NAME or QUILTD_CLUSTER"))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_id_counts_before_a_name() {
        let list = [json!({"id": "1", "name": "2"}), json!({"id": "2", "name": "web"})];
        let id = |word: &str| object(&list, "node", word).map(|found| found["id"].clone()).expect("found");
        assert_eq!((id("1"), id("2"), id("web")), (json!("1"), json!("2"), json!("2")));
        let missing = object(&list, "node", "db").expect_err("not found");
        assert_eq!(missing.to_string(), "node 'db' not found\nhint: see quiltd node list");
    }

    /// The IDs to choose from are in the message, with what distinguishes the objects.
    #[test]
    fn a_name_of_several_is_refused() {
        let source = json!({"api_version": "apps/v1", "kind": "Deployment", "namespace": "shop", "name": "web"});
        let list =
            [json!({"id": "1", "name": "web", "source": null}), json!({"id": "2", "name": "web", "source": source})];
        assert_eq!(
            object(&list, "workload", "web").expect_err("ambiguous").to_string(),
            "2 workloads are named 'web'\nhint: use the ID of one: 1, 2 (Deployment shop/web)"
        );
        assert_eq!(object(&list, "workload", "2").expect("found")["id"], "2");
    }

    #[test]
    fn a_tenants_only_cluster_needs_no_name() {
        let response = |names: &[&str]| {
            let clusters: Vec<Value> =
                names.iter().map(|name| json!({"id": format!("id-{name}"), "name": name})).collect();
            json!({ "clusters": clusters })
        };
        assert_eq!(only_cluster(&response(&["a"])).expect("one"), "id-a");
        assert!(only_cluster(&response(&[])).expect_err("none").to_string().contains("create one"));
        let several = only_cluster(&response(&["a", "b"])).expect_err("two").to_string();
        assert!(several.starts_with("this tenant has 2 clusters: a, b\nhint: choose one with --cluster"), "{several}");
        assert_eq!(cluster(&response(&["a", "b"]), "b").expect("found"), "id-b");
    }
}
