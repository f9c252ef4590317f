//! Backups of the directories of PersistentVolumeClaims: what users ask for, the tasks that a node gets, and what it
//! reports. Each claim has its own restic repository. The *epoch* of a control plane changes when it is restored.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

/// The annotation of a claim that asks for work: a [`Verb`], and optionally a space and any text. It is removed when
/// the work has ended.
pub const REQUEST: &str = "volumes.quilt.sh/backup-request";
/// Annotation of a PersistentVolume: its [`VolumeStatus`].
pub const STATUS: &str = "volumes.quilt.sh/status";
/// Annotation of a Node: its [`Orphans`].
pub const ORPHANS: &str = "volumes.quilt.sh/orphans";
/// The maximum number of entries in each list of [`Orphans`].
pub const ORPHANS_MAX: usize = 100;
/// The file of a repository that has its [`RepositoryCheck`].
pub const CHECK_FILE: &str = "check";
/// The prefix of the mark of a directory that was filled from its [`VolumeSource`].
pub const FILLED: &str = "filled";
/// The maximum number of volumes that one request for tasks names.
pub const VOLUMES_MAX: usize = 200;

/// A backup of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeBackup {
    pub namespace: String,
    pub claim: String,
    /// The ID of its snapshot in restic.
    pub id: String,
    /// When it was complete, in Unix seconds. A backup of release 0.4.0 has the time of its start, by the clock of its node.
    pub taken_at: u64,
    /// The PersistentVolume that it was taken of.
    pub volume: Option<String>,
    /// The epoch of the control plane that took it. Release 0.4.0 did not record that.
    pub epoch: Option<u64>,
    /// Whether this control plane does not descend from that epoch, as when a restored copy of it took the backup.
    pub is_of_copy: bool,
    /// The size of its files.
    pub bytes: Option<u64>,
    pub consistency: Consistency,
    pub integrity: Integrity,
    /// When its last verification began, in Unix seconds.
    pub verified_at: Option<u64>,
    /// Lets the cluster that `into` names restore the backups of this claim.
    pub grant: Option<String>,
    /// The path of its repository, relative to the repositories of the cluster.
    pub repository: String,
    /// Whether another namespace has the name of its namespace now. A restore then needs a grant.
    pub is_of_earlier_namespace: bool,
}

words! {
    /// Whether a backup or a clone has the data of one moment.
    Consistency {
        /// The agent that took the backup is of release 0.4.0, which does not report this.
        Unknown = "unknown",
        OneMoment = "one-moment",
        /// Files changed while they were read.
        FilesChanged = "files-changed",
        /// The command before the backup did not run, because its container was not running.
        CommandSkipped = "command-skipped",
    }
}

impl Consistency {
    /// Returns why the data is not of one moment.
    #[must_use]
    pub const fn describe_fault(self) -> Option<&'static str> {
        match self {
            Self::Unknown | Self::OneMoment => None,
            Self::FilesChanged => Some("files changed while they were read"),
            Self::CommandSkipped => Some("the command before-backup was skipped"),
        }
    }
}

words! {
    /// What the last verification has found.
    Integrity {
        Unverified = "unverified",
        Intact = "intact",
        /// The repository has damage that may affect this backup.
        Doubtful = "doubtful",
        /// Some of its data is missing for good.
        Damaged = "damaged",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeBackups {
    pub backups: Vec<VolumeBackup>,
    /// The epoch of this control plane. Release 0.4.0 does not send it.
    pub epoch: Option<u64>,
    /// The IDs of the tenant's deleted clusters whose backups still count for its budget.
    pub deleted_clusters: Vec<String>,
}

/// The claims whose deleted backups come back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"namespace": "shop", "claim": "data"}]))]
pub struct UndeleteBackups {
    /// Only the claims in this namespace.
    pub namespace: Option<String>,
    /// Only the claims with this name.
    pub claim: Option<String>,
}

/// The backups to remove from the bucket for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"which": "deleted", "namespace": "shop", "claim": "data"}]))]
pub struct EraseBackups {
    /// The backups that nodes have deleted, the backups of earlier namespaces, or all.
    #[schemars(with = "BackupSet")]
    pub which: String,
    /// Only the backups of this namespace.
    pub namespace: Option<String>,
    /// Only the backups of claims with this name.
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
    /// Append a slash and the `repository` of a backup to get a value for `RESTIC_REPOSITORY`.
    pub repository: String,
    pub password: String,
}

/// What a new directory is filled with: either `volume`, or `claim` and `backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeSource {
    /// The handle of a directory on the same node.
    pub volume: Option<String>,
    /// The name of the PersistentVolume of `volume`, and the uid of the claim that must still be bound to it.
    pub original: Option<Vec<String>>,
    /// A claim, which need not exist.
    pub claim: Option<String>,
    /// The namespace of `claim`, if the new volume's own claim is in another namespace.
    pub namespace: Option<String>,
    /// The ID of one of the backups of `claim`.
    pub backup: Option<String>,
    /// The ID of the cluster of `claim`, if that is another cluster.
    pub cluster: Option<String>,
    /// The `grant` from the list of backups, if `claim` is in another cluster or an earlier namespace.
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
    /// Fill a new directory from its source. This verb occurs only in reports.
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
    /// The request of the user who has asked for the task. The report repeats it.
    pub request: Option<String>,
    pub keep: Retention,
    /// Which part of the data a verification reads, such as `2/7`.
    pub part: String,
    /// Why the task cannot be done. The node reports this as its failure.
    pub error: Option<String>,
    /// The time of the control plane, in Unix milliseconds.
    pub issued_at_ms: u64,
    /// Whether locks in the repository may belong to the claim's former volume, whose node can no longer remove them.
    pub clears_locks: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupTasks {
    pub tasks: Vec<BackupTask>,
    /// The names in the request that are no volumes of the node. Release 0.4.0 does not send this.
    pub unknown: Option<Vec<String>>,
    /// The epoch of the control plane. A restored one may lack what the node has reported.
    pub epoch: u64,
}

/// The directories of volumes that a node has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"handles": ["pvc-1"], "unknown": [{"handle": "pvc-1", "bytes": 4096, "changed_at": 1}]}]))]
pub struct DirectoryReport {
    /// The names of all directories.
    pub handles: Vec<String>,
    /// Up to 100 of the directories that have the name of no volume.
    pub unknown: Vec<Orphan>,
}

/// The answer of the control plane to a `DirectoryReport`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DirectoryVerdict {
    /// Whether a volume lacks its directory. The node then also reports each new directory.
    pub has_missing: bool,
}

/// Where the disk of a node and the PersistentVolumes disagree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orphans {
    /// The directories that no volume names.
    pub directories: Vec<Orphan>,
    /// The number of further such directories, which are not listed.
    pub omitted: usize,
    /// The volumes that have lost their directory.
    pub missing: Vec<String>,
}

impl Orphans {
    /// Reads the annotation of a Node. A missing or invalid annotation counts as no orphans.
    #[must_use]
    pub fn read(node: &serde_json::Value) -> Self {
        let text = node["metadata"]["annotations"][ORPHANS].as_str();
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Orphan {
    /// The name of the directory.
    pub handle: String,
    /// The claim through which a Pod has last used it, as `NAMESPACE/NAME`.
    pub claim: Option<String>,
    pub bytes: u64,
    /// When one of its files has last changed, in Unix seconds.
    pub changed_at: u64,
}

/// What the node of a claim has last found out about its repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryCheck {
    /// When the last verification began, in Unix milliseconds.
    pub verified_at_ms: Option<u64>,
    /// Whether the index names data that is missing or corrupt. The next backup would rely on that data.
    pub needs_repair: bool,
    /// The IDs of the backups that lack data even after the repair.
    pub damaged: Vec<String>,
    /// A digest of the files as the last task has left them.
    pub files: Option<FilesDigest>,
    /// The IDs of the backups that copies of the control plane have taken. The replica adds them when the file is read.
    pub of_copies: Vec<String>,
}

/// Changes if a file of a repository is deleted or overwritten, but not if one is added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesDigest {
    /// The digest covers the files up to this time, in Unix seconds by the clock of the store.
    pub until: u64,
    pub sha256: String,
}

/// The progress or the end of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"verb": "take", "state": "running", "message": "read 1GiB of 2GiB"}]))]
pub struct TaskReport {
    /// `take`, `verify`, `prune`, `maintain` or `fill`.
    pub verb: String,
    /// `running`, `succeeded` or `failed`.
    pub state: String,
    /// A message for people. Only its first 1,000 characters are kept.
    pub message: String,
    /// The `request` of the task.
    pub request: Option<String>,
    /// The consistency of a backup or a clone.
    #[schemars(with = "Option<Consistency>")]
    pub consistency: Option<String>,
    /// Whether the repository needs a repair, if the task has found that out.
    pub is_damaged: Option<bool>,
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
    /// The progress of the running task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// When the last backup succeeded without skipping its command, in Unix seconds.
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
    /// The last request of a user, and how it has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer: Option<(String, Outcome)>,
}

impl VolumeStatus {
    /// Reads the annotation of a PersistentVolume. A missing or invalid annotation counts as an empty status.
    #[must_use]
    pub fn read(volume: &serde_json::Value) -> Self {
        let text = volume["metadata"]["annotations"][STATUS].as_str();
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
