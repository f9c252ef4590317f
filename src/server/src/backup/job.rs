//! [`Job`] takes, lists and prunes the backups of one replica, on its disk and in the *target*, an S3 bucket. Its
//! methods block, so a job runs on its own thread.

use std::time::Duration;

use anyhow::Context;
use quilt_api_types::backups::{BackupList, Prune, StoredBackup};
use quilt_host::backup_files::bucket::Bucket;
use quilt_host::backup_files::content::Content;
use quilt_host::backup_files::encryption::Encrypted;
use quilt_host::backup_files::pace::Pace;
use quilt_host::backup_files::{catalog, directory};
use quilt_host::exit;

use super::Backups;
use super::progress::Step;
use super::settings::Settings;

/// The total time for which building a snapshot may pause, to leave CPU and disk to requests.
const SNAPSHOT_PAUSES: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Disk,
    Target,
}

impl Place {
    pub(super) const fn step(self) -> Step {
        match self {
            Self::Disk => Step::Local,
            Self::Target => Step::Upload,
        }
    }
}

pub(super) struct Job<'a> {
    pub(super) backups: &'a Backups,
    pub(super) settings: Settings,
    /// The fingerprint of the root key (the control plane's encryption key), for the manifest of a new backup.
    pub(super) root_key: Option<String>,
    pub(super) pace: &'a Pace,
}

impl Job<'_> {
    pub(super) fn open_bucket(&self) -> anyhow::Result<Bucket> {
        self.settings.open_bucket(&self.backups.api.options.root_key, self.pace)
    }

    /// Calls `visit` for each of the places that is configured, and collects backups and errors. A failure at one place
    /// does not affect the other.
    pub(super) fn visit(
        &self,
        places: &[Place],
        visit: impl Fn(Place) -> anyhow::Result<Vec<StoredBackup>>,
    ) -> BackupList {
        let mut list = BackupList { replica: Some(self.backups.api.replica.id().0), ..BackupList::default() };
        for place in places.iter().filter(|place| **place == Place::Disk || self.settings.schedule.target.is_some()) {
            match visit(*place) {
                Ok(backups) => list.backups.extend(backups),
                Err(error) => list.errors.push(exit::first_line(&error)),
            }
        }
        list
    }

    pub(super) fn list(&self, place: Place) -> anyhow::Result<Vec<StoredBackup>> {
        match place {
            Place::Disk => directory::list(&self.backups.dir),
            Place::Target => self.open_bucket()?.list(),
        }
    }

    /// Lists the backups of this control plane. Each restore from a backup starts a new *epoch*. In the target, backups
    /// of another epoch are left out, because the control plane that wrote them may still be running.
    pub(super) fn list_own(&self, place: Place) -> anyhow::Result<Vec<StoredBackup>> {
        let mut all = self.list(place)?;
        all.retain(|it| {
            it.control_plane == self.backups.control_plane && (place == Place::Disk || it.epoch == self.backups.epoch)
        });
        Ok(all)
    }

    pub(super) fn take(&self, reason: &str, places: &[Place]) -> BackupList {
        let prepared = self.prepare(reason).map_err(|error| exit::first_line(&error));
        self.visit(places, |place| {
            let prepared = prepared.as_ref().map_err(|error| anyhow::anyhow!("{error}"));
            let stored = prepared.and_then(|(name, content)| self.store(place, name, content));

            if !self.pace.cancelled.is_cancelled() {
                self.backups.record(place.step(), stored.as_ref());
            }

            let stored = stored?;
            if let Err(error) = self.prune(place, &Prune::default()) {
                tracing::warn!(error = exit::first_line(&error), "old backups stay");
            }
            Ok(vec![stored])
        })
    }

    fn prepare(&self, reason: &str) -> anyhow::Result<(String, Content)> {
        // Wait for the next second if a backup was already taken in the current second. The time in a backup's name has
        // a resolution of one second, and names must be unique and sort by age.
        if self.list(Place::Disk).is_ok_and(|all| all.iter().any(|backup| backup.taken_at == self.backups.now().wall)) {
            std::thread::sleep(Duration::from_secs(1));
        }

        let taken_at = self.backups.now().wall;
        self.backups.snapshots.allow_pauses(SNAPSHOT_PAUSES);
        let snapshot = self.backups.snapshots.build();
        self.backups.snapshots.allow_pauses(Duration::ZERO);

        let content =
            Content { snapshot: snapshot.context("cannot make a snapshot")?, root_key: self.root_key.clone() };
        content.verify_rows(self.pace)?;
        Ok((catalog::format_name(taken_at, content.manifest(), reason), content))
    }

    /// Writes or uploads a backup. An upload is streamed from the snapshot, so it needs no room on the disk.
    fn store(&self, place: Place, name: &str, content: &Content) -> anyhow::Result<StoredBackup> {
        if place == Place::Disk {
            return directory::write(&self.backups.dir, name, content, self.pace);
        }

        content.verify_copy(self.pace.limit(content.read().1)).context("the snapshot is damaged")?;
        let (length, encrypted) = content.encrypt(&self.backups.api.options.root_key)?;
        let url = self.open_bucket()?.upload(name, length, self.pace.limit(encrypted))?;
        catalog::parse_name(&url, length).context("the backup has an invalid name")
    }

    /// Deletes the expired backups and returns them. Nothing is deleted in a target that forbids deletion.
    pub(super) fn prune(&self, place: Place, request: &Prune) -> anyhow::Result<Vec<StoredBackup>> {
        let bucket = if place == Place::Target { Some(self.open_bucket()?) } else { None };
        let bytes_max = if bucket.is_some() { u64::MAX } else { directory::measure_limit(&self.backups.dir) };
        let all = self.list_own(place)?;
        let mut expired = catalog::select_expired(&all, &self.settings.schedule, bytes_max, self.backups.now().wall);
        expired.retain(|backup| request.only.as_ref().is_none_or(|only| only.contains(&backup.name)));

        let mut deleted = Vec::new();
        for backup in expired {
            match &bucket {
                _ if request.dry_run => {}
                None => directory::delete(&backup.name)?,
                Some(bucket) => {
                    let is_deleted = bucket.delete(&backup.name)?;
                    if !is_deleted {
                        break;
                    }
                }
            }
            deleted.push(backup);
        }
        Ok(deleted)
    }

    /// Downloads and decrypts the newest backup in the target, which proves that the target has the bytes that were
    /// verified.
    pub(super) fn read_back(&self) -> anyhow::Result<StoredBackup> {
        let newest = self.list_own(Place::Target)?.pop().context("the target has none")?;

        let bucket = self.open_bucket()?;
        let read = bucket.download(&newest.name).and_then(|object| {
            let encrypted = Encrypted::open(self.pace.limit(object))?.context("it is not an encrypted backup")?;
            encrypted.decrypt(&self.backups.api.options.root_key, std::io::sink())
        });
        read.with_context(|| format!("'{}'", newest.name)).map(|()| newest)
    }
}
