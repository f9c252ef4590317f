//! [`ClientConnection`]: reports to the listener which tenant's requests a connection carries, so that the listener can
//! limit the connections of each tenant.

use std::sync::Arc;

use quilt_shares::{Full, Holder};

/// A request extension with a callback that counts the request's connection against a holder, which is usually a
/// tenant.
///
/// The connection counts until it has no more requests. The callback fails if the holder has too many connections. The
/// listener may close a connection that counts against no holder, to make room for a new one.
#[derive(Clone)]
pub struct ClientConnection(pub Arc<ClaimConnection>);

type ClaimConnection = dyn Fn(&Holder) -> Result<(), Full> + Send + Sync;
