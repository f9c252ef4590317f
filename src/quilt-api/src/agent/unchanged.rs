//! [`UnchangedHeartbeats`]: recognises heartbeats that change nothing, so that they cost no look at any object.
//!
//! What a heartbeat changes depends on its body and on three records: the cluster, the node token and the Node. If the
//! body is the same as that of an earlier heartbeat that has changed nothing, and the records are as they were then,
//! this one changes nothing either, and its token is still valid.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use quilt_api_types::agents::NodeReport;
use quilt_api_types::field;
use quilt_kube_api::access::authn::secret::Digest;
use quilt_kube_api::access::authn::token::{self, CA_HEADER, NODE_TOKEN_HEADER, internal};
use quilt_proto::{Key, Revision};
use quilt_raft::{ReadError, View};
use serde_json::{Map, Value};

use crate::agent::node_cache::NodeCache;
use crate::request::call::Agent;
use crate::resources::node_report::usage::METRICS;

/// A heartbeat that has changed nothing.
#[derive(Debug)]
pub(crate) struct Unchanged {
    pub(crate) cluster: String,
    /// The name of the Node object.
    pub(crate) node: String,
    node_id: String,
    body: u64,
    /// Everything that it depends on, and the revisions at which that was read.
    records: [(Key, Revision); 3],
}

impl Unchanged {
    /// Whether everything is as it was then.
    pub(crate) fn holds(&self, view: &View) -> Result<bool, ReadError> {
        for (key, revision) in &self.records {
            match view.revision_of(key) {
                Ok(now) if now == Some(*revision) => {}
                Ok(_) | Err(ReadError::Dropped) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

#[derive(Debug, Default)]
pub(crate) struct UnchangedHeartbeats {
    /// By the digest of the node token.
    nodes: NodeCache<Digest, Arc<Unchanged>>,
    hasher: RandomState,
}

impl UnchangedHeartbeats {
    /// Whether a heartbeat with the token of this request was accepted for the node, the last time that one was looked
    /// at.
    pub(crate) fn knows(&self, headers: &HeaderMap, cluster: &str, node_id: &str) -> bool {
        self.of(headers, cluster, node_id).is_some()
    }

    /// The earlier heartbeat that this one repeats.
    pub(crate) fn find(
        &self,
        headers: &HeaderMap,
        cluster: &str,
        node_id: &str,
        body: &Map<String, Value>,
    ) -> Option<Arc<Unchanged>> {
        let known = self.of(headers, cluster, node_id)?;
        (known.body == self.hash(headers, body)?).then_some(known)
    }

    fn of(&self, headers: &HeaderMap, cluster: &str, node_id: &str) -> Option<Arc<Unchanged>> {
        let digest = token::presented(headers, NODE_TOKEN_HEADER)?;
        let known = self.nodes.get(&digest)?;
        (known.cluster == cluster && known.node_id == node_id).then_some(known)
    }

    /// Remembers that a heartbeat with this body changes nothing in `view`.
    pub(crate) fn remember(
        &self,
        headers: &HeaderMap,
        view: &View,
        agent: &Agent,
        body: &Map<String, Value>,
    ) -> Result<(), ReadError> {
        let cluster = agent.entry.cluster.id.as_str();
        let Some((digest, body)) = token::presented(headers, NODE_TOKEN_HEADER).zip(self.hash(headers, body)) else {
            return Ok(());
        };
        let Some(token) = internal(cluster, "nodetokens", digest.as_str()) else { return Ok(()) };
        let Some(token_revision) = view.revision_of(&token)? else { return Ok(()) };
        let unchanged = Unchanged {
            cluster: cluster.to_owned(),
            node: agent.node.name().to_owned(),
            node_id: agent.node.uid().to_owned(),
            body,
            records: [
                (agent.node.key.clone(), agent.node.revision),
                (token, token_revision),
                (agent.entry.key.clone(), agent.entry.revision),
            ],
        };
        self.nodes.insert(digest, Arc::new(unchanged));
        Ok(())
    }

    /// A hash of what a heartbeat reports: everything but the usage and the metrics, which are not stored. `None` if the
    /// usage is not valid. Nodes cannot predict collisions, and would only hide their own changes by one.
    fn hash(&self, headers: &HeaderMap, body: &Map<String, Value>) -> Option<u64> {
        let mut hasher = self.hasher.build_hasher();
        headers.get(CA_HEADER).map(HeaderValue::as_bytes).hash(&mut hasher);
        headers.get(quilt_api_types::restart::HEADER).map(HeaderValue::as_bytes).hash(&mut hasher);
        for (field, value) in body.iter().filter(|(field, _)| *field != METRICS) {
            if field == field!(NodeReport.usage) {
                let valid = value.as_object().is_some_and(|usage| usage.values().all(Value::is_string));
                if valid || value.is_null() {
                    continue;
                }
                return None;
            }
            (field, value.to_string()).hash(&mut hasher);
        }
        Some(hasher.finish())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Only the usage and the metrics make no difference, the former as long as it is valid.
    #[test]
    fn heartbeats_are_compared_without_their_usage() {
        let heartbeats = UnchangedHeartbeats::default();
        let hash = |body: Value| heartbeats.hash(&HeaderMap::new(), body.as_object().expect("an object"));
        let ready = hash(json!({"state": "ready"}));
        assert!(ready.is_some());
        assert_eq!(hash(json!({"state": "ready", "usage": {"cpu": "5m"}})), ready);
        assert_eq!(hash(json!({"state": "ready", "metrics": {"window_ms": 7}})), ready);
        assert_eq!(hash(json!({"state": "ready", "usage": {"cpu": 5}})), None);
        for other in
            [json!({"state": "not_ready"}), json!({"state": "ready", "labels": {}}), json!({"states": "ready"})]
        {
            assert_ne!(hash(other), ready);
        }
    }
}
