//! Tests the fault shim: a library that is preloaded into a process to inject faults of its disk and clock. The tests
//! run ordinary programs such as `dd` and `date` under it, and check that each fault has its effect.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::fault::shim::Shim;
use cluster_tests::fault::{Calls, Clock, Tail};
use cluster_tests::wait::until;
use quilt_test_support::Rng;
use tempfile::TempDir;

/// A shim, and the temporary directory whose subdirectory `data` it affects.
struct ShimmedDirectory {
    directory: TempDir,
    shim: Shim,
}

impl ShimmedDirectory {
    fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::create_dir(directory.path().join("data"))?;
        fs::write(directory.path().join("data/before"), "was there before")?;
        let shim = Shim::new(&binary::shim()?, &directory.path().join("control"), &directory.path().join("data"))?;
        Ok(Self { directory, shim })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join("data").join(name)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new(program);
        command.args(arguments).envs(self.shim.environment()).current_dir(self.directory.path());
        command.output().with_context(|| format!("{program} cannot be run"))
    }

    /// Appends `bytes` bytes to a file.
    fn append(&self, name: &str, bytes: u32, sync: Sync) -> Result<Output> {
        let to = format!("of={}", self.file(name).display());
        let count = format!("count={bytes}");
        let conv = if sync == Sync::Yes { "conv=notrunc,fsync" } else { "conv=notrunc" };
        self.run("dd", &["if=/dev/urandom", &to, "bs=1", &count, "oflag=append", conv])
    }

    fn length(&self, name: &str) -> u64 {
        fs::metadata(self.file(name)).map_or(0, |about| about.len())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sync {
    Yes,
    No,
}

/// A power cut leaves what was synced of each file, also of a renamed one, and all of a file that existed before the
/// shim was set up.
#[test]
fn a_power_cut_drops_what_was_not_synced() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    ensure!(bench.append("log", 100, Sync::Yes)?.status.success());
    ensure!(bench.append("log", 50, Sync::No)?.status.success());
    ensure!(bench.append("never", 70, Sync::No)?.status.success());
    fs::rename(bench.file("log"), bench.file("renamed"))?;
    ensure!(bench.shim.syncs()? == 1);

    let dropped = bench.shim.power_cut(Tail::Dropped, &mut Rng::new(1))?;
    ensure!(bench.length("renamed") == 100, "{dropped:?}");
    ensure!(bench.length("never") == 0, "{dropped:?}");
    ensure!(dropped.files == 2, "{dropped:?}");
    ensure!(dropped.bytes == 120, "{dropped:?}");
    ensure!(fs::read_to_string(bench.file("before"))? == "was there before");
    ensure!(bench.shim.power_cut(Tail::Dropped, &mut Rng::new(1))?.files == 0, "what survived is durable");
    Ok(())
}

/// After a power cut with `Tail::Torn`, a file keeps everything that was synced and a part of the rest.
#[test]
fn a_torn_write_keeps_what_was_synced() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    ensure!(bench.append("log", 1_000, Sync::Yes)?.status.success());
    ensure!(bench.append("log", 9_000, Sync::No)?.status.success());
    let whole = fs::read(bench.file("log"))?;

    bench.shim.power_cut(Tail::Torn, &mut Rng::new(3))?;
    let left = fs::read(bench.file("log"))?;
    ensure!((1_000..10_000).contains(&left.len()), "{} bytes are left", left.len());
    ensure!(left[..1_000] == whole[..1_000], "{} bytes are left", left.len());
    Ok(())
}

/// Only the n-th sync fails. The data that it should have made durable stays lost, even if later syncs succeed.
#[test]
fn a_failed_sync_loses_data() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    bench.shim.fail_sync(2)?;

    ensure!(bench.append("log", 10, Sync::Yes)?.status.success());
    let failed = bench.append("log", 10, Sync::Yes)?;
    ensure!(!failed.status.success());
    ensure!(String::from_utf8_lossy(&failed.stderr).contains("Input/output error"));
    ensure!(bench.append("log", 10, Sync::Yes)?.status.success());
    ensure!(bench.length("log") == 30);

    bench.shim.power_cut(Tail::Dropped, &mut Rng::new(1))?;
    ensure!(bench.length("log") == 10);
    Ok(())
}

/// A full disk refuses what does not fit, and accepts it once there is space. Other directories are not affected.
#[test]
fn a_full_disk_refuses() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    bench.shim.leave_space(100)?;
    ensure!(bench.append("log", 90, Sync::No)?.status.success());

    let refused = bench.append("log", 90, Sync::No)?;
    ensure!(!refused.status.success());
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("No space left"));
    ensure!(bench.length("log") == 100);
    ensure!(bench.run("dd", &["if=/dev/zero", "of=elsewhere", "bs=1000", "count=1"])?.status.success());

    bench.shim.heal()?;
    ensure!(bench.append("log", 90, Sync::No)?.status.success());
    Ok(())
}

#[test]
fn a_slow_disk_is_slow() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    bench.shim.slow_syncs(Duration::from_millis(300))?;

    let begun = Instant::now();
    ensure!(bench.append("log", 10, Sync::Yes)?.status.success());
    ensure!(begun.elapsed() >= Duration::from_millis(300));
    Ok(())
}

/// The wall clock jumps, stops and drifts, and is right again in the end.
#[test]
fn clocks_are_wrong() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    let shown =
        || -> Result<f64> { Ok(String::from_utf8(bench.run("date", &["+%s.%N"])?.stdout)?.trim().parse::<f64>()?) };
    let truth = || SystemTime::now().duration_since(UNIX_EPOCH).map(|since| since.as_secs_f64());
    // Returns a lower and an upper bound of the shimmed clock's offset. `date` runs between two readings of the true
    // clock, so the bounds hold however slow the machine is.
    let measure_offset = || -> Result<(f64, f64)> {
        let before = truth()?;
        let shown = shown()?;
        let after = truth()?;
        Ok((shown - after, shown - before))
    };
    let check_offset = |expected: f64| -> Result<()> {
        let (least, most) = measure_offset()?;
        ensure!((least - 1.0..most + 1.0).contains(&expected), "off by {least} to {most} s instead of {expected}");
        Ok(())
    };
    check_offset(0.0)?;

    bench.shim.set_clock(Some(Clock::Jump(86_400)))?;
    check_offset(86_400.0)?;
    bench.shim.set_clock(Some(Clock::Jump(-86_400)))?;
    check_offset(-86_400.0)?;

    bench.shim.set_clock(Some(Clock::Frozen))?;
    let stands = shown()?;
    std::thread::sleep(Duration::from_millis(200));
    ensure!((shown()? - stands).abs() < 0.000_1);

    bench.shim.set_clock(Some(Clock::Drift(1_000)))?;
    std::thread::sleep(Duration::from_millis(500));
    let (_, most) = measure_offset()?;
    ensure!(most > 4.0, "ten times as fast for half a second, off by {most}");

    bench.shim.set_clock(None)?;
    check_offset(0.0)?;
    Ok(())
}

/// The tests can detect whether a process runs with the shim.
#[test]
fn the_shim_can_be_detected() -> Result<()> {
    let bench = ShimmedDirectory::new()?;
    ensure!(bench.shim.check_loaded(1).is_err());

    let mut child = Command::new("sleep").arg("60").envs(bench.shim.environment()).spawn()?;
    let begun = Instant::now();
    while bench.shim.check_loaded(child.id()).is_err() && begun.elapsed() < Duration::from_secs(20) {
        std::thread::sleep(Duration::from_millis(10));
    }

    let loaded = bench.shim.check_loaded(child.id());
    child.kill()?;
    child.wait()?;
    loaded
}

/// Only the chosen calls hang, and they return when `Shim::heal` ends the fault.
#[tokio::test]
async fn calls_hang() -> Result<()> {
    let read = "dd if=data/before of=/dev/null status=none".to_owned();
    let sync = |name| format!("dd if=/dev/zero of=$QUILT_FAULT_ROOT/{name} count=1 conv=fsync status=none");

    for (calls, returns, hangs) in [
        (Calls::Reads, sync("log"), read.clone()),
        (Calls::ReadsAndSyncs, "cat /proc/self/stat".to_owned(), sync("log")),
        (Calls::Flushes, format!("{read} && {}", sync("1.sst")), sync("state/1/1.sst")),
    ] {
        let bench = ShimmedDirectory::new()?;
        fs::create_dir_all(bench.file("state/1"))?;
        bench.shim.hang_calls(calls)?;
        ensure!(bench.run("sh", &["-c", &returns])?.status.success(), "{returns}");

        let mut shell = Command::new("sh");
        let mut hung =
            shell.args(["-c", &hangs]).envs(bench.shim.environment()).current_dir(&bench.directory).spawn()?;
        until(&hangs, || async { (bench.shim.count_hung_calls()? == 1).then_some(()).context("no call hangs") })
            .await?;
        ensure!(hung.try_wait()?.is_none(), "{hangs}");

        bench.shim.heal()?;
        ensure!(hung.wait()?.success(), "{hangs}");
    }
    Ok(())
}
