//! [`AgentNetworks`]: an index of which agents in a cluster have a Pod network, and so carry the traffic of Services
//! and enforce network policies.
//!
//! An *agent* is this project's alternative to the kubelet.

use std::collections::HashSet;

use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{ReadError, View};
use quilt_values::well_known::{AGENT, POD_NETWORK};

use crate::store::index::Index;
use crate::store::{NODES, Store, contains};

/// The keys of the Nodes that agents run, by whether they have a Pod network.
#[derive(Debug, Default)]
pub(super) struct AgentNetworks {
    with_network: HashSet<Key>,
    without_network: HashSet<Key>,
}

/// Returns the number of agents that have a Pod network, and the number that run Pods without one.
pub(crate) fn count(store: &Store, view: &View, cluster: &str) -> Result<(usize, usize), ReadError> {
    // All requests share the index, so it must not see uncommitted writes. `view` may include some, such as those for
    // the earlier objects of a manifest that is being applied.
    let committed = view.at(view.revision())?;
    store.agent_networks.newest(&committed, cluster, |nodes| (nodes.with_network.len(), nodes.without_network.len()))
}

impl Index for AgentNetworks {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        NODES.prefix(cluster)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        self.with_network.remove(&key);
        self.without_network.remove(&key);

        // Only the control plane writes the annotation `POD_NETWORK` and the label `AGENT`, so searching the bytes is
        // enough and the Node need not be parsed.
        let has = |name| record.is_some_and(|record| contains(&record.value, format!(r#""{name}":"true""#).as_bytes()));
        if has(POD_NETWORK) {
            self.with_network.insert(key);
        } else if has(AGENT) {
            self.without_network.insert(key);
        }

        Ok(())
    }
}
