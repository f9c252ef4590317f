//! [`Relay`]: passes bytes between a client and a node until one of them closes its connection, nothing was sent for long,
//! or the client may not continue.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use quilt_proto::Revision;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::time::Instant;

use crate::access::Authorized;
use crate::limits::OpenWatch;
use crate::permission;
use crate::problem::Problem;
use crate::request::KubeRequest;

/// How long the client and the node may take to switch to their protocol.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may take to close its connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// As long as a kubelet's default.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// How often it is checked whether something was sent.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 16 << 10;

pub(super) struct Relay {
    /// Also keeps the entry of the audit log open.
    refused: Pin<Box<dyn Future<Output = Problem> + Send>>,
    _open: (OpenWatch, OpenWatch),
}

impl Relay {
    /// `authorized` is what has allowed the request in the state at revision `at`.
    pub(super) fn new(
        request: KubeRequest,
        authorized: Authorized,
        at: Revision,
        open: (OpenWatch, OpenWatch),
    ) -> Self {
        Self { refused: Box::pin(permission::lost(request, authorized, at)), _open: open }
    }

    pub(super) async fn run(mut self, client: OnUpgrade, node: OnUpgrade) {
        let switched = tokio::time::timeout(SWITCH_TIMEOUT, futures::future::try_join(client, node)).await;
        let Ok(Ok((client, node))) = switched else { return };
        let (mut from_client, mut to_client) = split(TokioIo::new(client));
        let (mut from_node, mut to_node) = split(TokioIo::new(node));
        let passed = AtomicU64::new(0);
        let ended = tokio::select! {
            result = pass(&mut from_client, &mut to_node, &passed) => result,
            result = pass(&mut from_node, &mut to_client, &passed) => result,
            () = idle(&passed) => Ok(()),
            _refusal = &mut self.refused => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection to a Pod failed");
        }
        // In all protocols, who closes the connection expects nothing more. If this side closed it with unread input, the
        // client might lose the last bytes.
        let unread = async {
            let _already_closed = futures::future::join(to_client.shutdown(), to_node.shutdown()).await;
            tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await
        };
        let _gone = tokio::time::timeout(CLOSE_TIMEOUT, unread).await;
    }
}

/// Returns when nothing was passed on for too long.
async fn idle(passed: &AtomicU64) {
    let (mut seen, mut since) = (0, Instant::now());
    while since.elapsed() < IDLE_TIMEOUT {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = passed.load(Ordering::Relaxed);
        if now != seen {
            (seen, since) = (now, Instant::now());
        }
    }
}

/// Passes on what arrives, until there is no more. `passed` counts the parts.
async fn pass(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    passed: &AtomicU64,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
        passed.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
