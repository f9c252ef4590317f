//! [`Store`]: reads the replicated state as Kubernetes objects and as the control plane's own records, and commits
//! changes to it.
//!
//! Each tenant's cluster has its own range of keys. Records that belong to no cluster, such as the tenants and the
//! directory of clusters, are in the *tenant range*, whose keys have an empty cluster id.
//!
//! Read `objects` and [`records`] for reading, [`commit`] for writing, and [`seal`] for the encryption of sensitive
//! fields. Most other modules are indexes and caches in memory.

pub(crate) mod agent_networks;
pub(crate) mod api_addresses;
pub mod api_only;
pub mod budget;
pub mod cache;
pub mod candidates;
pub mod cidr;
pub mod cluster_kinds;
pub mod commit;
pub mod directory;
pub mod index;
pub mod leader;
mod objects;
pub(crate) mod parsed;
pub mod pods_by_node;
pub mod records;
pub mod seal;
pub mod subnets;
pub mod tenant_policy;
pub mod uids;

use std::time::Duration;

use quilt_proto::Key;
use quilt_raft::{Feature, Replica};
use quilt_values::timestamp::Timestamp;

use self::agent_networks::AgentNetworks;
use self::api_only::ApiOnly;
use self::candidates::{AttributeIndexes, LIST_CACHE, ListCache};
use self::cluster_kinds::ParsedDefinitions;
use self::index::Indexes;
pub use self::objects::*;
use self::seal::RootKey;
use self::subnets::Subnets;
use self::uids::ByUid;
use crate::gate::Parsers;

/// How long a request waits for a feature to become active. The replicated *feature level* says which features all
/// replicas support and may use. It rises about a second after the first start of a control plane.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The API group in the keys of the tenant range.
pub(crate) const TENANT_RANGE_GROUP: &str = "quilt.sh";

/// The replicated state as one replica sees it, with the indexes and caches that the replica keeps in memory.
pub struct Store {
    pub replica: Replica,
    pub root_key: RootKey,
    /// How long a request may wait for a leader.
    pub deadline: Duration,
    pub parsers: Parsers,
    pub subnets: Indexes<Subnets>,
    pub by_uid: ByUid,
    /// Set if the control plane serves only the API, like a kube-apiserver without controllers.
    pub api_only: Option<ApiOnly>,
    agent_networks: Indexes<AgentNetworks>,
    pub(crate) attribute_indexes: AttributeIndexes,
    list_cache: ListCache,
    pub(crate) definitions: ParsedDefinitions,
}

impl Store {
    pub fn new(replica: Replica, root_key: RootKey, deadline: Duration, parsers: Parsers) -> Self {
        Self {
            list_cache: ListCache::new(replica.pools().open(LIST_CACHE)),
            replica,
            root_key,
            deadline,
            parsers,
            subnets: Indexes::default(),
            by_uid: ByUid::default(),
            api_only: None,
            agent_networks: Indexes::default(),
            attribute_indexes: AttributeIndexes::default(),
            definitions: ParsedDefinitions::default(),
        }
    }

    /// Whether a feature is active. If it is not yet, waits a moment for its activation.
    pub async fn has_feature(&self, feature: Feature) -> bool {
        self.replica.is_active(feature)
            || tokio::time::timeout(ACTIVATION_TIMEOUT, self.replica.activation(feature)).await.is_ok()
    }

    /// Waits a moment for a new control plane to raise its feature level from 0 to 1 or higher.
    pub async fn wait_for_first_level(&self) {
        self.has_feature(Feature::LevelInData).await;
    }

    /// Returns the wall time of this replica as a `metav1.Time`.
    #[must_use]
    pub fn now(&self) -> String {
        Timestamp(self.replica.wall_ms()).rfc3339()
    }
}

/// Returns the key of a record in the tenant range. Returns `None` if a part is not valid in a key, in which case no
/// such record exists.
#[must_use]
pub fn tenant_range(resource: &str, namespace: &str, name: &str) -> Option<Key> {
    Key::new("", TENANT_RANGE_GROUP, resource, namespace, name).ok()
}
