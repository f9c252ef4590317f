//! [`FrontProxy`]: tells the server of an APIService who has sent a request, as Kubernetes' front proxy does. Headers
//! name the user, and a client certificate proves that a replica has written them.
//!
//! Each cluster has a certificate authority for only these certificates. Its key is derived from the *root key*, with
//! which all replicas encrypt sensitive data. So all replicas have the authority's key, and nothing is stored.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quilt_raft::View;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use ring::hmac;

use crate::access::authn::certificate_authority::valid;
use crate::access::identity::Identity;
use crate::control_plane::Roster;
use crate::store::Store;
use crate::store::cache::Cache;
use crate::store::seal::{RootKey, fingerprint};

/// The common name of the client certificate.
pub(crate) const CLIENT: &str = "front-proxy-client";
/// The prefix of the headers that name a user.
pub(crate) const REMOTE_PREFIX: &str = "x-remote-";
pub(crate) const USER: &str = "X-Remote-User";
pub(crate) const UID: &str = "X-Remote-Uid";
pub(crate) const GROUP: &str = "X-Remote-Group";
pub(crate) const EXTRA: &str = "X-Remote-Extra-";

/// A certificate is used for an hour, and is valid for a day.
const USED_SECS: u64 = 60 * 60;
const VALID_SECS: u64 = 24 * USED_SECS;
const CLUSTERS_MAX: usize = 1_024;
/// The bytes that precede an Ed25519 key in PKCS #8 (RFC 8410).
const ED25519_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// A cache of client certificates, by cluster, fingerprint of the root key, and hour.
pub(crate) struct FrontProxy(Cache<(String, String, u64), Arc<str>>);

impl Default for FrontProxy {
    fn default() -> Self {
        Self(Cache::with_max_entries(CLUSTERS_MAX))
    }
}

impl FrontProxy {
    /// Returns a client certificate for `cluster` and its key, as PEM.
    pub(super) fn certificate(&self, store: &Store, cluster: &str) -> Result<Arc<str>, rcgen::Error> {
        let now_secs = store.replica.wall_ms() / 1000;
        let (root, _) = root_keys(store, &store.replica.own_view());

        self.0.get_or_insert_with(&(cluster.to_owned(), fingerprint(&root), now_secs / USED_SECS), || {
            let (authority, authority_key) = authority(&root, cluster)?;
            let mut params = valid(now_secs, VALID_SECS);
            let key = quilt_tls::generate_key()?;
            params.distinguished_name.push(DnType::CommonName, CLIENT);
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            let certificate = params.signed_by(&key, &Issuer::new(authority, authority_key))?;
            Ok(format!("{}{}", certificate.pem(), key.serialize_pem()).into())
        })
    }
}

/// Returns the root key whose authority signs client certificates now. While the root key is being rotated, also
/// returns the new key. The old key's authority signs until the end of the rotation, so that the servers of APIServices
/// have time to read the new authority.
fn root_keys(store: &Store, view: &View) -> (RootKey, Option<RootKey>) {
    let ring = &store.root_key;
    let record = Roster::root_key(view).ok().flatten().unwrap_or_default();
    let current = ring.only(&record.fingerprint).unwrap_or_else(|| ring.clone());

    let replaced = record.rotation.filter(|rotation| rotation.replaces != record.fingerprint);
    match replaced.and_then(|rotation| ring.only(&rotation.replaces)) {
        Some(old) => (old, Some(current)),
        None => (current, None),
    }
}

/// Returns the certificates of the authorities that servers have to trust, as PEM.
pub(crate) fn authorities_pem(store: &Store, view: &View, cluster: &str) -> Result<String, rcgen::Error> {
    let (signing, next) = root_keys(store, view);

    let mut pem = authority_pem(&signing, cluster)?;
    if let Some(next) = next {
        pem.push_str(&authority_pem(&next, cluster)?);
    }
    Ok(pem)
}

fn authority(root: &RootKey, cluster: &str) -> Result<(CertificateParams, KeyPair), rcgen::Error> {
    let purpose = format!("quilt front-proxy authority/{cluster}");
    let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &root.bytes()), purpose.as_bytes());

    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "quilt-front-proxy-ca");
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    Ok((params, KeyPair::try_from([&ED25519_PREFIX[..], secret.as_ref()].concat())?))
}

/// Returns the certificate of an authority. It is the same on every replica and at every time, because Ed25519
/// signatures have no random part.
fn authority_pem(root: &RootKey, cluster: &str) -> Result<String, rcgen::Error> {
    let (params, key) = authority(root, cluster)?;
    Ok(params.self_signed(&key)?.pem())
}

/// Adds the headers that name a user.
pub(super) fn name_user(headers: &mut HeaderMap, identity: &Identity) -> Result<(), String> {
    let mut add = |name: &str, value: &str| {
        // Refuse a value with surrounding spaces. A server would strip the spaces, and mistake the rest for the name of
        // another user or group.
        if value.trim() != value {
            return None;
        }
        let text = HeaderValue::from_bytes(value.as_bytes()).ok();
        let (name, text) = HeaderName::try_from(name).ok().zip(text)?;
        headers.try_append(name, text).ok()
    };

    let mut all = vec![(USER.to_owned(), &identity.user)];
    if !identity.uid.is_empty() {
        all.push((UID.to_owned(), &identity.uid));
    }
    all.extend(identity.groups.iter().map(|group| (GROUP.to_owned(), group)));
    for (key, values) in &identity.extra {
        all.extend(values.iter().map(|value| (format!("{EXTRA}{}", utf8_percent_encode(key, ESCAPED)), value)));
    }

    for (name, value) in all {
        add(&name, value).ok_or_else(|| format!("{value:?} cannot be sent in the header {name}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cluster_has_one_authority() {
        let pem = |root, cluster| authority_pem(&RootKey::new([root; 32]), cluster).expect("a certificate");
        let key = |root, cluster| authority(&RootKey::new([root; 32]), cluster).expect("a key").1.serialize_der();
        assert_eq!(pem(1, "a"), pem(1, "a"));
        assert!(key(1, "a") != key(1, "b"));
        assert!(key(1, "a") != key(2, "a"));
    }

    #[test]
    fn names_that_a_header_would_change_are_refused() {
        for (group, is_sent) in [("système", true), (" system:masters", false), ("a\nb", false)] {
            let identity = Identity { groups: vec![group.into()], ..Identity::control_plane() };
            assert_eq!(name_user(&mut HeaderMap::new(), &identity).is_ok(), is_sent, "{group:?}");
        }
    }
}
