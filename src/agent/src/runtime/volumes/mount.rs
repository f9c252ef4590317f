//! The mounts in the directory of a pod: tmpfs for volumes, and a bind mount for each `subPath`.
//!
//! The agent does not record these mounts, but reads the kernel's mount table. So an agent that was killed cannot leave
//! a mount that the next agent does not know.

use std::ffi::CString;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use quilt_durable as durable;
use rustix::fs::{self, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::MountFlags;

use crate::runtime::volumes::tree::{DIRECTORY, REFERENCE, SET_GROUP, descriptor_path, file_type};

/// Mounts a tmpfs that every user can write to, unless one is mounted at `path`. Without a size it gets half of the
/// host's memory.
pub(super) fn tmpfs(path: &Path, bytes: Option<i64>, group: Option<u32>) -> io::Result<()> {
    durable::private_directory(path)?;
    if path.metadata()?.dev() != path.join("..").metadata()?.dev() {
        return Ok(());
    }

    let access =
        group.map_or_else(|| "mode=1777".to_owned(), |group| format!("mode={:o},gid={group}", SET_GROUP | 0o1777));
    let size = bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
    let options = CString::new(access + &size)?;
    Ok(rustix::mount::mount("tmpfs", path, "tmpfs", MountFlags::empty(), options.as_c_str())?)
}

/// Opens `path`, which is in `volume`, and creates it as a directory if it is missing. The path may contain symbolic
/// links if they stay inside the volume.
fn open_beneath(volume: &Path, path: &Path) -> io::Result<OwnedFd> {
    let outside = || io::Error::other("it leads out of its volume");
    let existing = path.ancestors().find(|path| path.symlink_metadata().is_ok()).ok_or_else(outside)?;
    let resolved = existing.canonicalize()?.join(path.strip_prefix(existing).map_err(io::Error::other)?);
    let volume = volume.canonicalize()?;
    let names = resolved.strip_prefix(&volume).map_err(|_elsewhere| outside())?;

    // A container may change the volume from here on, so no link is followed any more.
    let mut current = fs::open(&volume, REFERENCE, Mode::empty())?;
    let mode = Mode::from_raw_mode(fs::fstat(&current)?.st_mode);
    for name in names {
        current = match fs::openat(&current, name, REFERENCE, Mode::empty()) {
            Err(Errno::NOENT) => {
                // Another container may create the same directory at the same time.
                match fs::mkdirat(&current, name, mode) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
                let created = fs::openat(&current, name, DIRECTORY, Mode::empty())?;
                fs::fchmod(&created, mode)?;
                created
            }
            opened => opened?,
        };
        if file_type(&fs::fstat(&current)?) == FileType::Symlink {
            return Err(outside());
        }
    }

    Ok(current)
}

/// Reads a regular file that a container may have put into a volume. The path may contain symbolic links if they stay
/// inside the volume.
pub(crate) fn read_beneath(volume: &Path, path: &str, bytes_max: u64) -> io::Result<String> {
    let root = fs::open(volume, DIRECTORY, Mode::empty())?;
    let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;

    // Use `O_PATH`, which refers to the file without opening it, until its type is checked. Opening a device or a pipe
    // would have side effects.
    let found = match fs::openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), beneath) {
        Err(Errno::XDEV) => return Err(io::Error::other("it leads out of its volume")),
        found => found?,
    };
    if file_type(&fs::fstat(&found)?) != FileType::RegularFile {
        return Err(io::Error::other("it is not a regular file"));
    }

    let mut bytes = Vec::new();
    crate::host::shared_file::options()
        .read(true)
        .open(descriptor_path(&found))?
        .take(bytes_max + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("it has more than {} KiB", bytes_max >> 10)));
    }

    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8"))
}

/// Mounts `path`, a file or directory in `volume`, at `target`. A container could replace `path` by a link before the
/// container runtime uses it, but cannot replace `target`.
pub(super) fn bind_beneath(volume: &Path, path: &Path, target: &Path) -> io::Result<()> {
    let source = open_beneath(volume, path)?;
    create_mount_point(target, file_type(&fs::fstat(&source)?) == FileType::Directory)?;
    Ok(rustix::mount::mount_bind(descriptor_path(&source), target)?)
}

/// The options that a bind mount can have.
const OPTIONS: [(&str, MountFlags); 15] = [
    ("ro", MountFlags::RDONLY),
    ("noexec", MountFlags::NOEXEC),
    ("nosuid", MountFlags::NOSUID),
    ("nodev", MountFlags::NODEV),
    ("noatime", MountFlags::NOATIME),
    ("nodiratime", MountFlags::NODIRATIME),
    ("relatime", MountFlags::RELATIME),
    ("strictatime", MountFlags::STRICTATIME),
    ("rw", MountFlags::empty()),
    ("exec", MountFlags::empty()),
    ("suid", MountFlags::empty()),
    ("dev", MountFlags::empty()),
    ("atime", MountFlags::empty()),
    ("bind", MountFlags::empty()),
    ("defaults", MountFlags::empty()),
];

/// Splits the `mountOptions` of a directory into the flags for a bind mount and the remaining options. The flags are
/// `None` if no mount is needed. The remaining options belong to the file system, which the host has mounted.
pub(super) fn flags_of(options: &[String]) -> (Option<MountFlags>, Vec<&str>) {
    let flag = |option: &str| OPTIONS.iter().find(|(name, _)| *name == option).map(|(_, flag)| *flag);
    let flags: MountFlags = options.iter().filter_map(|option| flag(option)).collect();
    let others = options.iter().map(String::as_str).filter(|option| flag(option).is_none());
    (Some(flags).filter(|flags| !flags.is_empty()), others.collect())
}

/// Bind-mounts the directory `source` at `target`, unless that mount exists, and adds `flags` to the mount.
pub(super) fn bind_with(source: &Path, target: &Path, flags: MountFlags) -> io::Result<()> {
    std::fs::create_dir_all(target)?;
    let identity = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino()));
    if identity(source)? != identity(target)? {
        rustix::mount::mount_bind_recursive(source, target)?;
    }

    // Pass the source's own restrictions too, because a remount clears those that it does not name. `statvfs` reports
    // them in the same bits as the mount flags.
    let restrictions = MountFlags::RDONLY | MountFlags::NOEXEC | MountFlags::NOSUID | MountFlags::NODEV;
    let own = MountFlags::from_bits_truncate(fs::statvfs(source)?.f_flag.bits() as u32) & restrictions;
    Ok(rustix::mount::mount_remount(target, MountFlags::BIND | flags | own, "")?)
}

pub(super) fn create_mount_point(path: &Path, is_directory: bool) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !is_directory => std::fs::create_dir_all(parent).and_then(|()| std::fs::write(path, "")),
        _ => std::fs::create_dir_all(path),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_sub_path_stays_inside_its_volume() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let [volume, outside] = ["volume", "volume-2"].map(|name| root.join(name));
        std::fs::create_dir_all(volume.join("real")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(volume.join("real/file"), "").unwrap();
        std::fs::set_permissions(&volume, std::fs::Permissions::from_mode(0o777)).unwrap();
        for (link, target) in [("in", "real"), ("up", ".."), ("dangling", "../volume-2/new"), ("loop", "loop")] {
            symlink(target, volume.join(link)).unwrap();
        }
        symlink(&outside, volume.join("out")).unwrap();

        let open = |path: &str| {
            let file = open_beneath(&volume, &volume.join(path)).ok()?;
            descriptor_path(&file).read_link().ok()
        };

        for (path, found) in [("real", "real"), ("in/file", "real/file"), ("in/a/b", "real/a/b")] {
            assert_eq!(open(path), Some(volume.join(found)), "{path}");
        }
        assert_eq!(volume.join("real/a/b").metadata().unwrap().mode() & 0o777, 0o777);

        for path in ["out", "out/new", "up", "up/volume-2", "dangling", "dangling/a", "loop", "real/file/a"] {
            assert_eq!(open(path), None, "{path}");
        }

        assert_eq!(outside.read_dir().unwrap().count(), 0);
    }
}
