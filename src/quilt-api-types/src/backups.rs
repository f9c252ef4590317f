//! Scheduled backups of the control plane. The *target* is the S3 bucket to which the leader uploads them. Times are
//! seconds since the Unix epoch.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::clusters::Cluster;

/// The state of a replica's backups, as it reports it to the other replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupStatus {
    pub alarm: Option<String>,
    /// 0 if the schedule is off.
    pub every_seconds: u64,
    pub local: Outcome,
    /// The URL of the target, if there is one.
    pub target: Option<String>,
    /// The uploads to the target. Only the leader's value is up to date.
    pub upload: Outcome,
    /// The daily download of a backup from the target, which checks that it can be read.
    pub read_back: Outcome,
}

/// The results of one step of the backups: taking, uploading or reading back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "BackupOutcome")]
pub struct Outcome {
    /// When the newest backup for which the step succeeded was taken.
    pub taken_at: Option<u64>,
    pub bytes: u64,
    /// The error of the last attempt.
    pub error: Option<String>,
    /// The number of failures since the replica started.
    pub failures: u64,
}

/// When backups are taken, how many are kept, and where the leader uploads them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Schedule {
    /// 0 if the schedule is off.
    pub every_seconds: u64,
    pub keep: u16,
    pub keep_daily: u16,
    pub keep_weekly: u16,
    pub target: Option<Target>,
    /// Instead of `target`, a bucket from which backups of PersistentVolumeClaims are restored, and in which nothing is
    /// changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only_target: Option<Target>,
}

impl Default for Schedule {
    fn default() -> Self {
        Self { every_seconds: 3_600, keep: 24, keep_daily: 7, keep_weekly: 4, target: None, read_only_target: None }
    }
}

/// A prefix in a bucket of an S3-compatible store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "BackupTarget")]
pub struct Target {
    /// `s3://BUCKET/PREFIX`
    pub url: String,
    /// The URL of the S3 server. If it is absent, Amazon S3 is used.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// Whether the endpoint names the bucket already.
    pub virtual_hosted: bool,
    /// The CA certificates in PEM. If they are absent, the CAs of the host are trusted.
    pub ca: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BucketCredentials")]
pub struct Credentials {
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
}

/// A change of the schedule. An absent field keeps its value.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ScheduleChange {
    pub every_seconds: Option<u64>,
    pub keep: Option<u16>,
    pub keep_daily: Option<u16>,
    pub keep_weekly: Option<u16>,
    /// A new bucket for the uploads. Send `credentials` with it.
    pub target: Option<Target>,
    pub credentials: Option<Credentials>,
    /// Removes the target.
    pub local_only: bool,
    /// Makes the target a `read_only_target`. A new target without this flag is writable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// A backup on a disk or in a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoredBackup {
    /// A path on a replica's host, or an `s3://` URL.
    pub name: String,
    pub taken_at: u64,
    pub control_plane: String,
    pub epoch: u64,
    /// Such as `scheduled` or `manual`.
    pub reason: String,
    pub bytes: u64,
}

/// The backups that a request has listed, taken or deleted. Those on a disk and those in the bucket are each ordered
/// from the oldest to the newest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupList {
    /// The replica that has the files.
    pub replica: Option<u64>,
    pub backups: Vec<StoredBackup>,
    /// One error for each place (a disk or the target) at which the request has failed.
    pub errors: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Prune {
    pub dry_run: bool,
    /// Names of backups from a dry run. No other backups are deleted.
    pub only: Option<Vec<String>>,
}

/// The query of `GET /api/admin/backups/clusters`, which lists the clusters in a backup, and of
/// `GET /api/admin/backups/export`, which exports the objects of one of them.
///
/// A replica that cannot reach the backup responds with 404.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupQuery {
    /// The `name` of a [`StoredBackup`], or its last part.
    pub name: String,
    /// The ID of the cluster to export. Only for an export.
    pub cluster: Option<String>,
    /// Limits an export to this Namespace and its objects.
    pub namespace: Option<String>,
}

/// The clusters of all tenants in a backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupClusters {
    pub clusters: Vec<Cluster>,
}
