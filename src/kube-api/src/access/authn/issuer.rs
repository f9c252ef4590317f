//! [`Issuer`]: manages the keys that sign the control plane's own tokens. The keys are replicated, so each replica
//! accepts the tokens that any replica has signed.
//!
//! An issuer has a record for each key, under the id of the key, and one record that names the key in use. A key can
//! therefore be replaced while tokens of the old key are still valid, and deleting the record of a key revokes its
//! tokens. Before they are stored, private keys are encrypted with the *root key*, which all replicas use for sensitive
//! data.
//!
//! The records of a cluster's own issuer are stored in that cluster, so they are deleted with it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_proto::{Compare, Key, KeyPrefix, Op, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::well_known::INTERNAL_GROUP;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::jwt::{SigningError, SigningKey};
use super::secret::fresh_id;
use crate::http::problem::Problem;
use crate::store::seal::{self, RootKey, SealError};
use crate::store::{TENANT_RANGE_GROUP, parse_record, put_record, read_oldest_first, typed_record};

/// The resource name of the records that name the key in use.
pub(super) const ISSUERS: &str = "issuers";
/// The resource name of the keys' records.
pub(crate) const SIGNING_KEYS: &str = "signingkeys";

#[derive(Debug, thiserror::Error)]
pub enum IssuerError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the signing key cannot be used: {0}")]
    Signing(#[from] SigningError),
    #[error("the signing key cannot be used: {0}")]
    Seal(#[from] SealError),
    /// The record of a key is missing or cannot be read.
    #[error("the record of signing key '{0}' is missing or corrupt")]
    Stored(String),
}

impl From<IssuerError> for Problem {
    fn from(error: IssuerError) -> Self {
        match error {
            IssuerError::Read(error) => error.into(),
            other => Self::internal(&other.to_string()),
        }
    }
}

/// The record that names the key in use.
#[derive(Serialize, Deserialize)]
struct KeyInUse {
    key_id: String,
}

/// The record of a key.
#[derive(Serialize, Deserialize)]
struct SigningKeyRecord {
    /// The value of the claim `iss` in the key's tokens.
    issuer: String,
    public_key: Base64,
    /// The private key, encrypted with the root key.
    sealed_key: Base64,
    /// The time of creation, in Unix seconds.
    created_at: u64,
}

/// Bytes that are stored as text.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Base64(Vec<u8>);

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        STANDARD.decode(text).map(Self)
    }
}

impl From<Base64> for String {
    fn from(bytes: Base64) -> Self {
        STANDARD.encode(bytes.0)
    }
}

/// An issuer of tokens, with keys of its own.
#[derive(Clone, Copy, Debug)]
pub struct Issuer<'a> {
    /// The cluster in which the keys are stored. Empty for an issuer that belongs to no cluster.
    cluster: &'a str,
    group: &'static str,
    name: &'static str,
}

/// The issuer of the tokens of tenants.
pub const TENANT_TOKENS: Issuer<'static> = Issuer { cluster: "", group: TENANT_RANGE_GROUP, name: "tenants" };

/// A key of an issuer, without its private part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    pub id: String,
    /// The value of the claim `iss` in the key's tokens.
    pub issuer: String,
    pub(crate) public_key: Vec<u8>,
    /// The time of creation, in Unix seconds.
    pub created_at: u64,
    /// Whether new tokens are signed with this key.
    pub signs: bool,
    /// The storage key and the revision of the record.
    pub stored: (Key, Revision),
}

/// A key that verifies tokens.
#[derive(Clone, Debug)]
pub(crate) struct VerifyingKey {
    /// The value of the claim `iss` in the key's tokens.
    pub issuer: String,
    pub(crate) public_key: Vec<u8>,
    /// Precondition of a write with one of its tokens: the key is still valid.
    pub unchanged: Compare,
}

/// A key that signs tokens now.
#[derive(Debug)]
pub struct Signer {
    /// The value of the claim `iss` in the key's tokens.
    pub issuer: String,
    pub key: SigningKey,
    /// Preconditions of a transaction that stores the key.
    pub compares: Vec<Compare>,
    /// The operations that store the key, if it is new.
    pub ops: Vec<Op>,
}

impl<'a> Issuer<'a> {
    /// Returns the issuer of the tokens of service accounts in `cluster`.
    pub const fn service_accounts(cluster: &'a str) -> Self {
        Self { cluster, group: INTERNAL_GROUP, name: "serviceaccounts" }
    }

    fn key(&self, resource: &str, name: &str) -> Option<Key> {
        Key::new(self.cluster, self.group, resource, "", name).ok()
    }

    fn required_key(&self, resource: &str, name: &str) -> Result<Key, IssuerError> {
        self.key(resource, name).ok_or_else(|| IssuerError::Stored(name.to_owned()))
    }

    /// Looks up the key `id`. Returns `None` if it never existed or was deleted.
    ///
    /// # Errors
    /// When `view` cannot be read, or a record is corrupt.
    pub(crate) fn verifying_key(&self, view: &View, id: &str) -> Result<Option<VerifyingKey>, ReadError> {
        let Some(key) = self.key(SIGNING_KEYS, id) else { return Ok(None) };
        let Some(record) = view.get_cached(&key)? else { return Ok(None) };

        let (SigningKeyRecord { issuer, public_key, .. }, revision) = parse_record(&key, &record)?;
        Ok(Some(VerifyingKey { issuer, public_key: public_key.0, unchanged: Compare::at(&key, revision) }))
    }

    /// Returns the key in use. If there is none yet, makes the first key, for the caller to store. If two replicas do
    /// so at once, the transaction of one of them fails. That replica tries again, and then uses the key that the other
    /// has stored.
    ///
    /// `issuer` is the value of the claim `iss` for a new key.
    ///
    /// # Errors
    /// See [`IssuerError`].
    pub fn signer(&self, view: &View, root: &RootKey, issuer: &str, created_at: u64) -> Result<Signer, IssuerError> {
        let current = self.required_key(ISSUERS, self.name)?;
        if let Some((KeyInUse { key_id }, revision)) = typed_record(view, &current)? {
            return self.load_signer(view, root, &key_id, Compare::at(&current, revision));
        }

        self.new_key(root, issuer, created_at, Compare::absent(&current))
    }

    /// Makes a new key that replaces the key in use, for the caller to store. The old key still verifies its tokens,
    /// until its record is deleted.
    ///
    /// # Errors
    /// See [`IssuerError`].
    pub fn next_signer(
        &self,
        view: &View,
        root: &RootKey,
        issuer: &str,
        created_at: u64,
    ) -> Result<Signer, IssuerError> {
        let current = self.required_key(ISSUERS, self.name)?;
        let in_use = view.revision_of(&current)?;
        let unchanged = in_use.map_or_else(|| Compare::absent(&current), |revision| Compare::at(&current, revision));
        self.new_key(root, issuer, created_at, unchanged)
    }

    /// Returns the storage key of the record that names the key in use, and that key's id. The id is empty if there is
    /// no key yet.
    ///
    /// # Errors
    /// When `view` cannot be read, or a record is corrupt.
    pub fn key_in_use(&self, view: &View) -> Result<Option<(Key, String)>, ReadError> {
        let Some(current) = self.key(ISSUERS, self.name) else { return Ok(None) };
        let in_use = typed_record(view, &current)?.map(|(KeyInUse { key_id }, _)| key_id);
        Ok(Some((current, in_use.unwrap_or_default())))
    }

    /// Returns all keys that verify tokens, the oldest first.
    ///
    /// # Errors
    /// When `view` cannot be read, or a record is corrupt.
    pub fn keys(&self, view: &View) -> Result<Vec<PublicKey>, ReadError> {
        let Some((_, in_use)) = self.key_in_use(view)? else { return Ok(Vec::new()) };
        let Ok(prefix) = KeyPrefix::resource(self.cluster, self.group, SIGNING_KEYS) else { return Ok(Vec::new()) };

        let mut keys = Vec::new();
        for (key, record) in read_oldest_first(view, &prefix)? {
            let (SigningKeyRecord { issuer, public_key, created_at, .. }, revision) = parse_record(&key, &record)?;
            let id = key.parts().name.to_owned();
            keys.push(PublicKey {
                issuer,
                public_key: public_key.0,
                created_at,
                signs: in_use == id,
                stored: (key, revision),
                id,
            });
        }
        Ok(keys)
    }

    fn new_key(
        &self,
        root: &RootKey,
        issuer: &str,
        created_at: u64,
        unchanged: Compare,
    ) -> Result<Signer, IssuerError> {
        let current = self.required_key(ISSUERS, self.name)?;
        let id = fresh_id();
        let stored_at = self.required_key(SIGNING_KEYS, &id)?;

        let private_key = SigningKey::generate()?;
        let key = SigningKey::from_pkcs8(&id, &private_key)?;
        let sealed = seal::seal(root, id.as_bytes(), &private_key)?;

        let public_key = Base64(key.public_key().to_vec());
        let sealed_key = Base64(sealed);
        let stored = json!(SigningKeyRecord { issuer: issuer.to_owned(), public_key, sealed_key, created_at });
        Ok(Signer {
            issuer: issuer.to_owned(),
            key,
            compares: vec![unchanged, Compare::absent(&stored_at)],
            ops: vec![put_record(&current, &json!(KeyInUse { key_id: id })), put_record(&stored_at, &stored)],
        })
    }

    fn load_signer(&self, view: &View, root: &RootKey, id: &str, in_use: Compare) -> Result<Signer, IssuerError> {
        let stored = typed_record(view, &self.required_key(SIGNING_KEYS, id)?)?;
        let (SigningKeyRecord { issuer, sealed_key, .. }, _) =
            stored.ok_or_else(|| IssuerError::Stored(id.to_owned()))?;

        let private_key = seal::open(root, id.as_bytes(), &sealed_key.0)?;
        let key = SigningKey::from_pkcs8(id, &private_key)?;
        Ok(Signer { issuer, key, compares: vec![in_use], ops: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quilt_proto::{ReplicaId, Txn};
    use quilt_raft::{Consistency, Decision, Replica};

    use super::*;
    use crate::access::authn::jwt::UnverifiedToken;
    use crate::store::record;

    const LONG: Duration = Duration::from_secs(10);

    async fn view(replica: &Replica) -> View {
        replica.read(Consistency::Linearizable, LONG).await.expect("readable")
    }

    /// If two first keys are made at once, only one is stored. The key can be replaced: tokens of the old key are valid
    /// until its record is deleted. No record has a private key in plain text, and a wrong root key cannot decrypt it.
    #[tokio::test]
    async fn keys_are_made_once_and_can_be_replaced() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let root = RootKey::new([7; 32]);
        let before = view(&replica).await;
        let store = async |signer: &Signer| {
            let txn = Txn::new(signer.compares.clone(), signer.ops.clone());
            matches!(replica.propose(txn, LONG).await.expect("proposed"), Decision::Applied { .. })
        };

        let made = || TENANT_TOKENS.signer(&before, &root, "plane", 1).expect("made");
        let one = made();
        let two = made();
        assert!(store(&one).await);
        assert!(!store(&two).await);

        let after = view(&replica).await;
        let used = TENANT_TOKENS.signer(&after, &root, "another", 2).expect("stored");
        assert!(used.ops.is_empty());
        assert_eq!(used.issuer, "plane");
        assert_eq!(used.key.public_key(), one.key.public_key());
        assert!(TENANT_TOKENS.signer(&after, &RootKey::new([8; 32]), "plane", 2).is_err());

        let token = UnverifiedToken::parse(&used.key.sign(&json!({"a": 1})).expect("signed"));
        let token = token.expect("a token");
        let accepted = async || {
            let key = TENANT_TOKENS.verifying_key(&view(&replica).await, token.key_id()).expect("readable");
            key.is_some_and(|key| token.is_signed_by(&key.public_key))
        };
        assert!(accepted().await);

        let current = TENANT_TOKENS.key(ISSUERS, "tenants").expect("a key");
        replica.propose(Txn::new(vec![], vec![Op::delete(&current)]), LONG).await.expect("proposed");
        let next = TENANT_TOKENS.signer(&view(&replica).await, &root, "plane", 3).expect("made");
        assert!(store(&next).await, "its tokens outlive it");
        assert!(accepted().await, "its tokens outlive it");

        let old = TENANT_TOKENS.key(SIGNING_KEYS, token.key_id()).expect("a key");
        let (stored, _) = record(&view(&replica).await, &old).expect("readable").expect("stored");
        let sealed = STANDARD.decode(stored["sealed_key"].as_str().expect("text")).expect("base64");
        assert!(SigningKey::from_pkcs8("k", &sealed).is_err(), "stored in plain text");

        replica.propose(Txn::new(vec![], vec![Op::delete(&old)]), LONG).await.expect("proposed");
        assert!(!accepted().await);
        replica.shutdown().await;
    }

    /// Reading a corrupt key record fails. Otherwise the key would be listed and published as an empty key, and its
    /// tokens would be refused with no sign of the corruption.
    #[tokio::test]
    async fn a_corrupt_key_is_an_error() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let key = TENANT_TOKENS.key(SIGNING_KEYS, "k").expect("a key");
        let whole = r#"{"created_at":1,"issuer":"plane","public_key":"YQ==","sealed_key":"Yg=="}"#;
        let corrupt = ["{", "{}", &whole.replace("YQ==", "?")].map(str::to_owned);

        for stored in corrupt.into_iter().chain([whole.to_owned()]) {
            replica.propose(Txn::new(vec![], vec![Op::put(&key, stored.clone())]), LONG).await.expect("proposed");
            let view = view(&replica).await;
            let are_read = [TENANT_TOKENS.keys(&view).is_ok(), TENANT_TOKENS.verifying_key(&view, "k").is_ok()];
            assert_eq!(are_read, [stored == whole; 2], "{stored}");
        }
        replica.shutdown().await;
    }
}
