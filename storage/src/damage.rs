//! Damage of the *state*, the RocksDB database that results from applying the Raft log: how it is detected, how the
//! next start learns of it, and where the damaged files are moved.
//!
//! A state in which any byte is wrong is not used again, even if most of it is intact. The next start moves it aside
//! and restores the state from a snapshot. The log and the vote, which other replicas rely on, are not affected.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_state::{Family, StoreError};
use rocksdb::ErrorKind;

use crate::{files, home};

/// File in `state/` that says why the current state is damaged. Removed once that state has been replaced.
const MARKER: &str = "DAMAGED";

/// File in `state/` that says how the state contradicts the log of the other replicas. Such a state is intact, and is
/// not replaced automatically.
const CONFLICT: &str = "CONFLICT";

/// Directory that keeps the last damaged state for investigation.
const SET_ASIDE: &str = "damaged";

/// Bytes of a key that are shown in a message.
const KEY_BYTES_SHOWN: usize = 160;

/// Remembers, in memory and on disk, that the state of a replica is damaged. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct DamageMarker {
    damage: Arc<Mutex<Option<String>>>,
    home: Option<PathBuf>,
}

impl DamageMarker {
    pub(crate) fn for_home(home: &Path) -> Self {
        Self { damage: Arc::default(), home: Some(home.to_owned()) }
    }

    /// Returns a marker for a state outside of a data directory. It writes nothing to disk.
    pub(crate) fn detached() -> Self {
        Self { damage: Arc::default(), home: None }
    }

    /// The first damage that was detected.
    pub(crate) fn damage(&self) -> Option<String> {
        self.damage.lock().clone()
    }

    /// Converts an error of the database, and marks the state if the error means damage.
    pub(crate) fn store_error(&self, family: Option<Family>, key: &[u8], error: &rocksdb::Error) -> StoreError {
        let text = error.to_string();
        if is_damage(error) {
            let family = family.map_or_else(|| "all families".to_owned(), |family| format!("family {}", family.name()));
            let near = if key.is_empty() { String::new() } else { format!(", at or after key {}", display_key(key)) };
            self.mark_damaged(&format!("{family}{near}: {text}"));
        }
        StoreError(text)
    }

    /// Records that the state is damaged, and why. Only the first call has an effect.
    pub(crate) fn mark_damaged(&self, what: &str) {
        let mut damage = self.damage.lock();
        if damage.is_some() {
            return;
        }

        *damage = Some(what.to_owned());
        tracing::error!(what, "the state is damaged; the next start restores it from a snapshot");
        if let Some(home) = &self.home
            && let Err(error) = write_marker(home, what)
        {
            tracing::error!(%error, "cannot record on disk that the state is damaged");
        }
    }

    /// Removes the mark after the damaged state has been replaced.
    pub(crate) fn clear(&self) -> io::Result<()> {
        if let Some(home) = &self.home {
            remove_marker(home)?;
        }
        *self.damage.lock() = None;
        Ok(())
    }
}

/// Whether an error means that data is corrupt or missing. Other errors, such as a full disk, missing permissions or
/// too many open files, may go away.
pub(crate) fn is_damage(error: &rocksdb::Error) -> bool {
    let is_unreadable = || ["No such file", "Input/output error"].iter().any(|hint| error.as_ref().contains(hint));
    error.kind() == ErrorKind::Corruption || (error.kind() == ErrorKind::IOError && is_unreadable())
}

/// Formats the beginning of a row key for a message.
fn display_key(key: &[u8]) -> String {
    let shown = key.get(..KEY_BYTES_SHOWN).unwrap_or(key);
    shown.escape_ascii().to_string().replace("\\x00", "/")
}

/// Records on disk that the current state is damaged.
pub(crate) fn write_marker(home: &Path, what: &str) -> io::Result<()> {
    files::replace(&home::states(home).join(MARKER), what.as_bytes())
}

/// Why the current state is damaged, if it was marked.
pub(crate) fn read_marker(home: &Path) -> io::Result<Option<String>> {
    read_text(home, MARKER)
}

pub(crate) fn write_conflict(home: &Path, what: &str) -> io::Result<()> {
    files::replace(&home::states(home).join(CONFLICT), what.as_bytes())
}

pub(crate) fn read_conflict(home: &Path) -> io::Result<Option<String>> {
    read_text(home, CONFLICT)
}

fn read_text(home: &Path, name: &str) -> io::Result<Option<String>> {
    let marker = files::read_optional(&home::states(home).join(name))?;
    Ok(marker.map(|text| String::from_utf8_lossy(&text).into_owned()))
}

fn remove_marker(home: &Path) -> io::Result<()> {
    match std::fs::remove_file(home::states(home).join(MARKER)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => files::sync_dir(&home::states(home)),
    }
}

/// Moves all databases in `state/` to a directory of their own, and deletes those that were moved there before. Returns
/// the directory, or `None` if there was no state.
pub(crate) fn set_aside(home: &Path) -> io::Result<Option<PathBuf>> {
    let states = home::states(home);
    let dirs = || -> io::Result<Vec<String>> {
        Ok(files::names(&states)?.into_iter().filter(|name| states.join(name).is_dir()).collect())
    };

    // If a crash interrupts the move, the marker is still there, and the next start moves the remaining directories.
    let pointer = home::pointer(home);
    let aside = home.join(SET_ASIDE);
    if pointer.exists() {
        files::remove_dir(&aside)?;
        files::create_dir(&aside)?;
        std::fs::rename(&pointer, aside.join("CURRENT"))?;
        files::sync_dir(&states)?;
    }

    let mut moved = false;
    for name in dirs()? {
        files::create_dir(&aside)?;
        let to = aside.join(&name);
        files::remove_dir(&to)?;
        std::fs::rename(states.join(&name), to)?;
        moved = true;
    }

    files::sync_dir(&states)?;
    files::sync_dir(home)?;
    Ok(moved.then_some(aside))
}
