//! Chooses the nodes for the new volumes of PersistentVolumeClaims (*claims*) that are being restored. A volume ties
//! its Pods to its node, so the node has to suit those Pods. The scheduler's own rules decide that, on a copy of the
//! cluster in which the claims have no volumes yet. A claim stays on its present node if its Pods can start there
//! again.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use quilt_host::exit::Failure;
use quilt_proto::{Key, Record};
use quilt_scheduler::decide::{Decision, decide, refuse};
use quilt_scheduler::node::Node;
use quilt_scheduler::pod::Pod;
use quilt_scheduler::snapshot::Snapshot;
use quilt_values::field;
use quilt_values::labels::Labels;
use quilt_values::well_known::AGENT;
use serde::Deserialize;
use serde_json::{Value, json};

use super::claim::Claim;
use super::requests::{is_terminating, name_of, namespace_of};
use super::state::{ClusterState, has_owner, list_claims, node_of};

/// The name of the cluster in the keys of the scheduler's copy. Any name would do.
const CLUSTER: &str = "copy";

/// The claims that are being restored, each with the node that it has to be on, if any.
pub(super) type RequiredNodes = BTreeMap<Claim, Option<String>>;

/// Returns the node of each claim, or why a Pod could not start again.
pub(super) fn choose_nodes(
    state: &ClusterState,
    required_nodes: &RequiredNodes,
) -> anyhow::Result<BTreeMap<Claim, String>> {
    let mut snapshot = build_snapshot(state)?;
    let groups = group_claims(state, required_nodes);
    for pod in required_nodes.keys().flat_map(|claim| state.list_users(claim)) {
        snapshot.remove_pod(&build_key("pods", pod)?);
    }

    let mut nodes = BTreeMap::new();
    for (claims, model) in groups {
        let required = claims.iter().find_map(|claim| required_nodes.get(claim)?.clone());
        let present = claims.iter().find_map(|claim| state.find_node(claim));
        let mut pod = release_pod(state, model, required_nodes);

        let node = place_pod(state, &snapshot, &pod, required, present);
        let node = node.map_err(|reason| explain_refusal(state, &claims, &pod, &reason))?;
        field::set(&mut pod, &["spec", "nodeName"], node.as_str());
        let key = build_key("pods", &pod)?;
        snapshot.put_pod(&key, Pod::read(&key, &build_record(&pod))?);

        nodes.extend(claims.into_iter().map(|claim| (claim, node.clone())));
    }
    Ok(nodes)
}

/// Returns the node for a Pod: the `required` node, else the `present` node if the Pod fits there, else the scheduler's
/// choice.
fn place_pod(
    state: &ClusterState,
    snapshot: &Snapshot,
    pod: &Value,
    required: Option<String>,
    present: Option<String>,
) -> Result<String, String> {
    let key = build_key("pods", pod).map_err(|error| error.to_string())?;
    let pod = Pod::read(&key, &build_record(pod)).map_err(|error| error.to_string())?;
    let check = |name: &str| {
        let node = snapshot.node(name).ok_or_else(|| format!("there is no node '{name}'"))?;
        if !state.is_node_ready(name) {
            return Err(format!("node '{name}' is not ready"));
        }
        match refuse(snapshot, &pod, node, snapshot.ledger(name), &[]) {
            Some((_, reason)) => Err(format!("node '{name}' does not take it: {reason}")),
            None => Ok(name.to_owned()),
        }
    };

    if let Some(required) = required {
        return check(&required);
    }
    if let Some(present) = present.and_then(|present| check(&present).ok()) {
        return Ok(present);
    }
    match decide(snapshot, &pod) {
        Decision::Bind { node, .. } => check(&node),
        Decision::Unschedulable(refusal) => Err(refusal.message()),
    }
}

fn explain_refusal(state: &ClusterState, claims: &BTreeSet<Claim>, pod: &Value, reason: &str) -> anyhow::Error {
    let names = Vec::from_iter(claims.iter().map(Claim::to_string)).join(" and ");
    let failure =
        Failure::Refused(format!("nothing was changed, because no Pod of {names} could start again: {reason}"));

    let hint = match list_claims(pod).find_map(|other| Some((state.find_node(&other)?, other))) {
        Some((node, other)) => format!(
            "its {other} is on node '{node}'; to restore all claims of the Pod, use quiltd backup volume restore --pod {} \
             --namespace {}",
            name_of(pod),
            namespace_of(pod)
        ),
        None => "uncordon or add a node that suits the Pod".to_owned(),
    };
    quilt_host::exit::hinted(failure, hint)
}

/// Groups the claims that have to be on one node because the same Pods use them. Each group comes with one model Pod,
/// which names the claims of all those Pods.
fn group_claims(state: &ClusterState, required_nodes: &RequiredNodes) -> Vec<(BTreeSet<Claim>, Value)> {
    let mut groups = Vec::new();
    let mut ungrouped = BTreeSet::from_iter(required_nodes.keys().cloned());
    while let Some(first) = ungrouped.pop_first() {
        let mut claims = BTreeSet::new();
        let mut pods = Vec::new();
        let mut unvisited = vec![first.clone()];
        while let Some(claim) = unvisited.pop() {
            // A restore deletes the running Pods. A running Pod without an owner is not created again, so it is
            // ignored.
            let users = state.list_users(&claim).filter(|pod| has_owner(pod) || node_of(pod).is_none());
            for pod in users.cloned().chain(state.imagine_user(&claim)) {
                for other in list_claims(&pod) {
                    if ungrouped.remove(&other) {
                        unvisited.push(other);
                    }
                }
                pods.push(pod);
            }
            claims.insert(claim);
        }

        let plain = json!({"metadata": {"namespace": first.namespace, "name": format!("{}.restore", first.name)}});
        let mut model = pods.first().cloned().unwrap_or(plain);
        let others = BTreeSet::from_iter(pods.iter().flat_map(list_claims));
        let volumes =
            others.iter().map(|claim| json!({"name": claim.name, "persistentVolumeClaim": {"claimName": claim.name}}));
        field::set(&mut model, &["spec", "volumes"], Vec::from_iter(volumes));
        groups.push((claims, model));
    }
    groups
}

/// Returns the Pod as its controller would create it again. It has only the claims that keep their present volumes,
/// which tie the Pod to a node.
fn release_pod(state: &ClusterState, mut pod: Value, required_nodes: &RequiredNodes) -> Value {
    let namespace = namespace_of(&pod).to_owned();
    let binds = |volume: &Value| {
        let claim = Claim::new(&namespace, name_of_claim(volume));
        let stays = state.claims.get(&claim).is_some_and(|object| !is_terminating(object));
        stays && !required_nodes.contains_key(&claim) && state.find_volume(&claim).is_some()
    };
    field::retain(&mut pod, &["spec", "volumes"], binds);

    for path in [&["spec", "nodeName"][..], &["status"], &["metadata", "deletionTimestamp"]] {
        field::remove(&mut pod, path);
    }
    let uid = format!("{namespace}/{}", name_of(&pod));
    field::set(&mut pod, &["metadata", "uid"], uid);
    pod
}

fn name_of_claim(volume: &Value) -> &str {
    field::text_or_empty(volume, &["persistentVolumeClaim", "claimName"])
}

fn build_snapshot(state: &ClusterState) -> anyhow::Result<Snapshot> {
    let mut snapshot = Snapshot::default();
    for namespace in &state.namespaces {
        snapshot.put_namespace(name_of(namespace), Labels::deserialize(&namespace["metadata"]["labels"]).ok());
    }

    for (name, object) in &state.nodes {
        let mut node = Node::read(&build_key("nodes", object)?, &build_record(object))?;
        // Treat nodes that are not ready or that run a kubelet as cordoned. Only quiltd's own node agent can fill a
        // volume from a backup.
        node.cordoned |= !node.labels.contains_key(AGENT) || !state.is_node_ready(name);
        snapshot.put_node(node);
    }

    let claims = state.claims.values().map(|claim| ("persistentvolumeclaims", claim));
    let volumes = state.volumes.values().map(|volume| ("persistentvolumes", volume));
    for (resource, object) in claims.chain(volumes) {
        snapshot.put_storage(&build_key(resource, object)?, Some(object));
    }
    for pod in &state.pods {
        let key = build_key("pods", pod)?;
        snapshot.put_pod(&key, Pod::read(&key, &build_record(pod))?);
    }
    Ok(snapshot)
}

fn build_key(resource: &str, object: &Value) -> anyhow::Result<Key> {
    Key::new(CLUSTER, "", resource, namespace_of(object), name_of(object)).context("an object has an invalid name")
}

fn build_record(object: &Value) -> Record {
    Record { value: object.to_string().into(), ..Record::default() }
}

#[cfg(test)]
mod tests {
    use quilt_values::volumes::place_directory;
    use quilt_values::well_known::HOSTNAME;

    use super::*;

    /// The Pod `db-N` runs on node `nN` with two claims, and avoids the other Pods. Node `n0` is lost, and `n2` is free.
    fn build_state() -> ClusterState {
        let mut state = ClusterState::default();
        for (name, ready) in [("n0", "Unknown"), ("n1", "True"), ("n2", "True")] {
            let metadata = json!({"name": name, "uid": name, "labels": {AGENT: "true", HOSTNAME: name}});
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            state.nodes.insert(name.to_owned(), json!({"metadata": metadata, "status": status}));
        }

        for ordinal in 0..2 {
            let node = format!("n{ordinal}");
            let mut volumes = Vec::new();
            for name in ["data", "dumps"].map(|template| format!("{template}-db-{ordinal}")) {
                let metadata = json!({"namespace": "shop", "name": name, "uid": name});
                let mut volume =
                    json!({"metadata": {"name": name}, "spec": {"claimRef": metadata}, "status": {"phase": "Bound"}});
                place_directory(&mut volume, &name, &node, &node);
                state.volumes.insert(name.clone(), volume);

                let claim = json!({"metadata": metadata, "spec": {"volumeName": name}, "status": {"phase": "Bound"}});
                state.claims.insert(Claim::from_object(&claim), claim);
                volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
            }

            let owner = json!({"kind": "Database", "name": "db", "uid": "db", "controller": true});
            let name = format!("db-{ordinal}");
            let metadata = json!({"namespace": "shop", "name": name, "uid": name, "labels": {"app": "db"}, "ownerReferences": [owner]});
            let term = json!({"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"app": "db"}}});
            let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
            state.pods.push(
                json!({"metadata": metadata, "spec": {"nodeName": node, "volumes": volumes, "affinity": affinity}}),
            );
        }
        state
    }

    fn choose(claims: &[&str], required: Option<&str>) -> Result<String, String> {
        let required_nodes =
            claims.iter().map(|name| (Claim::new("shop", name), required.map(str::to_owned))).collect();
        let nodes = choose_nodes(&build_state(), &required_nodes).map_err(|error| quilt_host::exit::text(&error))?;
        Ok(Vec::from_iter(nodes.into_values()).join(" "))
    }

    #[test]
    fn data_stays_on_a_node_that_works() {
        assert_eq!(choose(&["data-db-1"], None).as_deref(), Ok("n1"));
    }

    #[test]
    fn the_claims_of_a_lost_node_go_together_where_their_pod_may_run() {
        assert_eq!(choose(&["data-db-0", "dumps-db-0"], None).as_deref(), Ok("n2 n2"));
    }

    #[test]
    fn a_second_claim_on_the_lost_node_is_named() {
        let error = choose(&["data-db-0"], None).expect_err("the Pod could not start");
        assert!(error.contains("claim 'shop/dumps-db-0' is on node 'n0'"), "{error}");
        assert!(error.contains("--pod db-0"), "{error}");
    }

    #[test]
    fn a_named_node_must_suit_the_pod() {
        let error = choose(&["data-db-0", "dumps-db-0"], Some("n1")).expect_err("db-1 is there");
        assert!(error.contains("anti-affinity"), "{error}");
    }
}
