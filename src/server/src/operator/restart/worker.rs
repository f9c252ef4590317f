//! [`Restarts`]: a replica's part in a rolling restart, and the leader's decision to let the feature level rise.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, ensure};
use quilt_api_types::restart::{RestartReport, RestartState, Roll, Stop};
use quilt_api_types::status::Status;
use quilt_host::restart::agents;
use quilt_host::restart::plan::{self, Gate};
use quilt_host::restart::program::{self, Role};
use quilt_kube_api::Api;
use quilt_raft::{FEATURE_LEVEL_SUPPORTED, LevelHold};
use quilt_storage::Home;
use tokio::sync::{Mutex, Notify, watch};

use super::read_agents;
use super::stored::StateFile;
use crate::backup::Backups;
use crate::operator::status;

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A repair opens the replica again within its process, and is no restart.
static INSTANCE: LazyLock<String> = LazyLock::new(|| uuid::Uuid::new_v4().to_string());

pub(crate) struct Restarts {
    api: Arc<Api>,
    backups: Arc<Backups>,
    level_hold: LevelHold,
    file: StateFile,
    /// Its state is on disk.
    report: watch::Sender<RestartReport>,
    /// Locked while the state changes. Once it is true, the state stays as it is.
    is_leaving: Mutex<bool>,
    leave: Notify,
}

impl Restarts {
    pub(crate) fn new(api: &Arc<Api>, home: &Home, backups: Arc<Backups>, level_hold: LevelHold) -> Arc<Self> {
        let file = StateFile::of(home);
        let report = watch::Sender::new(RestartReport {
            instance: INSTANCE.clone(),
            url: api.options.advertise.map(|address| format!("https://{address}")),
            state: file.load(),
            ..RestartReport::default()
        });
        let (is_leaving, leave) = Default::default();
        Arc::new(Self { api: Arc::clone(api), backups, level_hold, file, report, is_leaving, leave })
    }

    pub(crate) fn watch_report(&self) -> watch::Receiver<RestartReport> {
        self.report.subscribe()
    }

    /// Completes when this replica has to shut down for its restart.
    pub(crate) async fn wait_for_turn(&self) {
        self.leave.notified().await;
    }

    /// What the agent of a node is asked to restart for.
    pub(super) fn request_for(&self, node: &str) -> Option<String> {
        let report = self.report.borrow();
        let roll = report.state.roll.as_ref().filter(|roll| roll.stopped.is_none())?;
        roll.agents.as_ref()?.batch.contains_key(node).then(|| roll.request())
    }

    fn state(&self) -> RestartState {
        self.report.borrow().state.clone()
    }

    pub(super) async fn merge_state(&self, other: &RestartState) -> anyhow::Result<RestartState> {
        let is_leaving = self.is_leaving.lock().await;
        let mut state = self.state();
        plan::merge_state(&mut state, other);
        if state != self.state() {
            ensure!(!*is_leaving, "this replica is restarting");
            // Not on another thread: a request that is cancelled must not leave a write behind.
            tokio::task::block_in_place(|| self.file.save(&state))?;
            self.report.send_modify(|report| report.state.clone_from(&state));
        }
        Ok(state)
    }

    async fn merge_roll(&self, roll: Roll) -> anyhow::Result<()> {
        self.merge_state(&RestartState { roll: Some(roll), ..RestartState::default() }).await.map(drop)
    }

    fn own_status(&self) -> Status {
        status::document(&self.api.replica.status())
    }

    /// Is cancelled when the replica stops.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.follow_members(), Box::pin(self.follow_rolls()), Box::pin(self.guard_level()));
    }

    /// Takes over what the other members know, and tells them whether this one is ready.
    async fn follow_members(&self) {
        loop {
            if let Err(error) = self.merge_state(&plan::collect_state(&self.own_status())).await
                && !*self.is_leaving.lock().await
            {
                tracing::warn!("cannot store the state of restarts: {error:#}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            let is_ready = self.api.is_ready().await;
            self.report.send_if_modified(|report| std::mem::replace(&mut report.is_ready, is_ready) != is_ready);
            let is_busy = !is_ready || self.state().roll.as_ref().is_some_and(plan::is_running);
            tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        }
    }

    async fn follow_rolls(&self) {
        let mut reports = self.watch_report();
        let mut gate = Gate::default();
        while reports.wait_for(|report| report.state.roll.as_ref().is_some_and(plan::is_running)).await.is_ok() {
            if let Err(error) = self.advance_roll(&mut gate).await {
                tracing::warn!("the rolling restart cannot go on yet: {error:#}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            if *self.is_leaving.lock().await {
                return self.leave.notify_one();
            }
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
    }

    async fn advance_roll(&self, gate: &mut Gate) -> anyhow::Result<()> {
        let Some((mut roll, status)) = self.observe_roll().await? else { return Ok(()) };
        if let Some(outdated) = plan::find_outdated_member(&status) {
            tracing::warn!("the rolling restart stops: {outdated}");
            roll.stopped = Some(Stop::Failed(outdated));
            return self.merge_roll(roll).await;
        }

        let id = self.api.replica.id().0;
        match plan::next_replica(&roll) {
            Some(step) if step.instance.as_ref() == Some(&*INSTANCE) => {
                if let Err(error) = self.take_turn(&mut roll, &status, gate).await {
                    tracing::warn!("cannot restart: {error:#}");
                    roll.stopped = Some(Stop::Failed(format!("replica {id} keeps running as before: {error:#}")));
                }
            }
            None if status.leader == Some(id) => {
                // With thousands of nodes, reading them all takes a while.
                tokio::time::sleep(IDLE_INTERVAL).await;
                let all = read_agents(self.api.replica.own_view()).await?;
                agents::advance_batch(&mut roll, &all, self.api.replica.cluster_time_ms());
            }
            _ => {}
        }
        self.merge_roll(roll).await
    }

    /// The running roll with its progress, and the leader's status.
    async fn observe_roll(&self) -> anyhow::Result<Option<(Roll, Status)>> {
        // A status from before the roll could show an earlier instance, which would count as a restart.
        let mut known = self.state();
        let Some(status) = status::leader_status(&self.api.replica).await else { return Ok(None) };
        known.roll.iter_mut().for_each(|roll| plan::mark_restarted(roll, &status));
        plan::merge_state(&mut known, &plan::collect_state(&status));
        Ok(self.merge_state(&known).await?.roll.filter(plan::is_running).map(|roll| (roll, status)))
    }

    async fn take_turn(&self, roll: &mut Roll, status: &Status, gate: &mut Gate) -> anyhow::Result<()> {
        if gate.find_obstacle(roll, status).is_some() {
            return Ok(());
        }
        let replica = &self.api.replica;
        program::check_installed(Role::Replica(replica.status().feature_level.in_force)).await?;
        if plan::needs_backup(roll) {
            let backup = self
                .backups
                .take_now("restart")
                .await
                .context("cannot take the backup, which a restart with --no-backup leaves out")?;
            roll.backup = Some(format!("{} on replica {}", backup.name, replica.id()));
            return Ok(());
        }
        // The check took time.
        let Some((_, status)) = self.observe_roll().await? else { return Ok(()) };
        let mut is_leaving = self.is_leaving.lock().await;
        if self.state().roll.as_ref() == Some(roll) && gate.find_obstacle(roll, &status).is_none() {
            program::request_restart()?;
            *is_leaving = true;
        }
        Ok(())
    }

    /// Lets the level rise only after a backup, and while nothing holds it.
    async fn guard_level(&self) {
        let in_force = || self.api.replica.status().feature_level.in_force;
        // A new control plane has nothing to lose.
        while !self.level_hold.is_set() && in_force() == 0 {
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
        let mut has_backup = false;
        while in_force() < FEATURE_LEVEL_SUPPORTED {
            let (mut state, status) = (self.state(), self.own_status());
            plan::merge_state(&mut state, &plan::collect_state(&status));
            let may_rise = plan::may_raise_level(&state, &status);
            has_backup &= may_rise;
            self.level_hold.set(!has_backup);
            if may_rise && !has_backup {
                has_backup = self.back_up_level().await;
            } else {
                tokio::time::sleep(BUSY_INTERVAL).await;
            }
        }
    }

    async fn back_up_level(&self) -> bool {
        let taken = self.backups.take_now(&format!("before-level-{FEATURE_LEVEL_SUPPORTED}")).await;
        let error = taken.err().map(|error| format!("{error:#}"));
        self.report.send_modify(|report| report.backup_error.clone_from(&error));
        let Some(error) = error else { return true };
        tracing::warn!(%error, "cannot take a backup: the feature level does not rise yet");
        tokio::time::sleep(RETRY_INTERVAL).await;
        false
    }
}
