//! [`TraceId`]: the id under which every replica logs a client's request.
//!
//! The id is a task-local of the task that serves the request, so no function has to pass it on. It is sent to the
//! leader beside a write and is never part of the Raft log. Unlike the `RequestId` of a transaction, it need not be
//! unique.

use std::sync::Arc;

use tracing::{Instrument, Level, Span};

tokio::task_local! {
    static CURRENT: Option<TraceId>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceId(Arc<str>);

impl TraceId {
    pub const BYTES_MAX: usize = 256;

    /// Creates an id from `text`, truncated to [`Self::BYTES_MAX`].
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text[..text.floor_char_boundary(Self::BYTES_MAX)].into())
    }

    /// The id of the request that this task serves.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Makes `id` the current one for `work`.
    pub fn scope<F: Future>(id: Option<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(id, work)
    }

    /// Returns the id as the client chose it. Log it as a string, which `tracing` escapes, and not with the `%` sigil,
    /// which would log it unescaped.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Creates the leader's span for a request that the replica `from` has received from a client and forwarded.
    fn create_span(&self, from: u64) -> Span {
        tracing::error_span!("request", id = self.as_str(), from)
    }
}

impl From<TraceId> for String {
    fn from(id: TraceId) -> Self {
        id.as_str().to_owned()
    }
}

/// Logs that the replica `from` has forwarded the writes of these requests.
pub(crate) fn log_forwarded_writes(ids: &[String], from: u64) {
    if !tracing::enabled!(Level::DEBUG) {
        return;
    }

    for id in ids {
        let _entered = TraceId::new(id).create_span(from).entered();
        tracing::debug!("received a forwarded write");
    }
}

/// Runs `work`, which serves a request that the replica `from` has forwarded to the leader, under that request's id if
/// it has one.
pub(crate) async fn trace_service<F: Future>(id: Option<&str>, from: u64, service: &str, work: F) -> F::Output {
    let Some(id) = id.map(TraceId::new) else { return work.await };

    let span = id.create_span(from);
    span.in_scope(|| tracing::debug!(service, "received a forwarded request"));
    TraceId::scope(Some(id), work).instrument(span).await
}
