//! Shows that each check of the comparison of quiltd's controllers with those of Kubernetes can fail, and that what is
//! random makes no difference. A *mirror* is the comparison's copy of a scenario's objects, and *facts* are the fields
//! that it compares.

use std::time::Duration;

use serde_json::{Value, json};

use super::facts::Facts;
use super::mirror::Mirror;
use super::play::Played;
use super::recording::{Checkpoint, RecordedRun, Recording};
use super::report::{Judge, Judgement, Report};
use super::scenario::Scenario;
use super::seeded;
use super::selector::Selector;
use super::variant::Run;

const NOTHING: [&str; 0] = [];

/// Builds a ready Pod. A name with two dashes has the hash of a template between them.
fn build_pod(owner_kind: &str, name: &str) -> Value {
    let (owner, _) = name.rsplit_once('-').unwrap();
    json!({
        "metadata": {"name": name, "uid": name, "generateName": format!("{owner}-"),
            "labels": {"pod-template-hash": owner.split('-').nth(1)}, "ownerReferences": [{"kind": owner_kind, "name": owner}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn change(mut object: Value, patch: &Value) -> Value {
    json_patch::merge(&mut object, patch);
    object
}

/// Plays changes of Pods: `+NAME` adds a ready one, `?NAME` an unready one, `-NAME` deletes one gracefully, and `!NAME`
/// removes it.
fn change_pods(mirror: &mut Mirror, owner_kind: &str, changes: &str) {
    for (sign, name) in changes.split(' ').map(|word| word.split_at(1)) {
        let (event, patch) = match sign {
            "+" => ("ADDED", json!({})),
            "?" => ("ADDED", json!({"status": {"conditions": []}})),
            "-" => ("MODIFIED", json!({"metadata": {"deletionTimestamp": "soon", "deletionGracePeriodSeconds": 30}})),
            _ => ("DELETED", json!({})),
        };
        mirror.apply("Pod", event, change(build_pod(owner_kind, name), &patch));
    }
}

/// Returns a mirror at the start of a step, with an owner `web` and its Pods.
fn begin_with(kind: &str, spec: &Value, pods: &str) -> Mirror {
    let mut mirror = Mirror::default();
    mirror.apply(kind, "ADDED", json!({"metadata": {"name": "web", "uid": "web"}, "spec": spec}));
    change_pods(&mut mirror, kind, pods);
    mirror.begin_step();
    mirror
}

fn list_broken(mirror: &Mirror) -> Vec<String> {
    Facts::default().compare(&mirror.collect_facts()).into_iter().filter(|line| line.starts_with("Broken")).collect()
}

/// Reads facts in the form of a recording.
fn parse_facts(lines: &str) -> Facts {
    let mut recording = Recording::default();
    recording.parse(&format!("\n== a/b/allow 0\n-- 1\n{lines}"), |_| true).unwrap();
    recording.0["a/b/allow"].checkpoints[0].facts.clone()
}

fn list_runs(steps: &Value) -> Vec<Run> {
    Run::list("a", "b", Scenario::parse(json!({"steps": steps})).unwrap())
}

#[test]
fn broken_promises_are_found() {
    let rolling = json!({"replicas": 2, "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}}});
    let recreate = json!({"replicas": 1, "strategy": {"type": "Recreate"}});
    let ordered = json!({"replicas": 3, "podManagementPolicy": "OrderedReady"});

    for (kind, spec, before, changes, broken) in [
        ("Deployment", &rolling, "+web-a-1 +web-a-2", "+web-b-1 -web-a-1 +web-b-2 -web-a-2", None),
        ("Deployment", &rolling, "+web-a-1 +web-a-2", "+web-b-1 +web-b-2 -web-a-1 -web-a-2", Some("surge")),
        ("Deployment", &rolling, "+web-a-1 +web-a-2", "?web-b-1 -web-a-1", Some("availability")),
        ("Deployment", &rolling, "+web-a-1 ?web-a-2", "+web-b-1 -web-a-1", None),
        ("Deployment", &recreate, "+web-a-1", "-web-a-1 !web-a-1 +web-b-1", None),
        ("Deployment", &recreate, "+web-a-1", "-web-a-1 +web-b-1 !web-a-1", Some("recreation")),
        ("StatefulSet", &ordered, "+web-0", "+web-1 ?web-2", None),
        ("StatefulSet", &ordered, "+web-0", "?web-1 ?web-2", Some("order")),
        ("Job", &json!({"parallelism": 1}), "+web-1", "+web-2 !web-2", Some("surge")),
    ] {
        let mut mirror = begin_with(kind, spec, before);
        change_pods(&mut mirror, kind, changes);

        let expected = broken.map(|promise| format!("Broken {promise} of {kind} web: - => present"));
        assert_eq!(list_broken(&mirror), Vec::from_iter(expected), "{changes}");
    }
}

#[test]
fn a_hold_is_checked_at_every_change() {
    let mut mirror = begin_with("ReplicaSet", &json!({"replicas": 1}), "+web-1");
    mirror.holds = serde_json::from_value(json!([{"select": "Pod ready live", "atLeast": 1}])).unwrap();

    change_pods(&mut mirror, "ReplicaSet", "-web-1 +web-2");

    assert_eq!(list_broken(&mirror), ["Broken hold of Pod ready live: - => present"]);
}

#[test]
fn grace_periods_and_the_order_of_deletions_are_compared() {
    let play = |changes| {
        let mut mirror = begin_with("StatefulSet", &json!({}), "+web-0 +web-1");
        mirror.way.is_ordered = true;
        change_pods(&mut mirror, "StatefulSet", changes);
        mirror.collect_facts()
    };
    let upstream = play("-web-1 !web-1 -web-0 !web-0");

    assert_eq!(upstream.compare(&play("-web-1 !web-1 !web-0")), ["Deleted Pod web-0 grace: 30 => 0"]);
    assert_eq!(upstream.compare(&play("-web-0 !web-0 -web-1 !web-1")), ["Order pods: -web-1 -web-0 => -web-0 -web-1"]);
}

#[test]
fn only_what_is_random_is_normalised() {
    let play = |hash: &str, suffix: &str, spec: Value| {
        let mut mirror = Mirror::default();
        let pod = build_pod("ReplicaSet", &format!("web-{hash}-{suffix}"));
        mirror.apply("Pod", "ADDED", change(pod, &json!({"spec": spec})));

        // The mirror normalises the Pod before the watch has delivered the Pod's ReplicaSet.
        mirror.collect_facts();
        mirror.apply("ReplicaSet", "ADDED", json!({"metadata": {"name": format!("web-{hash}")}}));
        mirror.collect_facts()
    };
    let upstream = play("5d8f7c", "x2b4z", json!({"nodeName": "a", "priority": 0, "since": "2026-01-01T00:00:00Z"}));

    let alike = play("79bc6d", "qq7wt", json!({"nodeName": "b", "priority": 0, "since": "2027-02-02T10:00:00Z"}));
    assert_eq!(upstream.compare(&alike), NOTHING);

    let expected =
        ["nodeName: NODE => -", "priority: - => 1", "since: TIME => -"].map(|end| format!("Pod web-r1-? spec.{end}"));
    assert_eq!(upstream.compare(&play("79bc6d", "qq7wt", json!({"priority": 1}))), expected);
}

#[test]
fn events_writes_and_accounts_are_compared() {
    for (theirs, ours, finding) in [
        ("Event Job a Normal Completed", "", Some("Event Job a Normal Completed: present => -")),
        ("Step | codes=201 429", "Step | codes=201 201", Some("Step codes: 201 429 => 201 201")),
        ("Step | writes=20", "Step | writes=3", None),
        ("Step | writes=20", "Step | writes=40", None),
        ("Step | writes=20", "Step | writes=41", Some("Step writes: 20 => 41")),
        ("Writer CREATE pods a", "Writer CREATE pods b", Some("Writer CREATE pods b: - => present")),
        ("Writer DELETE pods a", "", Some("Writer DELETE pods a: present => -")),
        ("Writer UPDATE pods a", "", None),
        ("Broken surge of Job a", "", None),
    ] {
        assert_eq!(parse_facts(theirs).compare(&parse_facts(ours)), Vec::from_iter(finding));
    }
}

#[test]
fn a_selection_prefers_pods_that_are_not_terminating() {
    let mirror = begin_with("StatefulSet", &json!({}), "+web-2 ?web-1 +web-0 -web-0");

    for (selection, name) in [
        ("Pod first", "web-1"),
        ("Pod web-* last", "web-2"),
        ("Pod terminating first", "web-0"),
        ("Pod unready", "web-1"),
    ] {
        let found = mirror.select(&Selector::parse(selection).unwrap());
        assert_eq!(Vec::from_iter(found.iter().map(|pod| &pod["metadata"]["name"])), [name], "{selection}");
    }
}

#[test]
fn a_deliberate_difference_excuses_only_its_findings_and_hides_no_missing_pod() {
    let exceptions =
        serde_json::from_value(json!([{"difference": "d", "cases": ["a/*"], "findings": ["Pod x: *"]}])).unwrap();
    let judge = Judge { recording: &Recording::default(), exceptions: &exceptions, timeout: Duration::ZERO };
    let run = &list_runs(&json!([{}]))[0];

    let judgement = judge.judge(run, &parse_facts("Pod x\nJob y"), &Facts::default());

    assert_eq!(judgement.unwanted, ["Job y: present => -"]);
    assert!(judgement.differs_in_existence);
}

#[test]
fn a_report_fails_for_an_error_and_for_a_difference_that_has_passed() {
    let run = &list_runs(&json!([{}]))[0];
    let passed =
        Played { unwanted: vec![("1".to_owned(), "x".to_owned())], end: Judgement::default(), ..Played::default() };

    for (result, fails) in [(Ok(Played::default()), false), (Ok(passed), true), (Err(anyhow::anyhow!("x")), true)] {
        let mut report = Report::default();
        report.add(run, &result);
        assert_eq!(report.has_unwanted_differences(), fails);
    }
}

#[test]
fn a_recording_is_read_as_it_was_written() {
    let record = |steps: [&str; 2]| {
        let checkpoints = ["1", "2"]
            .into_iter()
            .zip(steps)
            .map(|(label, lines)| Checkpoint { label: label.to_owned(), facts: parse_facts(lines) });
        RecordedRun { digest: "0".to_owned(), checkpoints: checkpoints.collect() }
    };
    let first = "Pod a, Pod a#2 | phase=Running | empty= | selector=a=b\nEvent x";
    let mut written = Recording::default();
    written.0.insert("a/b/allow".to_owned(), record([first, "Pod a | phase=Failed"]));
    written.0.insert("a/b/mutate".to_owned(), record([first, ""]));

    let mut read = Recording::default();
    read.parse(&written.format("a"), |_| true).unwrap();

    assert_eq!(read, written);
}

#[test]
fn a_changed_scenario_is_not_recorded() {
    let run = &list_runs(&json!([{"wait": 1}]))[0];
    let recorded = RecordedRun { digest: run.scenario.digest.clone(), checkpoints: Vec::new() };
    let recording = Recording([("a/b/allow".to_owned(), recorded)].into());

    assert!(recording.find(run).is_some());
    assert!(recording.find(&list_runs(&json!([{"wait": 2}]))[0]).is_none());
}

#[test]
fn each_scenario_runs_under_every_variant() {
    let runs = list_runs(&json!([{"create": {}}, {"delete": "Pod", "rest": false}, {"delete": "Job"}, {"wait": 1}]));

    let variants: Vec<String> = runs.iter().map(|run| run.variant.to_string()).collect();
    assert_eq!(variants, ["plain", "allow", "mutate", "refuse@3", "down@3", "quota@1"]);
    assert_eq!(runs[3].find_hindered_steps(), Some(1..=2));
}

#[test]
fn mistakes_in_a_scenario_are_refused() {
    for step in [
        json!({"delet": "Pod"}),
        json!({"delete": "Pod", "evict": "Pod"}),
        json!({"delete": "Pod a b"}),
        json!({"rest": false}),
    ] {
        assert!(Scenario::parse(json!({"steps": [step]})).is_err(), "{step}");
    }
}

#[test]
fn seeded_scenarios_are_valid_and_have_every_action() {
    let sources: Vec<Value> = (0..100).map(|number| seeded::generate(7, number)).collect();

    let all = json!(sources).to_string();
    for key in ["image", "replicas", "paused", "delete", "evict", "fail", "lose", "volumeClaimTemplates"] {
        assert!(all.contains(&format!("\"{key}\":")), "{key}");
    }
    for source in sources {
        Scenario::parse(source).unwrap();
    }
}
