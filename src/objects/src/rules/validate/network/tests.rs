//! Tests of the validation of Services, Endpoints and NetworkPolicies.
//!
//! Single fields are covered by `cargo xtask compare --recorded`, which compares quiltd's answers with recorded answers
//! of kube-apiserver.

use quilt_values::field;
use serde_json::{Value, json};

use crate::kinds::Kind;
use crate::kinds::registry::registry;
use crate::rules::hooks::{self, UpdatedPart};
use crate::rules::validate::{Rules, check, set_defaults};

/// Returns the object as it would be stored, and the fields of its errors.
fn write(kind: &Kind, spec: &Value, old: Option<&Value>, rules: Rules) -> (Value, Vec<String>) {
    let mut object = json!({"metadata": {"name": "a", "namespace": "d"}, "spec": spec});
    hooks::complete(kind, &mut object);
    set_defaults(kind, &mut object, Rules::LATEST);
    match old {
        Some(old) => hooks::prepare_for_update(kind, &mut object, old, UpdatedPart::Main),
        None => hooks::prepare_for_create(kind, &mut object),
    }
    (hooks::for_kind(kind).finish)(&mut object, old);

    let fields = check(kind, &object, old, rules).errors.into_iter().map(|error| error.field).collect();
    (object, fields)
}

fn services() -> &'static Kind {
    registry().kind("", "v1", "Service").expect("a kind")
}

#[test]
fn new_rules_of_services_wait_for_their_level() {
    for (mut spec, field) in [
        (json!({"externalIPs": ["127.0.0.1"]}), "spec.externalIPs[0]"),
        (json!({"clusterIPs": ["10.96.0.9"]}), "spec.clusterIPs"),
        (json!({"ipFamilies": ["IPv6"]}), "spec.ipFamilies[0]"),
        (json!({"ipFamilyPolicy": "RequireDualStack"}), "spec.ipFamilyPolicy"),
        (json!({"externalTrafficPolicy": "Local"}), "spec.externalTrafficPolicy"),
        (json!({"healthCheckNodePort": 30000}), "spec.healthCheckNodePort"),
        (json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ["x"]}), "spec.LoadBalancerSourceRanges[0]"),
    ] {
        spec["ports"] = json!([{"port": 80}]);
        let (old, errors) = write(services(), &spec, None, Rules::LEVEL_1);
        assert_eq!(errors, [""; 0], "{spec}");
        assert_eq!(write(services(), &spec, None, Rules::LATEST).1, [field]);

        spec["selector"] = json!({"a": "b"});
        assert_eq!(write(services(), &spec, Some(&old), Rules::LATEST).1, [""; 0], "it stays changeable: {spec}");
    }
}

#[test]
fn a_new_type_drops_what_it_does_not_need() {
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80, "nodePort": 30080}],
        "externalTrafficPolicy": "Local", "healthCheckNodePort": 30081, "loadBalancerClass": "a",
        "ipFamilyPolicy": "PreferDualStack"});
    let (old, errors) = write(services(), &spec, None, Rules::LATEST);
    assert_eq!(errors.len(), 0);
    assert_eq!(old["status"], json!({"loadBalancer": {}}));

    let internal = "clusterIP clusterIPs internalTrafficPolicy ipFamilies ipFamilyPolicy ports sessionAffinity type";
    for (changes, expected) in [
        (json!({"type": "ClusterIP"}), Ok(internal)),
        (json!({"type": "ExternalName", "externalName": "a.b"}), Ok("externalName ports sessionAffinity type")),
        (json!({"type": "ClusterIP", "healthCheckNodePort": 30082}), Err("spec.healthCheckNodePort")),
        (json!({"healthCheckNodePort": 30082}), Err("spec.healthCheckNodePort")),
        (json!({"loadBalancerClass": "b"}), Err("spec.loadBalancerClass")),
        (json!({"clusterIP": "10.96.0.8"}), Err("spec.clusterIPs[0]")),
    ] {
        let mut spec = old["spec"].clone();
        for (field, value) in field::map(&changes, &[]).expect("a map") {
            spec[field] = value.clone();
        }

        let (new, errors) = write(services(), &spec, Some(&old), Rules::LATEST);
        let mut fields: Vec<&str> = field::map(&new, &["spec"]).expect("a map").keys().map(String::as_str).collect();
        fields.sort_unstable();
        match expected {
            Ok(kept) => {
                assert_eq!(fields.join(" "), kept, "{changes}");
                assert_eq!(errors.len(), 0, "{changes}");
            }
            Err(field) => assert_eq!(errors, [field], "{changes}"),
        }
    }

    let omitting = json!({"type": "LoadBalancer", "ports": [{"port": 80}], "externalTrafficPolicy": "Local",
        "loadBalancerClass": "a"});
    assert_eq!(write(services(), &omitting, Some(&old), Rules::LATEST).0["spec"], old["spec"]);
}

#[test]
fn only_the_api_has_loopback_endpoints() {
    let endpoints = registry().kind("", "v1", "Endpoints").expect("a kind");
    for (name, errors) in [("kubernetes", 0), ("other", 1)] {
        let object = json!({"metadata": {"name": name, "namespace": "default"},
            "subsets": [{"addresses": [{"ip": "127.0.0.1"}]}]});
        assert_eq!(check(endpoints, &object, None, Rules::LATEST).errors.len(), errors, "{name}");
    }
}

#[test]
fn policies() {
    let policies = registry().kind("networking.k8s.io", "v1", "NetworkPolicy").expect("a kind");
    let port = |port: Value| json!({"ports": [port]});
    let peer = |peer: Value| json!({"to": [peer]});
    let block = |cidr: &str, except: &str| peer(json!({"ipBlock": {"cidr": cidr, "except": [except]}}));
    let expression = json!({"matchExpressions": [{"key": "a", "operator": "In"}]});

    for (rule, field) in [
        (json!({}), None),
        (port(json!({"protocol": "UDP"})), None),
        (port(json!({"port": "http"})), None),
        (port(json!({"port": 80, "endPort": 80})), None),
        (port(json!({"port": 0})), Some("ports[0].port")),
        (port(json!({"port": "80"})), Some("ports[0].port")),
        (port(json!({"port": 80, "endPort": 79})), Some("ports[0].endPort")),
        (port(json!({"port": 80, "endPort": 65_536})), Some("ports[0].endPort")),
        (port(json!({"port": "http", "endPort": 90})), Some("ports[0].endPort")),
        (port(json!({"endPort": 90})), Some("ports[0].endPort")),
        (peer(json!({"podSelector": {}, "namespaceSelector": {}})), None),
        (peer(json!({})), Some("to[0]")),
        (peer(json!({"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}})), Some("to[0]")),
        (peer(json!({"namespaceSelector": expression})), Some("to[0].namespaceSelector.matchExpressions[0].values")),
        (block("0.0.0.0/0", "10.0.0.0/8"), None),
        (block("2001:db8::/32", "2001:db8:1::/48"), None),
        (block("10.0.0.1", "10.0.0.0/8"), Some("to[0].ipBlock.cidr")),
        (block("10.0.0.0/33", "10.0.0.0/8"), Some("to[0].ipBlock.cidr")),
        (block("010.0.0.0/8", "10.0.0.0/9"), Some("to[0].ipBlock.cidr")),
        (block("10.0.0.0/8", "10.0.0.0/8"), Some("to[0].ipBlock.except[0]")),
        (block("10.0.0.0/8", "11.0.0.0/16"), Some("to[0].ipBlock.except[0]")),
        (block("::/0", "10.0.0.0/16"), Some("to[0].ipBlock.except[0]")),
    ] {
        let (_, fields) = write(policies, &json!({"egress": [rule]}), None, Rules::LATEST);
        assert_eq!(fields, Vec::from_iter(field.map(|field| format!("spec.egress[0].{field}"))), "{rule}");
    }
}
