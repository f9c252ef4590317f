//! [`Shim`]: controls the fault shim (`cluster-tests/shim`), a library that is preloaded into a replica and intercepts
//! its disk and clock calls.
//!
//! Harness and shim share a control file. The file's 64-bit words set the faults and count the calls that they
//! affected, and a hash table in the file records how much of each data file has been synced. With that table, the
//! harness simulates a power cut by removing everything that was never synced.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;
use rustix::time::{ClockId, clock_gettime};

use super::{Calls, Cause};

#[path = "../../shim/src/layout.rs"]
mod layout;

pub(crate) use layout::Word;
use layout::{LENGTH, LOST, MAGIC, PROBES, SLOTS, SLOTS_AT, UNLIMITED, first_slot};

/// The environment variable with the path of the control file.
const FILE: &str = "QUILT_FAULT_SHIM";
/// The environment variable with the path of the data directory.
const ROOT: &str = "QUILT_FAULT_ROOT";

const NO_SLOT: &str = "the shim has no slot for another file";

/// The number of bytes that a disk writes atomically.
const SECTOR: u64 = 512;

/// What a power cut leaves of the data after the last sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    /// Nothing.
    Dropped,
    /// A random prefix of the data, perhaps with a sector of zeroes.
    Torn,
}

/// What a power cut removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Dropped {
    /// Files that lost data.
    pub files: u64,
    pub bytes: u64,
    /// Sectors that became zero.
    pub sectors: u64,
}

/// A fault of a replica's wall clock and monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clock {
    /// The wall clock jumps by this many seconds.
    Jump(i64),
    /// Both clocks run this many percent too fast, or too slow.
    Drift(i64),
    /// The wall clock stops.
    Frozen,
}

/// The shim of one replica. It outlives the replica's processes: data that was not durable before a kill is not durable
/// after it.
#[derive(Debug)]
pub struct Shim {
    /// The path of the library.
    shim: PathBuf,
    /// The control file, which is at `path`.
    file: File,
    path: PathBuf,
    /// The replica's data directory.
    root: PathBuf,
}

impl Shim {
    /// Controls the shim of the replica with data directory `root` through a new file at `path`. Everything in the
    /// directory counts as durable.
    pub fn new(shim: &Path, path: &Path, root: &Path) -> Result<Self> {
        let root = root.canonicalize().with_context(|| format!("{} is not there", root.display()))?;
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(LENGTH as u64)?;

        // LD_PRELOAD cannot name a path with a space, which the path of the repository may have.
        let link = path.with_extension("so");
        let _absent = fs::remove_file(&link);
        std::os::unix::fs::symlink(std::path::absolute(shim)?, &link)?;

        let shim = Self { shim: link, file, path: path.to_owned(), root };
        shim.set(Word::SpaceLeft, UNLIMITED)?;
        for (_, metadata) in list_files(&shim.root)? {
            shim.note_durable(metadata.ino(), metadata.len())?;
        }

        // The magic number is written last, since the shim ignores a file without it.
        shim.file.write_all_at(&MAGIC.to_ne_bytes(), 0)?;
        Ok(shim)
    }

    /// Returns the environment variables that load the shim into the replica's process.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, &Path); 3] {
        [("LD_PRELOAD", &self.shim), (FILE, &self.path), (ROOT, &self.root)]
    }

    /// Fails unless process `pid` runs with the shim. A statically linked binary ignores it.
    pub fn check_loaded(&self, pid: u32) -> Result<()> {
        let loaded = self.get(Word::Pid)?;
        ensure!(
            loaded == u64::from(pid),
            Cause::MissingTool.explain("quiltd runs without the fault shim: is the binary linked statically?")
        );
        Ok(())
    }

    pub(crate) fn get(&self, word: Word) -> Result<u64> {
        self.read(word as usize * 8).context("the shim's file cannot be read")
    }

    pub(crate) fn set(&self, word: Word, value: u64) -> Result<()> {
        self.file.write_all_at(&value.to_ne_bytes(), word as u64 * 8).context("the shim's file cannot be written")
    }

    fn read(&self, at: usize) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, at as u64)?;
        Ok(u64::from_ne_bytes(bytes))
    }

    /// Ends all faults.
    pub fn heal(&self) -> Result<()> {
        self.set(Word::SyncDelayUs, 0)?;
        self.set(Word::SyncErrorIn, 0)?;
        self.set(Word::SyncsLie, 0)?;
        self.set(Word::SpaceLeft, UNLIMITED)?;
        self.set(Word::LooksFull, 0)?;
        self.set(Word::ReadsHang, 0)?;
        self.set(Word::SyncsHang, 0)?;
        self.set(Word::FlushesHang, 0)?;
        self.set_clock(None)
    }

    /// Makes these calls block until `heal` is called.
    pub fn hang_calls(&self, calls: Calls) -> Result<()> {
        self.set(Word::ReadsHang, u64::from(calls != Calls::Flushes))?;
        self.set(Word::SyncsHang, u64::from(calls == Calls::ReadsAndSyncs))?;
        self.set(Word::FlushesHang, u64::from(calls == Calls::Flushes))
    }

    pub fn count_hung_calls(&self) -> Result<u64> {
        self.get(Word::CallsHung)
    }

    pub fn slow_syncs(&self, by: Duration) -> Result<()> {
        self.set(Word::SyncDelayUs, u64::try_from(by.as_micros())?)
    }

    /// Makes the n-th sync from now on fail.
    pub fn fail_sync(&self, nth: u64) -> Result<()> {
        self.set(Word::SyncErrorIn, nth)
    }

    /// Makes every sync report success without syncing, as cheap disks do.
    pub fn fake_syncs(&self) -> Result<()> {
        self.set(Word::SyncsLie, 1)
    }

    /// Makes the disk full after this many more bytes.
    pub fn leave_space(&self, bytes: u64) -> Result<()> {
        self.set(Word::SpaceLeft, bytes)
    }

    /// Makes the replica measure no free space, while its writes still succeed, as on a file system that has only its
    /// reserved blocks left.
    pub fn use_up_reserve(&self) -> Result<()> {
        self.set(Word::LooksFull, 1)
    }

    /// Replaces the fault of the replica's clocks with `clock`, or removes the fault if `clock` is `None`.
    ///
    /// An earlier fault leaves no trace in the wall clock. The monotonic clock must never jump, so it stays ahead of or
    /// behind the real one by the time that it has gained or lost through earlier drift.
    pub fn set_clock(&self, clock: Option<Clock>) -> Result<()> {
        let now_ns = |clock: ClockId| {
            let now = clock_gettime(clock);
            i128::from(now.tv_sec) * 1_000_000_000 + i128::from(now.tv_nsec)
        };
        let now = now_ns(ClockId::Monotonic);
        let elapsed = now - i128::from(self.get(Word::MonotonicSinceNs)?);
        let drifted = i128::from(self.get(Word::MonotonicDriftPpm)?.cast_signed()) * elapsed / 1_000_000;
        let monotonic = i128::from(self.get(Word::MonotonicOffsetNs)?.cast_signed()) + drifted;

        let (wall_offset, wall_drift, monotonic_drift) = match clock {
            None => (0, 0, 0),
            Some(Clock::Jump(seconds)) => (seconds * 1_000_000_000, 0, 0),
            Some(Clock::Drift(percent)) => (0, percent * 10_000, percent * 10_000),
            Some(Clock::Frozen) => (0, -1_000_000, 0),
        };
        // The monotonic clock must not jump when its drift ends, so the drift so far becomes its offset.
        let monotonic = i64::try_from(monotonic)?;

        // `ClockTurn` is a sequence lock: it is odd while the other words are being changed.
        let turn = self.get(Word::ClockTurn)?;
        self.set(Word::ClockTurn, turn | 1)?;
        let set_signed = |word: Word, value: i64| self.set(word, value.cast_unsigned());
        set_signed(Word::WallOffsetNs, wall_offset)?;
        set_signed(Word::WallDriftPpm, wall_drift)?;
        set_signed(Word::MonotonicOffsetNs, monotonic)?;
        set_signed(Word::MonotonicDriftPpm, monotonic_drift)?;
        set_signed(Word::MonotonicSinceNs, i64::try_from(now)?)?;
        set_signed(Word::WallSinceNs, i64::try_from(now_ns(ClockId::Realtime))?)?;
        self.set(Word::ClockTurn, (turn | 1) + 1)
    }

    /// Returns the number of syncs since the start.
    pub fn syncs(&self) -> Result<u64> {
        self.get(Word::Syncs)
    }

    /// Changes the data directory of a stopped replica as a power cut would.
    pub fn power_cut(&self, tail: Tail, rng: &mut Rng) -> Result<Dropped> {
        ensure!(self.get(Word::SlotsMissing)? == 0, Cause::HarnessError.explain(NO_SLOT));

        let mut dropped = Dropped::default();
        for (path, metadata) in list_files(&self.root)? {
            let durable_length = self.durable_length(metadata.ino())?;
            let length = quilt_test_support::measure_written_bytes(&path)?;
            if durable_length >= length {
                continue;
            }

            let file = OpenOptions::new().write(true).open(&path)?;
            let kept = match tail {
                Tail::Dropped => durable_length,
                Tail::Torn => rng.within(durable_length..length + 1),
            };
            // A file that was extended with zeros keeps its length. It can also lose the new part of its last synced sector.
            let is_extended = metadata.len() > length + SECTOR;
            let first = if is_extended { durable_length / SECTOR } else { durable_length.div_ceil(SECTOR) };
            if first < kept / SECTOR && rng.percent(50) {
                let sector = rng.within(first..kept / SECTOR);
                let lost = durable_length.max(sector * SECTOR)..(sector + 1) * SECTOR;
                file.write_all_at(&vec![0; usize::try_from(lost.end - lost.start)?], lost.start)?;
                dropped.sectors += 1;
            }

            file.set_len(kept).with_context(|| format!("{} cannot be cut", path.display()))?;
            if is_extended {
                file.set_len(metadata.len())?;
            }
            dropped.files += 1;
            dropped.bytes += length - kept;
        }

        // Everything that has survived the power cut is on the disk.
        for (_, metadata) in list_files(&self.root)? {
            self.note_durable(metadata.ino(), metadata.len())?;
        }
        Ok(dropped)
    }

    /// Returns how many bytes of the file with this inode have been synced.
    fn durable_length(&self, inode: u64) -> Result<u64> {
        Ok(match self.find_slot(inode)? {
            Some((at, true)) => self.read(at + 8)? & !LOST,
            _ => 0,
        })
    }

    fn note_durable(&self, inode: u64, length: u64) -> Result<()> {
        let (at, _) = self.find_slot(inode)?.ok_or_else(|| Cause::HarnessError.explain(NO_SLOT))?;
        self.file.write_all_at(&length.to_ne_bytes(), at as u64 + 8)?;
        Ok(self.file.write_all_at(&inode.to_ne_bytes(), at as u64)?)
    }

    /// Looks an inode up in the hash table, with linear probing. Returns the offset of its slot or of a free one, and
    /// whether the slot is in use. Returns `None` if other inodes occupy all `PROBES` slots that are tried.
    fn find_slot(&self, inode: u64) -> Result<Option<(usize, bool)>> {
        for probe in 0..PROBES {
            let at = SLOTS_AT + (first_slot(inode) + probe) % SLOTS * 16;
            match self.read(at)? {
                found if found == inode => return Ok(Some((at, true))),
                0 => return Ok(Some((at, false))),
                _other => {}
            }
        }
        Ok(None)
    }
}

fn list_files(root: &Path) -> Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut found = Vec::new();
    for path in crate::files::walk(root)? {
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_file() {
            found.push((path, metadata));
        }
    }
    Ok(found)
}
