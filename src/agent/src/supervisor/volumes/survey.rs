//! [`Survey`]: a summary of the directory of a volume, from one walk over its files. Two surveys show whether anything
//! has changed between them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{self, FileType, Stat};

use crate::runtime::volumes::tree::{file_type, walk};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Survey {
    /// A hash that changes whenever a file is written, created, renamed or deleted. It covers each `ctime`, which a
    /// container cannot set.
    fingerprint: u64,
    /// The disk space that the files take.
    pub(super) disk_bytes: u64,
    /// The total size of the regular files, and their number.
    pub(super) content: (u64, u64),
    /// The time of the latest change, in Unix seconds.
    pub(super) changed_at: u64,
    /// Whether the target of a link is not UTF-8.
    pub(super) has_binary_link: bool,
    /// Whether the walk has failed, as it does when a directory moves.
    is_partial: bool,
}

impl Survey {
    pub(super) async fn take(directory: PathBuf) -> Self {
        let surveyed = tokio::task::spawn_blocking(move || {
            let mut survey = Self::default();
            survey.is_partial = survey.add_tree(&directory).is_err();
            survey
        });
        surveyed.await.unwrap_or_else(|_| Self { is_partial: true, ..Self::default() })
    }

    /// Whether no file has changed between two surveys of one directory.
    pub(super) const fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.fingerprint == earlier.fingerprint && !self.is_partial && !earlier.is_partial
    }

    fn add_tree(&mut self, directory: &Path) -> io::Result<()> {
        self.add_file(&fs::lstat(directory)?);
        walk(directory, false, |parent, name, stat| {
            self.add_file(stat);
            if file_type(stat) == FileType::Symlink {
                self.has_binary_link |= fs::readlinkat(parent, name, Vec::new()).is_ok_and(|to| to.to_str().is_err());
            }
            Ok(())
        })
    }

    fn add_file(&mut self, stat: &Stat) {
        let mut hasher = DefaultHasher::new();
        (stat.st_ino, stat.st_size, stat.st_ctime, stat.st_ctime_nsec).hash(&mut hasher);
        self.fingerprint = self.fingerprint.wrapping_add(hasher.finish());
        self.changed_at = self.changed_at.max(u64::try_from(stat.st_ctime).unwrap_or(0));

        let is_regular = file_type(stat) == FileType::RegularFile;
        // Each hard link accounts for its share of the file's blocks.
        let names = if is_regular { usize::try_from(stat.st_nlink).unwrap_or(1).max(1) } else { 1 };
        self.disk_bytes += u64::try_from(stat.st_blocks).unwrap_or(0) * 512 / names as u64;
        if is_regular {
            let (bytes, files) = self.content;
            self.content = (bytes.saturating_add(u64::try_from(stat.st_size).unwrap_or(0)), files + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_kind_of_change_is_noticed() {
        let changes: [fn(&Path) -> io::Result<()>; 3] = [
            |root| std::fs::write(root.join("deep/file"), "longer"),
            |root| std::fs::write(root.join("deep/new"), ""),
            |root| std::fs::remove_file(root.join("deep/file")),
        ];
        for change in changes {
            let directory = tempfile::tempdir().expect("a directory");
            let root = directory.path();
            std::fs::create_dir(root.join("deep")).expect("created");
            std::fs::write(root.join("deep/file"), "row").expect("written");

            let before = Survey::take(root.to_owned()).await;
            assert_eq!(before.content, (3, 1));
            assert!(Survey::take(root.to_owned()).await.is_unchanged_since(&before));

            change(root).expect("changed");
            assert!(!Survey::take(root.to_owned()).await.is_unchanged_since(&before));
        }
    }
}
