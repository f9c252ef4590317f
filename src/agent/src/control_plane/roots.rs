//! Reads the *CA file* of a client: the CAs by which it verifies the control plane, in PEM format.
//!
//! The file can have the control plane's own CAs, *other* CAs that have signed the certificate of a public name, and the
//! line [`SYSTEM_LINE`]. A client without a file behaves as if it had a file with only that line.

use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// The line by which a CA file includes the CAs of the system, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Other
/// programs ignore it. A copy of today's public CA would stop working when the operator changes to another.
pub const SYSTEM_LINE: &str = "# quiltd: also trust the CAs of the system\n";

/// The beginning of the name of every CA that a control plane creates for its clients.
const OWN_NAME: &str = "quiltd serving CA";

#[derive(Debug, thiserror::Error)]
pub enum RootsError {
    #[error("{0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error("no certificate in PEM format found")]
    Empty,
    #[error("this host has no CA certificates: pass --ca FILE, set SSL_CERT_FILE, or install ca-certificates")]
    NoSystemCas,
}

#[must_use]
pub fn includes_system(file: &str) -> bool {
    file.lines().any(|line| line.trim() == SYSTEM_LINE.trim())
}

#[must_use]
pub fn without_system(file: &str) -> String {
    file.replace(SYSTEM_LINE.trim(), "")
}

/// Returns the certificates that are written in the file.
pub(crate) fn parse(file: &str) -> Result<Vec<CertificateDer<'static>>, RootsError> {
    Ok(CertificateDer::pem_slice_iter(file.as_bytes()).collect::<Result<_, _>>()?)
}

/// Returns all CAs that the file stands for.
///
/// # Errors
/// The file is invalid, or there is no CA.
pub fn load(file: &str) -> Result<Vec<CertificateDer<'static>>, RootsError> {
    let mut all = parse(file)?;
    if !includes_system(file) {
        return if all.is_empty() { Err(RootsError::Empty) } else { Ok(all) };
    }

    // One certificate of the system that rustls cannot read must not make the others useless.
    let system = rustls_native_certs::load_native_certs().certs.into_iter();
    all.extend(system.filter(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok()));
    if all.is_empty() { Err(RootsError::NoSystemCas) } else { Ok(all) }
}

/// Returns the name of the first CA in `pem`, without the number that each replacement of a CA increases.
fn read_base_name(pem: &str) -> Option<String> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).ok()?;
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
    let numbered = name.rsplit_once(' ').filter(|(_, number)| number.parse::<u64>().is_ok());
    Some(numbered.map_or(name, |(base, _)| base).to_owned())
}

/// Splits a file into its certificates, each with its base name.
fn split(file: &str) -> impl Iterator<Item = (String, &str)> {
    let parts = file.split_inclusive("-----END CERTIFICATE-----");
    let blocks = parts.filter_map(|part| part.get(part.find("-----BEGIN CERTIFICATE-----")?..));
    blocks.filter_map(|block| Some((read_base_name(block)?, block)))
}

/// Returns a file with only those CAs that a control plane has created.
#[must_use]
pub fn select_own(file: &str) -> String {
    split(file).filter(|(name, _)| name == OWN_NAME).flat_map(|(_, block)| [block, "\n"]).collect()
}

/// Whether the file has a CA that a control plane has created.
#[must_use]
pub fn has_own(file: &str) -> bool {
    !select_own(file).is_empty()
}

/// Whether the file has a CA that no control plane has created.
#[must_use]
pub fn has_other(file: &str) -> bool {
    split(file).any(|(name, _)| name != OWN_NAME)
}

/// Returns a file with the control plane's `current` CAs, and with all that `file` trusts besides earlier versions of
/// them. So a CA that the control plane has retired is no longer trusted.
#[must_use]
pub fn update(file: &str, current: &str) -> String {
    let replaced: Vec<String> = split(current).map(|(name, _)| name).collect();

    let mut updated = current.to_owned();
    if !updated.ends_with('\n') {
        updated.push('\n');
    }
    for (_, block) in split(file).filter(|(name, _)| !replaced.contains(name)) {
        updated.extend([block, "\n"]);
    }
    if includes_system(file) {
        updated.push_str(SYSTEM_LINE);
    }

    updated
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType};

    use super::*;

    fn create(name: &str) -> String {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.self_signed(&quilt_tls::generate_key().expect("a key")).expect("signed").pem()
    }

    #[test]
    fn an_update_of_the_roots_replaces_only_those_of_the_control_plane() {
        let [first, second, public] = ["quiltd serving CA", "quiltd serving CA 2", "Public Root 1"].map(create);

        for (file, expected) in [
            (first.clone(), second.clone()),
            (public.clone(), format!("{second}{public}")),
            (SYSTEM_LINE.to_owned(), format!("{second}{SYSTEM_LINE}")),
            (format!("{SYSTEM_LINE}{public}{first}"), format!("{second}{public}{SYSTEM_LINE}")),
        ] {
            assert_eq!(update(&file, &second), expected);
        }
    }

    #[test]
    fn the_system_adds_roots_only_where_the_file_says_so() {
        assert_eq!(load(&create("a")).expect("valid").len(), 1);
        assert!(matches!(load("# a comment\n"), Err(RootsError::Empty)));
    }
}
