//! [`AcceptedLeaf`]: verifies a TLS server, such as a node, by its leaf certificate instead of its host name.

use quilt_tls::ServerTrust;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::access::authn::der::user_and_groups;
use crate::access::identity::NODE_USER;

/// The server certificates that are accepted. In any case the server has to prove that it has the private key.
#[derive(Debug)]
pub enum AcceptedLeaf {
    /// Any certificate. Only for connections that are authenticated by other means afterwards.
    Any,
    /// The certificate of a node: a server certificate that one of `authorities` has issued to `user`. If `sha256` is
    /// set, the certificate must also have that digest. It may then be self-signed instead, with any names and dates,
    /// as the certificates of agents (quiltd's own node daemons) are.
    ///
    /// For a kubelet, a matching digest is never enough: one of `authorities` must have issued the certificate too.
    /// The reason is that tenants write the Nodes of their clusters. A tenant could enter the digest of another
    /// cluster's kubelet, and that kubelet trusts this control plane. A kubelet's certificate never passes as
    /// self-signed, because it always has a separate issuer, even if the kubelet has generated that issuer itself.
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
