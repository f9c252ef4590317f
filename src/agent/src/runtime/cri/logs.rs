//! [`rotate`]: watches the log file that the container runtime writes for one *run* of a container, from its start to
//! its exit. It notifies the *followers* of new lines, which are the clients that keep reading the log. It also rotates
//! the file at its size limit.

use std::io;
use std::time::Duration;

use rustix::fs::inotify::WatchFlags;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::logs::{ContainerLog, inotify};
use crate::runtime::cri::api::ContainerId;
use crate::runtime::cri::client::Client;

/// The least time between two checks of a growing file. The file exceeds its limit by what is written meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The least time between two checks while a client follows the log.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(10);
const REOPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the last lines of the old file, which the runtime writes after it has opened the new one.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Watches and rotates the log of a run. Dropping the future ends the log for its followers. It costs nothing while the
/// container is silent.
pub(crate) async fn rotate(client: &Client, id: &str, log: &ContainerLog, run: u32, bytes_max: u64) {
    let file = log.file(run);
    log.begin(run, 0);
    let _end = EndOfLog(log, run);

    loop {
        let modified = inotify::next(&file, WatchFlags::MODIFY);
        let bytes = std::fs::metadata(&file).map(|metadata| metadata.len()).ok();
        // Also rotate if the file is missing, which happens if an agent was killed after it had renamed the file.
        if bytes.is_none_or(|bytes| bytes >= bytes_max) {
            log.written.send_modify(|written| written.is_rotating = true);
            let replaced = replace(client, id, log, run).await;
            log.written.send_modify(|written| {
                written.is_rotating = false;
                written.rotations += u64::from(replaced.is_ok());
            });
            if let Err(error) = replaced {
                warn!(file = %file.display(), %error, "cannot rotate the log of a container");
                sleep(RETRY_INTERVAL).await;
            }
        } else {
            log.written.send_modify(|written| written.bytes = bytes.unwrap_or(0));
            modified.await;
        }

        sleep(if log.written.is_closed() { CHECK_INTERVAL } else { FOLLOW_INTERVAL }).await;
    }
}

/// Renames the file and has the runtime open a new one. Returns when the old file is complete. On failure, the old file
/// gets its name back.
async fn replace(client: &Client, id: &str, log: &ContainerLog, run: u32) -> io::Result<()> {
    let file = log.file(run);
    let rotated = log.rotated_file(run);
    if file.exists() {
        std::fs::rename(&file, &rotated)?;
    }

    let closed = inotify::next(&rotated, WatchFlags::CLOSE_WRITE);
    let reopened =
        timeout(REOPEN_TIMEOUT, client.runtime().reopen_container_log(ContainerId { id: id.to_owned() })).await;

    // The new file shows success, even if the runtime's response was lost.
    if file.exists() {
        let _still_open = timeout(CLOSE_TIMEOUT, closed).await;
        return Ok(());
    }

    let _never_written = std::fs::rename(&rotated, &file);
    reopened?.map_err(|status| io::Error::other(status.message()))?;
    Err(io::Error::other("the container runtime has opened no new file"))
}

/// Marks the log of a run as complete when it is dropped.
struct EndOfLog<'a>(&'a ContainerLog, u32);

impl Drop for EndOfLog<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}
