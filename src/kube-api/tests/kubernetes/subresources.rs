//! Tests the subresources for scale, binding, eviction, logs and status, and access reviews.

use serde_json::{Value, json};

use crate::support::{DEPLOYMENTS, PODS, Plane, deployment, pod};

/// Reading, patching and replacing a Scale reads and changes the object.
#[tokio::test]
async fn scale() {
    let plane = Plane::start().await;
    plane.post(DEPLOYMENTS, &deployment("d", 2)).await.expect(201);
    let path = format!("{DEPLOYMENTS}/d/scale");

    let mut scale = plane.get(&path).await.expect(200);
    assert_eq!(scale["kind"], "Scale");
    assert_eq!(scale["spec"]["replicas"], 2);
    assert_eq!(scale["status"]["selector"], "app=d");

    let patched = plane.patch(&path, "", &json!({"spec": {"replicas": 5}})).await.expect(200);
    assert_eq!(patched["spec"]["replicas"], 5);

    scale["spec"]["replicas"] = json!(7);
    plane.put(&path, &scale).await.refusal(409, "Conflict");
    scale["metadata"]["resourceVersion"] = Value::Null;
    assert_eq!(plane.put(&path, &scale).await.expect(200)["spec"]["replicas"], 7);
    let object = plane.get(&format!("{DEPLOYMENTS}/d")).await.expect(200);
    assert_eq!(object["spec"]["replicas"], 7);
    assert_eq!(object["metadata"]["generation"], 3);

    plane.patch(&path, "", &json!({"spec": {"replicas": -1}})).await.refusal(422, "Invalid");
    plane.get(&format!("{DEPLOYMENTS}/none/scale")).await.refusal(404, "NotFound");
}

/// A Pod can be bound only once.
#[tokio::test]
async fn binding() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("p")).await.expect(201);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});

    let bound = plane.post(&format!("{PODS}/p/binding"), &binding).await.expect(201);
    assert_eq!(bound["kind"], "Status");
    assert_eq!(bound["status"], "Success");
    let read = plane.get(&format!("{PODS}/p")).await.expect(200);
    assert_eq!(read["spec"]["nodeName"], "n1");
    assert_eq!(read["status"]["conditions"][0]["type"], "PodScheduled");

    plane.post(&format!("{PODS}/p/binding"), &binding).await.refusal(409, "Conflict");
    plane.post(&format!("{PODS}/p/binding"), &json!({"target": {}})).await.refusal(422, "Invalid");
}

/// Ephemeral containers are added to an existing Pod, through their own subresource, and stay as they are.
#[tokio::test]
async fn ephemeral_containers() {
    let plane = Plane::start().await;
    let debugger = json!({"name": "debugger", "image": "busybox", "command": ["sh"], "stdin": true, "tty": true});
    let patch_with = |containers: Value| json!({"spec": {"ephemeralContainers": containers}});
    // `kubectl debug` uses this patch type.
    let strategic = "application/strategic-merge-patch+json";

    let mut too_early = pod("early");
    too_early["spec"]["ephemeralContainers"] = json!([debugger]);
    let refused = plane.post(PODS, &too_early).await.refusal(422, "Invalid");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("cannot be set on create")), "{refused}");

    let created = plane.post(PODS, &pod("p")).await.expect(201);
    let path = format!("{PODS}/p/ephemeralcontainers");
    let patched = plane.patch(&path, strategic, &patch_with(json!([debugger]))).await.expect(200);
    let stored = &patched["spec"]["ephemeralContainers"][0];
    assert_eq!(stored["name"], "debugger");
    assert_eq!(stored["imagePullPolicy"], "Always");
    assert_eq!(patched["spec"]["containers"], created["spec"]["containers"]);
    assert_eq!(patched["metadata"]["generation"], 2);

    let mut changed = debugger.clone();
    changed["command"] = json!(["other"]);
    let probed = json!({"name": "b", "image": "i", "readinessProbe": {"exec": {"command": ["x"]}}});
    let lost = json!({"name": "b", "image": "i", "targetContainerName": "none"});
    for (refused, why) in [
        (changed, "may not be changed"),
        (probed, "readinessProbe: Forbidden: cannot be set for an Ephemeral Container"),
        (lost, "targetContainerName: Not found"),
    ] {
        let refused = plane.patch(&path, strategic, &patch_with(json!([refused]))).await.refusal(422, "Invalid");
        assert!(refused["message"].as_str().is_some_and(|text| text.contains(why)), "{refused}");
    }

    let mut without = plane.get(&path).await.expect(200);
    without["spec"]["ephemeralContainers"] = Value::Null;
    let refused = plane.put(&path, &without).await.refusal(422, "Invalid");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("may not be removed")), "{refused}");

    // An update of the Pod itself leaves the ephemeral containers alone, and the subresource changes nothing else.
    let kept = plane.put(&format!("{PODS}/p"), &without).await.expect(200);
    assert_eq!(kept["spec"]["ephemeralContainers"][0]["name"], "debugger");
    let labelled = json!({"metadata": {"labels": {"other": "x"}}});
    let same = plane.patch(&path, strategic, &labelled).await.expect(200);
    assert_eq!(same["metadata"]["labels"], created["metadata"]["labels"]);
}

/// An eviction deletes the Pod and lowers `disruptionsAllowed` of its PodDisruptionBudget. It is refused if the budget
/// allows no disruption.
#[tokio::test]
async fn eviction() {
    let plane = Plane::start().await;
    let mut running = pod("p");
    running["spec"]["nodeName"] = json!("n1");
    plane.post(PODS, &running).await.expect(201);
    let merge = "application/merge-patch+json";
    let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    plane.patch(&format!("{PODS}/p/status"), merge, &json!({"status": ready})).await.expect(200);

    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget =
        json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "p"}}}});
    plane.post(budgets, &budget).await.expect(201);

    let path = format!("{PODS}/p/eviction");
    let held = plane.post(&path, &json!({"metadata": {"name": "p"}})).await;
    assert_eq!(held.headers["retry-after"], "1");
    let held = held.refusal(429, "TooManyRequests");
    assert_eq!(held["details"]["causes"][0]["reason"], "DisruptionBudget");

    let observed = json!({"status": {"observedGeneration": 1, "currentHealthy": 1, "desiredHealthy": 1}});
    plane.patch(&format!("{budgets}/b/status"), merge, &observed).await.expect(200);
    let exhausted = plane.post(&path, &json!({})).await;
    assert!(!exhausted.headers.contains_key("retry-after"));
    let cause = "The disruption budget b needs 1 healthy pods and has 1 currently";
    assert_eq!(exhausted.refusal(429, "TooManyRequests")["details"]["causes"][0]["message"], cause);

    let allowed = json!({"status": {"disruptionsAllowed": 1, "observedGeneration": 1, "currentHealthy": 1,
        "desiredHealthy": 0, "expectedPods": 1}});
    plane.patch(&format!("{budgets}/b/status"), merge, &allowed).await.expect(200);
    assert_eq!(plane.post(&path, &json!({})).await.expect(201)["status"], "Success");

    let marked = plane.get(&format!("{PODS}/p")).await.expect(200);
    assert!(marked["metadata"]["deletionTimestamp"].is_string());
    let target = &marked["status"]["conditions"][1];
    assert_eq!(target["type"], "DisruptionTarget");
    assert_eq!(target["status"], "True");
    assert_eq!(target["reason"], "EvictionByEvictionAPI");
    assert_eq!(target["message"], "Eviction API: evicting");
    assert_eq!(plane.get(&format!("{budgets}/b")).await.expect(200)["status"]["disruptionsAllowed"], 0);
}

/// Requests for logs fail without a node, for an unknown container, without a choice between several containers, and
/// for a node without an endpoint.
#[tokio::test]
async fn unavailable_logs() {
    let plane = Plane::start().await;
    let mut two = pod("two");
    two["spec"]["containers"] = json!([{"name": "a", "image": "i"}, {"name": "b", "image": "i"}]);
    plane.post(PODS, &two).await.expect(201);
    plane.post(PODS, &pod("one")).await.expect(201);
    let mut bound = pod("bound");
    bound["spec"]["nodeName"] = json!("n1");
    plane.post(PODS, &bound).await.expect(201);

    plane.get(&format!("{PODS}/none/log")).await.refusal(404, "NotFound");
    plane.get(&format!("{PODS}/two/log")).await.refusal(400, "BadRequest");
    plane.get(&format!("{PODS}/two/log?container=z")).await.refusal(400, "BadRequest");
    plane.get(&format!("{PODS}/one/log")).await.refusal(400, "BadRequest");
    plane.get(&format!("{PODS}/one/log?tailLines=x")).await.refusal(400, "BadRequest");
    plane.get(&format!("{PODS}/bound/log")).await.refusal(503, "ServiceUnavailable");

    plane.post("/api/v1/nodes", &json!({"metadata": {"name": "n1"}})).await.expect(201);
    let refused = plane.get(&format!("{PODS}/bound/log")).await.refusal(503, "ServiceUnavailable");
    assert!(refused["message"].as_str().is_some_and(|text| text.contains("\"n1\"")));
}

/// Tests the reviews that `kubectl auth can-i` and `kubectl auth whoami` use.
#[tokio::test]
async fn access_reviews() {
    let plane = Plane::start().await;
    let review =
        json!({"spec": {"resourceAttributes": {"verb": "delete", "resource": "pods", "namespace": "default"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    assert_eq!(plane.post(path, &review).await.expect(201)["status"]["allowed"], true);

    let mut about_other = review.clone();
    about_other["spec"]["user"] = json!("stranger");
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    assert_eq!(plane.post(path, &about_other).await.expect(201)["status"]["allowed"], false);

    let me = plane.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await.expect(201);
    assert_eq!(me["status"]["userInfo"]["username"], "quilt:admin");
}

/// An update through `status` also changes some metadata, after the usual validation. Which metadata depends on the
/// kind, as in upstream.
#[tokio::test]
async fn metadata_in_status_updates() {
    const MERGE: &str = "application/merge-patch+json";
    let plane = Plane::start().await;
    plane.post("/api/v1/nodes", &json!({"metadata": {"name": "n", "labels": {"a": "1"}}})).await.expect(201);
    let mut node = plane.get("/api/v1/nodes/n").await.expect(200);
    node["metadata"]["annotations"] = json!({"example.com/address": "10.0.0.1"});
    node["metadata"]["labels"]["b"] = json!("2");
    node["spec"]["unschedulable"] = json!(true);
    node["status"]["phase"] = json!("Running");

    plane.put("/api/v1/nodes/n/status", &node).await.expect(200);
    let stored = plane.get("/api/v1/nodes/n").await.expect(200);
    assert_eq!(stored["metadata"]["annotations"], json!({"example.com/address": "10.0.0.1"}));
    assert_eq!(stored["metadata"]["labels"], json!({"a": "1", "b": "2"}));
    assert_eq!(stored["spec"]["unschedulable"], Value::Null);
    assert_eq!(stored["status"]["phase"], "Running");

    for (metadata, status, reason) in [
        (json!({"labels": {"not a label": "x"}}), 422, "Invalid"),
        (json!({"labels": {"quilt.sh/tenant": "x"}}), 403, "Forbidden"),
    ] {
        let answer = plane.patch("/api/v1/nodes/n/status", MERGE, &json!({"metadata": metadata})).await;
        answer.refusal(status, reason);
    }

    plane.post(DEPLOYMENTS, &deployment("d", 1)).await.expect(201);
    let change = json!({"metadata": {"annotations": {"a": "1"}, "labels": {"a": "1"}}, "status": {"replicas": 1}});
    let stored = plane.patch(&format!("{DEPLOYMENTS}/d/status"), MERGE, &change).await.expect(200);
    assert_eq!(stored["metadata"]["annotations"]["a"], "1");
    assert_eq!(stored["metadata"]["labels"], Value::Null);
}

#[tokio::test]
async fn pods_with_scheduling_gates_cannot_be_bound() {
    let plane = Plane::start().await;
    let mut gated = pod("gated");
    gated["spec"]["schedulingGates"] = json!([{"name": "example.com/wait"}]);
    plane.post(PODS, &gated).await.expect(201);

    let refused = plane.post(&format!("{PODS}/gated/binding"), &json!({"target": {"name": "n1"}})).await;
    let message = refused.refusal(409, "Conflict")["message"].to_string();
    assert!(message.contains("pod gated has non-empty .spec.schedulingGates"), "{message}");

    let stored = plane.get(&format!("{PODS}/gated")).await.expect(200);
    assert!(stored["spec"]["nodeName"].is_null());
    let condition = &stored["status"]["conditions"][0];
    assert_eq!(condition["type"], "PodScheduled");
    assert_eq!(condition["reason"], "SchedulingGated");

    // Scheduling gates can only be removed.
    let gates = |names: &[&str]| {
        let gates: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
        json!({"spec": {"schedulingGates": gates}})
    };
    let more = gates(&["example.com/wait", "example.com/more"]);
    let merge = "application/merge-patch+json";
    let refused = plane.patch(&format!("{PODS}/gated"), merge, &more).await.refusal(422, "Invalid");
    let message = refused["message"].to_string();
    assert!(
        message.contains("only deletion is allowed, but found new scheduling gate 'example.com/more'"),
        "{message}"
    );

    plane.patch(&format!("{PODS}/gated"), merge, &gates(&[])).await.expect(200);
}
