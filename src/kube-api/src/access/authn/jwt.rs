//! Signs and verifies the control plane's own tokens: JWTs (RFC 7519) in compact form, with ES256 and no other
//! algorithm.
//!
//! The header of a token only says which key signed it. It cannot choose an algorithm, and a header with critical
//! extensions is refused.
//!
//! `ring` signs and verifies, as it does for TLS. The crate `jsonwebtoken` is not used: it needs another cryptographic
//! library, and compares times with the clock of the host, while the control plane's tokens expire by the clock of the
//! replicated state.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quilt_values::jwt::{Jwt, parse_claims};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use serde_json::{Value, json};

use super::signatures::VERIFIED;

pub(crate) const ALGORITHM: &str = "ES256";
/// The longest token that is parsed. The tokens of this control plane are much shorter.
const TOKEN_BYTES_MAX: usize = 8 << 10;

/// A key cannot be generated or used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SigningError {
    #[error("the operating system provides no randomness")]
    Randomness,
    #[error("the stored signing key is not a P-256 key")]
    Key,
}

/// A private key that signs tokens.
pub struct SigningKey {
    /// The id of the key, which tokens have as `kid`.
    id: String,
    pair: EcdsaKeyPair,
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SigningKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl SigningKey {
    /// Generates a private key, encoded as PKCS #8.
    ///
    /// # Errors
    /// [`SigningError::Randomness`].
    pub fn generate() -> Result<Vec<u8>, SigningError> {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        document.map(|document| document.as_ref().to_vec()).map_err(|_| SigningError::Randomness)
    }

    /// # Errors
    /// [`SigningError::Key`].
    pub(crate) fn from_pkcs8(id: &str, pkcs8: &[u8]) -> Result<Self, SigningError> {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new());
        Ok(Self { id: id.to_owned(), pair: pair.map_err(|_| SigningError::Key)? })
    }

    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the public key, as an uncompressed point.
    #[must_use]
    pub(crate) fn public_key(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    /// Signs a token with these claims.
    ///
    /// # Errors
    /// [`SigningError::Randomness`].
    pub fn sign(&self, claims: &Value) -> Result<String, SigningError> {
        let header = json!({"alg": ALGORITHM, "kid": self.id, "typ": "JWT"});
        let [header, claims] = [&header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = format!("{header}.{claims}");

        let signature =
            self.pair.sign(&SystemRandom::new(), signed.as_bytes()).map_err(|_| SigningError::Randomness)?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref())))
    }
}

/// A text in the form of a token, whose signature has not been checked.
#[derive(Clone, Debug)]
pub struct UnverifiedToken {
    key_id: String,
    /// Header and claims, which the signature covers.
    signed: String,
    signature: Vec<u8>,
}

impl UnverifiedToken {
    /// Splits a token into its parts. Returns `None` if `text` is not a token signed with ES256.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > TOKEN_BYTES_MAX {
            return None;
        }

        let Jwt { algorithm, key_id, signed, signature } = Jwt::parse(text)?;
        (algorithm == ALGORITHM).then_some(Self { key_id: key_id?, signed: signed.to_owned(), signature })
    }

    /// Returns the id of the key that has signed the token, according to its header.
    #[must_use]
    pub fn key_id(&self) -> &str {
        &self.key_id
    }

    /// Returns the claims without checking the signature, so they may be forged.
    #[must_use]
    pub(crate) fn unverified_claims(&self) -> Option<Value> {
        parse_claims(&self.signed).map(Value::Object)
    }

    /// Whether the private key of `public_key` signed the token.
    #[must_use]
    pub(crate) fn is_signed_by(&self, public_key: &[u8]) -> bool {
        let signed = self.signed.as_bytes();
        let signature = self.signature.as_slice();
        VERIFIED.check(public_key, signed, signature, || {
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public_key).verify(signed, signature).is_ok()
        })
    }

    /// Returns the claims, if the private key of `public_key` signed them.
    #[must_use]
    pub(crate) fn verify(&self, public_key: &[u8]) -> Option<Value> {
        if self.is_signed_by(public_key) { self.unverified_claims() } else { None }
    }
}

/// Encodes a public key as a JSON Web Key (RFC 7517). Returns `None` if it is not an uncompressed point of P-256.
#[must_use]
pub(crate) fn json_web_key(id: &str, public_key: &[u8]) -> Option<Value> {
    let (x, y) = public_key.strip_prefix(&[4]).filter(|point| point.len() == 64)?.split_at_checked(32)?;
    let [x, y] = [x, y].map(|number| URL_SAFE_NO_PAD.encode(number));
    Some(json!({"use": "sig", "kty": "EC", "kid": id, "crv": "P-256", "alg": ALGORITHM, "x": x, "y": y}))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(id: &str) -> SigningKey {
        SigningKey::from_pkcs8(id, &SigningKey::generate().expect("a key")).expect("a key")
    }

    fn encoded(part: &str) -> String {
        URL_SAFE_NO_PAD.encode(part)
    }

    /// Only the key that signed a token verifies it, and no character of it can be changed.
    #[test]
    fn a_token_is_verified_as_signed() {
        let own = key("k1");
        let other = key("k1");
        let claims = json!({"sub": "t", "exp": 7});
        let token = own.sign(&claims).expect("signed");

        let parsed = UnverifiedToken::parse(&token).expect("a token");
        assert_eq!(parsed.key_id(), "k1");
        assert_eq!(parsed.verify(own.public_key()), Some(claims));
        assert_eq!(parsed.verify(other.public_key()), None);
        assert_eq!(parsed.verify(&[]), None);

        for at in 0..token.len() {
            let mut changed = token.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).expect("ASCII");
            let accepted = UnverifiedToken::parse(&changed).and_then(|token| token.verify(own.public_key()));
            assert_eq!(accepted, None, "character {at}");
        }
    }

    /// A header with another algorithm, with no algorithm, or with an unknown critical extension is refused, whoever
    /// signed it.
    #[test]
    fn only_es256_is_accepted() {
        let token = |header: &str| format!("{}.{}.{}", encoded(header), encoded("{}"), encoded("signature"));
        assert!(UnverifiedToken::parse(&token(r#"{"alg": "ES256", "kid": "k", "typ": "JWT"}"#)).is_some());
        for header in [
            r#"{"alg": "none", "kid": "k"}"#,
            r#"{"alg": "HS256", "kid": "k"}"#,
            r#"{"alg": "es256", "kid": "k"}"#,
            r#"{"alg": "ES256"}"#,
            r#"{"alg": "ES256", "kid": null}"#,
            r#"{"alg": "ES256", "kid": "k", "crit": ["exp"]}"#,
            r#"{"alg": "ES256", "alg": "none", "kid": "k"}"#,
            "[]",
            "",
        ] {
            assert!(UnverifiedToken::parse(&token(header)).is_none(), "{header}");
        }

        for text in ["", ".", "..", "a.b", "a.b.c", "a.b.c.d", "qk_abc"] {
            assert!(UnverifiedToken::parse(text).is_none(), "{text}");
        }
        assert!(UnverifiedToken::parse(&token(&format!("{:9000}", r#"{"alg": "ES256", "kid": "k"}"#))).is_none());
    }

    proptest! {
    /// No text makes the parser panic, and no text that was not signed is accepted.
        #[test]
        fn no_text_panics(text: String, parts in prop::collection::vec(any::<Vec<u8>>(), 0..4), kid: String) {
            let header = encoded(&json!({"alg": "ES256", "kid": kid}).to_string());
            let parts = parts.iter().map(|part| URL_SAFE_NO_PAD.encode(part)).collect::<Vec<_>>().join(".");
            let public_key = key("k").public_key().to_vec();
            for text in [text, parts.clone(), format!("{header}.{parts}")] {
                let accepted = UnverifiedToken::parse(&text).and_then(|token| token.verify(&public_key));
                prop_assert_eq!(accepted, None);
            }
        }
    }
}
