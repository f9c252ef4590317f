//! Measures how long the disk takes to sync a small write. Benchmarks use this to detect that the disk's speed has
//! changed between two measurements.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

const WRITES: usize = 40;

/// Returns the median time of a synced write of one page in `directory`.
pub fn sync_time(directory: &Path) -> Result<Duration> {
    let path = directory.join("sync-probe");
    let file = File::create(&path).with_context(|| format!("{} cannot be made", path.display()))?;
    let page = [0x5a; 4096];

    let mut times = Vec::with_capacity(WRITES);
    for n in 0..WRITES {
        let began = Instant::now();
        // Each write appends, as those of a log do.
        file.write_all_at(&page, n as u64 * 4096)?;
        file.sync_data()?;
        times.push(began.elapsed());
    }

    drop(file);
    std::fs::remove_file(&path)?;
    times.sort();
    Ok(times[WRITES / 2])
}
