//! [`AnyClient`]: asks clients for a certificate, and accepts any or none.
//!
//! The handshake only proves that the client has the certificate's private key. The client CAs are in the replicated
//! state, so the API decides on each request whether the certificate is valid. rustls gets only the public key, because
//! it cannot parse certificates of X.509 version 1.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use x509_parser::x509::SubjectPublicKeyInfo;

#[derive(Debug)]
pub(crate) struct AnyClient;

fn algorithms() -> WebPkiSupportedAlgorithms {
    quilt_tls::crypto_provider().signature_verification_algorithms
}

fn public_key(certificate: &[u8]) -> Result<SubjectPublicKeyInfo<'_>, Error> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate.subject_pki)
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Sends no hints: each cluster has its own CAs, whose names must not leak to other clients.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(cert)?.subject_public_key.data;
        // In TLS 1.2 a signature scheme does not name the curve, so try every algorithm of the scheme.
        let of_scheme = algorithms().mapping.iter().filter(|(scheme, _)| *scheme == dss.scheme);
        let mut candidates = of_scheme.flat_map(|(_, candidates)| candidates.iter());
        if candidates.any(|algorithm| algorithm.verify_signature(&key, message, dss.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(public_key(cert)?.raw);
        verify_tls13_signature_with_raw_key(message, &key, dss, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}
