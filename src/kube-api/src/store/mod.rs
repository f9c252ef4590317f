//! [`Store`]: the replicated state as objects and records. Reading, sealing, indexes, and the one way to commit a change.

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
use self::candidates::AttributeIndexes;
use self::cluster_kinds::ParsedDefinitions;
use self::index::Indexes;
pub use self::objects::*;
use self::seal::RootKey;
use self::subnets::Subnets;
use self::uids::ByUid;
use crate::gate::Parsers;

/// How long a request waits for a feature: the feature level rises about a second after the first start.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) const TENANT_RANGE_GROUP: &str = "quilt.sh";

/// The state of one replica, and what is kept in memory about it.
pub struct Store {
    pub replica: Replica,
    pub root_key: RootKey,
    /// How long a request may wait for a leader.
    pub deadline: Duration,
    pub parsers: Parsers,
    pub subnets: Indexes<Subnets>,
    pub by_uid: ByUid,
    /// Set if the control plane stands in for a kube-apiserver without controllers.
    pub api_only: Option<ApiOnly>,
    agent_networks: Indexes<AgentNetworks>,
    pub(crate) attribute_indexes: AttributeIndexes,
    pub(crate) definitions: ParsedDefinitions,
}

impl Store {
    pub fn new(replica: Replica, root_key: RootKey, deadline: Duration, parsers: Parsers) -> Self {
        Self {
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

    /// Whether a feature is active, after waiting for it a moment.
    pub async fn has_feature(&self, feature: Feature) -> bool {
        self.replica.is_active(feature)
            || tokio::time::timeout(ACTIVATION_TIMEOUT, self.replica.activation(feature)).await.is_ok()
    }

    /// Waits a moment for a new control plane to get its feature level. A credential from before that would outlive the one
    /// that has asked for it.
    pub async fn wait_for_first_level(&self) {
        self.has_feature(Feature::LevelInData).await;
    }

    /// The wall time of this replica as a `metav1.Time`.
    #[must_use]
    pub fn now(&self) -> String {
        Timestamp(self.replica.wall_ms()).rfc3339()
    }
}

/// The key of a record in the tenant range; `None` when a part cannot be in a key, so that there is no such record.
#[must_use]
pub fn tenant_range(resource: &str, namespace: &str, name: &str) -> Option<Key> {
    Key::new("", TENANT_RANGE_GROUP, resource, namespace, name).ok()
}
