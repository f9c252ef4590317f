//! [`Token`]: an OIDC ID token in compact form (RFC 7519), parsed but not verified.

use std::time::Duration;

use quilt_values::jwt::{Jwt, parse_claims};
use serde_json::{Map, Value};

use super::EXPIRY_LEEWAY_SECS;

/// Longest token. Some issuers list hundreds of groups in one.
const BYTES_MAX: usize = 64 << 10;

/// The parts of an ID token. None of them has been verified yet.
#[derive(Debug)]
pub(in crate::access::authn) struct Token<'a> {
    pub(super) algorithm: String,
    pub(super) key_id: Option<String>,
    /// Header and claims, which the signature covers.
    pub(super) signed: &'a str,
    pub(super) signature: Vec<u8>,
    pub(super) claims: Map<String, Value>,
}

impl<'a> Token<'a> {
    /// Splits a token into its parts. Returns `None` if `text` is not a signed token.
    pub(in crate::access::authn) fn parse(text: &'a str) -> Option<Self> {
        if text.len() > BYTES_MAX {
            return None;
        }

        let Jwt { algorithm, key_id, signed, signature } = Jwt::parse(text)?;
        Some(Self { algorithm, key_id, signed, signature, claims: parse_claims(signed)? })
    }

    /// Returns when the token expires, in Unix seconds, including the leeway for clocks that differ.
    pub(in crate::access::authn) fn ends_at(&self) -> Option<u64> {
        let end = self.claims.get("exp").and_then(Value::as_f64)? + EXPIRY_LEEWAY_SECS;
        Duration::try_from_secs_f64(end).ok().map(|end| end.as_secs())
    }

    /// Returns the issuer that the token claims to come from.
    pub(in crate::access::authn) fn issuer(&self) -> &str {
        match self.claims.get("iss").and_then(Value::as_str).unwrap_or_default() {
            // Google's tokens name their issuer with or without `https://`.
            "accounts.google.com" => "https://accounts.google.com",
            issuer => issuer,
        }
    }
}
