//! Reads the kernel's table of mounts, and removes the mounts below a directory.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::mount::{MountPropagationFlags, UnmountFlags};

/// Unmounts everything below a directory, which need not exist.
pub(crate) fn unmount_all(directory: &Path) -> io::Result<()> {
    unmount_selected(directory, is_below)
}

fn is_below(point: &Path, directory: &Path) -> bool {
    point.starts_with(directory) && point != directory
}

/// Unmounts the mounts at and below a path. The path itself is not looked up, since its file system may be broken.
pub(crate) fn unmount_at(path: &Path) -> io::Result<()> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
    unmount_selected(parent, |point, parent| point.starts_with(parent.join(name)))
}

/// Unmounts the mount points that `is_selected` accepts. `is_selected` gets a mount point, and `directory` with its
/// symbolic links resolved.
fn unmount_selected(directory: &Path, is_selected: impl Fn(&Path, &Path) -> bool) -> io::Result<()> {
    let directory = match directory.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        directory => directory?,
    };

    // The table is read again after each round, because mounts may hide other mounts.
    loop {
        let points =
            outermost_mount_points(&std::fs::read("/proc/self/mountinfo")?, |point| is_selected(point, &directory));
        if points.is_empty() {
            return Ok(());
        }

        for point in points {
            // The mount is made private first. Otherwise the mounts inside a bind mount would be unmounted at their
            // origin too.
            let detach = || {
                rustix::mount::mount_change(&point, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
                rustix::mount::unmount(&point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            };

            // A plain unmount is tried first: it needs no answer from the file system, whose server may be gone.
            rustix::mount::unmount(&point, UnmountFlags::NOFOLLOW)
                .or_else(|_is_busy| detach())
                .map_err(|error| io::Error::other(format!("cannot unmount {}: {error}", point.display())))?;
        }
    }
}

pub(crate) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
    Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Whether the mount table lists a path. Unlike [`is_mount_point`], this does not ask the file system, whose server may
/// be gone.
pub(crate) fn is_listed(path: &Path) -> io::Result<bool> {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    let Some(path) = parent.zip(path.file_name()).map(|(parent, name)| parent.join(name)) else { return Ok(false) };
    Ok(parse_entries(&std::fs::read("/proc/self/mountinfo")?).any(|entry| entry.point == path))
}

/// Creates a mount point. An existing path is accepted without a check, since its file system may be broken or slow.
pub(crate) async fn create_directory(path: &Path) -> io::Result<()> {
    match tokio::fs::DirBuilder::new().recursive(true).mode(0o750).create(path).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// A line of `/proc/PID/mountinfo`.
struct Entry<'a> {
    device: &'a [u8],
    /// The mounted directory, within its file system.
    root: PathBuf,
    point: PathBuf,
    options: &'a [u8],
}

impl Entry<'_> {
    fn has(&self, option: &str) -> bool {
        self.options.split(|byte| *byte == b',').any(|own| own == option.as_bytes())
    }
}

/// Parses a mount table. The `procfs` crate is not used, because it rejects a table with a path that is not UTF-8.
fn parse_entries(mountinfo: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    mountinfo.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ').skip(2);
        let device = fields.next()?;
        let root = fields.next()?;
        let point = fields.next()?;
        let options = fields.next()?;
        Some(Entry { device, root: unescape(root), point: unescape(point), options })
    })
}

/// Compares two mount tables. Of `options`, returns each that is set on the mount at `point` in the table `own`, and is
/// missing from a mount of the same files in the table `other`.
pub(crate) fn find_lost_options<'a>(own: &[u8], other: &[u8], point: &Path, options: &[&'a str]) -> Vec<&'a str> {
    let Some(source) = parse_entries(own).filter(|entry| entry.point == point).last() else { return Vec::new() };
    let copies: Vec<Entry<'_>> = parse_entries(other)
        .filter(|entry| entry.device == source.device && entry.root.starts_with(&source.root))
        .collect();
    options.iter().copied().filter(|option| source.has(option) && copies.iter().any(|copy| !copy.has(option))).collect()
}

/// The selected mount points that are not inside another one.
fn outermost_mount_points(mountinfo: &[u8], is_selected: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let points = parse_entries(mountinfo).map(|entry| entry.point);
    let mut points: Vec<PathBuf> = points.filter(|point| is_selected(point)).collect();
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

/// Decodes a path of the mount table, in which the kernel writes white space and backslashes as a backslash with three
/// octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| (byte << 3) | (digit & 7)));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_below_the_directory_are_found() {
        let points =
            [r"/a\040b", r"/a\040b/x/inner", r"/a\040b/x", r"/a\040b/x", r"/a\040b/x-\134", r"/a\040bc/y", "/"];
        let table = points.map(|point| format!("36 35 0:40 / {point} rw shared:1 - tmpfs tmpfs rw\n")).concat();

        let found = outermost_mount_points(table.as_bytes(), |point| is_below(point, Path::new("/a b")));
        assert_eq!(found, ["/a b/x", r"/a b/x-\"].map(Path::new));
    }

    #[test]
    fn only_the_options_that_a_mount_of_the_same_files_lacks_are_lost() {
        let own = b"36 35 8:1 /db /pod/v rw,nosuid,noexec - ext4 /dev/sda1 rw\n";
        for (other, lost) in [
            ("8:1 /db /data rw,nosuid,noexec", &[][..]),
            ("8:1 /db /data ro,nosuid", &["noexec"]),
            ("8:1 /db/part /data rw", &["noexec", "nosuid"]),
            ("8:1 /db-2 /data rw", &[]),
            ("8:2 /db /data rw", &[]),
        ] {
            let table = format!("40 39 {other} - ext4 /dev/sda1 rw\n");
            let found = find_lost_options(own, table.as_bytes(), Path::new("/pod/v"), &["noexec", "nosuid", "nodev"]);
            assert_eq!(found, lost, "{other}");
        }
    }
}
