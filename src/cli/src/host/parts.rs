//! The requests that find and remove the *parts* of a host: its replica, its node and its admin keys. Each part is named
//! by an ID that is never used again, and removing one that is gone succeeds.

use quilt_api_types::admin_keys::AdminKeys;
use quilt_api_types::hosts::{Host, HostNode, Hosts};
use quilt_api_types::status::Status;
use quilt_host::exit::{self, Failure};
use quilt_host::output;
use quilt_values::{field, well_known};
use reqwest::Method;
use serde_json::{Value, json};

use crate::client::Connection;
use crate::operator::raft::{self, CHANGE_TIMEOUT};

pub(crate) const HOSTS: &str = "/api/admin/hosts";
pub(crate) const KEYS: &str = "/api/admin/keys";
pub(crate) const NODES: &str = "/api/v1/nodes";

/// Turns the response that something does not exist into `None`.
pub(crate) fn optional<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if matches!(failure(&error), Some(Failure::NotFound(_))) => Ok(None),
        other => other.map(Some),
    }
}

fn failure(error: &anyhow::Error) -> Option<&Failure> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

/// Returns the hosts that have a record. A replica of an earlier release knows none.
pub(crate) fn list_recorded(connection: &Connection) -> anyhow::Result<Vec<Host>> {
    Ok(optional(connection.get::<Hosts>(HOSTS))?.unwrap_or_default().hosts)
}

/// Prints what the removal of a replica does to the quorum, and refuses it if it would cost the majority.
pub(crate) fn check_replica_removal(status: &Status, id: u64) -> anyhow::Result<()> {
    output::note(&raft::effect(status, id, "remove"));
    raft::check_majority_without(status, id)
}

pub(crate) fn remove_replica(connection: &Connection, id: u64) -> anyhow::Result<()> {
    let path = format!("/api/admin/replicas/{id}");
    optional(connection.with_extra_time(CHANGE_TIMEOUT).execute(&Method::DELETE, &path, &()))?;
    output::line(&format!("removed replica {id}"));
    Ok(())
}

/// Returns the Node that has this UID.
pub(crate) fn find_node(connection: &Connection, uid: &str) -> anyhow::Result<Option<Value>> {
    let nodes: Value = connection.get(NODES)?;
    Ok(field::items(&nodes, &["items"]).iter().find(|node| node["metadata"]["uid"] == uid).cloned())
}

/// Prints what the deletion of a node does, with the claims whose data is on it.
pub(crate) fn describe_node_removal(connection: &Connection, node: &HostNode) -> anyhow::Result<()> {
    let name = &node.name;
    let volumes: Value = connection.get("/api/v1/persistentvolumes")?;
    let claims: Vec<_> = field::items(&volumes, &["items"]).iter().filter_map(|it| find_claim_on(it, name)).collect();

    output::note(&format!("delete node {name}: its Pods are replaced on other nodes"));
    for claim in &claims {
        output::note(&format!("warning: claim {claim} loses its data, which is on {name}"));
    }
    if !claims.is_empty() {
        output::note(&format!(
            "afterwards, restore the claims from their backups: quiltd backup volume restore --node {name}"
        ));
    }
    Ok(())
}

/// Returns `NAMESPACE/NAME` of the claim of a volume, if no other node than this one can reach the volume.
fn find_claim_on(volume: &Value, node: &str) -> Option<String> {
    let is_only_here = |term: &Value| {
        let names_node = |rule: &Value| {
            rule["key"] == well_known::HOSTNAME && rule["operator"] == "In" && rule["values"] == json!([node])
        };
        field::items(term, &["matchExpressions"]).iter().any(names_node)
    };
    let terms = field::items(volume, &["spec", "nodeAffinity", "required", "nodeSelectorTerms"]);
    let is_pinned = !terms.is_empty() && terms.iter().all(is_only_here);

    let csi = &volume["spec"]["csi"];
    let is_directory = csi["driver"] == well_known::LOCAL_VOLUMES && csi["volumeAttributes"]["node"] == node;
    if volume["status"]["phase"] != "Bound" || !(is_pinned || is_directory) {
        return None;
    }

    let claim = &volume["spec"]["claimRef"];
    Some(format!("{}/{}", claim["namespace"].as_str()?, claim["name"].as_str()?))
}

pub(crate) fn remove_node(connection: &Connection, HostNode { name, uid }: &HostNode) -> anyhow::Result<()> {
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
    optional(connection.execute(&Method::DELETE, &format!("{NODES}/{name}"), &options))?;
    output::line(&format!("deleted node {name}"));
    Ok(())
}

pub(crate) fn describe_revocation(all: &AdminKeys, ids: &[String]) {
    for key in all.keys.iter().filter(|key| ids.contains(&key.id)) {
        output::note(&format!("revoke key {}: no copy of it works any more", output::printable(&key.name)));
    }
}

/// Revokes admin keys. The key of the connection goes last, and the last permanent key of the control plane stays.
pub(crate) fn revoke_keys(connection: &Connection, ids: &[String]) -> anyhow::Result<()> {
    let AdminKeys { mut keys, own_id, .. } = connection.get(KEYS)?;
    keys.retain(|key| ids.contains(&key.id));
    keys.sort_by_key(|key| key.id == own_id);

    for key in keys {
        let name = output::printable(&key.name);
        match optional(connection.execute(&Method::DELETE, &format!("{KEYS}/{}", key.id), &())) {
            Ok(_) => output::line(&format!("revoked key {name}")),
            Err(error) if matches!(failure(&error), Some(Failure::Refused(_))) => output::note(&format!(
                "warning: the key {name} stays valid: {}; make another with quiltd operator keys create, and revoke {}",
                exit::first_line(&error),
                key.id
            )),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_lost_only_if_no_other_node_reaches_its_volume() {
        let pinned = |nodes: &[&str]| {
            let rule = json!({"key": well_known::HOSTNAME, "operator": "In", "values": nodes});
            json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}})
        };
        let directory =
            |node| json!({"csi": {"driver": well_known::LOCAL_VOLUMES, "volumeAttributes": {"node": node}}});

        for (mut spec, phase, is_lost) in [
            (directory("a"), "Bound", true),
            (directory("a"), "Released", false),
            (directory("b"), "Bound", false),
            (pinned(&["a"]), "Bound", true),
            (pinned(&["a", "b"]), "Bound", false),
            (json!({"nfs": {}}), "Bound", false),
        ] {
            spec["claimRef"] = json!({"namespace": "shop", "name": "data"});
            let found = find_claim_on(&json!({"spec": spec, "status": {"phase": phase}}), "a");
            assert_eq!(found.as_deref(), is_lost.then_some("shop/data"), "{spec} {phase}");
        }
    }
}
