//! Takes one backup of a directory, between the commands of its Pods.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

use quilt_api_types::volume_backups::BackupTask;
use quilt_values::size::format_size;
use serde_json::Value;
use tokio::time::Instant;

use super::restic::{INCOMPLETE, Restic};
use super::{Progress, hooks, open_for_reading};
use crate::supervisor::Pods;

/// Returns a summary. The snapshot has one directory, so that the owner and the mode of the volume itself are kept.
pub(super) async fn run(
    pods: &Pods,
    restic: &Restic,
    task: &BackupTask,
    progress: &Progress,
) -> Result<String, String> {
    let (start, has_containers) = (Instant::now(), pods.runtime.profile().has_mounts);
    let path = open_for_reading(pods.volumes.root(), &task.handle, &restic.scratch, has_containers)?;
    let (parent, name) = path.parent().zip(path.file_name().and_then(|name| name.to_str())).ok_or("it has no name")?;
    restic.initialize().await?;
    let mut seen = Seen::default();
    let copy = async {
        // Pruning tells the volumes that a claim has had by their host.
        let arguments = ["backup", "--json", "--host", &task.volume, "--", name];
        match restic.run(&arguments, parent, |line| seen.read(&line, parent, progress)).await {
            Err(failure) if failure.code == Some(INCOMPLETE) => match &seen.unreadable {
                Some(file) => Err(format!("restic cannot read {file}")),
                None if seen.vanished > 0 => Ok(()),
                None => Err(failure.message),
            },
            ran => Ok(ran?),
        }
    };
    hooks::surround(pods, &task.handle, progress, copy).await?;
    let id = restic.relay.upload_snapshot().await?;
    let [all, new] = [seen.bytes, restic.relay.uploaded_bytes.load(Ordering::Relaxed)].map(format_size);
    let (id, seconds) = (id.get(..8).unwrap_or(&id), start.elapsed().as_secs_f32());
    Ok(format!("backup {id} has {all}; uploaded {new} in {seconds:.1}s"))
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
        let (directory, mut seen) = (tempfile::tempdir().expect("a directory"), Seen::default());
        std::fs::write(directory.path().join("there"), "").expect("written");
        for (item, is_whole) in [("gone", true), ("there", false)] {
            let line = json!({"message_type": "error", "error": {}, "during": "archival", "item": item});
            seen.read(&line, directory.path(), &Progress::default());
            assert_eq!((seen.vanished, seen.unreadable.is_none()), (1, is_whole));
        }
    }
}
