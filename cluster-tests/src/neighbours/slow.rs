//! Requests that stay open and so hold a replica's resources: [`Uploads`] whose bodies trickle in, and responses that
//! are never read.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use futures::{StreamExt, stream};
use reqwest::{Body, Response, StatusCode};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::caller::Caller;
use super::table::Case;
use crate::client::Client;

/// The number of pieces in which an upload trickles in, which makes it outlast the test.
pub(super) const PIECES: usize = 1_000;
/// The pause between two pieces. It is far below the pause after which a replica gives up on a body.
const PAUSE: Duration = Duration::from_secs(1);
/// The HTTP/2 flow-control window: how much of an unread response a replica can send.
const WINDOW_BYTES: u32 = 64;

/// The request line of an upload that has ended, and its status unless it has lost its connection.
pub(super) type EndedUpload = (String, Option<StatusCode>);

/// Uploads that run in the background. They end when this is dropped.
#[derive(Default)]
pub(super) struct Uploads(JoinSet<EndedUpload>);

impl Uploads {
    /// Begins an upload that sends `at_once` bytes immediately and `slowly` more bytes in pieces. Returns when the
    /// first bytes are on their way, or the upload is refused.
    pub(super) async fn begin(&mut self, caller: &Caller, case: &Case, at_once: usize, slowly: usize) -> Result<()> {
        let (is_sending, has_sent) = oneshot::channel::<()>();
        let mut is_sending = Some(is_sending);
        let trickle = stream::iter(0..PIECES).then(move |_| {
            // Dropping the sender signals that the first bytes have been taken.
            is_sending.take();
            async move {
                tokio::time::sleep(PAUSE).await;
                slowly / PIECES
            }
        });
        let pieces = stream::iter([at_once]).chain(trickle).map(|bytes| Ok::<_, Infallible>(vec![b' '; bytes]));

        let caller = Caller { client: caller.http1.clone(), ..caller.clone() };
        let case = Case { body: Some(String::new()), ..case.clone() };
        let request = caller.build_request(&case)?.header("content-length", at_once + slowly);
        let response = request.body(Body::wrap_stream(pieces)).send();
        self.0.spawn(async move { (case.send, response.await.ok().map(|response| response.status())) });

        let _dropped = has_sent.await;
        Ok(())
    }

    pub(super) fn take_ended(&mut self) -> Result<Vec<EndedUpload>> {
        Ok(std::iter::from_fn(|| self.0.try_join_next()).collect::<Result<_, _>>()?)
    }

    pub(super) async fn wait_for_end(self) -> Vec<EndedUpload> {
        self.0.join_all().await
    }
}

/// Returns a client whose unread responses stay in the replica, and not in the buffers of the kernel.
pub(super) async fn connect_without_buffer(client: &Client) -> Result<Client> {
    let client = client.separate_with(reqwest::Client::builder().http2_initial_stream_window_size(WINDOW_BYTES))?;
    // This opens the connection. Otherwise each of many concurrent requests would open its own.
    client.get("/health").await?;
    Ok(client)
}

/// Discards a response until the replica ends it, normally or with an error.
pub(super) async fn read_to_end(mut response: Response) {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        while let Ok(Some(_)) = response.chunk().await {}
    } else if let Ok(mut connection) = response.upgrade().await {
        let _reset = tokio::io::copy(&mut connection, &mut tokio::io::sink()).await;
    }
}
