//! What has become of the *add-ons* of each replica: the files in its `--addon-dir`, and the manifests that its
//! `--addon` names.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

words! {
    /// What a replica has done with an add-on.
    Outcome {
        Failed = "failed",
        Skipped = "skipped",
        Applied = "applied",
    }
}

/// The add-ons of all replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AddOnStates {
    /// The replicas that have add-ons. A replica that is down keeps its last report.
    pub replicas: Vec<ReplicaAddOns>,
    /// False during an upgrade, while the replica that answers knows only its own add-ons.
    pub complete: bool,
}

/// The add-ons of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicaAddOns {
    pub replica: u64,
    /// The failed ones come first, and then the skipped ones.
    pub addons: Vec<AddOnState>,
    /// The number of further add-ons, for which the list has no room.
    pub left_out: usize,
}

/// The state of one add-on on one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AddOnState {
    /// The path of a file within the directory, the name of a built-in add-on, or the directory if it cannot be read.
    pub name: String,
    pub state: Outcome,
    /// The beginning of the SHA-256 of the manifest. Empty if the replica has not tried to apply it.
    pub version: String,
    /// Why the add-on has failed or is skipped. For an applied one, the warnings about its objects.
    pub message: String,
}
