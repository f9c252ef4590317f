//! Distinguishes the responses of the node's own control plane from those of a proxy, or of another control plane.
//!
//! This matters because the agent stops pods on the strength of a response: an empty list of Pods, or a 401 that says
//! that the node was removed.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use quilt_api_types::agents::UnknownNode;
use quilt_api_types::service::ErrorBody;
use quilt_durable as durable;
use ring::digest::{SHA256, digest};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;
use tracing::warn;

use crate::host::identity::{DataDirectory, Identity};

const FILE: &str = "control-plane";
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Why the agent does not act on a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Error)]
pub(crate) enum Doubt {
    #[error("the response with status {0} is not from the control plane: check the proxy in front of it")]
    Foreign(u16),
    #[error(
        "the node's token was refused without a reason: check that proxies pass X-Quilt-Node-Token on unchanged; \
         if the node was deleted on replicas of 0.4.0, restart the agent with a new join token"
    )]
    Unexplained,
    #[error(
        "the control plane has never accepted this node: check where --server leads; \
         if it was restored without the node, or the node was deleted, restart the agent with a new join token"
    )]
    OtherControlPlane,
}

/// The body of a successful response.
pub(crate) trait Answer: DeserializeOwned + Serialize + Default + PartialEq {}

impl<T: DeserializeOwned + Serialize + Default + PartialEq> Answer for T {}

/// Parses the body of a success. The body must have at least one expected field: all fields have defaults, so any JSON
/// object would otherwise pass for an empty list of Pods.
pub(super) fn parse_answer<T: Answer>(bytes: &[u8]) -> serde_json::Result<T> {
    let answer: T = serde_json::from_slice(bytes)?;
    if answer != T::default() {
        return Ok(answer);
    }

    let sent: BTreeMap<String, IgnoredAny> = serde_json::from_slice(bytes)?;
    let fields = json!(answer);
    if sent.keys().any(|name| fields.get(name).is_some()) {
        Ok(answer)
    } else {
        Err(serde::de::Error::custom("it has none of the expected fields"))
    }
}

/// Parses the body of an error, if it has the form of the Quilt API.
pub(super) fn parse_refusal(bytes: &[u8]) -> Option<ErrorBody> {
    let body: ErrorBody = serde_json::from_slice(bytes).ok()?;
    (!body.error_code.is_empty() && !body.request_id.is_empty()).then_some(body)
}

/// What the agent remembers in order to decide whether a response comes from its own control plane.
#[derive(Debug)]
pub(super) struct Evidence {
    file: PathBuf,
    /// The id of the control plane that has last accepted the node.
    control_plane: Mutex<Option<String>>,
    warned_at: Mutex<HashMap<Doubt, Instant>>,
}

impl Evidence {
    pub(super) fn load(data: &DataDirectory) -> Self {
        let file = data.join(FILE);
        let control_plane = Mutex::new(std::fs::read_to_string(&file).ok());
        Self { file, control_plane, warned_at: Mutex::default() }
    }

    /// Remembers the ID of the control plane that has just accepted a request of the node.
    pub(super) fn record_acceptance(&self, control_plane: &str) {
        let mut known = self.control_plane.lock().unwrap_or_else(PoisonError::into_inner);
        if known.as_deref() == Some(control_plane) {
            return;
        }

        if let Some(former) = known.replace(control_plane.to_owned()) {
            warn!(former, current = control_plane, "the control plane has a new id, as after a restore: following it");
        }
        if let Err(error) = durable::replace(&self.file, control_plane.as_bytes()) {
            warn!(file = %self.file.display(), %error, "cannot store the id of the control plane");
        }
    }

    /// Succeeds if a 401 proves that `node` was removed.
    pub(super) fn check_removal(&self, refusal: &ErrorBody, node: &Identity) -> Result<(), Doubt> {
        let received = refusal.details.as_ref().and_then(|details| details.received.as_ref());
        let statement = UnknownNode::deserialize(received.unwrap_or(&Value::Null)).map_err(|_| Doubt::Unexplained)?;

        let is_about_node = statement.cluster_id == node.cluster
            && statement.node_id == node.node_id
            && statement.token_sha256 == hex::encode(digest(&SHA256, node.token.as_bytes()));
        if !is_about_node {
            return Err(Doubt::Unexplained);
        }

        let known = self.control_plane.lock().unwrap_or_else(PoisonError::into_inner);
        if *known == Some(statement.control_plane) { Ok(()) } else { Err(Doubt::OtherControlPlane) }
    }

    /// Logs each doubt at most once a minute.
    pub(super) fn log_doubt(&self, server: &str, doubt: Doubt) {
        let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
        if warned_at.get(&doubt).is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            warned_at.insert(doubt, Instant::now());
            warn!(server, "{doubt}; Pods keep running");
        }
    }
}
