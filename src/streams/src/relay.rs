//! [`relay`] copies bytes between a client and a node in both directions, whatever their protocol is.

use std::future::pending;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::watch;

use crate::progress::{LINGER, Progress, closed, timeout_after};

const BUFFER_BYTES: usize = 16 << 10;

/// Copies bytes until both sides have closed their connections, or nothing was delivered for `idle_timeout`. What one
/// side has sent before it closed still reaches the other. `on_download` gets the size of each part that the node
/// sends.
pub async fn relay(
    client: impl AsyncRead + AsyncWrite,
    node: impl AsyncRead + AsyncWrite,
    idle_timeout: Duration,
    on_download: impl Fn(usize),
) {
    let (from_client, to_client) = split(client);
    let (from_node, to_node) = split(node);
    let delivered = Progress::default();
    let (downloading, downloaded) = watch::channel(());

    // A client may leave a finished connection open, so the direction from the client times out after the direction
    // from the node has ended. The reverse is not needed: a node closes its connection once its command has read its
    // input.
    let upload = copy_direction(from_client, to_node, &delivered, || closed(downloaded.clone()), |_| ());
    let download = async {
        copy_direction(from_node, to_client, &delivered, pending, on_download).await;
        drop(downloading);
    };

    tokio::select! {
        _ = async { tokio::join!(upload, download) } => {}
        () = delivered.stalled(idle_timeout) => {}
    }
}

/// Copies one direction, and then shuts it down. If the receiver is gone, keeps reading and discards the data:
/// otherwise the sender would block in a write, and not read the data that is still on its way to it in the other
/// direction. Once `lingers` has completed, a sender that stays silent for `LINGER` counts as gone.
async fn copy_direction<F: Future<Output = ()>>(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    delivered: &Progress,
    lingers: impl Fn() -> F,
    on_read: impl Fn(usize),
) {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    let mut is_gone = false;
    while let Some(Ok(count @ 1..)) = timeout_after(lingers(), LINGER, from.read_buf(&mut buffer)).await {
        on_read(count);
        if !is_gone {
            is_gone = to.write_all(&buffer).await.is_err() || to.flush().await.is_err();
        }
        if !is_gone {
            delivered.note();
        }
        buffer.clear();
    }

    let _already_closed = to.shutdown().await;
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// One side sends data and closes. The other side first writes something, which can no longer be delivered, and
    /// then reads. It still receives all the data.
    #[tokio::test]
    async fn the_last_bytes_arrive_whoever_closes_first() {
        let sent: Vec<u8> = (0..200_000_u32).flat_map(u32::to_be_bytes).collect();
        for client_closes in [true, false] {
            let (mut closing, one) = duplex(sent.len());
            let (mut slow, other) = duplex(64);
            let (client, node) = if client_closes { (one, other) } else { (other, one) };

            closing.write_all(&sent).await.expect("fits");
            drop(closing);
            let relayed = tokio::spawn(relay(client, node, Duration::MAX, |_| ()));

            slow.write_all(&[0; 1_000]).await.expect("discarded");
            let mut received = Vec::new();
            slow.read_to_end(&mut received).await.expect("an end");
            assert!(received == sent, "{} of {} bytes", received.len(), sent.len());

            drop(slow);
            relayed.await.expect("ends with both");
        }
    }
}
