//! The server's side of a TLS handshake with a client of the API or a browser.

use std::sync::Arc;

pub use quilt_tls::Acceptor;
use rustls::ServerConfig;
use rustls::server::ResolvesServerCert;
use rustls::server::danger::ClientCertVerifier;

pub(crate) fn build_acceptor(
    certificate: Arc<dyn ResolvesServerCert>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Acceptor {
    let configure = move |provider| {
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_client_cert_verifier(Arc::clone(&clients));
        let mut config = config.with_cert_resolver(Arc::clone(&certificate));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok::<_, rustls::Error>(config)
    };
    Acceptor::new(configure).expect("ring supports TLS 1.2 and 1.3")
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConfig, HandshakeKind, NamedGroup, RootCertStore};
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
        let acceptor = build_acceptor(LiveCertificate::new(&pair).expect("valid"), Arc::new(AnyClient));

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
