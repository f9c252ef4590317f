//! Tests the endpoint `/quilt/history`, which lists the changes of a cluster's objects with their authors: what it
//! shows, and to whom.

use std::time::Duration;

use http::Method;
use quilt_proto::{Key, Op, Txn};
use serde_json::{Value, json};

use crate::custom::{DATABASES, DEFINITIONS, MERGE};
use crate::history::version;
use crate::roles::{bind, by, cluster_role, get, rule};
use crate::support::{CONFIG_MAPS, DEPLOYMENTS, OTHER, Plane, config_map, deployment};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

async fn read(plane: &Plane, query: &str) -> Value {
    plane.get(&format!("/quilt/history?{query}")).await.expect(200)
}

fn lines(history: &Value) -> Vec<String> {
    let line = |change: &Value| {
        ["user", "action", "resource", "name"].map(|field| change[field].as_str().unwrap_or("?")).join(" ")
    };
    history["changes"].as_array().expect("changes").iter().map(line).collect()
}

async fn propose(plane: &Plane, user: &str, ops: Vec<Op>) {
    plane.replica.propose(Txn::new(Vec::new(), ops).by(user), Duration::from_secs(60)).await.expect("stored");
}

fn key(cluster: &str, name: &str) -> Key {
    Key::new(cluster, "", "configmaps", "default", name).expect("a key")
}

#[tokio::test]
async fn changes_have_their_user_and_their_fields() {
    let plane = Plane::start().await;
    cluster_role(&plane, "edit", &json!([rule(&["delete"], "apps", &["deployments"])])).await;
    bind(&plane, "default", "edit", "jane").await;

    let path = format!("{DEPLOYMENTS}/web");
    plane.post(DEPLOYMENTS, &deployment("web", 1)).await.expect(201);
    plane.patch(&format!("{path}/scale"), MERGE, &json!({"spec": {"replicas": 3}})).await.expect(200);
    let last = plane.patch(&format!("{path}/status"), MERGE, &json!({"status": {"replicas": 2}})).await.expect(200);
    by(&plane, "jane", Method::DELETE, &path, &Value::Null).await.expect(200);

    for query in
        ["resource=deploy", "resource=Deployment.apps&name=web", "resource=deployments&namespace=default&name=web"]
    {
        let history = read(&plane, query).await;
        let expected = ["quilt:admin as jane delete", "quilt:admin update", "quilt:admin create"];
        assert_eq!(lines(&history), expected.map(|line| format!("{line} deployments.apps web")), "{query}");
        assert_eq!(history["changes"][0]["undo_revision"].to_string(), version(&last));
        assert_eq!(history["changes"][1]["fields"], json!([{"path": "spec.replicas", "from": 1, "to": 3}]));
    }

    let history = read(&plane, "resource=deploy&status=true").await;
    assert_eq!(history["changes"][1]["fields"], json!([{"path": "status.replicas", "from": null, "to": 2}]));
}

#[tokio::test]
async fn roles_decide_what_is_shown_and_secrets_stay_hidden() {
    let plane = Plane::start().await;
    cluster_role(&plane, "view", &json!([rule(&["list"], "", &["configmaps", "nodes"])])).await;
    bind(&plane, "default", "view", "jane").await;

    let secret = |value: &str| {
        let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": value});
        json!({"metadata": {"name": "db", "annotations": annotations}, "stringData": {"password": value}})
    };
    plane.post(SECRETS, &secret("first")).await.expect(201);
    plane.patch(&format!("{SECRETS}/db"), MERGE, &secret("second")).await.expect(200);

    let fields = &read(&plane, "").await["changes"][0]["fields"];
    assert_eq!(*fields, json!([{"path": "data.password", "from": "***", "to": "***"}]));

    plane.post(CONFIG_MAPS, &config_map("own")).await.expect(201);
    plane.post("/api/v1/namespaces/kube-system/configmaps", &config_map("other")).await.expect(201);
    assert_eq!(lines(&get(&plane, "jane", "/quilt/history").await.expect(200)), ["quilt:admin create configmaps own"]);
    assert_eq!(get(&plane, "joe", "/quilt/history?system=true").await.expect(200)["changes"], json!([]));

    for query in ["resource=secrets&namespace=default", "resource=cm", "resource=nodes&namespace=default"] {
        get(&plane, "jane", &format!("/quilt/history?{query}")).await.refusal(403, "Forbidden");
    }

    for (key, path, code) in [(OTHER, "/clusters/c1", 404), (OTHER, "", 403), ("qk_wrong", "/clusters/c1", 401)] {
        let request = http::Request::get(format!("{path}/quilt/history")).header("x-api-key", key);
        plane.call(request.body(String::new().into()).expect("a request")).await.expect(code);
    }
}

#[tokio::test]
async fn controllers_are_shown_on_request_and_internal_records_never() {
    let plane = Plane::start().await;
    plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let since = version(&plane.post(CONFIG_MAPS, &config_map("b")).await.expect(201)).to_owned();

    let token = Op::put(&Key::new("default", "internal.quilt.sh", "jointokens", "", "a").expect("a key"), "{}");
    let ops = vec![Op::delete(&key("default", "a")), token, Op::delete(&key("default", "b"))];
    propose(&plane, "system:controller:test", ops).await;

    let deleted = ["b", "a"].map(|name| format!("system:controller:test delete configmaps {name}"));
    for (query, expected) in [("", &[][..]), ("system=true", &deleted), ("name=a", &deleted[1..])] {
        let history = read(&plane, &format!("since={since}&{query}")).await;
        assert_eq!(lines(&history), expected, "{query}");
        for change in history["changes"].as_array().expect("changes") {
            assert_eq!(change["undo_revision"].to_string(), since, "the revision before the transaction");
        }
    }
}

#[tokio::test]
async fn leases_are_shown_by_name_and_cannot_be_restored() {
    let plane = Plane::start().await;
    plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    plane.post(leases, &json!({"metadata": {"name": "a"}})).await.expect(201);

    for (query, expected) in [("", json!(["ConfigMap", true])), ("resource=leases", json!(["Lease", false]))] {
        let newest = &read(&plane, query).await["changes"][0];
        assert_eq!(json!([newest["kind"], newest["restorable"]]), expected);
    }
}

#[tokio::test]
async fn custom_resources_outlive_their_definition() {
    let plane = Plane::defined().await;
    let database = json!({"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "a"}, "spec": {}});
    plane.post(DATABASES, &database).await.expect(201);

    let expected = ["quilt:admin create databases.example.com a"];
    assert_eq!(lines(&read(&plane, "resource=database").await), expected);

    let definition =
        Key::new("default", "apiextensions.k8s.io", "customresourcedefinitions", "", "databases.example.com");
    let path = format!("{DEFINITIONS}/databases.example.com");
    let finalizer = quilt_objects::rules::custom::establish::FINALIZER;
    plane.patch(&path, MERGE, &json!({"metadata": {"finalizers": [finalizer]}})).await.expect(200);
    plane.delete(&path, &Value::Null).await.expect(200);

    let object = Key::new("default", "example.com", "databases", "default", "a").expect("a key");
    propose(&plane, "system:controller:test", vec![Op::delete(&object)]).await;
    propose(&plane, "", vec![Op::delete(&definition.expect("a key"))]).await;

    let expected = ["system:controller:test delete databases.example.com a", expected[0]];
    assert_eq!(lines(&read(&plane, "namespace=default").await)[..2], expected);
    for query in ["resource=databases.example.com", "resource=database", "name=a"] {
        let history = read(&plane, query).await;
        assert_eq!(lines(&history), expected);
        assert_eq!(["api_version", "kind"].map(|field| &history["changes"][0][field]), ["example.com/v1", "Database"]);
    }
}

/// Paging finds every change once, even with many revisions of another cluster between the changes.
#[tokio::test]
async fn pages_have_every_change_once() {
    let plane = Plane::start().await;
    let mut expected = Vec::new();
    for (n, gap) in [0, 2_047, 2_048, 0, 5_000, 1, 5_000].into_iter().enumerate() {
        plane.post(CONFIG_MAPS, &config_map(&n.to_string())).await.expect(201);
        expected.insert(0, format!("quilt:admin create configmaps {n}"));
        propose(&plane, "", vec![Op::delete(&key("c1", "absent")); gap]).await;
    }

    for limit in [1, 3, 100] {
        let mut found = Vec::new();
        let mut before = Some(1 << 40);
        while let Some(revision) = before {
            let page = read(&plane, &format!("resource=cm&limit={limit}&before={revision}")).await;
            assert!(lines(&page).len() <= limit);
            found.extend(lines(&page));
            before = page["next"].as_u64();
        }
        assert_eq!(found, expected);
    }
}

#[tokio::test]
async fn a_time_selects_the_later_changes() {
    let plane = Plane::start().await;
    for n in 0..12 {
        plane.post(CONFIG_MAPS, &config_map(&n.to_string())).await.expect(201);
    }

    let all = read(&plane, "resource=cm&since=1h").await;
    let changes = all["changes"].as_array().expect("changes");
    assert_eq!(changes.len(), 12);
    assert_eq!(all["begins_at"], Value::Null);

    let time = |change: &Value| change["time"].as_str().expect("a time").to_owned();
    for since in changes.iter().map(time) {
        let later: Vec<&Value> = changes.iter().filter(|change| time(change) > since).collect();
        assert_eq!(read(&plane, &format!("since={since}")).await["changes"], json!(later));
    }

    plane.post("/quilt/restore", &json!({"at": "1h", "prune": true})).await.refusal(410, "Expired");

    plane.compact().await;
    let last = time(&changes[0]);
    let rest = read(&plane, "since=1h").await;
    assert_eq!(rest["changes"], json!([]));
    assert_eq!(rest["begins_at"], json!(last));
    assert_eq!(read(&plane, &format!("since={last}")).await["begins_at"], Value::Null, "nothing later was removed");
}

#[tokio::test]
async fn changes_have_no_user_below_level_2() {
    let plane = Plane::start_at_level_1().await;

    plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    assert_eq!(lines(&read(&plane, "since=1h&limit=1").await), ["? create configmaps a"]);
}

#[tokio::test]
async fn bad_queries_are_explained() {
    let plane = Plane::start().await;
    for (query, text) in [
        ("since=yesterday", "expected a revision, a duration such as 30m"),
        ("since=99999999", "there is no revision 99999999 yet"),
        ("since=2999-01-01T00:00:00Z", "is in the future"),
        ("limit=0", "expected 1 to 1000"),
        ("before=x", "before"),
        ("resource=dployment", "doesn't have a resource type \"dployment\""),
        ("resource=jointokens.internal.quilt.sh", "doesn't have a resource type"),
    ] {
        let refusal = plane.get(&format!("/quilt/history?{query}")).await.refusal(400, "BadRequest");
        assert!(refusal["message"].as_str().is_some_and(|message| message.contains(text)), "{query}: {refusal}");
    }
}
