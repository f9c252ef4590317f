//! Tests `managedFields`: which field manager owns which fields after each kind of write.

use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, DEPLOYMENTS, PODS, Plane, config_map, deployment, pod};

const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";

/// Returns the fields of each manager, keyed by its name, subresource and operation.
fn owners(object: &Value) -> Vec<(String, Value)> {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let mut owners: Vec<_> = entries
        .into_iter()
        .map(|entry| {
            assert!(entry["time"].is_string(), "{entry}");
            assert!(entry["apiVersion"].is_string(), "{entry}");
            let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
            (format!("{}/{} {}", text("manager"), text("subresource"), text("operation")), entry["fieldsV1"].clone())
        })
        .collect();
    owners.sort_by(|a, b| a.0.cmp(&b.0));
    owners
}

/// Every write records its manager, beginning with the creation. The manager is the query parameter `fieldManager`, or
/// else the name of the client.
#[tokio::test]
async fn every_write_has_a_manager() {
    let plane = Plane::start().await;
    let mut first = config_map("a");
    first["data"] = json!({"x": "1"});
    let created = plane.post(&format!("{CONFIG_MAPS}?fieldManager=creator"), &first).await.expect(201);
    assert_eq!(owners(&created), [("creator/ Update".into(), json!({"f:data": {".": {}, "f:x": {}}}))]);

    let mut next = created.clone();
    next["data"]["y"] = json!("2");
    let updated = plane.put(&format!("{CONFIG_MAPS}/a?fieldManager=updater"), &next).await.expect(200);
    let patched = plane
        .patch(&format!("{CONFIG_MAPS}/a?fieldManager=patcher"), MERGE, &json!({"data": {"x": "3"}}))
        .await
        .expect(200);

    assert_eq!(owners(&updated).len(), 2);
    assert_eq!(
        owners(&patched),
        [
            ("creator/ Update".into(), json!({"f:data": {}})),
            ("patcher/ Update".into(), json!({"f:data": {"f:x": {}}})),
            ("updater/ Update".into(), json!({"f:data": {"f:y": {}}})),
        ]
    );

    let again = plane
        .patch(&format!("{CONFIG_MAPS}/a?fieldManager=other"), MERGE, &json!({"data": {"x": "3"}}))
        .await
        .expect(200);
    assert_eq!(again["metadata"], patched["metadata"], "a write without a change has no manager");

    let reset = json!({"metadata": {"managedFields": [{}]}});
    let reset = plane.patch(&format!("{CONFIG_MAPS}/a"), MERGE, &reset).await.expect(200);
    assert_eq!(owners(&reset), []);
}

/// Writes through subresources have separate entries in `managedFields`. A manager that sets the replicas through
/// `scale` owns `spec.replicas` of the Deployment itself.
#[tokio::test]
async fn subresources_have_managers_of_their_own() {
    let plane = Plane::start().await;
    let path = format!("{DEPLOYMENTS}/d");
    plane.post(&format!("{DEPLOYMENTS}?fieldManager=creator"), &deployment("d", 1)).await.expect(201);

    let scaled = json!({"spec": {"replicas": 2}});
    plane.patch(&format!("{path}/scale?fieldManager=kubectl"), MERGE, &scaled).await.expect(200);
    let status = json!({"status": {"replicas": 2}});
    let object = plane.patch(&format!("{path}/status?fieldManager=controller"), MERGE, &status).await.expect(200);

    let owners = owners(&object);
    assert_eq!(owners[0], ("controller/status Update".into(), json!({"f:status": {"f:replicas": {}}})));
    assert_eq!(owners[2], ("kubectl/scale Update".into(), json!({"f:spec": {"f:replicas": {}}})));

    let scale =
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "d"}, "spec": {"replicas": 3}});
    let conflict = plane.patch(&format!("{path}/scale?fieldManager=me"), APPLY, &scale).await.refusal(409, "Conflict");
    assert_eq!(
        conflict["message"],
        "Apply failed with 1 conflict: conflict with \"kubectl\" with subresource \"scale\" using autoscaling/v1: .spec.replicas"
    );

    let forced = plane.patch(&format!("{path}/scale?fieldManager=me&force=true"), APPLY, &scale).await.expect(200);
    assert_eq!(forced["kind"], "Scale");
    assert_eq!(forced["spec"]["replicas"], 3);

    let whole =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {"replicas": 4}});
    let conflict = plane.patch(&format!("{path}?fieldManager=you"), APPLY, &whole).await.refusal(409, "Conflict");
    assert_eq!(conflict["details"]["causes"][0]["message"], "conflict with \"me\" with subresource \"scale\"");
    assert_eq!(plane.get(&path).await.expect(200)["spec"]["replicas"], 3);
}

/// A dry run of an apply returns the resulting owners and stores nothing. Invalid options are refused.
#[tokio::test]
async fn options_of_an_apply() {
    let plane = Plane::start().await;
    let path = format!("{CONFIG_MAPS}/a");
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "1"}});

    let dry = plane.patch(&format!("{path}?fieldManager=me&dryRun=All"), APPLY, &body).await.expect(201);
    assert_eq!(owners(&dry), [("me/ Apply".into(), json!({"f:data": {"f:k": {}}}))]);
    plane.get(&path).await.refusal(404, "NotFound");

    let refusal = |query: String, kind: &'static str| {
        let plane = &plane;
        let path = &path;
        let body = &body;
        async move { plane.patch(&format!("{path}?{query}"), kind, body).await.refusal(422, "Invalid")["message"].clone() }
    };

    assert_eq!(
        refusal(String::new(), APPLY).await,
        "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch"
    );
    assert_eq!(
        refusal("force=true".into(), MERGE).await,
        "PatchOptions.meta.k8s.io \"\" is invalid: force: Forbidden: may not be specified for non-apply patch"
    );
    refusal(format!("fieldManager={}", "m".repeat(129)), APPLY).await;

    let mut unknown = body.clone();
    unknown["dota"] = json!({});
    let strict = format!("{path}?fieldManager=me&fieldValidation=Strict");
    plane.patch(&strict, APPLY, &unknown).await.refusal(400, "BadRequest");
}

/// A Pod with two environment variables of the same name can be created, and server-side apply works on it.
#[tokio::test]
async fn duplicate_variables_do_not_stop_an_apply() {
    let plane = Plane::start().await;
    let mut twice = pod("p");
    twice["spec"]["containers"][0]["env"] = json!([{"name": "X", "value": "1"}, {"name": "X", "value": "2"}]);
    plane.post(PODS, &twice).await.expect(201);

    let labels = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": {"a": "b"}}});
    let applied = plane.patch(&format!("{PODS}/p?fieldManager=me"), APPLY, &labels).await.expect(200);
    assert_eq!(applied["metadata"]["labels"]["a"], "b");
    assert_eq!(applied["spec"]["containers"][0]["env"].as_array().map(Vec::len), Some(2));
}

/// A client owns the fields that it has sent and their defaults, but not the fields that the server generates, such as
/// the cluster IPs of a Service.
#[tokio::test]
async fn generated_fields_have_no_owner() {
    let plane = Plane::start().await;
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    let job = json!({"template": {"metadata": {"labels": {"app": "a"}}, "spec": spec}});
    for (path, spec, owned, unowned) in [
        ("/api/v1/namespaces/default/pods", &spec, "f:dnsPolicy", ["serviceAccountName", "serviceAccount"]),
        ("/apis/batch/v1/namespaces/default/jobs", &job, "f:app", ["selector", "job-name"]),
        (
            "/api/v1/namespaces/default/services",
            &json!({"ports": [{"port": 80}]}),
            "f:type",
            ["clusterIPs", "ipFamilies"],
        ),
    ] {
        let created = plane.post(path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
        let records = created["metadata"]["managedFields"].to_string();
        let spec = created["spec"].to_string();
        assert!(records.contains(owned), "{records}");
        for field in unowned {
            assert!(spec.contains(field), "{created}");
            assert!(!records.contains(field), "{created}");
        }
    }
}

/// The server remembers an apply that has changed nothing, so that it can skip a repetition. An apply must take effect
/// again once the stored object, the body or the manager differs.
#[tokio::test]
async fn a_repeated_apply_is_recognised_only_while_all_is_the_same() {
    let plane = Plane::start().await;
    let path = |manager: &str| format!("{DEPLOYMENTS}/d?fieldManager={manager}&force=true");
    let settle = async |manager: &str, replicas| {
        let first = plane.patch(&path(manager), APPLY, &deployment("d", replicas)).await;
        for _ in 0..2 {
            let again = plane.patch(&path(manager), APPLY, &deployment("d", replicas)).await.expect(200);
            assert_eq!(again, first.body);
        }
        assert_eq!(first.body["spec"]["replicas"], replicas);
        first.body
    };

    settle("one", 1).await;
    settle("one", 2).await;
    plane.patch(&format!("{DEPLOYMENTS}/d"), MERGE, &json!({"spec": {"replicas": 7}})).await.expect(200);
    assert_eq!(owners(&settle("one", 2).await).len(), 1);
    assert_eq!(owners(&settle("two", 2).await).len(), 2);
}
