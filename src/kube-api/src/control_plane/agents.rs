//! [`agents_without`]: finds the agents (quiltd's own node daemons) that do not have the current CA of the control
//! plane yet.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use quilt_proto::KeyPrefix;
use quilt_raft::{ReadError, View};
use quilt_values::well_known;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Roster;
use crate::store::{TENANT_RANGE_GROUP, corrupt, visit};

/// The most agents that are listed by name.
const NAMED_MAX: usize = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentsWithout {
    /// The number of all agents.
    pub agents: usize,
    /// The number of agents that lack the current CA, or whose release is too old to report which CA they have.
    pub without: usize,
    /// The first hundred of the agents that `without` counts, as `CLUSTER/NODE`.
    pub named: Vec<String>,
}

#[derive(Deserialize)]
struct Node {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// Reads the nodes of all clusters. `ca` is the SHA-256 of the current CA file. In a large control plane this takes a
/// second.
///
/// # Errors
/// When `view` cannot be read.
pub fn agents_without(view: &View, ca: &str) -> Result<AgentsWithout, ReadError> {
    let mut found = AgentsWithout::default();
    Roster::visit_nodes(view, |cluster, node: Node| {
        let Metadata { name, labels, annotations } = node.metadata;
        if labels.get(well_known::AGENT).is_none_or(|agent| agent != "true") {
            return;
        }

        found.agents += 1;
        if annotations.get(well_known::CA_SHA256).is_none_or(|own| own != ca) {
            found.without += 1;
            if found.named.len() < NAMED_MAX {
                found.named.push(format!("{cluster}/{name}"));
            }
        }
    })?;

    Ok(found)
}

impl Roster {
    /// Calls `each` with the ID of the cluster and the Node, for the nodes of all clusters.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn visit_nodes<T: DeserializeOwned>(view: &View, mut each: impl FnMut(&str, T)) -> Result<(), ReadError> {
        let mut clusters = Vec::new();
        if let Ok(prefix) = KeyPrefix::resource("", TENANT_RANGE_GROUP, "clusters") {
            visit(view, &prefix, |key, _| {
                clusters.push(key.parts().name.to_owned());
                Ok(ControlFlow::Continue(()))
            })?;
        }

        for cluster in clusters {
            let Ok(prefix) = KeyPrefix::resource(&cluster, "", "nodes") else { continue };
            let read = visit(view, &prefix, |key, record| {
                each(&cluster, serde_json::from_slice(&record.value).map_err(|error| corrupt(key, &error))?);
                Ok(ControlFlow::Continue(()))
            });
            match read {
                // The cluster is being deleted.
                Err(ReadError::Dropped) => {}
                read => read?,
            }
        }

        Ok(())
    }
}
