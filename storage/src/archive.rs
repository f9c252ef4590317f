//! Writes and reads backups. A backup is a snapshot of the *state*, the RocksDB database that results from applying the
//! Raft log, in a single file:
//!
//! ```text
//! "QLTBACK1" | length of the manifest (4 bytes) | manifest | contents of the files, in the order of the manifest
//! ```
//!
//! The manifest has the id of the control plane, the revision, and size and SHA-256 of every file. It comes first, so
//! that inspecting a backup reads only a few hundred bytes.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::files;
use crate::snapshot::{Manifest, ManifestError, Snapshot, SnapshotError, io_error};

const MAGIC: &[u8; 8] = b"QLTBACK1";

/// The largest manifest that is read. [`Manifest::decode`] has the same limit.
const MANIFEST_BYTES_MAX: u32 = 16 << 20;

const CHUNK_BYTES: usize = 256 << 10;

/// Returns the total length of a backup of `snapshot`, and its content in chunks. The iterator blocks while it reads a
/// chunk. `root_key` is the fingerprint of the key that encrypts the secrets in the state; it is stored in the
/// manifest.
pub fn chunks(
    snapshot: Arc<Snapshot>,
    root_key: Option<String>,
) -> (u64, impl Iterator<Item = Result<Bytes, SnapshotError>> + Send) {
    let manifest = Manifest { root_key, ..snapshot.manifest().clone() }.encode();
    let length = u32::try_from(manifest.len()).unwrap_or(u32::MAX).to_be_bytes();
    let head = Bytes::from([&MAGIC[..], &length, &manifest].concat());
    let total = head.len() as u64 + snapshot.manifest().size();

    let file_count = snapshot.manifest().files.len();
    let mut file = 0;
    let mut offset = 0_u64;
    let body = std::iter::from_fn(move || {
        while file < file_count {
            match snapshot.read(file, offset, CHUNK_BYTES) {
                Ok(chunk) if chunk.is_empty() => {
                    file += 1;
                    offset = 0;
                }
                Ok(chunk) => {
                    offset += chunk.len() as u64;
                    return Some(Ok(chunk));
                }
                Err(error) => {
                    // The iterator ends after an error.
                    file = file_count;
                    return Some(Err(error));
                }
            }
        }
        None
    });

    (total, std::iter::once(Ok(head)).chain(body))
}

/// Reads the manifest of a backup and checks the length of the file, but not its content.
///
/// # Errors
/// The file is not a backup, has a newer format, or has the wrong length.
pub fn inspect(path: &Path) -> Result<Manifest, SnapshotError> {
    open(path).map(|(manifest, _)| manifest)
}

/// Reads and checks the manifest of a backup. The returned file is positioned at the content of the first file.
fn open(path: &Path) -> Result<(Manifest, File), SnapshotError> {
    let mut file = File::open(path).map_err(io_error(path))?;
    let damaged = |reason: &str| SnapshotError::Manifest(ManifestError::Damaged(reason.into()));

    let mut head = [0; 12];
    let read = file.read_exact(&mut head);
    if read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) || !head.starts_with(MAGIC) {
        return Err(SnapshotError::NotABackup(path.to_owned()));
    }
    read.map_err(io_error(path))?;

    let length = head.last_chunk::<4>().map_or(0, |length| u32::from_be_bytes(*length));
    if length > MANIFEST_BYTES_MAX {
        return Err(damaged("it is too long"));
    }
    let mut manifest = vec![0; length as usize];
    file.read_exact(&mut manifest).map_err(|_| damaged("it is truncated"))?;
    let manifest = Manifest::decode(&manifest)?;
    manifest.check_files()?;

    let expected = head.len() as u64 + u64::from(length) + manifest.size();
    let found = file.metadata().map_err(io_error(path))?.len();
    if found != expected {
        return Err(SnapshotError::Length { path: path.to_owned(), found, expected });
    }

    Ok((manifest, file))
}

/// Creates `dir`, extracts the files of a backup into it, and verifies their checksums.
///
/// # Errors
/// The backup is damaged, or a file cannot be read or written. `dir` must not be used then.
pub(crate) fn unpack(path: &Path, dir: &Path) -> Result<Manifest, SnapshotError> {
    let (manifest, mut backup) = open(path)?;
    files::create_dir(dir).map_err(io_error(dir))?;

    for file in &manifest.files {
        let to = dir.join(&file.name);
        let mut out = files::create_file(&to).map_err(io_error(&to))?;
        let mut sum = Context::new(&SHA256);
        let mut left = file.size;
        let mut buffer = vec![0; CHUNK_BYTES];
        while left > 0 {
            let chunk = buffer.get_mut(..usize::try_from(left).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES));
            let chunk = chunk.unwrap_or_default();
            backup.read_exact(chunk).map_err(io_error(path))?;
            sum.update(chunk);
            io::Write::write_all(&mut out, chunk).map_err(io_error(&to))?;
            left -= chunk.len() as u64;
        }

        let found = sum.finish();
        if found.as_ref() != &*file.sha256 {
            let found = hex::encode(found);
            return Err(SnapshotError::Checksum { file: file.name.clone(), found, expected: file.checksum() });
        }
        out.sync_all().map_err(io_error(&to))?;
    }

    files::sync_dir(dir).map_err(io_error(dir))?;
    Ok(manifest)
}
