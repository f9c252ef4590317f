//! The extensions that the listener adds to a request: [`ClientConnection`] and [`ReceivedAt`].

use std::sync::Arc;

use http::Extensions;
use quilt_shares::{Full, Holder};
use tokio::time::Instant;

/// A request extension with a callback that counts the request's connection against a holder, which is usually a
/// tenant.
///
/// The connection counts until it has no more requests. The callback fails if the holder has too many connections. The
/// listener may close a connection that counts against no holder, to make room for a new one.
#[derive(Clone)]
pub struct ClientConnection(pub Arc<ClaimConnection>);

type ClaimConnection = dyn Fn(&Holder) -> Result<(), Full> + Send + Sync;

/// When a request was read from its connection. Under overload, its task begins seconds later, and that time is already
/// spent of its timeout.
#[derive(Clone, Copy)]
pub struct ReceivedAt(pub Instant);

impl ReceivedAt {
    pub(crate) fn find(extensions: &Extensions) -> Instant {
        extensions.get().map_or_else(Instant::now, |Self(at)| *at)
    }
}
