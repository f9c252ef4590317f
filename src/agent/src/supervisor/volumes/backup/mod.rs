//! Backups of the directories of PersistentVolumeClaims, with the host's restic. The control plane says which *tasks*
//! are due: to take a backup, or to verify or prune a *repository*, which is restic's store of a claim's backups in an
//! object storage bucket. The node does one task at a time.
//!
//! ```text
//! take, upkeep, fill ──► restic ──► relay, on loopback ──► a replica ──► the bucket
//!  └─► hooks, in the Pods
//! ```
//!
//! A backup exists once restic's snapshot file does, and the [`relay`] uploads that file last. So an interrupted backup
//! is never mistaken for a complete one.
//!
//! The *handle* of a volume is the name of its directory on the node.

mod complaints;
mod error;
mod fill;
mod hooks;
mod relay;
mod repository;
mod restic;
mod room;
mod stall;
mod take;
mod upkeep;

pub(super) use error::TaskError;
pub(super) use fill::Fills;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::agents::WAIT_SECS_MAX;
use quilt_api_types::volume_backups::{BackupTask, Consistency, TaskReport, VOLUMES_MAX, Verb};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use self::repository::Repository;
use self::restic::Restic;
use super::directories::delete_tree;
use super::orphans::Inventory;
use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::{Session, SessionError};
use crate::runtime::volumes::{VolumeLayout, locate_persistent};
use crate::supervisor::Pods;

/// The temporary directory of the current task, below the directory of all volumes.
const SCRATCH: &str = ".backup";
/// restic's cache, below the directory of all volumes.
const CACHE: &str = ".cache";
/// The pause between long polls for tasks.
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a poll that has found the control plane unavailable. Also the pause if the node has no volume, or
/// more volumes than one long poll can name.
const SHORT_PAUSE: Duration = Duration::from_secs(5);
/// The pause after the control plane has refused a request. A task whose report is refused is still due, and would run
/// again at once.
const LONG_PAUSE: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// A text for users that says how far a task has got.
type Progress = watch::Sender<String>;

/// The result of a successful task.
#[derive(Clone, Debug)]
struct Summary {
    message: String,
    consistency: Option<Consistency>,
}

/// Polls the control plane for the tasks of all volume directories and runs them. Does not poll while the node has no
/// such directory.
pub(crate) async fn serve_backups(pods: Arc<Pods>, session: Session) {
    let Some(host) = pods.runtime.pod_host() else { return };
    let layout = host.layout;
    Box::pin(clean_up(&pods)).await;

    let mut inventory = Inventory::default();
    // The first request is not a long poll, because its answer is needed at once: it says which directories the control
    // plane does not know.
    let mut may_wait = false;
    loop {
        let volumes = list_volumes(&pods);
        let is_watched = volumes.len() <= VOLUMES_MAX;
        let wait_secs = if is_watched && may_wait { WAIT_SECS_MAX } else { 0 };

        let served = Box::pin(serve_volumes(&pods, layout, &session, &volumes, wait_secs, &mut inventory)).await;
        may_wait = served.is_ok() && !volumes.is_empty();
        let pause = match served {
            Ok(()) if volumes.is_empty() || !is_watched => SHORT_PAUSE,
            Ok(()) => POLL_PAUSE,
            Err(error) => {
                debug!(%error, "cannot ask for backups, or report on one");
                let is_brief = matches!(error, SessionError::Unavailable(_));
                if is_brief { SHORT_PAUSE } else { LONG_PAUSE }
            }
        };
        let _elapsed = timeout(pause, pods.volumes.created.notified()).await;
    }
}

/// Asks once for the tasks of all volumes, in chunks, and runs the first task of each answer.
async fn serve_volumes(
    pods: &Pods,
    layout: &dyn VolumeLayout,
    session: &Session,
    volumes: &[String],
    wait_secs: u64,
    inventory: &mut Inventory,
) -> Result<(), SessionError> {
    let mut tasks = Vec::new();
    let mut unknown = Some(BTreeSet::new());
    let mut epoch = None;
    for chunk in volumes.chunks(VOLUMES_MAX) {
        let answer = tokio::select! {
            answer = Box::pin(session.list_backup_tasks(chunk, wait_secs)) => answer?,
            () = pods.volumes.created.notified(), if wait_secs > 0 => return Ok(()),
        };
        tasks.extend(answer.tasks.into_iter().next());
        unknown = unknown.zip(answer.unknown).map(|(all, more)| all.into_iter().chain(more).collect());
        epoch = Some(answer.epoch);
    }

    if let Some(unknown) = unknown {
        Box::pin(inventory.update(pods.volumes.root(), session, epoch, unknown)).await;
    }

    let mut result = Ok(());
    for task in tasks {
        // Every task runs, even if the report of an earlier one has failed.
        let reported = Box::pin(run_task(pods, layout, session, task)).await;
        result = result.and(reported);
    }
    result
}

/// Cleans up after a task that was interrupted when the agent last ended.
async fn clean_up(pods: &Pods) {
    hooks::resume(pods).await;
    let root = pods.volumes.root();
    let cleaned = [delete_tree(root.join(SCRATCH)).await, pods.volumes.fills.delete_former(root).await];
    if let Err(error) = cleaned.into_iter().collect::<io::Result<()>>() {
        warn!(%error, "cannot delete what an interrupted backup or restore has left");
    }
}

/// Lists the names of the node's PersistentVolumes. A dynamically provisioned volume has the name of its directory. The
/// name of any other volume is known only while a Pod uses it.
fn list_volumes(pods: &Pods) -> Vec<String> {
    let entries = std::fs::read_dir(pods.volumes.root()).into_iter().flatten().flatten();
    let mut names: BTreeSet<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();

    // A volume in use is listed even if its directory is lost, so that its backups fail visibly.
    for references in pods.all().iter().filter_map(|state| state.references()) {
        let known = Vec::from_iter(references.directories().filter(|it| it.mark.is_some() || names.contains(&it.name)));
        names.extend(known.into_iter().map(|directory| directory.volume.clone()));
    }

    let is_name = |name: &String| {
        name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.len() <= 253
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
    };
    names.into_iter().filter(is_name).collect()
}

async fn run_task(
    pods: &Pods,
    layout: &dyn VolumeLayout,
    session: &Session,
    task: BackupTask,
) -> Result<(), SessionError> {
    let root = pods.volumes.root();
    let progress = Progress::new("starting".to_owned());
    let scratch = root.join(SCRATCH);

    // Whether the repository needs a repair. It stays unknown unless the repository can be opened.
    let mut is_damaged = None;
    let work = async {
        if let Some(reason) = &task.error {
            return Err(TaskError::Rejected(reason.clone()));
        }

        delete_tree(scratch.clone()).await.map_err(TaskError::file(&scratch))?;
        let client = session.open_repository(&task.volume, "own").map_err(TaskError::Setup)?;
        let mut restic = Restic::open(client, root, &scratch).await?;
        restic.clears_locks = task.clears_locks;

        let mut repository = Repository::open(&restic, &task, &progress).await?;
        let result = if task.verb == Verb::Take {
            Box::pin(take::run(pods, layout, &mut repository, &task, &progress)).await
        } else {
            Box::pin(upkeep::run(&mut repository, &task, &progress)).await
        };
        is_damaged = Some(repository.check.needs_repair);
        result
    };

    let reporter = TaskReporter { session, volume: &task.volume, verb: task.verb, request: task.request.as_deref() };
    let result = reporter.follow(&progress, work).await;
    if let Err(error) = delete_tree(scratch).await {
        warn!(%error, "cannot delete what a backup has left");
    }

    reporter.report_end(&result, is_damaged).await
}

/// Reports the progress and the result of one task to the control plane.
struct TaskReporter<'a> {
    session: &'a Session,
    volume: &'a str,
    verb: Verb,
    request: Option<&'a str>,
}

impl TaskReporter<'_> {
    fn build_report(&self, state: &str, message: String) -> TaskReport {
        let verb = self.verb.name().to_owned();
        let request = self.request.map(str::to_owned);
        TaskReport { verb, state: state.to_owned(), message, request, ..TaskReport::default() }
    }

    /// Runs `work` and reports its progress periodically. No report is still in flight when this returns.
    async fn follow<T>(&self, progress: &Progress, work: impl Future<Output = T>) -> T {
        let (is_done, mut ended) = watch::channel(false);
        let reporting = async {
            let mut sent = String::new();
            while timeout(PROGRESS_INTERVAL, ended.changed()).await.is_err() {
                let now = progress.borrow().clone();
                let report = self.build_report(TaskReport::RUNNING, now.clone());
                if now != sent && self.session.report_task(self.volume, &report).await.is_ok() {
                    sent = now;
                }
            }
        };

        let working = async {
            let result = Box::pin(work).await;
            is_done.send_replace(true);
            result
        };

        tokio::join!(working, reporting).0
    }

    async fn report_end(
        &self,
        result: &Result<Summary, TaskError>,
        is_damaged: Option<bool>,
    ) -> Result<(), SessionError> {
        let volume = self.volume;
        let verb = self.verb.name();
        let (state, message) = match result {
            Ok(summary) => (TaskReport::SUCCEEDED, summary.message.clone()),
            Err(error) => (TaskReport::FAILED, error.to_string()),
        };
        info!(volume, verb, state, outcome = message, "a task on a volume has ended");

        let consistency = result.as_ref().ok().and_then(|summary| summary.consistency).map(|it| it.to_string());
        let report = TaskReport { consistency, is_damaged, ..self.build_report(state, message) };
        let mut backoff = RetryBackoff::default();
        loop {
            match self.session.report_task(volume, &report).await {
                Err(SessionError::Unavailable(_)) => backoff.wait().await,
                sent => return sent,
            }
        }
    }
}

/// Returns a path at which a program that runs as root can safely read the directory of a volume. The path may be a
/// mount in `scratch`, which ends when `scratch` is deleted.
fn open_for_reading(
    root: &Path,
    handle: &str,
    scratch: &Path,
    layout: &dyn VolumeLayout,
) -> Result<PathBuf, TaskError> {
    let path = locate_persistent(handle, root).map_err(TaskError::InvalidHandle)?;
    // The directory may be a link to another disk.
    let real = path.canonicalize().map_err(TaskError::file(&path))?;

    let view = scratch.join("view").join(handle);
    layout.open_for_reading(&real, &view).map_err(TaskError::file(&view))
}
