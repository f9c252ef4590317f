//! Termination messages: what a container writes to its `terminationMessagePath`, or the end of its log.

use tokio::sync::mpsc;
use tracing::Instrument;

use crate::logs::request::ReadOptions;
use crate::logs::stream;
use crate::pod::Container;
use crate::runtime::Exit;
use crate::runtime::volumes::Mounter;
use crate::supervisor::record::PodState;

// A kubelet has the same limits.
/// The total size of the messages of all containers of a pod.
const POD_BYTES_MAX: usize = 12 * 1024;
const LOG_BYTES_MAX: usize = 2048;
const LOG_LINES_MAX: u64 = 80;

/// Returns the termination message of a container that has ended with `exit`. `run` is its restart count.
pub(super) async fn read_message(
    state: &PodState,
    mounter: &Mounter,
    container: &Container,
    run: u32,
    exit: Exit,
) -> Option<String> {
    let mut bytes = mounter.read_termination_file(state.directory(), container, run).unwrap_or_default();

    let has_failed = exit.code() != 0;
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
