//! [`ReplicaToken`] authenticates both sides when a replica joins: its secret proves that the replica may join, and its
//! CA hash lets the replica verify the control plane.

use ring::digest::{SHA256, digest};

use crate::http;

/// A token whose text is `qr_….<SHA-256 of the CA certificate>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaToken {
    /// The secret that the joining replica presents. The control plane stores only its digest.
    pub secret: String,
    /// The hexadecimal SHA-256 of the certificate (DER) of the CA that clients of the API trust.
    pub ca_hash: String,
}

impl ReplicaToken {
    pub fn text(&self) -> String {
        format!("{}.{}", self.secret, self.ca_hash)
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        let expected = "expected the output of quiltd token create: qr_..., a dot and 64 hexadecimal digits";
        let (secret, ca_hash) = text.trim().split_once('.').ok_or(expected)?;
        let hexadecimal = ca_hash.len() == 64 && ca_hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !secret.starts_with("qr_") || !hexadecimal {
            return Err(expected.into());
        }

        Ok(Self { secret: secret.to_owned(), ca_hash: ca_hash.to_ascii_lowercase() })
    }

    /// Finds the certificate in `pem` that has the token's hash, and returns it as PEM.
    pub fn authority(&self, pem: &str) -> anyhow::Result<Option<String>> {
        let named = http::certificates(pem)?.into_iter().find(|certificate| hash(certificate) == self.ca_hash);
        Ok(named.map(|certificate| quilt_kube_api::pem("CERTIFICATE", &certificate)))
    }
}

fn hash(certificate: &[u8]) -> String {
    hex::encode(digest(&SHA256, certificate))
}

/// Returns the SHA-256 of the first certificate in `pem`.
pub fn ca_hash(pem: &str) -> anyhow::Result<String> {
    let first = http::certificates(pem)?.into_iter().next();
    Ok(hash(&first.unwrap_or_else(|| Vec::new().into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_other_tokens_are_refused() {
        let token = ReplicaToken { secret: "qr_abc".into(), ca_hash: "a1".repeat(32) };
        assert_eq!(ReplicaToken::parse(&format!("{}\n", token.text())), Ok(token));
        for wrong in ["", "qr_abc", "qj_abc.00", "qr_abc.00", &format!("qj_abc.{}", "a1".repeat(32))] {
            assert!(ReplicaToken::parse(wrong).is_err(), "{wrong}");
        }
    }
}
