//! Tests the rate limits of the Kubernetes API.
//!
//! Each user has a limit for each *class* of requests, such as writes or lists. A request *counts* if it uses up a part
//! of such a limit.

use std::collections::HashSet;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request};
use http_body::Frame;
use http_body_util::BodyExt;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::store::tenant_policy::{TenantPolicy, enforcement_key};
use quilt_proto::{Key, Op, Txn};
use serde_json::{Value, json};

use crate::support::{ADMIN, OTHER, Plane, TENANT, TestResponse, config_map};

const MAPS: &str = "/clusters/c1/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/clusters/c1/apis/coordination.k8s.io/v1/namespaces/default/leases";
const RBAC: &str = "/clusters/c1/apis/rbac.authorization.k8s.io/v1";
/// The API key of an ordinary user, with the role `edit`, in the tenant that owns the cluster `c1`.
const EDITOR: &str = "qk_editor";

/// Stores a record and makes the API read its limits again.
async fn store(plane: &Plane, key: Option<Key>, value: &Value) {
    let txn = Txn::new(Vec::new(), vec![Op::put(&key.expect("a key"), value.to_string())]);
    plane.replica.propose(txn, Duration::from_secs(10)).await.expect("stored");
    plane.server.api().limits.reload();
}

/// Binds a ClusterRole to a group. `collection` is the path of the bindings below the RBAC API group.
async fn bind(plane: &Plane, collection: &str, role: &str, group: &str) {
    let rbac_reference =
        |kind: &str, name: &str| json!({"kind": kind, "name": name, "apiGroup": "rbac.authorization.k8s.io"});
    let role_ref = rbac_reference("ClusterRole", role);
    let subjects = [rbac_reference("Group", group)];
    let binding = json!({"metadata": {"generateName": "b-"}, "roleRef": role_ref, "subjects": subjects});
    plane.post(&format!("{RBAC}/{collection}"), &binding).await.expect(201);
}

/// Starts a control plane with these limits. Every user of the cluster `c1` may do everything in its namespace
/// `default`.
async fn limited_plane(limits: Value) -> Plane {
    let plane = Plane::start().await;
    let namespace = json!({"metadata": {"name": "default"}});
    plane.post("/clusters/c1/api/v1/namespaces", &namespace).await.expect(201);

    let rules = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]);
    let role = json!({"metadata": {"name": "cluster-admin"}, "rules": rules});
    plane.post(&format!("{RBAC}/clusterroles"), &role).await.expect(201);
    bind(&plane, "namespaces/default/rolebindings", "cluster-admin", "system:authenticated").await;

    let record = |resource: &str, name: &str| Key::new("", "quilt.sh", resource, "", name).ok();
    let editor = json!({"kind": "limited", "key_id": "k3", "tenant_id": "t1", "role": "edit"});
    store(&plane, record("credentials", Digest::from_plain(EDITOR).as_str()), &editor).await;
    store(&plane, record("settings", "limits"), &limits).await;

    plane
}

/// Sends a request as the admin impersonating `user`, so that it counts against the limits of `user`.
async fn send_as(plane: &Plane, user: &str, group: &str, method: Method, path: &str, body: &Value) -> TestResponse {
    let request = Plane::request(method, path).header("impersonate-user", user).header("impersonate-group", group);
    plane.call(request.body(Body::from(body.to_string())).expect("a request")).await
}

fn lease(name: &str, bytes: usize) -> Value {
    json!({"metadata": {"name": name, "annotations": {"a": "x".repeat(bytes)}}, "spec": {"holderIdentity": "me"}})
}

fn warning(response: &TestResponse) -> Option<&str> {
    response.headers.get("warning")?.to_str().ok()
}

async fn send(plane: &Plane, key: &str, method: Method, path: &str, body: &Value) -> TestResponse {
    let request = Request::builder().method(method).uri(path).header("authorization", format!("Bearer {key}"));
    let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
    plane.call(request.body(body).expect("a request")).await
}

fn header(response: &TestResponse, name: &str) -> Option<u64> {
    response.headers.get(name)?.to_str().ok()?.parse().ok()
}

/// With the default limits, exactly 50 writes pass. The next write is refused with `Retry-After`, which client
/// libraries obey.
///
/// Other classes of requests, other users and requests that have no limit are still served.
#[tokio::test]
async fn exactly_the_limit_of_writes_passes() {
    let plane = limited_plane(json!({"enabled": true})).await;

    for made in 1..=50 {
        let response = send(&plane, EDITOR, Method::POST, MAPS, &config_map(&format!("m{made}"))).await;
        assert_eq!(header(&response, "x-ratelimit-limit"), Some(50));
        assert_eq!(header(&response, "x-ratelimit-remaining"), Some(50 - made));
        let expected = "299 - \"quilt:key:k3 has nearly used up the limit 'write' of 50 requests in 60 s; requests beyond \
            it have to wait. An operator can raise it: quiltd operator limits set --write N\"";
        assert_eq!(warning(&response), (made == 40).then_some(expected));
        response.expect(201);
    }

    let refused = send(&plane, EDITOR, Method::POST, MAPS, &config_map("m51")).await;
    let wait = header(&refused, "retry-after").expect("client-go retries only with this header");
    assert!((1..=60).contains(&wait), "{wait}");
    assert_eq!(header(&refused, "x-ratelimit-remaining"), Some(0));
    let status = refused.refusal(429, "TooManyRequests");
    assert_eq!(status["details"]["retryAfterSeconds"], wait);
    let expected = format!(
        "quilt:key:k3 has used up the limit 'write' of 50 requests in 60 s; retry in {wait} s. \
         An operator can raise it: quiltd operator limits set --write N"
    );
    assert_eq!(status["message"], expected);

    let list = send(&plane, EDITOR, Method::GET, MAPS, &Value::Null).await;
    assert_eq!(header(&list, "x-ratelimit-remaining"), Some(99));
    list.expect(200);

    let discovery = send(&plane, EDITOR, Method::GET, "/clusters/c1/api/v1", &Value::Null).await;
    assert_eq!(discovery.status, 200);
    assert_eq!(header(&discovery, "x-ratelimit-limit"), None);

    let foreign = send(&plane, OTHER, Method::POST, MAPS, &config_map("x")).await;
    assert_eq!(foreign.status, 404);

    let admin = plane.post(MAPS, &config_map("m51")).await;
    assert_eq!(admin.status, 201);
    assert_eq!(header(&admin, "x-ratelimit-limit"), None);

    let metrics = String::from_utf8_lossy(&plane.get("/metrics").await.bytes).into_owned();
    for (name, value) in [("limited", 50), ("refused", 1)] {
        assert!(metrics.contains(&format!("\nquiltd_{name}_requests_total{{class=\"write\"}} {value}\n")), "{metrics}");
    }
}

/// Most refusals of a flood are repeated without a look at the limits. They reach no other sender and no other kind of
/// request, and the metrics of requests count each.
#[tokio::test]
async fn a_flood_gets_its_refusal_again() {
    const FLOOD: usize = 1_500;
    let plane = limited_plane(json!({"enabled": true})).await;
    for number in 0..50 {
        send(&plane, EDITOR, Method::POST, MAPS, &config_map(&format!("m{number}"))).await.expect(201);
    }

    let [maps, leases] = [MAPS, LEASES].map(|path| format!("{path}?timeout=1s"));
    let map = config_map("new");
    let small_lease = lease("l", 0);
    let others = [(TENANT, &maps, &map), (EDITOR, &leases, &small_lease)];
    let requests = std::iter::repeat_n((EDITOR, &maps, &map), FLOOD).chain(others);
    let responses = requests.map(|(key, path, body)| send(&plane, key, Method::POST, path, body));
    let mut responses = futures::future::join_all(responses).await;

    for other in responses.split_off(FLOOD) {
        // On a busy host, a write can take longer than that timeout.
        assert!(matches!(other.status, 201 | 503), "{}", other.body);
    }
    let ids = HashSet::<_>::from_iter(responses.iter().map(|response| response.headers["audit-id"].clone()));
    assert_eq!(ids.len(), FLOOD);
    for response in responses {
        assert_eq!(header(&response, "x-ratelimit-remaining"), Some(0));
        assert!(header(&response, "retry-after").is_some());
        response.refusal(429, "TooManyRequests");
    }

    let metrics = String::from_utf8_lossy(&plane.get("/metrics").await.bytes).into_owned();
    let read = |series: &str| {
        let line = metrics.lines().find(|line| line.starts_with(series))?;
        line.rsplit(' ').next()?.parse::<usize>().ok()
    };
    assert_eq!(read("apiserver_request_total{code=\"429\""), Some(FLOOD));
    assert!(read("quiltd_refused_requests_total{class=\"write\"}").is_some_and(|decided| decided < FLOOD), "{metrics}");
}

/// A dry run has the same head as a deletion, but another limit.
#[tokio::test]
async fn a_flood_of_deletions_stops_no_dry_run() {
    let plane = limited_plane(json!({"enabled": true})).await;
    let path = format!("{MAPS}/missing?timeout=1s");
    let [real, dry] = [json!({"dryRun": [], "kind": ""}), json!({"dryRun": ["All"]})];

    let bodies = std::iter::repeat_n(&real, 1_500).chain([&dry]);
    let responses = bodies.map(|body| send(&plane, EDITOR, Method::DELETE, &path, body));
    let responses = futures::future::join_all(responses).await;

    let [.., last, dry_run] = &responses[..] else { panic!("there are responses") };
    assert_eq!(last.status, 429);
    assert_ne!(dry_run.status, 429);
}

/// Administrators get the higher limit that is meant for controllers. Binding `cluster-admin` in one namespace does not
/// make a user an administrator. A cluster-wide binding does, from the next request on.
#[tokio::test]
async fn administrators_have_the_limit_of_controllers() {
    let plane = limited_plane(json!({"enabled": true})).await;
    let limits = async |key: &str| {
        let object = json!({"metadata": {"generateName": "m-"}});
        let written = send(&plane, key, Method::POST, MAPS, &object).await;
        let listed = send(&plane, key, Method::GET, MAPS, &Value::Null).await;
        [written, listed].map(|response| header(&response, "x-ratelimit-limit").expect("counted"))
    };

    assert_eq!(limits(TENANT).await, [5_000; 2]);
    assert_eq!(limits(EDITOR).await, [50, 100]);

    bind(&plane, "clusterrolebindings", "cluster-admin", "quilt:keys:edit").await;
    assert_eq!(limits(EDITOR).await, [5_000; 2]);
}

/// A dry run counts as a read, also for a deletion or an eviction, where clients ask for the dry run in the body.
#[tokio::test]
async fn dry_runs_count_as_reads() {
    let plane = limited_plane(json!({"enabled": true})).await;
    plane.post(MAPS, &config_map("m")).await.expect(201);
    let one = format!("{MAPS}/m");
    let options = json!({"dryRun": ["All"]});
    let evict = "/clusters/c1/api/v1/namespaces/default/pods/none/eviction".to_owned();

    for (method, path, body, expected) in [
        (Method::POST, format!("{MAPS}?dryRun=All"), config_map("new"), (201, 1_000)),
        (Method::PUT, format!("{one}?dryRun=All"), config_map("m"), (200, 1_000)),
        (Method::DELETE, one.clone(), options.clone(), (200, 1_000)),
        (Method::DELETE, MAPS.to_owned(), options.clone(), (200, 100)),
        (Method::POST, evict.clone(), json!({"deleteOptions": options}), (404, 1_000)),
        (Method::POST, evict, json!({"deleteOptions": {}}), (404, 50)),
        (Method::POST, format!("{MAPS}?dryRun="), config_map("new"), (201, 50)),
        (Method::DELETE, one, json!({"dryRun": []}), (200, 50)),
    ] {
        let response = send(&plane, EDITOR, method.clone(), &path, &body).await;
        let limit = header(&response, "x-ratelimit-limit").expect("counted");
        assert_eq!((response.status, limit), expected, "{method} {path} {body}");
    }
}

/// A request for one Lease counts only if its body is large, if it changes a large Lease, or if its patch can grow the
/// Lease. A list of Leases counts too.
#[tokio::test]
async fn only_small_leases_are_free() {
    let plane = limited_plane(json!({"enabled": true})).await;
    let json = "application/json";
    let merge = "application/merge-patch+json";
    let renewal = json!({"spec": {"leaseTransitions": 1}});
    let copy = json!([{"op": "copy", "from": "/metadata/annotations/a", "path": "/metadata/annotations/b"}]);

    for (method, name, media_type, body, is_free) in [
        (Method::POST, "", json, lease("small", 100), true),
        (Method::PUT, "/small", json, lease("small", 200), true),
        (Method::PATCH, "/small", merge, renewal.clone(), true),
        (Method::GET, "/small", json, Value::Null, true),
        (Method::PATCH, "/small", "application/json-patch+json", copy, false),
        (Method::POST, "", json, lease("large", 5_000), false),
        (Method::PATCH, "/large", merge, renewal, false),
        (Method::GET, "", json, Value::Null, false),
    ] {
        let mut body = body;
        if method == Method::PUT {
            let stored = plane.get(&format!("{LEASES}{name}")).await.expect(200);
            body["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
        }

        let request = Request::builder().method(&method).uri(format!("{LEASES}{name}"));
        let request = request.header("authorization", format!("Bearer {EDITOR}")).header("content-type", media_type);
        let response = plane.call(request.body(Body::from(body.to_string())).expect("a request")).await;

        assert!(response.status < 300, "{method} {name}: {}", response.body);
        assert_eq!(header(&response, "x-ratelimit-limit").is_none(), is_free, "{method} {name} {media_type}");
    }
}

/// All users of a tenant share the tenant's limit, even while the limits for single users are off. The tenant's limit
/// does not apply to deletions, to requests for Leases, or to the requests of nodes and of other tenants.
#[tokio::test]
async fn a_tenant_has_a_limit_as_a_whole() {
    for enabled in [true, false] {
        let plane = limited_plane(json!({"enabled": enabled})).await;
        store(&plane, TenantPolicy::key("t1"), &json!({"budget": {"requests": 5}})).await;
        store(&plane, enforcement_key(), &json!({})).await;

        for number in 1..=4 {
            let user = format!("system:serviceaccount:default:s{number}");
            let object = config_map(&format!("m{number}"));
            let response = send_as(&plane, &user, "system:serviceaccounts", Method::POST, MAPS, &object).await;
            let is_warned = warning(&response).is_some_and(|text| text.contains("tenant t1 as a whole has nearly"));
            assert_eq!(response.status, 201);
            assert_eq!(is_warned, number == 4);
        }

        send(&plane, EDITOR, Method::GET, MAPS, &Value::Null).await.expect(200);
        let refused = send(&plane, TENANT, Method::GET, MAPS, &Value::Null).await;
        assert_eq!(header(&refused, "x-ratelimit-limit"), Some(5));
        let message = refused.refusal(429, "TooManyRequests")["message"].to_string();
        assert!(message.contains("quiltd tenant budget set t1 --requests N"), "{message}");

        send(&plane, TENANT, Method::DELETE, &format!("{MAPS}/m1"), &Value::Null).await.expect(200);
        send(&plane, EDITOR, Method::POST, LEASES, &lease("l", 0)).await.expect(201);
        send_as(&plane, "system:node:n", "system:nodes", Method::GET, MAPS, &Value::Null).await.expect(200);
        assert_eq!(send(&plane, OTHER, Method::GET, MAPS, &Value::Null).await.status, 404);
        plane.get(MAPS).await.expect(200);
    }
}

/// A tenant that impersonates other users, even a user without limits, still uses up the limit of its own API key.
#[tokio::test]
async fn impersonation_does_not_change_the_limits() {
    let plane = limited_plane(json!({"enabled": true, "controllers": 2})).await;
    let create = async |name: &str, user: &str, group: &str| {
        let request = Request::post(MAPS).header("authorization", format!("Bearer {TENANT}"));
        let request = request.header("impersonate-user", user).header("impersonate-group", group);
        plane.call(request.body(Body::from(config_map(name).to_string())).expect("a request")).await.status
    };

    assert_eq!(create("a", "root", "system:masters").await, 201);
    assert_eq!(create("b", "somebody", "system:masters").await, 201);
    for (user, group) in [("root", "system:masters"), ("system:node:n", "system:nodes"), ("new", "dev")] {
        assert_eq!(create("c", user, group).await, 429, "{user}");
    }
}

/// A watch does not count as a request, but the number of open watches is limited. A watch that sends the initial state
/// counts as a list.
#[tokio::test]
async fn open_watches_are_limited() {
    let plane = limited_plane(json!({"enabled": true, "watches": 2, "list": 1})).await;
    let watch = async |query: &str| {
        let request =
            Request::get(format!("{MAPS}?watch=true{query}")).header("authorization", format!("Bearer {EDITOR}"));
        plane.send(request.body(Body::empty()).expect("a request")).await
    };

    let first = watch("").await;
    assert_eq!(first.status().as_u16(), 200);
    assert!(!first.headers().contains_key("x-ratelimit-limit"));

    let initial = "&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let second = watch(initial).await;
    assert_eq!(second.status().as_u16(), 200);
    assert_eq!(second.headers()["x-ratelimit-remaining"].as_bytes(), &b"0"[..]);

    assert_eq!(watch("").await.status(), 429);

    drop(first);
    assert_eq!(watch("").await.status(), 200);
    assert_eq!(watch(initial).await.status(), 429, "the list is used up");
}

/// While one tenant has begun a hundred lists and reads none of them, another tenant is served. All lists are complete
/// in the end.
#[tokio::test]
async fn full_lists_keep_nobody_out() {
    let plane = limited_plane(json!({"enabled": true, "list": 1000})).await;
    let text = "x".repeat(40 << 10);
    for number in 0..50 {
        let map = json!({"metadata": {"name": format!("m{number}")}, "data": {"text": text}});
        plane.post(MAPS, &map).await.expect(201);
    }

    let own = json!({
        "id": "c2", "tenant_id": "t2", "name": "c2", "pod_cidr": "", "node_cidr_prefix": 24, "created_at": 0,
        "node_timeout_secs": 1, "placement_grace_secs": 1, "service_cidr": "", "load_balancer_cidr": "",
    });
    let key = Key::new("", "quilt.sh", "clusters", "", "c2").expect("a key");
    let txn = Txn::new(Vec::new(), vec![Op::put(&key, own.to_string())]);
    plane.replica.propose(txn, Duration::from_secs(10)).await.expect("stored");

    let lists = futures::future::join_all((0..100).map(|_| {
        let request = Request::get(MAPS).header("authorization", format!("Bearer {TENANT}"));
        plane.send(request.body(Body::empty()).expect("a request"))
    }));
    let lists = lists.await;
    assert!(lists.iter().all(|list| list.status() == 200));

    send(&plane, OTHER, Method::GET, "/clusters/c2/api/v1/namespaces", &Value::Null).await.expect(200);

    // Copy each chunk, so that the server's buffer is freed as soon as it has been read, as on a real connection.
    let copy = |frame: Frame<Bytes>| frame.map_data(|chunk| Bytes::copy_from_slice(&chunk));
    let bodies = lists.into_iter().map(|list| list.into_body().map_frame(copy).collect());
    for body in futures::future::join_all(bodies).await {
        let list: Value = serde_json::from_slice(&body.expect("a body").to_bytes()).expect("JSON");
        assert_eq!(list["items"].as_array().map(Vec::len), Some(50));
    }
}

/// Lists whose clients read on keep their seats, whoever sends them and in whichever form. One more is refused before
/// its first byte, while a get and a short list are served.
#[tokio::test]
async fn lists_beyond_the_seats_are_refused_for_every_sender() {
    const WATCH: &str = "&watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let table = "application/json;as=Table;g=meta.k8s.io;v=v1";
    let forms = [("", "application/json"), ("", table), ("", "application/vnd.kubernetes.protobuf"), (WATCH, "*/*")];
    let senders = [
        (ADMIN, None),
        (TENANT, None),
        (ADMIN, Some(("system:serviceaccount:default:robot", "system:serviceaccounts"))),
        (ADMIN, Some(("system:node:n", "system:nodes"))),
    ];

    for is_enabled in [true, false] {
        let plane = limited_plane(json!({"enabled": is_enabled})).await;
        for number in 0..60 {
            plane.post(MAPS, &config_map(&format!("m{number}"))).await.expect(201);
        }

        for ((key, acting_as), (query, accept)) in
            senders.into_iter().flat_map(|sender| forms.map(|form| (sender, form)))
        {
            let send = async |rest: &str| {
                let mut request = Request::get(format!("{MAPS}{rest}")).header("accept", accept);
                if let Some((user, group)) = acting_as {
                    request = request.header("impersonate-user", user).header("impersonate-group", group);
                }
                let request = request.header("authorization", format!("Bearer {key}"));
                plane.send(request.body(Body::empty()).expect("a request")).await
            };

            // Lists come faster than their clients are found to be slow, and each is refused unless it begins at once.
            let list = format!("?timeout=1ms{query}");
            let mut begun = Vec::new();
            let refused = loop {
                let responses = futures::future::join_all((0..=begun.len()).map(|_| send(&list))).await;
                let (served, refused): (Vec<_>, Vec<_>) = responses.into_iter().partition(|list| list.status() == 200);
                // On a busy host, the read of the state can take longer than that timeout.
                assert!(refused.iter().all(|list| matches!(list.status().as_u16(), 429 | 503)), "{refused:?}");
                begun.extend(served);
                assert!(begun.len() < 1_000, "{key} as {acting_as:?} begins any number of lists in {accept}");
                if let Some(refused) = refused.into_iter().find(|list| list.status() == 429) {
                    break refused;
                }
            };

            assert_eq!(refused.headers()["retry-after"], "1");
            for short in ["/m0", "?fieldSelector=metadata.name%3Dm0"] {
                assert_eq!(send(short).await.status(), 200);
            }
        }
    }
}

/// Nearly all of a Secret is stored sealed. Those bytes make a list long too, so that it takes the seats of one.
#[tokio::test]
async fn a_few_large_secrets_are_a_long_list() {
    const SECRETS: &str = "/clusters/c1/api/v1/namespaces/default/secrets";
    let plane = limited_plane(json!({"enabled": false})).await;
    for number in 0..10 {
        let secret = json!({"metadata": {"name": format!("s{number}")}, "stringData": {"text": "x".repeat(40 << 10)}});
        plane.post(SECRETS, &secret).await.expect(201);
    }

    let path = format!("{SECRETS}?timeout=1ms");
    let list = |_| plane.send(Plane::request(Method::GET, &path).body(Body::empty()).expect("a request"));
    // There are seats for so many reads, and room for their responses. On a busy host they can time out instead.
    for _ in 0..100 {
        let lists = futures::future::join_all((0..12).map(list)).await;
        if lists.iter().any(|list| list.status() == 429) {
            return;
        }
    }
    panic!("any number of lists begins");
}

/// If no settings for rate limits are stored, as in a control plane that was upgraded, no request is counted.
#[tokio::test]
async fn without_settings_nothing_is_counted() {
    let plane = Plane::start().await;
    let list = send(&plane, TENANT, Method::GET, "/clusters/c1/api/v1/pods", &Value::Null).await;
    assert_eq!(list.status, 200);
    assert_eq!(header(&list, "x-ratelimit-limit"), None);
}
