//! Tests of Pod Security admission: the checks against verdicts recorded from Kubernetes, and the refusals and warnings
//! for each kind of write.
//!
//! The *floor* is the minimum Pod Security level that the operator sets for all namespaces.

use std::cell::RefCell;

use quilt_proto::Key;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::LOCAL_VOLUMES;

use super::*;
use crate::admission::Settings;
use crate::admission::priority::Class;
use crate::admission::review::{Reviews, Unanswered};
use crate::kinds::registry::registry;
use crate::rules::hooks;

fn standard(level: &str, version: &str) -> Standard {
    let labels = labels(&[("enforce", level), ("enforce-version", version)]);
    Policy::read(|label| labels[label].as_str()).enforce
}

fn labels(labels: &[(&str, &str)]) -> Value {
    labels.iter().map(|(name, value)| (format!("{PREFIX}{name}"), *value)).collect()
}

#[test]
fn pods_get_the_verdicts_of_upstream() {
    let lines: Vec<&str> = include_str!("verdicts.txt").lines().filter(|line| !line.starts_with('#')).collect();
    assert!(lines.len() > 100);
    for case in lines.chunks(2) {
        let parts: Vec<&str> = case[0].splitn(3, ' ').collect();
        let mut pod: Value = serde_json::from_str(parts[2]).expect("JSON");
        hooks::complete(registry().kind("", "v1", "Pod").expect("a kind"), &mut pod);

        let expected = Some(case[1].trim()).filter(|verdict| *verdict != "-");
        let expected = expected.map(|verdict| format!("PodSecurity \"{}:{}\": {verdict}", parts[0], parts[1]));
        assert_eq!(describe(standard(parts[0], parts[1]), &with_app_armor_fields(&pod)), expected, "{}", case[0]);
    }
}

/// From Kubernetes 1.35 on, a Pod in a user namespace may run as root, and under `baseline` it may mount `/proc`
/// unmasked.
#[test]
fn later_versions_relax_the_checks_for_user_namespaces() {
    let context = json!({"procMount": "Unmasked", "runAsUser": 0, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}});
    let all = ["procMount", "runAsNonRoot != true", "runAsUser=0"];
    for (level, version, host_users, expected) in [
        ("baseline", "v1.34", false, &all[..1]),
        ("baseline", "v1.35", false, &all[..0]),
        ("baseline", "latest", true, &all[..1]),
        ("restricted", "v1.34", false, &all[..]),
        ("restricted", "v1.35", false, &all[..1]),
        ("restricted", "v1.99", true, &all[..]),
        ("restricted", "latest", true, &all[..]),
    ] {
        let pod = json!({"spec": {"hostUsers": host_users, "containers": [{"name": "a", "securityContext": context}]}});
        let reasons: Vec<&str> = violations(standard(level, version), &pod).iter().map(|found| found.reason).collect();
        assert_eq!(reasons, expected, "{level} {version} {host_users}");
    }
}

/// A `Host` (the admission chain's view of the cluster) with one namespace `n`. It collects the warnings and audit
/// annotations of admission.
#[derive(Default)]
struct Namespace {
    labels: Value,
    floor: Level,
    pods: Vec<Value>,
    is_controller: bool,
    warnings: RefCell<Vec<String>>,
    annotations: RefCell<BTreeMap<&'static str, String>>,
}

#[derive(Debug)]
struct Refusal(String);

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self(format!("{} {}", status.code(), status.message))
    }
}

impl From<Unanswered> for Refusal {
    fn from(error: Unanswered) -> Self {
        Self(error.to_string())
    }
}

impl Host for Namespace {
    type Error = Refusal;

    fn get(&self, _: Resource<'_>, _: &str, _: &str) -> Result<Option<StoredObject>, Refusal> {
        Ok(None)
    }

    fn list(&self, _: Resource<'_>, _: &str) -> Result<Vec<StoredObject>, Refusal> {
        let key =
            |pod| Key::new("c", "", "pods", "n", field::text_or_empty(pod, &["metadata", "name"])).expect("a key");
        Ok(self.pods.iter().map(|pod| StoredObject::new(key(pod), pod.clone())).collect())
    }

    fn pod_security_policy(&self, _: &str) -> Result<Policy, Refusal> {
        Ok(Policy::read(|label| self.labels[label].as_str()))
    }

    fn default_classes(&self) -> Result<Vec<Class>, Refusal> {
        Ok(Vec::new())
    }

    fn warn(&self, _: Topic, warning: String) {
        self.warnings.borrow_mut().push(warning);
    }

    fn annotate(&self, key: &'static str, value: &str) {
        self.annotations.borrow_mut().insert(key.trim_start_matches(PREFIX), value.to_owned());
    }
}

impl Namespace {
    fn labelled(with: &[(&str, &str)]) -> Self {
        Self { labels: labels(with), ..Self::default() }
    }

    /// The warnings of a write, or why it is refused.
    fn write(&self, kind: &str, old: Option<&Value>, object: &Value) -> Result<Vec<String>, String> {
        let request = Request {
            cluster: "c",
            kind: registry().kinds().iter().find(|known| known.kind == kind).expect("a kind"),
            namespace: "n",
            part: Part::Main,
            old,
            author: if self.is_controller { Author::Controller } else { Author::Client { user: "u", groups: &[] } },
            is_dry_run: false,
            now: Timestamp(0),
            settings: Settings {
                pod_checks: true,
                service_account_tokens: true,
                toleration_secs: None,
                pod_security_floor: Some(self.floor),
                rules: crate::rules::validate::Rules::LATEST,
            },
            reviews: &Reviews::default(),
        };
        check(self, &request, object).map(|()| self.warnings.take()).map_err(|Refusal(why)| why)
    }
}

fn pod(name: &str, host_pid: bool) -> Value {
    json!({"metadata": {"name": name}, "spec": {"hostPID": host_pid, "containers": [{"name": "a", "image": "i"}]}})
}

fn namespace(with: &[(&str, &str)]) -> Value {
    json!({"metadata": {"name": "n", "labels": labels(with)}})
}

const HOST_PID: &str = "PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";

#[test]
fn each_mode_has_its_own_effect() {
    let wrong = pod("p", true);
    let would = format!("would violate {HOST_PID}");
    let refusal = format!("403 pods \"p\" is forbidden: violates {HOST_PID}");
    for (mode, expected, is_recorded) in
        [("enforce", Err(refusal), false), ("warn", Ok(vec![would.clone()]), false), ("audit", Ok(vec![]), true)]
    {
        let host = Namespace::labelled(&[(mode, "baseline")]);
        assert_eq!(host.write("Pod", None, &wrong), expected);

        let annotations = host.annotations.take();
        assert_eq!(annotations.get("audit-violations"), is_recorded.then_some(&would));
        let enforced = if mode == "enforce" { "baseline:latest" } else { "privileged:latest" };
        assert_eq!(annotations["enforce-policy"], enforced);

        assert_eq!(host.write("Pod", None, &pod("p", false)), Ok(vec![]));
    }
}

/// Without a label of its own, `warn` follows `enforce`.
#[test]
fn templates_are_warned_about() {
    let host = Namespace::labelled(&[("enforce", "baseline")]);
    let silent = Namespace::labelled(&[("enforce", "baseline"), ("warn", "privileged")]);
    for (_, kind, path) in &pod_spec::PATHS[1..] {
        let mut object = json!({});
        field::set(&mut object, path, pod("", true)["spec"].clone());
        assert_eq!(host.write(kind, None, &object), Ok(vec![format!("would violate {HOST_PID}")]), "{kind}");
        assert_eq!(silent.write(kind, None, &object), Ok(vec![]), "{kind}");
    }

    assert_eq!(host.write("Workload", None, &json!({})), Ok(vec![]));
    let warnings = Namespace::labelled(&[("enforce", "restricted")]).write("Workload", None, &json!({}));
    assert!(warnings.expect("stored")[0].contains("container \"main\" must set"));
}

#[test]
fn an_update_is_checked_if_it_changes_what_runs() {
    let host = Namespace::labelled(&[("enforce", "baseline")]);
    let old = pod("p", true);
    let app_armor = format!("{APP_ARMOR}a");
    for (path, value, is_checked) in [
        (&["metadata", "labels", "a"][..], json!("b"), false),
        (&["metadata", "annotations", "a"][..], json!("b"), false),
        (&["spec", "activeDeadlineSeconds"][..], json!(1), false),
        (&["metadata", "annotations", app_armor.as_str()][..], json!("unconfined"), true),
        (&["spec", "containers"][..], json!([{"name": "a", "image": "j"}]), true),
        (&["spec", "ephemeralContainers"][..], json!([{"name": "e", "image": "i"}]), true),
    ] {
        let mut new = old.clone();
        field::set(&mut new, path, value);
        assert_eq!(host.write("Pod", Some(&old), &new).is_err(), is_checked, "{path:?}");
    }
}

/// An invalid `enforce` label that is already stored means `restricted`. It can stay while other labels are changed or
/// fixed.
#[test]
fn invalid_labels_are_refused_when_they_are_set() {
    let host = Namespace::default();
    for version in ["", "1.2", "v1", "v1.", "v1.01", "v1.+1", "v1.-1", "v2.0", "v1.2.3", "v1.9999999999999999999"] {
        let refusal = host.write("Namespace", None, &namespace(&[("warn-version", version)])).expect_err(version);
        assert!(refusal.starts_with("422"), "{refusal}");
        assert!(refusal.ends_with(r#"must be "latest" or "v1.x""#), "{refusal}");
    }

    let invalid = [("enforce", "nonsense"), ("audit", "")];
    let stored = namespace(&invalid);
    assert!(host.write("Namespace", None, &stored).is_err());
    assert!(host.write("Namespace", Some(&stored), &namespace(&[("enforce", "other")])).is_err());

    for kept in [&invalid[..], &invalid[..1], &invalid[1..]] {
        assert_eq!(host.write("Namespace", Some(&stored), &namespace(kept)), Ok(vec![]));
    }

    let host = Namespace::labelled(&invalid);
    assert!(host.write("Pod", None, &pod("p", false)).expect_err("refused").contains("restricted:latest"));
    assert!(host.annotations.take()["error"].starts_with("Failed to parse policy: [metadata.labels["));
}

#[test]
fn a_stricter_label_names_the_existing_pods() {
    let mut pods = vec![pod("b", true), pod("a", true), pod("fine", false), pod("c", false)];
    pods[3]["spec"]["volumes"] = json!([{"name": "v", "hostPath": {"path": "/"}}]);
    let mut host = Namespace { pods, ..Namespace::default() };
    let [open, baseline, restricted] =
        ["privileged", "baseline", "restricted"].map(|level| namespace(&[("enforce", level)]));

    assert_eq!(
        host.write("Namespace", Some(&open), &baseline).expect("stored"),
        [
            "existing pods in namespace \"n\" violate the new PodSecurity enforce level \"baseline:latest\"",
            "a (and 1 other pod): host namespaces",
            "c: hostPath volumes",
        ]
    );

    for (old, new) in [(&baseline, &baseline), (&restricted, &baseline), (&baseline, &open)] {
        assert_eq!(host.write("Namespace", Some(old), new), Ok(vec![]));
    }

    host.pods = vec![pod("a", true); EXISTING_PODS_MAX + 1];
    let warnings = host.write("Namespace", Some(&open), &baseline).expect("stored");
    assert!(warnings[0].ends_with("the first 3000 of 3001 existing pods"), "{warnings:?}");
    assert_eq!(warnings[2], "a (and 2999 other pods): host namespaces");
}

#[test]
fn no_label_lowers_the_floor() {
    let mut probing = pod("p", false);
    probing["spec"]["securityContext"] = json!({"runAsNonRoot": true});
    probing["spec"]["containers"][0]["livenessProbe"] = json!({"tcpSocket": {"host": "h", "port": 1}});

    for level in ["privileged", "baseline", "restricted"] {
        let host = Namespace {
            floor: Level::Baseline,
            ..Namespace::labelled(&[("enforce", level), ("enforce-version", "v1.0")])
        };
        assert!(host.write("Pod", None, &probing).expect_err(level).ends_with(BY_OPERATOR));

        let deployment = json!({"spec": {"template": probing}});
        assert!(host.write("Deployment", None, &deployment).expect("stored")[0].ends_with(BY_OPERATOR));

        let warnings = host.write("Namespace", None, &namespace(&[("enforce", level)])).expect("stored");
        assert_eq!(warnings.len(), usize::from(level == "privileged"));
    }
}

/// A floor above `privileged` refuses PersistentVolumes that name a path on a node. Volumes that predate the floor can
/// still be updated if their path stays the same, so that their finalizers can be removed.
#[test]
fn a_floor_refuses_volumes_with_paths_of_the_node() {
    let host = Namespace { floor: Level::Baseline, ..Namespace::default() };
    for source in ["hostPath", "local"] {
        let [one, other] = ["/a", "/"].map(|path| json!({"spec": {source: {"path": path}}}));
        assert!(host.write("PersistentVolume", None, &one).is_err());
        assert!(host.write("PersistentVolume", Some(&one), &other).is_err());
        assert!(host.write("PersistentVolume", Some(&one), &one).is_ok());
        assert!(Namespace::default().write("PersistentVolume", None, &one).is_ok());
    }

    assert!(host.write("PersistentVolume", None, &json!({"spec": {"nfs": {"path": "/"}}})).is_ok());
}

#[test]
fn only_the_cleaner_gets_a_local_volume_without_its_claim() {
    for (is_controller, owner, is_admitted) in
        [(true, "PersistentVolume", true), (false, "PersistentVolume", false), (true, "Job", false)]
    {
        let mut pod = pod("p", false);
        pod["metadata"]["ownerReferences"] = json!([{"kind": owner}]);
        pod["spec"]["volumes"] = json!([{"name": "v", "csi": {"driver": LOCAL_VOLUMES}}]);

        let host = Namespace { is_controller, floor: Level::Baseline, ..Namespace::default() };
        assert_eq!(host.write("Pod", None, &pod).is_ok(), is_admitted, "{is_controller} {owner}");
    }
}
