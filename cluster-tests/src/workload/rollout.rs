//! The load of a rollout: a Deployment that is scaled and updated all the time while agents run its Pods. All changes
//! of its Pods, `ReplicaSets` and Nodes are watched.
//!
//! A *stage* is a part of a run with its own objects and its own record of requests and watches.

use std::sync::Arc;

use quilt_test_support::Rng;
use reqwest::Method;
use serde_json::{Value, json};

use super::kubernetes::namespace;
use super::session::{Answer, As, Call, Session};
use super::shape::{ANNOTATION, Shape};
use super::stage::Stage;
use crate::history::{Object, Outcome, Request, Writers};

const NAME: &str = "roll";
const REPLICAS_MAX: u64 = 6;
/// The key under which a stage remembers which collection (set of watched objects) in its record has the Deployment.
const COLLECTION: &str = "deployments";

fn path(stage: &Stage) -> String {
    format!("/apis/apps/v1/namespaces/{}/deployments", namespace(stage))
}

/// Adds and watches the collections that a rollout changes.
pub(super) fn watch(stage: &Stage, sessions: &[Session], rng: &mut Rng) {
    let deployments = path(stage);
    let sets = format!("/apis/apps/v1/namespaces/{}/replicasets", namespace(stage));
    let mut add = |path: &str, shape| stage.collection(sessions, path, shape, Writers::Shared, &As::Admin, rng);
    let deployments = add(&deployments, Shape::Deployment);
    add(&sets, Shape::ReplicaSet);
    // Watch the Pods of all namespaces, since the Pods of other stages use the same Nodes and count against their
    // capacity.
    add("/api/v1/pods", Shape::Pod);
    add("/api/v1/nodes", Shape::Node);
    stage.learn(COLLECTION, deployments.to_string());
}

/// Creates the Deployment, and tries up to 100 times until it exists.
pub(super) async fn begin(stage: &Arc<Stage>, session: &Session, rng: &mut Rng) {
    for _ in 0..100 {
        let value = stage.value();
        let labels = json!({"app": format!("roll-{}", stage.tag)});
        let container = json!({"name": "main", "image": "none", "command": ["sleep", "100000"],
            "resources": {"requests": {"cpu": "50m", "memory": "16Mi"}}});
        let body = json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": NAME, "annotations": {ANNOTATION: value}},
            "spec": {"replicas": 3, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels},
                    "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}}}});

        let Some(object) = object(stage) else { return };
        let all = path(stage);
        let call = Call::new(As::Admin, Method::POST, &all).body(&body);
        let replica_index = session.any(rng);
        let answer = ask(stage, session, replica_index, call, Request::Create { object, value, key: None }).await;
        if matches!(answer.outcome, Outcome::Object(_)) || answer.refused() == Some(409) {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

fn object(stage: &Stage) -> Option<Object> {
    let collection = stage.recall(COLLECTION)?.parse().ok()?;
    Some(Object { collection, name: format!("{}/{NAME}", namespace(stage)) })
}

async fn ask(stage: &Stage, session: &Session, replica_index: usize, call: Call<'_>, request: Request) -> Answer {
    let read = |body: &Value| Outcome::Object(Shape::Deployment.seen(body));
    session.ask(&stage.recorder, replica_index, call, request, read).await
}

/// Scales the Deployment, or changes its template.
pub(super) async fn step(stage: &Arc<Stage>, session: &Session, mut rng: Rng) {
    let value = stage.value();
    let mut body = json!({"metadata": {"annotations": {ANNOTATION: value}}});
    if rng.percent(50) {
        body["spec"] = json!({"replicas": 1 + rng.below(REPLICAS_MAX)});
    } else {
        body["spec"] = json!({"template": {"metadata": {"annotations": {"rolled": value}}}});
    }

    let Some(object) = object(stage) else { return };
    let own = format!("{}/{NAME}", path(stage));
    let call = Call::new(As::Admin, Method::PATCH, &own).body(&body);
    let replica_index = session.any(&mut rng);
    ask(stage, session, replica_index, call, Request::Patch { object, value }).await;
}
