//! Tests of dynamic admission: what rules, selectors and conditions match, how answers of webhooks are read, and what
//! policies decide.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_values::status::Status;
use serde_json::json;

use super::*;
use crate::admission::review::{Operation, Question};
use crate::kinds::registry::registry;
use crate::kinds::{Kind, split_api_version};
use crate::rules::cel::policy::{AccessCheck, Decision};

fn kind(api_version: &str, plural: &str) -> &'static Arc<Kind> {
    let (group, version) = split_api_version(api_version);
    registry().resource(group, version, plural).expect("in the table")
}

/// A request such as `UPDATE apps/v1 deployments/status` for an object `a` with a label, in a namespace with a label.
fn question(line: &str) -> Question {
    let [operation, api_version, resource] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
    let operations = [Operation::Create, Operation::Update, Operation::Delete, Operation::Connect];
    let operation = operations.into_iter().find(|one| one.word() == operation).expect("an operation");
    let (plural, subresource) = resource.split_once('/').unwrap_or((resource, ""));

    let kind = Arc::clone(kind(api_version, plural));
    let metadata = json!({"name": "a", "uid": "u", "labels": {"app": "web"}});
    let object = json!({"apiVersion": api_version, "kind": kind.kind, "metadata": metadata});
    Question {
        phase: Phase::Check,
        operation,
        subresource: subresource.to_owned(),
        namespace: if kind.is_namespaced() { "shop" } else { "" }.to_owned(),
        name: "a".to_owned(),
        is_dry_run: false,
        old: if matches!(operation, Operation::Update | Operation::Delete) { object.clone() } else { Value::Null },
        object: if operation == Operation::Delete { Value::Null } else { object },
        options: Value::Null,
        namespace_object: json!({"metadata": {"name": "shop", "labels": {"env": "prod"}}}),
        kind,
    }
}

fn request_of(question: Question) -> AdmissionRequest {
    let author = Author { user: json!({"username": "jane", "groups": ["dev"]}), options: Value::Null };
    AdmissionRequest::new(question, Arc::new(author)).expect("a request")
}

fn request(line: &str) -> AdmissionRequest {
    request_of(question(line))
}

/// An authorizer that allows only the verb `list`.
fn authorize(check: &AccessCheck) -> Decision {
    Decision { is_allowed: check.verb == "list", reason: String::new(), error: None }
}

fn rule(resources: &[&str]) -> Value {
    json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources})
}

fn with(mut object: Value, more: &Value) -> Value {
    for (field, value) in more.as_object().expect("an object") {
        object[field] = value.clone();
    }
    object
}

#[test]
fn rules_and_selectors_match() {
    let rules = |more: Value| json!({"rules": [with(rule(&["*"]), &more)]});
    let all = |more: Value| with(rules(json!({})), &more);
    let prod = json!({"matchLabels": {"env": "prod"}});
    let web = json!({"matchLabels": {"app": "web"}});

    for (spec, line, matches) in [
        (json!({}), "CREATE v1 pods", false),
        (all(json!({})), "CREATE v1 pods", true),
        (all(json!({})), "UPDATE v1 pods/status", false),
        (rules(json!({"resources": ["*/*"]})), "UPDATE v1 pods", true),
        (rules(json!({"resources": ["pods/*"]})), "CONNECT v1 pods/exec", true),
        (rules(json!({"resources": ["*/status"]})), "UPDATE v1 pods", false),
        (rules(json!({"operations": ["CREATE", "UPDATE"]})), "DELETE v1 pods", false),
        (rules(json!({"apiGroups": ["apps"]})), "CREATE v1 pods", false),
        (rules(json!({"apiVersions": ["v2"]})), "CREATE v1 pods", false),
        (rules(json!({"scope": "Cluster"})), "CREATE v1 pods", false),
        (rules(json!({"scope": "Namespaced"})), "CREATE v1 namespaces", false),
        (rules(json!({"resourceNames": ["b"]})), "CREATE v1 pods", false),
        (all(json!({"excludeResourceRules": [rule(&["pods"])]})), "CREATE v1 pods", false),
        (all(json!({"namespaceSelector": prod})), "CREATE v1 pods", true),
        (all(json!({"namespaceSelector": web})), "CREATE v1 pods", false),
        (all(json!({"namespaceSelector": web})), "CREATE v1 nodes", true),
        (all(json!({"namespaceSelector": web})), "DELETE v1 namespaces", true),
        (all(json!({"namespaceSelector": prod})), "CREATE v1 namespaces", false),
        (all(json!({"objectSelector": web})), "DELETE v1 pods", true),
        (all(json!({"objectSelector": prod})), "UPDATE v1 pods", false),
    ] {
        let criteria = Criteria::read(&spec, "rules");
        let request = request(line);
        let is_matched = criteria.selects(&request) && criteria.version(&request, &[]).is_some();
        assert_eq!(is_matched && criteria.may_match(request.action()), matches, "{line} {spec}");
    }
}

#[test]
fn an_equivalent_version_matches_unless_the_policy_is_exact() {
    let request = request("CREATE events.k8s.io/v1 events");
    for (policy, group) in [("Equivalent", Some("")), ("Exact", None)] {
        let spec = json!({"matchPolicy": policy, "rules": [with(rule(&["events"]), &json!({"apiGroups": [""]}))]});
        let criteria = Criteria::read(&spec, "rules");
        assert!(criteria.may_match(request.action()));
        assert_eq!(criteria.version(&request, &[&**kind("v1", "events")]).map(|kind| &*kind.group), group);
    }
}

fn webhook(phase: Phase, more: &Value) -> Webhook {
    let spec = json!({"name": "w.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    Webhook::read(phase, "c", &with(spec, more))
}

#[test]
fn webhooks_are_ordered_and_never_see_configurations() {
    let mut configuration = Configuration::default();
    for name in ["b", "a", "c"] {
        let object = json!({"webhooks": [{"name": name, "rules": [rule(&["*"])]}]});
        configuration.put("mutatingwebhookconfigurations", name, Some(&object));
    }
    configuration.put("mutatingwebhookconfigurations", "c", None);

    let names = |phase, line| {
        let request = request(line);
        configuration.webhooks(phase, request.action()).map(|(_, webhook)| webhook.name.clone()).collect::<String>()
    };
    assert_eq!(names(Phase::Mutate, "CREATE v1 pods"), "ab");
    assert_eq!(names(Phase::Check, "CREATE v1 pods"), "");
    assert_eq!(names(Phase::Mutate, "DELETE admissionregistration.k8s.io/v1 mutatingwebhookconfigurations"), "");
}

#[test]
fn a_false_condition_outweighs_an_error() {
    let failing = "object.missing == 1";
    let refusal = "pods \"a\" is forbidden: expression 'object.missing == 1' resulted in error: no such key: missing";
    for (expressions, policy, outcome) in [
        (&["request.userInfo.username == 'jane'"][..], "Fail", Ok(true)),
        (&["authorizer.group('').resource('pods').check('get').allowed()"], "Fail", Ok(false)),
        (&[failing, "false"], "Fail", Ok(false)),
        (&[failing, "true"], "Ignore", Ok(false)),
        (&[failing, "true"], "Fail", Err(refusal.to_owned())),
    ] {
        let conditions: Vec<_> = expressions.iter().map(|text| json!({"expression": text})).collect();
        let webhook = webhook(Phase::Check, &json!({"matchConditions": conditions, "failurePolicy": policy}));
        let is_called = webhook.is_called(&request("CREATE v1 pods"), &authorize);
        assert_eq!(is_called.map_err(|status| status.message), outcome, "{expressions:?}");
    }
}

/// Only a generated name is hidden, and only in the mutating phase.
#[test]
fn mutations_see_no_generated_name() {
    for (phase, name, seen) in [
        (Phase::Mutate, "a-x2z4b", None),
        (Phase::Mutate, "a-0", Some("a-0")),
        (Phase::Check, "a-x2z4b", Some("a-x2z4b")),
    ] {
        let mut question = Question { phase, name: name.to_owned(), ..question("CREATE v1 pods") };
        question.object["metadata"] = json!({"name": name, "generateName": "a-", "uid": "u"});
        let request = request_of(question);
        assert_eq!(field::text(&request.object, &["metadata", "name"]), seen);
        assert_eq!(field::text(&request.describe(), &["name"]), seen);
        assert_eq!(request.object["metadata"]["uid"].is_null(), phase == Phase::Mutate);
    }
}

/// Formats the code, reason and message of a status.
fn summary(status: &Status) -> String {
    format!("{} {} {}", status.code(), field::text_or_empty(&status.to_value(), &["reason"]), status.message)
}

#[test]
fn answers_are_checked() {
    let patch = |text: &str| json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(text)});
    let label = patch(r#"[{"op": "add", "path": "/metadata/labels/seen", "value": "yes"}]"#);
    let denied = "admission webhook \"w.example.com\" denied the request";
    let invalid = "500 InternalError Internal error occurred: failed calling webhook \"w.example.com\": \
        received invalid webhook response:";

    for (phase, line, response, expected) in [
        (Phase::Mutate, "CREATE", label.clone(), "yes".to_owned()),
        (Phase::Mutate, "CREATE", patch("[]"), "unchanged".to_owned()),
        (Phase::Check, "CREATE", json!({}), format!("400  {denied} without explanation")),
        (Phase::Check, "CREATE", json!({"status": {"code": 200, "reason": "why"}}), format!("400 why {denied}: why")),
        (Phase::Check, "CREATE", json!({"status": {"code": 418, "message": "no"}}), format!("418  {denied}: no")),
        (Phase::Check, "CREATE", json!({"uid": "x"}), format!("{invalid} expected response.uid=\"1\", got \"x\"")),
        (Phase::Check, "CREATE", label.clone(), format!("{invalid} validating webhook may not return response.patch")),
        (
            Phase::Mutate,
            "DELETE",
            label,
            "500 InternalError Internal error occurred: admission webhook \"w.example.com\" attempted to modify the \
             object, which is not supported for this operation"
                .to_owned(),
        ),
    ] {
        let webhook = webhook(phase, &json!({}));
        let mut remarks = Remarks::default();
        let response = with(json!({"uid": "1"}), &response);
        let body = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        let request = request(&format!("{line} v1 configmaps"));

        let outcome = webhook.read_answer(&request, "1", body.to_string().as_bytes(), &mut remarks);
        let outcome = match webhook.conclude(outcome, (0, 0), &mut remarks) {
            Ok(Some(object)) => field::text_or_empty(&object, &["metadata", "labels", "seen"]).to_owned(),
            Ok(None) => "unchanged".to_owned(),
            Err(status) => {
                // Every failure names its webhook, and no denial does.
                let failed = (status.code() == 500).then_some("w.example.com");
                assert_eq!(status.failed_webhook.as_deref(), failed, "{expected}");
                summary(&status)
            }
        };
        assert_eq!(outcome, expected);
    }
}

#[test]
fn a_dry_run_needs_a_webhook_without_side_effects() {
    let request = request_of(Question { is_dry_run: true, ..question("CREATE v1 pods") });
    let body = webhook(Phase::Check, &json!({})).review(&request, "1").expect("a body");
    let sent: Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!(sent["request"]["dryRun"], true);
    assert_eq!(sent["request"]["options"]["dryRun"], json!(["All"]));

    let refused = webhook(Phase::Check, &json!({"sideEffects": "Some"})).review(&request, "1");
    assert!(matches!(refused, Err(Failure::Refusal(status)) if status.message.ends_with("does not support dry run")));
}

fn bound(phase: Phase, spec: &Value, actions: &[&str]) -> (Policy, Binding) {
    let spec = with(json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}), spec);
    let binding = json!({"metadata": {"name": "b"}, "spec": {"validationActions": actions}});
    (Policy::read(phase, &json!({"metadata": {"name": "p"}, "spec": spec})), Binding::read(&binding))
}

#[test]
fn policies_validate() {
    let one = |validation: Value| json!({"validations": [validation]});
    let denied = "pods \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request:";
    let invalid = |why: &str| Some(format!("422 Invalid {denied} {why}"));
    let failing = one(json!({"expression": "object.missing == 1"}));
    let uses_everything = "variables.app == params.data.app && namespaceObject.metadata.labels.env == 'prod' && \
        oldObject == null && request.operation == 'CREATE' && authorizer.requestResource.check('list').allowed()";
    let variables = json!({"variables": [{"name": "app", "expression": "object.metadata.labels.app"}]});

    for (spec, expected) in [
        (with(one(json!({"expression": uses_everything})), &variables), None),
        (one(json!({"expression": " 1 > 2 "})), invalid("failed expression: 1 > 2")),
        (
            one(json!({"expression": "false", "message": "no", "reason": "Forbidden"})),
            Some(format!("403 Forbidden {denied} no")),
        ),
        (one(json!({"expression": "false", "messageExpression": "'not ' + object.metadata.name"})), invalid("not a")),
        (one(json!({"expression": "false", "message": "no", "messageExpression": "'a' + object.x"})), invalid("no")),
        (failing.clone(), invalid("expression 'object.missing == 1' resulted in error: no such key: missing")),
        (with(failing.clone(), &json!({"failurePolicy": "Ignore"})), None),
        (with(failing, &json!({"matchConditions": [{"expression": "request.name == 'b'"}]})), None),
    ] {
        let (policy, binding) = bound(Phase::Check, &spec, &["Deny"]);
        let params = json!({"data": {"app": "web"}});
        let verdict =
            policy.validate(&binding, &request("CREATE v1 pods"), &params, &authorize, &mut Remarks::default());
        assert_eq!(verdict.err().as_ref().map(summary), expected, "{spec}");
    }
}

#[test]
fn policies_warn_and_annotate() {
    let spec = json!({"validations": [{"expression": "true"}, {"expression": "false", "message": "no"}],
        "auditAnnotations": [{"key": "who", "valueExpression": "request.userInfo.username"}]});
    let (policy, binding) = bound(Phase::Check, &spec, &["Warn", "Audit"]);

    let mut remarks = Remarks::default();
    policy.validate(&binding, &request("CREATE v1 pods"), &Value::Null, &authorize, &mut remarks).expect("allowed");

    assert_eq!(remarks.warnings, ["Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': no"]);
    let [(_, failures), own] = &remarks.annotations[..] else { panic!("{remarks:?}") };
    assert!(failures.contains(r#""expressionIndex":1"#), "{failures}");
    assert_eq!(*own, ("p/who".to_owned(), "jane".to_owned()));
}

#[test]
fn each_mutation_sees_the_one_before() {
    let patch = "[JSONPatch{op: 'add', path: '/metadata/labels/copy', value: object.metadata.labels.team}]";
    let spec = json!({"mutations": [
        {"patchType": "ApplyConfiguration",
            "applyConfiguration": {"expression": "Object{metadata: Object.metadata{labels: {'team': params.data.team}}}"}},
        {"patchType": "JSONPatch", "jsonPatch": {"expression": patch}},
    ]});
    let (policy, binding) = bound(Phase::Mutate, &spec, &[]);
    let mut request = request("UPDATE v1 configmaps");

    let refused = policy.mutate(&binding, &mut request, &Value::Null, &authorize).expect_err("no parameters");
    assert!(refused.message.starts_with("policy 'p' with binding 'b' denied request: "), "{refused}");

    policy.mutate(&binding, &mut request, &json!({"data": {"team": "x"}}), &authorize).expect("mutated");
    assert_eq!(request.object["metadata"]["labels"], json!({"app": "web", "team": "x", "copy": "x"}));
}

#[test]
fn a_policy_with_many_bindings_says_little() {
    let spec = json!({"validations": [{"expression": "false", "message": "x".repeat(100_000)}],
        "auditAnnotations": [{"key": "k", "valueExpression": "'v'"}]});
    let policy = Policy::read(Phase::Check, &json!({"spec": spec}));
    let binding = Binding::read(&json!({"spec": {"validationActions": ["Warn"]}}));
    let request = request("CREATE v1 pods");

    let mut remarks = Remarks::default();
    for _ in 0..300 {
        policy.validate(&binding, &request, &Value::Null, &authorize, &mut remarks).expect("it only warns");
    }

    assert_eq!(remarks.warnings.len(), Remarks::COUNT_MAX);
    assert_eq!(remarks.annotations.len(), Remarks::COUNT_MAX);
    assert!(remarks.warnings[0].len() < 10_000);
}
