//! The methods of [`Replica`] for [relay connections](crate::transport::sockets::relay).

use std::io;
use std::sync::Arc;

use futures::FutureExt;
use quilt_proto::ReplicaId;
use tokio::runtime::Handle;

use super::Replica;
use crate::transport::sockets::relay::{self, RelayServer, RelayStream};

impl Replica {
    /// Lets `serve` handle the relay connections that other members open, on `runtime`. Until then they are refused.
    pub fn serve_relays<F>(&self, runtime: Handle, serve: impl Fn(RelayStream) -> F + Send + Sync + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let serve = Arc::new(move |stream| serve(stream).boxed());
        *self.inner.peers.relay_server.write() = Some(RelayServer { runtime, serve });
    }

    /// Lists the other members.
    #[must_use]
    pub fn list_peers(&self) -> Vec<ReplicaId> {
        self.inner.peers.all().iter().map(|peer| ReplicaId(peer.id)).collect()
    }

    /// Opens a relay connection to another member. The caller limits the time.
    ///
    /// # Errors
    /// `id` is no member, cannot be reached, or serves no relay connections.
    pub async fn open_relay(&self, id: ReplicaId) -> io::Result<RelayStream> {
        let tls = self.inner.tls.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let address = self.inner.peers.get(id.0).map_err(io::Error::other)?.address.clone();
        relay::dial(tls, &address, id.0).await
    }
}
