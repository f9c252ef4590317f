//! [`Signatures`]: the signatures that this process has verified. Verifying one takes longer than all other checks of a
//! request together, and a client sends the same token with each of its requests.

use std::collections::HashSet;
use std::sync::LazyLock;

use parking_lot::Mutex;
use ring::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};

/// Signatures in each of the two sets. A flood of valid tokens only removes those that are not in use.
const SIGNATURES_MAX: usize = 8_192;

/// Digest of a public key, what it has signed, and the signature.
type Id = [u8; SHA256_OUTPUT_LEN];

/// Whether a signature is valid depends on nothing else, so all replicas in a process share these.
pub(super) static VERIFIED: LazyLock<Signatures> = LazyLock::new(Signatures::default);

#[derive(Debug, Default)]
pub(super) struct Signatures(Mutex<Sets>);

#[derive(Debug, Default)]
struct Sets {
    newer: HashSet<Id>,
    older: HashSet<Id>,
}

impl Signatures {
    /// Whether `signature` is valid, as `verify` says. Only valid ones are remembered.
    pub(super) fn check(
        &self,
        public_key: &[u8],
        signed: &[u8],
        signature: &[u8],
        verify: impl FnOnce() -> bool,
    ) -> bool {
        let Some(id) = id([public_key, signed, signature]) else { return verify() };
        if self.0.lock().knows(&id) {
            return true;
        }
        let is_valid = verify();
        if is_valid {
            self.0.lock().add(id);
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

impl Sets {
    fn knows(&mut self, id: &Id) -> bool {
        if self.newer.contains(id) {
            return true;
        }
        let is_known = self.older.remove(id);
        if is_known {
            self.add(*id);
        }
        is_known
    }

    fn add(&mut self, id: Id) {
        if self.newer.len() >= SIGNATURES_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A valid signature is verified once, and an invalid one each time. Another key, text or signature is another one.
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

    /// However many others there are, memory is limited, and a signature in use stays known.
    #[test]
    fn signatures_in_use_stay_known() {
        let known = Signatures::default();
        for number in 0..4 * SIGNATURES_MAX {
            assert!(known.check(b"key", &number.to_le_bytes(), b"", || true));
            assert!(known.check(b"key", b"in use", b"", || number == 0));
        }
        let sets = known.0.lock();
        assert!(sets.newer.len() <= SIGNATURES_MAX && sets.older.len() <= SIGNATURES_MAX);
    }
}
