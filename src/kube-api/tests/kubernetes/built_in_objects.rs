//! Tests the objects that every new cluster has, such as its local APIServices and the roles of controllers.

use std::time::Duration;

use axum::body::Body;
use http::Method;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::bootstrap::{ControlPlane, control_plane};
use serde_json::json;

use crate::support::Plane;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

async fn start() -> Plane {
    let plane = Plane::start().await;
    let first = ControlPlane {
        admin_key: Digest::from_plain("unused"),
        tenant_key: None,
        pod_cidr: "10.244.0.0/16".into(),
        service_cidr: "10.96.0.0/12".into(),
        serving_ca_pem: String::new(),
        limits: Default::default(),
    };
    control_plane(&plane.replica, &first, Duration::from_secs(30)).await.expect("created");
    plane
}

#[tokio::test]
async fn a_new_cluster_has_those_of_kubernetes() {
    let plane = start().await;
    for path in [
        "apiregistration.k8s.io/v1/apiservices/v1.",
        "flowcontrol.apiserver.k8s.io/v1/flowschemas/exempt",
        "flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations/catch-all",
        "networking.k8s.io/v1/ipaddresses/10.96.0.1",
        "rbac.authorization.k8s.io/v1/namespaces/kube-public/rolebindings/system:controller:bootstrap-signer",
    ] {
        plane.get(&format!("/apis/{path}")).await.expect(200);
    }

    let range = plane.get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes").await.expect(200);
    assert_eq!(range["spec"]["cidrs"], json!(["10.96.0.0/12"]));
    assert_eq!(range["status"]["conditions"][0]["lastTransitionTime"], range["metadata"]["creationTimestamp"]);

    let review = json!({"spec": {"user": "system:serviceaccount:kube-system:job-controller",
        "resourceAttributes": {"verb": "create", "resource": "pods", "namespace": "default"}}});
    let review = plane.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await.expect(201);
    assert_eq!(review["status"]["allowed"], true);
}

#[tokio::test]
async fn metrics_server_can_replace_the_local_api_service() {
    let plane = start().await;
    let path = format!("{API_SERVICES}/v1beta1.metrics.k8s.io");
    let as_helm = || {
        let request = Plane::request(Method::GET, &path).header("user-agent", "Helm/3.19.0");
        plane.call(request.body(Body::empty()).expect("a request"))
    };

    assert_eq!(plane.get(&path).await.expect(200)["status"]["conditions"][0]["reason"], "Local");
    as_helm().await.expect(404);

    let own = json!({"metadata": {"name": "v1beta1.metrics.k8s.io"}, "spec": {
        "group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
        "insecureSkipTLSVerify": true, "service": {"namespace": "kube-system", "name": "metrics-server"}}});
    plane.post(API_SERVICES, &own).await.expect(201);
    assert_eq!(as_helm().await.expect(200)["spec"]["service"]["name"], "metrics-server");
    plane.post(API_SERVICES, &own).await.refusal(409, "AlreadyExists");
}
