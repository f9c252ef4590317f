//! Tests the tokens of service accounts: they are issued on request, accepted by the API of their own cluster, and
//! reviewed for other services.

use axum::body::Body;
use http::{Method, Request};
use serde_json::{Value, json};

use crate::support::{ADMIN, CONFIG_MAPS, OTHER, PODS, Plane, TENANT, TestResponse, pod};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Creates a service account and returns its uid.
async fn account(plane: &Plane, name: &str) -> Value {
    plane.post(ACCOUNTS, &json!({"metadata": {"name": name}})).await.expect(201)["metadata"]["uid"].clone()
}

/// Requests a token for a service account with this TokenRequest spec.
async fn token(plane: &Plane, account: &str, spec: &Value) -> String {
    let created = plane.post(&format!("{ACCOUNTS}/{account}/token"), &json!({ "spec": spec })).await.expect(201);
    created["status"]["token"].as_str().expect("a token").to_owned()
}

fn claims(token: &str) -> Value {
    use base64::Engine;
    let part = token.split('.').nth(1).expect("claims");
    let bytes = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(part).expect("base64");
    serde_json::from_slice(&bytes).expect("JSON")
}

async fn get(plane: &Plane, key: &str, path: &str) -> TestResponse {
    let request = Request::builder().method(Method::GET).uri(path).header("authorization", format!("Bearer {key}"));
    plane.call(request.body(Body::empty()).expect("a request")).await
}

async fn review(plane: &Plane, token: &str, audiences: &[&str]) -> Value {
    let body = json!({"spec": {"token": token, "audiences": audiences}});
    plane.post(REVIEWS, &body).await.expect(201)["status"].take()
}

/// A token has the claims of upstream Kubernetes, and gives access to discovery but not to objects. Its lifetime has a
/// minimum and a maximum.
#[tokio::test]
async fn tokens_on_request() {
    let plane = Plane::start().await;
    let uid = account(&plane, "robot").await;
    let path = format!("{ACCOUNTS}/robot/token");

    let created = plane.post(&path, &json!({"spec": {"expirationSeconds": 600}})).await.expect(201);
    assert_eq!(created["kind"], "TokenRequest");
    assert_eq!(created["spec"]["audiences"], json!([ISSUER]));
    assert!(created["status"]["expirationTimestamp"].is_string(), "{created}");

    let token = created["status"]["token"].as_str().expect("a token");
    let claims = claims(token);
    assert_eq!(claims["iss"], json!(ISSUER));
    assert_eq!(claims["aud"], json!([ISSUER]));
    assert_eq!(claims["sub"], "system:serviceaccount:default:robot");
    assert_eq!(claims["exp"].as_u64(), claims["iat"].as_u64().map(|at| at + 600));
    let account = json!({"name": "robot", "uid": uid});
    assert_eq!(claims["kubernetes.io"], json!({"namespace": "default", "serviceaccount": account}));

    get(&plane, token, "/api").await.expect(200);
    get(&plane, token, "/clusters/default/api").await.expect(200);
    get(&plane, token, "/clusters/c1/api").await.refusal(404, "NotFound");
    let refused = get(&plane, token, CONFIG_MAPS).await.refusal(403, "Forbidden");
    let message = refused["message"].as_str().expect("a message");
    assert!(message.contains("User \"system:serviceaccount:default:robot\" cannot list"), "{message}");
    get(&plane, &format!("{token}x"), "/api").await.refusal(401, "Unauthorized");

    for (seconds, why) in [(599, "less than 10 minutes"), (1_i64 << 33, "larger than 2^32 seconds")] {
        let refused = plane.post(&path, &json!({"spec": {"expirationSeconds": seconds}})).await.refusal(422, "Invalid");
        assert!(refused["message"].as_str().expect("a message").contains(why), "{refused}");
    }

    let long = plane.post(&path, &json!({"spec": {"expirationSeconds": 1_i64 << 32}})).await;
    assert!(long.headers["warning"].to_str().expect("text").contains("shortened to 31536000 seconds"));

    plane.post(&format!("{ACCOUNTS}/none/token"), &json!({})).await.refusal(404, "NotFound");
    plane.post(&path, &json!({"metadata": {"name": "other"}})).await.refusal(400, "BadRequest");
}

/// A token becomes invalid when its service account, or the object that it is bound to, is deleted. A new object of the
/// same name does not make it valid again.
#[tokio::test]
async fn tokens_end_with_what_they_are_bound_to() {
    let plane = Plane::start().await;
    account(&plane, "robot").await;
    account(&plane, "other").await;
    let mut bound = pod("p");
    bound["spec"]["serviceAccountName"] = json!("robot");
    let uid = plane.post(PODS, &bound).await.expect(201)["metadata"]["uid"].clone();
    let reference = |uid: &Value| json!({"kind": "Pod", "apiVersion": "v1", "name": "p", "uid": uid});

    let own = token(&plane, "robot", &json!({"boundObjectRef": reference(&uid), "expirationSeconds": 3607})).await;
    let free = token(&plane, "robot", &json!({})).await;

    let claims = claims(&own);
    assert_eq!(claims["kubernetes.io"]["pod"], json!({"name": "p", "uid": uid}));
    let warned = claims["kubernetes.io"]["warnafter"].as_u64().expect("a time");
    assert_eq!(claims["iat"].as_u64(), Some(warned - 3607));
    assert!(claims["exp"].as_u64() > Some(warned));

    let path = format!("{ACCOUNTS}/robot/token");
    let ask =
        async |path: &str, reference: Value| plane.post(path, &json!({"spec": {"boundObjectRef": reference}})).await;
    ask(&path, reference(&json!("another"))).await.refusal(409, "Conflict");
    ask(&format!("{ACCOUNTS}/other/token"), reference(&uid)).await.refusal(400, "BadRequest");
    ask(&path, json!({"kind": "ConfigMap", "apiVersion": "v1", "name": "p"})).await.refusal(400, "BadRequest");
    ask(&path, json!({"kind": "Secret", "apiVersion": "v1", "name": "p"})).await.refusal(404, "NotFound");

    get(&plane, &own, "/api").await.expect(200);
    plane.delete(&format!("{PODS}/p"), &json!(null)).await.expect(200);
    get(&plane, &own, "/api").await.refusal(401, "Unauthorized");
    plane.post(PODS, &bound).await.expect(201);
    get(&plane, &own, "/api").await.refusal(401, "Unauthorized");

    get(&plane, &free, "/api").await.expect(200);
    plane.delete(&format!("{ACCOUNTS}/robot"), &json!(null)).await.expect(200);
    account(&plane, "robot").await;
    get(&plane, &free, "/api").await.refusal(401, "Unauthorized");
}

/// The tokens of a cluster are refused as long as its tenant is disabled.
#[tokio::test]
async fn tokens_of_a_disabled_tenant() {
    let plane = Plane::start().await;
    account(&plane, "robot").await;
    let token = token(&plane, "robot", &json!({})).await;

    plane.disable_tenant("default", true).await;
    get(&plane, &token, "/api").await.refusal(401, "Unauthorized");

    plane.disable_tenant("default", false).await;
    get(&plane, &token, "/api").await.expect(200);
}

/// A client with a valid API key also sends a forged token that names a cluster. The response does not reveal whether
/// that cluster exists.
#[tokio::test]
async fn forged_tokens_show_no_cluster() {
    use base64::Engine;
    let plane = Plane::start().await;
    account(&plane, "robot").await;
    let token = token(&plane, "robot", &json!({})).await;
    let parts: Vec<&str> = token.split('.').collect();

    let mut answers = Vec::new();
    for cluster in ["c1", "none"] {
        let mut claims = claims(&token);
        claims["quilt.sh"]["cluster"] = json!(cluster);
        let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(claims.to_string());
        let forged = format!("Bearer {}.{claims}.{}", parts[0], parts[2]);
        let request = Request::get("/api/v1/pods").header("x-api-key", OTHER).header("authorization", forged);
        let answer = plane.call(request.body(Body::empty()).expect("a request")).await;
        answers.push(answer.refusal(404, "NotFound"));
    }

    assert_eq!(answers[0], answers[1]);
}

/// Paths without `/clusters/ID` mean the cluster that issued the token. Each cluster has its own signing keys, so no
/// other cluster accepts the token.
#[tokio::test]
async fn tokens_of_another_cluster() {
    let plane = Plane::start().await;
    let base = "/clusters/c1/api/v1/namespaces";
    plane.post(base, &json!({"metadata": {"name": "default"}})).await.expect(201);
    let accounts = format!("{base}/default/serviceaccounts");
    plane.post(&accounts, &json!({"metadata": {"name": "robot"}})).await.expect(201);
    let created = plane.post(&format!("{accounts}/robot/token"), &json!({})).await.expect(201);
    let token = created["status"]["token"].as_str().expect("a token");

    let configuration = get(&plane, token, "/.well-known/openid-configuration").await.expect(200);
    assert_eq!(configuration["issuer"], format!("{ISSUER}/clusters/c1"));
    assert_eq!(configuration["jwks_uri"], format!("{ISSUER}/clusters/c1/openid/v1/jwks"));

    let own = "/clusters/c1/openid/v1/jwks";
    let built_in = "/openid/v1/jwks";
    let keys = plane.get(own).await.expect(200);
    assert_eq!(get(&plane, token, built_in).await.expect(200), keys);
    assert_eq!(keys["keys"].as_array().map(Vec::len), Some(1));
    assert_eq!(keys["keys"][0]["kty"], "EC");
    assert_eq!(keys["keys"][0]["alg"], "ES256");
    assert_ne!(plane.get(built_in).await.expect(200), keys);

    get(&plane, token, "/clusters/default/api").await.refusal(404, "NotFound");
    assert_eq!(review(&plane, token, &[]).await["authenticated"], Value::Null, "the built-in cluster does not know it");
}

/// A TokenReview tells a service whom a token belongs to, but only if the service is one of the token's audiences.
#[tokio::test]
async fn reviews_respect_audiences() {
    let plane = Plane::start().await;
    let uid = account(&plane, "robot").await;
    let vault = token(&plane, "robot", &json!({"audiences": ["vault", "shop"]})).await;

    get(&plane, &vault, "/api").await.refusal(401, "Unauthorized");

    let seen = review(&plane, &vault, &["vault", "other"]).await;
    assert_eq!(seen["authenticated"], true);
    assert_eq!(seen["audiences"], json!(["vault"]));
    let user = &seen["user"];
    assert_eq!(user["username"], "system:serviceaccount:default:robot");
    assert_eq!(user["uid"], uid);
    let groups = ["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"];
    assert_eq!(user["groups"], json!(groups));
    let id = user["extra"]["authentication.kubernetes.io/credential-id"][0].as_str().expect("an id");
    assert_eq!(id, format!("JTI={}", claims(&vault)["jti"].as_str().expect("an id")));

    for (token, audiences) in [(vault.as_str(), &[][..]), (&vault, &["other"]), ("nonsense", &[]), (ADMIN, &["vault"])]
    {
        let seen = review(&plane, token, audiences).await;
        assert_eq!(seen["authenticated"], Value::Null, "{audiences:?}");
        assert!(seen["error"].is_string(), "{seen}");
        assert_eq!(seen["user"], json!({}), "{seen}");
    }

    assert_eq!(review(&plane, ADMIN, &[]).await["user"]["username"], "quilt:admin");
    assert_eq!(review(&plane, TENANT, &[]).await["authenticated"], Value::Null, "its tenant owns another cluster");
    plane.post(REVIEWS, &json!({"spec": {}})).await.refusal(400, "BadRequest");
}

/// A Secret of the type `kubernetes.io/service-account-token` has its token as soon as it is created. The token does
/// not expire, but becomes invalid when the Secret is deleted or the token is removed from it.
#[tokio::test]
async fn tokens_in_secrets() {
    let mut options = quilt_kube_api::ApiOptions::new("test", quilt_kube_api::RootKey::new([7; 32]));
    options.serving_ca = "authority".into();
    let plane = Plane::start_with(options).await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "s", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token"});

    let refused = plane.post(secrets, &secret).await.refusal(403, "Forbidden");
    assert!(
        refused["message"].as_str().expect("a message").contains("serviceaccount \"robot\" not found"),
        "{refused}"
    );

    let uid = account(&plane, "robot").await;
    let created = plane.post(secrets, &secret).await.expect(201);
    let data = |secret: &Value, key: &str| {
        use base64::Engine;
        let text = secret["data"][key].as_str().expect("there");
        String::from_utf8(base64::engine::general_purpose::STANDARD.decode(text).expect("base64")).expect("text")
    };

    assert_eq!(data(&created, "ca.crt"), "authority");
    assert_eq!(data(&created, "namespace"), "default");
    assert_eq!(created["metadata"]["annotations"]["kubernetes.io/service-account.uid"], uid);
    assert_eq!(created["metadata"]["ownerReferences"][0]["uid"], uid);

    let token = data(&created, "token");
    let claims = claims(&token);
    assert_eq!(claims["iss"], "kubernetes/serviceaccount");
    assert_eq!(claims["exp"], Value::Null);
    assert_eq!(claims["kubernetes.io/serviceaccount/secret.name"], "s");
    get(&plane, &token, "/api").await.expect(200);
    assert_eq!(review(&plane, &token, &[]).await["user"]["username"], "system:serviceaccount:default:robot");

    // Sending the Secret's manifest again keeps the token.
    let path = format!("{secrets}/s");
    let mut sent = secret.clone();
    sent["data"] = created["data"].clone();
    plane.put(&path, &sent).await.expect(200);
    get(&plane, &token, "/api").await.expect(200);

    let merge = "application/merge-patch+json";
    let renewed = plane.patch(&path, merge, &json!({"data": {"token": null}})).await.expect(200);
    get(&plane, &token, "/api").await.refusal(401, "Unauthorized");
    let renewed = data(&renewed, "token");
    get(&plane, &renewed, "/api").await.expect(200);

    plane.delete(&path, &json!(null)).await.expect(200);
    get(&plane, &renewed, "/api").await.refusal(401, "Unauthorized");
}

/// New Pods get the volume with a token, unless they or their service account decline.
#[tokio::test]
async fn pods_get_access_to_the_api() {
    let plane = Plane::start().await;
    let at = "/var/run/secrets/kubernetes.io/serviceaccount";

    let created = plane.post(PODS, &pod("p")).await.expect(201);
    let volume = &created["spec"]["volumes"][0];
    assert!(volume["name"].as_str().is_some_and(|name| name.starts_with("kube-api-access-")), "{volume}");
    assert_eq!(
        volume["projected"]["sources"][0]["serviceAccountToken"],
        json!({"expirationSeconds": 3607, "path": "token"})
    );
    let mount = json!({"name": volume["name"], "readOnly": true, "mountPath": at});
    assert_eq!(created["spec"]["containers"][0]["volumeMounts"], json!([mount]));

    let mut sent = pod("p");
    sent["metadata"]["labels"]["more"] = json!("x");
    assert_eq!(
        plane.put(&format!("{PODS}/p"), &sent).await.expect(200)["spec"],
        created["spec"],
        "only a label changes"
    );

    let modest = json!({"metadata": {"name": "modest"}, "automountServiceAccountToken": false,
        "imagePullSecrets": [{"name": "registry"}]});
    plane.post(ACCOUNTS, &modest).await.expect(201);
    let mut declines = pod("q");
    declines["spec"]["serviceAccountName"] = json!("modest");
    let created = plane.post(PODS, &declines).await.expect(201);
    assert_eq!(created["spec"]["volumes"], Value::Null);
    assert_eq!(created["spec"]["imagePullSecrets"], modest["imagePullSecrets"]);
}

/// Roles give a service account its rights, also if only its token and not the path says which cluster is meant.
#[tokio::test]
async fn roles_apply_to_service_accounts() {
    let plane = Plane::start().await;
    account(&plane, "robot").await;
    let token = token(&plane, "robot", &json!({})).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}]);
    plane.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "r"}, "rules": rules})).await.expect(201);

    get(&plane, &token, CONFIG_MAPS).await.refusal(403, "Forbidden");

    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"});
    let subjects = json!([{"kind": "ServiceAccount", "name": "robot", "namespace": "default"}]);
    let binding = json!({"metadata": {"name": "b"}, "roleRef": role, "subjects": subjects});
    plane.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);

    get(&plane, &token, CONFIG_MAPS).await.expect(200);
    get(&plane, &token, PODS).await.refusal(403, "Forbidden");
}
