//! TLS settings for connections to webhooks and login services. Each connection trusts only the CAs that are configured
//! for its server.

use std::sync::Arc;

use quilt_tls::ServerTrust;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::parse_x509_certificate;

/// Returns a client configuration that trusts `authorities`, which are DER-encoded certificates.
pub(crate) fn config(authorities: &[Vec<u8>]) -> Result<ClientConfig, String> {
    let bundle = Arc::new(read_bundle(authorities)?);
    Ok(quilt_tls::tls_client_with(bundle).map_err(|error| error.to_string())?.with_no_client_auth())
}

fn read_bundle(authorities: &[Vec<u8>]) -> Result<CaBundle, String> {
    let provider = Arc::new(quilt_tls::crypto_provider());
    let own: Vec<_> = authorities.iter().map(|der| CertificateDer::from(der.clone())).collect();

    let mut roots = RootCertStore::empty();
    let (added, _ignored) = roots.add_parsable_certificates(own.clone());
    if added == 0 {
        return Err("unable to load root certificates: no valid certificate authority data seen".to_owned());
    }

    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    let signed = verifier.build().map_err(|error| error.to_string())?;
    Ok(CaBundle { own, signed })
}

/// A CA bundle, which accepts the server certificates that it has signed.
///
/// Like Go, and unlike rustls, it accepts two more kinds of server certificate. One is a certificate that is itself in
/// the bundle, whoever has signed it. The other is a certificate that a CA of the bundle has signed, but that is itself
/// marked as a CA, as `openssl req -x509` does by default.
#[derive(Debug)]
struct CaBundle {
    /// The certificates in the bundle.
    own: Vec<CertificateDer<'static>>,
    /// The verifier of rustls, with the bundle as its roots.
    signed: Arc<WebPkiServerVerifier>,
}

impl CaBundle {
    /// Whether Go accepts a certificate that rustls has refused. The names in the certificate are not checked here.
    fn vouches_for(&self, der: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Ok((_, server)) = parse_x509_certificate(der) else { return false };

        let has_signed = |own: &CertificateDer<'_>| {
            parse_x509_certificate(own).is_ok_and(|(_, authority)| {
                authority.is_ca()
                    && authority.subject() == server.issuer()
                    && is_usable(&authority, now)
                    && matches!(authority.name_constraints(), Ok(None))
                    && server.verify_signature(Some(authority.public_key())).is_ok()
            })
        };

        // Refuse SHA-1 signatures explicitly: `ring` would verify them, but neither Go nor rustls accepts them.
        let is_sha1 = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&server.signature_algorithm.algorithm);
        let is_own = self.own.iter().any(|own| own[..] == der[..]);
        is_usable(&server, now) && (is_own || server.is_ca() && !is_sha1 && self.own.iter().any(has_signed))
    }
}

/// Whether the validity period and the extended key usages of a certificate allow its use for a server.
fn is_usable(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let purposes = certificate.extended_key_usage();
    (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now.as_secs().cast_signed())
        && purposes.is_ok_and(|purposes| purposes.is_none_or(|it| it.value.server_auth || it.value.any))
}

impl ServerTrust for CaBundle {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.signed.verify_server_cert(end_entity, intermediates, server_name, &[], now).map(drop) {
            Err(Error::InvalidCertificate(_)) if self.vouches_for(end_entity, now) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)
            }
            verified => verified,
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer};

    use super::*;

    #[test]
    fn servers_are_accepted_as_in_go() {
        let authority = || {
            let mut params = CertificateParams::default();
            let key = quilt_tls::generate_key().expect("a key");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            (params.self_signed(&key).expect("signed").der().to_vec(), Issuer::new(params, key))
        };
        let (ca, issuer) = authority();
        let (other, _) = authority();

        let issue = |change: fn(&mut CertificateParams)| {
            let mut params = CertificateParams::new(["hook".to_owned()]).expect("a name");
            change(&mut params);
            params.signed_by(&quilt_tls::generate_key().expect("a key"), &issuer).expect("signed").der().to_vec()
        };
        let plain = issue(|_| {});
        let signing = issue(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
        let expired = issue(|params| params.not_after = rcgen::date_time_ymd(2000, 1, 1));
        let client = issue(|params| params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth));

        for (what, trusted, server, name, is_accepted) in [
            ("signed", &ca, &plain, "hook", true),
            ("its own", &plain, &plain, "hook", true),
            ("may sign others", &ca, &signing, "hook", true),
            ("its own, with another name", &plain, &plain, "other", false),
            ("its own, expired", &expired, &expired, "hook", false),
            ("its own, for clients", &client, &client, "hook", false),
            ("a sibling", &signing, &plain, "hook", false),
            ("may sign others, of another authority", &other, &signing, "hook", false),
        ] {
            let bundle = read_bundle(std::slice::from_ref(trusted)).expect("a bundle");
            let name = ServerName::try_from(name).expect("a name");
            let server = CertificateDer::from(server.as_slice());
            assert_eq!(bundle.check(&server, &[], &name, UnixTime::now()).is_ok(), is_accepted, "{what}");
        }
    }
}
