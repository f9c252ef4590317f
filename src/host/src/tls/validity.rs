//! Reads the fields of PEM certificates, such as their names and issuer. [`Validity`] says when a certificate expires
//! and when it is renewed.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use x509_parser::pem::Pem;
use x509_parser::prelude::{GeneralName, X509Certificate};
use x509_parser::x509::X509Name;

use super::authority::LEAF_DAYS;

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// For how long the certificates of replicas are valid, in seconds.
const LEAF_SECS: u64 = LEAF_DAYS as u64 * DAY.as_secs();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// In seconds since the Unix epoch.
    pub expires_at: u64,
}

impl Validity {
    /// Reads the validity of the first certificate in `pem`.
    pub fn from_pem(pem: &str) -> anyhow::Result<Self> {
        parsed(pem, |certificate| {
            Ok(Self { expires_at: u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0) })
        })
    }

    /// Derives the time of issue from the expiry. This holds only for certificates of an
    /// [`Authority`](super::authority::Authority), which are all valid equally long.
    fn issued_at(self) -> u64 {
        self.expires_at.saturating_sub(LEAF_SECS)
    }

    /// The time from which the certificate is due for renewal: when a third of its validity has passed. That leaves two
    /// thirds to notice that renewing fails.
    pub fn renewed_from(self) -> u64 {
        self.issued_at() + LEAF_SECS / 3
    }

    /// Whether the certificate must be renewed, because it is old or was not issued after `requested_at`, the time at
    /// which a renewal was last requested.
    pub fn is_due(self, now: u64, requested_at: u64) -> bool {
        now >= self.renewed_from() || self.issued_at() <= requested_at
    }

    /// Whole days left; 0 if it has expired.
    pub const fn days_left(self, now: u64) -> u64 {
        self.expires_at.saturating_sub(now) / DAY.as_secs()
    }
}

/// The time of this host, in seconds since the Unix epoch.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// The DNS names and IP addresses in a certificate.
pub fn names(pem: &str) -> anyhow::Result<Vec<String>> {
    parsed(pem, |certificate| {
        let Some(extension) = certificate.subject_alternative_name()? else { return Ok(Vec::new()) };
        let names = extension.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => address(bytes).map(|address| address.to_string()),
            _ => None,
        });
        Ok(names.collect())
    })
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Whether the certificate was issued by `authority`, or by one of its predecessors or successors. These CAs have the
/// same name, except for a trailing number.
pub fn is_issued_by(pem: &str, authority: &str) -> anyhow::Result<bool> {
    Ok(numbered(&issuer(pem)?).0 == numbered(&common_name(authority)?).0)
}

/// Splits the name of a CA into its base and its trailing number, which is 1 if there is none.
pub fn numbered(name: &str) -> (&str, u64) {
    let numbered = name.rsplit_once(' ').and_then(|(base, number)| Some((base, number.parse().ok()?)));
    numbered.unwrap_or((name, 1))
}

/// The common name of the issuer of the first certificate in `pem`.
pub fn issuer(pem: &str) -> anyhow::Result<String> {
    parsed(pem, |certificate| text(certificate.issuer()))
}

/// The common name of the first certificate in `pem`.
pub fn common_name(pem: &str) -> anyhow::Result<String> {
    parsed(pem, |certificate| text(certificate.subject()))
}

fn text(name: &X509Name<'_>) -> anyhow::Result<String> {
    Ok(name.iter_common_name().next().map(|name| name.as_str()).transpose()?.unwrap_or_default().to_owned())
}

/// The first certificate in `pem`.
pub fn first(pem: &str) -> anyhow::Result<String> {
    let mut is_first = true;
    filter_certificates(pem, |_| std::mem::replace(&mut is_first, false))
}

/// The certificates in `pem` that have not expired.
pub(crate) fn unexpired(pem: &str, now: u64) -> anyhow::Result<String> {
    filter_certificates(pem, |certificate| {
        u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0) > now
    })
}

/// Returns the certificates in `pem` that are not self-signed.
pub(crate) fn intermediates(pem: &str) -> anyhow::Result<String> {
    filter_certificates(pem, |certificate| certificate.issuer().as_raw() != certificate.subject().as_raw())
}

fn filter_certificates(pem: &str, mut is_kept: impl FnMut(&X509Certificate<'_>) -> bool) -> anyhow::Result<String> {
    let mut kept = String::new();
    for block in Pem::iter_from_buffer(pem.as_bytes()) {
        let block = block.context("not a certificate in PEM format")?;
        if is_kept(&block.parse_x509().context("not an X.509 certificate")?) {
            kept.push_str(&quilt_kube_api::pem("CERTIFICATE", &block.contents));
        }
    }
    Ok(kept)
}

/// Reads the first certificate in `pem`.
pub fn parsed<T>(pem: &str, read: impl FnOnce(&X509Certificate<'_>) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).context("not a certificate in PEM format")?;
    read(&pem.parse_x509().context("not an X.509 certificate")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_after_a_third_of_its_validity() {
        let issued_at = 1_800_000_000;
        let validity = Validity { expires_at: issued_at + LEAF_SECS };
        let after = |days: u64| issued_at + days * DAY.as_secs();
        assert!(!validity.is_due(after(121), 0));
        assert!(validity.is_due(after(122), 0));
        assert!(validity.is_due(after(400), 0), "it has expired");
        assert!(!validity.is_due(after(1), issued_at - 1), "it was issued after the request");
        assert!(validity.is_due(after(1), issued_at), "it may have been issued before the request");
        assert_eq!(validity.days_left(after(1)), 364);
        assert_eq!(validity.days_left(after(400)), 0);
    }
}
