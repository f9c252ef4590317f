//! [`UnchangedHeartbeats`]: recognises heartbeats that change nothing, without parsing any object.
//!
//! What a heartbeat changes depends on its body, on two of its headers, on its origin, and on three stored records:
//! that of the cluster, that of the *node token* (the credential of the node's agent), and the Node. Suppose that an
//! earlier heartbeat with the same body, headers and origin has changed nothing, and the records still have the same
//! revisions. Then the new heartbeat changes nothing either, and its token is still valid.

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
use crate::agent::peering::Origin;
use crate::request::call::Agent;
use crate::resources::node_report::usage::METRICS;

/// A heartbeat that has changed nothing.
#[derive(Debug)]
pub(crate) struct Unchanged {
    pub(crate) cluster: String,
    /// The name of the Node object.
    pub(crate) node: String,
    node_id: String,
    /// A hash of the heartbeat's body, the two headers and the origin.
    body: u64,
    /// The three records that the heartbeat depends on, with the revisions at which they were read.
    records: [(Key, Revision); 3],
}

impl Unchanged {
    /// Whether the three records still have the same revisions.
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
    /// The last unchanged heartbeat of each node, by the digest of its node token.
    nodes: NodeCache<Digest, Arc<Unchanged>>,
    hasher: RandomState,
}

impl UnchangedHeartbeats {
    /// Whether the token of this request was valid for the node when it was last checked against the store for a
    /// heartbeat.
    pub(crate) fn knows(&self, headers: &HeaderMap, cluster: &str, node_id: &str) -> bool {
        self.find_by_token(headers, cluster, node_id).is_some()
    }

    /// Finds the earlier heartbeat that this one repeats.
    pub(crate) fn find(
        &self,
        headers: &HeaderMap,
        cluster: &str,
        node_id: &str,
        origin: Option<Origin>,
        body: &Map<String, Value>,
    ) -> Option<Arc<Unchanged>> {
        let known = self.find_by_token(headers, cluster, node_id)?;
        (known.body == self.hash(headers, origin, body)?).then_some(known)
    }

    fn find_by_token(&self, headers: &HeaderMap, cluster: &str, node_id: &str) -> Option<Arc<Unchanged>> {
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
        origin: Option<Origin>,
        body: &Map<String, Value>,
    ) -> Result<(), ReadError> {
        let cluster = agent.entry.cluster.id.as_str();
        let Some((digest, body)) = token::presented(headers, NODE_TOKEN_HEADER).zip(self.hash(headers, origin, body))
        else {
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

    /// Hashes what a heartbeat reports: the headers about the agent's CA and about restarts, and the body without
    /// `usage` and `metrics`, which are not stored. `None` if `usage` is not valid.
    ///
    /// The hash is randomly keyed, so nodes cannot predict collisions. A collision would only make the replica ignore a
    /// change that the same node has reported.
    fn hash(&self, headers: &HeaderMap, origin: Option<Origin>, body: &Map<String, Value>) -> Option<u64> {
        let mut hasher = self.hasher.build_hasher();
        origin.hash(&mut hasher);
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

    /// Of all fields, only `usage` and `metrics` do not affect the hash. An invalid `usage` gives no hash at all.
    #[test]
    fn heartbeats_are_compared_without_their_usage() {
        let heartbeats = UnchangedHeartbeats::default();
        let hash = |body: Value| heartbeats.hash(&HeaderMap::new(), None, body.as_object().expect("an object"));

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
