//! Stores the CAs that sign the certificates of replicas, so that every replica can issue certificates to a new
//! replica. The private keys of the CAs are encrypted with the *root key*, which also encrypts the data of Secrets. The
//! fingerprint of the root key is stored beside them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_proto::{Compare, Key, Revision};
use quilt_raft::View;
use quilt_values::field;
use serde_json::{Value, json};

use super::{Roster, RosterError};
use crate::access::authn::certificate_authority;
use crate::store::commit::WritePlan;
use crate::store::seal::{self, RootKey, SealError};
use crate::store::{directory, put_record, tenant_range};

pub(super) const RESOURCE: &str = "authorities";
const SERVING: &str = "serving";
const PEER: &str = "peer";
const RENEWAL: &str = "renewal";
pub(super) const ROOT_KEY: &str = "root-key";

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub struct PemPair {
    pub certificate: String,
    pub key: String,
}

impl std::fmt::Debug for PemPair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PemPair").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// The CAs of a control plane.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// The CA of the certificates that replicas show to clients and agents.
    pub serving: PemPair,
    /// The CA of the certificates for connections between replicas.
    pub peer: PemPair,
}

/// Whether a root key is the one with which a stored state is encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyMatch {
    Same,
    /// The state is encrypted with another key. The value is that key's fingerprint. It is `None` if the state was
    /// written by an earlier release, which stored no fingerprint.
    Other(Option<String>),
    /// The state has neither a fingerprint nor the CAs.
    Unknown,
}

impl Roster {
    /// Checks whether the state is encrypted with `root`, which holds several keys during a rotation. One of them must
    /// have the stored fingerprint. If no fingerprint is stored, tries to decrypt the private key of a CA instead.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn match_root_key(view: &View, root: &RootKey) -> Result<KeyMatch, RosterError> {
        if let Some(record) = Self::root_key(view)? {
            let is_same = root.only(&record.fingerprint).is_some();
            return Ok(if is_same { KeyMatch::Same } else { KeyMatch::Other(Some(record.fingerprint)) });
        }

        let Some(record) = read_record(view, SERVING)? else { return Ok(KeyMatch::Unknown) };
        match seal::open(root, SERVING.as_bytes(), &sealed_key(&record)?) {
            Ok(_) => Ok(KeyMatch::Same),
            Err(SealError::Open) => Ok(KeyMatch::Other(None)),
            Err(error) => Err(unusable(error)),
        }
    }

    /// Stores the fingerprint of the root key, if no fingerprint is stored yet and the key decrypts the CAs.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn store_fingerprint(&self, root: &RootKey) -> Result<(), RosterError> {
        self.write(|view| {
            let key = key(ROOT_KEY)?;
            if view.get(&key)?.is_some() || Self::match_root_key(view, root)? != KeyMatch::Same {
                return Ok(WritePlan::Unchanged(()));
            }

            let put = put_record(&key, &json!({ "fingerprint": seal::fingerprint(root) }));
            Ok(WritePlan::commit(vec![Compare::absent(&key)], vec![put], ()))
        })
        .await
    }

    /// Stores the CAs, unless the control plane has them already.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn store_authorities(&self, root: &RootKey, authorities: &Authorities) -> Result<(), RosterError> {
        let pairs = [(SERVING, &authorities.serving), (PEER, &authorities.peer)];
        self.write(|view| {
            let mut compares = Vec::new();
            let mut ops = Vec::new();
            for (name, pair) in pairs {
                let key = key(name)?;
                if view.get(&key)?.is_none() {
                    compares.push(Compare::absent(&key));
                    ops.push(put_record(&key, &sealed(root, name, pair)?));
                }
            }

            Ok(if ops.is_empty() { WritePlan::Unchanged(()) } else { WritePlan::commit(compares, ops, ()) })
        })
        .await
    }

    /// Replaces the CAs by the result of `next`. Returns false if `next` returned `None`.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::Stored`] when there are no CAs or this root key cannot decrypt them.
    pub async fn replace_authorities(
        &self,
        root: &RootKey,
        next: impl Fn(&Authorities) -> Result<Option<Authorities>, RosterError>,
    ) -> Result<bool, RosterError> {
        self.write(|view| {
            let current = Self::authorities(view, root)?.ok_or_else(|| unusable("there are none"))?;
            let Some(Authorities { serving, peer }) = next(&current)? else { return Ok(WritePlan::Unchanged(false)) };

            let mut compares = Vec::new();
            let mut ops = Vec::new();
            for (name, pair) in [(SERVING, &serving), (PEER, &peer)] {
                let key = key(name)?;
                let revision = view.get(&key)?.map_or(0, |record| record.mod_revision);
                compares.push(Compare::at(&key, Revision::new(revision)));
                ops.push(put_record(&key, &sealed(root, name, pair)?));
            }

            Ok(WritePlan::commit(compares, ops, true))
        })
        .await
    }

    /// Revokes all client certificates of a cluster. Returns false if the cluster has no CA for client certificates, so
    /// that there is nothing to revoke.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::NoCluster`].
    pub async fn revoke_clients(&self, cluster: &str) -> Result<bool, RosterError> {
        self.write(|view| {
            directory::find(view, cluster)?.ok_or_else(|| RosterError::NoCluster(cluster.to_owned()))?;
            let (compares, ops) = certificate_authority::plan_revocation(view, cluster)?;
            Ok(if ops.is_empty() { WritePlan::Unchanged(false) } else { WritePlan::commit(compares, ops, true) })
        })
        .await
    }

    /// Requests that every replica renews its certificates.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn request_renewal(&self) -> Result<(), RosterError> {
        let record = json!({ "requested_at": self.now_secs() });
        self.write(|_| Ok(WritePlan::commit(Vec::new(), vec![put_record(&key(RENEWAL)?, &record)], ()))).await
    }

    /// Returns when the last renewal was requested, in Unix seconds, or 0 if there was no request.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn renewal_requested_at(view: &View) -> Result<u64, RosterError> {
        Ok(read_record(view, RENEWAL)?.and_then(|record| record["requested_at"].as_u64()).unwrap_or(0))
    }

    /// Returns the stored CAs, if there are any.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::Stored`] when this root key cannot decrypt them.
    pub fn authorities(view: &View, root: &RootKey) -> Result<Option<Authorities>, RosterError> {
        let pair = |name: &str| -> Result<Option<PemPair>, RosterError> {
            let Some(record) = read_record(view, name)? else { return Ok(None) };
            let plain = seal::open(root, name.as_bytes(), &sealed_key(&record)?).map_err(unusable)?;
            let certificate = field::text_or_empty(&record, &["certificate"]).to_owned();
            Ok(Some(PemPair { certificate, key: String::from_utf8(plain).map_err(unusable)? }))
        };

        Ok(pair(SERVING)?.zip(pair(PEER)?).map(|(serving, peer)| Authorities { serving, peer }))
    }
}

fn read_record(view: &View, name: &str) -> Result<Option<Value>, RosterError> {
    view.get(&key(name)?)?.map(|record| serde_json::from_slice(&record.value).map_err(unusable)).transpose()
}

fn sealed_key(record: &Value) -> Result<Vec<u8>, RosterError> {
    STANDARD.decode(field::text_or_empty(record, &["sealed_key"])).map_err(unusable)
}

/// Returns the record of a CA, with its private key encrypted.
fn sealed(root: &RootKey, name: &str, pair: &PemPair) -> Result<Value, RosterError> {
    let sealed = seal::seal(root, name.as_bytes(), pair.key.as_bytes()).map_err(unusable)?;
    Ok(json!({ "certificate": pair.certificate, "sealed_key": STANDARD.encode(sealed) }))
}

pub(super) fn key(name: &str) -> Result<Key, RosterError> {
    tenant_range(RESOURCE, "", name).ok_or_else(|| RosterError::Stored("the name of a CA cannot be in a key".into()))
}

fn unusable(error: impl std::fmt::Display) -> RosterError {
    RosterError::Stored(format!("the stored CAs for the certificates of replicas cannot be used: {error}"))
}
