//! `quilt-tls`: the cryptography of all TLS connections and certificates, and a certificate verifier for clients that
//! leaves only the decision about trust to its caller.
#![forbid(unsafe_code)]

mod acceptor;

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, SignatureScheme, WantsVerifier};

pub use self::acceptor::{Acceptor, fast_crypto_provider};

/// The cryptography of all TLS connections.
#[must_use]
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the one library of cryptography here")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    use rustls::crypto::ring::{default_provider, kx_group};
    // A client sends a key for the first group: X25519, as in Go and OpenSSL. A server of rustls ignores this order.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    rustls::crypto::CryptoProvider { kx_groups, ..default_provider() }
}

/// Generates the private key for a certificate: ECDSA with P-256, as kubelets and k3s do.
///
/// # Errors
/// The system has no random numbers.
pub fn generate_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    // rcgen's default is P-384, which makes each handshake of a replica take a millisecond.
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Begins the configuration of a TLS client.
///
/// # Errors
/// The provider supports no safe version of TLS.
pub fn tls_client() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
    ClientConfig::builder_with_provider(Arc::new(crypto_provider())).with_safe_default_protocol_versions()
}

/// Adds the likely cause and its remedy to the text of a rustls error, if the error suggests that the client does not
/// support the algorithms of the server.
#[must_use]
pub fn explain_algorithms(error: &str) -> String {
    const SYMPTOMS: [&str; 4] =
        ["UnsupportedSignatureAlgorithm", "BadSignature", "HandshakeFailure", "peer is incompatible"];
    let Some(symptom) = SYMPTOMS.into_iter().find(|symptom| error.contains(symptom)) else { return error.to_owned() };

    // The text after the symptom is dropped, since it may have hundreds of hexadecimal digits.
    let start = error.split(symptom).next().unwrap_or_default();
    format!(
        "{start}{symptom}: the server may use an algorithm that quiltd does not support. Its certificate and its CA need a key of \
         RSA with at least 2048 bits, Ed25519, or ECDSA P-256 or P-384 with SHA-256 or SHA-384, and it has to offer TLS 1.3, \
         or TLS 1.2 with ECDHE and AES-GCM or ChaCha20"
    )
}

/// Decides which certificates of servers a client accepts.
pub trait ServerTrust: Debug + Send + Sync {
    /// Checks the certificate chain of a server.
    ///
    /// # Errors
    /// Why the certificate is not accepted for the server `name`.
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// Begins the configuration of a client that accepts the certificates that `trust` accepts. A server still has to prove
/// that it has the private key.
///
/// # Errors
/// The provider supports no safe version of TLS.
pub fn tls_client_with(trust: Arc<dyn ServerTrust>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let verifier = TrustVerifier { trust, algorithms: crypto_provider().signature_verification_algorithms };
    Ok(tls_client()?.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

/// Verifies the signatures of a handshake as rustls does, and asks a [`ServerTrust`] about the certificate.
#[derive(Debug)]
struct TrustVerifier {
    trust: Arc<dyn ServerTrust>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for TrustVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.check(leaf, intermediates, name, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn errors_of_algorithms_name_the_cure() {
        use rustls::{AlertDescription, CertificateError, Error};
        let unsupported = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: vec![7; 900],
            supported_algorithms: Vec::new(),
        };
        let failure = Error::AlertReceived(AlertDescription::HandshakeFailure);

        for error in [unsupported.into(), CertificateError::BadSignature.into(), failure] {
            let text = super::explain_algorithms(&error.to_string());
            assert!(text.contains("RSA with at least 2048 bits"), "{text}");
            assert!(text.len() < 400, "{text}");
        }

        assert_eq!(super::explain_algorithms("UnknownIssuer"), "UnknownIssuer");
    }
}
