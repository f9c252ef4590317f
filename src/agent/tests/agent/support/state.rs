//! The data of the fake control plane: the Pods that it has placed, the requests that it has received, and the settings
//! with which a test changes its behaviour.
//!
//! A *placement* binds a Pod to the agent's node. The agent sends a *report* of the Pod's status for each placement.

use std::collections::BTreeMap;

use http::Method;
use serde_json::Value;

/// The state of the control plane, which all its replicas share. Tests read and change it directly.
#[derive(Default, Debug)]
pub(crate) struct State {
    /// The replica's index, the method and the path of each request other than a health probe.
    pub(crate) requests: Vec<(usize, Method, String)>,
    /// The responses to successful registrations, by idempotency key.
    pub(crate) registrations: BTreeMap<String, Value>,
    /// The names of the registered nodes.
    pub(crate) names: Vec<String>,
    /// Whether the node was removed, so that its token is refused.
    pub(crate) removed: bool,
    pub(crate) heartbeats: Vec<Value>,
    pub(crate) events: Vec<Value>,
    /// The HTTP status with which the next request that carries Events is refused, as if by a proxy in front of the
    /// control plane.
    pub(crate) events_refusal: Option<u16>,
    /// The Events of the request that the proxy has refused.
    pub(crate) refused_events: Vec<Value>,
    /// The Pods that are placed on the node, by placement id. Each entry has `pod`, `objects` and `terminating`.
    pub(crate) assignments: BTreeMap<String, Value>,
    /// The reports that the agent has sent, by placement id.
    pub(crate) reports: BTreeMap<String, Vec<Value>>,
    /// The ids of the objects, such as Pods and ConfigMaps, that an agent has downloaded, in order.
    pub(crate) fetched: Vec<String>,
    /// The queries of the requests for objects, including those that wait.
    pub(crate) object_queries: Vec<String>,
    /// The id of an object that is withheld: requests for it wait until this field changes.
    pub(crate) withheld: Option<String>,
    /// Identifies the key that signs service account tokens.
    pub(crate) token_key: String,
    /// Whether the control plane has only the routes of quiltd 0.3.0, which lacks `revisions` and `objects`.
    pub(crate) is_outdated: bool,
    /// How often an agent has requested service account tokens.
    pub(crate) token_requests: usize,
    /// The CA file that the control plane has now.
    pub(crate) ca: Option<String>,
    /// The digest of the CA file that the last heartbeat has reported.
    pub(crate) reported_ca: String,
    /// The value of the header that lists the replicas in the response to a health probe. With `None`, the header is
    /// not sent.
    pub(crate) replicas: Option<String>,
    /// How many health probes (`/readyz`) were answered.
    pub(crate) probes: usize,
}
