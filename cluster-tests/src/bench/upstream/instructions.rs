//! Counts the CPU instructions of a single replica with callgrind. The counts hardly depend on the machine or on its
//! load, so they can be compared with recorded ones.

use std::cell::Cell;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

pub(super) const UNIT: &str = "thousand instructions";

/// Writes a script that runs `quiltd` and its children under callgrind. Counting is off until `Counter::start`, so that
/// quiltd starts sooner.
pub(super) fn write_wrapper(quiltd: &Path, directory: &Path) -> Result<PathBuf> {
    let path = directory.join("counted-quiltd");
    let flags = "--tool=callgrind --trace-children=yes --instr-atstart=no";
    let quiltd = quiltd.display();
    let directory = directory.display();
    let command = format!("valgrind {flags} --callgrind-out-file='{directory}/callgrind.%p' '{quiltd}'");

    std::fs::write(&path, format!("#!/bin/sh\nexec {command} \"$@\"\n"))?;
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755))?;
    Ok(path)
}

/// Counts the instructions of a process that was started by the script that [`write_wrapper`] writes.
pub(super) struct Counter {
    pid: u32,
    directory: PathBuf,
    /// The number of callgrind's dumps, and the sum of their totals.
    dumped: Cell<(usize, f64)>,
}

impl Counter {
    pub(super) fn new(pid: u32, directory: &Path) -> Self {
        Self { pid, directory: directory.to_owned(), dumped: Cell::default() }
    }

    fn ask_callgrind(&self, command: &[&str]) -> Result<()> {
        let output = Command::new("vgdb").arg(format!("--pid={}", self.pid)).args(command).output();
        let output = output.context("vgdb cannot be started: install valgrind")?;
        ensure!(output.status.success(), "vgdb {command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    pub(super) fn start(&self) -> Result<()> {
        self.ask_callgrind(&["instrumentation", "on"])
    }

    /// Returns the thousands of instructions of all threads since the start.
    pub(super) fn read(&self) -> Result<f64> {
        self.ask_callgrind(&["dump"])?;
        let (dumps, sum) = self.dumped.get();
        let path = self.directory.join(format!("callgrind.{}.{}", self.pid, dumps + 1));
        let dump = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let total = dump.lines().rev().find_map(|line| line.strip_prefix("totals: ")).context("a dump has a total")?;

        let sum = sum + total.parse::<f64>()? / 1e3;
        self.dumped.set((dumps + 1, sum));
        Ok(sum)
    }
}
