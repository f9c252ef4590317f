//! `POST .../storage`: an agent reports its CSI drivers. This writes what a kubelet would write: the CSINode, and in
//! the Node the drivers' topology labels, their node ids, and the volumes in use.

use quilt_api_types::Strings;
use quilt_api_types::storage::{CsiDriver, NodeStorage, StorageAccepted};
use quilt_kube_api::access::authn::secret::fresh_id;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{CSI_NODES, NODES};
use quilt_kube_api::write::admission::Part;
use quilt_values::summary::ATTACH_MANAGED;
use quilt_values::{field, names};
use serde_json::{Map, Value, json};

use crate::request::call::Call;
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::resources::node_report::labels::is_own_label;
use crate::response::refuse::clip;
use crate::response::reply::Reply;

/// The annotation of a Node that has the node id for each driver. Some attachers and drivers read it instead of the
/// CSINode.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
const NODE_ID_BYTES_MAX: usize = 256;
const TOPOLOGY_KEYS_MAX: usize = 32;

pub(crate) async fn report(
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(drop)).await?;
    let NodeStorage { drivers, volumes_in_use } = fields::read(body)?;
    let uid = fresh_id();

    let written = call.write(|view| {
        let agent = call.agent(view, cluster, node)?;
        let name = agent.node.name();
        let before = CSI_NODES.get(view, cluster, "", name)?;
        let known = before.as_ref().map_or(&[][..], |before| field::items(&before.value, &["spec", "drivers"]));

        let mut changed = agent.node.value.clone();
        let (entries, refused) = add_drivers(&mut changed, &drivers, known);
        field::set(&mut changed, &["metadata", "annotations", ATTACH_MANAGED], "true");
        let in_use = (!volumes_in_use.is_empty()).then(|| json!(volumes_in_use));
        field::set_or_remove(&mut changed, &["status", "volumesInUse"], in_use);
        let node_plan =
            ObjectTarget::new(call, agent.authorized(), NODES.kind(), "", name).update(view, Part::Whole, |node| {
                node.clone_from(&changed);
                Ok(())
            })?;

        let fill = |object: &mut Value| {
            let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node});
            field::set(object, &["metadata", "ownerReferences"], vec![owner]);
            field::set(object, &["spec", "drivers"], entries.clone());
        };
        let target = ObjectTarget::new(call, agent.authorized(), CSI_NODES.kind(), "", name);
        let csi_node_plan = if before.is_some() {
            target.update(view, Part::Whole, |object| {
                fill(object);
                Ok(())
            })?
        } else {
            let mut new =
                json!({"apiVersion": CSI_NODES.api_version, "kind": CSI_NODES.kind, "metadata": {"name": name}});
            fill(&mut new);
            target.create(view, new, &uid)?
        };

        let both = match (node_plan, csi_node_plan) {
            (plan, WritePlan::Unchanged(_)) | (WritePlan::Unchanged(_), plan) => plan,
            (plan, WritePlan::Commit(change)) => plan.with_compares(change.compares).with_ops(change.ops),
        };
        call.record_reply(both.map(|_| StorageAccepted { refused }), Reply::ok)
    });
    Ok(Reply::ok(&written.await?.answer))
}

/// Gives the Node the labels and ids of the valid drivers. Returns their entries for the CSINode, and why the other
/// drivers are refused.
///
/// `known` has the entries of the stored CSINode. As with a kubelet, the labels of a driver stay when the driver is
/// gone.
fn add_drivers(node: &mut Value, drivers: &[CsiDriver], known: &[Value]) -> (Vec<Value>, Strings) {
    let mut entries = Vec::new();
    let mut ids = Strings::new();
    let mut refused = Strings::new();
    for driver in drivers {
        let topology = driver.topology.clone().unwrap_or_default();
        let mut entry = json!({"name": driver.name, "nodeID": driver.node_id});
        entry["topologyKeys"] = json!((!topology.is_empty()).then(|| Vec::from_iter(topology.keys())));
        if let Some(count) = driver.volumes_max.filter(|count| *count > 0) {
            entry["allocatable"] = json!({"count": count.min(i32::MAX.into())});
        }

        // These fields of a CSINode are immutable, so a known driver that reports other values for them is refused.
        let differs = |old: &Value| ["nodeID", "topologyKeys"].iter().any(|key| old[key] != entry[key]);
        let problem = find_problem(node, driver, &topology).or_else(|| {
            let has_changed = known.iter().any(|old| old["name"] == entry["name"] && differs(old));
            (has_changed || ids.contains_key(&driver.name)).then(|| "it is registered with other values".to_owned())
        });
        if let Some(problem) = problem {
            refused.insert(clip(&driver.name), problem);
            continue;
        }

        for (key, value) in topology {
            field::set(node, &["metadata", "labels", &key], value);
        }
        ids.insert(driver.name.clone(), driver.node_id.clone());
        entries.push(entry);
    }

    let ids = (!ids.is_empty()).then(|| json!(ids).to_string().into());
    field::set_or_remove(node, &["metadata", "annotations", NODE_IDS], ids);
    (entries, refused)
}

/// Returns why a driver cannot be registered on this node.
fn find_problem(node: &Value, driver: &CsiDriver, topology: &Strings) -> Option<String> {
    if driver.name.len() > 63 || !names::dns1123_subdomain(&driver.name.to_ascii_lowercase()).is_empty() {
        return Some("its name must be a domain name of at most 63 characters".to_owned());
    } else if !(1..=NODE_ID_BYTES_MAX).contains(&driver.node_id.len()) {
        return Some(format!("its node ID must have 1 to {NODE_ID_BYTES_MAX} bytes"));
    } else if topology.len() > TOPOLOGY_KEYS_MAX {
        return Some(format!("its topology must have at most {TOPOLOGY_KEYS_MAX} keys"));
    }

    topology.iter().find_map(|(key, value)| match field::text(node, &["metadata", "labels", key]) {
        Some(own) if own == value => None,
        Some(own) => Some(format!("its topology has {key}={}, but the Node has the value {own}", clip(value))),
        None => {
            (!is_own_label(key, value)).then(|| format!("a node cannot set the label {}={}", clip(key), clip(value)))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_driver_that_is_refused_does_not_affect_the_others() {
        let driver = |name: &str, node_id: &str, key: &str| CsiDriver {
            name: name.into(),
            node_id: node_id.into(),
            topology: Some([(key.to_owned(), "a".to_owned())].into()),
            volumes_max: Some(3),
        };
        let drivers = [
            driver("Good.example", "1", "rack"),
            driver("../bad", "1", "rack"),
            driver("no-id", "", "rack"),
            driver("collides", "1", "zone"),
            driver("restricted", "1", "node-restriction.kubernetes.io/pci"),
            driver("reserved", "1", "quilt.sh/role"),
            driver("moved", "2", "rack"),
        ];
        let mut node = json!({"metadata": {"labels": {"zone": "b"}}});
        let known = [json!({"name": "moved", "nodeID": "1", "topologyKeys": ["rack"]})];

        let (entries, refused) = add_drivers(&mut node, &drivers, &known);
        let entry =
            json!({"name": "Good.example", "nodeID": "1", "topologyKeys": ["rack"], "allocatable": {"count": 3}});
        assert_eq!(entries, vec![entry]);
        assert_eq!(refused.len(), drivers.len() - 1);
        assert_eq!(node["metadata"]["labels"], json!({"zone": "b", "rack": "a"}));
        assert_eq!(node["metadata"]["annotations"][NODE_IDS], r#"{"Good.example":"1"}"#);
    }
}
