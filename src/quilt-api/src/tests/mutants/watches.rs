//! Tests bugs planted into watches of the Kubernetes API. They are caught by a client that keeps a list up to date
//! through a watch.

use std::collections::BTreeSet;

use axum::body::Body;
use http::{Method, Request};
use http_body_util::BodyExt;
use quilt_kube_api::Server;
use serde_json::{Value, json};

use super::super::Plane;
use super::must_be_caught;

/// The namespace that is created after all other changes. The client reads each watch up to its event.
const LAST_NAMESPACE: &str = "red-last";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The end of the initial state is marked before its last object.
    InitialEndEarly,
    /// The end of the initial state is not marked.
    InitialEndMissing,
    /// An object that no longer matches the selector is not sent as DELETED.
    LeavingNotSent,
    /// The watch starts before the requested revision.
    StartTooEarly,
}

impl Bug {
    /// Changes the events of a watch that began with the initial state to those that a server with this bug would send.
    fn distort(self, events: &mut Vec<(String, Value)>) {
        match self {
            Self::InitialEndEarly => {
                let end = events.iter().position(ends_initial_state).expect("it is marked");
                events[..=end].rotate_right(1);
            }
            Self::InitialEndMissing => events.retain(|event| !ends_initial_state(event)),
            Self::LeavingNotSent => events.retain(|(kind, _)| kind != "DELETED"),
            Self::StartTooEarly => {}
        }
    }
}

fn ends_initial_state(event: &(String, Value)) -> bool {
    let (kind, object) = event;
    kind == "BOOKMARK" && object["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true"
}

/// A client for the namespaces of one cluster. Namespaces are used because they need no controller.
struct Client {
    server: Server,
    key: String,
    path: String,
}

impl Client {
    async fn send(&self, method: Method, rest: &str, body: Value) -> (u16, Body) {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{rest}", self.path))
            .header("authorization", format!("Bearer {}", self.key))
            .header("content-type", "application/json")
            .body(Body::from(if body.is_null() { String::new() } else { body.to_string() }))
            .expect("request");
        let answer = self.server.handle(request).await.expect("an answer");
        (answer.status().as_u16(), answer.into_body())
    }

    async fn expect(&self, method: Method, rest: &str, body: Value) -> Value {
        let (status, body) = self.send(method, rest, body).await;
        let bytes = body.collect().await.expect("body").to_bytes();
        let value: Value = serde_json::from_slice(&bytes).expect("JSON");
        assert!(status < 300, "{status}: {value}");
        value
    }

    async fn create(&self, name: &str, team: &str) {
        let made = json!({"metadata": {"name": name, "labels": {"team": team}}});
        self.expect(Method::POST, "", made).await;
    }

    async fn move_to(&self, name: &str, team: &str) {
        let mut object = self.expect(Method::GET, &format!("/{name}"), Value::Null).await;
        object["metadata"]["labels"]["team"] = json!(team);
        self.expect(Method::PUT, &format!("/{name}"), object).await;
    }

    /// Returns the names of the namespaces of `team`, and the revision of the list.
    async fn list(&self, team: &str) -> (BTreeSet<String>, u64) {
        let list = self.expect(Method::GET, &format!("?labelSelector=team%3D{team}"), Value::Null).await;
        let names = list["items"].as_array().expect("items").iter().map(object_name);
        (names.collect(), resource_version(&list))
    }

    /// Opens a watch that ends after a minute, so that a missing event does not make the test hang.
    async fn watch(&self, query: &str) -> Body {
        let (status, body) = self.send(Method::GET, &format!("?watch=1&timeoutSeconds=60&{query}"), Value::Null).await;
        assert_eq!(status, 200);
        body
    }
}

fn object_name(object: &Value) -> String {
    object["metadata"]["name"].as_str().expect("a name").to_owned()
}

fn resource_version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).expect("a revision")
}

/// Reads a watch up to the event of [`LAST_NAMESPACE`], or else to its end. Returns the type and the object of each
/// event.
async fn events(mut body: Body) -> Vec<(String, Value)> {
    let mut received = Vec::new();
    let mut unread: Vec<u8> = Vec::new();

    while let Some(frame) = body.frame().await {
        unread.extend_from_slice(&frame.expect("a frame").into_data().expect("data"));

        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unread.drain(..=end).collect();
            let mut event: Value = serde_json::from_slice(&line).expect("JSON");
            let is_last = event["object"]["metadata"]["name"] == LAST_NAMESPACE;

            received.push((event["type"].as_str().expect("a type").to_owned(), event["object"].take()));
            if is_last {
                return received;
            }
        }
    }

    received
}

/// Returns the names that a client holds after `events`. Fails unless a bookmark marks the end of the initial state,
/// and the client holds exactly the names `at_first` at that bookmark.
fn follow(events: &[(String, Value)], at_first: &BTreeSet<String>) -> Result<BTreeSet<String>, String> {
    let mut held = BTreeSet::new();
    let mut complete = false;

    for event in events {
        let (kind, object) = event;
        match kind.as_str() {
            "BOOKMARK" if ends_initial_state(event) => {
                if held != *at_first {
                    return Err(format!("InitialEvents: marked as complete with {held:?} of {at_first:?}"));
                }
                complete = true;
            }
            "BOOKMARK" => {}
            "DELETED" => drop(held.remove(&object_name(object))),
            _ => drop(held.insert(object_name(object))),
        }
    }

    if complete { Ok(held) } else { Err("InitialEvents: never marked as complete".into()) }
}

/// Watches while objects are created and begin or cease to match a selector. Returns the first violation that the
/// client sees.
async fn find_violation(bug: Option<Bug>) -> Option<String> {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let path = format!("/clusters/{cluster}/api/v1/namespaces");
    let client = Client { server: plane.kubernetes(), key: plane.key.clone(), path };

    for number in 0..4 {
        client.create(&format!("red-{number}"), "red").await;
        client.create(&format!("blue-{number}"), "blue").await;
    }

    let (at_first, listed) = client.list("red").await;
    let from_state = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let state = client.watch(&format!("{from_state}&labelSelector=team%3Dred")).await;
    let from = if bug == Some(Bug::StartTooEarly) { listed - 2 } else { listed };
    let after = client.watch(&format!("resourceVersion={from}")).await;

    let (mut state, after, ()) = tokio::join!(events(state), events(after), async {
        client.move_to("red-1", "blue").await;
        client.move_to("blue-2", "red").await;
        client.create("red-4", "red").await;
        client.move_to("red-2", "blue").await;
        client.move_to("red-2", "red").await;
        client.create(LAST_NAMESPACE, "red").await;
    });
    if let Some(bug) = bug {
        bug.distort(&mut state);
    }

    if let Some((kind, object)) = after.iter().find(|(_, object)| resource_version(object) <= listed) {
        let name = object_name(object);
        let at = resource_version(object);
        return Some(format!("ListThenWatch: {kind} {name} at {at}, which the list at {listed} had"));
    }

    let held = match follow(&state, &at_first) {
        Ok(held) => held,
        Err(what) => return Some(what),
    };

    let (at_last, _) = client.list("red").await;
    (held != at_last).then(|| format!("Transition: the watch leads to {held:?}, the list has {at_last:?}"))
}

async fn assert_caught(bug: Bug, name: &str, rule: &str) {
    let found = find_violation(Some(bug)).await.filter(|found| found.starts_with(rule));
    must_be_caught("watch", name, found.map(|found| format!("one client: {found}")));
}

#[tokio::test]
async fn a_watch_leads_to_what_a_list_has() {
    assert_eq!(find_violation(None).await, None);
}

/// With this bug, a client would take the objects that it has not received yet for deleted.
#[tokio::test]
async fn an_early_end_of_the_initial_state_is_caught() {
    assert_caught(Bug::InitialEndEarly, "initial-events bookmark too early", "InitialEvents").await;
}

/// With this bug, a client would wait forever for the end of the initial state.
#[tokio::test]
async fn a_missing_end_of_the_initial_state_is_caught() {
    assert_caught(Bug::InitialEndMissing, "initial-events bookmark missing", "InitialEvents").await;
}

/// With this bug, a client would keep an object that no longer matches its selector.
#[tokio::test]
async fn an_object_that_leaves_a_selector_unnoticed_is_caught() {
    assert_caught(Bug::LeavingNotSent, "object leaving a selector not sent as DELETED", "Transition").await;
}

/// With this bug, a client would get changes again that its list already has.
#[tokio::test]
async fn a_watch_that_starts_too_early_is_caught() {
    assert_caught(Bug::StartTooEarly, "delivery below the list revision", "ListThenWatch").await;
}
