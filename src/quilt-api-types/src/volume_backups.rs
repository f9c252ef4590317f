//! Backups of the directories of PersistentVolumeClaims: what users ask for, the tasks that a node gets, and what it
//! reports.
//!
//! Each claim has its own restic repository in an S3 bucket. The *epoch* of a control plane is a number that changes
//! when the control plane is restored. A restored control plane shares the bucket with its original, and both may run:
//! each is then a *copy* from the other's point of view. The *handle* of a volume is the name of its directory on the
//! node.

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
/// The name of the file in each repository that holds the repository's [`RepositoryCheck`].
pub const CHECK_FILE: &str = "check";
/// The prefix of a mark which says that a volume's directory was filled from its [`VolumeSource`].
///
/// A *mark* is a string that an agent chooses when it creates the directory. The control plane stores it in an
/// annotation of the PersistentVolume, as the record that the directory exists.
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
    /// When it was complete, in Unix seconds. A backup that quiltd 0.4.0 took has the time of its start, by the clock
    /// of its node.
    pub taken_at: u64,
    /// The PersistentVolume that it was taken of.
    pub volume: Option<String>,
    /// The epoch of the control plane that took the backup. An epoch is a number that changes with each restore of a
    /// control plane. quiltd 0.4.0 did not record it.
    pub epoch: Option<u64>,
    /// Whether `epoch` is neither this control plane's epoch nor one that it was restored from, as when a restored copy
    /// of this control plane took the backup.
    pub is_of_copy: bool,
    /// The size of its files.
    pub bytes: Option<u64>,
    pub consistency: Consistency,
    pub integrity: Integrity,
    /// When its last verification began, in Unix seconds.
    pub verified_at: Option<u64>,
    /// A token that lets one cluster restore the backups of this claim. It is set only if the request for the list
    /// names that cluster in the query parameter `into`.
    pub grant: Option<String>,
    /// The path of its repository, relative to the repositories of the cluster.
    pub repository: String,
    /// Whether the backup is of an earlier namespace: one that was deleted, and whose name a new namespace has now. A
    /// restore of such a backup needs a `grant`.
    pub is_of_earlier_namespace: bool,
}

words! {
    /// Whether a backup or a clone has the data of one moment.
    Consistency {
        /// The agent that took the backup is of quiltd 0.4.0, which does not report this.
        Unknown = "unknown",
        OneMoment = "one-moment",
        /// Files changed while they were read.
        FilesChanged = "files-changed",
        /// The command in the Pod's annotation `volumes.quilt.sh/before-backup` did not run, because its container was
        /// not running.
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
    /// The epoch of this control plane. quiltd 0.4.0 does not send it.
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
    /// `deleted`: the backups that nodes have deleted, and that can still be undeleted. `earlier`: the backups of
    /// deleted namespaces whose names new namespaces have now. `all`: every backup.
    #[schemars(with = "BackupSet")]
    pub which: String,
    /// Only the backups of this namespace.
    pub namespace: Option<String>,
    /// Only the backups of claims with this name.
    pub claim: Option<String>,
}

words! {
    /// Which backups to erase. The field `which` of `EraseBackups` explains the values.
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
    /// The name of another volume's directory on the same node, which is copied.
    pub volume: Option<String>,
    /// Two strings: the name of the PersistentVolume whose directory is `volume`, and the uid of the claim that must
    /// still be bound to it.
    pub original: Option<Vec<String>>,
    /// The name of the claim whose backup is restored. The claim need not exist any more.
    pub claim: Option<String>,
    /// The namespace of `claim`, if the new volume's own claim is in another namespace.
    pub namespace: Option<String>,
    /// The ID of one of the backups of `claim`.
    pub backup: Option<String>,
    /// The ID of the cluster of `claim`, if that is another cluster.
    pub cluster: Option<String>,
    /// The `grant` from the list of backups, if `claim` is in another cluster, or was in a deleted namespace whose name
    /// a new namespace has now.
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
    /// The value of the claim's annotation `volumes.quilt.sh/backup-request`, if a user has asked for the task. The
    /// node repeats it in its report.
    pub request: Option<String>,
    pub keep: Retention,
    /// Which part of the data a verification reads, such as `2/7` for the second of seven parts.
    pub part: String,
    /// Why the task cannot be done. The node reports this as its failure.
    pub error: Option<String>,
    /// The time of the control plane, in Unix milliseconds.
    pub issued_at_ms: u64,
    /// Whether the node has to remove restic's locks from the repository. The claim may have had another volume before,
    /// whose node can no longer remove the locks that it has left.
    pub clears_locks: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupTasks {
    pub tasks: Vec<BackupTask>,
    /// The names in the request that are not volumes of the node. quiltd 0.4.0 does not send this field.
    pub unknown: Option<Vec<String>>,
    /// The epoch of the control plane. If it changes, the control plane was restored, and may have lost what the node
    /// has reported.
    pub epoch: u64,
}

/// The directories of volumes that a node has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{"handles": ["pvc-1"], "unknown": [{"handle": "pvc-1", "bytes": 4096, "changed_at": 1}]}]))]
pub struct DirectoryReport {
    /// The names of all directories.
    pub handles: Vec<String>,
    /// Up to 100 of the directories that belong to no PersistentVolume.
    pub unknown: Vec<Orphan>,
}

/// The answer of the control plane to a `DirectoryReport`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DirectoryVerdict {
    /// Whether a PersistentVolume of the node lacks its directory. If so, the node sends a new report whenever a
    /// directory appears, because that may be the missing one.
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
    /// Whether restic's index names data that is missing or corrupt. The next backup would rely on that data.
    pub needs_repair: bool,
    /// The IDs of the backups that lack data even after the repair.
    pub damaged: Vec<String>,
    /// A digest of the repository's data and index files, as the last task has left them.
    pub files: Option<FilesDigest>,
    /// The IDs of the backups that copies of the control plane have taken. They are not stored in the file: the replica
    /// that serves the file to a node adds them.
    pub of_copies: Vec<String>,
}

/// A digest of the names, sizes and times of a repository's files. It changes if a file is deleted or overwritten, but
/// not if one is added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesDigest {
    /// The digest covers the files written up to this time, in Unix seconds by the clock of the S3 server.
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
    /// When the last backup succeeded without skipping the Pod's `before-backup` command, in Unix seconds.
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
