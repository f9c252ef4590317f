//! Requests that a replica sends to the Raft leader, and their replies. The services that answer them keep their
//! data only in the leader's memory, or run only on the leader.
//!
//! The messages travel as JSON. During a rolling upgrade, the sender and the receiver may run different releases of
//! `quiltd`. So a field may be added with a default, and none may be renamed or removed.
//!
//! *Cluster time* is the clock that Raft leaders stamp on log entries, and that all replicas share.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::usage::ReportedUsage;

/// A request to one service of the leader.
pub trait LeaderRequest: Serialize + DeserializeOwned + Send + Sync {
    /// The service's name on the wire.
    const SERVICE: &'static str;
    /// The service's reply.
    type Reply: Serialize + DeserializeOwned + Send;
}

/// The name of a Node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeName {
    /// Id of the Node's cluster.
    pub cluster: String,
    /// The Node's name in that cluster.
    pub node: String,
}

/// Reports heartbeats of nodes to the leader, and asks for the time of the last heartbeat of other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatsRequest {
    /// Nodes that have sent a heartbeat.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub beat: Vec<NodeName>,
    /// Nodes whose last heartbeat is asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last: Vec<NodeName>,
    /// The use of CPU and memory that nodes have measured. A leader whose release of `quiltd` predates this field
    /// ignores it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub usage: Vec<ReportedUsage>,
}

impl LeaderRequest for HeartbeatsRequest {
    const SERVICE: &'static str = "heartbeats";
    type Reply = HeartbeatsReply;
}

/// The reply to [`HeartbeatsRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatsReply {
    /// For each node of [`HeartbeatsRequest::last`], its last heartbeat that this leader has received, in seconds since
    /// the Unix epoch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last: Vec<Option<u64>>,
}

/// Asks the leader to write the Events that nodes report about their Pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsRequest {
    /// Id of the cluster that the nodes belong to.
    pub cluster: String,
    /// The reported Events.
    pub events: Vec<PodEvent>,
}

impl LeaderRequest for EventsRequest {
    const SERVICE: &'static str = "events";
    type Reply = Done;
}

/// An Event about a Pod, as its node reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodEvent {
    /// The container that the Event is about, such as `spec.containers{main}`, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field_path: String,
    /// What happened, for people.
    pub message: String,
    /// Name of the Pod.
    pub name: String,
    /// Namespace of the Pod.
    pub namespace: String,
    /// What happened, as one word.
    pub reason: String,
    /// `Normal` or `Warning`.
    pub r#type: String,
    /// Uid of the Pod.
    pub uid: String,
}

/// Asks the controllers and the scheduler of a cluster to do all their work now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconcileRequest {
    /// Id of the cluster.
    pub cluster: String,
}

impl LeaderRequest for ReconcileRequest {
    const SERVICE: &'static str = "reconcile";
    type Reply = Done;
}

/// Asks the scheduler how many Pods of a Workload have to move until they are spread evenly over the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadRequest {
    /// Id of the cluster.
    pub cluster: String,
    /// Uid of the Workload.
    pub workload: String,
    /// The scheduler answers from a state of at least this revision.
    #[serde(default)]
    pub revision: u64,
}

impl LeaderRequest for SpreadRequest {
    const SERVICE: &'static str = "spread";
    type Reply = SpreadReply;
}

/// The reply to [`SpreadRequest`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadReply {
    /// The number of Pods that still have to move, not counting a move that is under way.
    pub moves: u32,
}

/// Asks the scheduler why nodes do not take a pending Pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectionsRequest {
    /// Id of the cluster.
    pub cluster: String,
    /// Uid of the Pod.
    pub pod: String,
    /// The scheduler answers from a state of at least this revision.
    pub revision: u64,
}

impl LeaderRequest for RejectionsRequest {
    const SERVICE: &'static str = "rejections";
    type Reply = RejectionsReply;
}

/// The reply to [`RejectionsRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectionsReply {
    /// Why each node rejects the Pod, keyed by the node's name. Empty unless the Pod waits for a node.
    pub nodes: BTreeMap<String, String>,
}

/// Deletes all that is stored of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropClusterRequest {
    /// Id of the cluster.
    pub cluster: String,
}

impl LeaderRequest for DropClusterRequest {
    const SERVICE: &'static str = "drop-cluster";
    type Reply = Done;
}

/// Reports what a replica has spent of the request budgets of users, and asks for more.
///
/// A budget is a rate limit for all replicas together; the leader hands out parts of it, called *grants*. Requests are
/// counted in periods of fixed length, called *windows*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetRequest {
    /// A random id of the replica's process, which is new after each start. What a process has spent still counts after
    /// it has ended.
    pub process: u64,
    /// One report for each budget.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reports: Vec<BudgetReport>,
}

impl LeaderRequest for BudgetRequest {
    const SERVICE: &'static str = "budgets";
    type Reply = BudgetReply;
}

/// What a replica knows about the budget of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetReport {
    /// Identifies the user and the class of requests.
    pub budget: String,
    /// The number of requests that are allowed in one window.
    pub limit: u32,
    /// Length of a window.
    pub window_ms: u64,
    /// End of the window that the replica counts in, in cluster time. 0 if it knows none.
    #[serde(default)]
    pub ends_ms: u64,
    /// Requests that the replica has served in that window.
    #[serde(default)]
    pub spent: u32,
    /// Requests that the replica may still serve without asking.
    #[serde(default)]
    pub held: u32,
    /// Increases with each report of this budget. The leader ignores a report that arrives after a newer one.
    pub sequence: u64,
    /// Whether the replica needs a larger part of the budget.
    #[serde(default)]
    pub wants: bool,
}

/// The reply to [`BudgetRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetReply {
    /// Identifies the current period of leadership. A new leader knows only what was reported to it.
    pub leader: u64,
    /// One grant for each report, in the order of the reports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<BudgetGrant>,
}

/// The leader's reply to a [`BudgetReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetGrant {
    /// End of the window, in cluster time.
    pub ends_ms: u64,
    /// The number of requests that the leader counts as served by this replica in that window, according to its
    /// reports.
    #[serde(default)]
    pub spent: u32,
    /// Further requests that the replica may serve.
    #[serde(default)]
    pub granted: u32,
    /// The number of requests that are left for other replicas after this grant.
    #[serde(default)]
    pub left: u32,
    /// Whether the replica should wait: nothing is left, but other replicas may give back a part of their grants.
    #[serde(default)]
    pub wait: bool,
    /// Whether the replica has to give back the unused rest of its grant, because little is left.
    #[serde(default)]
    pub give_back: bool,
}

/// The empty reply of services that only confirm that the request is done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {}

/// Encodes a request or reply as JSON.
#[must_use]
pub fn encode(message: &impl Serialize) -> Bytes {
    serde_json::to_vec(message).expect("plain data with texts as keys has a JSON form").into()
}

/// Reads a request or reply.
///
/// # Errors
/// The bytes are not JSON, or a field is missing or has another type.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice(bytes)
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    /// Checks that `message` is sent as exactly `bytes`, and read from them.
    fn travels_as<T: Serialize + DeserializeOwned + Debug + PartialEq>(message: &T, bytes: &str) {
        assert_eq!(encode(message), bytes);
        assert_eq!(decode::<T>(bytes.as_bytes()).expect("readable"), *message);
    }

    /// The bytes that `quiltd` 0.1.0 sends and reads. They must not change while replicas of that release can be
    /// members.
    #[test]
    fn messages_have_the_bytes_of_the_first_release() {
        let node = |node: &str| NodeName { cluster: "default".into(), node: node.into() };
        let beat = HeartbeatsRequest { beat: vec![node("n1"), node("n2")], ..HeartbeatsRequest::default() };
        travels_as(&beat, r#"{"beat":[{"cluster":"default","node":"n1"},{"cluster":"default","node":"n2"}]}"#);
        travels_as(&HeartbeatsReply::default(), "{}");

        let last = HeartbeatsRequest { last: vec![node("n1")], ..HeartbeatsRequest::default() };
        travels_as(&last, r#"{"last":[{"cluster":"default","node":"n1"}]}"#);
        travels_as(&HeartbeatsReply { last: vec![Some(1_767_866_400), None] }, r#"{"last":[1767866400,null]}"#);

        let event = PodEvent {
            field_path: String::new(),
            message: "Started container main".into(),
            name: "web-1".into(),
            namespace: "default".into(),
            reason: "Started".into(),
            r#type: "Normal".into(),
            uid: "u1".into(),
        };
        let events = EventsRequest { cluster: "default".into(), events: vec![event] };
        travels_as(
            &events,
            r#"{"cluster":"default","events":[{"message":"Started container main","name":"web-1","namespace":"default","reason":"Started","type":"Normal","uid":"u1"}]}"#,
        );

        travels_as(&ReconcileRequest { cluster: "default".into() }, r#"{"cluster":"default"}"#);
        let spread = SpreadRequest { cluster: "default".into(), workload: "w1".into(), revision: 7 };
        travels_as(&spread, r#"{"cluster":"default","workload":"w1","revision":7}"#);
        travels_as(&SpreadReply { moves: 2 }, r#"{"moves":2}"#);
        travels_as(&DropClusterRequest { cluster: "default".into() }, r#"{"cluster":"default"}"#);
        travels_as(&Done {}, "{}");

        let names = [
            HeartbeatsRequest::SERVICE,
            EventsRequest::SERVICE,
            ReconcileRequest::SERVICE,
            SpreadRequest::SERVICE,
            DropClusterRequest::SERVICE,
        ];
        assert_eq!(names, ["heartbeats", "events", "reconcile", "spread", "drop-cluster"]);
    }

    /// Fields that a later release adds are ignored; one of the wrong type is refused.
    #[test]
    fn unknown_fields_are_ignored_and_wrong_types_refused() {
        let later = br#"{"cluster":"default","force":true}"#;
        assert_eq!(decode::<ReconcileRequest>(later).expect("readable").cluster, "default");

        let event = r#"{"message":"m","name":1,"namespace":"d","reason":"Started","type":"Normal","uid":"u"}"#;
        assert!(decode::<PodEvent>(event.as_bytes()).is_err());
        assert!(decode::<PodEvent>(event.replace('1', "null").as_bytes()).is_err());
    }
}
