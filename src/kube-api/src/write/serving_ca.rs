//! [`ServingCa`]: the CA certificates with which clients verify the replicas' serving certificates.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::access::authn::secret::sha256_hex;

/// The CAs that clients verify replicas with, in PEM format. The first one signs new certificates. They can be replaced
/// while the API is served.
#[derive(Clone, Debug, Default)]
pub struct ServingCa(Arc<RwLock<CaFile>>);

#[derive(Clone, Debug, Default)]
struct CaFile {
    pem: Arc<str>,
    sha256: Arc<str>,
}

impl CaFile {
    fn new(pem: &str) -> Self {
        Self { pem: pem.into(), sha256: sha256_hex(pem.as_bytes()).into() }
    }
}

impl ServingCa {
    #[must_use]
    pub fn get(&self) -> Arc<str> {
        Arc::clone(&self.0.read().pem)
    }

    /// The SHA-256 of the PEM text in hexadecimal. Empty if there is no text.
    #[must_use]
    pub fn sha256(&self) -> Arc<str> {
        Arc::clone(&self.0.read().sha256)
    }

    pub fn replace(&self, pem: &str) {
        *self.0.write() = CaFile::new(pem);
    }
}

impl From<&str> for ServingCa {
    fn from(pem: &str) -> Self {
        Self(Arc::new(RwLock::new(CaFile::new(pem))))
    }
}
