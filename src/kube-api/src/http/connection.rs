//! [`ClientConnection`]: lets the gate tell the listener whose requests a connection carries.

use std::sync::Arc;

use quilt_shares::{Full, Holder};

/// An extension of each request. Its function counts the connection against a holder until it has no more requests, or fails
/// because the holder has too many. A connection that counts against nobody may be closed for a new one.
#[derive(Clone)]
pub struct ClientConnection(pub Arc<ClaimConnection>);

type ClaimConnection = dyn Fn(&Holder) -> Result<(), Full> + Send + Sync;
