//! Measures and deletes the directories that containers write to, and changes the group that owns them.
//!
//! A container can replace any file by a link at any time, and nest directories without limit. So names are opened
//! one at a time, relative to their directory and without following links, and nothing here is recursive.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use tracing::warn;

use crate::host::mounts::unmount_all;

/// The flags that open a directory, but not a link to a directory.
pub(super) const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The flags that refer to a file of any type, even a link, without opening it.
pub(super) const REFERENCE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The setgid bit. New files in a directory with this bit get the directory's group.
pub(super) const SET_GROUP: u32 = 0o2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DiskUsage {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

/// One of the directories from the root of a walk down to the directory that the walk is reading.
struct Level {
    name: CString,
    stat: Stat,
    unvisited: Vec<CString>,
}

impl Level {
    fn read(name: CString, directory: &OwnedFd) -> io::Result<Self> {
        let entries = Dir::read_from(directory)?.map(|entry| entry.map(|entry| entry.file_name().to_owned()));
        let mut unvisited = entries.collect::<Result<Vec<_>, _>>()?;
        unvisited.retain(|name| !matches!(name.to_bytes(), b"." | b".."));
        Ok(Self { name, stat: fs::fstat(directory)?, unvisited })
    }
}

pub(crate) fn file_type(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Returns a path that leads to exactly the file of the descriptor, whatever has happened to its name.
pub(super) fn descriptor_path(file: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn is_mount_root(directory: &OwnedFd) -> bool {
    let found = fs::statx(directory, c"", AtFlags::EMPTY_PATH, StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Visits everything below `root` in post-order: a directory comes after its content. `visit` gets the parent directory
/// and the name.
///
/// Files that vanish meanwhile are skipped. So are mount points, unless `enters_mounts` is set.
pub(crate) fn walk(
    root: &Path,
    enters_mounts: bool,
    mut visit: impl FnMut(&OwnedFd, &CStr, &Stat) -> Result<(), Errno>,
) -> io::Result<()> {
    let mut current = fs::open(root, DIRECTORY, Mode::empty())?;
    let mut levels = vec![Level::read(CString::default(), &current)?];

    while let Some(level) = levels.last_mut() {
        let visited = if let Some(name) = level.unvisited.pop() {
            match fs::statat(&current, &name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) if file_type(&stat) != FileType::Directory => visit(&current, &name, &stat),
                Ok(_) => match fs::openat(&current, &name, DIRECTORY, Mode::empty()) {
                    Ok(directory) if !enters_mounts && is_mount_root(&directory) => Ok(()),
                    Ok(directory) => {
                        levels.push(Level::read(name, &directory)?);
                        current = directory;
                        Ok(())
                    }
                    Err(error) => Err(error),
                },
                Err(error) => Err(error),
            }
        } else {
            // The directory is done. Go up, and check that `..` is still the directory from which the walk came.
            let (Some(done), Some(parent)) = (levels.pop(), levels.last()) else { break };
            current = fs::openat(&current, c"..", DIRECTORY, Mode::empty())?;
            let reached = fs::fstat(&current)?;
            if (reached.st_dev, reached.st_ino) != (parent.stat.st_dev, parent.stat.st_ino) {
                return Err(io::Error::other("a directory was moved while it was read"));
            }
            visit(&current, &done.name, &done.stat)
        };

        match visited {
            Ok(()) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Ok(())
}

/// Measures the files below a directory, as far as they can be read. A file with several hard links counts once.
pub(crate) fn measure(directory: &Path) -> DiskUsage {
    let mut usage = DiskUsage::default();
    let mut linked = HashSet::new();

    let _incomplete = walk(directory, false, |_, _, stat| {
        if stat.st_nlink == 1 || file_type(stat) == FileType::Directory || linked.insert(stat.st_ino) {
            usage.bytes += u64::try_from(stat.st_blocks).unwrap_or(0) * 512;
            usage.inodes += 1;
        }
        Ok(())
    });

    usage
}

/// Deletes a directory, if it exists. Mounts in it are unmounted first, and keep their files.
pub(crate) fn delete(directory: &Path) -> io::Result<()> {
    unmount_all(directory)?;

    // Do not enter mounts, so that their files are not deleted. A mount may appear even after the unmount above, if a
    // `mount.nfs` that a killed agent has started finishes only now.
    let emptied = walk(directory, false, |parent, name, stat| {
        let flags = if file_type(stat) == FileType::Directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        fs::unlinkat(parent, name, flags)
    });

    match emptied.and_then(|()| std::fs::remove_dir(directory)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the function that gives a directory to a group under an `fsGroupChangePolicy`.
pub(crate) fn choose_policy(policy: &str) -> fn(&Path, u32) -> io::Result<()> {
    match policy {
        "OnRootMismatch" => {
            |path, group| if belongs_to_group(path, group) { Ok(()) } else { give_to_group(path, group) }
        }
        _ => give_to_group,
    }
}

/// Whether [`give_to_group`] has been completed for the directory.
fn belongs_to_group(directory: &Path, group: u32) -> bool {
    let mode = SET_GROUP | 0o770;
    fs::lstat(directory).is_ok_and(|stat| stat.st_gid == group && stat.st_mode & mode == mode)
}

/// Lets a group read and write a directory and everything in it, as `fsGroup` demands. As with a kubelet, files for
/// which a file server or a read-only mount refuses the change stay as they are.
pub(super) fn give_to_group(directory: &Path, group: u32) -> io::Result<()> {
    let give = |file: OwnedFd| {
        let stat = fs::fstat(&file)?;
        fs::chownat(&file, c"", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
        let added = match file_type(&stat) {
            FileType::Symlink => return Ok(()),
            FileType::Directory => SET_GROUP | 0o770,
            _ => 0o660,
        };
        fs::chmod(descriptor_path(&file), Mode::from_raw_mode(stat.st_mode | added))
    };

    let mut refused = 0_u64;
    let mut allow_refusal = |result| match result {
        Err(Errno::PERM | Errno::ACCESS | Errno::ROFS) => {
            refused += 1;
            Ok(())
        }
        other => other,
    };

    let walked = walk(directory, true, |parent, name, _| {
        allow_refusal(fs::openat(parent, name, REFERENCE, Mode::empty()).and_then(give))
    });
    if let Err(error) = walked {
        let errno = Errno::from_io_error(&error).ok_or(error)?;
        allow_refusal(Err(errno))?;
    }

    // The root comes last, so that its group and mode show that the change is complete.
    allow_refusal(fs::open(directory, DIRECTORY, Mode::empty()).and_then(give))?;

    if refused > 0 {
        warn!(directory = %directory.display(), refused, "the file system refuses the fsGroup for some files");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn links_are_never_followed() {
        let directory = tempfile::tempdir().unwrap();
        let [volume, outside] = ["volume", "outside"].map(|name| directory.path().join(name));
        for path in [volume.join("inner/file"), outside.join("file")] {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, [1; 100_000]).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o400)).unwrap();
        }

        symlink(&outside, volume.join("to-directory")).unwrap();
        symlink(outside.join("file"), volume.join("inner/to-file")).unwrap();
        std::fs::hard_link(volume.join("inner/file"), volume.join("again")).unwrap();
        let mode = |path: PathBuf| path.metadata().unwrap().mode() & 0o7777;

        let usage = measure(&volume);
        assert_eq!(usage.inodes, 4, "{usage:?}");
        assert!((1..200_000).contains(&usage.bytes), "{usage:?}");

        let group = rustix::process::getegid().as_raw();
        assert!(!belongs_to_group(&volume, group));
        give_to_group(&volume, group).unwrap();
        assert!(belongs_to_group(&volume, group));
        assert!(belongs_to_group(&volume.join("inner"), group));
        assert_eq!(mode(volume.join("inner/file")), 0o660);
        assert_eq!(mode(outside.join("file")), 0o400);
        assert!(!belongs_to_group(&outside, group));

        delete(&volume).unwrap();
        delete(&volume).expect("a second time");
        assert!(!volume.exists());
        assert!(outside.join("file").exists());
    }

    /// The tree is deeper than the longest path allows, and has more levels than most processes can have open files.
    #[test]
    fn depth_has_no_limit() {
        let directory = tempfile::tempdir().unwrap();
        let mut current = fs::open(directory.path(), DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..1_100 {
            fs::mkdirat(&current, "deep", Mode::RWXU).unwrap();
            current = fs::openat(&current, "deep", DIRECTORY, Mode::empty()).unwrap();
        }
        drop(current);

        assert_eq!(measure(directory.path()).inodes, 1_100);
        delete(directory.path()).unwrap();
        assert!(!directory.path().exists());
    }
}
