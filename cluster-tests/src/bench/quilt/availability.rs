//! [`Availability`]: a snapshot of the nodes' readiness and of the placements. Neither may change when a leader is lost
//! while all nodes are alive.
//!
//! A *placement* is one replica of a workload on a node, which Kubernetes calls a Pod.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::Value;

use crate::client::{Client, Credential};
use crate::cluster::{Cluster, elements, items, text};

/// Returns a client with the tenant's key as a bearer token, which the Kubernetes API of its clusters accepts as well.
pub(in crate::bench) fn tenant(cluster: &Cluster, server: u16) -> Result<Client> {
    Ok(cluster.tenant(server)?.with(Credential::Bearer(cluster.manifest().api_key.clone())))
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// The status of each node's condition Ready, and the time of its last transition.
    ready: BTreeMap<String, (String, String)>,
    /// The node of each placement.
    pub places: BTreeMap<String, String>,
}

impl Availability {
    /// Reads the snapshot from the replica `server`. `id` is the id of the cluster that the nodes have joined.
    pub async fn read(cluster: &Cluster, server: u16, id: &str) -> Result<Self> {
        let client = tenant(cluster, server)?;
        let nodes = client.get(&format!("/clusters/{id}/api/v1/nodes")).await?.expect(200)?;
        let ready = |node: &Value| {
            let ready = elements(&node["status"]["conditions"]).find(|condition| condition["type"] == "Ready");
            let field = |name: &str| ready.map(|ready| text(&ready[name])).unwrap_or_default();
            (text(&node["metadata"]["uid"]), (field("status"), field("lastTransitionTime")))
        };

        let placements = client.get(&format!("/api/clusters/{id}/placements")).await?.expect(200)?;
        let place = |placement: &Value| (text(&placement["id"]), text(&placement["node_id"]));

        Ok(Self {
            ready: items(&nodes).map(ready).collect(),
            places: elements(&placements["placements"]).map(place).collect(),
        })
    }

    /// Returns the number of nodes that are ready.
    #[must_use]
    pub fn ready(&self) -> usize {
        self.ready.values().filter(|(status, _)| status == "True").count()
    }

    /// Returns two counts: the nodes that were ready and have not stayed ready until `later`, and the placements that
    /// no longer have the same node.
    #[must_use]
    pub fn lost(&self, later: &Self) -> (usize, usize) {
        let ready = self.ready.iter().filter(|(_, (status, _))| status == "True");
        let lost_nodes = ready.filter(|(id, ready)| later.ready.get(*id) != Some(ready)).count();
        let moved_placements = self.places.iter().filter(|(id, node)| later.places.get(*id) != Some(node)).count();
        (lost_nodes, moved_placements)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that has become ready again in between still counts as lost, and so does a placement that is gone.
    #[test]
    fn what_came_back_was_lost() {
        let availability = |since: &str, node: &str| Availability {
            ready: [("a", "True", since), ("b", "False", "1")]
                .map(|(id, status, since)| (id.to_owned(), (status.to_owned(), since.to_owned())))
                .into(),
            places: [("p".to_owned(), node.to_owned())].into(),
        };

        let before = availability("1", "a");
        assert_eq!(before.ready(), 1);
        assert_eq!(before.lost(&before), (0, 0));
        assert_eq!(before.lost(&availability("2", "b")), (1, 1));
        assert_eq!(before.lost(&Availability::default()), (1, 1));
    }
}
