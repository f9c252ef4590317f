//! [`Authority`]: a certificate authority, and the certificates that it issues.
//!
//! A control plane has two CAs: clients and agents trust the *serving* CA, and only replicas trust the *peer* CA. So no
//! certificate for the API gives access to Raft.
//!
//! A CA that has replaced another is cross-signed. Its PEM bundle has its own certificate, then a certificate for the
//! same key that the earlier CA has signed, and then the earlier CA's certificate. So a client that trusts only the
//! earlier CA accepts the certificates of the new CA, for as long as the earlier CA is valid.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use quilt_kube_api::control_plane::PemPair;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SerialNumber,
};

use super::validity::{self, DAY, Validity};

pub struct Authority {
    pair: PemPair,
}

pub struct Subject<'a> {
    pub common_name: &'a str,
    /// Kubernetes takes the organizations as the groups of a client.
    pub(crate) organizations: &'a [&'a str],
    /// DNS names and IP addresses.
    pub names: Vec<String>,
}

const CA_DAYS: u32 = 3650;
/// For how long the certificates of replicas are valid.
pub(crate) const LEAF_DAYS: u32 = 365;
/// A CA is replaced when this much of its validity is left. Clients have that long to learn the next CA.
const OVERLAP_DAYS: u64 = CA_DAYS as u64 / 3;
/// A CA is valid from a little before it is created, because the clocks of hosts differ.
const BACKDATE: Duration = Duration::from_secs(10 * 60);

impl Authority {
    pub fn create(common_name: &str) -> anyhow::Result<Self> {
        Self::create_at(common_name, validity::now())
    }

    /// Creates a self-signed CA. `now` is in seconds since the Unix epoch, here and below.
    pub(crate) fn create_at(common_name: &str, now: u64) -> anyhow::Result<Self> {
        let key = quilt_tls::generate_key()?;
        let certificate = own_params(common_name, now, time(now) + DAY * CA_DAYS).self_signed(&key)?.pem();
        Ok(Self { pair: PemPair { certificate, key: key.serialize_pem() } })
    }

    pub const fn from_pair(pair: PemPair) -> Self {
        Self { pair }
    }

    pub const fn pair(&self) -> &PemPair {
        &self.pair
    }

    /// Creates the CA that replaces this one, with the next number in its name, and cross-signs it.
    pub(crate) fn successor(&self, now: u64) -> anyhow::Result<Self> {
        let certificate = &self.pair.certificate;
        let name = validity::common_name(certificate)?;
        let (base, number) = validity::numbered(&name);
        let name = format!("{base} {}", number + 1);
        let next = Self::create_at(&name, now)?;

        let key = KeyPair::from_pem(&next.pair.key)?;
        let until = time(Validity::from_pem(certificate)?.expires_at);
        let signed_by_this = own_params(&name, now, until).signed_by(&key, &self.issuer()?)?.pem();

        let certificate = next.pair.certificate + &signed_by_this + &validity::unexpired(certificate, now)?;
        Ok(Self { pair: PemPair { certificate, key: next.pair.key } })
    }

    /// Returns the replacement that is due at `now`, if any: the successor, or this CA without the earlier CAs that
    /// have expired.
    pub(crate) fn scheduled(&self, now: u64) -> anyhow::Result<Option<Self>> {
        if Validity::from_pem(&self.pair.certificate)?.days_left(now) < OVERLAP_DAYS {
            return self.successor(now).map(Some);
        }

        let certificate = validity::unexpired(&self.pair.certificate, now)?;
        let has_expired = certificate != self.pair.certificate;
        Ok(has_expired.then(|| Self { pair: PemPair { certificate, key: self.pair.key.clone() } }))
    }

    /// Returns this CA without its predecessors, which ends the trust in them.
    pub fn alone(&self) -> anyhow::Result<Self> {
        let certificate = validity::first(&self.pair.certificate)?;
        Ok(Self { pair: PemPair { certificate, key: self.pair.key.clone() } })
    }

    fn issuer(&self) -> anyhow::Result<Issuer<'static, KeyPair>> {
        let key = KeyPair::from_pem(&self.pair.key).context("invalid private key of the CA")?;
        Issuer::from_ca_cert_pem(&self.pair.certificate, key).context("invalid CA certificate")
    }

    /// Creates a private key and a certificate for it.
    pub fn issue(&self, subject: Subject<'_>) -> anyhow::Result<PemPair> {
        let key = quilt_tls::generate_key()?;
        Ok(PemPair { certificate: self.sign(subject, &key, validity::now())?, key: key.serialize_pem() })
    }

    /// Issues a certificate in PEM format for a public key, followed by the intermediate certificates that lead to
    /// earlier CAs. It is valid for servers and for clients.
    pub fn sign(&self, subject: Subject<'_>, key: &impl PublicKeyData, now: u64) -> anyhow::Result<String> {
        let mut params = CertificateParams::default();
        // Use a random serial number. By default it is derived from the key, which a renewed certificate keeps, and
        // some clients refuse two certificates of one issuer with the same number.
        params.serial_number = Some(SerialNumber::from(uuid::Uuid::new_v4().as_bytes().to_vec()));

        params.distinguished_name.push(DnType::CommonName, subject.common_name);
        for organization in subject.organizations {
            params.distinguished_name.push(DnType::OrganizationName, *organization);
        }
        for name in subject.names {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(name.try_into()?),
            });
        }

        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;

        // The certificate is valid from the same time as the CA, so that a clock that is set back does not make it
        // invalid.
        params.not_before = validity::parsed(&self.pair.certificate, |ca| Ok(ca.validity().not_before.to_datetime()))?;
        params.not_after = (time(now) + DAY * LEAF_DAYS).into();

        let certificate = params.signed_by(key, &self.issuer()?)?.pem();
        Ok(certificate + &validity::intermediates(&self.pair.certificate)?)
    }
}

fn time(secs: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(secs)
}

/// Returns the parameters of a CA's own certificate.
fn own_params(common_name: &str, now: u64, until: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = (time(now) - BACKDATE).into();
    params.not_after = until.into();
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_have_their_issuer_and_names() {
        let authority = Authority::create("test CA").expect("creates");
        let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let leaf =
            authority.issue(Subject { common_name: "replica-1", organizations: &["quilt"], names }).expect("issues");

        let (_, pem) = x509_parser::pem::parse_x509_pem(leaf.certificate.as_bytes()).expect("pem");
        let certificate = pem.parse_x509().expect("x509");
        let (_, ca) = x509_parser::pem::parse_x509_pem(authority.pair().certificate.as_bytes()).expect("pem");
        let ca = ca.parse_x509().expect("x509");

        assert_eq!(certificate.issuer(), ca.subject());
        let names = certificate.subject_alternative_name().expect("readable").expect("present");
        assert_eq!(names.value.general_names.len(), 2);
    }

    #[test]
    fn keys_have_the_curve_p256() {
        let authority = Authority::create("test CA").expect("creates");
        let subject = Subject { common_name: "replica-1", organizations: &[], names: Vec::new() };
        let leaf = authority.issue(subject).expect("issues");

        for pair in [authority.pair(), &leaf] {
            let key = KeyPair::from_pem(&pair.key).expect("a key");
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }

    /// A CA is replaced in time. Once it has expired, its certificate and its cross-signature are dropped.
    #[test]
    fn authorities_are_replaced_on_schedule() {
        let day = DAY.as_secs();
        let start = 1_800_000_000;
        let first = Authority::create_at("test CA", start).expect("creates");
        assert!(first.scheduled(start + 2_000 * day).expect("valid").is_none());

        let switch = start + 2_500 * day;
        let second = first.scheduled(switch).expect("valid").expect("replaced");
        assert_eq!(validity::common_name(&second.pair.certificate).expect("a name"), "test CA 2");
        assert_eq!(second.pair.certificate.matches("BEGIN").count(), 3);
        assert!(second.pair.certificate.ends_with(&first.pair.certificate));
        assert!(second.scheduled(switch + day).expect("valid").is_none());

        let trimmed = second.scheduled(start + 3_651 * day).expect("valid").expect("the first one has expired");
        assert_eq!(trimmed.pair.certificate, second.alone().expect("valid").pair.certificate);
    }
}
