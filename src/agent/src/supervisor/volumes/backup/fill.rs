//! [`Fills`]: *fills* new directories of PersistentVolumeClaims with a clone of another directory, or with a restored
//! backup.
//!
//! A directory is built in a scratch directory where no Pod finds it, and only if the disk has room. It becomes the
//! directory of its volume once it is verified and synced to the disk.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use procfs::FromRead;
use procfs::process::Io;
use quilt_api_types::volume_backups::{Consistency, Verb, VolumeSource};
use quilt_durable as durable;
use quilt_values::size::format_size;
use tokio::process::Command;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, debug, warn};

use super::error::{Cause, ResticError, TaskError};
use super::restic::Restic;
use super::room::{check_room, wait_for_shortage};
use super::take::DISK_BYTES_TAG;
use super::{Progress, Summary, TaskReporter, open_for_reading};
use crate::control_plane::session::Session;
use crate::host::identity;
use crate::pod::references::Directory;
use crate::runtime::volumes::{VolumeLayout, locate_persistent};
use crate::supervisor::volumes::Directories;
use crate::supervisor::volumes::directories::delete_tree;
use crate::supervisor::volumes::survey::Survey;

const SCRATCH: &str = ".fill";
/// How long the start of a container waits for a fill. The Pod cannot stop during that time.
///
/// If the fill takes longer, the start is tried again once the control plane has recorded that the directory exists.
const WAIT: Duration = Duration::from_secs(5);
/// For this time after a fill has failed, Pods get its error and no new fill of the directory begins.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How many directories are filled at the same time.
const AT_ONCE: usize = 2;
/// The first release of restic that can restore sparse files. Earlier releases fill the holes with zeros.
const RESTORES_HOLES: [u32; 3] = [0, 15, 0];
/// The average disk space that a file takes besides its content.
const FILE_OVERHEAD_BYTES: u64 = 2 << 10;

#[derive(Debug)]
struct Fill {
    /// The name of the fill's directory in [`SCRATCH`].
    scratch: String,
    result: watch::Receiver<Option<Result<(), TaskError>>>,
}

#[derive(Debug)]
pub(in crate::supervisor::volumes) struct Fills {
    /// The fills that run or have recently failed, by the name of the directory that they create.
    all: Mutex<BTreeMap<String, Fill>>,
    permits: Semaphore,
}

impl Default for Fills {
    fn default() -> Self {
        Self { all: Mutex::default(), permits: Semaphore::new(AT_ONCE) }
    }
}

impl Fills {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Fill>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to fill a directory unless that is under way, and waits briefly for the result. Fails with `StillFilling`
    /// if the fill has not ended by then.
    pub(in crate::supervisor::volumes) async fn advance(
        self: &Arc<Self>,
        directories: &Directories,
        session: &Session,
        directory: &Directory,
        source: VolumeSource,
        layout: &'static dyn VolumeLayout,
    ) -> Result<(), TaskError> {
        let scratch = identity::new_key().map_err(|error| TaskError::Setup(error.to_string()))?;
        let start = || {
            let (ended, result) = watch::channel(None);
            let job = FillJob {
                directories: directories.clone(),
                session: session.clone(),
                directory: directory.clone(),
                source,
                scratch: directories.root().join(SCRATCH).join(&scratch),
                layout,
            };
            tokio::spawn(Arc::clone(self).run(job, ended).in_current_span());
            Fill { scratch, result }
        };

        let mut result = self.all().entry(directory.name.clone()).or_insert_with(start).result.clone();
        let ended = timeout(WAIT, result.wait_for(Option::is_some)).await.ok().and_then(|it| it.ok()?.clone());
        ended.unwrap_or(Err(TaskError::StillFilling))
    }

    async fn run(self: Arc<Self>, job: FillJob, ended: watch::Sender<Option<Result<(), TaskError>>>) {
        let progress = Progress::new("waiting for other volumes of the node".to_owned());
        let reporter =
            TaskReporter { session: &job.session, volume: &job.directory.volume, verb: Verb::Fill, request: None };
        let work = async {
            let _permit = self.permits.acquire().await;
            job.fill(&progress).await
        };

        let result = reporter.follow(&progress, work).await;
        ended.send_replace(Some(result.clone().map(drop)));

        if let Err(error) = delete_tree(job.scratch.clone()).await {
            warn!(%error, "cannot delete what the filling of a volume has left");
        }
        let is_damaged = matches!(result, Err(TaskError::DamagedBackup(_)));
        if let Err(error) = reporter.report_end(&result, Some(is_damaged)).await {
            debug!(%error, "cannot report the filling of a volume");
        }

        if result.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
        self.all().remove(&job.directory.name);
    }

    /// Deletes the scratch directories that earlier runs of the agent have left.
    pub(super) async fn delete_former(&self, root: &Path) -> io::Result<()> {
        for entry in Vec::from_iter(std::fs::read_dir(root.join(SCRATCH)).into_iter().flatten().flatten()) {
            if !self.all().values().any(|fill| entry.file_name() == *fill.scratch) {
                delete_tree(entry.path()).await?;
            }
        }
        Ok(())
    }
}

/// One attempt to fill a directory.
struct FillJob {
    directories: Directories,
    session: Session,
    directory: Directory,
    source: VolumeSource,
    /// The scratch directory. Each attempt has its own, because the restic or cp of a killed agent may still write to
    /// the old one.
    scratch: PathBuf,
    layout: &'static dyn VolumeLayout,
}

impl FillJob {
    /// Builds the directory from its source, writes it to the disk, and makes it the directory of the volume.
    async fn fill(&self, progress: &Progress) -> Result<Summary, TaskError> {
        let start = Instant::now();
        let target = self.scratch.join("target");
        durable::private_directory(&target).map_err(TaskError::file(&target))?;

        let done = match &self.source {
            VolumeSource { volume: Some(handle), .. } => self.copy(handle, &target, progress).await?,
            VolumeSource { backup: Some(id), .. } => self.restore(id, progress).await?,
            _ => return Err(TaskError::NoSource),
        };

        let entries = Vec::from_iter(std::fs::read_dir(&target).map_err(TaskError::file(&target))?.flatten());
        let tree = match &entries[..] {
            [only] if only.file_type().is_ok_and(|kind| kind.is_dir()) => only.path(),
            _ => return Err(TaskError::ForeignBackup),
        };

        let disk = std::fs::File::open(&target).map_err(TaskError::file(&target))?;
        let synced = tokio::task::spawn_blocking(move || rustix::fs::syncfs(disk)).await;
        synced.map_err(io::Error::from).and_then(|synced| Ok(synced?)).map_err(TaskError::file(&target))?;
        self.directories.adopt(&self.directory, &tree).await.map_err(|error| TaskError::NotAdopted(Arc::new(error)))?;

        let warning = done.consistency.and_then(Consistency::describe_fault);
        let warning = warning.map(|fault| format!("; warning: it is not of one moment: {fault}")).unwrap_or_default();
        Ok(Summary { message: format!("{} in {:.1}s{warning}", done.message, start.elapsed().as_secs_f32()), ..done })
    }

    async fn restore(&self, id: &str, progress: &Progress) -> Result<Summary, TaskError> {
        if !(8..=64).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(TaskError::InvalidBackupId);
        }

        let client = self.session.open_repository(&self.directory.volume, "source").map_err(TaskError::Setup)?;
        let restic = Restic::open(client, self.directories.root(), &self.scratch).await?;
        let keeps_holes = restic.is_at_least(RESTORES_HOLES).await;

        progress.send_replace("checking the room".to_owned());
        let full_bytes = measure_backup(&restic, id).await.map_err(classify_restore_error)?;
        if let Err(no_room) = check_room(&self.scratch, full_bytes) {
            // Sparse files may still fit, if restic restores their holes.
            let disk_bytes = if keeps_holes { read_disk_bytes(&restic, id).await? } else { None };
            check_room(&self.scratch, disk_bytes.ok_or(no_room)?)?;
        }

        let mut arguments = vec!["restore", "--no-lock", "--verify", "--target", "target", id];
        if keeps_holes {
            arguments.push("--sparse");
        }
        tokio::select! {
            restored = restic.run_reading(&arguments, "restoring", progress) => restored.map_err(classify_restore_error)?,
            error = wait_for_shortage(&self.scratch) => return Err(error.into()),
        }
        Ok(Summary { message: format!("restored and verified backup {}", &id[..8]), consistency: None })
    }

    async fn copy(&self, handle: &str, target: &Path, progress: &Progress) -> Result<Summary, TaskError> {
        let root = self.directories.root();
        let source = open_for_reading(root, handle, &self.scratch, self.layout)?;
        let before = Survey::take(source.clone()).await;
        check_room(target, before.disk_bytes)?;

        let mut command = Command::new("cp");
        command.args(["-a", "--"]).args([&source, target]).stdin(Stdio::null()).stderr(Stdio::piped());
        let child = command.kill_on_drop(true).spawn().map_err(TaskError::io("run cp"))?;
        let counters = format!("/proc/{}/io", child.id().unwrap_or_default());

        let show = async {
            loop {
                let bytes = Io::from_file(&counters).map_or(0, |io| io.wchar);
                progress.send_replace(format!("cloning: copied {}", format_size(bytes)));
                sleep(Duration::from_secs(1)).await;
            }
        };

        let output = tokio::select! {
            output = child.wait_with_output() => output.map_err(TaskError::io("wait for cp"))?,
            error = wait_for_shortage(target) => return Err(error.into()),
            never = show => never,
        };
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(TaskError::CopyFailed(errors.lines().next().unwrap_or_default().to_owned()));
        }

        // The source may have been deleted during the copy. The deletion of a volume renames the volume's directory
        // before it deletes the first file. So if the directory still has its name, the copy has missed nothing.
        if !locate_persistent(handle, root).map_err(TaskError::InvalidHandle)?.exists() {
            return Err(TaskError::SourceDeleted);
        }

        let is_unchanged = Survey::take(source).await.is_unchanged_since(&before);
        if is_unchanged && Survey::take(target.to_owned()).await.content != before.content {
            return Err(TaskError::IncompleteCopy);
        }

        let consistency = if is_unchanged { Consistency::OneMoment } else { Consistency::FilesChanged };
        Ok(Summary { message: format!("cloned volume {handle}"), consistency: Some(consistency) })
    }
}

/// Distinguishes a backup that lacks data from other reasons why restic could not read it.
fn classify_restore_error(error: ResticError) -> TaskError {
    if error.cause == Cause::Content { TaskError::DamagedBackup(error) } else { TaskError::Restic(error) }
}

/// Returns the disk space that the files of a backup take if the holes of sparse files are written as zeros.
async fn measure_backup(restic: &Restic, id: &str) -> Result<u64, ResticError> {
    let sizes = restic.query(&["stats", "--no-lock", "--json", "--mode=restore-size", id]).await?;
    let bytes = sizes["total_size"].as_u64().unwrap_or(0);
    let files = sizes["total_file_count"].as_u64().unwrap_or(0);
    Ok(bytes.saturating_add(files.saturating_mul(FILE_OVERHEAD_BYTES)))
}

/// Returns the disk space that the files of a backup took on their original disk. Returns `None` for a backup taken by
/// quiltd 0.4.0, which did not record that size.
async fn read_disk_bytes(restic: &Restic, id: &str) -> Result<Option<u64>, TaskError> {
    let snapshots = restic.query(&["snapshots", "--no-lock", "--json", id]).await?;
    let mut tags = snapshots[0]["tags"].as_array().into_iter().flatten();
    Ok(tags.find_map(|tag| tag.as_str()?.strip_prefix(DISK_BYTES_TAG)?.parse().ok()))
}
