//! Builds directories that appear by one rename, and proves with a [`Durable`] that they have reached the disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::{private_directory, remove_dir, rename, replace, sync_dir, sync_parent};

/// Proof that a replacement survives a power cut, so that what it replaces may be destroyed.
#[derive(Debug)]
pub struct Durable(());

/// A directory that is being built under a name which no reader uses. Whoever writes a file into it syncs that file.
#[derive(Debug)]
#[must_use = "nobody sees the directory until it is published"]
pub struct StagedDirectory {
    path: PathBuf,
}

impl StagedDirectory {
    /// Begins an empty, private directory. Deletes what an interrupted attempt has left at `path`.
    pub fn create(path: PathBuf) -> io::Result<Self> {
        remove_dir(&path)?;
        private_directory(&path)?;
        Ok(Self { path })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the directory durable under its temporary name.
    pub fn sync(&self) -> io::Result<Durable> {
        sync_tree(&self.path)?;
        sync_parent(&self.path)?;
        Ok(Durable(()))
    }

    /// Gives the directory its final name, beside the temporary one.
    pub fn publish(self, path: &Path) -> io::Result<Durable> {
        sync_tree(&self.path)?;
        rename(&self.path, path)?;
        Ok(Durable(()))
    }
}

/// Makes the names in a directory and in all directories below it durable.
fn sync_tree(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?;
        }
    }
    sync_dir(path)
}

/// Lets the file `pointer` name a complete directory beside it. This publishes a directory that cannot be renamed,
/// such as an open database.
pub fn switch_pointer(pointer: &Path, name: &str) -> io::Result<Durable> {
    sync_parent(pointer)?;
    replace(pointer, format!("{name}\n").as_bytes())?;
    Ok(Durable(()))
}

/// Creates a directory like [`private_directory`], and syncs each new name. Otherwise a power cut could take the
/// directory away, with all files that were synced in it.
pub fn durable_directory(path: &Path) -> io::Result<()> {
    let is_missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.exists();
    let created: Vec<&Path> = path.ancestors().take_while(is_missing).collect();

    private_directory(path)?;
    created.into_iter().try_for_each(sync_parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staged_directory_appears_whole_and_without_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let temporary = dir.path().join("log.new");
        let log = dir.path().join("log");
        durable_directory(&temporary.join("of/an/interrupted/attempt")).unwrap();

        let staged = StagedDirectory::create(temporary.clone()).unwrap();
        replace(&staged.path().join("vote"), b"7").unwrap();
        assert!(!log.exists());

        staged.publish(&log).unwrap();
        let names: Vec<_> = fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["vote"]);
        assert!(!temporary.exists());
    }
}
