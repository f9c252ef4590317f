//! Peer identity: mutual TLS with certificates that name a replica.
//!
//! A replica's certificate has the DNS name `replica-<id>`. The client requires exactly that name, and the server reads
//! the client's id from the client's certificate. So each side is sure of the other's identity, whatever answers at an
//! address.

use std::sync::Arc;

use parking_lot::RwLock;
use quilt_proto::ReplicaId;
use quilt_tls::fast_crypto_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::base::error::OpenError;

const NAME_PREFIX: &str = "replica-";

/// The DNS name a replica's peer certificate must carry, as a subject alternative name.
#[must_use]
pub fn peer_name(id: ReplicaId) -> String {
    format!("{NAME_PREFIX}{id}")
}

/// The keys and certificates by which replicas recognize each other.
pub struct PeerIdentity {
    /// This replica's certificate and its chain to a root, leaf first.
    pub certificates: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// The authorities that peers' certificates are checked against; two during a change of authority.
    pub roots: Vec<CertificateDer<'static>>,
}

impl std::fmt::Debug for PeerIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerIdentity").field("certificates", &self.certificates.len()).finish_non_exhaustive()
    }
}

/// The ALPN protocol name of the connections that carry the log, forwarded writes and snapshots.
const DATA: &[u8] = b"h2";
/// The ALPN protocol name of the connections that carry votes, heartbeats and pings.
pub(crate) const CONTROL: &[u8] = b"quilt-control/1";
/// The ALPN protocol name of relay connections.
const RELAY: &[u8] = b"quilt-relay/1";

/// The identity in use. It can be replaced, and new connections use the latest identity.
pub(crate) struct Tls {
    current: RwLock<Configs>,
}

struct Configs {
    data: (Arc<ServerConfig>, Arc<ClientConfig>),
    control: (Arc<ServerConfig>, Arc<ClientConfig>),
    relay: (Arc<ServerConfig>, Arc<ClientConfig>),
}

fn refused(error: impl std::fmt::Display) -> OpenError {
    OpenError::Tls(error.to_string())
}

fn build_configs(id: ReplicaId, identity: PeerIdentity) -> Result<Configs, OpenError> {
    let PeerIdentity { certificates, key, roots } = identity;
    let leaf = certificates.first().ok_or_else(|| refused("no certificate given"))?;
    if replica_of(leaf) != Some(id.0) {
        return Err(refused(format!("the certificate does not carry the name {}", peer_name(id))));
    }

    let provider = Arc::new(fast_crypto_provider());
    let mut store = RootCertStore::empty();
    for root in roots {
        store.add(root).map_err(refused)?;
    }
    let store = Arc::new(store);

    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&store), Arc::clone(&provider));
    let verifier = verifier.build().map_err(refused)?;
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(refused)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates.clone(), key.clone_key())
        .map_err(refused)?;

    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(refused)?
        .with_root_certificates(store)
        .with_client_auth_cert(certificates, key)
        .map_err(refused)?;

    // Session tickets would cost a write after every handshake; connections are few and long-lived.
    server.send_tls13_tickets = 0;

    let with_protocol = |protocol: &[u8]| {
        let mut server = server.clone();
        let mut client = client.clone();
        server.alpn_protocols = vec![protocol.to_vec()];
        client.alpn_protocols = vec![protocol.to_vec()];
        (Arc::new(server), Arc::new(client))
    };
    Ok(Configs { data: with_protocol(DATA), control: with_protocol(CONTROL), relay: with_protocol(RELAY) })
}

impl Tls {
    pub(crate) fn new(id: ReplicaId, identity: PeerIdentity) -> Result<Self, OpenError> {
        Ok(Self { current: RwLock::new(build_configs(id, identity)?) })
    }

    /// Uses a renewed certificate, or a changed set of authorities, for all new connections.
    pub(crate) fn renew(&self, id: ReplicaId, identity: PeerIdentity) -> Result<(), OpenError> {
        let renewed = build_configs(id, identity)?;
        *self.current.write() = renewed;
        Ok(())
    }

    pub(crate) fn data_acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current.read().data.0))
    }

    pub(crate) fn data_connector(&self) -> TlsConnector {
        TlsConnector::from(Arc::clone(&self.current.read().data.1))
    }

    pub(crate) fn control_acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current.read().control.0))
    }

    pub(crate) fn control_connector(&self) -> TlsConnector {
        TlsConnector::from(Arc::clone(&self.current.read().control.1))
    }

    pub(crate) fn relay_acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current.read().relay.0))
    }

    pub(crate) fn relay_connector(&self) -> TlsConnector {
        TlsConnector::from(Arc::clone(&self.current.read().relay.1))
    }
}

/// The name that a replica's certificate must have.
pub(crate) fn server_name(id: u64) -> ServerName<'static> {
    ServerName::try_from(peer_name(ReplicaId(id))).expect("letters, a hyphen and digits are a DNS name")
}

/// The replica that a peer certificate belongs to.
#[must_use]
pub fn replica_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let names = parsed.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) => name.strip_prefix(NAME_PREFIX)?.parse().ok(),
        _ => None,
    })
}
