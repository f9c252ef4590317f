//! Envelope encryption of sensitive fields, here called *sealing*.
//!
//! Each write encrypts them with a new data key (AES-256-GCM), and the data key with the *root key* (`RootKey`), which
//! all replicas have. The Raft log, the state, snapshots and backups contain only the encrypted form.
//!
//! So that the root key can be rotated, a `RootKey` holds a list of keys. Only the first, the *current key*, encrypts.
//!
//! Format: a version byte, then nonce and encrypted data key, then nonce and ciphertext. The identity of the object is
//! the associated data, so that the secrets of one object cannot be moved into another.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

const VERSION: u8 = 1;
const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const FINGERPRINT_BYTES: usize = 16;
const WRAPPED_BYTES: usize = KEY_BYTES + TAG_BYTES;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The operating system provides no randomness, or the input is too long.
    #[error("sensitive fields cannot be sealed")]
    Seal,
    /// The sealed data is truncated or has an unknown version.
    #[error("sealed fields are in a format that this version does not know")]
    Form,
    /// The data was sealed with another root key or for another object, or was modified.
    #[error("sealed fields cannot be decrypted with this root key")]
    Open,
}

/// Encrypts `plain` for the object that `bound_to` identifies, with the current key. Records that contain the result
/// must be listed in `control_plane/reseal.rs`, which encrypts them again when the root key is rotated.
///
/// # Errors
/// [`SealError::Seal`].
pub fn seal(root: &RootKey, bound_to: &[u8], plain: &[u8]) -> Result<Vec<u8>, SealError> {
    let random = SystemRandom::new();
    let mut data_key = [0; KEY_BYTES];
    random.fill(&mut data_key).map_err(|_| SealError::Seal)?;

    let mut out = Vec::with_capacity(1 + 2 * (NONCE_LEN + TAG_BYTES) + KEY_BYTES + plain.len());
    out.push(VERSION);
    append_encrypted(&random, &root.bytes(), bound_to, &data_key, &mut out)?;
    append_encrypted(&random, &data_key, bound_to, plain, &mut out)?;

    Ok(out)
}

/// Decrypts the result of [`seal`] for the same object, with any of the keys in `root`.
///
/// # Errors
/// [`SealError::Form`] or [`SealError::Open`].
pub fn open(root: &RootKey, bound_to: &[u8], sealed: &[u8]) -> Result<Vec<u8>, SealError> {
    let (version, rest) = sealed.split_first().ok_or(SealError::Form)?;
    if *version != VERSION {
        return Err(SealError::Form);
    }
    let (wrapped, text) = rest.split_at_checked(NONCE_LEN + WRAPPED_BYTES).ok_or(SealError::Form)?;

    let data_key = root.0.read().iter().find_map(|key| decrypt(key, bound_to, wrapped).ok()).ok_or(SealError::Open)?;
    let data_key: [u8; KEY_BYTES] = data_key.try_into().map_err(|_| SealError::Form)?;
    decrypt(&data_key, bound_to, text)
}

/// Seals data again with the current key. Returns `None` if it is already sealed with that key.
pub(crate) fn reseal(root: &RootKey, bound_to: &[u8], sealed: &[u8]) -> Result<Option<Vec<u8>>, SealError> {
    if open(&RootKey::new(root.bytes()), bound_to, sealed).is_ok() {
        return Ok(None);
    }
    seal(root, bound_to, &open(root, bound_to, sealed)?).map(Some)
}

/// Returns a name for the current key that reveals nothing about the key. The name is stored, so its computation must
/// never change.
#[must_use]
pub fn fingerprint(root: &RootKey) -> String {
    fingerprint_of(&root.bytes())
}

fn fingerprint_of(key: &[u8; KEY_BYTES]) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"quiltd root key fingerprint");
    tag.as_ref().iter().take(FINGERPRINT_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

fn aes_key(bytes: &[u8; KEY_BYTES]) -> Result<LessSafeKey, SealError> {
    UnboundKey::new(&AES_256_GCM, bytes).map(LessSafeKey::new).map_err(|_| SealError::Seal)
}

/// Encrypts `plain` with the key `under`, and appends a new nonce and the ciphertext to `out`.
fn append_encrypted(
    random: &SystemRandom,
    under: &[u8; KEY_BYTES],
    bound_to: &[u8],
    plain: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), SealError> {
    let mut nonce = [0; NONCE_LEN];
    random.fill(&mut nonce).map_err(|_| SealError::Seal)?;

    let mut text = plain.to_vec();
    aes_key(under)?
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(bound_to), &mut text)
        .map_err(|_| SealError::Seal)?;

    out.extend_from_slice(&nonce);
    out.extend_from_slice(&text);
    Ok(())
}

fn decrypt(under: &[u8; KEY_BYTES], bound_to: &[u8], part: &[u8]) -> Result<Vec<u8>, SealError> {
    let (nonce, text) = part.split_at_checked(NONCE_LEN).ok_or(SealError::Form)?;
    let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| SealError::Form)?;

    let mut text = text.to_vec();
    let plain = aes_key(under)?.open_in_place(nonce, Aad::from(bound_to), &mut text).map_err(|_| SealError::Open)?;
    Ok(plain.to_vec())
}

/// The key that encrypts the data keys of stored secrets and of signing keys. It is never in the log or the state.
///
/// It is a *ring*, a list of at least one key: the first is the current one, and the others only decrypt. Clones share
/// the ring.
#[derive(Clone)]
pub struct RootKey(Arc<RwLock<Vec<[u8; KEY_BYTES]>>>);

impl RootKey {
    #[must_use]
    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self::from_keys(vec![bytes])
    }

    fn from_keys(keys: Vec<[u8; KEY_BYTES]>) -> Self {
        Self(Arc::new(RwLock::new(keys)))
    }

    fn keys(&self) -> Vec<[u8; KEY_BYTES]> {
        self.0.read().clone()
    }

    /// Parses the result of [`RootKey::text`]. A byte order mark and other line endings, as editors save them, are
    /// accepted.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let words = text.trim_start_matches('\u{feff}').split_whitespace();
        let keys: Vec<_> = words.map(|word| hex::FromHex::from_hex(word).ok()).collect::<Option<_>>()?;
        (!keys.is_empty()).then(|| Self::from_keys(keys))
    }

    /// Returns the keys in hexadecimal, one on each line.
    #[must_use]
    pub fn text(&self) -> String {
        self.0.read().iter().map(hex::encode).collect::<Vec<_>>().join("\n")
    }

    /// The current key.
    #[must_use]
    pub(crate) fn bytes(&self) -> [u8; KEY_BYTES] {
        self.0.read()[0]
    }

    #[must_use]
    pub fn fingerprints(&self) -> Vec<String> {
        self.0.read().iter().map(fingerprint_of).collect()
    }

    /// Returns a new ring that has only the key with this fingerprint.
    #[must_use]
    pub fn only(&self, fingerprint: &str) -> Option<Self> {
        self.keys().into_iter().find(|key| fingerprint_of(key) == fingerprint).map(Self::new)
    }

    /// Returns a new ring with the keys of this ring, followed by the keys that only `other` has.
    #[must_use]
    pub fn followed_by(&self, other: &Self) -> Self {
        let own = self.keys();
        let mut more = other.keys();
        more.retain(|key| !own.contains(key));
        Self::from_keys([own, more].concat())
    }

    /// Gives this ring and its clones the keys of `other`.
    pub fn replace(&self, other: &Self) {
        let keys = other.keys();
        *self.0.write() = keys;
    }
}

impl fmt::Debug for RootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RootKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprint_never_changes() {
        assert_eq!(fingerprint(&RootKey::new([7; 32])), "3993335bde58ca42f3dc9234ecf763f1");
    }

    #[test]
    fn a_ring_seals_with_its_first_key_and_opens_with_all() {
        let old = RootKey::new([1; 32]);
        let new = RootKey::new([2; 32]);
        let ring = RootKey::new([1; 32]);
        let shared = ring.clone();

        let before = seal(&ring, b"a", b"text").expect("sealed");
        assert_eq!(ring.text(), "01".repeat(32), "earlier releases read this form");

        ring.replace(&ring.followed_by(&new));
        assert_eq!(reseal(&shared, b"a", &before), Ok(None));

        ring.replace(&new.followed_by(&ring));
        assert_eq!(shared.fingerprints(), [fingerprint(&new), fingerprint(&old)]);

        let after = reseal(&shared, b"a", &before).expect("opened").expect("sealed again");
        assert_eq!(open(&new, b"a", &after), Ok(b"text".to_vec()));
        assert_eq!(open(&old, b"a", &after), Err(SealError::Open));
    }

    #[test]
    fn a_text_that_ends_within_a_key_is_refused() {
        let ring = RootKey::new([1; 32]).followed_by(&RootKey::new([2; 32]));
        let text = ring.text().replace('\n', "\r\n");
        assert_eq!(RootKey::parse(&text).map(|read| read.keys()), Some(ring.keys()));
        for end in 0..text.len() {
            assert_eq!(text.get(..end).and_then(RootKey::parse).is_some(), (64..=66).contains(&end), "{end}");
        }
    }

    /// A sealed text can only be opened with the same key, for the same object, and unmodified.
    #[test]
    fn sealed_fields_are_authenticated() {
        let root = RootKey::new([7; 32]);
        let sealed = seal(&root, b"Secret/a/b/uid", b"top secret").expect("sealed");
        assert!(!sealed.windows(6).any(|window| window == b"secret"));
        assert_eq!(open(&root, b"Secret/a/b/uid", &sealed), Ok(b"top secret".to_vec()));
        assert_eq!(open(&root, b"Secret/a/c/uid", &sealed), Err(SealError::Open));
        assert_eq!(open(&RootKey::new([8; 32]), b"Secret/a/b/uid", &sealed), Err(SealError::Open));
        assert_ne!(sealed, seal(&root, b"Secret/a/b/uid", b"top secret").expect("sealed"), "each write has a new key");

        for at in 0..sealed.len() {
            let mut broken = sealed.clone();
            broken[at] ^= 1;
            assert!(open(&root, b"Secret/a/b/uid", &broken).is_err(), "byte {at}");
            assert!(open(&root, b"Secret/a/b/uid", &sealed[..at]).is_err(), "cut at {at}");
        }
    }
}
