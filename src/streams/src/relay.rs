//! [`relay`]: passes bytes between a client and a node, whatever their protocol is.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::progress::{LINGER, Progress};

/// As long as a kubelet's default.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
const BUFFER_BYTES: usize = 16 << 10;

/// Returns when both have closed their connections, or nothing was sent for long. What one of them has sent before it
/// closed still reaches the other.
pub async fn relay(client: impl AsyncRead + AsyncWrite, node: impl AsyncRead + AsyncWrite) {
    let ((from_client, to_client), (from_node, to_node)) = (split(client), split(node));
    let (progress, client_gone, node_done) = (Progress::default(), Notify::new(), Notify::new());
    let upload = async {
        pass(from_client, to_node, &progress, || ()).await;
        client_gone.notify_one();
    };
    let download = async {
        pass(from_node, to_client, &progress, || client_gone.notify_one()).await;
        node_done.notify_one();
    };
    tokio::select! {
        _ = async { tokio::join!(upload, download) } => {}
        // Progress does not count here: a command can write for ever.
        () = async { client_gone.notified().await; sleep(LINGER).await } => {}
        () = async { node_done.notified().await; progress.stalled(LINGER).await } => {}
        () = progress.stalled(IDLE_TIMEOUT) => {}
    }
}

/// Passes on what arrives, and then its end. If the receiver is gone, it calls `on_gone` and discards the rest: a sender
/// that waited would not read what is still on its way to it.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    progress: &Progress,
    on_gone: impl Fn(),
) {
    let (mut buffer, mut is_gone) = (Vec::with_capacity(BUFFER_BYTES), false);
    while from.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
        if !is_gone && (to.write_all(&buffer).await.is_err() || to.flush().await.is_err()) {
            is_gone = true;
            on_gone();
        }
        buffer.clear();
        progress.note();
    }
    let _already_closed = to.shutdown().await;
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// One side sends and closes. The other one sends something before it reads, which cannot be delivered any more.
    #[tokio::test]
    async fn the_last_bytes_arrive_whoever_closes_first() {
        let sent: Vec<u8> = (0..200_000_u32).flat_map(u32::to_be_bytes).collect();
        for client_closes in [true, false] {
            let ((mut closing, one), (mut slow, other)) = (duplex(sent.len()), duplex(64));
            let (client, node) = if client_closes { (one, other) } else { (other, one) };
            closing.write_all(&sent).await.expect("fits");
            drop(closing);
            let relayed = tokio::spawn(relay(client, node));
            slow.write_all(&[0; 1_000]).await.expect("discarded");
            let mut received = Vec::new();
            slow.read_to_end(&mut received).await.expect("an end");
            assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
            drop(slow);
            relayed.await.expect("ends with both");
        }
    }
}
