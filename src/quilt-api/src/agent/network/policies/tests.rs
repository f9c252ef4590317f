//! Compares *resolved* NetworkPolicies, whose selectors have been turned into address ranges, with a plain model. The
//! model answers "may A connect to B on this port?" directly from the objects.

use std::net::Ipv4Addr;

use quilt_api_types::network::Protocol;
use quilt_test_support::Rng;
use quilt_values::field::{self, items};
use serde_json::json;

use super::*;

const POD_CIDR: &str = "10.42.0.0/16";
const SERVICE_CIDR: &str = "10.96.0.0/12";
const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
const NAMESPACES: [&str; 3] = ["a", "b", "kube-system"];
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PROTOCOLS: [(&str, Protocol); 2] = [("TCP", Protocol::Tcp), ("UDP", Protocol::Udp)];

/// Objects by namespace and name.
type Objects = BTreeMap<(String, String), Value>;

#[derive(Default)]
struct Model {
    namespaces: BTreeMap<String, Value>,
    pods: Objects,
    policies: Objects,
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
struct Peer<'a> {
    address: Ipv4Addr,
    /// The Pod that has the address, with its namespace.
    pod: Option<(&'a str, &'a Value)>,
}

fn selects(selector: &Value, object: &Value) -> bool {
    let label = |key: &str| &object["metadata"]["labels"][key];
    field::map(selector, &["matchLabels"]).into_iter().flatten().all(|(key, value)| label(key) == value)
        && items(selector, &["matchExpressions"]).iter().all(|expression| {
            let value = label(field::text_or_empty(expression, &["key"]));
            match field::text_or_empty(expression, &["operator"]) {
                "In" => items(expression, &["values"]).contains(value),
                "NotIn" => !items(expression, &["values"]).contains(value),
                operator => (operator == "Exists") != value.is_null(),
            }
        })
}

fn is_in(cidr: &Value, address: Ipv4Addr) -> bool {
    Ipv4Block::parse_leniently(cidr.as_str().expect("text")).is_some_and(|block| block.contains(address))
}

fn has_ended(pod: &Value) -> bool {
    pod["status"]["phase"] == "Succeeded"
}

impl Model {
    fn matches_peer(&self, namespace: &str, listed: &Value, peer: Peer<'_>) -> bool {
        if let Some(block) = listed.get("ipBlock") {
            let is_excepted = items(block, &["except"]).iter().any(|except| is_in(except, peer.address));
            return is_in(&block["cidr"], peer.address) && !is_excepted;
        }

        let Some((other, pod)) = peer.pod else { return false };
        let in_namespace = match listed.get("namespaceSelector") {
            Some(selector) => selects(selector, self.namespaces.get(other).unwrap_or(&Value::Null)),
            None => other == namespace,
        };
        in_namespace && selects(&listed["podSelector"], pod)
    }

    /// Whether the policies of `pod` allow a connection from or to `peer`.
    fn allows(&self, namespace: &str, pod: &Value, is_egress: bool, peer: Peer<'_>, port: (&str, u16)) -> bool {
        let (name, rules, peers) = if is_egress { ("Egress", "egress", "to") } else { ("Ingress", "ingress", "from") };
        let receiver = if is_egress { peer.pod.map_or(&Value::Null, |(_, pod)| pod) } else { pod };

        let matches_port = |listed: &Value| {
            listed["protocol"] == port.0
                && match &listed["port"] {
                    Value::Null => true,
                    Value::String(name) => items(&receiver["spec"]["containers"][0], &["ports"])
                        .contains(&json!({"name": name, "protocol": port.0, "containerPort": port.1})),
                    first => {
                        let number = Some(u64::from(port.1));
                        first.as_u64() <= number && number <= listed.get("endPort").unwrap_or(first).as_u64()
                    }
                }
        };

        let matches_rule = |rule: &Value| {
            let peers = items(rule, &[peers]);
            let ports = items(rule, &["ports"]);
            (peers.is_empty() || peers.iter().any(|listed| self.matches_peer(namespace, listed, peer)))
                && (ports.is_empty() || ports.iter().any(matches_port))
        };

        let specs = self.policies.iter().filter(|((own, _), _)| own == namespace).map(|(_, policy)| &policy["spec"]);
        let applies =
            |spec: &&Value| selects(&spec["podSelector"], pod) && items(spec, &["policyTypes"]).contains(&json!(name));
        let specs: Vec<&Value> = specs.filter(applies).collect();
        pod["spec"]["hostNetwork"] == true
            || specs.is_empty()
            || specs.iter().any(|spec| items(spec, &[rules]).iter().any(matches_rule))
    }

    /// Returns every address that a Pod has or had, and some addresses outside of the cluster.
    fn peers(&self) -> Vec<Peer<'_>> {
        let pods = self.pods.iter().filter_map(|((namespace, _), pod)| {
            let is_itself = !has_ended(pod) && pod["spec"]["hostNetwork"] != true;
            let address = pod["status"]["podIP"].as_str()?.parse().ok()?;
            Some(Peer { address, pod: is_itself.then_some((namespace.as_str(), pod)) })
        });
        let outside =
            [Ipv4Addr::UNSPECIFIED, Ipv4Addr::new(10, 42, 0, 200), Ipv4Addr::new(11, 0, 0, 0), Ipv4Addr::BROADCAST];
        pods.chain(outside.map(|address| Peer { address, pod: None })).collect()
    }
}

/// Whether resolved rules allow an address and a port.
fn allows(rules: Option<&Vec<PolicyRule>>, address: Ipv4Addr, protocol: Protocol, port: u16) -> bool {
    rules.is_none_or(|rules| {
        rules.iter().any(|rule| {
            let mut ports = rule.ports.iter().filter(|range| range.protocol == protocol);
            rule.peers.iter().any(|[first, last]| (*first..=*last).contains(&address))
                && (rule.ports.is_empty() || ports.any(|range| (range.first..=range.last).contains(&port)))
        })
    })
}

/// Generates a random list of up to `most` items.
fn some<T>(rng: &mut Rng, most: u64, make: impl Fn(&mut Rng) -> T) -> Vec<T> {
    (0..rng.between(0, most)).map(|_| make(rng)).collect()
}

fn labels(rng: &mut Rng) -> Value {
    Value::Object(
        some(rng, 2, |rng| ((*rng.one(&["k", "l"])).to_owned(), json!(rng.one(&["x", "y"])))).into_iter().collect(),
    )
}

fn selector(rng: &mut Rng) -> Value {
    let key = *rng.one(&["k", "l"]);
    let operator = *rng.one(&["In", "NotIn", "Exists", "DoesNotExist"]);
    let values = if operator.ends_with("In") { json!(["x"]) } else { json!([]) };
    match rng.below(3) {
        0 => json!({}),
        1 => json!({"matchLabels": labels(rng)}),
        _ => json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]}),
    }
}

fn peer(rng: &mut Rng) -> Value {
    const BLOCKS: [&str; 7] =
        ["0.0.0.0/0", "0.0.0.0/1", "128.0.0.0/1", "10.0.0.0/8", "10.42.0.4/30", "10.42.0.5/32", "10.42.0.9/29"];
    match rng.below(5) {
        0 => json!({"podSelector": selector(rng)}),
        1 => json!({"namespaceSelector": selector(rng)}),
        2 => json!({"namespaceSelector": selector(rng), "podSelector": selector(rng)}),
        3 => json!({"ipBlock": {"cidr": "::/0"}}),
        _ => json!({"ipBlock": {"cidr": rng.one(&BLOCKS), "except": some(rng, 2, |rng| *rng.one(&BLOCKS[1..]))}}),
    }
}

fn port(rng: &mut Rng) -> Value {
    let protocol = rng.one(&PROTOCOLS).0;
    let first = rng.between(80, 82);
    match rng.below(4) {
        0 => json!({"protocol": protocol}),
        1 => json!({"protocol": protocol, "port": first}),
        2 => json!({"protocol": protocol, "port": first, "endPort": rng.between(first, 82)}),
        _ => json!({"protocol": protocol, "port": rng.one(&["web", "web", "other"])}),
    }
}

fn policy(rng: &mut Rng) -> Value {
    let mut rules = |peers: &str| some(rng, 2, |rng| json!({peers: some(rng, 2, peer), "ports": some(rng, 2, port)}));
    let ingress = rules("from");
    let egress = rules("to");
    let types = rng.one(&[&["Ingress"][..], &["Egress"], &["Ingress", "Egress"]]).to_vec();
    json!({"spec": {"podSelector": selector(rng), "policyTypes": types, "ingress": ingress, "egress": egress}})
}

fn pod(rng: &mut Rng, number: usize) -> Value {
    let web = json!({"name": "web", "protocol": rng.one(&PROTOCOLS).0, "containerPort": rng.between(80, 81)});
    json!({
        "metadata": {"uid": format!("u{number}"), "labels": labels(rng)},
        "spec": {"nodeName": rng.one(&NODES), "hostNetwork": rng.percent(10), "containers": [{"ports": [web]}]},
        "status": {
            "phase": if rng.percent(10) { "Succeeded" } else { "Running" },
            "podIP": rng.percent(90).then(|| format!("10.42.0.{}", number + 2)),
        },
    })
}

/// Makes the same random change in the model and in `policies`.
fn change(rng: &mut Rng, model: &mut Model, policies: &mut Policies) -> Affected {
    let space = rng.index(NAMESPACES.len());
    let number = rng.index(3);
    let namespace = NAMESPACES[space];
    let name = number.to_string();
    let exists = rng.percent(85);
    let put = |objects: &mut Objects, object: Option<Value>| match object {
        Some(object) => objects.insert((namespace.to_owned(), name.clone()), object),
        None => objects.remove(&(namespace.to_owned(), name.clone())),
    };

    match rng.below(10) {
        0 => {
            let object = exists.then(|| json!({"metadata": {"labels": labels(rng)}}));
            model.namespaces.insert(namespace.to_owned(), object.clone().unwrap_or_default());
            policies.put_namespace(namespace, object.as_ref())
        }
        1 | 2 => {
            let object = exists.then(|| policy(rng));
            put(&mut model.policies, object.clone());
            policies.put_policy(namespace, &name, object.as_ref())
        }
        _ => {
            let object = exists.then(|| pod(rng, space * 3 + number));
            put(&mut model.pods, object.clone());
            policies.put_pod(namespace, &name, object.as_ref())
        }
    }
}

/// The test fetches a node's rules again only after `Policies` has reported the node as affected by a change. So the
/// test also fails if such a report is missing.
#[test]
fn policies_allow_what_the_model_allows() {
    let mut verdicts = [0_u32; 2];
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut model = Model::default();
        let mut policies = Policies::default();
        let mut known = BTreeMap::new();
        let mut outdated = Affected::new();

        for step in 0..80 {
            outdated.extend(change(&mut rng, &mut model, &mut policies));
            let node = *rng.one(&NODES);
            if outdated.remove(node) {
                known.insert(node, policies.for_node(node, POD_CIDR, SERVICE_CIDR));
            }

            let mut known = known.get(node).cloned().unwrap_or_default();
            let own = model.pods.iter().filter(|(_, pod)| pod["spec"]["nodeName"] == node && !has_ended(pod));
            for ((namespace, _), pod) in own {
                let compiled = known.remove(field::text_or_empty(pod, &["metadata", "uid"])).expect("it is listed");
                for (is_egress, rules) in [(false, compiled.ingress.as_ref()), (true, compiled.egress.as_ref())] {
                    for rule in rules.into_iter().flatten() {
                        assert!(rule.peers.as_flattened().is_sorted(), "{rule:?}");
                        assert!(rule.peers.windows(2).all(|pair| pair[0][1] < pair[1][0]), "{rule:?}");
                    }
                    for peer in model.peers() {
                        let &(name, protocol) = rng.one(&PROTOCOLS);
                        let port = *rng.one(&[79, 80, 80, 81, 81, 82, 83]);
                        let expected = model.allows(namespace, pod, is_egress, peer, (name, port));
                        let what = (seed, step, is_egress, peer.address, name, port);
                        assert_eq!(allows(rules, peer.address, protocol, port), expected, "{what:?} {compiled:?}");
                        verdicts[usize::from(expected)] += u32::from(rules.is_some());
                    }
                }
            }
            assert_eq!(known, BTreeMap::new(), "seed {seed}: Pods that have ended or are elsewhere");
        }
    }

    assert!(verdicts.iter().all(|count| *count > 1_000), "{verdicts:?}");
}

/// Returns what a policy with one egress rule allows a Pod of namespace `a`.
fn egress(rule: &Value) -> Option<Vec<PolicyRule>> {
    let mut policies = Policies::default();
    let labels = json!({"kubernetes.io/metadata.name": "kube-system"});
    policies.put_namespace("kube-system", Some(&json!({"metadata": {"labels": labels}})));
    policies.put_pod("a", "p", Some(&json!({"metadata": {"uid": "u"}, "spec": {"nodeName": "n"}})));
    policies.put_policy("a", "p", Some(&json!({"spec": {"policyTypes": ["Egress"], "egress": [rule]}})));
    policies.for_node("n", POD_CIDR, SERVICE_CIDR).remove("u").expect("it is listed").egress
}

/// The usual rules that allow DNS in Kubernetes work here too, although DNS queries are answered by each node's agent,
/// and not by a Pod.
#[test]
fn rules_for_the_usual_dns_pods_allow_the_dns_address() {
    let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
    let pods = |app: &str| json!({"matchLabels": {"k8s-app": app}});
    let udp = |port: Value| json!([{"protocol": "UDP", "port": port}]);

    for (rule, expected) in [
        (json!({"ports": udp(json!(53))}), true),
        (json!({"ports": udp(json!("dns"))}), true),
        (json!({"ports": [{"port": 53}]}), false),
        (json!({"to": [{"namespaceSelector": system}]}), true),
        (
            json!({"to": [{"namespaceSelector": system, "podSelector": pods("kube-dns")}], "ports": udp(json!(53))}),
            true,
        ),
        (json!({"to": [{"namespaceSelector": {}, "podSelector": pods("kube-dns")}], "ports": udp(json!("dns"))}), true),
        (json!({"to": [{"namespaceSelector": system, "podSelector": pods("other")}]}), false),
        (json!({"to": [{"podSelector": pods("kube-dns")}]}), false),
        (json!({"to": [{"ipBlock": {"cidr": POD_CIDR}}]}), true),
        (json!({"to": [{"ipBlock": {"cidr": "10.96.0.10/32"}}]}), true),
        (json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}]}), false),
    ] {
        assert_eq!(allows(egress(&rule).as_ref(), DNS, Protocol::Udp, 53), expected, "{rule}");
    }
}

/// A thousand rules that each select a hundred Pods would give every Pod 100,000 address ranges, without the limit.
#[test]
fn the_rules_of_a_node_are_limited() {
    let mut policies = Policies::default();
    for number in 0..100 {
        let pod = json!({"metadata": {"uid": number.to_string()}, "spec": {"nodeName": "n"},
            "status": {"podIP": format!("10.42.{number}.2")}});
        policies.put_pod("a", &number.to_string(), Some(&pod));
    }

    let peers = json!([{"podSelector": {}}]);
    let rules = vec![json!({"from": peers, "to": peers, "ports": [{"port": 80}]}); 1_000];
    let policy = json!({"spec": {"policyTypes": ["Ingress", "Egress"], "ingress": rules, "egress": rules}});
    policies.put_policy("a", "p", Some(&policy));

    for PodPolicy { ingress, egress } in policies.for_node("n", POD_CIDR, SERVICE_CIDR).into_values() {
        for rules in [ingress, egress] {
            let ranges: usize = rules.iter().flatten().map(|rule| rule.peers.len()).sum();
            assert!((1..=NODE_RANGES_MAX / 100).contains(&ranges), "{ranges}");
            assert!(!allows(rules.as_ref(), Ipv4Addr::new(10, 42, 0, 2), Protocol::Tcp, 81));
        }
    }
}

/// Earlier quiltd releases did not validate NetworkPolicies, so invalid rules may be stored.
#[test]
fn invalid_rules_allow_nothing() {
    for rule in [
        json!({"to": [{}]}),
        json!({"to": [{"ipBlock": {"cidr": "everywhere"}}]}),
        json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.1"]}}]}),
        json!({"to": [{"namespaceSelector": {"matchExpressions": [{"key": "a", "operator": "Unlike"}]}}]}),
        json!({"ports": [{"port": 70_000}]}),
        json!({"ports": [{"port": 90, "endPort": 80}]}),
        json!({"ports": [{"endPort": 80}]}),
        json!({"ports": [{"port": 80, "protocol": "ICMP"}]}),
    ] {
        assert_eq!(egress(&rule), Some(Vec::new()), "{rule}");
    }
}
