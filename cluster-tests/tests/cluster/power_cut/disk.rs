//! [`Disk`]: an ext4 file system in a loop file, which can lose power.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::wait::until;
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// The file is sparse. Its size leaves a replica far from its reserve.
const BYTES: u64 = 16 << 30;

/// Nothing reaches the disk by a timer, or because ext4 guesses that a program has forgotten a sync.
const MOUNT_OPTIONS: &str = "loop,commit=3600,noauto_da_alloc,noinit_itable";

const EXT4_IOC_SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);

/// What a power cut keeps of ext4's journal. It never keeps the content of a file that was not synced.
#[derive(Clone, Copy, Debug)]
pub(super) enum Journal {
    /// The journal has just been committed, so new, renamed and deleted names are durable.
    Committed = 1,
    /// Only what was synced is durable.
    Dropped = 2,
}

/// Runs a test with mounts of its own, which end with the process however that ends.
pub(super) fn with_own_mounts(test: impl Future<Output = Result<()>>) -> Result<()> {
    #[expect(unsafe_code, reason = "the call is unsafe for other flags")]
    // SAFETY: the table of descriptors stays shared with the other threads.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.context("a namespace of mounts needs root")?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;

    // Only threads that start from this one are in the namespace.
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?.block_on(test)
}

pub(super) fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[derive(Debug)]
pub(super) struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl Disk {
    /// Makes an empty file system in `image`, and mounts it.
    pub(super) fn create(image: PathBuf, mount_point: PathBuf) -> Result<Self> {
        fs::create_dir_all(&mount_point)?;
        let disk = Self { image, mount_point };
        disk.format()?;
        Ok(disk)
    }

    pub(super) fn path(&self) -> &Path {
        &self.mount_point
    }

    fn format(&self) -> Result<()> {
        File::create_new(&self.image)?.set_len(BYTES)?;
        let options = ["-q", "-N4096", "-Jsize=16", "-O^resize_inode", "-Elazy_itable_init,lazy_journal_init"];
        run(Command::new("mkfs.ext4").args(options).arg(&self.image))?;
        self.mount()
    }

    fn mount(&self) -> Result<()> {
        run(Command::new("mount").args(["-text4", "-o", MOUNT_OPTIONS]).args([&self.image, &self.mount_point]))
    }

    /// Waits until the last process has closed its files, and unmounts.
    pub(super) async fn unmount(&self) -> Result<()> {
        until("the disk is unmounted", || async { Ok(unmount(&self.mount_point, UnmountFlags::empty())?) }).await
    }

    /// Replaces the file system by an empty one.
    pub(super) async fn erase(&self) -> Result<()> {
        self.unmount().await?;
        fs::remove_file(&self.image)?;
        self.format()
    }

    /// Makes everything durable.
    pub(super) fn sync(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(File::open(&self.mount_point)?)?)
    }

    /// Shuts the file system down without a flush. Every later access fails, until [`Disk::power_on`].
    pub(super) fn cut_power(&self, journal: Journal) -> Result<()> {
        let root = File::open(&self.mount_point)?;

        // On any other directory, the call would stop the disk of the machine.
        let device = rustix::fs::fstat(&root)?.st_dev;
        let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let backing_file = fs::read_to_string(format!("/sys/dev/block/{number}/loop/backing_file"));
        let backing_file = backing_file.with_context(|| format!("device {number} is no loop device"))?;
        ensure!(Path::new(backing_file.trim_end()) == self.image, "device {number} is {backing_file}, and not ours");

        #[expect(unsafe_code, reason = "no library has this call")]
        // SAFETY: the call reads one 32-bit word of flags.
        Ok(unsafe { ioctl(&root, Setter::<EXT4_IOC_SHUTDOWN, u32>::new(journal as u32)) }?)
    }

    /// Mounts the file system again, which replays its journal.
    pub(super) async fn power_on(&self) -> Result<()> {
        self.unmount().await?;
        self.mount()
    }
}
