//! Tests watches: from the current state or a revision, with selectors, and with bookmarks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, PODS, Plane, config_map, pod};

const MERGE: &str = "application/merge-patch+json";

fn pair(kind: &str, name: &str) -> (String, String) {
    (kind.into(), name.into())
}

/// A watch without a resourceVersion sends the current state and then changes. A watch with a resourceVersion sends
/// every later change.
#[tokio::test]
async fn state_then_changes() {
    let plane = Plane::start().await;
    plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let list = plane.get(CONFIG_MAPS).await.expect(200);
    let version = list["metadata"]["resourceVersion"].as_str().expect("a version").to_owned();

    let mut all = plane.watch(&format!("{CONFIG_MAPS}?watch=true")).await;
    let mut later = plane.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={version}")).await;
    assert_eq!(all.named().await, pair("ADDED", "a"));

    plane.post(CONFIG_MAPS, &config_map("b")).await.expect(201);
    plane.patch(&format!("{CONFIG_MAPS}/a"), MERGE, &json!({"data": {"a": "c"}})).await.expect(200);
    plane.delete(&format!("{CONFIG_MAPS}/b"), &Value::Null).await.expect(200);
    plane.post("/api/v1/namespaces/kube-system/configmaps", &config_map("elsewhere")).await.expect(201);
    plane.post(CONFIG_MAPS, &config_map("last")).await.expect(201);

    for watch in [&mut all, &mut later] {
        assert_eq!(watch.named().await, pair("ADDED", "b"));
        assert_eq!(watch.named().await, pair("MODIFIED", "a"));
        let deleted = watch.next().await.expect("an event");
        assert_eq!(deleted["type"], "DELETED");
        assert_eq!(deleted["object"]["metadata"]["name"], "b");
        assert_eq!(deleted["object"]["kind"], "ConfigMap");
        assert_eq!(deleted["object"]["data"]["a"], "b");
        let at: u64 = deleted["object"]["metadata"]["resourceVersion"]
            .as_str()
            .and_then(|text| text.parse().ok())
            .expect("a version");
        assert!(at > version.parse().expect("a number"), "a deletion has a resourceVersion of its own");
        assert_eq!(watch.named().await, pair("ADDED", "last"), "changes in other namespaces are not sent");
    }

    // A watch that resumes at the first event sends exactly the later ones.
    let mut resumed = plane.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={version}")).await;
    let first = resumed.next().await.expect("an event");
    let middle = first["object"]["metadata"]["resourceVersion"].as_str().expect("a version").to_owned();
    let mut rest = plane.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={middle}")).await;
    assert_eq!(rest.named().await, pair("MODIFIED", "a"));
    assert_eq!(rest.named().await, pair("DELETED", "b"));
}

/// A watch with a selector sends ADDED when an object starts to match, and DELETED when it stops.
#[tokio::test]
async fn objects_enter_and_leave_a_selection() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("p")).await.expect(201);
    let mut labelled = plane.watch(&format!("{PODS}?watch=1&labelSelector=tier%3Dgold")).await;
    let mut bound = plane.watch("/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3Dn1").await;
    let mut single = plane.watch(&format!("{PODS}?watch=1&fieldSelector=metadata.name%3Dp")).await;
    assert_eq!(single.named().await, pair("ADDED", "p"));

    let path = format!("{PODS}/p");
    plane.patch(&path, MERGE, &json!({"metadata": {"labels": {"tier": "gold"}}})).await.expect(200);
    plane.post(&format!("{path}/binding"), &json!({"target": {"name": "n1"}})).await.expect(201);
    let left = plane.patch(&path, MERGE, &json!({"metadata": {"labels": {"tier": "tin"}}})).await.expect(200);

    assert_eq!(labelled.named().await, pair("ADDED", "p"));
    assert_eq!(labelled.named().await, pair("MODIFIED", "p"));
    let deleted = labelled.next().await.expect("an event");
    assert_eq!(deleted["type"], "DELETED");
    assert_eq!(deleted["object"]["metadata"]["resourceVersion"], left["metadata"]["resourceVersion"]);
    assert_eq!(deleted["object"]["metadata"]["labels"]["tier"], "gold", "the last version that matched");

    assert_eq!(bound.named().await, pair("ADDED", "p"));
    assert_eq!(bound.named().await, pair("MODIFIED", "p"));

    for _ in 0..3 {
        assert_eq!(single.named().await, pair("MODIFIED", "p"));
    }

    plane.post(PODS, &pod("q")).await.expect(201);
    let last = plane.patch(&path, MERGE, &json!({"metadata": {"labels": {"tier": "lead"}}})).await.expect(200);
    let next = single.next().await.expect("an event");
    let version = &next["object"]["metadata"]["resourceVersion"];
    assert_eq!(*version, last["metadata"]["resourceVersion"], "other Pods are not sent: {next}");
}

/// With `sendInitialEvents` a bookmark marks the end of the initial state. Another one precedes the end of the stream.
#[tokio::test]
async fn a_bookmark_ends_the_initial_events() {
    for timeout_secs in [3, 6, 12] {
        let is_conclusive = Box::pin(check_bookmarks(timeout_secs)).await;
        if is_conclusive {
            return;
        }
    }

    panic!("no change arrived before the last bookmark was due");
}

/// Checks both bookmarks of a watch with this timeout, and a change between them. Returns false if the machine was so
/// slow that the last bookmark, which is due 2 s before the timeout, could precede the change.
async fn check_bookmarks(timeout_secs: u64) -> bool {
    let plane = Plane::start().await;
    plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);

    let last_bookmark_due = Instant::now() + Duration::from_secs(timeout_secs - 2);
    let query = "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";
    let mut watch = plane.watch(&format!("{CONFIG_MAPS}?{query}&timeoutSeconds={timeout_secs}")).await;
    assert_eq!(watch.named().await, pair("ADDED", "a"));
    let mark = watch.next().await.expect("an event");
    assert_eq!(mark["type"], "BOOKMARK");
    assert_eq!(mark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    assert_eq!(mark["object"]["kind"], "ConfigMap");

    plane.post(CONFIG_MAPS, &config_map("b")).await.expect(201);
    let change = watch.named().await;
    if Instant::now() >= last_bookmark_due {
        return false;
    }

    assert_eq!(change, pair("ADDED", "b"));
    let last = watch.next().await.expect("an event");
    assert_eq!(last["type"], "BOOKMARK");

    let number = |value: &Value| {
        value["object"]["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse::<u64>().ok())
    };
    assert!(number(&last) > number(&mark));

    let refused = plane.get(&format!("{CONFIG_MAPS}?watch=1&sendInitialEvents=true")).await;
    refused.refusal(422, "Invalid");

    true
}

/// In a watch that asks for Tables, only the first event has column definitions. The old `/watch/` path works.
#[tokio::test]
async fn tables_and_old_paths() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("p")).await.expect(201);
    plane.post(PODS, &pod("q")).await.expect(201);

    let mut old = plane.watch("/api/v1/watch/namespaces/default/pods").await;
    assert_eq!(old.named().await, pair("ADDED", "p"));

    let request = Plane::request(http::Method::GET, &format!("{PODS}?watch=1&timeoutSeconds=1"))
        .header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let answer = plane.call(request.body(Body::empty()).expect("a request")).await;
    let text = String::from_utf8_lossy(&answer.bytes).into_owned();
    let events: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();

    assert_eq!(events.len(), 2);
    assert!(events[0]["object"]["columnDefinitions"].as_array().is_some_and(|columns| !columns.is_empty()));
    assert!(events[1]["object"]["columnDefinitions"].as_array().is_none_or(Vec::is_empty));
    assert_eq!(events[1]["object"]["rows"][0]["cells"][0], "q");
}

/// Opens a watch of Pods from the current revision, and polls it once so that it waits for an event.
async fn waiting_watch(plane: &Plane, query: &str, accept: &str) -> BodyDataStream {
    let list = plane.get(PODS).await.expect(200);
    let version = list["metadata"]["resourceVersion"].as_str().expect("a version");
    let path = format!("{PODS}?watch=1&resourceVersion={version}&{query}");
    let request = Plane::request(http::Method::GET, &path).header("accept", accept);
    let mut stream = plane.send(request.body(Body::empty()).expect("a request")).await.into_body().into_data_stream();
    assert!(stream.next().now_or_never().is_none());
    stream
}

async fn next_chunk(stream: &mut BodyDataStream) -> Bytes {
    stream.next().await.expect("an event").expect("no error")
}

/// Watchers share one buffer with the encoded event if they get it with the same event type and in the same form
/// (object, Table or metadata only), whatever their selectors are.
#[tokio::test]
async fn an_event_is_encoded_once_for_each_form_and_type() {
    const JSON: &str = "application/json";
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
    let plane = Plane::start().await;
    plane.post(PODS, &pod("p")).await.expect(201);
    let _other_watcher = waiting_watch(&plane, "", JSON).await;

    let table = [
        ("", JSON, "MODIFIED", "Pod"),
        ("labelSelector=app", JSON, "MODIFIED", "Pod"),
        ("labelSelector=app%3Dq", JSON, "ADDED", "Pod"),
        ("labelSelector=app!%3Dp", JSON, "ADDED", "Pod"),
        ("labelSelector=app%3Dp", JSON, "DELETED", "Pod"),
        ("", TABLE, "MODIFIED", "Table"),
        ("labelSelector=app", TABLE, "MODIFIED", "Table"),
        ("", METADATA, "MODIFIED", "PartialObjectMetadata"),
        ("", METADATA, "MODIFIED", "PartialObjectMetadata"),
    ];
    let mut streams = Vec::new();
    for (query, accept, ..) in table {
        streams.push(waiting_watch(&plane, query, accept).await);
    }

    plane.patch(&format!("{PODS}/p"), MERGE, &json!({"metadata": {"labels": {"app": "q"}}})).await.expect(200);

    let mut chunks: Vec<(_, Bytes)> = Vec::new();
    for (stream, (_, _, event_type, kind)) in streams.iter_mut().zip(table) {
        let chunk = next_chunk(stream).await;
        let event: Value = serde_json::from_slice(&chunk).expect("JSON");
        assert_eq!(event["type"], json!(event_type));
        assert_eq!(event["object"]["kind"], json!(kind));
        for (form, other) in &chunks {
            assert_eq!(other.as_ptr() == chunk.as_ptr(), *form == (event_type, kind), "{event_type} {kind}");
        }
        chunks.push(((event_type, kind), chunk));
    }
}

/// A waker that counts how often it is woken.
#[derive(Default)]
struct Wakeups(AtomicUsize);

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn an_event_wakes_only_the_watchers_that_get_it() {
    let plane = Plane::start().await;
    let mut all = waiting_watch(&plane, "", "application/json").await;
    let mut watchers = Vec::new();
    for (query, expected) in [
        ("fieldSelector=spec.nodeName%3Dn1", 1),
        ("fieldSelector=spec.nodeName%3Dn2", 0),
        ("labelSelector=app%3Dp", 1),
        ("labelSelector=app%3Dq", 0),
        ("labelSelector=app!%3Dp", 0),
    ] {
        let mut stream = waiting_watch(&plane, query, "application/json").await;
        let wakeups = Arc::new(Wakeups::default());
        let waker = Waker::from(Arc::clone(&wakeups));
        assert!(stream.poll_next_unpin(&mut Context::from_waker(&waker)).is_pending());
        watchers.push((query, stream, wakeups, expected));
    }

    let mut last = waiting_watch(&plane, "", "application/json").await;
    let mut bound = pod("p");
    bound["spec"]["nodeName"] = "n1".into();
    plane.post(PODS, &bound).await.expect(201);

    assert_eq!(next_chunk(&mut all).await, next_chunk(&mut last).await);
    for (query, _, wakeups, expected) in &watchers {
        assert_eq!(wakeups.0.load(Ordering::Relaxed), *expected, "{query}");
    }
}

#[tokio::test]
async fn watches_of_future_revisions_are_refused() {
    let plane = Plane::start().await;
    let ahead = plane.get(&format!("{CONFIG_MAPS}?watch=1&resourceVersion=999999&timeoutSeconds=1")).await;
    ahead.refusal(504, "Timeout");
}

/// The unread events of all watches together would need twice the memory that their tenant may use to buffer events.
/// The buffers stay within that limit, and every event still arrives.
#[tokio::test]
async fn watches_that_are_not_read_keep_little_and_lose_nothing() {
    let plane = Plane::start().await;
    let mut large = config_map("a");
    large["data"]["large"] = json!("x".repeat(900_000));
    let created = plane.post(CONFIG_MAPS, &large).await.expect(201);
    let mut versions = Vec::new();
    for number in 0..8 {
        let patch = json!({"data": {"a": number.to_string()}});
        let patched = plane.patch(&format!("{CONFIG_MAPS}/a"), MERGE, &patch).await.expect(200);
        versions.push(patched["metadata"]["resourceVersion"].clone());
    }

    let from = created["metadata"]["resourceVersion"].as_str().expect("a version");
    let mut watches = Vec::new();
    for _ in 0..12 {
        let mut watch = plane.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={from}")).await;
        watch.next().await.expect("the first event");
        watches.push(watch);
    }

    let pools = plane.replica.pools().measure();
    let kept = pools.iter().find(|pool| pool.spec.name == "watch_events").expect("a pool");
    let most = kept.spec.size.most();
    assert!((most - (2 << 20)..=most).contains(&kept.used), "{kept:?}");

    for watch in watches.iter_mut().rev() {
        for version in &versions[1..] {
            assert_eq!(watch.next().await.expect("an event")["object"]["metadata"]["resourceVersion"], *version);
        }
    }
}
