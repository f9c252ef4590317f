//! Termination messages: what a container writes to its `terminationMessagePath`, or the end of its log.

use std::fs::Permissions;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use tokio::sync::mpsc;
use tracing::Instrument;

use crate::host::shared_file;
use crate::logs::request::ReadOptions;
use crate::logs::stream;
use crate::pod::Container;
use crate::runtime::Mount;
use crate::supervisor::record::PodState;

/// In the directory of a pod.
pub(crate) const DIRECTORY: &str = "termination";

// The limits of a kubelet.
const FILE_BYTES_MAX: usize = 4096;
const POD_BYTES_MAX: usize = 12 * 1024;
const LOG_BYTES_MAX: usize = 2048;
const LOG_LINES_MAX: u64 = 80;

fn file(state: &PodState, container: &Container, run: u32) -> PathBuf {
    state.directory().join(DIRECTORY).join(format!("{}.{run}", container.name))
}

/// Creates the file of a run, which every user of the container can write, and adds it to the mounts.
pub(super) fn mount(state: &PodState, container: &Container, run: u32, mounts: &mut Vec<Mount>) -> io::Result<()> {
    let container_path = container.termination_message_path.clone();
    if container_path.is_empty() || mounts.iter().any(|mount| mount.container_path == container_path) {
        return Ok(());
    }
    if let Some(previous) = run.checked_sub(1) {
        durable::remove_optional(&file(state, container, previous))?;
    }
    let host_path = file(state, container, run);
    host_path.parent().map_or(Ok(()), durable::private_directory)?;
    shared_file::options()
        .append(true)
        .create(true)
        .open(&host_path)?
        .set_permissions(Permissions::from_mode(0o666))?;
    mounts.push(Mount { host_path, container_path, ..Mount::default() });
    Ok(())
}

/// The message of a run that has ended.
pub(super) async fn message(state: &PodState, container: &Container, run: u32, has_failed: bool) -> Option<String> {
    let mut bytes = read_end(&file(state, container, run)).unwrap_or_default();
    if bytes.is_empty() && has_failed && container.termination_message_policy == "FallbackToLogsOnError" {
        let (sender, mut parts) = mpsc::channel(1);
        let read = ReadOptions { tail_lines: Some(LOG_LINES_MAX), ..ReadOptions::default() };
        tokio::spawn(stream::send(state.logs.container(&container.name), run, read, sender).in_current_span());
        while let Some(Ok(part)) = parts.recv().await {
            bytes.extend_from_slice(&part);
            bytes.drain(..bytes.len().saturating_sub(LOG_BYTES_MAX));
        }
    }
    bytes.truncate(POD_BYTES_MAX / state.pod().spec.all_containers().count());
    (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = shared_file::options().read(true).open(path)?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(FILE_BYTES_MAX as u64)))?;
    file.take(FILE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}
