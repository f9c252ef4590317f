//! Writes, lists and deletes the backups on a replica's own disk. They are not encrypted, because the state and the
//! *root key*, which would encrypt them, are on the same disk anyway.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use quilt_api_types::backups::StoredBackup;
use quilt_durable::{PRIVATE, Survives};
use quilt_raft::DISK_RESERVE_BYTES;
use rustix::fs::{Advice, fadvise};

use super::catalog;
use super::content::{Content, read_up_to};
use super::pace::Pace;
use crate::tls::files;

/// A backup is synced after this many bytes, because a sync of the Raft log may have to wait for all unsynced data on
/// the disk.
const SYNC_BYTES: u64 = 1 << 20;
/// The file name of a backup until it is verified.
const UNVERIFIED: &str = "unverified";
/// The beginning of the names of the directories in which commands unpack a backup.
pub const UNPACKED_PREFIX: &str = ".quiltd-unpacked-";

/// Removes the backup that a crash has left unfinished in the directory of backups.
pub fn remove_unverified(dir: &Path) -> io::Result<()> {
    let unverified = dir.join(UNVERIFIED);
    quilt_durable::remove_optional(&quilt_durable::temporary_path(&unverified))?;
    quilt_durable::remove_optional(&unverified)
}

/// Removes the backups that interrupted commands have left unpacked in a directory.
pub fn remove_unpacked(dir: &Path) -> io::Result<()> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut unpacked = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(UNPACKED_PREFIX));
    unpacked.try_for_each(|entry| quilt_durable::remove_dir(&entry.path()))
}

/// Lists the backups in a directory, the oldest first.
pub fn list(dir: &Path) -> anyhow::Result<Vec<StoredBackup>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot list '{}'", dir.display()))?,
    };

    let describe = |entry: fs::DirEntry| Some((entry.path().display().to_string(), entry.metadata().ok()?.len()));
    Ok(catalog::parse_names(entries.flatten().filter_map(describe)))
}

pub fn delete(name: &str) -> anyhow::Result<()> {
    quilt_durable::remove_optional(Path::new(name)).with_context(|| format!("cannot delete '{name}'"))
}

/// Returns the space that all backups together may take: a tenth of the disk.
pub fn measure_limit(dir: &Path) -> u64 {
    measure_disk(dir).map_or(u64::MAX, |(_, total)| total / 10)
}

/// Returns the free and the total bytes of the file system.
pub fn measure_disk(dir: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// Fails if writing `bytes` would bring the disk near its *reserve*: the amount of free space below which the control
/// plane refuses writes. `disk` is the result of [`measure_disk`].
pub fn require_room(disk: (u64, u64), bytes: u64) -> anyhow::Result<()> {
    let (free, total) = disk;
    // The reserve is at most two thirds of a small disk. After the backup, 1.25 times the reserve must still be free.
    let needed = bytes.saturating_add(DISK_RESERVE_BYTES.min(total / 3 * 2) / 4 * 5);

    let free_mib = free >> 20;
    let needed_mib = needed.div_ceil(1 << 20);
    ensure!(free >= needed, "the disk has {free_mib} MiB free, but a backup and the reserve need {needed_mib} MiB");
    Ok(())
}

/// Writes a backup, reads it again from the disk, and only then gives it its name.
pub fn write(dir: &Path, name: &str, content: &Content, pace: &Pace) -> anyhow::Result<StoredBackup> {
    files::private_dir(dir)?;
    let unverified = dir.join(UNVERIFIED);
    let path = dir.join(name);
    let (length, source) = content.read();

    let attempt = || {
        quilt_durable::replace_with(&unverified, PRIVATE, Survives::HostCrash, |file| {
            copy(dir, length, pace.limit(source), file)
        })?;

        let file = File::open(&unverified)?;
        content.verify_copy(pace.limit(&file))?;
        drop_cached_pages(&file);
        anyhow::Ok(files::rename(&unverified, &path)?)
    };

    let written = attempt();
    if written.is_err() {
        let _ = fs::remove_file(&unverified);
    }
    written.with_context(|| format!("cannot write a backup in '{}'", dir.display()))?;
    catalog::parse_name(&path.display().to_string(), length).context("the backup has an invalid name")
}

fn copy(dir: &Path, length: u64, mut from: impl Read, to: &mut File) -> anyhow::Result<()> {
    for written in (0..length).step_by(SYNC_BYTES as usize) {
        require_room(measure_disk(dir)?, length - written)?;
        to.write_all(&read_up_to(&mut from, SYNC_BYTES)?)?;
        to.sync_data()?;
        drop_cached_pages(to);
    }
    Ok(())
}

/// Evicts the file from the page cache, where it would displace the pages of the state. This is only advice, which a
/// file system may refuse.
fn drop_cached_pages(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_backup_leaves_the_reserve() {
        for (free, total, fits) in [(1_380, 50_000, true), (1_379, 50_000, false), (850, 900, true), (849, 900, false)]
        {
            assert_eq!(super::require_room((free << 20, total << 20), 100 << 20).is_ok(), fits, "{free} of {total}");
        }
    }
}
