//! Tests the cost of agents' requests, measured in parsed objects. The cost must depend on the Pods of the agent's
//! node, not on the size of the cluster. An agent *polls* for the list of its Pods (*placements*), and *reports* the
//! state of each.

use std::time::Duration;

use quilt_kube_api::store::{
    CONFIG_MAPS, DAEMON_SETS, DEPLOYMENTS, NODES, PODS, REPLICA_SETS, StoredObject, parsed_objects,
};
use serde_json::{Value, json};

use super::{Joined, Plane};

/// Creates a Pod on `node` that reads the ConfigMap `cfg`. Returns its uid.
async fn bind(plane: &Plane, cluster: &str, node: &str, name: &str) -> String {
    let pod = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"nodeName": node,
        "containers": [{"name": "main", "image": "i", "envFrom": [{"configMapRef": {"name": "cfg"}}]}]},
        "status": {"phase": "Pending"}});
    plane.make(PODS, cluster, pod).await
}

async fn create_config_map(plane: &Plane, cluster: &str, name: &str) {
    let object = json!({"metadata": {"name": name, "namespace": "default"}, "data": {"a": "1"}});
    plane.make(CONFIG_MAPS, cluster, object).await;
}

/// Registers the node `n1` with five Pods. Returns the node and the Pods' uids.
async fn busy_node(plane: &Plane, cluster: &str) -> (Joined, Vec<String>) {
    let node = plane.register(cluster, "n1", json!({})).await;
    plane.ready(&node).await;
    create_config_map(plane, cluster, "cfg").await;

    let mut pods = Vec::new();
    for index in 0..5 {
        pods.push(bind(plane, cluster, "n1", &format!("here-{index}")).await);
    }
    (node, pods)
}

/// Two hundred Pods on another node do not change the cost of a poll and a report.
#[tokio::test]
async fn cost_is_independent_of_other_nodes() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let (node, pods) = busy_node(&plane, &cluster).await;

    let costs = async |state: &str| {
        // This poll is not measured, because the first request after changes on other nodes also parses the changed
        // Pods, to update the replica's in-memory index of Pods.
        plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        parsed_objects::take();
        let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        let poll = parsed_objects::take();
        assert_eq!(list["assignments"].as_array().map(Vec::len), Some(5));

        let report = format!("placements/{}/report", pods[3]);
        plane.agent(&node, "POST", &report, json!({"state": state})).await.expect(200);
        (poll, parsed_objects::take())
    };

    let (few_poll, few_report) = costs("starting").await;
    assert!(few_report < few_poll, "a report reads one Pod: {few_report}, {few_poll}");

    for index in 0..200 {
        bind(&plane, &cluster, "n2", &format!("there-{index}")).await;
    }
    assert_eq!(costs("running").await, (few_poll, few_report));
}

/// A long poll wakes for Pods of its node and for objects that they refer to. Changes of other Pods and objects cost
/// nothing.
#[tokio::test]
async fn polls_wake_only_for_relevant_changes() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let (node, _) = busy_node(&plane, &cluster).await;

    let own = |name: &str| CONFIG_MAPS.key(&cluster, "default", name).expect("a key");
    let changed = |name: &str, value: &str| {
        let object = json!({"metadata": {"name": name, "namespace": "default", "uid": name}, "data": {"a": value}});
        StoredObject::new(own(name), object)
    };

    let mut tag = String::new();
    for what in ["a ConfigMap", "a Pod"] {
        let list = plane.agent(&node, "GET", "placements", Value::Null).await;
        assert_ne!(list.headers["etag"].to_str().expect("a tag"), tag);
        list.headers["etag"].to_str().expect("a tag").clone_into(&mut tag);
        let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag.as_str())];

        let path = node.path("placements?wait_secs=30");
        let poll = plane.send("GET", &path, &known, "");
        let changes = async {
            while plane.replica.status().load.watched_prefixes == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            parsed_objects::take();
            for round in 0..20 {
                bind(&plane, &cluster, "n2", &format!("{}-{round}", what[2..3].to_lowercase())).await;
                plane.store(&changed("other", &round.to_string())).await;
            }
            let cost = parsed_objects::take();

            match what {
                "a Pod" => drop(bind(&plane, &cluster, "n1", "one-more").await),
                _ => plane.store(&changed("cfg", "2")).await,
            }
            cost
        };

        let (woken, cost) = tokio::join!(poll, changes);
        assert_eq!(cost, 0, "objects were read before {what} changed");
        let list = woken.expect(200);
        assert_eq!(list["assignments"][0]["materials"]["env"]["main"]["a"], "2");
        let pods = if what == "a Pod" { 6 } else { 5 };
        assert_eq!(list["assignments"].as_array().map(Vec::len), Some(pods));
    }
}

/// A poll for a list of placements that the agent already has reads only the agent's Node. Every change of the list is
/// still seen by the next poll.
#[tokio::test]
async fn known_lists_are_not_built_again() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let (node, pods) = busy_node(&plane, &cluster).await;

    let poll = async |tag: &str| {
        let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag)];
        parsed_objects::take();
        let answer = plane.send("GET", &node.path("placements"), &known, "").await;
        (answer.headers["etag"].to_str().expect("a tag").to_owned(), parsed_objects::take())
    };

    let (mut tag, _) = poll("\"none\"").await;
    for change in ["a report", "a ConfigMap", "a new Pod"] {
        create_config_map(&plane, &cluster, &change.replace(' ', "-").to_lowercase()).await;
        assert_eq!(poll(&tag).await, (tag.clone(), 1), "before {change}");

        match change {
            "a report" => {
                let report = format!("placements/{}/report", pods[0]);
                plane.agent(&node, "POST", &report, json!({"state": "running"})).await.expect(200);
            }
            "a ConfigMap" => {
                let object =
                    json!({"metadata": {"name": "cfg", "namespace": "default", "uid": "cfg"}, "data": {"a": "9"}});
                plane
                    .store(&StoredObject::new(CONFIG_MAPS.key(&cluster, "default", "cfg").expect("a key"), object))
                    .await;
            }
            _ => drop(bind(&plane, &cluster, "n1", "one-more").await),
        }

        let (changed, _) = poll(&tag).await;
        assert_ne!(changed, tag, "{change}");
        tag = changed;
    }

    let list = plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
    assert_eq!(list["assignments"].as_array().map(Vec::len), Some(6), "an agent that has lost its list gets it");
}

/// While the worker threads are busy, a poll for a new list of Pods waits, but heartbeats and other polls do not.
#[tokio::test]
async fn heartbeats_do_not_wait_for_lists_to_be_built() {
    let threads = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(1)
        .build()
        .expect("a thread");
    let plane = Plane::start().await.with_parsers(threads.handle().clone());
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let (node, _) = busy_node(&plane, &cluster).await;
    let list = plane.agent(&node, "GET", "placements", Value::Null).await;
    let tag = list.headers["etag"].to_str().expect("a tag");

    let (go_on, wait) = std::sync::mpsc::channel::<()>();
    threads.spawn_blocking(move || wait.recv().is_ok());
    let mut building = Box::pin(plane.agent(&node, "GET", "placements", Value::Null));
    let others = async {
        plane.agent(&node, "POST", "heartbeat", json!({"state": "ready"})).await.expect(200);
        let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag)];
        assert_eq!(plane.send("GET", &node.path("placements"), &known, "").await.status, 304);
    };

    tokio::select! {
        biased;
        _ = &mut building => panic!("the list was built on the thread of the request"),
        () = others => go_on.send(()).expect("the thread waits"),
    }

    assert_eq!(building.await.expect(200), list.body);
    threads.shutdown_background();
}

/// The status of a Pod's owner, such as a Deployment, changes with each of its Pods on any node. Such a change costs a
/// poll one read of the owner, however many Pods the node has. The next poll still sees each change of an owner that
/// affects the agent's list of placements.
#[tokio::test]
async fn the_status_of_an_owner_builds_no_list() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let (node, _) = busy_node(&plane, &cluster).await;

    let named = |name: &str, owner: Option<(&str, &str)>| {
        let reference = |(kind, name): (&str, &str)| json!({"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": name, "controller": true});
        let owners: Vec<Value> = owner.into_iter().map(reference).collect();
        json!({"metadata": {"name": name, "namespace": "default", "uid": name, "ownerReferences": owners},
            "spec": {"replicas": 2, "nodeName": "n1", "containers": [{"name": "main", "image": "i"}]}})
    };
    let store = async |kind: quilt_kube_api::store::ResourceKind, object: Value| {
        let key = kind.key(&cluster, "default", object["metadata"]["name"].as_str().expect("a name")).expect("a key");
        plane.store(&StoredObject::new(key, object)).await;
    };
    let with = |mut object: Value, part: &str, value: Value| {
        object[part] = value;
        object
    };

    let top = named("top", None);
    let set = named("set", Some(("Deployment", "top")));
    let daemons = named("daemons", None);
    store(DEPLOYMENTS, top.clone()).await;
    store(REPLICA_SETS, set.clone()).await;
    store(DAEMON_SETS, daemons.clone()).await;
    store(PODS, named("one", Some(("ReplicaSet", "set")))).await;
    store(PODS, named("two", Some(("DaemonSet", "daemons")))).await;

    let poll = async |tag: &str| {
        let known = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", tag)];
        parsed_objects::take();
        let answer = plane.send("GET", &node.path("placements"), &known, "").await;
        (answer.headers["etag"].to_str().expect("a tag").to_owned(), parsed_objects::take())
    };

    let (mut tag, _) = poll("\"none\"").await;
    for (kind, owner) in [(DEPLOYMENTS, &top), (REPLICA_SETS, &set), (DAEMON_SETS, &daemons)] {
        store(kind, with(owner.clone(), "status", json!({"readyReplicas": 1}))).await;
        assert_eq!(poll(&tag).await, (tag.clone(), 2), "the Node and the {}", kind.kind);
        assert_eq!(poll(&tag).await, (tag.clone(), 1), "the Node");
    }

    for (kind, owner) in [
        (DEPLOYMENTS, with(top, "spec", json!({"replicas": 3}))),
        (DAEMON_SETS, with(daemons, "status", json!({"desiredNumberScheduled": 7}))),
        (REPLICA_SETS, named("set", None)),
    ] {
        store(kind, owner).await;
        let (changed, _) = poll(&tag).await;
        assert_ne!(changed, tag, "{}", kind.kind);
        tag = changed;
    }
}

#[tokio::test]
async fn owners_are_read_once() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n1", json!({})).await;
    plane.ready(&node).await;

    let costs = async |replicas: u64| {
        let spec = json!({"name": format!("w{replicas}"), "replicas": replicas, "command": ["x"]});
        plane.workload(&cluster, spec, Some(&node)).await;
        plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        parsed_objects::take();
        plane.agent(&node, "GET", "placements", Value::Null).await.expect(200);
        parsed_objects::take()
    };

    let one = costs(1).await;
    let eleven = costs(10).await;
    assert_eq!(eleven - one, 11, "ten Pods and their Workload");
}

/// A heartbeat that repeats the previous heartbeat, apart from the resource usage, reads no object until a stored
/// record that it depends on, such as the Node, changes. A revoked token is refused at once, whatever the body is.
#[tokio::test]
async fn repeated_heartbeats_read_no_object() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n1", json!({})).await;

    let beat = async |usage: u64| {
        parsed_objects::take();
        let body = json!({"state": "ready", "usage": {"cpu": format!("{usage}m")}});
        plane.agent(&node, "POST", "heartbeat", body).await.expect(200);
        parsed_objects::take()
    };

    assert!(beat(0).await > 0, "the node becomes ready");
    assert!(beat(1).await > 0, "nothing is known yet");
    assert_eq!(beat(2).await, 0);

    let mut stored = NODES.by_uid(&plane.view().await, &cluster, &node.id).expect("read").expect("node");
    stored.value["status"]["conditions"][0]["status"] = json!("Unknown");
    plane.store(&stored).await;
    assert!(beat(3).await > 0, "it was taken for silent");
    let stored = NODES.by_uid(&plane.view().await, &cluster, &node.id).expect("read").expect("node");
    assert_eq!(stored.value["status"]["conditions"][0]["status"], "True");

    assert!(beat(4).await > 0);
    assert_eq!(beat(5).await, 0);

    let path = format!("/api/clusters/{cluster}/nodes/{}", node.id);
    plane.tenant("DELETE", &path, Value::Null).await.expect(200);
    for body in [r#"{"state": "ready"}"#, "not JSON"] {
        let token = [("X-Quilt-Node-Token", node.token.as_str())];
        plane.send("POST", &node.path("heartbeat"), &token, body).await.refused(401, "UNAUTHORIZED");
    }
}

/// A request for the list of the other nodes (*peers*) reads no Node but the agent's own, however many there are.
#[tokio::test]
async fn unchanged_peers_are_not_read_again() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n0", json!({})).await;

    for number in 1..20 {
        plane.register(&cluster, &format!("n{number}"), json!({})).await;
        let list = plane.agent(&node, "GET", "peers", Value::Null).await.expect(200);
        assert_eq!(list["peers"].as_array().map(Vec::len), Some(number));

        parsed_objects::take();
        plane.agent(&node, "GET", "peers", Value::Null).await.expect(200);
        assert_eq!(parsed_objects::take(), 1);
    }
}
