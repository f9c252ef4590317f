//! Tests lists by label and by field. The server builds indexes for such selectors. An index must never change a
//! response, and must let a list read only the objects that it selects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quilt_kube_api::store::candidates::records_read;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_objects::codec::record;
use quilt_objects::views::select::FieldSelector;
use quilt_proto::{ClusterId, Key, Op, Revision, Txn};
use quilt_raft::{Consistency, Decision};
use quilt_test_support::Rng;
use quilt_values::label_selector::LabelSelector;
use serde_json::{Value, json};

use crate::custom::{DATABASES, DEFINITIONS, MERGE};
use crate::support::{PODS, Plane};

const LONG: Duration = Duration::from_secs(10);

/// Objects by namespace and name.
type Objects = BTreeMap<(String, String), Arc<Value>>;

/// Stores operations without admission. Returns the revision afterwards.
async fn commit(plane: &Plane, ops: Vec<Op>) -> Revision {
    for ops in ops.chunks(200) {
        let decision = plane.replica.propose(Txn::new(Vec::new(), ops.to_vec()), LONG).await.expect("stored");
        assert!(matches!(decision, Decision::Applied { .. }));
    }
    plane.replica.read(Consistency::Linearizable, LONG).await.expect("readable").revision()
}

fn put(cluster: &str, group: &str, resource: &str, object: &Value) -> Op {
    let part = |name: &str| object["metadata"][name].as_str().expect("text");
    let key = Key::new(cluster, group, resource, part("namespace"), part("name")).expect("a key");
    record::put(&key, object, Bytes::new()).into()
}

fn query(labels: &str, fields: &str) -> String {
    let escape = |text: &str| text.replace(' ', "%20").replace('>', "%3E");
    format!("labelSelector={}&fieldSelector={}", escape(labels), escape(fields))
}

/// Returns the items of all pages. `between` is written after the first page, so that later pages are read from a past
/// revision.
async fn list(plane: &Plane, path: &str, first: &str, mut between: Vec<Op>) -> Vec<Value> {
    let mut items = Vec::new();
    let mut parameters = first.to_owned();
    loop {
        let mut page = plane.get(&format!("{path}{parameters}")).await.expect(200);
        items.append(page["items"].as_array_mut().expect("items"));
        commit(plane, std::mem::take(&mut between)).await;
        let Some(token) = page["metadata"]["continue"].as_str() else { return items };
        parameters = format!("&continue={token}");
    }
}

/// Returns the number of objects in a list, and the number of records that were read for it.
async fn cost(plane: &Plane, path: &str) -> (usize, usize) {
    records_read::take();
    let items = plane.get(path).await.expect(200)["items"].as_array().expect("items").len();
    (items, records_read::take())
}

/// Changes or deletes `count` random Pods in `model`, and returns the operations that do the same to the stored Pods.
fn change(rng: &mut Rng, cluster: &str, model: &mut Objects, count: u64) -> Vec<Op> {
    let mut ops = BTreeMap::new();
    for _ in 0..count {
        let namespace = *rng.one(&["a", "b", "b", "b", "b", "c"]);
        let name = format!("p{}", rng.below(400));
        let id = (namespace.to_owned(), name.clone());
        if rng.percent(15) && model.remove(&id).is_some() {
            ops.insert(id, Op::delete(&Key::new(cluster, "", "pods", namespace, &name).expect("a key")));
            continue;
        }

        let mut pod = json!({"metadata": {"namespace": namespace, "name": name, "uid": rng.draw().to_string()},
            "spec": {"containers": []}, "status": {"phase": rng.one(&["Running", "Running", "Running", "Failed"])}});
        for (label, chance, values) in [("app", 95, 30), ("tier", 60, 3), ("rare", 3, 2)] {
            if rng.percent(chance) {
                pod["metadata"]["labels"][label] = rng.below(values).to_string().into();
            }
        }
        if rng.percent(90) {
            pod["spec"]["nodeName"] = format!("n{}", rng.below(20)).into();
        }

        ops.insert(id.clone(), put(cluster, "", "pods", &pod));
        model.insert(id, Arc::new(pod));
    }
    ops.into_values().collect()
}

/// Draws a random label selector and field selector. One of them may be empty.
fn selectors(rng: &mut Rng) -> (String, String) {
    let app = rng.below(31);
    let other = rng.below(30);
    let node = rng.below(21);
    let name = rng.below(400);

    let labels = [
        format!("app={app}"),
        format!("app in ({app},{other})"),
        format!("tier=1,app!={app}"),
        format!("tier,app={app}"),
    ];
    let fields = [format!("spec.nodeName=n{node}"), format!("spec.host=n{node}"), format!("metadata.name=p{name}")];
    let other_labels = ["rare", "rare=1,tier", "!tier,app>26", "tier=2", "never"];
    let other_fields = ["spec.nodeName=", "status.phase=Failed", "status.phase=Running", "metadata.namespace=b"];

    let labels = if rng.percent(60) { rng.one(&labels).clone() } else { (*rng.one(&other_labels)).to_owned() };
    let fields = if rng.percent(50) { rng.one(&fields).clone() } else { (*rng.one(&other_fields)).to_owned() };
    match rng.below(4) {
        0 => (labels, fields),
        1 => (String::new(), fields),
        _ => (labels, String::new()),
    }
}

/// A list with any selector returns the same objects as testing every object against the selector. That holds after any
/// writes, at any revision and page size, before and after an index exists, after compactions and restarts, and in a
/// cluster that is used after another was deleted.
#[tokio::test]
async fn indexes_do_not_change_lists() {
    let mut plane = Plane::start().await;
    let mut rng = Rng::new(49);
    let mut from_indexes = 0;

    for cluster in ["c1", "default"] {
        let mut model = Objects::new();
        let revision = commit(&plane, change(&mut rng, cluster, &mut model, 1200)).await;
        let mut history = vec![(revision, model.clone())];
        for step in 0..110 {
            let event = rng.below(40);
            if event == 0 {
                let options = ApiOptions::new("test", RootKey::new([7; 32]));
                plane.server = Server::new(Api::new(options, plane.replica.clone()), Vec::new());
            } else if event <= 3 {
                history.drain(..history.len() - 1);
                plane.replica.admin().compact(&ClusterId(cluster.into()), history[0].0).await.expect("compacted");
            }

            let (labels, fields) = selectors(&mut rng);
            let is_old = rng.percent(40);
            let back = if is_old { rng.index(history.len().min(6)) } else { 0 };
            let (revision, objects) = history[history.len() - 1 - back].clone();
            let namespace = *rng.one(&["", "", "a", "b"]);

            let by_labels = LabelSelector::parse(&labels).expect("valid");
            let by_fields = FieldSelector::parse_any(&fields).expect("valid");
            let within = objects.iter().filter(|((own, _), _)| namespace.is_empty() || own == namespace);
            let selected = within.clone().filter(|(_, pod)| by_labels.matches_object(pod) && by_fields.matches(pod));
            let expected: Vec<&Value> = selected.map(|(_, pod)| &pod["metadata"]["uid"]).collect();

            let limit = *rng.one(&[0, 0, 1 + expected.len() / 8, expected.len(), 500]);
            let scope = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
            let path = format!("/clusters/{cluster}/api/v1{scope}/pods?{}&limit={limit}", query(&labels, &fields));
            let exact = format!("&resourceVersionMatch=Exact&resourceVersion={}", revision.get());
            let count = *rng.one(&[0, 1, 1, 5, 5, 20, 20, 20, 60, 220]);
            let between = change(&mut rng, cluster, &mut model, count);

            records_read::take();
            let items = list(&plane, &path, if is_old { &exact } else { "" }, between).await;
            let found: Vec<&Value> = items.iter().map(|pod| &pod["metadata"]["uid"]).collect();
            assert_eq!(found, expected, "step {step}: {path}, {back} steps back");

            from_indexes += usize::from(!fields.contains("metadata") && records_read::take() < within.count() / 2);
            history.push((commit(&plane, Vec::new()).await, model.clone()));
        }

        if cluster == "c1" {
            plane.replica.admin().drop_cluster(ClusterId(cluster.into())).await.expect("dropped");
            let list_path = |labels: &str| format!("/clusters/c1/api/v1/pods?labelSelector={labels}");
            let indexed = plane.get(&list_path("app=none")).await;
            let scanned = plane.get(&list_path("app!=none")).await;
            assert!(indexed.status >= 400, "{}", indexed.body);
            assert_eq!(indexed.status, scanned.status, "{}", indexed.body);
        }
    }
    assert!(from_indexes >= 20, "only {from_indexes} lists came from an index");
}

fn numbered_pod(number: usize, node: &str) -> Op {
    let labels = json!({"app": format!("a{}", number % 100), "part": (number % 12).to_string(), "all": "yes"});
    let pod = json!({"metadata": {"namespace": "default", "name": format!("p{number:04}"), "uid": "u", "labels": labels},
        "spec": {"containers": [], "nodeName": node}, "status": {"phase": "Running"}});
    put("default", "", "pods", &pod)
}

/// Once an index exists, a list reads only the objects that it selects, and the objects that were written since the
/// previous list, to update the index.
#[tokio::test]
async fn a_list_reads_what_it_selects() {
    let plane = Plane::start().await;
    let node = |number: usize| if number < 3 { String::new() } else { format!("n{}", number % 150) };
    let first = commit(&plane, (0..3000).map(|number| numbered_pod(number, &node(number))).collect()).await;

    let list_path = |labels: &str, fields: &str| format!("{PODS}?{}", query(labels, fields));
    let table = [
        ("app=a7", "", 30),
        ("app in (a1,a2,none)", "", 60),
        ("all=yes,app=a9", "", 30),
        ("canary", "", 0),
        ("", "spec.nodeName=n7", 20),
        ("", "spec.nodeName=", 3),
        ("", "status.phase=Failed", 0),
        // This selects more objects than one lookup in the index returns.
        ("part in (1,2,3,4,5)", "", 1250),
    ];

    for (labels, fields, selected) in table {
        assert_eq!(cost(&plane, &list_path(labels, fields)).await.0, selected, "{labels}{fields}");
        let (items, read) = cost(&plane, &list_path(labels, fields)).await;
        // Allow 2 % more reads than items. If the rendered objects are larger than the stored ones, the server stops
        // before the end of a batch that it has read, and reads the rest of that batch again.
        assert_eq!(items, selected, "{labels}{fields}: {items} of {read}");
        assert!(read <= selected + selected / 50, "{labels}{fields}: {items} of {read}");
    }

    let on_node = list_path("", "spec.nodeName=n7");
    let other = |number: usize| json!({"metadata": {"namespace": "default", "name": format!("m{number}")}});
    commit(&plane, (0..1500).map(|number| put("default", "", "configmaps", &other(number))).collect()).await;
    let moved = commit(&plane, vec![numbered_pod(7, "elsewhere")]).await;
    assert_eq!(cost(&plane, &on_node).await, (19, 19 + 1), "other resources do not count");
    let at_first = format!("{on_node}&resourceVersionMatch=Exact&resourceVersion={}", first.get());
    assert_eq!(cost(&plane, &at_first).await, (20, 20));

    records_read::take();
    plane.delete(&list_path("app=a7", ""), &Value::Null).await.expect(200);
    assert!(records_read::take() <= 100, "deleting a collection uses the index");

    plane.replica.admin().compact(&ClusterId("default".into()), moved).await.expect("compacted");
    plane.get(&at_first.replace("n7", "none")).await.expect(410);
}

/// An index holds the stored values of a field. A list must also find the custom resources that have no stored value,
/// and match through a default that was added to the schema later.
#[tokio::test]
async fn custom_resources_are_found_by_their_defaults() {
    let plane = Plane::start().await;
    let versions = |engine: Value| {
        let spec = json!({"type": "object", "properties": {"engine": engine}});
        json!([{"name": "v1", "served": true, "storage": true, "selectableFields": [{"jsonPath": ".spec.engine"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}])
    };
    let names = json!({"plural": "databases", "singular": "database", "kind": "Database", "listKind": "DatabaseList"});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "databases.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
            "names": names, "versions": versions(json!({"type": "string"}))}});
    plane.define(&definition).await;

    let database = |number: usize| {
        let spec = if number % 100 == 99 { json!({}) } else { json!({"engine": format!("e{}", number % 50)}) };
        let metadata = json!({"namespace": "default", "name": format!("d{number}"), "uid": "u"});
        let object = json!({"apiVersion": "example.com/v1", "metadata": metadata, "spec": spec});
        put("default", "example.com", "databases", &object)
    };
    commit(&plane, (0..1000).map(database).collect()).await;

    let list_path = |engine: &str| format!("{DATABASES}?fieldSelector=spec.engine={engine}");
    assert_eq!(cost(&plane, &list_path("e1")).await.0, 20);
    assert_eq!(cost(&plane, &list_path("e1")).await, (20, 20));
    assert_eq!(cost(&plane, &list_path("")).await, (10, 10));

    let change = json!({"spec": {"versions": versions(json!({"type": "string", "default": "e1"}))}});
    plane.patch(&format!("{DEFINITIONS}/databases.example.com"), MERGE, &change).await.expect(200);
    assert_eq!(cost(&plane, &list_path("e1")).await.0, 30);
    assert_eq!(cost(&plane, &list_path("e1")).await, (30, 30));
    assert_eq!(cost(&plane, &list_path("")).await, (0, 10));
}
