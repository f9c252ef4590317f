//! [`Settings`] is the replicated record with the backup schedule and the credentials of its *target*, an S3 bucket.
//! The credentials are *sealed*: encrypted with the *root key*, which all replicas use for sensitive data.

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_api_types::backups::{Credentials, Schedule, ScheduleChange, Target};
use quilt_host::backup_files::bucket::{Bucket, parse_endpoint};
use quilt_host::backup_files::catalog::DAY_SECONDS;
use quilt_host::backup_files::pace::Pace;
use quilt_kube_api::control_plane::{Roster, RosterError};
use quilt_kube_api::{RootKey, seal};
use quilt_raft::View;
use serde::{Deserialize, Serialize};

/// The resource name of the record, which is also the associated data for sealing the credentials.
pub(crate) const RESOURCE: &str = "backupsettings";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub(crate) schedule: Schedule,
    /// The credentials as JSON, sealed and in base64.
    credentials: Option<String>,
}

/// A validated change of the settings. If it has a new target, access to that target was tested.
pub(crate) struct CheckedChange {
    change: ScheduleChange,
    /// The new target, with its sealed credentials.
    target: Option<(Target, String)>,
    /// Whether the target allows deletion.
    pub(crate) may_delete: bool,
}

impl Settings {
    pub(crate) fn read(view: &View) -> Result<Self, RosterError> {
        Ok(Roster::setting(view, RESOURCE)?.unwrap_or_default())
    }

    pub(super) fn open_bucket(&self, root: &RootKey, pace: &Pace) -> anyhow::Result<Bucket> {
        ensure!(self.schedule.target.is_some(), "no target");
        let (target, credentials) = self.unseal_target(root)?;
        Bucket::open(target, &credentials, pace.cancelled.clone())
    }

    /// Returns the configured bucket, whether it is writable or read-only.
    pub(super) fn find_target(&self) -> Option<&Target> {
        self.schedule.target.as_ref().or(self.schedule.read_only_target.as_ref())
    }

    pub(super) fn unseal_target(&self, root: &RootKey) -> anyhow::Result<(&Target, Credentials)> {
        let (target, sealed) = self.find_target().zip(self.credentials.as_ref()).context("no target")?;
        let plain = seal::open(root, RESOURCE.as_bytes(), &STANDARD.decode(sealed)?);
        let credentials = serde_json::from_slice(&plain.context("cannot read the credentials of the target")?)?;
        Ok((target, credentials))
    }

    /// Validates a change. If it has credentials, this tests them against the bucket.
    pub(crate) async fn check_change(
        self,
        mut change: ScheduleChange,
        root: &RootKey,
    ) -> anyhow::Result<CheckedChange> {
        ensure!(change.every_seconds <= Some(7 * DAY_SECONDS), "the time between backups must be at most 168h");
        ensure!(change.keep != Some(0), "keep must be at least 1");
        ensure!(!(change.local_only && change.read_only), "local_only excludes read_only");

        let Some(credentials) = change.credentials.take() else {
            ensure!(change.target.is_none(), "a target needs credentials");
            ensure!(!change.read_only || self.find_target().is_some(), "read_only needs a target");
            return Ok(CheckedChange { change, target: None, may_delete: true });
        };

        ensure!(!change.local_only, "local_only excludes a target and credentials");
        change.read_only |= change.target.is_none() && self.schedule.read_only_target.is_some();
        let target = change.target.take().or_else(|| self.find_target().cloned());
        let mut target = target.context("the credentials need a target")?;
        target.endpoint = target.endpoint.as_deref().map(parse_endpoint).transpose()?;

        let plain = serde_json::to_vec(&credentials)?;
        let tried = target.clone();
        let is_read_only = change.read_only;
        let check = move |pace: &Pace| {
            let bucket = Bucket::open(&tried, &credentials, pace.cancelled.clone())?;
            if is_read_only { bucket.list().map(|_| true) } else { bucket.check_access() }
        };
        let may_delete = Pace::run(check).await?;

        let sealed = STANDARD.encode(seal::seal(root, RESOURCE.as_bytes(), &plain)?);
        Ok(CheckedChange { change, target: Some((target, sealed)), may_delete })
    }
}

impl CheckedChange {
    /// Returns the change that makes the bucket read-only, if there is a bucket.
    pub(super) fn stop_writing() -> Self {
        Self { change: ScheduleChange { read_only: true, ..ScheduleChange::default() }, target: None, may_delete: true }
    }

    pub(crate) fn apply(&self, current: Settings) -> Settings {
        let Settings { schedule, credentials } = current;
        let change = &self.change;

        let is_read_only = change.read_only || (self.target.is_none() && schedule.read_only_target.is_some());
        let kept =
            if change.local_only { None } else { schedule.target.or(schedule.read_only_target).zip(credentials) };
        let (bucket, credentials) = self.target.clone().or(kept).unzip();
        let (target, read_only_target) = if is_read_only { (None, bucket) } else { (bucket, None) };

        let schedule = Schedule {
            every_seconds: change.every_seconds.unwrap_or(schedule.every_seconds),
            keep: change.keep.unwrap_or(schedule.keep),
            keep_daily: change.keep_daily.unwrap_or(schedule.keep_daily),
            keep_weekly: change.keep_weekly.unwrap_or(schedule.keep_weekly),
            target,
            read_only_target,
        };
        Settings { schedule, credentials }
    }
}
