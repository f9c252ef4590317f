//! [`Acceptor`]: the server's side of a TLS handshake with any client.
//!
//! rustls chooses the key exchange P-384 whenever a client supports it, as kubectl and browsers do. They send no key for
//! it, so that costs a round trip, and P-384 takes a millisecond. The acceptor keeps P-384 for clients that have nothing else.

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::ResolvesServerCert;
use rustls::server::danger::ClientCertVerifier;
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
    /// Creates an acceptor that offers HTTP/2 and HTTP/1.1.
    #[must_use]
    pub fn new(certificate: Arc<dyn ResolvesServerCert>, clients: Arc<dyn ClientCertVerifier>) -> Self {
        let fast = build_config(fast_crypto_provider(), Arc::clone(&certificate), Arc::clone(&clients));
        let complete = build_config(crypto_provider(), certificate, clients);
        Self { fast, complete }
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

fn build_config(
    provider: CryptoProvider,
    certificate: Arc<dyn ResolvesServerCert>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
    let builder = builder.expect("ring supports TLS 1.2 and 1.3");

    let mut config = builder.with_client_cert_verifier(clients).with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::server::NoClientAuth;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{ClientConfig, HandshakeKind, RootCertStore};
    use tokio_rustls::TlsConnector;

    use super::*;

    /// Returns an acceptor for `localhost`, and the roots that trust it.
    fn build_acceptor() -> (Acceptor, RootCertStore) {
        let key = crate::generate_key().expect("a key");
        let parameters = rcgen::CertificateParams::new(["localhost".to_owned()]).expect("a name");
        let certificate = parameters.self_signed(&key).expect("signed").der().clone();

        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).expect("valid");

        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let certified = CertifiedKey::from_der(vec![certificate], key, &crypto_provider()).expect("the key fits");
        (Acceptor::new(Arc::new(SingleCertAndKey::from(certified)), Arc::new(NoClientAuth)), roots)
    }

    /// Returns the key exchange of a client that offers these, and whether its handshake needed a second request.
    async fn connect(offered: &[NamedGroup]) -> (NamedGroup, bool) {
        let (acceptor, roots) = build_acceptor();

        let mut provider = crypto_provider();
        provider.kx_groups.retain(|group| offered.contains(&group.name()));
        let config = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
        let config = config.expect("supported").with_root_certificates(roots).with_no_client_auth();

        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting = TlsConnector::from(Arc::new(config)).connect("localhost".try_into().expect("a name"), near);
        let (_client, server) = tokio::try_join!(connecting, acceptor.accept(far)).expect("a handshake");

        let session = server.get_ref().1;
        let group = session.negotiated_key_exchange_group().expect("negotiated").name();
        (group, session.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest))
    }

    #[tokio::test]
    async fn p384_is_used_only_with_a_client_that_has_nothing_else() {
        use NamedGroup::{X25519, secp256r1, secp384r1};

        assert_eq!(connect(&[X25519, secp256r1, secp384r1]).await, (X25519, false));
        assert_eq!(connect(&[secp256r1, secp384r1]).await, (secp256r1, false));
        assert_eq!(connect(&[secp384r1]).await, (secp384r1, false));
    }
}
