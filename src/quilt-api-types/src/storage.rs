//! What agents send and receive for the volumes of CSI drivers, and about the size of claims.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Strings;

/// The maximum number of CSI drivers of a node.
pub const DRIVERS_MAX: usize = 32;
/// The largest size of a claim that a node reports: 4 PiB.
pub const BYTES_MAX: i64 = 1 << 52;
/// The maximum number of volumes that a node has attached.
pub const VOLUMES_IN_USE_MAX: usize = 1_024;

/// The CSI drivers of a node, and the attached volumes that it may write to. Each list replaces the one that the node
/// has sent before.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"drivers": [{"name": "disks.example.com", "node_id": "n-1"}], "volumes_in_use": []}]))]
pub struct NodeStorage {
    #[schemars(length(min = 0, max = DRIVERS_MAX))]
    pub drivers: Vec<CsiDriver>,
    /// The `volumesInUse` in the status of the Node. These volumes are not detached.
    #[schemars(length(min = 0, max = VOLUMES_IN_USE_MAX))]
    pub volumes_in_use: Vec<String>,
}

/// What a CSI driver says about its node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CsiDriver {
    pub name: String,
    pub node_id: String,
    /// The topology segments, which become labels of the Node.
    pub topology: Option<Strings>,
    /// How many volumes the node can have.
    pub volumes_max: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StorageAccepted {
    /// Why drivers were left out of the CSINode, by driver name. If the `node_id` or the topology keys of a driver have
    /// changed, one request removes the driver's old entry, and the next one adds the new entry.
    pub refused: Strings,
}

/// A volume of a Pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"volume": "data"}]))]
pub struct PodVolume {
    /// The name of the volume in the Pod.
    pub volume: String,
}

/// What a node has to pass to the CSI driver of a volume.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CsiVolume {
    pub driver: String,
    pub handle: String,
    /// The name of its PersistentVolume. Null for a volume that exists only in its Pod.
    pub name: Option<String>,
    pub is_block: bool,
    pub is_read_only: bool,
    pub fs_type: String,
    /// Such as `ReadWriteOnce`.
    pub access_mode: String,
    pub mount_options: Vec<String>,
    pub attributes: Strings,
    /// What is added to `attributes` for the call `NodePublishVolume`: facts about the Pod, and its service-account
    /// tokens.
    pub pod_attributes: Strings,
    /// Whether the driver's `fsGroupPolicy` lets the node change the group of its files.
    pub takes_fs_group: bool,
    pub requires_republish: bool,
    /// Null if the volume needs no attachment.
    pub attachment: Option<CsiAttachment>,
    pub stage_secrets: Strings,
    pub publish_secrets: Strings,
    pub expand_secrets: Strings,
}

impl std::fmt::Debug for CsiVolume {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} of {}", self.handle, self.driver)
    }
}

/// The state of a VolumeAttachment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CsiAttachment {
    /// The name under which the node has to report the volume in `volumes_in_use`.
    pub name_in_use: String,
    /// Why the volume must not be mounted yet. Null once the volume is attached, and the node has reported it in
    /// `volumes_in_use`.
    pub waits_for: Option<String>,
    /// The metadata that the attacher has recorded.
    pub context: Strings,
}

/// The size of the claim behind a volume of a Pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"volume": "data", "bytes": 1_073_741_824}]))]
pub struct VolumeSize {
    /// The name of the volume in the Pod.
    pub volume: String,
    #[schemars(range(min = 0, max = BYTES_MAX))]
    pub bytes: i64,
}

/// The PersistentVolumeClaim for which an agent has reported the size of the files.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MeasuredClaim {
    pub name: String,
    /// The size of the claim, which is not enforced.
    pub capacity_bytes: u64,
}
