//! Tests that a tenant can read its own budget (the limits on what it may store) and usage.

use serde_json::{Value, json};

use super::Plane;

#[tokio::test]
async fn a_tenant_sees_what_the_operator_sees_of_it() {
    let plane = Plane::start().await;
    let acme = plane.operator("POST", "/api/admin/tenants", json!({"name": "acme"})).await.expect(201);
    let path = format!("/api/admin/tenants/{}", acme["tenant_id"].as_str().expect("an id"));
    plane.operator("PATCH", &format!("{path}/budget"), json!({"pods": 7})).await.expect(200);
    let key = plane.operator("POST", &format!("{path}/keys"), json!({"role": "view"})).await.expect(201);

    let headers = [("X-Api-Key", key["api_key"].as_str().expect("a key"))];
    let own = plane.send("GET", "/api/tenant", &headers, "").await.expect(200);
    let all = plane.operator("GET", "/api/admin/tenants", Value::Null).await.expect(200);
    assert_eq!(own, json!({"tenant": all["tenants"][1], "budgets_enforced": all["budgets_enforced"]}));
}
