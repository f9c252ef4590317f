//! Tests deletion: finalizers, propagation, grace periods, namespaces and collections.

use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, DEPLOYMENTS, PODS, Plane, config_map, deployment, pod};

const MERGE: &str = "application/merge-patch+json";

/// A deleted object stays until its finalizers are removed. Foreground and orphan deletion each add a finalizer.
#[tokio::test]
async fn finalizers_delay_the_removal() {
    let plane = Plane::start().await;
    let mut held = config_map("held");
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    plane.post(CONFIG_MAPS, &held).await.expect(201);

    let path = format!("{CONFIG_MAPS}/held");
    let marked = plane.delete(&path, &Value::Null).await.expect(200);
    assert!(marked["metadata"]["deletionTimestamp"].is_string());

    let again = plane.delete(&path, &Value::Null).await.expect(200);
    assert_eq!(
        again["metadata"]["resourceVersion"], marked["metadata"]["resourceVersion"],
        "the second deletion changes nothing"
    );

    plane.patch(&path, MERGE, &json!({"metadata": {"finalizers": null}})).await.expect(200);
    plane.get(&path).await.refusal(404, "NotFound");

    plane.post(DEPLOYMENTS, &deployment("d", 1)).await.expect(201);
    let path = format!("{DEPLOYMENTS}/d");
    let marked = plane.delete(&path, &json!({"propagationPolicy": "Foreground"})).await.expect(200);
    assert_eq!(marked["metadata"]["finalizers"], json!(["foregroundDeletion"]));

    let orphan = plane.delete(&path, &json!({"propagationPolicy": "Orphan"})).await.expect(200);
    assert_eq!(orphan["metadata"]["finalizers"], json!(["orphan"]));
    let deleted = plane.delete(&path, &json!({"propagationPolicy": "Background"})).await.expect(200);
    assert_eq!(deleted["status"], "Success");
    assert_eq!(deleted["details"]["kind"], "deployments");
}

/// A Pod without a node is removed at once, and a client without an `Accept` header gets a Status that names the kind
/// `Pod`. A Pod that is bound to a node has a grace period.
#[tokio::test]
async fn pods_have_a_grace_period() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("free")).await.expect(201);
    let deleted = plane.delete(&format!("{PODS}/free"), &Value::Null).await.expect(200);
    assert_eq!(deleted["status"], "Success");
    assert_eq!(deleted["details"]["kind"], "Pod");

    let mut bound = pod("bound");
    bound["spec"]["nodeName"] = json!("n1");
    let created = plane.post(PODS, &bound).await.expect(201);

    let path = format!("{PODS}/bound");
    let marked = plane.delete(&path, &json!({"gracePeriodSeconds": 20})).await.expect(200);
    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 20);
    let shorter = plane.delete(&path, &json!({"gracePeriodSeconds": 5})).await.expect(200);
    assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 5);
    let longer = plane.delete(&path, &json!({"gracePeriodSeconds": 50})).await.expect(200);
    assert_eq!(longer["metadata"]["deletionGracePeriodSeconds"], 5);

    let uid = &created["metadata"]["uid"];
    let now = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
    assert_eq!(plane.delete(&path, &now).await.expect(200)["details"]["uid"], *uid);
    plane.get(&path).await.refusal(404, "NotFound");
}

/// Client libraries name a media type in `Accept`, and expect what Kubernetes answers to a deletion: the deleted object
/// for some kinds, and a Status for other kinds. A client that accepts `*/*` gets a Status for all kinds.
#[tokio::test]
async fn deleted_objects_are_returned() {
    let plane = Plane::start().await;
    let service = json!({"metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}]}});
    let account = json!({"metadata": {"name": "a"}});
    let class = json!({"metadata": {"name": "a"}, "provisioner": "x/y"});
    let cases = [
        (PODS, pod("a"), "Pod"),
        ("/api/v1/namespaces/default/services", service, "Service"),
        ("/api/v1/namespaces/default/serviceaccounts", account, "ServiceAccount"),
        ("/apis/storage.k8s.io/v1/storageclasses", class, "StorageClass"),
        (CONFIG_MAPS, config_map("a"), "Status"),
        (DEPLOYMENTS, deployment("a", 1), "Status"),
    ];

    let go = "application/vnd.kubernetes.protobuf,application/json";
    for (path, object, kind) in cases {
        let one = format!("{path}/a");
        for (accept, expected) in [("application/json", kind), (go, kind), ("*/*", "Status")] {
            let created = plane.post(path, &object).await.expect(201);
            let mut answer = plane.delete_as(&one, accept).await;
            if accept == go {
                answer.body = crate::forms::decode(&answer.bytes);
            }
            let deleted = answer.expect(200);
            assert_eq!(deleted["kind"], expected, "{path} {accept}");
            if expected != "Status" {
                assert_eq!(deleted["metadata"]["uid"], created["metadata"]["uid"]);
                assert_ne!(deleted["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
            }
            plane.get(&one).await.refusal(404, "NotFound");
        }
    }

    plane.post(PODS, &pod("a")).await.expect(201);
    let metadata = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
    assert_eq!(plane.delete_as(&format!("{PODS}/a"), metadata).await.expect(200)["kind"], "PartialObjectMetadata");
}

/// A second request to delete a Pod can only shorten the grace period, which is still counted from the first request.
#[tokio::test]
async fn a_grace_period_can_only_be_shortened() {
    let plane = Plane::start().await;
    let mut bound = pod("bound");
    bound["spec"]["nodeName"] = json!("n1");
    bound["spec"]["terminationGracePeriodSeconds"] = json!(5);
    plane.post(PODS, &bound).await.expect(201);

    let path = format!("{PODS}/bound");
    let first = plane.delete(&path, &json!({"gracePeriodSeconds": 60})).await.expect(200);
    let end = |pod: &Value| -> jiff::Timestamp {
        pod["metadata"]["deletionTimestamp"].as_str().and_then(|time| time.parse().ok()).expect("a time")
    };

    for same in [
        Value::Null,
        json!({}),
        json!({"gracePeriodSeconds": 60}),
        json!({"gracePeriodSeconds": 90}),
        json!({"propagationPolicy": "Foreground"}),
    ] {
        let again = plane.delete(&path, &same).await.expect(200);
        assert_eq!(again["metadata"], first["metadata"], "{same}");
    }

    let shorter = plane.delete(&path, &json!({"gracePeriodSeconds": 20})).await.expect(200);
    assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 20);
    assert_eq!(end(&first).duration_since(end(&shorter)).as_secs(), 40);
    assert_eq!(shorter["metadata"]["generation"], first["metadata"]["generation"]);

    // A negative grace period means one second.
    let shortest = plane.delete(&format!("{path}?gracePeriodSeconds=-1"), &Value::Null).await.expect(200);
    assert_eq!(shortest["metadata"]["deletionGracePeriodSeconds"], 1);
    assert_eq!(end(&first).duration_since(end(&shortest)).as_secs(), 59);
}

/// Without a propagation policy the dependents are deleted, except those of Jobs and ReplicationControllers.
#[tokio::test]
async fn default_propagation() {
    let plane = Plane::start().await;
    let template = json!({"metadata": {"labels": {"app": "a"}},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "busybox:1"}]}});
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let controllers = "/api/v1/namespaces/default/replicationcontrollers";
    let events = "/api/v1/namespaces/default/events";
    let job = json!({"metadata": {"name": "a"}, "spec": {"template": template}});
    let mut steady = template.clone();
    steady["spec"]["restartPolicy"] = json!("Always");
    let controller = json!({"metadata": {"name": "a"}, "spec": {"selector": {"app": "a"}, "template": steady}});
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}});
    let orphan = || Some(json!(["orphan"]));
    let foreground = || Some(json!(["foregroundDeletion"]));
    let cases = [
        (jobs, &job, Value::Null, orphan()),
        (jobs, &job, json!({"orphanDependents": false}), None),
        (jobs, &job, json!({"propagationPolicy": "Background"}), None),
        (jobs, &job, json!({"propagationPolicy": "Foreground"}), foreground()),
        (controllers, &controller, Value::Null, orphan()),
        (DEPLOYMENTS, &deployment("a", 1), Value::Null, None),
        (events, &event, json!({"propagationPolicy": "Foreground"}), None),
    ];

    for (path, object, options, finalizers) in cases {
        plane.post(path, object).await.expect(201);
        let one = format!("{path}/a");
        let deleted = plane.delete(&one, &options).await.expect(200);
        match finalizers {
            Some(finalizers) => {
                assert_eq!(deleted["metadata"]["finalizers"], finalizers, "{path} {options}");
                plane.delete(&one, &json!({"propagationPolicy": "Background"})).await.expect(200);
            }
            None => drop(plane.get(&one).await.refusal(404, "NotFound")),
        }
    }
}

/// A deleted namespace is Terminating and accepts no new objects until it is finalized. Some namespaces cannot be
/// deleted.
#[tokio::test]
async fn namespaces_terminate() {
    let plane = Plane::start().await;
    plane.post("/api/v1/namespaces", &json!({"metadata": {"name": "team"}})).await.expect(201);

    let marked = plane.delete("/api/v1/namespaces/team", &Value::Null).await.expect(200);
    assert_eq!(marked["status"]["phase"], "Terminating");
    assert!(marked["metadata"]["deletionTimestamp"].is_string());

    let refused = plane.post("/api/v1/namespaces/team/configmaps", &config_map("a")).await.refusal(403, "Forbidden");
    assert_eq!(refused["details"]["causes"][0]["reason"], "NamespaceTerminating");

    let mut finalized = plane.get("/api/v1/namespaces/team").await.expect(200);
    finalized["spec"]["finalizers"] = json!([]);
    plane.put("/api/v1/namespaces/team/finalize", &finalized).await.expect(200);
    plane.get("/api/v1/namespaces/team").await.refusal(404, "NotFound");

    plane.delete("/api/v1/namespaces/default", &Value::Null).await.refusal(403, "Forbidden");
}

#[tokio::test]
async fn collections_are_deleted_by_selector() {
    let plane = Plane::start().await;
    for n in 0..12 {
        let mut map = config_map(&format!("m{n}"));
        map["metadata"]["labels"] = json!({"part": (n % 3).to_string()});
        plane.post(CONFIG_MAPS, &map).await.expect(201);
    }

    let some = format!("{CONFIG_MAPS}?labelSelector=part%20in%20(1,2)");
    let deleted = plane.delete_as(&some, "application/json").await.expect(200);
    assert_eq!(deleted["kind"], "ConfigMapList");
    assert_eq!(deleted["items"][0]["metadata"]["name"], "m1");
    assert_eq!(deleted["items"].as_array().map(Vec::len), Some(8));

    let left = plane.get(CONFIG_MAPS).await.expect(200);
    assert_eq!(left["items"].as_array().map(Vec::len), Some(4));

    let deleted = plane.delete(CONFIG_MAPS, &Value::Null).await.expect(200);
    assert_eq!(deleted["kind"], "Status");
    assert_eq!(deleted["details"]["kind"], "configmaps");
    assert_eq!(plane.get(CONFIG_MAPS).await.expect(200)["items"], json!([]));
}

#[tokio::test]
async fn an_eviction_of_the_beta_version_is_accepted() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("web")).await.expect(201);

    let eviction = |version| json!({"apiVersion": version, "kind": "Eviction", "metadata": {"name": "web"}});
    plane.post(&format!("{PODS}/web/eviction"), &eviction("policy/v2")).await.expect(400);
    plane.post(&format!("{PODS}/web/eviction"), &eviction("policy/v1beta1")).await.expect(201);
    plane.get(&format!("{PODS}/web")).await.expect(404);
}
