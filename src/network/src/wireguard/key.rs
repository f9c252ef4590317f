//! The keys of WireGuard. A node's private key is created on the node, and never leaves it.

use std::io;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use boringtun::x25519::{self, StaticSecret};
use quilt_durable as durable;
use ring::rand::{SecureRandom, SystemRandom};
use tracing::warn;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PublicKey(pub(super) [u8; 32]);

impl PublicKey {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        decode(text.as_bytes()).map(Self)
    }

    pub(crate) fn to_base64(self) -> String {
        STANDARD.encode(self.0)
    }
}

#[derive(Clone)]
pub(crate) struct PrivateKey(pub(super) StaticSecret);

impl PrivateKey {
    /// Reads the key from its file, or creates both. If the file cannot be written, as on a full disk, the key lasts
    /// only until the agent stops: the other nodes learn each new key from the control plane.
    pub(crate) fn load_or_create(path: &Path) -> io::Result<Self> {
        if let Some(bytes) = durable::read_optional(path)?.as_deref().and_then(decode) {
            return Ok(Self(bytes.into()));
        }

        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("the kernel gives no random numbers"))?;
        if let Err(error) = durable::replace(path, STANDARD.encode(bytes).as_bytes()) {
            warn!(%error, "cannot store the key for WireGuard: the next start creates another");
        }
        Ok(Self(bytes.into()))
    }

    pub(crate) fn public(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&self.0).to_bytes())
    }
}

fn decode(text: &[u8]) -> Option<[u8; 32]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}
