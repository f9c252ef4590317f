//! [`Acceptor`]: the server's side of a TLS handshake with a client of the API or a browser.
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

const FAST_GROUPS: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];

#[derive(Clone)]
pub struct Acceptor {
    /// The configuration with only [`FAST_GROUPS`].
    fast: Arc<ServerConfig>,
    complete: Arc<ServerConfig>,
}

impl Acceptor {
    pub(crate) fn new(certificate: Arc<dyn ResolvesServerCert>, clients: Arc<dyn ClientCertVerifier>) -> Self {
        let mut provider = quilt_tls::crypto_provider();
        let complete = configure_server(provider.clone(), Arc::clone(&certificate), Arc::clone(&clients));

        provider.kx_groups.retain(|group| FAST_GROUPS.contains(&group.name()));
        Self { fast: configure_server(provider, certificate, clients), complete }
    }

    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let handshake = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;

        let offered = handshake.client_hello().named_groups().unwrap_or_default();
        let has_fast_group = offered.iter().any(|group| FAST_GROUPS.contains(group));
        let config = if has_fast_group { &self.fast } else { &self.complete };
        handshake.into_stream(Arc::clone(config)).await
    }
}

fn configure_server(
    provider: CryptoProvider,
    certificate: Arc<dyn ResolvesServerCert>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Arc<ServerConfig> {
    let config = ServerConfig::builder_with_provider(Arc::new(provider));
    let config = config.with_safe_default_protocol_versions().expect("ring supports TLS 1.2 and 1.3");
    let mut config = config.with_client_cert_verifier(clients).with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config)
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConfig, HandshakeKind, RootCertStore};
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::http;
    use crate::tls::any_client::AnyClient;
    use crate::tls::authority::{Authority, Subject};
    use crate::tls::live::LiveCertificate;

    /// Returns the key exchange of a client that offers these, and whether its handshake needed a second request.
    async fn connect(offered: &[NamedGroup]) -> (NamedGroup, bool) {
        let authority = Authority::create("a CA").expect("a CA");
        let subject = Subject { common_name: "replica", organizations: &[], names: vec!["localhost".to_owned()] };
        let pair = authority.issue(subject).expect("issued");
        let acceptor = Acceptor::new(LiveCertificate::new(&pair).expect("valid"), Arc::new(AnyClient));

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(http::certificates(&authority.pair().certificate).expect("valid"));
        let mut provider = quilt_tls::crypto_provider();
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
