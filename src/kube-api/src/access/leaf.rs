//! [`AcceptedLeaf`]: verifies TLS servers by their certificate, and not by the address at which they are.

use quilt_tls::ServerTrust;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::access::authn::der::user_and_groups;
use crate::access::identity::NODE_USER;

/// Which certificates are accepted. In any case the server has to prove that it has the private key.
#[derive(Debug)]
pub enum AcceptedLeaf {
    /// Any certificate. Only for connections that are authenticated by other means afterwards.
    Any,
    /// Certificates that one of these authorities has issued to this user, for a server. If there is a SHA-256, only the
    /// certificate that has it; that may be self-signed instead, as those of agents are, with any names and dates.
    ///
    /// No SHA-256 replaces the authority for a kubelet, whose certificate always has an issuer, if only one that it has made
    /// itself. Tenants write the Nodes of their clusters, and could name the certificate of another cluster's kubelet
    /// there, which trusts this control plane.
    Node { sha256: Option<[u8; 32]>, user: String, authorities: Vec<CertificateDer<'static>> },
}

impl AcceptedLeaf {
    fn accepts(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<bool, rustls::Error> {
        Ok(match self {
            Self::Any => true,
            Self::Node { sha256, user, authorities } => {
                let own = ::ring::digest::digest(&::ring::digest::SHA256, certificate);
                if sha256.is_some_and(|sha256| own.as_ref() != sha256) {
                    return Ok(false);
                }
                let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return Ok(false) };
                let name = user_and_groups(parsed.subject()).map(|(name, _)| name).unwrap_or_default();
                if sha256.is_some() && parsed.issuer() == parsed.subject() && !name.starts_with(NODE_USER) {
                    return Ok(true);
                }
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(authorities.iter().cloned());
                let parsed = ParsedCertificate::try_from(certificate)?;
                verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms().all)?;
                name == *user
            }
        })
    }
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    quilt_tls::crypto_provider().signature_verification_algorithms
}

impl ServerTrust for AcceptedLeaf {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if self.accepts(end_entity, intermediates, now)? {
            Ok(())
        } else {
            Err(rustls::Error::General("the certificate is not the one that the node announced".into()))
        }
    }
}
