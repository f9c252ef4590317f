//! `quilt-durable`: replaces files atomically and creates private directories. Replicas, agents and the command line
//! all use it.
#![forbid(unsafe_code)]

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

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
    let new = path.with_added_extension("new");
    let attempt = || {
        let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(&new)?;
        // Set the mode explicitly: the temporary file may be left from an interrupted write, with another mode.
        file.set_permissions(Permissions::from_mode(mode))?;
        write(&mut file)?;

        if survives == Survives::ProcessCrash {
            return Ok(fs::rename(&new, path)?);
        }
        file.sync_all()?;
        Ok(rename(&new, path)?)
    };

    attempt().inspect_err(|_| drop(fs::remove_file(&new)))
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

    let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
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
}
