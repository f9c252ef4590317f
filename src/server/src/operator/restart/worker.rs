//! [`Restarts`] is the background worker that takes a replica through a *roll* (a rolling restart). On the leader it
//! also restarts the nodes' agents (`quiltd agent`), and lets the feature level rise after an upgrade.
//!
//! Each replica restarts itself when its *turn* comes, which is when all replicas before it in the roll are done.
//! The *feature level* is the version of the commands and formats in use. An operator's *hold* keeps it from rising.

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

/// A random ID of this process, its *instance*, by which peers notice a restart. It is static because a repair of
/// corrupt data reopens the replica within the same process, which must not count as a restart.
static INSTANCE: LazyLock<String> = LazyLock::new(|| uuid::Uuid::new_v4().to_string());

pub(crate) struct Restarts {
    api: Arc<Api>,
    backups: Arc<Backups>,
    level_hold: LevelHold,
    file: StateFile,
    /// The report that this replica sends to its peers. The restart state in it has always been saved to disk.
    report: watch::Sender<RestartReport>,
    /// Whether this replica is shutting down for its turn, after which the restart state no longer changes. The lock
    /// also serializes changes of that state.
    is_leaving: Mutex<bool>,
    /// Notifies [`Self::wait_for_turn`].
    leave: Notify,
}

impl Restarts {
    pub(crate) fn new(api: &Arc<Api>, home: &Home, backups: Arc<Backups>, level_hold: LevelHold) -> Arc<Self> {
        let file = StateFile::new(home);
        let report = watch::Sender::new(RestartReport {
            instance: INSTANCE.clone(),
            url: api.options.advertise.map(|address| format!("https://{address}")),
            state: file.load(),
            ..RestartReport::default()
        });

        let is_leaving = Mutex::new(false);
        let leave = Notify::new();
        Arc::new(Self { api: Arc::clone(api), backups, level_hold, file, report, is_leaving, leave })
    }

    pub(crate) fn watch_report(&self) -> watch::Receiver<RestartReport> {
        self.report.subscribe()
    }

    /// Completes when this replica has to shut down for its restart.
    pub(crate) async fn wait_for_turn(&self) {
        self.leave.notified().await;
    }

    /// Returns the restart request for the agent of a node, if that agent is in the batch that the roll is restarting
    /// now.
    pub(super) fn request_for(&self, node: &str) -> Option<String> {
        let report = self.report.borrow();
        let roll = report.state.roll.as_ref().filter(|roll| roll.stopped.is_none())?;
        roll.agents.as_ref()?.batch.contains_key(node).then(|| roll.request())
    }

    fn state(&self) -> RestartState {
        self.report.borrow().state.clone()
    }

    /// Merges `other` into this replica's restart state, saves the result and returns it.
    pub(super) async fn merge_state(&self, other: &RestartState) -> anyhow::Result<RestartState> {
        let is_leaving = self.is_leaving.lock().await;
        let mut state = self.state();
        plan::merge_state(&mut state, other);

        if state != self.state() {
            ensure!(!*is_leaving, "this replica is restarting");
            // The write stays on this task, so that it cannot finish after its request was cancelled.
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

    /// Runs until the future is dropped, when the replica stops.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.follow_members(), Box::pin(self.follow_rolls()), Box::pin(self.guard_level()));
    }

    /// Keeps merging the restart states that the other members report, and reports whether this replica is ready.
    async fn follow_members(&self) {
        loop {
            let status = self.own_status();
            let reported = plan::collect_state(&status);
            let merged = self.merge_state(&reported).await;
            if let Err(error) = merged
                && !*self.is_leaving.lock().await
            {
                tracing::warn!("cannot store the state of restarts: {error:#}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }

            // In a roll, a replica is done when it is ready, so it is not ready before it has its indexes. Replicas and
            // commands of earlier releases, which know nothing of loading, then wait too.
            let is_rolling = self.state().roll.as_ref().is_some_and(plan::is_running);
            let is_awaited = is_rolling && status.loading_voters.contains(&status.id);
            let is_ready = !is_awaited && self.api.is_ready().await;
            self.report.send_if_modified(|report| std::mem::replace(&mut report.is_ready, is_ready) != is_ready);

            let is_busy = !is_ready || is_rolling;
            let interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
            tokio::time::sleep(quilt_raft::until_next_check(interval)).await;
        }
    }

    /// Advances each running roll, until this replica has to shut down for its turn.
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
                // Pause between two reads of all agents, because with thousands of nodes each read is expensive.
                tokio::time::sleep(IDLE_INTERVAL).await;
                let all = read_agents(self.api.replica.own_view()).await?;
                agents::advance_batch(&mut roll, &all, self.api.replica.cluster_time_ms());
            }
            _ => {}
        }

        self.merge_roll(roll).await
    }

    /// Returns the running roll with its latest progress, and the leader's status. `None` if there is no running roll
    /// or no leader.
    async fn observe_roll(&self) -> anyhow::Result<Option<(Roll, Status)>> {
        // Read the roll before the status. A status older than the roll could show an earlier instance of a replica,
        // which would count as a restart.
        let mut known = self.state();
        let Some(status) = status::leader_status(&self.api.replica).await else { return Ok(None) };

        if let Some(roll) = &mut known.roll {
            plan::mark_restarted(roll, &status);
        }
        plan::merge_state(&mut known, &plan::collect_state(&status));

        let merged = self.merge_state(&known).await?;
        Ok(merged.roll.filter(plan::is_running).map(|roll| (roll, status)))
    }

    /// Takes the next step of this replica's turn, if all members are healthy: the backup that precedes the roll's
    /// restarts if it is still missing, or else the restart.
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

        // Checking the installed program took time, so read the status again.
        let Some((_, status)) = self.observe_roll().await? else { return Ok(()) };
        let mut is_leaving = self.is_leaving.lock().await;
        if self.state().roll.as_ref() == Some(roll) && gate.find_obstacle(roll, &status).is_none() {
            program::request_restart()?;
            *is_leaving = true;
        }
        Ok(())
    }

    /// Lets the feature level rise only after a backup, and only while no hold or roll prevents it.
    async fn guard_level(&self) {
        let in_force = || self.api.replica.status().feature_level.in_force;
        // A new control plane has no data to lose, so its level rises without a backup.
        while !self.level_hold.is_set() && in_force() == 0 {
            tokio::time::sleep(BUSY_INTERVAL).await;
        }

        let mut has_backup = false;
        while in_force() < FEATURE_LEVEL_SUPPORTED {
            let mut state = self.state();
            let status = self.own_status();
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

    /// Takes the backup that precedes a rise of the feature level, and returns whether that succeeded. It pauses after
    /// a failure.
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
