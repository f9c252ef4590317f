//! Generates credentials: a prefix that names the kind, then 256 random bits. Only their SHA-256 is ever replicated.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

pub fn random() -> anyhow::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| anyhow::anyhow!("the operating system returns no random bytes"))?;
    Ok(bytes)
}

/// Generates a credential, such as `qa_…`.
pub fn credential(prefix: &str) -> anyhow::Result<String> {
    Ok(format!("{prefix}{}", URL_SAFE_NO_PAD.encode(random()?)))
}

/// Returns the SHA-256 of a credential, which is the form in which it is stored.
pub fn sha256_hex(credential: &str) -> String {
    hex::encode(digest(&SHA256, credential.as_bytes()))
}
