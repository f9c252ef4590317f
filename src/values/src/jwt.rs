//! [`Jwt`]: the parts of a token in compact form (RFC 7519). Callers choose the algorithms and verify the signature.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that the verifier has to support.
    crit: Option<Value>,
    /// Without this field, serde would accept a list as a header, and skip unknown fields even if they are not valid
    /// JSON.
    #[serde(flatten)]
    _others: Map<String, Value>,
}

/// A token whose signature has not been checked.
#[derive(Debug, PartialEq, Eq)]
pub struct Jwt<'a> {
    pub algorithm: String,
    pub key_id: Option<String>,
    /// Header and claims, which the signature covers.
    pub signed: &'a str,
    pub signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    /// Returns `None` if `text` is not a token, or if its header has critical extensions. The caller limits the length
    /// of `text`.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Header = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(header).ok()?).ok()?;
        if header.crit.is_some() || claims.contains('.') {
            return None;
        }

        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        Some(Self { algorithm: header.alg, key_id: header.kid, signed, signature })
    }
}

/// Decodes the claims in [`Jwt::signed`], which are untrusted until the signature is verified. Returns `None` if they
/// are not a JSON object.
#[must_use]
pub fn parse_claims(signed: &str) -> Option<Map<String, Value>> {
    let (_, claims) = signed.split_once('.')?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_a_valid_json_object() {
        let is_token = |header: &[u8]| Jwt::parse(&format!("{}.e30.", URL_SAFE_NO_PAD.encode(header))).is_some();
        assert!(is_token(br#"{"alg": "ES256", "x5c": ["a"]}"#));
        assert!(!is_token(br#"["ES256", "k", null]"#));
        assert!(!is_token(br#"{"alg": "ES256", "alg": "none"}"#));
        assert!(!is_token(b"{\"alg\": \"ES256\", \"typ\": \"\xfc\"}"));
    }
}
