//! [`Files`]: reads the files of a configuration, and notices when one of them changes.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Largest file that is read.
const BYTES_MAX: u64 = 3 << 20;

/// How often files are compared with what was read.
const INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read {}: {}", .0.display(), .1)]
    Read(PathBuf, std::io::Error),
    #[error("{} has more than {} MiB", .0.display(), BYTES_MAX >> 20)]
    TooLarge(PathBuf),
}

/// The files of one configuration, including those that it refers to, as they were read last.
#[derive(Clone, Debug, Default)]
pub struct Files {
    /// The content of each file. `None` if the file could not be read.
    read: BTreeMap<PathBuf, Option<Vec<u8>>>,
}

impl Files {
    /// # Errors
    /// See [`FileError`].
    pub fn read(&mut self, path: &Path) -> Result<Vec<u8>, FileError> {
        let content = read(path);
        self.read.insert(path.to_owned(), content.as_ref().ok().cloned());
        content
    }

    /// Waits until one of the files differs from what was read. Never returns if no file was read.
    pub async fn changed(&self) {
        loop {
            tokio::time::sleep(quilt_raft::until_next_check(INTERVAL)).await;
            let files = self.clone();
            // A file system can be slow, so the files are read on a blocking thread.
            if tokio::task::spawn_blocking(move || files.have_changed()).await.unwrap_or(false) {
                return;
            }
        }
    }

    fn have_changed(&self) -> bool {
        self.read.iter().any(|(path, known)| read(path).ok() != *known)
    }
}

fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let failed = |error| FileError::Read(path.to_owned(), error);
    let mut content = Vec::new();
    std::fs::File::open(path).map_err(failed)?.take(BYTES_MAX + 1).read_to_end(&mut content).map_err(failed)?;
    if content.len() as u64 > BYTES_MAX { Err(FileError::TooLarge(path.to_owned())) } else { Ok(content) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of content is noticed, and so are the creation and the removal of a file.
    #[test]
    fn changes_are_noticed() {
        let path = std::env::temp_dir().join(format!("quilt-settings-{}", uuid::Uuid::new_v4()));
        let mut files = Files::default();
        assert!(matches!(files.read(&path), Err(FileError::Read(..))));
        assert!(!files.have_changed());

        std::fs::write(&path, "one").expect("written");
        assert!(files.have_changed());
        assert_eq!(files.read(&path).expect("readable"), b"one");
        assert!(!files.have_changed());

        std::fs::write(&path, "two").expect("written");
        assert!(files.have_changed());

        std::fs::remove_file(&path).expect("removed");
        assert!(files.have_changed());
    }
}
