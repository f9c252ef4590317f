//! [`Key`]: where an object is stored, as `cluster / group / resource / namespace / name`.
//!
//! Each part is encoded as UTF-8 followed by a zero byte; parts never contain a zero byte. So keys sort bytewise by
//! cluster, group, resource, namespace and name, one cluster is one contiguous range, and no part can be mistaken for
//! another. The keys whose cluster part is empty form the *tenant range*, which holds what belongs to no cluster:
//! tenants, their API keys and the list of clusters.

use std::fmt;

use bytes::Bytes;

/// Why parts or bytes are not a valid key.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum KeyError {
    /// A part contains a zero byte.
    #[error("{part} contains a zero byte")]
    ZeroByte {
        /// Which part.
        part: &'static str,
    },
    /// The key would be longer than [`Key::BYTES_MAX`].
    #[error("key has {bytes} bytes, the limit is {}", Key::BYTES_MAX)]
    TooLong {
        /// Length the key would have.
        bytes: usize,
    },
    /// The bytes are not an encoded key. The state machine stores this error's text in the outcomes of transactions,
    /// which replicas hash and compare, so the text must never change.
    #[error("bytes are not a key of five closed parts")]
    Malformed,
}

/// The full key of one object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

/// The parts of a key, borrowed from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyParts<'a> {
    /// Cluster id; empty for the tenant range.
    pub cluster: &'a str,
    /// API group; empty for core.
    pub group: &'a str,
    /// Plural resource name.
    pub resource: &'a str,
    /// Namespace; empty for cluster-scoped objects.
    pub namespace: &'a str,
    /// Object name.
    pub name: &'a str,
}

const PARTS: [&str; 5] = ["cluster", "group", "resource", "namespace", "name"];

/// Encodes the leading parts of a key, each followed by a zero byte.
fn encode(parts: &[&str]) -> Result<Bytes, KeyError> {
    let bytes = parts.iter().map(|part| part.len() + 1).sum();
    if bytes > Key::BYTES_MAX {
        return Err(KeyError::TooLong { bytes });
    }

    let mut out = Vec::with_capacity(bytes);
    for (part, name) in parts.iter().zip(PARTS) {
        if part.as_bytes().contains(&0) {
            return Err(KeyError::ZeroByte { part: name });
        }
        out.extend_from_slice(part.as_bytes());
        out.push(0);
    }

    Ok(out.into())
}

fn first_part(encoded: &[u8]) -> &str {
    let part = encoded.split(|byte| *byte == 0).next().unwrap_or_default();
    std::str::from_utf8(part).unwrap_or_default()
}

impl Key {
    /// Longest encoded key. Five of the longest names that Kubernetes and Quilt allow (253 bytes) fit easily.
    pub const BYTES_MAX: usize = 2048;

    /// Key of the object `name` in `namespace` (empty for cluster-scoped kinds).
    ///
    /// # Errors
    /// A part contains a zero byte, or the key is too long.
    pub fn new(cluster: &str, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Self, KeyError> {
        encode(&[cluster, group, resource, namespace, name]).map(Self)
    }

    /// Decodes a key that was read from disk or received from a peer.
    ///
    /// # Errors
    /// [`KeyError::Malformed`] when `bytes` are too long, or are not five UTF-8 parts, each followed by a zero byte.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, KeyError> {
        let has_five_parts = bytes.iter().filter(|byte| **byte == 0).count() == PARTS.len() && bytes.last() == Some(&0);
        if has_five_parts && bytes.len() <= Self::BYTES_MAX && std::str::from_utf8(&bytes).is_ok() {
            Ok(Self(bytes))
        } else {
            Err(KeyError::Malformed)
        }
    }

    /// The encoded form.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// The id of the key's cluster. Much cheaper than [`Key::parts`].
    #[must_use]
    pub fn cluster(&self) -> &str {
        first_part(&self.0)
    }

    /// Splits the key into its five parts.
    #[must_use]
    pub fn parts(&self) -> KeyParts<'_> {
        // Both constructors check UTF-8 and the number of parts, so the fallbacks are unreachable.
        let mut rest = std::str::from_utf8(&self.0).unwrap_or_default();
        // `str::split` is slower: it searches without vector instructions, and calls `memcmp` for each part.
        let mut part = || {
            let (part, after) = rest.split_at(memchr::memchr(0, rest.as_bytes()).unwrap_or(rest.len()));
            rest = after.get(1..).unwrap_or_default();
            part
        };
        KeyParts { cluster: part(), group: part(), resource: part(), namespace: part(), name: part() }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyParts { cluster, group, resource, namespace, name } = self.parts();
        write!(f, "{cluster}/{group}/{resource}/{namespace}/{name}")
    }
}

/// The leading parts of a key: selects a cluster, a resource, a namespace or a single key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyPrefix(Bytes);

impl KeyPrefix {
    /// All keys of one cluster (empty: the tenant range).
    ///
    /// # Errors
    /// A part contains a zero byte, or the prefix is too long.
    pub fn cluster(cluster: &str) -> Result<Self, KeyError> {
        encode(&[cluster]).map(Self)
    }

    /// All objects of one API group.
    ///
    /// # Errors
    /// A part contains a zero byte, or the prefix is too long.
    pub fn group(cluster: &str, group: &str) -> Result<Self, KeyError> {
        encode(&[cluster, group]).map(Self)
    }

    /// All objects of one resource, in every namespace.
    ///
    /// # Errors
    /// A part contains a zero byte, or the prefix is too long.
    pub fn resource(cluster: &str, group: &str, resource: &str) -> Result<Self, KeyError> {
        encode(&[cluster, group, resource]).map(Self)
    }

    /// All objects of one resource in one namespace.
    ///
    /// # Errors
    /// A part contains a zero byte, or the prefix is too long.
    pub fn namespace(cluster: &str, group: &str, resource: &str, namespace: &str) -> Result<Self, KeyError> {
        encode(&[cluster, group, resource, namespace]).map(Self)
    }

    /// A prefix that only `key` has, for watching a single object.
    #[must_use]
    pub fn exact(key: &Key) -> Self {
        Self(key.0.clone())
    }

    /// The encoded form.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Whether `key` has this prefix.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        key.0.starts_with(&self.0)
    }

    /// Exclusive upper bound of all keys with this prefix.
    #[must_use]
    pub fn end(&self) -> Bytes {
        // The prefix ends in the 0x00 that closes a part, so the same bytes with 0x01 at the end sort after all its
        // keys.
        let mut end = self.0.to_vec();
        if let Some(last) = end.last_mut() {
            *last = 1;
        }
        end.into()
    }

    /// The cluster part (empty for the tenant range).
    #[must_use]
    pub fn cluster_part(&self) -> &str {
        first_part(&self.0)
    }
}

impl fmt::Debug for KeyPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}*", String::from_utf8_lossy(&self.0).replace('\0', "/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decoding returns the encoded parts, and keys sort part by part, not by the concatenated text.
    #[test]
    fn keys_round_trip_and_sort_by_parts() {
        let a = Key::new("c", "", "pods", "a", "z").expect("valid");
        let b = Key::new("c", "", "pods", "a-b", "a").expect("valid");
        assert!(a < b, "namespace a sorts before a-b although '-' < 'z'");
        assert_eq!(a.parts().namespace, "a");
        assert_eq!(Key::from_bytes(b.bytes().clone()).expect("valid"), b);

        let prefix = KeyPrefix::namespace("c", "", "pods", "a").expect("valid");
        assert!(prefix.contains(&a));
        assert!(!prefix.contains(&b));
        assert!(a.bytes() < &prefix.end());
        assert!(b.bytes() > &prefix.end());
    }

    #[test]
    fn errors_name_the_invalid_part() {
        assert_eq!(Key::new("c", "", "po\0ds", "", "x"), Err(KeyError::ZeroByte { part: "resource" }));
        assert_eq!(Key::from_bytes(Bytes::from_static(b"a\0b\0")), Err(KeyError::Malformed));
    }
}
