//! Decides whether a Pod fits on this node, as a kubelet does. Pure.
//!
//! The node has to check, because a Pod can set `spec.nodeName` and so bypass the scheduler. The limits are those in
//! the Node object, which the scheduler uses too.

use quilt_values::amounts::{Amounts, List};
use quilt_values::labels::Labels;
use quilt_values::node_rules::NodeRules;
use quilt_values::quantity::Quantity;
use quilt_values::{field, names};
use serde::Deserialize;
use serde_json::Value;

use crate::pod::{Pod, Port, Refusal};

/// Checks a new Pod against the node and the `others`, which are the Pods that run here and are not being deleted.
///
/// `is_device` recognizes the resources of device plugins. A plugin may be down for a moment, so a Pod that a scheduler
/// has placed is not refused for these resources, and waits for them.
pub(crate) fn admit(pod: &Pod, others: &[&Pod], node: &Value, is_device: impl Fn(&str) -> bool) -> Result<(), Refusal> {
    let spec = &pod.object["spec"];
    let is_scheduled = pod.find_condition("PodScheduled") == Some("True");

    if field::text(spec, &["os", "name"]).is_some_and(|name| name != "linux") {
        return Err(Refusal::new("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS"));
    }

    let allocatable = Amounts::read(node, &["status", "allocatable"]);
    // A scheduler may manage extended resources that no node lists. For a Pod that a scheduler has placed, these are
    // not checked.
    let is_checked =
        |name: &str| !is_scheduled || !names::is_extended_resource(name) || allocatable.has(name) && !is_device(name);
    let requests = list_requests(pod).filtered(|name, _| is_checked(name));
    if let Some(shortage) = find_shortage(&requests, others, &allocatable) {
        return Err(Refusal::new(&format!("OutOf{}", shortage.resource), &shortage.describe()));
    }

    let fail = |predicate, why| Err(Refusal::new(predicate, &format!("Predicate {predicate} failed: node(s) {why}")));
    let rules = NodeRules::from_spec(spec);
    let labels = Labels::deserialize(&node["metadata"]["labels"]).unwrap_or_default();
    if !rules.select(&pod.spec.node_name, &labels) {
        return fail("NodeAffinity", "didn't match Pod's node affinity/selector");
    }

    let taken: Vec<&Port> = others.iter().flat_map(|other| list_host_ports(other)).collect();
    if list_host_ports(pod).any(|port| taken.iter().any(|other| overlap(port, other))) {
        return fail("NodePorts", "didn't have free ports for the requested pod ports");
    }

    let is_repelled = |taint: &Value| {
        let [key, value, effect] = ["key", "value", "effect"].map(|name| field::text_or_empty(taint, &[name]));
        effect == "NoExecute" && !rules.tolerate(key, value, effect)
    };
    if !is_scheduled && field::items(node, &["spec", "taints"]).iter().any(is_repelled) {
        return fail("TaintToleration", "had taints that the pod didn't tolerate");
    }

    Ok(())
}

/// Checks the requests that a resize raises. The refusal is `Deferred` if they would fit without the other Pods, and
/// `Infeasible` otherwise.
pub(crate) fn admit_resize(pod: &Pod, before: &Pod, others: &[&Pod], node: &Value) -> Result<(), Refusal> {
    let allocatable = Amounts::read(node, &["status", "allocatable"]);
    let earlier = list_requests(before);
    let raised = list_requests(pod).filtered(|name, amount| earlier.get(name).is_none_or(|earlier| earlier < amount));

    if let Some(Shortage { resource, requested, capacity, .. }) = find_shortage(&raised, &[], &allocatable) {
        let message =
            format!("Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}");
        return Err(Refusal::new("Infeasible", &message));
    }

    find_shortage(&raised, others, &allocatable)
        .map_or(Ok(()), |shortage| Err(Refusal::new("Deferred", &shortage.describe())))
}

/// Returns the requests of a Pod, including one unit of the resource `pods`.
fn list_requests(pod: &Pod) -> Amounts {
    let mut requests = List::Requests.with_overhead(&pod.object["spec"]);
    requests.set("pods", Quantity::milli(1000));
    requests
}

/// A resource of which a Pod requests more than is left. CPU is in thousandths.
struct Shortage {
    resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    fn describe(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        )
    }
}

fn find_shortage(requests: &Amounts, others: &[&Pod], allocatable: &Amounts) -> Option<Shortage> {
    let mut taken = Amounts::default();
    for other in others {
        taken.add(&list_requests(other));
    }

    // The resources are checked in the order of a kubelet, because the refusal names only the first shortage.
    let first = ["pods", "cpu", "memory", "ephemeral-storage"];
    first.into_iter().chain(requests.iter().map(|(name, _)| name)).find_map(|resource| {
        let number = if resource == "cpu" { Quantity::milli_value } else { Quantity::value };
        let [requested, used, capacity] =
            [requests, &taken, allocatable].map(|all| all.get(resource).map_or(0, number));
        let is_short = requested > 0 && requested > capacity.saturating_sub(used);
        is_short.then(|| Shortage { resource: resource.to_owned(), requested, used, capacity })
    })
}

fn list_host_ports(pod: &Pod) -> impl Iterator<Item = &Port> {
    let lasting =
        pod.spec.init_containers.iter().filter(|container| Pod::is_sidecar(container)).chain(&pod.spec.containers);
    lasting.flat_map(|container| &container.ports).filter(|port| port.host_port != 0)
}

fn overlap(one: &Port, other: &Port) -> bool {
    let is_everywhere = |port: &Port| matches!(port.host_ip.as_str(), "" | "0.0.0.0");
    (one.host_port, one.protocol) == (other.host_port, other.protocol)
        && (is_everywhere(one) || is_everywhere(other) || one.host_ip == other.host_ip)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(container: &Value, scheduled: bool) -> Pod {
        let mut spec = json!({"nodeName": "a", "containers": [container]});
        spec["containers"][0]["name"] = json!("main");
        let status =
            json!({"conditions": [{"type": "PodScheduled", "status": if scheduled { "True" } else { "False" }}]});
        Pod::parse(&json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"}, "spec": spec, "status": status}))
            .expect("a Pod")
    }

    fn asking(resource: &str, amount: &str) -> Value {
        json!({"resources": {"requests": {resource: amount}}})
    }

    fn node() -> Value {
        json!({"status": {"allocatable": {"cpu": "2", "pods": "2", "example.com/dongle": "1", "example.com/gpu": "0"}}})
    }

    #[test]
    fn a_pod_has_to_fit_beside_the_others() {
        let port = |address, protocol| json!({"ports": [{"hostPort": 80, "hostIP": address, "protocol": protocol}]});
        let mut first = asking("cpu", "1500m");
        first["ports"] = port("10.0.0.1", "TCP")["ports"].take();
        let first = pod(&first, true);

        // Each case has two expected refusal reasons: for a Pod that names the node, and for one that a scheduler has
        // placed. An empty reason means that the Pod is admitted.
        for (container, expected) in [
            (asking("cpu", "500m"), ["", ""]),
            (asking("cpu", "501m"), ["OutOfcpu"; 2]),
            (asking("example.com/dongle", "2"), ["OutOfexample.com/dongle"; 2]),
            (asking("example.com/gpu", "1"), ["OutOfexample.com/gpu", ""]),
            (asking("example.com/licence", "1"), ["OutOfexample.com/licence", ""]),
            (port("", "TCP"), ["NodePorts"; 2]),
            (port("10.0.0.2", "TCP"), ["", ""]),
            (port("", "UDP"), ["", ""]),
        ] {
            let verdicts = [false, true]
                .map(|scheduled| admit(&pod(&container, scheduled), &[&first], &node(), |name| name.ends_with("gpu")));
            assert_eq!(verdicts.map(|verdict| verdict.err().unwrap_or_default().reason), expected, "{container}");
        }

        let third = admit(&first, &[&first, &first], &node(), |_| false).expect_err("two Pods fit");
        assert_eq!(third.message, "Node didn't have enough resource: pods, requested: 1, used: 2, capacity: 2");
    }

    #[test]
    fn only_a_taint_that_evicts_repels_a_pod() {
        for (effect, is_admitted) in [("NoSchedule", true), ("NoExecute", false)] {
            let mut node = node();
            node["spec"] = json!({"taints": [{"key": "a", "effect": effect}]});
            assert_eq!(admit(&pod(&json!({}), false), &[], &node, |_| false).is_ok(), is_admitted);
        }
    }

    /// A Pod may shrink even on a node that is overcommitted already.
    #[test]
    fn a_resize_waits_for_what_it_adds() {
        let [before, other] = ["1", "1500m"].map(|amount| pod(&asking("cpu", amount), true));
        let reasons = ["900m", "1100m", "2100m"].map(|amount| {
            admit_resize(&pod(&asking("cpu", amount), true), &before, &[&other], &node())
                .err()
                .unwrap_or_default()
                .reason
        });
        assert_eq!(reasons, ["", "Deferred", "Infeasible"]);
    }
}
