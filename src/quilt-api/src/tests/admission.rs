//! Tests that writes through the Quilt API and the Kubernetes API wait for an admission reviewer (a webhook or a
//! policy), and store what it has answered. A *question* asks the reviewer about one object in one *phase*, which is
//! mutation or validation. A *manifest* is a text with several objects that are applied in one transaction.

use std::sync::Arc;

use futures::future::BoxFuture;
use http::Request;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use quilt_kube_api::store::{CONFIG_MAPS, NODES, ResourceKind, WORKLOADS};
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_objects::admission::review::{Action, Answer, Phase, Question, Reviewer};
use quilt_values::field;
use quilt_values::status::{Reason, Status};
use serde_json::{Value, json};

use super::Plane;
use crate::server::Quilt;

/// A reviewer that annotates each object with the name and uid that it has seen, and refuses objects that are called
/// `bad`.
#[derive(Debug, Default)]
struct Stamper {
    /// The number of questions in each call of the reviewer.
    rounds: Mutex<Vec<usize>>,
}

fn stamp(object: &Value) -> String {
    ["name", "uid"].map(|field| field::text_or_empty(object, &["metadata", field])).join(" ")
}

impl Reviewer for Stamper {
    fn wants(&self, _: Phase, _: Action<'_>) -> bool {
        true
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> BoxFuture<'a, Vec<Answer>> {
        self.rounds.lock().push(questions.len());
        let answer = |question: &Question| {
            let mut object = question.object.clone();
            field::set(&mut object, &["metadata", "annotations", "seen"], stamp(&question.object));
            match question.phase {
                Phase::Mutate => Ok(Some(object)),
                Phase::Check if object["metadata"]["name"] == "bad" => Err(Status::new(Reason::Forbidden, "it is bad")),
                Phase::Check => Ok(None),
            }
        };
        Box::pin(async move {
            tokio::task::yield_now().await;
            questions.iter().map(answer).map(Answer::from).collect()
        })
    }
}

struct World {
    plane: Plane,
    kubernetes: Server,
    reviewer: Arc<Stamper>,
    cluster: String,
}

impl World {
    async fn start() -> Self {
        let mut plane = Plane::start().await;
        let reviewer = Arc::<Stamper>::default();
        let mut options = ApiOptions::new("0.1.0", RootKey::new([7; 32]));
        options.reviewer = Some(Arc::clone(&reviewer) as _);
        let api = Api::new(options, plane.replica.clone());
        plane.quilt = Arc::new(Quilt::new(Arc::clone(&api)));

        let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
        Self { plane, kubernetes: Server::new(api, Vec::new()), reviewer, cluster }
    }

    async fn post_config_map(&self, metadata: Value) -> (u16, Value) {
        let request = Request::post(format!("/clusters/{}/api/v1/namespaces/default/configmaps", self.cluster));
        let request = request.header("authorization", format!("Bearer {}", self.plane.admin));
        let request = request.header("content-type", "application/json");
        let request = request.body(json!({"metadata": metadata}).to_string().into()).expect("a request");

        let (parts, body) = self.kubernetes.handle(request).await.expect("a response").into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        (parts.status.as_u16(), serde_json::from_slice(&body).expect("JSON"))
    }

    /// Counts the stored objects that the reviewer has seen with their final name and uid.
    async fn stamped(&self, kind: ResourceKind) -> usize {
        let stored = kind.list(&self.plane.view().await, &self.cluster, |_| true).expect("read");
        stored.iter().filter(|object| object.annotation("seen") == Some(&stamp(&object.value))).count()
    }

    fn take_rounds(&self) -> Vec<usize> {
        std::mem::take(&mut self.reviewer.rounds.lock())
    }
}

/// A generated name and the uid are chosen before the first question, so the reviewer gets only one question in each
/// phase.
#[tokio::test]
async fn the_kubernetes_api_waits_for_a_reviewer() {
    let world = World::start().await;

    assert_eq!(world.post_config_map(json!({"generateName": "a-"})).await.0, 201);
    assert_eq!(world.stamped(CONFIG_MAPS).await, 1);
    assert_eq!(world.take_rounds(), [1, 1]);

    let (status, refusal) = world.post_config_map(json!({"name": "bad"})).await;
    assert_eq!(status, 403);
    assert_eq!(refusal["message"], "it is bad");
    assert_eq!(world.stamped(CONFIG_MAPS).await, 1);
}

#[tokio::test]
async fn the_quilt_api_waits_for_a_reviewer() {
    let world = World::start().await;
    let node = world.plane.register(&world.cluster, "n1", json!({})).await;
    world.plane.ready(&node).await;
    world.plane.workload(&world.cluster, json!({"name": "w", "replicas": 1, "command": ["true"]}), Some(&node)).await;

    assert_eq!(world.stamped(NODES).await, 1);
    assert_eq!(world.stamped(WORKLOADS).await, 1);
}

/// The reviewer gets the questions about all objects of a manifest in one call. If it refuses one object, none is
/// stored.
#[tokio::test]
async fn a_manifest_is_reviewed_as_a_whole() {
    let world = World::start().await;
    let post = async |route: &str, names: &[&str], status| {
        let document = |name: &&str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
        let manifest = names.iter().map(document).collect::<Vec<_>>().join("---\n");
        let body = json!({"cluster_id": world.cluster, "application": "shop", "manifest": manifest});
        world.plane.tenant("POST", &format!("/api/k8s/{route}"), body).await.expect(status)
    };

    post("diff", &["a", "b", "c"], 200).await;
    assert_eq!(world.take_rounds(), [3, 3]);

    assert_eq!(post("apply", &["a", "bad"], 202).await["status"], "failed");
    assert_eq!(world.stamped(CONFIG_MAPS).await, 0);
    assert_eq!(world.take_rounds(), [2, 2]);

    assert_eq!(post("apply", &["a", "b", "c"], 202).await["status"], "succeeded");
    assert_eq!(world.stamped(CONFIG_MAPS).await, 3);
    assert_eq!(world.take_rounds(), [3, 3]);
}

/// An admission policy that one manifest creates applies to later manifests. It sees the labels of a Namespace that is
/// created by the same manifest as the reviewed object.
#[tokio::test]
async fn policies_review_manifests() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let apply = async |application: &str, documents: &[Value]| {
        let manifest = documents.iter().map(Value::to_string).collect::<Vec<_>>().join("\n---\n");
        let body = json!({"cluster_id": cluster, "application": application, "manifest": manifest});
        plane.tenant("POST", "/api/k8s/apply", body).await.expect(202)
    };

    let object = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let binding = |name: &str, action: &str| {
        let resources = json!({"namespaceSelector": {"matchLabels": {"action": action}}});
        let spec = json!({"policyName": "p", "validationActions": [action], "matchResources": resources});
        object("ValidatingAdmissionPolicyBinding", name, spec)
    };
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "object.metadata.name != 'bad'", "message": "it is bad"}]});
    let all = [object("ValidatingAdmissionPolicy", "p", policy), binding("a", "Deny"), binding("b", "Warn")];
    assert_eq!(apply("policy", &all).await["status"], "succeeded");

    for (action, status, issues, code) in
        [("Deny", "failed", "errors", "INVALID_FIELD"), ("Warn", "succeeded", "warnings", "ADMISSION")]
    {
        let documents = [
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": {"action": action}}}),
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "bad", "namespace": "shop"}}),
        ];

        let report = apply("shop", &documents).await;
        assert_eq!(report["status"], status, "{report}");
        assert_eq!(report[issues][0]["code"], code, "{report}");
        assert!(report[issues][0].to_string().contains("it is bad"), "{report}");
    }
}

#[tokio::test]
async fn a_node_becomes_ready_although_its_taints_must_not_change() {
    let plane = Plane::start().await;
    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n1", json!({})).await;

    let manifest = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: p}
spec:
  matchConstraints: {resourceRules: [{operations: [UPDATE], apiGroups: [''], apiVersions: [v1], resources: [nodes]}]}
  validations: [{expression: 'object.spec == oldObject.spec'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: p}
spec: {policyName: p, validationActions: [Deny]}";

    let body = json!({"cluster_id": cluster, "application": "policy", "manifest": manifest});
    assert_eq!(plane.tenant("POST", "/api/k8s/apply", body).await.expect(202)["status"], "succeeded");

    plane.ready(&node).await;
}
