//! [`forward`] copies the data of one port-forwarded connection between a client and a port of a Pod, independently of
//! the wire protocol.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::progress::{LINGER, closed, timeout_after};

/// After one side has ended its direction, the other may still send. If that other side is silent for this long, it is
/// taken to have finished too.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How much output of a port is read and discarded after the client has left and all input was written to the port. It
/// is more than the buffers of a socket hold.
const DISCARDED_BYTES_MAX: u64 = 16 << 20;
const READ_BYTES: usize = 32 << 10;

/// The client's side of a forwarded connection.
pub(crate) struct PortClient<R, W, F> {
    pub(crate) input: R,
    pub(crate) output: W,
    /// Notifies the client that the output has ended.
    pub(crate) finish: F,
    /// A channel that is closed when the client has left.
    pub(crate) present: watch::Receiver<()>,
}

/// Passes data in both directions, until both have ended.
pub(crate) async fn forward(
    port: impl AsyncRead + AsyncWrite,
    client: PortClient<impl AsyncRead + Unpin, impl AsyncWrite + Unpin, impl Future<Output = ()>>,
) {
    let PortClient { input, output, finish, present } = client;
    let (mut from_port, to_port) = split(port);
    let (uploading, uploaded) = watch::channel(());
    let (downloading, downloaded) = watch::channel(());

    let upload = async {
        copy_direction(input, to_port, &downloaded, &present).await;
        drop(uploading);
    };

    let download = async {
        tokio::select! {
            () = copy_direction(&mut from_port, output, &uploaded, &present) => {}
            () = closed(present.clone()) => {}
        }
        finish.await;
        drop(downloading);

        // Keep reading the port, and discard what it sends. The server in the Pod may have to write before it reads
        // more input, and closing a socket with unread data would discard the input that has not been sent to the
        // server yet.
        let mut nowhere = sink();
        tokio::select! {
            _ = copy(&mut from_port, &mut nowhere) => return,
            () = closed(uploaded) => {}
        }
        let _endless = timeout(SILENCE_MAX, copy(&mut from_port.take(DISCARDED_BYTES_MAX), &mut nowhere)).await;
    };

    tokio::join!(upload, download);
}

/// Copies one direction, and then shuts it down. `opposite` is closed when the other direction has ended, and `present`
/// when the client has left.
async fn copy_direction(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    opposite: &watch::Receiver<()>,
    present: &watch::Receiver<()>,
) {
    let mut buffer = Vec::with_capacity(READ_BYTES);
    while let Some(Ok(1..)) = timeout_after(closed(opposite.clone()), SILENCE_MAX, from.read_buf(&mut buffer)).await {
        // Once the client has left, limit how long a write may block. Otherwise data that a port never reads would
        // occupy, for ever, the buffer memory that it shares with the client's other streams.
        let written = timeout_after(closed(present.clone()), LINGER, to.write_all(&buffer)).await;
        if !matches!(written, Some(Ok(()))) {
            return;
        }
        buffer.clear();
    }

    let _gone = to.shutdown().await;
}
