//! [`ClientAuthority`]: the certificate authority that issues the client certificates of one cluster. They are valid
//! only in that cluster.
//!
//! A cluster has a record for each authority, under its id, and one record that names the authority in use. Every
//! certificate names the cluster and the authority that have issued it. So an authority can be replaced while its
//! certificates are still valid, and deleting its record revokes them all. Private keys are encrypted with the *root
//! key*, which all replicas use for sensitive data.

use std::ops::ControlFlow;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_proto::{Compare, Key, KeyPrefix, Op};
use quilt_raft::{ReadError, View};
use quilt_values::field;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use serde_json::{Value, json};
use x509_parser::x509::X509Name;

use super::secret::fresh_id;
use super::token::{INTERNAL_GROUP, internal};
use crate::store::seal::{self, RootKey, SealError};
use crate::store::{cached_record, corrupt, put_expiring_record, put_record, record, visit};

/// The resource name in the keys of the authorities' records.
pub(crate) const AUTHORITIES: &str = "clientauthorities";
/// Resource and name of the record that names the authority in use.
const IN_USE: (&str, &str) = ("clientissuers", "current");
/// The common name of an authority is this prefix and its id.
const COMMON_NAME: &str = "quilt-client-ca-";

/// Longest validity of a certificate.
pub(crate) const CERTIFICATE_SECS_MAX: u64 = 365 * 24 * 60 * 60;
const AUTHORITY_SECS: u64 = 10 * CERTIFICATE_SECS_MAX;
/// An authority is replaced this long before it expires, so that no certificate outlives its authority.
const REPLACED_SECS_BEFORE: u64 = 2 * CERTIFICATE_SECS_MAX;
/// Certificates are valid from a little before they are issued, because the clocks of hosts differ.
const BACKDATE_SECS: u64 = 5 * 60;

#[derive(Debug, thiserror::Error)]
pub(crate) enum AuthorityError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the private key of the client authority cannot be used: {0}")]
    Seal(#[from] SealError),
    #[error("the client authority cannot issue a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The record of the authority is missing or cannot be read.
    #[error("the record of client authority '{0}' is missing or corrupt")]
    Stored(String),
}

/// The cluster and the id that a certificate gives for its issuer. They are only a claim until the signature is
/// verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AuthorityName {
    pub(super) cluster: String,
    id: String,
}

/// An authority whose certificates are accepted.
pub(super) struct TrustedAuthority {
    pub(super) certificate: CertificateDer<'static>,
    /// Precondition of a write by a client with a certificate of this authority: the authority is still trusted.
    pub(super) unchanged: Compare,
}

impl AuthorityName {
    /// Parses the issuer of a certificate. Returns `None` if `name` is not that of a client authority.
    pub(super) fn parse(name: &X509Name<'_>) -> Option<Self> {
        let cluster = name.iter_organization().next()?.as_str().ok()?;
        let id = name.iter_common_name().next()?.as_str().ok()?.strip_prefix(COMMON_NAME)?;
        Some(Self { cluster: cluster.to_owned(), id: id.to_owned() })
    }

    /// Looks up the authority. Returns `None` if it never existed or was deleted.
    pub(super) fn find(&self, view: &View) -> Result<Option<TrustedAuthority>, ReadError> {
        let Some(key) = internal(&self.cluster, AUTHORITIES, &self.id) else { return Ok(None) };
        let Some((stored, revision)) = cached_record(view, &key)? else { return Ok(None) };

        let certificate = STANDARD.decode(field::text_or_empty(&stored, &["certificate"])).unwrap_or_default();
        Ok(Some(TrustedAuthority { certificate: certificate.into(), unchanged: Compare::at(&key, revision) }))
    }
}

/// The authority of a cluster that issues certificates now.
pub(crate) struct ClientAuthority {
    pub certificate: CertificateDer<'static>,
    key: KeyPair,
    /// Preconditions of a transaction that stores one of its certificates.
    pub compares: Vec<Compare>,
    /// The operations that store the authority, if it is new.
    pub ops: Vec<Op>,
}

/// Returns the certificates of all authorities of a cluster.
pub(crate) fn certificates(view: &View, cluster: &str) -> Result<Vec<CertificateDer<'static>>, ReadError> {
    let mut found = Vec::new();
    if let Ok(prefix) = KeyPrefix::resource(cluster, INTERNAL_GROUP, AUTHORITIES) {
        visit(view, &prefix, |key, record| {
            let stored: Value = serde_json::from_slice(&record.value).map_err(|error| corrupt(key, &error))?;
            let certificate = STANDARD.decode(field::text_or_empty(&stored, &["certificate"])).unwrap_or_default();
            found.push(certificate.into());
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(found)
}

/// Returns the preconditions and operations that delete all client authorities of a cluster, which revokes their
/// certificates. The next signing request makes a new authority.
pub(crate) fn plan_revocation(view: &View, cluster: &str) -> Result<(Vec<Compare>, Vec<Op>), ReadError> {
    let mut compares = Vec::new();
    let mut ops = Vec::new();

    // Creating an authority changes the record that names the one in use. So this precondition makes the transaction
    // fail if an authority is created meanwhile.
    if let Some(in_use) = internal(cluster, IN_USE.0, IN_USE.1)
        && let Some((_, revision)) = record(view, &in_use)?
    {
        compares.push(Compare::at(&in_use, revision));
    }

    for resource in [AUTHORITIES, IN_USE.0] {
        let Ok(prefix) = KeyPrefix::resource(cluster, INTERNAL_GROUP, resource) else { continue };
        visit(view, &prefix, |key, _| {
            ops.push(Op::delete(key));
            Ok(ControlFlow::Continue(()))
        })?;
    }

    Ok((compares, ops))
}

fn key(cluster: &str, resource: &str, name: &str) -> Result<Key, AuthorityError> {
    internal(cluster, resource, name).ok_or_else(|| AuthorityError::Stored(name.to_owned()))
}

/// Returns the associated data with which the private key of an authority is encrypted.
pub(crate) fn bound_to(cluster: &str, id: &str) -> Vec<u8> {
    format!("{AUTHORITIES}/{cluster}/{id}").into_bytes()
}

impl ClientAuthority {
    /// Returns the authority in use. If there is none, or if it expires soon, makes a new one for the caller to store.
    /// If two replicas do so at once, the transaction of one of them fails. That replica tries again, and then uses the
    /// authority that the other has stored.
    ///
    /// # Errors
    /// See [`AuthorityError`].
    pub(crate) fn read(view: &View, root: &RootKey, cluster: &str, now_secs: u64) -> Result<Self, AuthorityError> {
        let in_use = key(cluster, IN_USE.0, IN_USE.1)?;
        let Some((current, revision)) = record(view, &in_use)? else {
            return Self::create(root, cluster, now_secs, &in_use, Compare::absent(&in_use));
        };

        let unchanged = Compare::at(&in_use, revision);
        if current["expires_at"].as_u64().unwrap_or(0) < now_secs + REPLACED_SECS_BEFORE {
            return Self::create(root, cluster, now_secs, &in_use, unchanged);
        }

        let id = field::text_or_empty(&current, &["id"]);
        let corrupt = || AuthorityError::Stored(id.to_owned());
        let stored_at = key(cluster, AUTHORITIES, id)?;
        let (stored, revision) = record(view, &stored_at)?.ok_or_else(corrupt)?;

        let bytes = |field| STANDARD.decode(field::text_or_empty(&stored, &[field])).map_err(|_| corrupt());
        let private = seal::open(root, &bound_to(cluster, id), &bytes("sealed_key")?)?;

        Ok(Self {
            certificate: bytes("certificate")?.into(),
            key: KeyPair::try_from(private)?,
            compares: vec![unchanged, Compare::at(&stored_at, revision)],
            ops: Vec::new(),
        })
    }

    fn create(
        root: &RootKey,
        cluster: &str,
        now_secs: u64,
        in_use: &Key,
        unchanged: Compare,
    ) -> Result<Self, AuthorityError> {
        let id = fresh_id().replace('-', "");
        let stored_at = key(cluster, AUTHORITIES, &id)?;

        let private = quilt_tls::generate_key()?;
        let mut params = valid(now_secs, AUTHORITY_SECS);
        params.distinguished_name.push(DnType::OrganizationName, cluster);
        params.distinguished_name.push(DnType::CommonName, format!("{COMMON_NAME}{id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(&private)?;

        let sealed = seal::seal(root, &bound_to(cluster, &id), private.serialized_der())?;
        let stored = json!({"certificate": STANDARD.encode(certificate.der()), "sealed_key": STANDARD.encode(sealed)});
        let current = json!({"id": id, "expires_at": now_secs + AUTHORITY_SECS});

        Ok(Self {
            certificate: certificate.der().clone(),
            key: private,
            compares: vec![unchanged, Compare::absent(&stored_at)],
            ops: vec![
                put_record(in_use, &current),
                put_expiring_record(&stored_at, &stored, AUTHORITY_SECS.saturating_mul(1000)),
            ],
        })
    }

    /// Issues a certificate for a public key. `params` has its names and usages; its subject is replaced by `subject`.
    ///
    /// # Errors
    /// [`AuthorityError::Certificate`].
    pub(crate) fn issue(
        &self,
        params: &CertificateParams,
        subject: &[u8],
        public_key: &impl PublicKeyData,
    ) -> Result<Vec<u8>, AuthorityError> {
        let issuer = Issuer::from_ca_cert_der(&self.certificate, &self.key)?;
        let certificate = params.signed_by(public_key, &issuer)?;
        Ok(crate::access::authn::der::with_subject(certificate.der(), subject, &self.key)?)
    }
}

/// Returns the parameters of a certificate that is valid for `secs` from now on. Its subject name is empty.
pub(crate) fn valid(now_secs: u64, secs: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.not_before = (UNIX_EPOCH + Duration::from_secs(now_secs.saturating_sub(BACKDATE_SECS))).into();
    params.not_after = (UNIX_EPOCH + Duration::from_secs(now_secs.saturating_add(secs))).into();
    params.use_authority_key_identifier_extension = true;
    params.serial_number = Some(SerialNumber::from(uuid::Uuid::new_v4().as_bytes().to_vec()));
    params
}
