//! Tests the authentication webhook's client against a review service that runs in this process, on loopback.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Redirect;
use axum::routing::post;
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::net::TcpListener;

use super::*;
use crate::access::authn::external::ExternalFiles;
use crate::access::settings::{Files, Settings};

const TTL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Service {
    calls: AtomicUsize,
    is_down: AtomicBool,
    has_revoked_all: AtomicBool,
}

/// Reviews a token. Tokens that begin with `ok-` are accepted, and a token that is a status code gets that status.
async fn answer(
    State(service): State<Arc<Service>>,
    headers: HeaderMap,
    Json(review): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    assert_eq!(review["apiVersion"], "authentication.k8s.io/v1");
    assert_eq!(review["kind"], "TokenReview");
    assert_eq!(headers["authorization"], "Bearer own");

    service.calls.fetch_add(1, Ordering::Relaxed);
    if service.is_down.load(Ordering::Relaxed) {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }

    assert_eq!(review["spec"]["audiences"], json!([API_ISSUER]));
    let token = review["spec"]["token"].as_str().expect("a token");
    if let Ok(status) = token.parse::<StatusCode>() {
        return Err(status);
    }

    let name = if service.has_revoked_all.load(Ordering::Relaxed) { None } else { token.strip_prefix("ok-") };
    let user = json!({"username": name, "uid": "7", "groups": ["dev"], "extra": {"example.com/team": ["core"]}});
    let status = name.map_or_else(|| json!({"error": "unknown"}), |_| json!({"authenticated": true, "user": user}));
    Ok(Json(json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": status})))
}

fn parse(kubeconfig: &str, ttl: Duration) -> Result<Webhook, String> {
    let options =
        ExternalFiles { webhook_cache_ttl: ttl, webhook_version: ReviewVersion::V1, ..ExternalFiles::default() };
    let settings = Settings::parse(kubeconfig.as_bytes()).expect("YAML");
    let parsed = Webhook::parse(&settings, Path::new("/nowhere/webhook.yaml"), &mut Files::default(), &options);
    parsed.map_err(|error| error.to_string())
}

fn kubeconfig(server: &str) -> String {
    let authority = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).expect("a certificate").cert.pem();
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: review\ncontexts:\n- name: review\n  context: {{cluster: idp, user: me}}\n\
         clusters:\n- name: idp\n  cluster:\n    server: {server}\n    certificate-authority-data: {}\n\
         users:\n- name: me\n  user: {{token: own}}\n",
        STANDARD.encode(authority)
    )
}

async fn start() -> (Webhook, Arc<Service>) {
    start_at("/review").await
}

/// Starts a service that reviews tokens at `/review` and redirects `/moved` there. The webhook calls it at `path`.
async fn start_at(path: &str) -> (Webhook, Arc<Service>) {
    let service = Arc::new(Service::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let server = format!("http://{}{path}", listener.local_addr().expect("an address"));

    let moved = post(|| std::future::ready(Redirect::temporary("/review")));
    let router = Router::new().route("/review", post(answer)).route("/moved", moved).with_state(Arc::clone(&service));
    tokio::spawn(async move { axum::serve(listener, router).await.expect("serves") });
    (parse(&kubeconfig(&server), TTL).expect("a webhook"), service)
}

/// Both acceptance and refusal are cached, and concurrent requests with the same token share one call.
#[tokio::test]
async fn outcomes_are_cached() {
    let (webhook, service) = start().await;

    let users = futures::future::join_all((0..20).map(|_| webhook.review("ok-ada"))).await;
    for user in users {
        let user = user.expect("reviewed").expect("a user");
        assert_eq!(user.user, "ada");
        assert_eq!(user.uid, "7");
        assert_eq!(user.groups, ["dev", "system:authenticated"]);
        assert_eq!(user.extra["example.com/team"], ["core"]);
        assert_eq!(user.scope, Scope::Cluster("default".into()));
    }
    assert_eq!(service.calls.load(Ordering::Relaxed), 1);

    for _ in 0..3 {
        assert_eq!(webhook.review("bad").await, Ok(None));
    }
    assert_eq!(service.calls.load(Ordering::Relaxed), 2);
    assert!(webhook.pending.lock().is_empty());
}

/// A token that the service has revoked is accepted until its cached review expires, and no longer.
#[tokio::test]
async fn cached_reviews_expire() {
    let (webhook, service) = start().await;
    assert!(webhook.review("ok-ada").await.expect("reviewed").is_some());

    service.has_revoked_all.store(true, Ordering::Relaxed);
    webhook.cache.age_by(TTL / 2);
    assert!(webhook.review("ok-ada").await.expect("cached").is_some());

    webhook.cache.age_by(TTL / 2);
    assert_eq!(webhook.review("ok-ada").await, Ok(None));

    service.has_revoked_all.store(false, Ordering::Relaxed);
    assert_eq!(webhook.review("ok-ada").await, Ok(None), "the refusal is cached too");

    webhook.cache.age_by(TTL);
    assert!(webhook.review("ok-ada").await.expect("reviewed").is_some());
    assert_eq!(service.calls.load(Ordering::Relaxed), 3);
}

/// While the service is down, cached tokens are accepted, and other tokens are soon refused without a call.
#[tokio::test]
async fn known_tokens_work_while_the_service_is_down() {
    let (webhook, service) = start().await;
    assert!(webhook.review("ok-ada").await.expect("reviewed").is_some());

    service.is_down.store(true, Ordering::Relaxed);
    for number in 0..FAILURES_MAX {
        assert_eq!(webhook.alarm(), None);
        assert!(webhook.review(&format!("ok-{number}")).await.is_err());
    }
    assert!(webhook.alarm().is_some_and(|alarm| alarm.contains("503")));

    let earlier = service.calls.load(Ordering::Relaxed);
    for number in 0..50 {
        assert!(webhook.review(&format!("ok-other-{number}")).await.is_err());
    }
    // Most of these tokens were refused without a call. Only a few were sent, to probe whether the service is up again.
    assert!(service.calls.load(Ordering::Relaxed) < earlier + 50);

    assert!(webhook.review("ok-ada").await.expect("cached").is_some());
    assert!(webhook.pending.lock().is_empty());
}

/// If invalid tokens cause the status 400, 401, 403 or 500, valid tokens are still reviewed. Only 500 raises an alarm.
#[tokio::test]
async fn refused_tokens_keep_nobody_out() {
    let (webhook, _) = start().await;
    for (status, has_alarm) in [("401", false), ("403", false), ("400", false), ("500", true)] {
        for _ in 0..FAILURES_MAX + 2 {
            assert!(webhook.review(status).await.expect_err("refused").contains(status));
        }
        assert_eq!(webhook.alarm().is_some(), has_alarm, "{status}");
        assert!(webhook.review(&format!("ok-{status}")).await.expect("reviewed").is_some());
    }
}

#[test]
fn tokens_for_other_audiences_are_invalid() {
    let other = "https://other.example";
    for (audiences, is_valid) in [(json!([]), true), (json!([other, API_ISSUER]), true), (json!([other]), false)] {
        let review = json!({"status": {"authenticated": true, "user": {"username": "ada"}, "audiences": audiences}});
        assert_eq!(parse_user(&review).expect("a review").is_some(), is_valid, "{audiences}");
    }
}

/// A redirect is not followed, because it could send tokens and the credential of the control plane anywhere.
#[tokio::test]
async fn redirects_are_not_followed() {
    let (webhook, service) = start_at("/moved").await;
    let error = webhook.review("ok-ada").await.expect_err("it is no review");
    assert!(error.contains("307"), "{error}");
    assert_eq!(service.calls.load(Ordering::Relaxed), 0);
}

#[test]
fn invalid_reviews_are_errors() {
    assert_eq!(parse_user(&json!({"status": {"authenticated": false}})), Ok(None));
    assert_eq!(parse_user(&json!({"status": {}})), Ok(None));
    for wrong in [json!({}), json!([]), json!({"status": {"authenticated": true, "user": {"groups": ["a"]}}})] {
        assert!(parse_user(&wrong).is_err(), "{wrong}");
    }
}

/// Errors name the file, the line and the field.
#[test]
fn kubeconfigs_are_checked() {
    let valid = kubeconfig("https://idp.example.com/review");
    assert!(parse(&valid, Duration::ZERO).is_ok());
    for (from, to, why) in [
        ("current-context: review", "current-context: other", "line 3: current-context: there is no context \"other\""),
        (
            "cluster: idp, ",
            "cluster: nowhere, ",
            "line 6: contexts[0].context.cluster: there is no cluster \"nowhere\"",
        ),
        ("https://idp", "ftp://idp", "line 10: clusters[0].cluster.server: expected a URL such as https://host/path"),
        ("{token: own}", "{exec: {command: x}}", "line 14: users[0].user.exec: not supported here"),
        ("{token: own}", "{tokenFile: token}", "line 14: users[0].user.tokenFile: cannot read /nowhere/token: "),
    ] {
        let error = parse(&valid.replace(from, to), Duration::ZERO).expect_err(to);
        assert!(error.starts_with(&format!("/nowhere/webhook.yaml: {why}")), "{error}");
    }
}
