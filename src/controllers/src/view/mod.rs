//! The inputs of a reconcile. A [`View`] has the cached objects of a cluster, the leader's in-memory state (such as the
//! heartbeats of nodes) and the cluster's settings, and loads whole objects from the replica's own state. A
//! [`ReconcileContext`] has the time and random numbers. A *plan* is the transaction that a reconcile returns.
//!
//! - `work.rs` lists the controllers. A controller and a key are one unit of work.
//! - `entropy.rs` has the seeded random numbers.
//! - `reviews.rs` keeps the answers of admission webhooks and policies between the runs of one reconcile.
//! - `pause.rs` describes the back-off of an owner, such as a ReplicaSet, that keeps repeating its work without
//!   converging.
//! - `brake.rs` limits how fast Pods are evicted from lost nodes.
//! - `ip_range.rs` has the IPv4 network from which Services get their addresses.

pub mod brake;
pub mod entropy;
pub(crate) mod ip_range;
pub(crate) mod pause;
pub(crate) mod reviews;
pub(crate) mod work;

use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use quilt_objects::admission::pod_security::Level;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::hooks;
use quilt_objects::rules::validate::Rules;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use self::brake::Brake;
use self::entropy::Entropy;
use self::ip_range::Range;
use self::pause::Pause;
use self::reviews::AccountReviews;
use crate::cache::object::Object;
use crate::cache::tally;
pub use crate::cache::{Change, Cluster, Unresolvable};
use crate::memory::heartbeats::Heartbeats;
use crate::memory::scaling::ScalingHistory;
use crate::typed::{Kind, Loaded};

/// Most objects that one plan writes; the next plan writes the rest. Keeps a transaction far below the limits of the
/// state machine (5,000 operations, 1 MiB).
pub const WRITES_MAX: usize = 200;
/// The most finished Pods that a cluster keeps: the default of Kubernetes' `--terminated-pod-gc-threshold`.
pub(crate) const FINISHED_PODS_MAX: usize = 12_500;

/// The source of whole objects, which is the replica's own state.
pub trait Source: Send + Sync {
    /// Returns the record at `key`.
    ///
    /// # Errors
    /// The state could not be read.
    fn record(&self, key: &Key) -> Result<Option<Record>, LoadError>;

    /// Returns up to `limit` records under `prefix` in key order, starting after `after`. A page may be shorter
    /// although more records follow, so only an empty page marks the end.
    ///
    /// # Errors
    /// The state could not be read.
    fn page(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: u32) -> Result<Vec<(Key, Record)>, LoadError>;

    /// The CAs that Pods verify the API with, in PEM format. `None` if the replica does not know them, as when an
    /// operator has installed a serving certificate from another CA.
    fn root_ca(&self) -> Option<Arc<str>> {
        None
    }
}

/// An object could not be loaded. The reconcile is retried later.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("reading {key:?} failed: {reason}")]
    Read { key: Bytes, reason: String },
    #[error("webhooks and policies could not be read: {reason}")]
    Admission { reason: String },
    #[error("{key:?} is corrupt")]
    Corrupt {
        key: Key,
        #[source]
        source: serde_json::Error,
    },
}

/// The state that a reconcile reads.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub cluster: &'a Cluster,
    pub source: &'a dyn Source,
    pub settings: Settings,
    pub heartbeats: &'a Heartbeats,
    pub brake: &'a Brake,
    pub scaling: &'a ScalingHistory,
    pub urgency: Urgency,
    pub reviews: &'a AccountReviews,
    pub allowance: Allowance<'a>,
    /// The back-off that the reconciled object is in, because it keeps repeating its work without converging.
    pub pause: Option<&'a Pause>,
}

/// How many objects a plan may create. The number is lowered after a plan for the same key was refused as a whole, for
/// example because it exceeded the tenant's storage budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance<'a> {
    /// At most this many objects.
    Objects(usize),
    /// Nothing, for this reason.
    Refused(&'a str),
}

impl Default for Allowance<'_> {
    fn default() -> Self {
        Self::Objects(WRITES_MAX)
    }
}

/// The settings from the cluster's stored record, and the features that all replicas support. During an upgrade, a
/// feature stays off until every replica has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Time without a heartbeat after which a node is not ready.
    pub node_timeout_secs: u64,
    /// Further time until the Pods of Workloads (Quilt's own kind for replicated Pods) are moved away from such a node.
    pub placement_grace_secs: u64,
    /// Further time until other Pods are evicted from such a node, unless they have tolerations of their own.
    pub pod_toleration_secs: u64,
    /// Address of Service `default/kubernetes`, once the cluster's record is known.
    pub api_address: Option<Ipv4Addr>,
    /// The cluster's own range of cluster IPs, once the cluster's record is known.
    pub service_range: Option<Range>,
    /// The version of the rules for defaults and validation that applies. It is one that every replica supports.
    pub rules: Rules,
    /// Whether controllers may store conditions about lost nodes, such as that their Pods are not ready. That requires
    /// every replica to be of a release that also clears these conditions again.
    pub written_conditions: bool,
    /// Whether the labels of k3s choose the nodes of load balancers, and claims for its provisioner get volumes.
    pub k3s_conventions: bool,
    /// Whether the traffic between nodes goes through WireGuard.
    pub wireguard: bool,
    /// The Pod Security level that no namespace goes below.
    pub pod_security_floor: Level,
    /// The time for which the data of a deleted PersistentVolumeClaim is kept.
    pub history_window_secs: u64,
    /// The epoch of the control plane: a number that changes with each restore from a backup, and is 0 before the
    /// first.
    pub epoch: u64,
    /// How many finished Pods are kept; `None`, for no limit, until every replica supports deleting the excess ones.
    pub finished_pods_max: Option<usize>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node_timeout_secs: 40,
            placement_grace_secs: 30,
            pod_toleration_secs: 30,
            api_address: None,
            service_range: None,
            rules: Rules::LATEST,
            written_conditions: true,
            k3s_conventions: true,
            wireguard: false,
            pod_security_floor: Level::Privileged,
            history_window_secs: 3_600,
            epoch: 0,
            finished_pods_max: Some(FINISHED_PODS_MAX),
        }
    }
}

/// Whether Pods stay on an unavailable node for their grace period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Urgency {
    #[default]
    Normal,
    /// A client has requested a run of the controllers: nothing waits for a grace period.
    Now,
}

/// The clock and the random numbers of one reconcile.
#[derive(Clone, Debug)]
pub struct ReconcileContext {
    /// Wall time, for timestamps in objects.
    pub now: Timestamp,
    /// Cluster time, the clock that leaders stamp on log entries. It never jumps, so it measures durations, such as the
    /// time since a heartbeat.
    pub cluster_ms: u64,
    /// The random numbers for names and uids.
    pub entropy: Entropy,
}

impl ReconcileContext {
    /// Returns the wall time at which to reconcile again for a timeout that has `left_ms` to run. The wait has a
    /// minimum, because the timeouts of nodes do not advance while the leader has no majority, and a tiny `left_ms`
    /// would then cause a busy loop.
    pub(crate) fn after_ms(&self, left_ms: u64) -> Timestamp {
        const PAUSE_MIN_MS: u64 = 100;
        Timestamp(self.now.0.saturating_add(if left_ms == 0 { 0 } else { left_ms.max(PAUSE_MIN_MS) }))
    }

    pub(crate) fn new_metadata(&mut self, namespace: &str, name: &str) -> Value {
        json!({
            "name": name, "namespace": namespace, "uid": self.entropy.uid(), "creationTimestamp": self.now.rfc3339(),
        })
    }
}

impl View<'_> {
    /// Whether a Pod is ready by its own condition, on a node that is available.
    #[must_use]
    pub fn is_ready(&self, pod: &Object) -> bool {
        pod.pod().is_some_and(|facts| facts.ready_since.is_some() && !self.is_unavailable(&facts.node))
    }

    /// Whether the node sends no heartbeats, or runs Quilt's node agent (not a kubelet) and is not ready.
    #[must_use]
    pub fn is_unavailable(&self, node: &str) -> bool {
        !tally::is_available(self.cluster.node(node).map(|node| &**node))
    }

    /// Loads the whole object at `key`, whatever its kind. Only `load_as` gives access to the fields of a kind.
    ///
    /// # Errors
    /// The object cannot be read, or is corrupt.
    pub fn load(&self, key: &Key) -> Result<Option<StoredObject>, LoadError> {
        let Some(record) = self.source.record(key)? else { return Ok(None) };
        parse(key, &record).map(Some)
    }

    /// Loads a cached object if the cached version is the current one. If not, the watch will bring the change, and
    /// with it another reconcile.
    ///
    /// # Errors
    /// The object cannot be read, or is corrupt.
    pub fn load_if_current(&self, object: &Object) -> Result<Option<StoredObject>, LoadError> {
        Ok(self.load(&object.key)?.filter(|loaded| loaded.revision == object.revision))
    }

    /// Loads the object at `key`, which must be a key of the kind `K`.
    pub(crate) fn load_as<K: Kind>(&self, key: &Key) -> Result<Option<Loaded<K>>, LoadError> {
        Ok(self.load(key)?.map(Loaded::new))
    }

    /// Loads a cached object of the kind `K` like [`View::load_if_current`].
    pub(crate) fn load_current_as<K: Kind>(&self, object: &Object) -> Result<Option<Loaded<K>>, LoadError> {
        Ok(self.load_if_current(object)?.map(Loaded::new))
    }

    /// Loads an object of the kind `K` by its name. The namespace is empty for a cluster-scoped kind.
    pub(crate) fn load_named<K: Kind>(&self, namespace: &str, name: &str) -> Result<Option<Loaded<K>>, LoadError> {
        let (group, resource) = K::RESOURCES[0];
        let Some(key) = self.cluster.key(group, resource, namespace, name) else { return Ok(None) };
        self.load_as(&key)
    }
}

/// Fills in the defaults of the kind that is stored at `key`. Objects get them when they are created, and again when
/// they are loaded. That way, an object that was stored before a default was introduced still equals what a controller
/// would write today.
pub(crate) fn complete(key: &Key, value: &mut Value) {
    let parts = key.parts();
    if let Some(kind) = registry().stored(parts.group, parts.resource) {
        hooks::complete(kind, value);
    }
}

/// Parses a record, with the defaults of this release.
///
/// # Errors
/// [`LoadError::Corrupt`].
pub fn parse(key: &Key, record: &Record) -> Result<StoredObject, LoadError> {
    let object = StoredObject::parse(key.clone(), record);
    let mut object = object.map_err(|source| LoadError::Corrupt { key: key.clone(), source })?;
    complete(key, &mut object.value);
    Ok(object)
}

/// Parses the record of an object of the kind `K` like [`parse`].
pub(crate) fn parse_as<K: Kind>(key: &Key, record: &Record) -> Result<Loaded<K>, LoadError> {
    parse(key, record).map(Loaded::new)
}
