//! [`Acceptor`]: the server's side of a TLS handshake with any client.
//!
//! rustls chooses the key exchange P-384 whenever a client supports it, as kubectl and browsers do. They send no key for
//! it, so that costs a round trip, and P-384 takes a millisecond. The acceptor keeps P-384 for clients that have nothing else.

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{NamedGroup, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::crypto_provider;

const FAST_GROUPS: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];

/// The cryptography with only the fast key exchanges, which every release of quiltd offers.
#[must_use]
pub fn fast_crypto_provider() -> CryptoProvider {
    let mut provider = crypto_provider();
    provider.kx_groups.retain(|group| FAST_GROUPS.contains(&group.name()));
    provider
}

#[derive(Clone)]
pub struct Acceptor {
    /// The configuration with only [`FAST_GROUPS`].
    fast: Arc<ServerConfig>,
    complete: Arc<ServerConfig>,
}

impl Acceptor {
    /// `configure` returns the server's configuration with the given cryptography.
    ///
    /// # Errors
    /// Those of `configure`.
    pub fn new<E>(configure: impl Fn(Arc<CryptoProvider>) -> Result<ServerConfig, E>) -> Result<Self, E> {
        let fast = Arc::new(configure(Arc::new(fast_crypto_provider()))?);
        let complete = Arc::new(configure(Arc::new(crypto_provider()))?);
        Ok(Self { fast, complete })
    }

    /// # Errors
    /// The connection or the handshake has failed.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let handshake = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;

        let offered = handshake.client_hello().named_groups().unwrap_or_default();
        let has_fast_group = offered.iter().any(|group| FAST_GROUPS.contains(group));
        let config = if has_fast_group { &self.fast } else { &self.complete };
        handshake.into_stream(Arc::clone(config)).await
    }
}
