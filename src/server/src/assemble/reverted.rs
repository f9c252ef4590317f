//! Saves the state of a reverted data directory, before the replica repairs the directory with data from its peers.
//!
//! A directory counts as *reverted* if it lacks log entries that its replica has acknowledged, as an old copy does. The
//! original directory also counts as reverted if an operator puts it back after the replica has run from an old copy.
//! It may then have writes that no other replica has.

use quilt_host::tls::files;
use quilt_storage::{Home, SnapshotError};

/// Writes the state into the data directory as a backup.
pub(super) fn save_state(home: &Home) -> anyhow::Result<()> {
    let snapshot = match home.snapshots.build() {
        Err(SnapshotError::Empty) => return Ok(()),
        built => built?,
    };

    let manifest = snapshot.manifest();
    let path = home.dir().join(format!("reverted-{}-{}.quilt", manifest.term, manifest.index));
    if !path.exists() {
        let (_, chunks) = quilt_storage::backup(snapshot, Home::root_key_of(home.dir())?);
        files::write_chunks(&path, chunks.map(|chunk| Ok(chunk?)))?;
    }

    tracing::warn!(file = %path.display(), "the reverted state is saved as a backup; delete it if no write is missing");
    Ok(())
}
