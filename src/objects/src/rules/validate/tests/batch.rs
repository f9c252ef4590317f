//! Tests of the validation of Jobs, their failure and success policies, and CronJobs.

use serde_json::{Value, json};

use super::{errors, kind, with};
use crate::rules::validate::update;

fn job(spec: &Value) -> Value {
    let mut job = json!({"metadata": {"name": "sum", "namespace": "d"}, "spec": {
        "selector": {"matchLabels": {"app": "sum"}},
        "template": {"metadata": {"labels": {"app": "sum"}},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "i"}]}}}});
    for (field, value) in spec.as_object().expect("a map") {
        job["spec"][field] = value.clone();
    }
    job
}

fn check(spec: &Value, expected: &[&str]) {
    assert_eq!(errors(kind("batch", "v1", "Job"), &job(spec)), expected, "{spec}");
}

/// The fields that indexed Jobs need and allow, and the limits of their size.
#[test]
fn indexed_jobs() {
    let indexed = |rest: &Value| {
        let mut spec = json!({"completionMode": "Indexed", "completions": 3});
        for (field, value) in rest.as_object().expect("a map") {
            spec[field] = value.clone();
        }
        spec
    };

    check(&indexed(&json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": 3})), &[]);
    check(
        &json!({"completionMode": "Indexed", "parallelism": 2}),
        &["spec.completions: Required value: when completion mode is Indexed"],
    );
    check(
        &json!({"completionMode": "Other"}),
        &["spec.completionMode: Unsupported value: \"Other\": supported values: \"NonIndexed\", \"Indexed\""],
    );
    check(
        &json!({"backoffLimitPerIndex": 1}),
        &["spec.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode"],
    );
    check(
        &indexed(&json!({"maxFailedIndexes": 4})),
        &[
            "spec.backoffLimitPerIndex: Required value: when maxFailedIndexes is specified",
            "spec.maxFailedIndexes: Invalid value: 4: must be less than or equal to completions",
        ],
    );
    check(
        &indexed(&json!({"parallelism": 100_001})),
        &[
            "spec.parallelism: Invalid value: 100001: must be less than or equal to 100000 when completion mode is Indexed",
        ],
    );
    check(
        &indexed(&json!({"completions": 100_001, "backoffLimitPerIndex": 1, "parallelism": 10_001})),
        &[
            "spec.parallelism: Invalid value: 10001: must be less than or equal to 10000 when completions are above \
             100000 and used with backoff limit per index",
            "spec.maxFailedIndexes: Required value: must be specified when completions is above 100000",
        ],
    );

    let long = with(&job(&indexed(&json!({}))), "/metadata/name", json!("a".repeat(62)));
    let found = errors(kind("batch", "v1", "Job"), &long);
    assert!(found.len() == 1, "{found:?}");
    assert!(found[0].contains("will not able to create pod with invalid DNS label: aaa"), "{found:?}");

    check(
        &json!({"managedBy": "queue"}),
        &["spec.managedBy: Invalid value: \"queue\": must be a domain-prefixed path (such as \"acme.io/foo\")"],
    );
}

#[test]
fn failure_policies() {
    let rules = |rules: Value| json!({"podFailurePolicy": {"rules": rules}});
    let codes = |codes: Value| rules(json!([{"action": "FailJob", "onExitCodes": codes}]));
    let at = "spec.podFailurePolicy.rules[0]";

    check(&codes(json!({"containerName": "main", "operator": "In", "values": [1, 42]})), &[]);
    check(&rules(json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}])), &[]);

    let table = [
        (
            rules(json!([{"action": "Count"}])),
            "Invalid value: specifying one of OnExitCodes and OnPodConditions is required",
        ),
        (
            rules(json!([{"action": "Stop", "onPodConditions": [{"type": "A"}]}])),
            ".action: Unsupported value: \"Stop\": supported values: \"Count\", \"FailIndex\", \"FailJob\", \"Ignore\"",
        ),
        (
            rules(json!([{"action": "FailIndex", "onPodConditions": [{"type": "A"}]}])),
            ".action: Invalid value: \"FailIndex\": requires the backoffLimitPerIndex to be set",
        ),
        (
            codes(json!({"containerName": "x", "operator": "In", "values": [1]})),
            ".onExitCodes.containerName: Invalid value: \"x\": must be one of the container or initContainer names in the \
             pod template",
        ),
        (
            codes(json!({"operator": "In", "values": [0]})),
            ".onExitCodes.values[0]: Invalid value: 0: must not be 0 for the In operator",
        ),
        (codes(json!({"operator": "NotIn", "values": [3, 3]})), ".onExitCodes.values[1]: Duplicate value: 3"),
        (
            codes(json!({"operator": "NotIn", "values": [3, 1]})),
            ".onExitCodes.values: Invalid value: [3,1]: must be ordered",
        ),
        (
            codes(json!({"operator": "NotIn", "values": []})),
            ".onExitCodes.values: Invalid value: []: at least one value is required",
        ),
        (
            codes(json!({"operator": "NotIn", "values": (1..=256).collect::<Vec<i64>>()})),
            ".onExitCodes.values: Too many: 256: must have at most 255 items",
        ),
    ];

    for (spec, expected) in table {
        let separator = if expected.starts_with('.') { "" } else { ": " };
        check(&spec, &[&format!("{at}{separator}{expected}")]);
    }

    let restarts = with(
        &job(&codes(json!({"operator": "In", "values": [1]}))),
        "/spec/template/spec/restartPolicy",
        json!("OnFailure"),
    );
    assert_eq!(
        errors(kind("batch", "v1", "Job"), &restarts),
        [
            "spec.template.spec.restartPolicy: Invalid value: \"OnFailure\": only \"Never\" is supported when podFailurePolicy is specified"
        ]
    );
}

#[test]
fn success_policies() {
    let rule = |rule: Value| json!({"completionMode": "Indexed", "completions": 5, "successPolicy": {"rules": [rule]}});
    let at = "spec.successPolicy.rules[0]";

    check(&rule(json!({"succeededIndexes": "0,2-4", "succeededCount": 4})), &[]);
    check(
        &json!({"successPolicy": {"rules": [{"succeededCount": 1}]}}),
        &[
            "spec.successPolicy: Invalid value: {\"Rules\":[{\"SucceededIndexes\":null,\"SucceededCount\":1}]}: requires indexed completion mode",
        ],
    );

    let parsing = |text: &str, problem: &str| {
        let expected =
            format!("{at}.succeededIndexes: Invalid value: \"{text}\": error parsing succeededIndexes: {problem}");
        check(&rule(json!({"succeededIndexes": text})), &[&expected]);
    };
    parsing("5", "too large index: \"5\"");
    parsing("x", "cannot convert string to integer for index: \"x\"");
    parsing("1,1", "non-increasing order, previous: 1, current: 1");
    parsing("3-2", "non-increasing order, previous: 3, current: 2");

    let counted = |wanted: Value, problem: &str| {
        check(&rule(wanted), &[&format!("{at}.succeededCount: Invalid value: {problem}")]);
    };
    counted(json!({"succeededCount": 6}), "6: must be less than or equal to 5 (the number of specified completions)");
    counted(
        json!({"succeededCount": 3, "succeededIndexes": "1-2"}),
        "3: must be less than or equal to 2 (the number of indexes in the specified succeededIndexes field)",
    );
}

/// While a Job is suspended, a queueing system may change where its Pods run, but not what they run.
#[test]
fn changes_of_jobs() {
    let jobs = kind("batch", "v1", "Job");
    let found = |old: &Value, at: &str, value: Value| -> Vec<String> {
        update(jobs, &with(old, at, value), old).iter().map(|error| error.field.clone()).collect()
    };
    let suspended = job(&json!({"suspend": true, "completionMode": "Indexed", "completions": 2, "parallelism": 2}));
    let running = with(&suspended, "/spec/suspend", json!(false));

    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
        {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]}}});
    for (at, value) in [("nodeSelector", json!({"zone": "a"})), ("affinity", affinity)] {
        let at = format!("/spec/template/spec/{at}");
        assert!(found(&suspended, &at, value.clone()).is_empty(), "{at}");
        assert_eq!(found(&running, &at, value), ["spec.template"], "{at}");
    }

    let image = "/spec/template/spec/containers/0/image";
    assert_eq!(found(&suspended, image, json!("other")), ["spec.template"]);
    assert_eq!(found(&running, "/spec/completions", json!(3)), ["spec.completions"]);
    let scaled = with(&running, "/spec/parallelism", json!(3));
    assert!(update(jobs, &with(&scaled, "/spec/completions", json!(3)), &running).is_empty());
}

#[test]
fn cron_jobs() {
    let template = job(&json!({}))["spec"].clone();
    let template = with(&json!({"spec": template}), "/spec/selector", Value::Null);
    let cron =
        json!({"metadata": {"name": "c", "namespace": "d"}, "spec": {"schedule": "@daily", "jobTemplate": template}});

    let table = [
        ("/spec/timeZone", json!("Europe/Berlin"), ""),
        ("/spec/timeZone", json!(""), "spec.timeZone: Invalid value: \"\": timeZone must be nil or non-empty string"),
        (
            "/spec/timeZone",
            json!("Mars/Base"),
            "spec.timeZone: Invalid value: \"Mars/Base\": unknown time zone Mars/Base",
        ),
        (
            "/spec/timeZone",
            json!("local"),
            "spec.timeZone: Invalid value: \"local\": timeZone must be an explicit time zone as defined in \
             https://www.iana.org/time-zones",
        ),
        (
            "/spec/schedule",
            json!("TZ=UTC 0 0 * * *"),
            "spec.schedule: Invalid value: \"TZ=UTC 0 0 * * *\": cannot use TZ or CRON_TZ in schedule, use timeZone field \
             instead",
        ),
        (
            "/spec/jobTemplate/spec/selector",
            json!({"matchLabels": {"a": "b"}}),
            "spec.jobTemplate.spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\"}}: `selector` will be auto-generated",
        ),
        (
            "/spec/jobTemplate/spec/backoffLimitPerIndex",
            json!(1),
            "spec.jobTemplate.spec.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode",
        ),
    ];

    for (at, value, expected) in table {
        let found = errors(kind("batch", "v1", "CronJob"), &with(&cron, at, value.clone()));
        let expected: Vec<&str> = [expected].into_iter().filter(|text| !text.is_empty()).collect();
        assert_eq!(found, expected, "{at} = {value}");
    }
}
