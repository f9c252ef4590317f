//! Tests of required affinity and anti-affinity between Pods.

use serde_json::{Value, json};

use super::{chosen, cluster, merge, node, pod, pod_value, put, record};
use crate::decide::{decide, refuse};
use crate::node::Node;
use crate::pod::Pod;
use crate::snapshot::Snapshot;

const ZONE: &str = "topology.kubernetes.io/zone";
const HOST: &str = "kubernetes.io/hostname";

fn node_in_zone(name: &str, revision: u64, zone: &str) -> Node {
    node(name, revision, &json!({"metadata": {"labels": {HOST: name, ZONE: zone}}}))
}

fn term(key: &str, labels: &Value) -> Value {
    json!({"labelSelector": {"matchLabels": labels}, "topologyKey": key})
}

/// Builds a Pod with labels and required terms.
fn pod_with_terms(name: &str, labels: &Value, affinity: &[Value], anti_affinity: &[Value]) -> Pod {
    let affinity = json!({
        "podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": affinity},
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": anti_affinity},
    });
    pod(name, &json!({"metadata": {"labels": labels}, "spec": {"affinity": affinity}}))
}

fn place(snapshot: &mut Snapshot, name: &str, pod: Pod) -> String {
    let node = chosen(decide(snapshot, &pod));
    put(snapshot, name, pod, &node);
    node
}

/// The example of Kubernetes' manual: each of three nodes gets one cache and one web server.
#[test]
fn web_servers_are_placed_with_their_caches() {
    let mut snapshot = cluster([node_in_zone("a", 1, "z"), node_in_zone("b", 2, "z"), node_in_zone("c", 3, "z")]);
    let store = json!({"app": "store"});
    let web = json!({"app": "web-store"});
    let cache = |name: &str| pod_with_terms(name, &store, &[], &[term(HOST, &store)]);
    let server = |name: &str| pod_with_terms(name, &web, &[term(HOST, &store)], &[term(HOST, &web)]);

    let refused = chosen(decide(&snapshot, &server("early")));
    assert_eq!(refused, "0/3 nodes are available: 3 node(s) didn't match pod affinity rules.");

    let mut caches: Vec<String> =
        (0..3).map(|n| place(&mut snapshot, &format!("c{n}"), cache(&format!("c{n}")))).collect();
    let mut servers: Vec<String> =
        (0..3).map(|n| place(&mut snapshot, &format!("w{n}"), server(&format!("w{n}")))).collect();
    caches.sort();
    servers.sort();
    assert_eq!(caches, ["a", "b", "c"]);
    assert_eq!(servers, ["a", "b", "c"]);

    let refused = chosen(decide(&snapshot, &server("fourth")));
    assert_eq!(refused, "0/3 nodes are available: 3 node(s) didn't match pod anti-affinity rules.");

    // A node takes the Pod again when its web server is gone, and only then.
    let victim = snapshot.pod(&super::pod_key("w0")).expect("known").clone();
    let home = snapshot.node(&victim.node).expect("known");
    let ledger = snapshot.ledger(&victim.node);
    assert!(refuse(&snapshot, &server("fourth"), home, ledger, &[]).is_some());
    assert_eq!(refuse(&snapshot, &server("fourth"), home, ledger, &[&victim]), None);
}

/// A running Pod repels the Pods that its anti-affinity matches, although these have no rules of their own.
#[test]
fn anti_affinity_works_both_ways() {
    let mut snapshot = cluster([node_in_zone("a", 1, "z1"), node_in_zone("b", 2, "z2")]);
    let noisy = json!({"app": "noisy"});
    put(&mut snapshot, "quiet", pod_with_terms("quiet", &json!({}), &[], &[term(ZONE, &noisy)]), "a");
    let newcomer = || pod("n", &json!({"metadata": {"labels": noisy}}));

    assert_eq!(chosen(decide(&snapshot, &newcomer())), "b");

    snapshot.remove_node("b");
    let refused = chosen(decide(&snapshot, &newcomer()));
    assert_eq!(refused, "0/1 nodes are available: 1 node(s) didn't satisfy existing pods anti-affinity rules.");

    let quiet = snapshot.pod(&super::pod_key("quiet")).expect("known").clone();
    let node = snapshot.node("a").expect("known");
    assert_eq!(refuse(&snapshot, &newcomer(), node, snapshot.ledger("a"), &[&quiet]), None);

    // Anti-affinity follows changes of the node's labels: without a zone the node takes the Pod, and back in its zone
    // it does not.
    snapshot.put_node(node_without_labels());
    assert_eq!(chosen(decide(&snapshot, &newcomer())), "a");
    snapshot.put_node(node_in_zone("a", 1, "z1"));
    assert_ne!(chosen(decide(&snapshot, &newcomer())), "a");

    snapshot.remove_pod(&super::pod_key("quiet"));
    assert_eq!(chosen(decide(&snapshot, &newcomer())), "a");
}

fn node_without_labels() -> Node {
    node("a", 1, &json!({}))
}

/// The first Pod of a group with affinity to itself goes anywhere, and the later Pods follow it. With two terms, only
/// Pods that match both count.
#[test]
fn the_first_pod_of_a_group_goes_anywhere() {
    let mut snapshot = cluster([
        node_in_zone("a", 1, "z1"),
        node_in_zone("b", 2, "z2"),
        node_in_zone("c", 3, "z2"),
        node("d", 4, &json!({})),
    ]);
    let group = json!({"app": "group", "tier": "x"});
    let terms = [term(ZONE, &json!({"app": "group"})), term(ZONE, &json!({"tier": "x"}))];
    put(&mut snapshot, "half", pod("half", &json!({"metadata": {"labels": {"app": "group"}}})), "a");

    let stranger = pod_with_terms("s", &json!({"app": "other"}), &terms, &[]);
    assert!(chosen(decide(&snapshot, &stranger)).starts_with("0/4 nodes"));

    let member = |name: &str| pod_with_terms(name, &group, &terms, &[]);
    assert_eq!(place(&mut snapshot, "m0", member("m0")), "b", "it has the fewest Pods and a zone");
    assert_eq!(place(&mut snapshot, "m1", member("m1")), "c");
    assert_eq!(place(&mut snapshot, "m2", member("m2")), "b");
}

/// A term selects Pods in the Pod's own namespace, unless it lists namespaces or selects them by labels.
#[test]
fn namespaces_are_selected() {
    let mut snapshot = cluster([node_in_zone("a", 1, "z1"), node_in_zone("b", 2, "z2")]);
    let web = json!({"app": "web"});
    let key = quilt_proto::Key::new("c", "", "pods", "shop", "other").expect("valid");
    let other = pod_value("other", &json!({"metadata": {"labels": web}, "spec": {"nodeName": "a"}}));
    snapshot.put_pod(&key, Pod::read(&key, &record(&other, 50)).expect("a pod"));
    snapshot.put_namespace("shop", Some([("team".to_owned(), "x".to_owned())].into_iter().collect()));

    for (extra, expected) in [
        (json!({}), "a"),
        (json!({"namespaces": ["shop"]}), "b"),
        (json!({"namespaces": ["default"]}), "a"),
        (json!({"namespaceSelector": {}}), "b"),
        (json!({"namespaceSelector": {"matchLabels": {"team": "x"}}}), "b"),
        (json!({"namespaceSelector": {"matchLabels": {"team": "y"}}}), "a"),
        (json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}}), "b"),
    ] {
        let mut anti_affinity = term(HOST, &web);
        merge(&mut anti_affinity, &extra);
        // Give `b` more Pods than `a`, so that only anti-affinity can make the Pod go there.
        put(&mut snapshot, "ballast", pod("ballast", &json!({})), "b");
        put(&mut snapshot, "more", pod("more", &json!({})), "b");
        assert_eq!(
            chosen(decide(&snapshot, &pod_with_terms("p", &json!({}), &[], &[anti_affinity]))),
            expected,
            "{extra}"
        );
    }

    let of_team = json!({"namespaceSelector": {"matchLabels": {"team": "y"}}});
    let mut anti_affinity = term(HOST, &web);
    merge(&mut anti_affinity, &of_team);
    let waiting = pod_with_terms("p", &json!({}), &[], &[anti_affinity]);
    put(&mut snapshot, "p", waiting.clone(), "");
    assert_eq!(chosen(decide(&snapshot, &waiting)), "a");

    assert!(snapshot.put_namespace("shop", Some([("team".to_owned(), "y".to_owned())].into_iter().collect())));
    assert_eq!(chosen(decide(&snapshot, &waiting)), "b");
}

/// With `matchLabelKeys` only Pods of the same revision (the label `pod-template-hash`) count, and with
/// `mismatchLabelKeys` only Pods of other revisions.
#[test]
fn pods_of_the_same_revision_are_told_apart() {
    let mut snapshot = cluster([node_in_zone("a", 1, "z1"), node_in_zone("b", 2, "z2")]);
    let labels = |hash: &str| json!({"app": "web", "pod-template-hash": hash});
    put(&mut snapshot, "old", pod("old", &json!({"metadata": {"labels": labels("1")}})), "a");
    put(&mut snapshot, "x", pod("x", &json!({})), "b");
    put(&mut snapshot, "y", pod("y", &json!({})), "b");

    for (keys, hash, expected) in [
        (json!({}), "2", "b"),
        (json!({"matchLabelKeys": ["pod-template-hash", "absent"]}), "2", "a"),
        (json!({"matchLabelKeys": ["pod-template-hash"]}), "1", "b"),
        (json!({"mismatchLabelKeys": ["pod-template-hash"]}), "2", "b"),
        (json!({"mismatchLabelKeys": ["pod-template-hash"]}), "1", "a"),
    ] {
        let mut anti_affinity = term(HOST, &json!({"app": "web"}));
        merge(&mut anti_affinity, &keys);
        assert_eq!(
            chosen(decide(&snapshot, &pod_with_terms("p", &labels(hash), &[], &[anti_affinity]))),
            expected,
            "{keys} {hash}"
        );
    }
}
