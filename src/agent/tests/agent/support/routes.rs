//! The responses of the fake control plane to the agent's requests.
//!
//! Every function that answers returns an `Option`. `None` means that the connection is closed without a response. The
//! watch channel `version` is notified of every change of the state. That wakes long polls and tests that wait.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{Fault, POD_SUBNET, State, sha256};

fn json_answer(status: u16, body: &Value) -> Option<Response<Full<Bytes>>> {
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = StatusCode::from_u16(status).expect("a status");
    Some(response)
}

/// Returns an error response of the Quilt API.
fn refuse(status: u16, code: &str) -> Option<Response<Full<Bytes>>> {
    let mut answer =
        json_answer(status, &json!({"error": code.to_lowercase(), "error_code": code, "request_id": "r"}))?;
    answer.headers_mut().insert("x-request-id", "r".parse().expect("a header"));
    Some(answer)
}

/// Returns the refusal of a node token, with which an agent authenticates. Its details say which node and token the
/// control plane has received.
fn refuse_token(token: &str) -> Option<Response<Full<Bytes>>> {
    let node = json!({"control_plane": "cp-1", "cluster_id": "c-1", "node_id": "n-1", "token_sha256": sha256(token)});
    let details = json!({"field": "node", "received": node});
    json_answer(401, &json!({"error": "refused", "error_code": "UNAUTHORIZED", "request_id": "r", "details": details}))
}

/// Answers a request to replica number `index`, and applies the replica's fault.
pub(super) async fn answer(
    index: usize,
    request: Request<Incoming>,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
    fault: &Mutex<Fault>,
) -> Option<Response<Full<Bytes>>> {
    let (parts, body) = request.into_parts();
    let bytes = body.collect().await.ok()?.to_bytes();
    let body: Value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
    let path = parts.uri.path().to_owned();

    if path != "/readyz" {
        state.lock().expect("lock").requests.push((index, parts.method.clone(), path.clone()));
    }
    version.send_modify(|version| *version += 1);

    let fault = *fault.lock().expect("lock");
    match fault {
        Fault::Status(status) => return refuse(status, "NO_LEADER"),
        Fault::Silent => std::future::pending().await,
        Fault::None | Fault::LoseResponses => {}
    }

    if path == "/readyz" {
        let mut answer = json_answer(200, &json!(index))?;
        let mut state = state.lock().expect("lock");
        state.probes += 1;
        if let Some(replicas) = &state.replicas {
            answer.headers_mut().insert("x-quilt-replicas", replicas.parse().expect("a header"));
        }
        version.send_modify(|version| *version += 1);
        return Some(answer);
    }

    if path.ends_with("/events") {
        let mut state = state.lock().expect("lock");
        if let Some(status) = state.events_refusal.take() {
            state.refused_events = body["events"].as_array().cloned().unwrap_or_default();
            version.send_modify(|version| *version += 1);
            return json_answer(status, &json!("a page of the proxy"));
        }
    }

    let header =
        |name: &str| parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    let query = parts.uri.query().and_then(|query| query.split("&nonce=").next());
    let mut answer = route(&path, query, &header, body, state, version).await;

    if let Some(answer) = &mut answer {
        if answer.status() == StatusCode::UNAUTHORIZED {
            *answer = refuse_token(&header("x-quilt-node-token"))?;
        } else {
            answer.headers_mut().insert("x-quilt-control-plane", "cp-1".parse().expect("a header"));
        }
    }

    version.send_modify(|version| *version += 1);
    if fault == Fault::LoseResponses { None } else { answer }
}

/// Answers a request as a replica without a fault does.
async fn route(
    path: &str,
    query: Option<&str>,
    header: &(dyn Fn(&str) -> String + Send + Sync),
    body: Value,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
) -> Option<Response<Full<Bytes>>> {
    if path == "/api/admin/ca" {
        let ca = state.lock().expect("lock").ca.clone()?;
        return Some(Response::new(Full::new(Bytes::from(ca))));
    }

    let Some(tail) = path.strip_prefix("/api/agent/clusters/c-1/nodes/") else {
        return refuse(404, "NOT_FOUND");
    };
    if tail == "register" {
        return register(header, &body, &mut state.lock().expect("lock"));
    }

    let token = header("x-quilt-node-token");
    let admitted = {
        let state = state.lock().expect("lock");
        !state.removed && token == format!("qn_{}", state.names.len())
    };
    if !admitted {
        return refuse(401, "UNAUTHORIZED");
    }

    match tail.strip_prefix("n-1/")? {
        "allocation" => json_answer(200, &json!({"node_id": "n-1", "pod_cidr": POD_SUBNET})),
        "heartbeat" => {
            let mut state = state.lock().expect("lock");
            state.heartbeats.push(body);
            state.reported_ca = header("x-quilt-ca-sha256");

            let mut answer = json_answer(200, &json!({"success": true}))?;
            if let Some(ca) = &state.ca {
                answer.headers_mut().insert("x-quilt-ca-sha256", sha256(ca).parse().expect("a header"));
            }
            Some(answer)
        }
        "events" => {
            let events = body["events"].as_array().cloned().unwrap_or_default();
            state.lock().expect("lock").events.extend(events);
            json_answer(200, &json!({"success": true}))
        }
        "revisions" | "objects" if state.lock().expect("lock").is_outdated => refuse(404, "NOT_FOUND"),
        "revisions" => long_poll(revisions, query, &header("if-none-match"), state, version).await,
        "objects" => read_objects(query, state, version).await,
        other if other.ends_with("/creation") => {
            json_answer(200, &json!({"handle": other.split('/').nth(1), "mark": body["mark"]}))
        }
        "network" => long_poll(network, query, &header("if-none-match"), state, version).await,
        other if other.ends_with("/tokens") => {
            let mut state = state.lock().expect("lock");
            state.token_requests += 1;
            let token = format!("token {}", state.token_requests);
            let token = json!({"volume": "access", "path": "token", "token": token, "ttl_secs": 3600});
            json_answer(200, &json!({"tokens": [token]}))
        }
        other => match other.strip_prefix("placements/").and_then(|rest| rest.strip_suffix("/report")) {
            Some(placement) => record_report(placement, body, &mut state.lock().expect("lock")),
            None => refuse(404, "NOT_FOUND"),
        },
    }
}

/// Registers a node. A request with a known idempotency key gets the first response again.
fn register(header: &dyn Fn(&str) -> String, body: &Value, state: &mut State) -> Option<Response<Full<Bytes>>> {
    let key = header("idempotency-key");
    if let Some(recorded) = state.registrations.get(&key) {
        return json_answer(201, recorded);
    }

    if header("x-quilt-join-token") != "qj_good" {
        return refuse(401, "UNAUTHORIZED");
    }
    let name = body["name"].as_str().expect("a name").to_owned();
    if state.names.contains(&name) {
        return refuse(409, "NAME_TAKEN");
    }

    state.names.push(name.clone());
    state.removed = false;

    let answer = json!({
        "node": {"id": "n-1", "name": name, "state": "registered"},
        "allocation": {"node_id": "n-1", "pod_cidr": POD_SUBNET},
        "node_token": format!("qn_{}", state.names.len()),
    });
    state.registrations.insert(key, answer.clone());
    json_answer(201, &answer)
}

/// Answers with the objects whose ids are in the query. Waits while the test holds one of them back with
/// `State::withheld`.
async fn read_objects(
    query: Option<&str>,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
) -> Option<Response<Full<Bytes>>> {
    // Like the control plane of quiltd 0.4.0, the fake ignores the size limit that follows the ids in the query.
    let query = query.and_then(|query| query.split("&max_bytes=").next());
    if let Some(query) = query {
        state.lock().expect("lock").object_queries.push(query.to_owned());
    }
    version.send_modify(|_| ());

    let mut changes = version.subscribe();
    let is_asked = |id: &String| query.is_some_and(|query| query.contains(id));
    while state.lock().expect("lock").withheld.as_ref().is_some_and(is_asked) {
        changes.changed().await.ok()?;
    }

    let mut state = state.lock().expect("lock");
    let all = objects(&state);
    let ids = query?.strip_prefix("ids=")?.split(',');
    state.fetched.extend(ids.clone().map(str::to_owned));

    let found = |id| json!({"id": id, "revision": all.get(id).map_or(0, revision), "object": all.get(id)});
    json_answer(200, &json!({"objects": ids.map(found).collect::<Vec<_>>()}))
}

/// Records the agent's status report for a placement (the binding of a Pod to the node). A terminating placement is
/// removed once its Pod is reported to have ended.
fn record_report(placement: &str, report: Value, state: &mut State) -> Option<Response<Full<Bytes>>> {
    let Some(entry) = state.assignments.get(placement) else {
        return refuse(404, "NOT_FOUND");
    };

    let has_ended = matches!(report["state"].as_str(), Some("stopped" | "failed"));
    if entry["terminating"] == json!(true) && has_ended {
        state.assignments.remove(placement);
    }

    state.reports.entry(placement.to_owned()).or_default().push(report);
    json_answer(200, &json!({"success": true}))
}

fn pod_id(entry: &Value) -> String {
    format!("pods/default/{}", entry["pod"]["metadata"]["name"].as_str().expect("a name"))
}

/// Returns all Pods, and the objects that they refer to, by id.
fn objects(state: &State) -> BTreeMap<String, Value> {
    let referred =
        state.assignments.values().flat_map(|entry| entry["objects"].as_object().cloned().unwrap_or_default());
    referred.chain(state.assignments.values().map(|entry| (pod_id(entry), entry["pod"].clone()))).collect()
}

/// Returns the revision of an object. The fake uses a hash of the content.
fn revision(object: &Value) -> u64 {
    hash(&object.to_string())
}

/// Returns the body of the route `revisions`, which lists the revision of each object that the node needs.
fn revisions(state: &State) -> Value {
    let mut listed: Value = objects(state).iter().map(|(id, it)| (id, json!({"revision": revision(it)}))).collect();

    for (placement, entry) in &state.assignments {
        let uid = &entry["pod"]["metadata"]["uid"];
        let terminating = &entry["terminating"];
        listed[pod_id(entry)]["pod"] = json!({"uid": uid, "placement": placement, "terminating": terminating});
    }

    json!({"objects": listed, "token_key": state.token_key})
}

/// Returns the body of the route `network`. It has no Services, network policies or other nodes.
fn network(state: &State) -> Value {
    let uids = state.assignments.values().filter_map(|entry| entry["pod"]["metadata"]["uid"].as_str());
    let pods: BTreeMap<&str, Value> = uids.map(|uid| (uid, json!({}))).collect();
    json!({"pod_cidr": "10.42.0.0/16", "service_cidr": "10.96.0.0/12", "pods": pods})
}

/// Answers with the body that `read` returns, once its ETag differs from `etag`. Answers with 304 if the body does not
/// change within the wait that the query asks for.
async fn long_poll(
    read: fn(&State) -> Value,
    query: Option<&str>,
    etag: &str,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
) -> Option<Response<Full<Bytes>>> {
    let waits = query.is_some_and(|query| query.contains("wait_secs=30"));
    let mut changes = version.subscribe();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);

    loop {
        changes.borrow_and_update();
        let body = {
            let state = state.lock().expect("lock");
            if state.removed {
                return refuse(401, "UNAUTHORIZED");
            }
            read(&state)
        };

        let current_etag = format!("\"{:x}\"", hash(&body.to_string()));
        if current_etag != etag {
            let mut answer = json_answer(200, &body)?;
            answer.headers_mut().insert("etag", current_etag.parse().expect("a header"));
            return Some(answer);
        }

        if !waits || tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
            return json_answer(304, &Value::Null);
        }
    }
}

fn hash(text: &str) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    u64::from_be_bytes(digest.as_ref()[..8].try_into().expect("eight bytes"))
}
