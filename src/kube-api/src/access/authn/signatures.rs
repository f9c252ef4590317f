//! [`Signatures`]: a cache of the token signatures that this process has verified. Verifying a signature takes longer
//! than all other checks of a request together, and a client sends the same token with each of its requests.

use std::sync::LazyLock;

use ring::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};

use crate::store::cache::Cache;

const SIGNATURES_MAX: usize = 16_384;

/// The digest of a public key, the signed text, and the signature.
type Id = [u8; SHA256_OUTPUT_LEN];

/// The cache of the process. The validity of a signature depends on no state, so all replicas in a process can share
/// it.
pub(super) static VERIFIED: LazyLock<Signatures> = LazyLock::new(Signatures::default);

#[derive(Debug)]
pub(super) struct Signatures(Cache<Id, ()>);

impl Default for Signatures {
    fn default() -> Self {
        Self(Cache::with_max_entries(SIGNATURES_MAX))
    }
}

impl Signatures {
    /// Whether `signature` is valid, according to the cache or else to `verify`. Only valid signatures are cached.
    pub(super) fn check(
        &self,
        public_key: &[u8],
        signed: &[u8],
        signature: &[u8],
        verify: impl FnOnce() -> bool,
    ) -> bool {
        let Some(id) = id([public_key, signed, signature]) else { return verify() };
        if self.0.get(&id).is_some() {
            return true;
        }

        let is_valid = verify();
        if is_valid {
            self.0.insert(id, ());
        }
        is_valid
    }
}

fn id(parts: [&[u8]; 3]) -> Option<Id> {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&part.len().to_le_bytes());
        context.update(part);
    }

    let digest: Digest = context.finish();
    digest.as_ref().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A valid signature is verified once, and an invalid one each time. A change of key, text or signature misses the
    /// cache.
    #[test]
    fn only_valid_signatures_are_remembered() {
        let known = Signatures::default();
        let refused = || false;
        assert!(!known.check(b"key", b"text", b"signature", refused));
        assert!(known.check(b"key", b"text", b"signature", || true));
        assert!(known.check(b"key", b"text", b"signature", refused));

        for (key, text, signature) in [("kex", "text", "signature"), ("key", "tex", "tsignature"), ("key", "text", "")]
        {
            assert!(!known.check(key.as_bytes(), text.as_bytes(), signature.as_bytes(), refused), "{key} {text}");
        }
    }
}
