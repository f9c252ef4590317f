//! The files of a replica's certificates and keys. They are written atomically, and private ones are never readable by
//! others.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
pub use quilt_durable::rename;
use quilt_durable::{PRIVATE, Survives};
use quilt_kube_api::control_plane::PemPair;

/// The first line of a new `server.env`.
pub const ENVIRONMENT_HEADING: &str = "# Flags of quiltd server on this host, read by quiltd.service.\n";

/// Paths of the files in a replica's data directory.
pub struct ReplicaFiles {
    root: PathBuf,
}

impl ReplicaFiles {
    pub fn new(data_dir: &Path) -> Self {
        Self { root: data_dir.to_path_buf() }
    }

    /// The *serving* CA, which clients of the API trust.
    pub fn serving_ca(&self) -> PathBuf {
        self.root.join("tls/ca.crt")
    }

    /// The key of the serving CA. Only the replicas with which the control plane was created have this file. The first
    /// leader stores the key in the replicated state, encrypted.
    pub(crate) fn serving_ca_key(&self) -> PathBuf {
        self.root.join("tls/ca.key")
    }

    /// The key of the peer CA, which is handled like [`Self::serving_ca_key`].
    pub(crate) fn peer_ca_key(&self) -> PathBuf {
        self.root.join("tls/peer-ca.key")
    }

    /// The *peer* CA, which other replicas trust.
    pub fn peer_ca(&self) -> PathBuf {
        self.root.join("tls/peer-ca.crt")
    }

    /// The hashes of the serving CAs that were replaced, one per line. They let a replica recognise the token with
    /// which it joined, because a token names its control plane by such a hash.
    pub(crate) fn former_authorities(&self) -> PathBuf {
        self.root.join("tls/former-ca.sha256")
    }

    /// The DNS names and IP addresses that the serving certificate has only because all replicas share them, one per
    /// line.
    pub fn shared_names(&self) -> PathBuf {
        self.root.join("tls/shared-names")
    }

    /// The flags of the replica as environment variables, for systemd.
    pub fn environment(&self) -> PathBuf {
        self.root.join("server.env")
    }

    /// Certificate and key of the API listener.
    pub fn serving(&self) -> (PathBuf, PathBuf) {
        (self.root.join("tls/serving.crt"), self.root.join("tls/serving.key"))
    }

    /// Certificate and key for connections between replicas.
    pub fn peer(&self) -> (PathBuf, PathBuf) {
        (self.root.join("tls/peer.crt"), self.root.join("tls/peer.key"))
    }

    /// The key that encrypts secrets in the state.
    pub fn root_key(&self) -> PathBuf {
        self.root.join("root.key")
    }

    /// The admin key that a single replica has created at its first start.
    pub fn new_admin_key(&self) -> PathBuf {
        self.root.join("admin.key")
    }

    /// The ID of the control plane and hashes of the first admin key and API key. It marks the directory as complete.
    pub fn bootstrap(&self) -> PathBuf {
        self.root.join("bootstrap.json")
    }
}

/// Creates a directory and its parents, accessible only to the owner, durable when it returns.
pub fn private_dir(path: &Path) -> anyhow::Result<()> {
    quilt_durable::durable_directory(path).with_context(|| format!("cannot create directory '{}'", path.display()))
}

/// Creates a data directory, and waits until no other process writes the keys of a new replica into it. That lasts until
/// the result is dropped.
pub fn lock_for_keys(data_dir: &Path) -> anyhow::Result<fs::File> {
    private_dir(data_dir)?;
    let locked = fs::File::open(data_dir).and_then(|directory| directory.lock().map(|()| directory));
    locked.with_context(|| format!("cannot lock '{}'", data_dir.display()))
}

/// Writes a file atomically with mode 0600, durable when it returns.
pub fn write_private(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    write(path, content, PRIVATE)
}

/// Writes a file atomically with mode 0644, durable when it returns.
pub fn write_public(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    write(path, content, 0o644)
}

fn write(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    private_dir(path.parent().context("the path has no parent directory")?)?;
    replace(path, mode, std::iter::once(Ok(content)))
}

/// Writes a file atomically with mode 0600 from a stream of data, durable when it returns.
pub fn write_chunks(path: &Path, chunks: impl Iterator<Item = anyhow::Result<bytes::Bytes>>) -> anyhow::Result<()> {
    replace(path, PRIVATE, chunks)
}

fn replace(
    path: &Path,
    mode: u32,
    mut chunks: impl Iterator<Item = anyhow::Result<impl AsRef<[u8]>>>,
) -> anyhow::Result<()> {
    let write = |file: &mut fs::File| chunks.try_for_each(|chunk| anyhow::Ok(file.write_all(chunk?.as_ref())?));
    quilt_durable::replace_with(path, mode, Survives::HostCrash, write)
        .with_context(|| format!("cannot write '{}'", path.display()))
}

/// Writes a certificate and its key. `paths` has the certificate's path first.
pub fn write_pair(paths: &(PathBuf, PathBuf), pair: &PemPair) -> anyhow::Result<()> {
    let (certificate, key) = paths;
    write_private(key, pair.key.as_bytes())?;
    write_public(certificate, pair.certificate.as_bytes())
}

/// Reads a certificate and its key. `paths` has the certificate's path first.
pub fn read_pair(paths: &(PathBuf, PathBuf)) -> anyhow::Result<PemPair> {
    let (certificate, key) = paths;
    Ok(PemPair { certificate: read(certificate)?, key: read_private(key)? })
}

pub fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read '{}'", path.display()))
}

/// Reads a private file. Fails if its permissions allow other users to access it.
pub fn read_private(path: &Path) -> anyhow::Result<String> {
    let metadata = fs::metadata(path).with_context(|| format!("cannot read '{}'", path.display()))?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        anyhow::bail!(
            "file '{path}' has mode {mode:04o}, which lets other users access it\nhint: chmod 600 {path}",
            path = path.display()
        );
    }

    read(path)
}
