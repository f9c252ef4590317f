//! Takes one backup of a directory, between the commands of its Pods.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

use quilt_api_types::volume_backups::{BackupTask, Consistency};
use quilt_values::size::format_size;
use serde_json::Value;
use tokio::time::Instant;

use super::error::{Cause, TaskError};
use super::hooks::{self, Commands};
use super::repository::{Repository, shorten};
use super::{Progress, Summary, open_for_reading};
use crate::runtime::volumes::VolumeLayout;
use crate::supervisor::Pods;
use crate::supervisor::volumes::survey::Survey;

/// Begins the tag that has the room that the files took on their disk, which is less than their size if they have holes.
pub(super) const DISK_BYTES_TAG: &str = "disk-bytes=";
/// Earlier releases of restic store the target of a link as UTF-8.
const KEEPS_BINARY_LINKS: [u32; 3] = [0, 16, 1];

/// The snapshot has one directory, so that the owner and the mode of the volume itself are kept.
pub(super) async fn run(
    pods: &Pods,
    layout: &dyn VolumeLayout,
    repository: &mut Repository<'_>,
    task: &BackupTask,
    progress: &Progress,
) -> Result<Summary, TaskError> {
    let start = Instant::now();
    let restic = repository.restic;
    let path = open_for_reading(pods.volumes.root(), &task.handle, &restic.scratch, layout)?;

    // All this comes before the commands, so that no application waits for it.
    restic.initialize().await?;
    if !repository.check.needs_repair {
        repository.look_for_damage().await?;
    }
    let is_repaired = repository.check.needs_repair;
    if is_repaired {
        repository.repair_index().await?;
    }

    let copy = copy_files(repository, task, &path, progress);
    let (copied, commands) = hooks::surround(pods, &task.handle, progress, &restic.relay.stalls, copy).await?;
    let consistency = if commands == Commands::Skipped { Consistency::CommandSkipped } else { copied.consistency };
    repository.accept_new_files().await?;

    if is_repaired {
        repository.find_damaged_backups().await?;
        repository.check.needs_repair = false;
        // The last verification has failed, so it vouches for no backup.
        repository.check.verified_at_ms = None;
    }
    repository.save().await?;
    let id = restic.relay.upload_snapshot(copied.bytes, consistency).await?;

    let [all, new] = [copied.bytes, restic.relay.uploaded_bytes.load(Ordering::Relaxed)].map(format_size);
    let seconds = start.elapsed().as_secs_f32();
    let mut sentences = vec![format!("backup {} has {all}; uploaded {new} in {seconds:.1}s", shorten(&id))];
    sentences.extend(consistency.describe_fault().map(|fault| format!("warning: it is not of one moment: {fault}")));
    if copied.has_binary_link && !restic.is_at_least(KEEPS_BINARY_LINKS).await {
        sentences.push("warning: restic before 0.16.1 changes the targets of links that are not UTF-8".to_owned());
    }
    sentences.extend(is_repaired.then(|| "the repository was damaged, and is repaired".to_owned()));
    sentences.extend(repository.describe_damaged_backups());
    Ok(Summary { message: sentences.join("; "), consistency: Some(consistency) })
}

struct Copied {
    bytes: u64,
    consistency: Consistency,
    has_binary_link: bool,
}

async fn copy_files(
    repository: &Repository<'_>,
    task: &BackupTask,
    path: &Path,
    progress: &Progress,
) -> Result<Copied, TaskError> {
    let name = path.file_name().and_then(|name| name.to_str());
    let (parent, name) = path.parent().zip(name).ok_or(TaskError::UnnamedDirectory)?;
    let before = Survey::take(path.to_owned()).await;

    // Pruning tells the volumes that a claim has had by their host.
    let tag = format!("{DISK_BYTES_TAG}{}", before.disk_bytes);
    let mut arguments = vec!["backup", "--json", "--host", &task.volume, "--tag", &tag];
    arguments.extend(repository.check.needs_repair.then_some("--force"));
    arguments.extend(["--", name]);

    let mut seen = Seen::default();
    match repository.restic.run(&arguments, parent, |line| seen.read(&line, parent, progress)).await {
        Err(failure) if failure.cause == Cause::Incomplete => match &seen.unreadable {
            Some(file) => return Err(TaskError::UnreadableFile(file.clone())),
            None if seen.vanished > 0 => {}
            None => return Err(failure.into()),
        },
        ran => ran?,
    }

    let is_unchanged = Survey::take(path.to_owned()).await.is_unchanged_since(&before);
    let consistency = if is_unchanged { Consistency::OneMoment } else { Consistency::FilesChanged };
    Ok(Copied { bytes: seen.bytes, consistency, has_binary_link: before.has_binary_link })
}

/// What restic has said about a backup.
#[derive(Default)]
struct Seen {
    bytes: u64,
    /// Files that their program has deleted meanwhile. The backup is whole without them.
    vanished: u64,
    unreadable: Option<String>,
}

impl Seen {
    fn read(&mut self, line: &Value, directory: &Path, progress: &Progress) {
        let number = |name: &str| line[name].as_u64().unwrap_or(0);
        match line["message_type"].as_str() {
            Some("status") => {
                let [done, all] = ["bytes_done", "total_bytes"].map(number).map(format_size);
                progress.send_replace(format!("backing up: read {done} of {all}"));
            }
            Some("summary") => self.bytes = number("total_bytes_processed"),
            // The first pass only counts.
            Some("error") if line["during"] != "scan" => {
                let item = line["item"].as_str().unwrap_or_default();
                let is_gone = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
                // restic replaces the bytes of a name that are not UTF-8.
                if !item.contains('\u{fffd}') && directory.join(item).symlink_metadata().is_err_and(is_gone) {
                    self.vanished += 1;
                } else {
                    self.unreadable.get_or_insert_with(|| format!("{item}: {}", line["error"]));
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_file_that_still_exists_is_missed() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut seen = Seen::default();
        std::fs::write(directory.path().join("there"), "").expect("written");
        for (item, is_whole) in [("gone", true), ("there", false)] {
            let line = json!({"message_type": "error", "error": {}, "during": "archival", "item": item});
            seen.read(&line, directory.path(), &Progress::default());
            assert_eq!((seen.vanished, seen.unreadable.is_none()), (1, is_whole));
        }
    }
}
