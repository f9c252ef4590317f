//! Takes one backup of the directory of a PersistentVolumeClaim with restic, which stores it as a snapshot in a
//! repository. The Pods that use the claim may have commands that run before and after the backup.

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

/// The prefix of a tag on the snapshot. The tag records the disk space that the files took, which is less than their
/// size if they are sparse.
pub(super) const DISK_BYTES_TAG: &str = "disk-bytes=";
/// The first release of restic that keeps link targets which are not UTF-8.
const KEEPS_BINARY_LINKS: [u32; 3] = [0, 16, 1];

/// Takes a backup. The snapshot contains the directory itself and not only its files, so that its owner and mode are
/// kept.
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

    // The repository is prepared before the Pods' commands pause their applications, so that no paused application
    // waits for that.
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
        // The repository was damaged and has not been verified since its repair, so no backup may be shown as verified.
        repository.check.verified_at_ms = None;
    }
    repository.save().await?;
    let id = restic.relay.upload_snapshot(copied.bytes, consistency).await?;

    let [all, new] = [copied.bytes, restic.relay.uploaded_bytes.load(Ordering::Relaxed)].map(format_size);
    let seconds = start.elapsed().as_secs_f32();
    let mut sentences = vec![format!("backup {} has {all}; uploaded {new} in {seconds:.1}s", shorten(&id))];
    if let Some(fault) = consistency.describe_fault() {
        sentences.push(format!("warning: it is not of one moment: {fault}"));
    }
    if copied.has_binary_link && !restic.is_at_least(KEEPS_BINARY_LINKS).await {
        sentences.push("warning: restic before 0.16.1 changes the targets of links that are not UTF-8".to_owned());
    }
    if is_repaired {
        sentences.push("the repository was damaged, and is repaired".to_owned());
    }
    if let Some(sentence) = repository.describe_damaged_backups() {
        sentences.push(sentence);
    }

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

    // The PersistentVolume's name is stored as the snapshot's host name. A claim that was created again has had several
    // volumes, and the deletion of old backups uses this name to tell them apart.
    let tag = format!("{DISK_BYTES_TAG}{}", before.disk_bytes);
    let mut arguments = vec!["backup", "--json", "--host", &task.volume, "--tag", &tag];
    if repository.check.needs_repair {
        arguments.push("--force");
    }
    arguments.extend(["--", name]);

    let mut output = BackupOutput::default();
    match repository.restic.run(&arguments, parent, |line| output.read(&line, parent, progress)).await {
        Err(failure) if failure.cause == Cause::Incomplete => match &output.unreadable {
            Some(file) => return Err(TaskError::UnreadableFile(file.clone())),
            None if output.vanished > 0 => {}
            None => return Err(failure.into()),
        },
        ran => ran?,
    }

    let is_unchanged = Survey::take(path.to_owned()).await.is_unchanged_since(&before);
    let consistency = if is_unchanged { Consistency::OneMoment } else { Consistency::FilesChanged };
    Ok(Copied { bytes: output.bytes, consistency, has_binary_link: before.has_binary_link })
}

/// The findings from the JSON lines that restic prints during a backup.
#[derive(Default)]
struct BackupOutput {
    bytes: u64,
    /// The number of files that the application has deleted during the backup. The backup is complete without them.
    vanished: u64,
    unreadable: Option<String>,
}

impl BackupOutput {
    fn read(&mut self, line: &Value, directory: &Path, progress: &Progress) {
        let number = |name: &str| line[name].as_u64().unwrap_or(0);

        match line["message_type"].as_str() {
            Some("status") => {
                let [done, all] = ["bytes_done", "total_bytes"].map(number).map(format_size);
                progress.send_replace(format!("backing up: read {done} of {all}"));
            }
            Some("summary") => self.bytes = number("total_bytes_processed"),
            // Ignore errors of restic's scan, a first pass that only counts the files.
            Some("error") if line["during"] != "scan" => {
                let item = line["item"].as_str().unwrap_or_default();
                let is_gone = |error: io::Error| error.kind() == io::ErrorKind::NotFound;

                // restic replaces the bytes of a name that are not UTF-8 with U+FFFD. Such a name cannot be looked up,
                // so its file never counts as deleted.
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
        let mut output = BackupOutput::default();
        std::fs::write(directory.path().join("there"), "").expect("written");

        for (item, is_whole) in [("gone", true), ("there", false)] {
            let line = json!({"message_type": "error", "error": {}, "during": "archival", "item": item});
            output.read(&line, directory.path(), &Progress::default());
            assert_eq!(output.vanished, 1);
            assert_eq!(output.unreadable.is_none(), is_whole);
        }
    }
}
