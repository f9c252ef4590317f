//! Typed requests to *services*: named handlers that every replica registers and only the leader runs. The requests are
//! encoded here, and travel as bytes through [`Replica::serve`] and [`Replica::ask_leader`].

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quilt_proto::leader_service::{LeaderRequest, decode, encode};

use crate::base::error::AskError;
use crate::replica::Replica;

impl Replica {
    /// Registers the service for requests of type `Q`. Register it on every replica; only the leader's handler gets
    /// requests.
    pub fn serve_requests<Q, F>(&self, answer: impl Fn(Q) -> F + Send + Sync + 'static)
    where
        Q: LeaderRequest + 'static,
        F: Future<Output = Result<Q::Reply, String>> + Send + 'static,
    {
        let handler = move |body: Bytes| match decode(&body) {
            Ok(request) => answer(request).map(|reply| reply.map(|reply| encode(&reply))).boxed(),
            Err(error) => ready(Err(format!("malformed request: {error}"))).boxed(),
        };
        self.serve(Q::SERVICE, Arc::new(handler));
    }

    /// Sends a request to the leader's service for its type, and returns the reply.
    ///
    /// # Errors
    /// See [`AskError`].
    pub async fn request_leader<Q: LeaderRequest>(
        &self,
        request: &Q,
        deadline: Duration,
    ) -> Result<Q::Reply, AskError> {
        // The future is boxed because it takes 8 KiB, which would otherwise be part of every caller's future. Most
        // callers never get here: an API request, for example, asks the leader only when it exceeds this replica's part
        // of a rate limit that the replicas share.
        let reply = Box::pin(self.ask_leader(Q::SERVICE, encode(request), deadline)).await?;
        decode(&reply).map_err(|error| AskError::Failed(format!("malformed reply of service {}: {error}", Q::SERVICE)))
    }
}
