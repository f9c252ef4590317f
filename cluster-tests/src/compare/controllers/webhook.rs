//! The admission webhook in the comparison of quiltd's controllers with those of Kubernetes.
//!
//! The webhook reviews the writes of controllers by the [`Rules`] of the scenario that they belong to, and notes which
//! accounts make the writes. A [`Scene`] holds the state of one play of a scenario.

use std::time::Instant;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::scene::{Scene, Scenes};
use super::server::ScriptedServer;
use crate::client::Client;
use crate::cluster::text;
use crate::compare::matches;

/// The mutating webhook is not called for a namespace with this label, which saves half of the calls.
pub(super) const UNMUTATED_LABEL: &str = "compare/unmutated";

/// Leaves out the requests of the comparison itself, and the writes of Events and Leases.
const MATCH_CONDITION: &str =
    "!('system:masters' in request.userInfo.groups) && !(request.resource.resource in ['events', 'leases'])";

/// What the webhook does with a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    #[default]
    Allow,
    Refuse,
    /// The webhook answers with status 503, as if it were unavailable.
    Down,
    Mutate,
}

/// A rule applies to the writes that match all its patterns. A resource may have a subresource, as in `nodes/status`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Rule {
    pub answer: Verdict,
    pub resource: Option<String>,
    pub operation: Option<String>,
    pub name: Option<String>,
    pub user: Option<String>,
    /// The merge patch of a mutation.
    pub with: Value,
}

/// Two lists of rules: those of the variant under which the scenario is played (such as one that refuses the
/// controllers' writes), and those that the scenario's steps have set. In each list, the first rule that matches
/// applies.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub of_variant: Vec<Rule>,
    pub of_scenario: Vec<Rule>,
    /// When the present rules first failed a write.
    pub first_refusal: Option<Instant>,
}

/// Registers the scripted server as a mutating and as a validating webhook for the namespaces of scenarios.
pub(super) async fn register(client: &Client, server: &ScriptedServer) -> Result<()> {
    let in_scene = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn",
        "values": ["default", "kube-system", "kube-public", "kube-node-lease", "scene0000"]});
    let mutated = json!({"key": UNMUTATED_LABEL, "operator": "DoesNotExist"});

    for (phase, operations, namespaces) in [
        ("mutating", json!(["CREATE", "UPDATE"]), json!([in_scene, mutated])),
        ("validating", json!(["*"]), json!([in_scene])),
    ] {
        let webhook = json!({
            "name": "compare.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 30,
            "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": operations, "resources": ["*/*"]}],
            "namespaceSelector": {"matchExpressions": namespaces},
            "matchConditions": [{"name": "controllers", "expression": MATCH_CONDITION}],
            "clientConfig": {"url": format!("https://{}/{phase}", server.address), "caBundle": STANDARD.encode(&server.certificate)},
        });
        let path = format!("/apis/admissionregistration.k8s.io/v1/{phase}webhookconfigurations");
        client.post(&path, &json!({"metadata": {"name": "compare"}, "webhooks": [webhook]})).await?.expect(201)?;
    }

    Ok(())
}

/// Answers an AdmissionReview. A write that belongs to no running scenario is allowed.
pub(super) fn answer_review(scenes: &Scenes, path: &str, body: &str) -> Result<(StatusCode, Value)> {
    let (scene, review) = scenes.route(body)?;
    let request = &review["request"];
    let response = match scene {
        None => Some(json!({"allowed": true})),
        Some(scene) if path == "/mutating" => Some(mutate(&scene, request)),
        Some(scene) => validate(&scene, request),
    };

    let status = if response.is_some() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut answer = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    answer["response"]["uid"] = request["uid"].clone();
    Ok((status, answer))
}

/// Returns the response of the mutating webhook.
fn mutate(scene: &Scene, request: &Value) -> Value {
    let mut object = request["object"].clone();
    for rule in scene.rules.borrow().find(request) {
        if rule.answer == Verdict::Mutate {
            json_patch::merge(&mut object, &rule.with);
        }
    }
    if object == request["object"] {
        return json!({"allowed": true});
    }

    let patch = json!(json_patch::diff(&request["object"], &object)).to_string();
    json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(scene.expand(&patch))})
}

/// Notes the writer, and returns the response of the validating webhook. Returns `None` if the webhook is down for this
/// request.
fn validate(scene: &Scene, request: &Value) -> Option<Value> {
    let user = text(&request["userInfo"]["username"]);
    let account = user.trim_start_matches("system:serviceaccount:kube-system:");
    let mut mirror = scene.mirror.borrow_mut();
    let is_new =
        mirror.writers.insert(format!("{} {} {account}", text(&request["operation"]), format_resource(request)));
    if is_new {
        mirror.changes += 1;
    }

    let mut rules = scene.rules.borrow_mut();
    let failure =
        rules.find(request).map(|rule| rule.answer).find(|answer| matches!(answer, Verdict::Refuse | Verdict::Down));
    let Some(failure) = failure else { return Some(json!({"allowed": true})) };

    rules.first_refusal.get_or_insert_with(Instant::now);
    (failure == Verdict::Refuse).then(|| json!({"allowed": false, "status": {"code": 403, "message": "not now"}}))
}

/// Returns the resource of a request with its subresource, as in `nodes/status`.
fn format_resource(request: &Value) -> String {
    let name = format!("{}/{}", text(&request["resource"]["resource"]), text(&request["subResource"]));
    name.trim_end_matches('/').to_owned()
}

impl Rules {
    fn find(&self, request: &Value) -> impl Iterator<Item = &Rule> {
        let lists = [&self.of_variant, &self.of_scenario];
        lists.into_iter().filter_map(|rules| rules.iter().find(|rule| rule.matches(request)))
    }
}

impl Rule {
    fn matches(&self, request: &Value) -> bool {
        // The request has no name if a collection is deleted, or if the name is yet to be generated. Then use the old
        // object's name, or else `generateName`.
        let names = [
            &request["name"],
            &request["oldObject"]["metadata"]["name"],
            &request["object"]["metadata"]["generateName"],
        ];
        let name = names.into_iter().map(text).find(|name| !name.is_empty()).unwrap_or_default();

        let tests = [
            (&self.resource, format_resource(request)),
            (&self.operation, text(&request["operation"])),
            (&self.name, name),
            (&self.user, text(&request["userInfo"]["username"])),
        ];
        tests.iter().all(|(pattern, value)| pattern.as_ref().is_none_or(|pattern| matches(pattern, value)))
    }
}
