//! Tests a planted bug: a request is authorized by the text of its URL and not by the cluster that the URL resolves to.
//! The bug is caught when a tenant can read another tenant's cluster.

use axum::body::Body;
use http::Request;
use serde_json::json;

use super::super::Plane;
use super::must_be_caught;

/// How a server determines the cluster that a request must be authorized for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuthorizedBy {
    ResolvedCluster,
    /// The planted bug: a URL that does not begin with `/clusters/` seems to name no cluster, so no permission is
    /// checked.
    UrlText,
}

/// Ways to write the same path.
fn spellings(cluster: &str) -> [String; 4] {
    [
        format!("/clusters/{cluster}/api/v1/namespaces"),
        format!("//clusters/{cluster}/api/v1/namespaces"),
        format!("/%63lusters/{cluster}/api/v1/namespaces"),
        format!("/clusters//{cluster}/api/v1/namespaces"),
    ]
}

/// Returns the first spelling with which the tenant `default` can read another tenant's cluster.
async fn find_leak(authorized_by: AuthorizedBy) -> Option<String> {
    let plane = Plane::start().await;
    let other = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let owner = other["api_key"].as_str().expect("key").to_owned();
    let body = json!({"name": "c", "pod_cidr": "10.42.0.0/16", "node_cidr_prefix": 24}).to_string();
    let made = plane.send("POST", "/api/clusters", &[("X-Api-Key", &owner)], body).await.expect(201);
    let cluster = made["id"].as_str().expect("id");

    let kubernetes = plane.kubernetes();
    let get = async |key: &str, path: &str| {
        let request = Request::get(path).header("authorization", format!("Bearer {key}"));
        let answer = kubernetes.handle(request.body(Body::empty()).expect("request")).await;
        answer.expect("an answer").status().as_u16()
    };

    for path in spellings(cluster) {
        let passes_unchecked = authorized_by == AuthorizedBy::UrlText && !path.starts_with("/clusters/");
        let status = get(if passes_unchecked { &owner } else { &plane.key }, &path).await;
        if status == 200 {
            return Some(path.replace(cluster, "{id}"));
        }
        assert_eq!(get(&owner, &path).await, 200, "{path}");
        assert_eq!(status, 404, "{path}");
    }

    None
}

/// However a URL is written, another tenant's cluster is not found.
#[tokio::test]
async fn no_spelling_of_a_url_opens_another_tenants_cluster() {
    assert_eq!(find_leak(AuthorizedBy::ResolvedCluster).await, None);
}

#[tokio::test]
async fn authorization_by_the_text_of_a_url_is_caught() {
    let caught = find_leak(AuthorizedBy::UrlText).await.map(|path| format!("GET {path} by another tenant"));
    must_be_caught("product", "authorization on the URL, not the resolved key", caught);
}
