//! The fuzz target for backup files. It covers their header and manifest, but not the RocksDB files in them.

use prost::Message;
use quilt_storage::snapshot::ManifestFile;
use quilt_storage::{FORMAT, Manifest, inspect_backup};

const MAGIC: &[u8] = b"QLTBACK1";
/// The bytes that follow the manifest.
const CONTENT: &[u8] = b"MANIFEST-1\n";

/// The input is a whole backup, or a bare manifest. A manifest is wrapped with a valid checksum, since a wrong checksum
/// would stop every mutation early. Checks that the files of an accepted backup fill it exactly, and that their names
/// cannot leave a directory.
pub(crate) fn check(input: &[u8]) -> Option<()> {
    let bytes = if input.starts_with(MAGIC) { input.to_vec() } else { pack(&Message::decode(input).ok()?) };
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, &bytes).expect("a temporary file");

    let manifest = inspect_backup(file.path()).ok()?;

    let content: u128 = manifest.files.iter().map(|file| u128::from(file.size)).sum();
    assert_eq!(content + (pack(&manifest).len() - CONTENT.len()) as u128, bytes.len() as u128);
    assert!(manifest.files.iter().all(|file| !file.name.contains('/')));
    assert!(manifest.files.iter().all(|file| !file.name.starts_with('.')));
    Some(())
}

fn pack(manifest: &Manifest) -> Vec<u8> {
    let manifest = manifest.encode();
    [MAGIC, &(manifest.len() as u32).to_be_bytes(), &manifest, CONTENT].concat()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let file = |name: &str, size| ManifestFile { name: name.into(), size, sha256: vec![0; 32].into() };
    let files = vec![file("CURRENT", CONTENT.len() as u64), file("MANIFEST-1", 0), file("000007.sst", 0)];
    let manifest = Manifest { format: FORMAT, cluster: "c".into(), revision: 7, files, ..Manifest::default() };
    vec![manifest.encode_to_vec(), pack(&manifest)]
}
