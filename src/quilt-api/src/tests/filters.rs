//! Tests the filters of the lists of placements, workloads and nodes: each returns its part of the whole list, and
//! parses no object of other workloads and nodes.

use quilt_kube_api::store::{DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, ResourceKind, STATEFUL_SETS, parsed_objects};
use serde_json::{Value, json};

use super::{Joined, Plane};

/// A cluster with two nodes, and with a workload of each sort.
struct World {
    plane: Plane,
    cluster: String,
    node: Joined,
    deployment: String,
}

/// Returns the references of an object that `uid` controls.
fn controlled_by(api_version: &str, kind: &str, name: &str, uid: &str) -> Value {
    json!([{"apiVersion": api_version, "kind": kind, "name": name, "uid": uid, "controller": true}])
}

impl World {
    async fn new() -> Self {
        let plane = Plane::start().await;
        let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
        let node = plane.register(&cluster, "n1", json!({})).await;
        let other = plane.register(&cluster, "n2", json!({})).await;
        plane.register(&cluster, "Odd & \"Name\"", json!({})).await;

        for (name, on) in [("web", Some(&node)), ("web", Some(&other)), ("a b&c", None)] {
            plane.workload(&cluster, json!({"name": name, "replicas": 2, "command": ["x"]}), on).await;
        }

        let mut world = Self { plane, cluster, node, deployment: String::new() };
        world.deployment = world.make_deployment("shop", &["n1", "n2", ""]).await;

        let set = world.make(STATEFUL_SETS, "db", &Value::Null).await;
        let job = world.make(JOBS, "web", &controlled_by("batch/v1", "CronJob", "nightly", "cron")).await;
        let owners = [
            ("db", controlled_by("apps/v1", "StatefulSet", "db", &set)),
            ("job", controlled_by("batch/v1", "Job", "web", &job)),
            ("custom", controlled_by("example.org/v1", "Thing", "thing", "thing-id")),
            ("orphan", controlled_by("apps/v1", "ReplicaSet", "gone", "gone-id")),
            ("bare", Value::Null),
        ];
        // These Pods have no annotation with their index.
        for (name, owner) in &owners {
            for (number, node) in ["n2", "n1", "removed", ""].into_iter().enumerate() {
                world.make_pod(&format!("{name}-{number}"), owner, node, &json!({})).await;
            }
        }
        world
    }

    async fn make(&self, kind: ResourceKind, name: &str, owner: &Value) -> String {
        let metadata = json!({"name": name, "namespace": "default", "ownerReferences": owner});
        self.plane.make(kind, &self.cluster, json!({"metadata": metadata, "spec": {"replicas": 3}})).await
    }

    async fn make_pod(&self, name: &str, owner: &Value, node: &str, annotations: &Value) {
        let metadata =
            json!({"name": name, "namespace": "default", "ownerReferences": owner, "annotations": annotations});
        let spec = json!({"nodeName": node, "containers": [{"name": "a"}]});
        self.plane.make(PODS, &self.cluster, json!({"metadata": metadata, "spec": spec})).await;
    }

    /// Creates a Deployment with a numbered Pod on each of `nodes`, and returns its uid.
    async fn make_deployment(&self, name: &str, nodes: &[&str]) -> String {
        let deployment = self.make(DEPLOYMENTS, name, &Value::Null).await;
        let set_name = format!("{name}-set");
        let set = self.make(REPLICA_SETS, &set_name, &controlled_by("apps/v1", "Deployment", name, &deployment)).await;

        let owner = controlled_by("apps/v1", "ReplicaSet", &set_name, &set);
        for (index, node) in nodes.iter().enumerate() {
            let annotations = json!({"quilt.sh/replica-index": index.to_string()});
            self.make_pod(&format!("{name}-{index}"), &owner, node, &annotations).await;
        }
        deployment
    }

    async fn get(&self, route: &str) -> Value {
        self.plane.tenant("GET", &format!("/api/clusters/{}/{route}", self.cluster), Value::Null).await.expect(200)
    }

    async fn list(&self, plural: &str, filters: &[(&str, &str)]) -> Vec<Value> {
        let encode = |value: &str| value.replace('&', "%26").replace('"', "%22").replace(' ', "+");
        let pairs: Vec<String> = filters.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
        self.get(&format!("{plural}?{}", pairs.join("&"))).await[plural].as_array().cloned().expect("a list")
    }

    /// Returns each id and each name in a list, and two words that are neither.
    async fn list_words(&self, plural: &str) -> Vec<String> {
        let all = self.list(plural, &[]).await;
        let words = all.iter().flat_map(|item| [&item["id"], &item["name"]]).filter_map(Value::as_str);
        words.chain(["gone-id", ""]).map(str::to_owned).collect()
    }

    async fn check_placements(&self) {
        let all = self.list("placements", &[]).await;
        let workloads = self.list_words("workloads").await;
        let nodes = self.list_words("nodes").await;

        let mut cases = Vec::new();
        for node in &nodes {
            cases.push(vec![("node_id", node.as_str())]);
        }
        for workload in &workloads {
            cases.push(vec![("workload_id", workload.as_str())]);
            cases.push(vec![("workload_id", workload.as_str()), ("node_id", self.node.id.as_str())]);
        }

        for filters in cases {
            let mut expected = all.clone();
            expected.retain(|placement| filters.iter().all(|(field, id)| placement[field] == *id));
            assert_eq!(self.list("placements", &filters).await, expected, "{filters:?}");
        }
    }
}

#[tokio::test]
async fn filtered_placements_are_their_part_of_the_whole_list() {
    let world = World::new().await;
    assert_eq!(world.list("placements", &[]).await.len(), 25);
    world.check_placements().await;

    // The indexes follow Pods that get another owner, or none.
    let adopter = controlled_by("example.org/v1", "Thing", "adopter", "adopter-id");
    for (mut pod, owner) in
        world.plane.pods(&world.cluster).await.into_iter().step_by(3).zip([adopter, Value::Null].iter().cycle())
    {
        pod.value["metadata"]["ownerReferences"] = owner.clone();
        world.plane.store(&pod).await;
    }
    world.check_placements().await;
}

#[tokio::test]
async fn workloads_and_nodes_match_by_id_and_by_name() {
    let world = World::new().await;
    assert_eq!(world.list("workloads", &[("match", "web")]).await.len(), 3);

    for plural in ["workloads", "nodes"] {
        let all = world.list(plural, &[]).await;
        for word in world.list_words(plural).await {
            let mut expected = all.clone();
            expected.retain(|item| item["id"] == word || item["name"] == word);
            assert_eq!(world.list(plural, &[("match", &word)]).await, expected, "{plural} {word}");
        }
    }
}

#[tokio::test]
async fn filtered_placements_come_with_the_names_of_their_workloads_and_nodes() {
    let world = World::new().await;

    let list = world.get(&format!("placements?workload_id={}&node_id={}", world.deployment, world.node.id)).await;

    assert_eq!(list["names"], json!({world.deployment.as_str(): "shop", world.node.id.as_str(): "n1"}));
}

#[tokio::test]
async fn other_workloads_and_nodes_cost_a_filter_nothing() {
    let world = World::new().await;
    let routes = [
        format!("placements?node_id={}", world.node.id),
        format!("placements?workload_id={}", world.deployment),
        format!("workloads/{}", world.deployment),
        "workloads?match=web".to_owned(),
        "nodes?match=n1".to_owned(),
    ];
    let count_parsed = async || {
        let mut counts = Vec::new();
        for route in &routes {
            // The first request after a change also brings the indexes up to date.
            world.get(route).await;
            parsed_objects::take();
            world.get(route).await;
            counts.push(parsed_objects::take());
        }
        counts
    };
    let before = count_parsed().await;
    assert!(!before.contains(&0), "{before:?}");

    world.plane.register(&world.cluster, "n3", json!({})).await;
    for number in 0..10 {
        world.make_deployment(&format!("other-{number}"), &["n2", "n3", ""]).await;
    }

    assert_eq!(count_parsed().await, before);
}

#[tokio::test]
async fn a_filter_that_is_no_text_is_refused_after_the_credential() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;

    for route in ["placements?node_id=%ff", "workloads?match=%ff", "nodes?match=%ff"] {
        let path = format!("/api/clusters/{cluster}/{route}");
        plane.tenant("GET", &path, Value::Null).await.refused(400, "BAD_REQUEST");
        plane.send("GET", &path, &[("x-api-key", "qk_wrong")], "").await.refused(401, "UNAUTHORIZED");
    }
}
