//! Runs commands in the Pods of a PersistentVolumeClaim before and after its backup, for example to pause and resume a
//! database.
//!
//! The commands are annotations of the Pod and not of the claim, because a user who may change a claim need not have
//! the right to run programs in its Pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quilt_durable as durable;
use quilt_values::duration;
use thiserror::Error;
use tokio::time::{sleep, timeout};
use tracing::{Instrument, warn};

use super::stall::StallWatch;
use super::{Progress, TaskError};
use crate::control_plane::events::EventType;
use crate::pod::{Action, ExecAction};
use crate::supervisor::observation::Progress as PodProgress;
use crate::supervisor::probe::run_action;
use crate::supervisor::{PodState, Pods};

const BEFORE: &str = "volumes.quilt.sh/before-backup";
const AFTER: &str = "volumes.quilt.sh/after-backup";
const CONTAINER: &str = "volumes.quilt.sh/backup-container";
const TIMEOUT: &str = "volumes.quilt.sh/backup-command-timeout";
const PAUSE_LIMIT: &str = "volumes.quilt.sh/backup-pause-limit";
const DEFAULT_PAUSE_LIMIT: Duration = Duration::from_secs(900);
/// How long an application stays paused while the object storage bucket that receives the backup fails or hangs.
const STALL_LIMIT: Duration = Duration::from_secs(30);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// The file that lists the uids of the Pods whose after-backup command has yet to run. It is in the directory that
/// holds all volumes.
const OWED: &str = ".after-backup";
/// How long a restarted agent may need to find the running containers of its Pods again, and to download the objects
/// that the Pods refer to.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(60);
const GIVEN_UP: &str = "the backup was given up to end the pause of the application";

/// Why a backup has failed because of the commands around it.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(in crate::supervisor) enum HookError {
    #[error("the agent does not know yet which Pods use the claim")]
    PodsUnknown,
    #[error("{PAUSE_LIMIT} of Pod {pod} must be a time from 1s to 24h")]
    InvalidPauseLimit { pod: String },
    #[error("{annotation} of Pod {pod} has failed: {cause}")]
    Command { annotation: &'static str, pod: String, cause: CommandError },
    #[error("{GIVEN_UP}: the bucket has failed or hung for {}s", STALL_LIMIT.as_secs())]
    BucketStalled,
    #[error("{GIVEN_UP}: it has taken longer than the {seconds}s of the Pod's {PAUSE_LIMIT}")]
    PausedTooLong { seconds: u64 },
}

/// Why one command has failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(in crate::supervisor) enum CommandError {
    #[error("{TIMEOUT} must be a time from 1s to 1h")]
    InvalidTimeout,
    #[error("{CONTAINER} names none of its containers")]
    UnknownContainer,
    /// Holds the output of the command, or another description of its failure.
    #[error("{0}")]
    Failed(String),
}

/// Whether the commands that a Pod has were run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Commands {
    Complete,
    /// A command was left out because its container was not running.
    Skipped,
}

/// Runs `work` between the commands of the Pods that use the volume whose directory is named `handle`. The commands
/// after the backup run even if anything has failed, and even after a restart of the agent.
pub(super) async fn surround<T>(
    pods: &Pods,
    handle: &str,
    progress: &Progress,
    stalls: &StallWatch,
    work: impl Future<Output = Result<T, TaskError>>,
) -> Result<(T, Commands), TaskError> {
    let mut users = list_with_commands(pods);
    if timeout(ADOPTION_TIMEOUT, wait_for_adoption(&users)).await.is_err() {
        return Err(HookError::PodsUnknown.into());
    }

    users.retain(|state| {
        let references = state.assignment.borrow().references.clone().unwrap_or_default();
        state.seen().borrow().progress == PodProgress::Active
            && references.directories().any(|directory| directory.name == handle)
    });
    if users.is_empty() {
        return Ok((work.await?, Commands::Complete));
    }

    let limit = find_pause_limit(&users)?;
    let file = pods.volumes.root().join(OWED);
    let uids = Vec::from_iter(users.iter().map(|state| state.pod().uid.clone()));
    durable::replace(&file, uids.join(" ").as_bytes()).map_err(TaskError::file(&file))?;

    let mut begun = 0;
    let paused = async {
        progress.send_replace("running the command before the backup".to_owned());
        let mut commands = Commands::Complete;
        for state in &users {
            begun += 1;
            commands = commands.max(run(state, BEFORE).instrument(state.pod().create_span()).await?);
        }
        Ok((work.await?, commands))
    };
    let mut result = tokio::select! {
        result = paused => result,
        error = wait_for_end_of_pause(limit, stalls) => Err(error.into()),
    };

    progress.send_replace("running the command after the backup".to_owned());
    for state in users.iter().take(begun) {
        let resumed = run(state, AFTER).instrument(state.pod().create_span()).await;
        if result.is_ok()
            && let Err(error) = resumed
        {
            result = Err(error.into());
        }
    }
    let removed = durable::remove_optional(&file).map_err(TaskError::file(&file));
    result.and_then(|done| removed.map(|()| done))
}

/// Returns how long the backup may keep the applications paused: the shortest limit among the Pods that have a command
/// after the backup. Other Pods are not paused.
fn find_pause_limit(users: &[Arc<PodState>]) -> Result<Option<Duration>, HookError> {
    let mut limits = Vec::new();
    for pod in users.iter().map(|state| state.pod()).filter(|pod| pod.metadata.annotations.contains_key(AFTER)) {
        let text = pod.metadata.annotations.get(PAUSE_LIMIT);
        let limit = text.map_or(Some(DEFAULT_PAUSE_LIMIT), |text| duration::parse_timeout(text));
        let limit = limit.filter(|limit| (1..=86_400).contains(&limit.as_secs()));
        limits.push(limit.ok_or_else(|| HookError::InvalidPauseLimit { pod: pod.name.clone() })?);
    }
    Ok(limits.into_iter().min())
}

/// Completes with an error when the paused application has to be resumed although the backup is not done: after
/// `limit`, or when the bucket stalls. Never completes without a `limit`.
async fn wait_for_end_of_pause(limit: Option<Duration>, stalls: &StallWatch) -> HookError {
    let Some(limit) = limit else { return std::future::pending().await };

    match timeout(limit, stalls.wait_for_stall(STALL_LIMIT)).await {
        Ok(()) => HookError::BucketStalled,
        Err(_elapsed) => HookError::PausedTooLong { seconds: limit.as_secs() },
    }
}

/// If the agent ended during a backup, runs the commands that were due after that backup, since a database may still be
/// locked.
pub(super) async fn resume(pods: &Pods) {
    let file = pods.volumes.root().join(OWED);
    let Ok(uids) = std::fs::read_to_string(&file) else { return };

    let mut users = list_with_commands(pods);
    users.retain(|state| uids.split(' ').any(|uid| uid == state.pod().uid));
    wait_for_adoption(&users).await;

    for state in users {
        if let Err(error) = run(&state, AFTER).instrument(state.pod().create_span()).await {
            state.report_event(EventType::Warning, "Failed", &error.to_string());
        }
    }

    if let Err(error) = durable::remove_optional(&file) {
        warn!(%error, "the commands after a backup will run again");
    }
}

fn list_with_commands(pods: &Pods) -> Vec<Arc<PodState>> {
    let has_command = |state: &Arc<PodState>| {
        [BEFORE, AFTER].into_iter().any(|name| state.pod().metadata.annotations.contains_key(name))
    };
    pods.all().into_iter().filter(has_command).collect()
}

/// Waits until commands can run in all running containers of the Pods. A restarted agent must first find the containers
/// again, and receive the objects that their Pods refer to.
async fn wait_for_adoption(users: &[Arc<PodState>]) {
    let is_pending = |state: &Arc<PodState>| {
        let seen = state.seen().borrow().clone();
        let assignment = state.assignment.borrow().clone();
        let is_unsent = assignment.complete_references().is_none() || assignment.tokens.is_none();
        seen.progress == PodProgress::Active
            && seen.records().any(|it| it.is_running() && (is_unsent || state.running(&it.name).is_none()))
    };
    while users.iter().any(is_pending) {
        sleep(Duration::from_millis(200)).await;
    }
}

/// Runs the command that a Pod has in the annotation `name`, if any.
async fn run(state: &PodState, name: &'static str) -> Result<Commands, HookError> {
    let pod = state.pod();
    let fail = |cause| HookError::Command { annotation: name, pod: pod.name.clone(), cause };
    let annotations = &pod.metadata.annotations;
    let Some((command, limit)) = read_command(annotations, name).map_err(fail)? else { return Ok(Commands::Complete) };

    let wanted = annotations.get(CONTAINER);
    let mut containers = pod.spec.containers.iter().chain(&pod.spec.init_containers);
    let container = containers.find(|container| wanted.is_none_or(|wanted| *wanted == container.name));
    let container = container.ok_or_else(|| fail(CommandError::UnknownContainer))?;
    let Some(running) = state.running(&container.name) else { return Ok(Commands::Skipped) };

    let action = Action { exec: Some(ExecAction { command }), ..Action::default() };
    run_action(&action, &running, limit).await.map_err(|why| fail(CommandError::Failed(why)))?;
    Ok(Commands::Complete)
}

/// Returns the command in the annotation `name` and its timeout. A JSON list holds the arguments of a program. Any
/// other text is a shell command.
fn read_command(
    annotations: &BTreeMap<String, String>,
    name: &str,
) -> Result<Option<(Vec<String>, Duration)>, CommandError> {
    let Some(text) = annotations.get(name) else { return Ok(None) };
    let listed = serde_json::from_str(text).ok().filter(|arguments: &Vec<String>| !arguments.is_empty());
    let command = listed.unwrap_or_else(|| ["sh", "-c", text].map(str::to_owned).into());

    let limit = annotations.get(TIMEOUT).map_or(Some(DEFAULT_TIMEOUT), |text| duration::parse_timeout(text));
    let limit = limit.filter(|limit| (1..=3_600).contains(&limit.as_secs()));
    Ok(Some((command, limit.ok_or(CommandError::InvalidTimeout)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_lists_or_for_a_shell() {
        let read = |command: &str, limit: &str| {
            let annotations = [(BEFORE, command), (TIMEOUT, limit)].map(|(name, text)| (name.into(), text.into()));
            read_command(&annotations.into(), BEFORE).map(|it| it.map(|(all, limit)| (all.join("|"), limit.as_secs())))
        };

        assert_eq!(read(r#"["sync", "/data"]"#, "2m"), Ok(Some(("sync|/data".into(), 120))));
        assert_eq!(read("[ -e x ] && sync", "5"), Ok(Some(("sh|-c|[ -e x ] && sync".into(), 5))));
        assert!(read("sync", "soon").is_err());
        assert!(read("sync", "0s").is_err());
    }
}
