//! Tests of Kubernetes' default admission plugins: what objects get from the storage, ingress and runtime classes of
//! their cluster, and what those classes refuse.
//!
//! `Rules` numbers the successive sets of defaults and validation rules. The plugins apply from `Rules::LEVEL_2` on.

use super::*;

/// Admits an object of `group/Kind` in a cluster with some classes and a quota. Returns the object, or why it is
/// refused.
fn admit_beside_classes(kind: &str, old: Option<&Value>, mut object: Value, rules: Rules) -> Result<Value, String> {
    let default = |name: &str, group: &str, created: &str| {
        let annotations = json!({(format!("{group}.kubernetes.io/is-default-class")): "true"});
        json!({"metadata": {"name": name, "annotations": annotations, "creationTimestamp": created}})
    };
    let scheduling = json!({"nodeSelector": {"vm": "yes"}, "tolerations": [{"key": "vm", "operator": "Exists"}]});
    let runtime = json!({"metadata": {"name": "vm"}, "overhead": {"podFixed": {"cpu": "1"}}, "scheduling": scheduling});
    let hard = json!({"new.storageclass.storage.k8s.io/requests.storage": "5Gi"});
    let used = json!({"new.storageclass.storage.k8s.io/requests.storage": "0"});
    let mut objects = Objects(vec![
        ("storageclasses", default("new", "storageclass", "2026-02-01T00:00:00Z")),
        ("storageclasses", default("old", "storageclass", "2026-01-01T00:00:00Z")),
        ("storageclasses", json!({"metadata": {"name": "growing"}, "allowVolumeExpansion": true})),
        ("ingressclasses", default("web", "ingressclass", "2026-01-01T00:00:00Z")),
        ("runtimeclasses", runtime),
        ("resourcequotas", json!({"spec": {"hard": hard}, "status": {"hard": hard, "used": used}})),
    ]);

    let (group, name) = kind.split_once('/').expect("a group");
    let reviews = Reviews::default();
    let mut request =
        Request { kind: registry().kind(group, "v1", name).expect("a kind"), ..request(CLIENT, old, &reviews) };
    request.settings.rules = rules;
    field::set(&mut object, &["metadata", "name"], "a");
    field::set_or_remove(&mut object, &["metadata", "namespace"], request.kind.is_namespaced().then(|| "n".into()));

    match admit(&mut objects, &request, &mut object) {
        Ok(_) => Ok(object),
        Err(stop) => Err(format!("{stop:?}")),
    }
}

fn claim(class: Option<&str>, size: &str) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
    field::set_or_remove(&mut spec, &["storageClassName"], class.map(Value::from));
    json!({"metadata": {"name": "a", "namespace": "n"}, "spec": spec, "status": {"phase": "Bound"}})
}

fn pod_with(fields: &Value) -> Value {
    let mut pod = pod();
    for (field, value) in fields.as_object().expect("fields") {
        field::set(&mut pod, &["spec", field], value.clone());
    }
    pod
}

#[test]
fn new_objects_are_completed_at_level_2() {
    let ingress = json!({"spec": {"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}}});
    let in_vm = || pod_with(&json!({"runtimeClassName": "vm"}));
    for (kind, object, pointer, expected) in [
        ("/PersistentVolumeClaim", claim(None, "1Gi"), "/spec/storageClassName", "new"),
        ("/PersistentVolumeClaim", claim(Some(""), "1Gi"), "/metadata/finalizers/0", "kubernetes.io/pvc-protection"),
        ("networking.k8s.io/Ingress", ingress, "/spec/ingressClassName", "web"),
        ("/Node", json!({}), "/spec/taints/0/key", "node.kubernetes.io/not-ready"),
        ("/Pod", in_vm(), "/spec/overhead/cpu", "1"),
        ("/Pod", in_vm(), "/spec/nodeSelector/vm", "yes"),
        ("/Pod", in_vm(), "/spec/tolerations/2/key", "vm"),
    ] {
        for (rules, expected) in [(Rules::LEVEL_1, None), (Rules::LATEST, Some(expected))] {
            let admitted = admit_beside_classes(kind, None, object.clone(), rules).expect("admitted");
            assert_eq!(admitted.pointer(pointer).and_then(Value::as_str), expected, "{pointer} {rules:?}");
        }
    }
}

#[test]
fn refusals_at_level_2() {
    const CLAIM: &str = "/PersistentVolumeClaim";
    let conflict = json!({"runtimeClassName": "vm", "nodeSelector": {"vm": "no"}});
    for (kind, old, object, expected) in [
        (CLAIM, None, claim(None, "6Gi"), "exceeded quota"),
        (CLAIM, Some(claim(Some("old"), "1Gi")), claim(Some("old"), "2Gi"), "must support resize"),
        ("/Pod", None, pod_with(&json!({"runtimeClassName": "none"})), "pod rejected: RuntimeClass"),
        ("/Pod", None, pod_with(&json!({"overhead": {"cpu": "1"}})), "Pod Overhead set without"),
        ("/Pod", None, pod_with(&conflict), "conflict: runtimeClass.scheduling.nodeSelector[vm] = yes"),
    ] {
        let decide = |rules| admit_beside_classes(kind, old.as_ref(), object.clone(), rules);
        decide(Rules::LEVEL_1).expect(expected);
        let refusal = decide(Rules::LATEST).expect_err(expected);
        assert!(refusal.contains("403"), "{refusal}");
        assert!(refusal.contains(expected), "{refusal}");
    }

    let growing = |size| claim(Some("growing"), size);
    admit_beside_classes(CLAIM, Some(&growing("1Gi")), growing("2Gi"), Rules::LATEST).expect("its class allows it");
}
