//! Has CSI drivers mount, expand, measure and unmount the volumes of Pods. Every operation can be repeated.
//!
//! A driver *stages* a volume once for the node, and then *publishes* it at a target path for each Pod. A [`Record`] of
//! each step is stored before the driver is called.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quilt_api_types::storage::{CsiVolume, VolumeSize};
use tonic::{Code, Status};
use tracing::{Instrument, info};

use super::Csi;
use super::api::{self, Capability, Unit};
use super::driver::{Driver, call, describe_error, is_final, with_deadline};
use super::record::Record;
use crate::control_plane::session::SessionError;
use crate::host::mounts;

/// A volume that a Pod wants.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
    /// The control plane's ID for the binding of the Pod to this node.
    pub(crate) placement: String,
    /// The uid of the Pod.
    pub(crate) pod: String,
    /// The name of the volume in the Pod.
    pub(crate) volume: String,
    /// The name of the PersistentVolume. `None` for an inline volume.
    pub(crate) persistent: Option<String>,
    pub(crate) group: Option<Group>,
}

/// The `fsGroup` of a Pod.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Group {
    pub(crate) id: u32,
    /// Changes the group ownership of the files in a directory to the given ID.
    pub(crate) apply: fn(&Path, u32) -> io::Result<()>,
}

/// How a driver has answered the request to expand a volume, unless it has failed.
#[derive(Debug)]
pub(crate) enum Expansion {
    Done,
    /// The driver cannot expand on a node, or not while the volume is published. So waiting would not help.
    Refused(String),
}

#[derive(Debug)]
pub(crate) struct Failure {
    /// The step that has failed, as a kubelet names it.
    pub(crate) step: &'static str,
    pub(crate) why: String,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self { step: "SetUp", why }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        error.to_string().into()
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        describe_error(&status).into()
    }
}

impl From<SessionError> for Failure {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Refused { message, .. } => message.into(),
            _ => format!("waiting for the control plane: {error}").into(),
        }
    }
}

impl Wanted {
    pub(crate) fn name(&self) -> &str {
        self.persistent.as_deref().unwrap_or(&self.volume)
    }
}

fn format_path(path: Option<&PathBuf>) -> String {
    path.map(|path| path.display().to_string()).unwrap_or_default()
}

/// Whether all steps for the volume were completed, and its target path is still a mount point.
async fn is_mounted(record: &Record) -> bool {
    let target = record.target_path();
    let check = move || mounts::is_mount_point(&target).unwrap_or(false);
    record.is_ready && tokio::task::spawn_blocking(check).await.unwrap_or(false)
}

impl Csi {
    fn find_record(&self, wanted: &Wanted) -> Result<Option<Record>, String> {
        match self.records.find(&wanted.pod, wanted.name()) {
            Some(record) if record.is_inline != wanted.persistent.is_none() => {
                Err("an inline volume of the Pod has the name of one of its PersistentVolumes: rename it".to_owned())
            }
            found => Ok(found),
        }
    }

    /// Mounts a volume, and returns its path. A volume that is mounted already needs neither its driver nor the control
    /// plane.
    pub(crate) async fn mount(self: &Arc<Self>, wanted: Wanted) -> Result<PathBuf, Failure> {
        match self.find_record(&wanted)? {
            Some(record) if is_mounted(&record).await => Ok(record.target_path()),
            _ => self.stage_and_publish(wanted).await,
        }
    }

    /// Publishes a volume again if its driver requires that (`requiresRepublish`), for example to receive new tokens.
    pub(crate) async fn republish(self: &Arc<Self>, wanted: Wanted) -> Result<(), Failure> {
        let is_due = self.find_record(&wanted)?.is_some_and(|record| record.is_ready && record.requires_republish);
        if is_due { self.stage_and_publish(wanted).await.map(drop) } else { Ok(()) }
    }

    async fn stage_and_publish(self: &Arc<Self>, wanted: Wanted) -> Result<PathBuf, Failure> {
        let volume = self.session.describe_volume(&wanted.placement, &wanted.volume).await?;
        if volume.name != wanted.persistent || volume.driver.contains('/') || wanted.name().contains('/') {
            return Err("the claim has another volume now".to_owned().into());
        }

        let guard = self.lock_volume((volume.driver.clone(), volume.handle.clone())).await;
        let driver = self.find_driver(&volume.driver)?;
        let record = self.find_record(&wanted)?.unwrap_or_else(|| Record {
            pod: wanted.pod.clone(),
            name: wanted.name().to_owned(),
            driver: volume.driver.clone(),
            handle: volume.handle.clone(),
            is_inline: volume.name.is_none(),
            is_block: volume.is_block,
            requires_republish: volume.requires_republish,
            name_in_use: volume.attachment.as_ref().map(|attachment| attachment.name_in_use.clone()),
            ..Record::default()
        });
        if record.volume() != (volume.driver.clone(), volume.handle.clone()) {
            return Err("its PersistentVolume was replaced: delete the Pod".to_owned().into());
        }
        self.records.store(&record)?;

        // The work runs in its own task, and keeps the volume's lock even if the Pod stops meanwhile. An unmount
        // therefore waits for the work, and cannot be followed by a late mount.
        let csi = Arc::clone(self);
        let work = async move {
            let _guard = guard;
            let volume = csi.await_attachment(&wanted, volume).await?;
            let record = csi.stage(&driver, &volume, wanted.group, record).await?;
            csi.publish(&driver, &volume, wanted.group, record).await
        };
        let task = tokio::spawn(work.in_current_span());
        task.await.map_err(io::Error::other)?
    }

    /// Checks that the volume is attached, after reporting it as in use so that it stays attached. Returns its current
    /// description.
    async fn await_attachment(&self, wanted: &Wanted, mut volume: CsiVolume) -> Result<CsiVolume, Failure> {
        if volume.attachment.is_some() {
            // Always report the volumes in use again, even if the Node already lists this volume. That entry may stem
            // from a Pod that has ended, and a report that removes it may be on its way.
            self.report().await?;
            volume = self.session.describe_volume(&wanted.placement, &wanted.volume).await?;
        }

        match volume.attachment.as_mut().and_then(|attachment| attachment.waits_for.take()) {
            Some(why) => Err(Failure { step: "WaitForAttach", why }),
            None => Ok(volume),
        }
    }

    /// Stores the record `after`, and then sends a request. Restores the record `before` if the driver has definitely
    /// failed.
    async fn call_recorded(
        &self,
        before: &Record,
        after: &Record,
        request: impl Future<Output = Result<api::Empty, Status>>,
    ) -> Result<(), Failure> {
        self.records.store(after)?;
        let result = request.await;
        if result.as_ref().is_err_and(is_final) {
            self.records.store(before)?;
        }
        Ok(result.map(drop)?)
    }

    /// Stages the volume, unless it is an inline volume, the driver needs no staging, or another Pod has the volume
    /// mounted.
    async fn stage(
        &self,
        driver: &Driver,
        volume: &CsiVolume,
        group: Option<Group>,
        before: Record,
    ) -> Result<Record, Failure> {
        if before.is_inline || !driver.can(Capability::StageUnstageVolume) {
            return Ok(before);
        }

        let users = self.records.select(|other| other.volume() == before.volume() && other.staged_at.is_some());
        let path = users.iter().find_map(|user| user.staged_at.clone()).unwrap_or_else(|| before.staging_path());
        let record = Record { staged_at: Some(path.clone()), ..before.clone() };

        for user in &users {
            if is_mounted(user).await {
                return Ok(self.records.store(&record).map(|()| record)?);
            }
        }

        let request = api::StageRequest {
            volume_id: volume.handle.clone(),
            publish_context: volume.attachment.clone().unwrap_or_default().context,
            staging_target_path: format_path(Some(&path)),
            volume_capability: Some(driver.describe_use(volume, group.map(|group| group.id))),
            secrets: volume.stage_secrets.clone(),
            volume_context: volume.attributes.clone(),
        };
        let stage = async {
            mounts::create_directory(&path).await?;
            record.describe_staging()?;
            call(driver.client.clone().node_stage_volume(with_deadline(request))).await
        };

        let staged = self.call_recorded(&before, &record, stage).await;
        let is_undone = users.is_empty() && self.records.find(&before.pod, &before.name).as_ref() == Some(&before);
        // Remove the staging directory after a failed call. If that fails too, the driver has mounted the volume
        // despite its failure, so record the volume as staged.
        if is_undone {
            let removed = record.remove_staging();
            if removed.is_err() {
                self.records.store(&record)?;
            }
        }

        staged.map(|()| record).map_err(|failure| Failure { step: "MountDevice", ..failure })
    }

    async fn publish(
        &self,
        driver: &Driver,
        volume: &CsiVolume,
        group: Option<Group>,
        before: Record,
    ) -> Result<PathBuf, Failure> {
        let record = Record { may_be_published: true, ..before.clone() };
        let target = before.target_path();
        let request = api::PublishRequest {
            volume_id: volume.handle.clone(),
            publish_context: volume.attachment.clone().unwrap_or_default().context,
            staging_target_path: format_path(record.staged_at.as_ref()),
            target_path: format_path(Some(&target)),
            volume_capability: Some(driver.describe_use(volume, group.map(|group| group.id))),
            readonly: volume.is_read_only,
            secrets: volume.publish_secrets.clone(),
            volume_context: volume.attributes.clone().into_iter().chain(volume.pod_attributes.clone()).collect(),
        };

        let publish = async {
            mounts::create_directory(target.parent().unwrap_or(&target)).await?;
            record.describe_target(self.session.node_name())?;
            call(driver.client.clone().node_publish_volume(with_deadline(request))).await
        };
        self.call_recorded(&before, &record, publish).await?;

        // The `fsGroup` is applied once for each Pod, because its containers may change modes later.
        let is_writable = volume.takes_fs_group && !volume.is_read_only && !volume.is_block;
        let needs_group = is_writable && !record.is_ready && !driver.can(Capability::VolumeMountGroup);
        if needs_group && let Some(Group { id, apply }) = group {
            let target = target.clone();
            let applied = tokio::task::spawn_blocking(move || apply(&target, id)).await.map_err(io::Error::other)?;
            applied.map_err(|error| format!("cannot apply the fsGroup: {error}"))?;
        }

        self.records.store(&Record { is_ready: true, ..record })?;
        Ok(target)
    }

    /// Expands a volume that is published, and reports the new size for its PersistentVolumeClaim.
    pub(crate) async fn expand(&self, wanted: &Wanted, bytes: i64) -> Result<Expansion, Failure> {
        let volume = self.session.describe_volume(&wanted.placement, &wanted.volume).await?;
        let _guard = self.lock_volume((volume.driver.clone(), volume.handle.clone())).await;

        let record = self.find_record(wanted)?.filter(|record| record.is_ready);
        let record = record.ok_or_else(|| "it is not mounted".to_owned())?;
        let driver = self.find_driver(&volume.driver)?;
        if !driver.can(Capability::ExpandVolume) {
            return Ok(Expansion::Refused(format!("the driver {} cannot expand volumes on a node", volume.driver)));
        }

        let request = api::ExpandRequest {
            volume_id: record.handle.clone(),
            volume_path: format_path(Some(&record.target_path())),
            capacity_range: Some(api::CapacityRange { required_bytes: bytes }),
            staging_target_path: format_path(record.staged_at.as_ref()),
            volume_capability: Some(driver.describe_use(&volume, None)),
            secrets: volume.expand_secrets,
        };
        match call(driver.client.clone().node_expand_volume(with_deadline(request))).await {
            Err(status) if status.code() == Code::FailedPrecondition => {
                return Ok(Expansion::Refused(describe_error(&status)));
            }
            answer => answer?,
        };

        let size = VolumeSize { volume: wanted.volume.clone(), bytes };
        self.session.record_expansion(&wanted.placement, &size).await?;
        Ok(Expansion::Done)
    }

    /// Returns the total, available and used bytes of a volume, and then its total, free and used inodes, if its driver
    /// reports them.
    pub(crate) async fn measure(&self, wanted: &Wanted) -> Option<[u64; 6]> {
        let record = self.find_record(wanted).ok()?.filter(|record| record.is_ready)?;
        let mut driver = self.find_driver(&record.driver).ok().filter(|it| it.can(Capability::GetVolumeStats))?;

        let request = api::VolumePath { path: format_path(Some(&record.target_path())), volume_id: record.handle };
        let usage = call(driver.client.node_get_volume_stats(with_deadline(request))).await.ok()?.usage;

        let [bytes, inodes] = [Unit::Bytes, Unit::Inodes]
            .map(|unit| usage.iter().find(|it| it.unit() == unit).copied().unwrap_or_default());
        let figures = [bytes.total, bytes.available, bytes.used, inodes.total, inodes.available, inodes.used];
        Some(figures.map(|figure| u64::try_from(figure).unwrap_or(0)))
    }

    /// Unmounts all volumes of a Pod whose containers have ended. A volume that fails does not hold up the others.
    /// `is_needed` says whether the Pod has started again meanwhile.
    pub(crate) async fn unmount_all(&self, pod: &str, is_needed: impl Fn() -> bool) -> Result<(), String> {
        let mut result = Ok(());
        for Record { name, driver, handle, .. } in self.records.select(|record| record.pod == pod) {
            let _guard = self.lock_volume((driver, handle)).await;
            let Some(record) = self.records.find(pod, &name) else { continue };
            if is_needed() {
                continue;
            }

            if let Err(Failure { why, .. }) = self.unmount(record).await {
                result = Err(format!("UnmountVolume.TearDown failed for volume \"{name}\" : {why}"));
            }
        }

        result
    }

    async fn unmount(&self, mut record: Record) -> Result<(), Failure> {
        // Treat the driver's `NotFound` as a successful unmount. That is safe: if the volume is still mounted, the
        // removal of its directory later in this function fails.
        let allow_gone = |status: Status| if status.code() == Code::NotFound { Ok(api::Empty {}) } else { Err(status) };
        let at = |record: &Record, path| with_deadline(api::VolumePath { volume_id: record.handle.clone(), path });
        let remove = async |record: &Record, remove: fn(&Record) -> io::Result<()>| {
            let record = record.clone();
            tokio::task::spawn_blocking(move || remove(&record)).await?
        };

        record.is_ready = false;
        self.records.store(&record)?;
        if record.may_be_published {
            let request = at(&record, format_path(Some(&record.target_path())));
            call(self.find_driver(&record.driver)?.client.node_unpublish_volume(request)).await.or_else(allow_gone)?;
        }

        let removed = remove(&record, Record::remove_target).await;
        // If the target cannot be removed, assume that the volume is still mounted there, even if the driver has
        // reported that publishing failed. The next attempt then asks the driver to unpublish the volume.
        record.may_be_published = removed.is_err();
        self.records.store(&record)?;
        removed?;

        // The last Pod that uses the volume unstages it.
        let users = self.records.select(|other| other.volume() == record.volume() && other.staged_at.is_some());
        if users == [record.clone()] {
            let request = at(&record, format_path(record.staged_at.as_ref()));
            call(self.find_driver(&record.driver)?.client.node_unstage_volume(request)).await.or_else(allow_gone)?;
            remove(&record, Record::remove_staging).await?;
        }

        self.records.remove(&record)?;
        info!(volume = record.name, pod = record.pod, "unmounted a volume");
        if record.name_in_use.is_some() {
            self.needs_report.notify_one();
        }
        Ok(())
    }
}
