//! Tests quotas, limit ranges and priority classes. No controllers run here, so the tests compute the status of quotas
//! themselves.

use quilt_objects::admission::quota::Count;
use serde_json::{Value, json};

use crate::support::{DEPLOYMENTS, PODS, Plane, TestResponse, deployment, pod};

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const MERGE: &str = "application/merge-patch+json";

/// Creates a quota for a namespace without objects, and stores its status.
async fn quota(plane: &Plane, name: &str, hard: &Value) {
    let quota = json!({"metadata": {"name": name}, "spec": {"hard": hard}});
    let created = plane.post(QUOTAS, &quota).await.expect(201);
    let status = json!({"status": Count::new(&created).status()});
    plane.patch(&format!("{QUOTAS}/{name}/status"), MERGE, &status).await.expect(200);
}

async fn used(plane: &Plane, name: &str) -> Value {
    plane.get(&format!("{QUOTAS}/{name}")).await.expect(200)["status"]["used"].clone()
}

fn forbidden(answer: TestResponse) -> String {
    answer.refusal(403, "Forbidden")["message"].as_str().expect("a message").to_owned()
}

/// Objects of all kinds are charged when they are created, and refused with the messages of Kubernetes.
#[tokio::test]
async fn objects_are_charged() {
    let plane = Plane::start().await;
    quota(&plane, "q", &json!({"pods": "1", "services.nodeports": "1", "count/deployments.apps": "1"})).await;

    plane.post(PODS, &pod("a")).await.expect(201);
    assert_eq!(
        forbidden(plane.post(PODS, &pod("b")).await),
        "pods \"b\" is forbidden: exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1"
    );

    plane.post(DEPLOYMENTS, &deployment("a", 1)).await.expect(201);
    assert_eq!(
        forbidden(plane.post(DEPLOYMENTS, &deployment("b", 1)).await),
        "deployments.apps \"b\" is forbidden: exceeded quota: q, requested: count/deployments.apps=1, used: \
         count/deployments.apps=1, limited: count/deployments.apps=1"
    );

    let service = |name: &str| {
        let ports = json!([{"name": "a", "port": 1}, {"name": "b", "port": 2}]);
        json!({"metadata": {"name": name}, "spec": {"selector": {"a": "b"}, "ports": ports}})
    };
    plane.post(SERVICES, &service("a")).await.expect(201);
    let exposed = json!({"spec": {"type": "NodePort"}});
    let refusal = forbidden(plane.patch(&format!("{SERVICES}/a"), MERGE, &exposed).await);
    assert!(
        refusal.ends_with("requested: services.nodeports=2, used: services.nodeports=0, limited: services.nodeports=1")
    );

    let expected = json!({"pods": "1", "services.nodeports": "0", "count/deployments.apps": "1"});
    assert_eq!(used(&plane, "q").await, expected);

    // A dry run charges nothing, and is refused like a real request.
    plane.post(&format!("{SERVICES}?dryRun=All"), &service("b")).await.expect(201);
    forbidden(plane.post(&format!("{PODS}?dryRun=All"), &pod("b")).await);
    assert_eq!(used(&plane, "q").await, expected);
}

/// Concurrent requests never exceed a quota together, and no request that fits is refused.
#[tokio::test]
async fn concurrent_requests_share_a_quota() {
    let plane = Plane::start().await;
    quota(&plane, "q", &json!({"pods": "70"})).await;
    let create = |number: usize| {
        let plane = &plane;
        async move { plane.post(PODS, &pod(&format!("p{number}"))).await.status }
    };

    assert_eq!(create(0).await, 201);
    let answers = futures::future::join_all((1..90).map(create)).await;

    let count = |status: u16| answers.iter().filter(|answer| **answer == status).count();
    assert_eq!(count(201), 69, "{answers:?}");
    assert_eq!(count(403), 20, "{answers:?}");
    assert_eq!(used(&plane, "q").await, json!({"pods": "70"}));
}

/// Pods get the defaults of a limit range before quotas are checked. A Pod that contradicts the range or its defaults
/// is refused.
#[tokio::test]
async fn limit_ranges_complete_and_refuse() {
    let plane = Plane::start().await;
    quota(&plane, "q", &json!({"limits.cpu": "2"})).await;

    assert_eq!(
        forbidden(plane.post(PODS, &pod("a")).await),
        "pods \"a\" is forbidden: failed quota: q: must specify limits.cpu for: main"
    );

    let limit = json!({"type": "Container", "default": {"cpu": "1"}, "max": {"cpu": "2"}});
    let range = json!({"metadata": {"name": "sizes"}, "spec": {"limits": [limit]}});
    plane.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
    let created = plane.post(PODS, &pod("a")).await.expect(201);
    assert_eq!(created["spec"]["containers"][0]["resources"]["limits"], json!({"cpu": "1"}));
    assert_eq!(created["status"]["qosClass"], "Burstable");
    assert_eq!(used(&plane, "q").await, json!({"limits.cpu": "1"}));

    let pod_with = |resources: Value| {
        let mut pod = pod("b");
        pod["spec"]["containers"][0]["resources"] = resources;
        pod
    };
    assert_eq!(
        forbidden(plane.post(PODS, &pod_with(json!({"limits": {"cpu": "3"}}))).await),
        "pods \"b\" is forbidden: maximum cpu usage per Container is 2, but limit is 3"
    );
    plane.post(PODS, &pod_with(json!({"requests": {"cpu": "2"}}))).await.refusal(422, "Invalid");
}

/// Only one PriorityClass can be the default. It gives its name and priority to Pods without a class, and its value
/// cannot be changed.
#[tokio::test]
async fn the_default_priority_class() {
    const CLASSES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";
    let plane = Plane::start().await;
    let class = |name: &str| json!({"metadata": {"name": name}, "value": 7, "globalDefault": true});

    plane.post(CLASSES, &class("usual")).await.expect(201);
    assert_eq!(
        forbidden(plane.post(CLASSES, &class("other")).await),
        "priorityclasses.scheduling.k8s.io \"other\" is forbidden: PriorityClass usual is already marked as default. Only \
         one default can exist"
    );

    let spec = plane.post(PODS, &pod("a")).await.expect(201)["spec"].clone();
    assert_eq!(spec["priority"], 7);
    assert_eq!(spec["priorityClassName"], "usual");

    let path = format!("{CLASSES}/usual");
    plane.patch(&path, MERGE, &json!({"description": "for most"})).await.expect(200);
    let refusal = plane.patch(&path, MERGE, &json!({"value": 8})).await.refusal(422, "Invalid");
    let message = refusal["message"].as_str().expect("a message");
    assert!(message.ends_with("value: Forbidden: may not be changed in an update."), "{message}");
}

/// A resize changes only resources, within limit ranges and quotas, and only for Pods on nodes that support resizing.
#[tokio::test]
async fn pods_are_resized() {
    let plane = Plane::start().await;
    quota(&plane, "q", &json!({"requests.cpu": "3"})).await;
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container", "min": {"cpu": "500m"}}]}});
    plane.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);

    let sized = |image: &str, cpu: &str| json!({"spec": {"containers": [{"name": "c", "image": image, "resources": {"requests": {"cpu": cpu}}}]}});
    crate::logs::announce(&plane, ([192, 0, 2, 1], 10250).into(), "hash").await;
    for (name, node) in [("a", "of-kubelet"), ("b", "n1")] {
        let mut pod = sized("i", "1");
        pod["metadata"] = json!({"name": name});
        pod["spec"]["nodeName"] = json!(node);
        plane.post(PODS, &pod).await.expect(201);
    }

    let resize = format!("{PODS}/a/resize");
    plane.patch(&format!("{PODS}/a"), MERGE, &sized("i", "2")).await.refusal(422, "Invalid");
    assert!(forbidden(plane.patch(&resize, MERGE, &sized("i", "3")).await).contains("exceeded quota"));
    assert!(forbidden(plane.patch(&resize, MERGE, &sized("i", "100m")).await).contains("minimum cpu usage"));
    let refusal = plane.patch(&format!("{PODS}/b/resize"), MERGE, &sized("i", "2")).await.refusal(422, "Invalid");
    assert_eq!(refusal["details"]["causes"][0]["message"], "Forbidden: Pod running on node without support for resize");

    let resized = plane.patch(&resize, MERGE, &sized("other", "2")).await.expect(200);
    let container = &resized["spec"]["containers"][0];
    assert_eq!(container["image"], "i");
    assert_eq!(container["resources"]["requests"]["cpu"], "2");
    assert_eq!(resized["metadata"]["generation"], 2);
    assert_eq!(used(&plane, "q").await, json!({"requests.cpu": "3"}));
}
