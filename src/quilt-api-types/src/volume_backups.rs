//! Backups of the directories of claims: what users ask for, what a node is told to do, and what it reports.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

/// Annotation of a claim: a [`Verb`], and optionally a space and any text. It is removed when the work has ended.
pub const REQUEST: &str = "volumes.quilt.sh/backup-request";
/// Annotation of a PersistentVolume: its [`VolumeStatus`].
pub const STATUS: &str = "volumes.quilt.sh/status";
/// Begins the mark of a directory that was filled from its [`VolumeSource`].
pub const FILLED: &str = "filled";
/// The most volumes that one request for tasks names.
pub const VOLUMES_MAX: usize = 200;

/// A backup of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeBackup {
    pub namespace: String,
    pub claim: String,
    /// The ID of its snapshot in restic.
    pub id: String,
    /// When it was complete, in Unix seconds by the clock of the store.
    pub taken_at: u64,
    /// Lets the cluster that `into` names restore the backups of this claim.
    pub grant: Option<String>,
    /// The path of its repository, below those of the cluster.
    pub repository: String,
    /// Whether another namespace has the name of its namespace now. A restore then needs a grant.
    pub is_of_earlier_namespace: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeBackups {
    pub backups: Vec<VolumeBackup>,
    /// The IDs of the tenant's deleted clusters whose backups still count for its budget.
    pub deleted_clusters: Vec<String>,
}

/// The claims whose deleted backups come back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"namespace": "shop", "claim": "data"}]))]
pub struct UndeleteBackups {
    /// Only those in this namespace.
    pub namespace: Option<String>,
    /// Only those with this name.
    pub claim: Option<String>,
}

/// The backups to remove from the bucket for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"which": "deleted", "namespace": "shop", "claim": "data"}]))]
pub struct EraseBackups {
    /// Those that nodes have deleted, those of earlier namespaces, or all.
    #[schemars(with = "BackupSet")]
    pub which: String,
    /// Only those of this namespace.
    pub namespace: Option<String>,
    /// Only those of claims with this name.
    pub claim: Option<String>,
}

words! {
    /// A part of the backups of a claim.
    BackupSet {
        Deleted = "deleted",
        Earlier = "earlier",
        All = "all",
    }
}

/// What a request has undeleted or erased.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangedBackups {
    pub backups: u64,
    /// The size of all files.
    pub bytes: u64,
}

/// How restic reads the backups of a cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupPassword {
    /// With a slash and the `repository` of a backup at its end, it is a value for `RESTIC_REPOSITORY`.
    pub repository: String,
    pub password: String,
}

/// What a new directory is filled with: either `volume`, or `claim` and `backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeSource {
    /// The handle of a directory on the same node.
    pub volume: Option<String>,
    /// The name of its PersistentVolume, and the uid of the claim that must still have that.
    pub original: Option<Vec<String>>,
    /// A claim in the same namespace, which need not exist.
    pub claim: Option<String>,
    /// The ID of one of its backups.
    pub backup: Option<String>,
    /// The ID of the cluster of that claim, if it is another one.
    pub cluster: Option<String>,
    /// For another cluster or an earlier namespace: from the list of its backups.
    pub grant: Option<String>,
}

/// What a node does with the backups of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    #[default]
    Take,
    Verify,
    Prune,
    /// Verify, and then prune.
    Maintain,
    /// Fill a new directory from its source. It is only reported.
    Fill,
}

/// How many backups of a claim stay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Retention {
    pub last: u16,
    pub daily: u16,
    pub weekly: u16,
}

/// Work for a node on the backups of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupTask {
    pub volume: String,
    pub handle: String,
    pub verb: Verb,
    /// Of the user who has asked for it. The report repeats it.
    pub request: Option<String>,
    pub keep: Retention,
    /// Which part of the data a verification reads, such as `2/7`.
    pub part: String,
    /// Why it cannot be done. The node reports that as its failure.
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupTasks {
    pub tasks: Vec<BackupTask>,
}

/// The progress or the end of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"verb": "take", "state": "running", "message": "read 1GiB of 2GiB"}]))]
pub struct TaskReport {
    /// `take`, `verify`, `prune`, `maintain` or `fill`.
    pub verb: String,
    /// `running`, `succeeded` or `failed`.
    pub state: String,
    /// For people. Only its first 1,000 characters are kept.
    pub message: String,
    /// That of the task.
    pub request: Option<String>,
}

impl Verb {
    pub const ALL: [Self; 5] = [Self::Take, Self::Verify, Self::Prune, Self::Maintain, Self::Fill];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Take => "take",
            Self::Verify => "verify",
            Self::Prune => "prune",
            Self::Maintain => "maintain",
            Self::Fill => "fill",
        }
    }

    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|verb| verb.name() == name)
    }
}

impl TaskReport {
    pub const RUNNING: &str = "running";
    pub const SUCCEEDED: &str = "succeeded";
    pub const FAILED: &str = "failed";
}

/// How a task has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// In Unix seconds.
    pub at: u64,
    pub is_failed: bool,
    pub message: String,
}

/// What the node of a volume has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeStatus {
    /// Of the task that runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// When the last backup succeeded, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backed_up_at: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Outcome>,
    /// Whether the last verification has found damage that no backup has repaired since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fill: Option<Outcome>,
    /// The last request of a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer: Option<(String, Outcome)>,
}

impl VolumeStatus {
    /// One that cannot be read counts as none.
    #[must_use]
    pub fn read(volume: &serde_json::Value) -> Self {
        let text = volume["metadata"]["annotations"][STATUS].as_str();
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
