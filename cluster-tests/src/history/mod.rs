//! The history of a run: every request with its beginning and its end, and everything that watches delivered.
//!
//! The clients of [`workload`](crate::workload) record it, in one process and so with one monotonic clock, and the
//! [oracle](crate::oracle) checks it for consistency without any other input. A history has only the clients' view: it
//! contains nothing from inside the servers, and its types encode no rule of the product.

mod file;
mod recorder;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use file::{Damaged, load, save};
pub use recorder::{Pending, Recorder, Recording};

/// A `resourceVersion`.
pub type Revision = u64;

/// A time in microseconds since the start of the history.
pub type Micros = u64;

/// An index into [`History::operations`].
pub type OperationId = u64;

/// A set of objects of one kind, which clients list and watch. Every change in it is watched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collection {
    /// The collection's path in the API, for example `/api/v1/namespaces/x/configmaps`.
    pub path: String,
    pub writers: Writers,
}

/// Who changes the objects of a collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Writers {
    /// Only the clients of this history write. A change that none of them made is a violation.
    Ours,
    /// Controllers write too. They may change everything but the values that clients wrote.
    Shared,
}

/// The identity of an object that a request addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Object {
    /// An index into [`History::collections`].
    pub collection: u16,
    /// `name`, or `namespace/name` if the collection spans namespaces.
    pub name: String,
}

/// A version of an object in an answer or an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// `name`, or `namespace/name` if the collection spans namespaces.
    pub name: String,
    pub uid: String,
    /// The `resourceVersion`, or 0 if the API does not return it.
    pub revision: Revision,
    /// The text that a client wrote into the object and that identifies the write, or an empty string.
    pub value: String,
    /// The label `group`, for selectors.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// A fingerprint: the hash of the whole object except kind and apiVersion.
    pub print: u64,
    /// The fields that the invariants of Pods, Nodes, Deployments and ReplicaSets need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<Facts>,
}

/// The fields of an object that invariants need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Facts {
    Pod {
        /// `spec.nodeName`.
        node: Option<String>,
        /// The sum of its containers' CPU requests.
        cpu_millis: u64,
        /// The sum of its containers' memory requests.
        memory_bytes: u64,
        /// Whether the Pod has succeeded or failed, and so uses no resources.
        finished: bool,
        terminating: bool,
        /// The uid of its controller.
        owner: Option<String>,
        /// The uid of the Pod that it replaces. If both are on one node, only one counts against the node's capacity.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaces: Option<String>,
    },
    Node {
        /// The allocatable CPU, if the Node reports it.
        cpu_millis: Option<u64>,
        /// The allocatable memory, if the Node reports it.
        memory_bytes: Option<u64>,
        /// The allocatable number of Pods, if the Node reports it.
        pods: Option<u64>,
        /// `spec.podCIDR`.
        subnet: Option<String>,
    },
    Deployment {
        /// `spec.replicas`.
        replicas: u64,
        /// The `maxSurge` of its rolling update.
        surge: u64,
    },
    ReplicaSet {
        /// The uid of its controller.
        owner: Option<String>,
        /// `spec.replicas`.
        replicas: u64,
    },
}

/// The filter of a list or a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    /// `labelSelector=group=…`.
    Group(String),
    /// `fieldSelector=metadata.name=…`.
    Name(String),
}

impl Selector {
    /// Whether an object with this name and this label `group` matches the selector.
    #[must_use]
    pub fn chooses(&self, name: &str, group: &str) -> bool {
        match self {
            Self::Group(wanted) => group == wanted,
            Self::Name(wanted) => name.rsplit('/').next() == Some(wanted),
        }
    }
}

/// How recent the state must be that a read returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// No `resourceVersion`: includes everything that was acknowledged before.
    Latest,
    /// `resourceVersion=0` or `consistency=stale`: any state, but never older than a previous one of the same replica.
    Any,
    /// `resourceVersion=N`: at least that revision.
    AtLeast(Revision),
    /// `resourceVersion=N&resourceVersionMatch=Exact`: exactly that revision.
    Exactly(Revision),
}

/// Which part of a list a request asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Page {
    Whole,
    First,
    /// The page after the one that the operation with this id got.
    #[serde(rename = "Behind")]
    After(OperationId),
}

/// What a client asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// POST of an object.
    Create {
        object: Object,
        /// The value to write. It is unique in the history, unless the request repeats an earlier one with the same
        /// key.
        value: String,
        /// The `Idempotency-Key` it was sent with.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key: Option<String>,
    },
    /// PUT of an object.
    Update {
        object: Object,
        /// The value to write, which is unique in the history.
        value: String,
        /// The `resourceVersion` that the object must have.
        expected: Option<Revision>,
    },
    /// PATCH without a precondition.
    Patch {
        object: Object,
        /// The value to write, which is unique in the history.
        value: String,
    },
    Delete {
        object: Object,
        /// The `resourceVersion` that the object must have.
        expected: Option<Revision>,
    },
    Get {
        object: Object,
        freshness: Freshness,
    },
    List {
        collection: u16,
        selector: Option<Selector>,
        freshness: Freshness,
        page: Page,
    },
    /// POST of a join token, the credential with which new nodes register.
    IssueToken {
        /// The history's name for the token. The server never sees it.
        token: String,
        uses: u64,
        /// The token's lifetime, or `None` if it outlasts the run.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_secs: Option<u64>,
    },
    /// Registration of a node with a join token.
    Join {
        /// The history's name for the token. The server never sees it.
        token: String,
        node: String,
    },
}

impl Request {
    #[must_use]
    pub fn object(&self) -> Option<&Object> {
        match self {
            Self::Create { object, .. }
            | Self::Update { object, .. }
            | Self::Patch { object, .. }
            | Self::Delete { object, .. }
            | Self::Get { object, .. } => Some(object),
            Self::List { .. } | Self::IssueToken { .. } | Self::Join { .. } => None,
        }
    }

    #[must_use]
    pub fn value(&self) -> Option<&str> {
        match self {
            Self::Create { value, .. } | Self::Update { value, .. } | Self::Patch { value, .. } => Some(value),
            _ => None,
        }
    }

    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self, Self::Get { .. } | Self::List { .. })
    }
}

/// How a request ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Object(Seen),
    /// Success without an object. A deletion may return the uid.
    Done {
        uid: String,
    },
    /// A list, or one page of it.
    Items {
        revision: Revision,
        /// The objects, in the order of the response.
        items: Vec<Seen>,
        /// Whether another page follows.
        more: bool,
    },
    /// An error status.
    Refused {
        code: u16,
        /// Kubernetes' `reason` or Quilt's `error_code`.
        reason: String,
    },
    /// No response, an incomplete one, or one that leaves the result open. The request may have taken effect, or may
    /// yet do so.
    Unknown {
        /// What the client got instead.
        why: String,
    },
}

impl Outcome {
    #[must_use]
    pub fn succeeded(&self) -> bool {
        matches!(self, Self::Object(_) | Self::Done { .. } | Self::Items { .. })
    }
}

/// One request with its times and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Its index in the history.
    pub id: OperationId,
    pub client: u16,
    pub replica: u16,
    /// A time before the first byte was sent.
    pub invoked: Micros,
    /// A time after the last byte was read, or when the client gave up.
    pub returned: Micros,
    pub request: Request,
    pub outcome: Outcome,
}

/// Where a watch starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// The watch starts after this revision: the last one that the watch's previous connection reached, or a revision
    /// that the client chose.
    #[serde(rename = "Behind")]
    After(Revision),
    /// The watch starts after the revision of a list. The fields are the id of the list request and that revision.
    #[serde(rename = "BehindList")]
    AfterList(OperationId, Revision),
    /// The watch starts with the current state, which ends with a bookmark (`sendInitialEvents`).
    InitialEvents,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    Added,
    Modified,
    Deleted,
}

/// One line of a watch's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Line {
    Event {
        kind: EventKind,
        seen: Seen,
        /// A hash of the object's bytes as received.
        bytes: u64,
    },
    Bookmark {
        /// The revision up to which all events have been delivered.
        revision: Revision,
        /// Whether it ends the initial events.
        initial_end: bool,
    },
    /// An error in the stream.
    Error { code: u16, message: String },
}

/// A line of a watch with its time of arrival.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// When the client read the line.
    pub at: Micros,
    pub line: Line,
}

/// How a connection of a watch ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The server closed the connection normally.
    Closed,
    /// The connection failed with this error.
    Broken(String),
    /// The client closed the connection, during the run or at its end.
    Left,
    /// The server refused the watch with this status.
    Refused { code: u16, message: String },
}

/// One watch request to one replica, with all that it delivered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub replica: u16,
    /// When the watch was requested.
    pub opened: Micros,
    pub start: Start,
    pub frames: Vec<Frame>,
    pub end: End,
    pub ended: Micros,
}

/// How a client reads its watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reader {
    /// The client reads as fast as it can, through one replica.
    Pinned,
    /// The client reads as fast as it can, through any replica.
    Roaming,
    Slow,
}

/// The watch of one client: a sequence of connections. Each continues where the previous one ended, unless its `start`
/// says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// Its index in the history.
    pub id: u32,
    /// An index into [`History::collections`].
    pub collection: u16,
    pub selector: Option<Selector>,
    pub reader: Reader,
    /// The connections, oldest first.
    pub connections: Vec<Connection>,
    /// A revision that the watch had to reach before the end of the run.
    pub awaited: Option<Revision>,
}

/// Several changes that were made in one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// The request that made the changes, if it came from a client of this history.
    pub operation: Option<OperationId>,
    /// The revisions of the changes, as far as they are known, in order.
    pub revisions: Vec<Revision>,
}

/// A new epoch, which an operator begins by recovering the control plane with a possible loss of writes. Watches and
/// paged lists at lower revisions must start again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// The earliest time at which the epoch may have begun.
    pub begun: Micros,
    /// The first revision of the epoch. The revisions just before it are lost.
    pub revision: Revision,
}

/// Everything that the clients of one run saw.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub seed: u64,
    pub collections: Vec<Collection>,
    /// The requests, in the order in which they began.
    pub operations: Vec<Operation>,
    pub streams: Vec<Stream>,
    pub transactions: Vec<Transaction>,
    pub epochs: Vec<Epoch>,
    /// Remarks of the harness about the run, keyed by topic.
    pub notes: BTreeMap<String, String>,
}

impl History {
    /// Returns the number of successful requests.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.operations.iter().filter(|operation| operation.outcome.succeeded()).count()
    }

    #[must_use]
    pub fn operation(&self, id: OperationId) -> Option<&Operation> {
        let index = self.operations.binary_search_by_key(&id, |operation| operation.id).ok()?;
        self.operations.get(index)
    }

    /// Whether `revision` is older than an epoch that had begun by the time `by`.
    #[must_use]
    pub fn is_of_an_epoch_before(&self, revision: Revision, by: Micros) -> bool {
        self.epochs.iter().any(|epoch| epoch.begun <= by && revision < epoch.revision)
    }

    /// Returns the number of events that watches delivered.
    #[must_use]
    pub fn events(&self) -> usize {
        let frames =
            self.streams.iter().flat_map(|stream| &stream.connections).flat_map(|connection| &connection.frames);
        frames.filter(|frame| matches!(frame.line, Line::Event { .. })).count()
    }
}
