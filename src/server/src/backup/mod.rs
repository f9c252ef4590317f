//! [`Backups`] takes, lists and prunes the backups of the control plane. In each period of the schedule, every replica
//! writes a backup to its own disk, and the leader also uploads one to the *target*, an S3 bucket.

pub(crate) mod claims;
mod job;
mod metrics;
mod progress;
mod rehearsal;
pub(crate) mod settings;
pub(crate) mod unpacked;
pub(crate) mod volumes;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use quilt_api_types::backups::{BackupList, BackupStatus, Prune, StoredBackup};
use quilt_host::backup_files::{catalog, directory};
use quilt_kube_api::control_plane::{KeyMatch, Roster, RosterError};
use quilt_kube_api::{Api, RootKey, seal};
use quilt_raft::{Consistency, Leadership, View, until_next_check};
use quilt_storage::{Home, Snapshots};

use self::job::{Job, Place};
pub(crate) use self::metrics::{register_claim_metrics, register_metrics};
use quilt_host::backup_files::pace::Pace;
use quilt_host::exit;

use self::progress::{Now, Progress, Step};
use self::settings::Settings;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const EVERYWHERE: [Place; 2] = [Place::Disk, Place::Target];

#[derive(Clone)]
pub(crate) struct Backups {
    api: Arc<Api>,
    snapshots: Snapshots,
    data_dir: PathBuf,
    dir: PathBuf,
    control_plane: String,
    epoch: u64,
    started: Instant,
    progress: Arc<Mutex<Progress>>,
    /// The lock that lets one job at a time write, unpack or delete backups.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Returns the fingerprint of the root key (the control plane's encryption key), if the state confirms that `key` is
/// that key.
pub(crate) fn confirm_root_key(view: &View, key: &RootKey) -> Result<Option<String>, RosterError> {
    let is_confirmed = Roster::match_root_key(view, key)? == KeyMatch::Same;
    Ok(is_confirmed.then(|| seal::fingerprint(key)))
}

impl Backups {
    pub(crate) fn new(api: &Arc<Api>, home: &Home) -> Arc<Self> {
        let dir = home.dir().join("backups");
        unpacked::remove_scratch(&dir);
        let removed = [
            directory::remove_unverified(&dir),
            directory::remove_unpacked(&dir),
            directory::remove_unpacked(home.dir()),
        ];
        for error in removed.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "cannot remove what an interrupted backup or restore has left");
        }

        Arc::new(Self {
            api: Arc::clone(api),
            snapshots: home.snapshots.clone(),
            data_dir: home.dir().to_owned(),
            dir: std::path::absolute(&dir).unwrap_or(dir),
            control_plane: home.identity().cluster.clone(),
            epoch: home.epoch(),
            started: Instant::now(),
            progress: Arc::default(),
            turn: Arc::default(),
        })
    }

    pub(crate) fn status(&self) -> BackupStatus {
        self.progress.lock().status(self.now())
    }

    /// Takes a verified backup on this replica's disk only, without an upload. `reason` becomes the end of the backup's
    /// name.
    pub(crate) async fn take_now(&self, reason: &str) -> anyhow::Result<StoredBackup> {
        let mut taken = self.take(reason, vec![Place::Disk]).await?;
        taken.backups.pop().with_context(|| taken.errors.concat())
    }

    /// Takes a backup as the schedule does, with an upload if there is a target.
    pub(crate) async fn take_manual(&self) -> anyhow::Result<BackupList> {
        self.take("manual", EVERYWHERE.into()).await
    }

    async fn take(&self, reason: &str, places: Vec<Place>) -> anyhow::Result<BackupList> {
        let reason = reason.to_owned();
        self.run_in_turn(move |job| job.take(&reason, &places)).await
    }

    pub(crate) async fn list(&self) -> anyhow::Result<BackupList> {
        self.run_job(|job| Ok(job.visit(&EVERYWHERE, |place| job.list(place)))).await
    }

    pub(crate) async fn prune(&self, request: Prune) -> anyhow::Result<BackupList> {
        self.run_in_turn(move |job| job.visit(&EVERYWHERE, |place| job.prune(place, &request))).await
    }

    /// Calls `read` with the replicated state stored in the backup `name`, which is on this replica's disk or in the
    /// target.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        name: String,
        read: impl FnOnce(&View) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        self.run_in_turn(move |job| job.read_state(&name, read)).await?
    }

    /// Follows the schedule until the future is dropped, when the replica stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let replica = &self.api.replica;
        self.find_existing(Place::Disk).await;

        // Ignore an error, which only means that the replica is stopping.
        let _ = replica.ready().wait_for(|ready| *ready).await;
        rehearsal::enter(&self.api, &self.data_dir).await;

        let mut settings = Settings::read(&replica.own_view()).unwrap_or_default();
        self.progress.lock().start(replica.id().0, &settings.schedule, self.now());
        loop {
            // Unreadable settings are ignored here: the next job fails with their error.
            if let Some(changed) = Settings::read(&replica.own_view()).ok().filter(|read| *read != settings) {
                settings = changed;
                self.progress.lock().change_schedule(&settings.schedule, self.now());
            }

            let is_leader = matches!(*replica.leadership().borrow(), Leadership::Leader(_));
            let is_new_leader = self.progress.lock().note_leadership(is_leader, self.now());
            // A new leader, and a leader that is about to upload, first lists the target, because another replica may
            // already have uploaded the backup of this period.
            let now = self.now();
            if (is_new_leader && settings.schedule.target.is_some()) || self.is_due(Step::Upload, now) {
                self.find_existing(Place::Target).await;
            }

            self.run_due_steps(now).await;
            tokio::time::sleep(until_next_check(CHECK_INTERVAL)).await;
        }
    }

    async fn run_due_steps(&self, now: Now) {
        let due: Vec<Place> = EVERYWHERE.into_iter().filter(|place| self.is_due(place.step(), now)).collect();
        // Start no scheduled backup while another job runs. That job may be a requested backup, which also counts as
        // the backup of this period.
        let is_idle = || self.turn.try_lock().is_ok();
        if !due.is_empty() && is_idle() {
            let taken = self.take(catalog::SCHEDULED, due.clone()).await;
            if let Err(error) = taken {
                for place in &due {
                    self.record(place.step(), Err(&error));
                }
            }
        }

        if self.is_due(Step::ReadBack, now) {
            let read = self.run_job(|job| job.read_back()).await;
            self.record(Step::ReadBack, read.as_ref());
        }
    }

    async fn find_existing(&self, place: Place) {
        match self.run_job(move |job| job.list_own(place)).await {
            Ok(all) => self.progress.lock().note_existing(place.step(), &all, self.now()),
            Err(error) => self.record(place.step(), Err(&error)),
        }
    }

    /// Runs a job while holding the `turn` lock, once this replica has applied every acknowledged write.
    async fn run_in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Job<'_>) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        self.api.replica.read(Consistency::Linearizable, READ_TIMEOUT).await?;
        self.run_job(move |job| {
            let _turn = turn;
            Ok(work(job))
        })
        .await
    }

    async fn run_job<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Job<'_>) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (settings, root_key) = {
            let view = self.api.replica.own_view();
            (Settings::read(&view)?, confirm_root_key(&view, &self.api.options.root_key)?)
        };
        let backups = self.clone();
        Pace::run(move |pace| work(&Job { backups: &backups, settings, root_key, pace })).await
    }

    fn record(&self, step: Step, result: Result<&StoredBackup, &anyhow::Error>) {
        match result.map_err(exit::first_line) {
            Ok(backup) => {
                tracing::info!(?step, name = backup.name, bytes = backup.bytes, "backup succeeded");
                self.progress.lock().note_success(step, backup, self.now());
            }
            Err(error) => {
                tracing::warn!(?step, error, "backup failed");
                self.progress.lock().note_failure(step, error, self.now());
            }
        }
    }

    fn is_due(&self, step: Step, now: Now) -> bool {
        self.progress.lock().is_due(step, now)
    }

    fn now(&self) -> Now {
        Now { wall: self.api.replica.wall_ms() / 1_000, uptime: self.started.elapsed().as_secs() }
    }
}
