//! `quilt-durable`: replaces files and directories atomically. Replicas, agents and the command line all use it.
//!
//! The power may fail between any two system calls. Three rules keep a directory usable then:
//!
//! 1. **Nothing is destroyed before its replacement is durable.** A function that deletes what was replaced takes a
//!    [`Durable`], which only a finished sync gives.
//! 2. **A creation of several steps becomes visible by one rename.** A file is written by [`replace_with`], and a
//!    directory is built as a [`StagedDirectory`]. So whatever has its final name is complete.
//! 3. **A file has one writer.** [`replace_with`] holds a lock, so two writers never mix their content. Where their
//!    order matters too, one task owns the file.
#![forbid(unsafe_code)]

mod directory;

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub use directory::{Durable, StagedDirectory, durable_directory, switch_pointer};

/// The mode of a file that only its owner can access.
pub const PRIVATE: u32 = 0o600;

/// What a replaced file survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survives {
    ProcessCrash,
    /// Surviving a crash of the host needs an `fsync` of the file and another of its directory.
    HostCrash,
}

/// Replaces a file with what `write` writes, by renaming a temporary file. Readers find the old or the new content,
/// whatever fails.
pub fn replace_with<E: From<io::Error>>(
    path: &Path,
    mode: u32,
    survives: Survives,
    write: impl FnOnce(&mut File) -> Result<(), E>,
) -> Result<(), E> {
    let new = temporary_path(path);
    let mut file = lock_temporary(&new, mode)?;
    let attempt = || {
        // The temporary file may be left from an interrupted write, with content and another mode.
        file.set_len(0)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        write(&mut file)?;

        if survives == Survives::HostCrash {
            file.sync_all()?;
        }
        Ok::<(), E>(fs::rename(&new, path)?)
    };
    attempt().inspect_err(|_| drop(fs::remove_file(&new)))?;

    if survives == Survives::HostCrash {
        sync_parent(path)?;
    }
    Ok(())
}

/// The file in which [`replace_with`] prepares the content of `path`. A crash can leave it behind.
#[must_use]
pub fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// Opens a temporary file, and waits until no other writer has it.
fn lock_temporary(path: &Path, mode: u32) -> io::Result<File> {
    loop {
        let file = match File::options().write(true).create(true).truncate(false).mode(mode).open(path) {
            // An interrupted command of root may have left the file.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && fs::remove_file(path).is_ok() => continue,
            opened => opened?,
        };
        // Some network file systems have no locks. Users save backups there, but no replica runs on them.
        if file.lock().is_err() {
            return Ok(file);
        }

        // The writer that held the lock may have renamed or removed this file.
        let locked = file.metadata()?.ino();
        if if_found(fs::metadata(path))?.is_some_and(|named| named.ino() == locked) {
            return Ok(file);
        }
    }
}

/// Replaces a file that only its owner can access. The new content is durable when this returns.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, PRIVATE, Survives::HostCrash, |file| file.write_all(content))
}

/// Like [`replace`], but without syncing. It is for files that describe running processes, since these processes do not
/// survive a crash of the host either.
pub fn replace_unsynced(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, PRIVATE, Survives::ProcessCrash, |file| file.write_all(content))
}

/// Renames a file within its directory. The new name is durable when this returns.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_dir(parent.unwrap_or_else(|| Path::new(".")))
}

/// Makes created, renamed and removed files of a directory durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates a directory and its parents, accessible only to the owner.
pub fn private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Reads a file, if it exists.
pub fn read_optional(path: &Path) -> io::Result<Option<Vec<u8>>> {
    if_found(fs::read(path))
}

/// Removes a file, if it exists.
pub fn remove_optional(path: &Path) -> io::Result<()> {
    if_found(fs::remove_file(path)).map(drop)
}

/// Removes a directory and its content, if it exists.
pub fn remove_dir(path: &Path) -> io::Result<()> {
    if_found(fs::remove_dir_all(path)).map(drop)
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.key");
        let interrupted = dir.path().join("ca.key.new");
        fs::write(&interrupted, "of an interrupted write").unwrap();
        fs::set_permissions(&interrupted, Permissions::from_mode(0o644)).unwrap();

        replace(&path, b"first").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PRIVATE);

        let half = |file: &mut File| file.write_all(b"sec").and_then(|()| Err(io::ErrorKind::StorageFull.into()));
        replace_with(&path, PRIVATE, Survives::HostCrash, half).unwrap_err();
        assert_eq!(read_optional(&path).unwrap().as_deref(), Some(b"first".as_slice()));
        assert_eq!(read_optional(&interrupted).unwrap(), None);
    }

    #[test]
    fn writers_of_one_file_take_turns() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members");
        let write_often = |byte: u8| {
            let in_pieces = |file: &mut File| (0..16).try_for_each(|_| file.write_all(&[byte]));
            for _ in 0..200 {
                replace_with(&path, PRIVATE, Survives::ProcessCrash, in_pieces).unwrap();
                let found = fs::read(&path).unwrap();
                assert_eq!(found, [found[0]; 16]);
            }
        };

        std::thread::scope(|threads| {
            for byte in 0..4 {
                threads.spawn(move || write_often(byte));
            }
        });
    }
}
