//! [`Secret`]: generates the text of a new key or token. [`Digest`] is the only form in which such a text is stored.
//!
//! Every secret is a prefix that names its kind, followed by 256 random bits. Only the SHA-256 of the whole text is
//! stored. Looking up a secret by its hash also avoids a comparison whose duration could leak the secret.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SecureRandom;

/// The kind of a secret. Each kind has a prefix that people and secret scanners can recognise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretKind {
    /// The key of a tenant, `qk_`.
    ApiKey,
    /// The key of an operator, `qa_`.
    AdminKey,
    /// A token that lets agents join a cluster, `qj_`.
    JoinToken,
    /// The token of one node in one cluster, `qn_`.
    NodeToken,
    /// A token that lets replicas join the control plane, `qr_`.
    ReplicaToken,
    /// A token that is exchanged for an admin key, `ql_`.
    LoginToken,
    /// A token that stands for another credential in the web console, `qc_`.
    ConsoleToken,
}

impl SecretKind {
    const ALL: [Self; 7] = [
        Self::ApiKey,
        Self::AdminKey,
        Self::JoinToken,
        Self::NodeToken,
        Self::ReplicaToken,
        Self::LoginToken,
        Self::ConsoleToken,
    ];

    /// Returns the kind whose prefix `text` has, if any.
    pub(super) fn from_prefix(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| text.starts_with(kind.prefix()))
    }

    const fn prefix(self) -> &'static str {
        match self {
            Self::ApiKey => "qk_",
            Self::AdminKey => "qa_",
            Self::JoinToken => "qj_",
            Self::NodeToken => "qn_",
            Self::ReplicaToken => "qr_",
            Self::LoginToken => "ql_",
            Self::ConsoleToken => "qc_",
        }
    }
}

/// A secret in plain text. It is shown only once, in the response to the request that creates it.
#[derive(Clone)]
pub struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(***)")
    }
}

impl Secret {
    /// Generates a new secret.
    ///
    /// # Panics
    /// When the operating system provides no randomness.
    #[must_use]
    pub fn generate(kind: SecretKind) -> Self {
        let mut random = [0_u8; 32];
        ring::rand::SystemRandom::new().fill(&mut random).expect("the operating system provides randomness");
        Self(format!("{}{}", kind.prefix(), URL_SAFE_NO_PAD.encode(random)))
    }

    #[must_use]
    pub fn plain(&self) -> &str {
        &self.0
    }

    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::from_plain(&self.0)
    }
}

/// Lower-case hexadecimal SHA-256 of a secret's text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(String);

impl Digest {
    #[must_use]
    pub fn from_plain(plain: &str) -> Self {
        Self(sha256_hex(plain.as_bytes()))
    }

    /// Takes a digest that was computed elsewhere. Returns `None` unless `text` is 64 lower-case hexadecimal digits.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        let hexadecimal =
            text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b'a'..=b'f'));
        hexadecimal.then(|| Self(text.into()))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The SHA-256 of `bytes` in lower-case hexadecimal.
#[must_use]
pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// A new UUID.
#[must_use]
pub fn fresh_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each secret is new, starts with the prefix of its kind, and is not shown by `Debug`. Its digest is the SHA-256
    /// of its text.
    #[test]
    fn secrets() {
        let one = Secret::generate(SecretKind::JoinToken);
        let two = Secret::generate(SecretKind::JoinToken);
        assert_ne!(one.plain(), two.plain());
        assert!(one.plain().starts_with("qj_"));
        assert!(one.plain().len() == 46);
        assert_eq!(format!("{one:?}"), "Secret(***)");

        assert_eq!(
            Digest::from_plain("abc").as_str(),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert!(Digest::from_hex("AB").is_none());
        assert_eq!(Digest::from_hex(one.digest().as_str()), Some(one.digest()));
    }
}
