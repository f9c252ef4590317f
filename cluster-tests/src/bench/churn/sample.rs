//! [`Sample`]: the memory, disk space, file descriptors and CPU time that one replica uses in a pause of the churn run.
//! The *churn run* is a test for leaks, which creates and deletes objects for hours.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use procfs::FromRead;
use procfs::process::Schedstat;
use serde::Serialize;

use crate::cluster::{Cluster, text};
use crate::files;
use crate::wait::until;

const MIB: f64 = 1_048_576.0;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Sample {
    pub replica: u16,
    pub resident_mib: f64,
    pub allocated_mib: f64,
    /// The memory of each part of the replica, from the metric `quiltd_memory_bytes`.
    pub parts_mib: BTreeMap<String, f64>,
    pub descriptors: f64,
    /// The size of the data directory without scheduled backups, whose number grows for days.
    pub disk_mib: f64,
    pub idle_cpu_ms_per_second: f64,
    /// How many times as much CPU time idling costs on this host as at the first sample, if that was measured.
    pub host_slowdown: Option<f64>,
    /// Stored objects other than Events, which are kept for an hour.
    pub objects: f64,
}

impl Sample {
    /// Measures the CPU time for as long as `idle`, and then everything else.
    pub async fn take(cluster: &Cluster, replica: u16, idle: Duration) -> Result<Self> {
        let idle_cpu_ms_per_second = measure_cpu(cluster.process(replica)?.pid()?, idle).await?;

        // The measurement is retried, since a file can be deleted while the directory is read.
        let data_dir = &cluster.replica(replica)?.data_dir;
        let disk_bytes = until("the data directory is measured", || async { measure_disk(data_dir) }).await?;

        let metrics = text(&cluster.admin(replica)?.wait_for("/metrics", 200).await?);
        let read_value = |name| anyhow::Ok(read_series(&metrics, name)?.into_values().sum::<f64>());
        let parts = read_series(&metrics, "quiltd_memory_bytes")?;
        let mut objects = read_series(&metrics, "apiserver_storage_objects")?;
        objects.remove("events");

        Ok(Self {
            replica,
            resident_mib: read_value("process_resident_memory_bytes")? / MIB,
            allocated_mib: read_value("quiltd_allocator_allocated_bytes")? / MIB,
            parts_mib: parts.into_iter().map(|(part, bytes)| (part, bytes / MIB)).collect(),
            descriptors: read_value("process_open_fds")?,
            disk_mib: disk_bytes as f64 / MIB,
            idle_cpu_ms_per_second,
            host_slowdown: None,
            objects: objects.into_values().sum(),
        })
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replica, resident_mib, allocated_mib, descriptors, disk_mib, objects, .. } = self;
        write!(f, "replica {replica}: {objects} objects, {descriptors} descriptors, disk {disk_mib:.0} MiB, ")?;
        write!(f, "idle CPU {:.1} ms/s, ", self.idle_cpu_ms_per_second)?;
        if let Some(slowdown) = self.host_slowdown {
            write!(f, "host slowdown {slowdown:.2}, ")?;
        }
        write!(f, "resident {resident_mib:.0} MiB, allocated {allocated_mib:.1} MiB:")?;
        self.parts_mib.iter().try_for_each(|(part, mib)| write!(f, " {part}={mib:.1}"))
    }
}

/// Returns the values of a metric by the value of their first label. It is an error if there is none.
pub fn read_series(metrics: &str, name: &str) -> Result<BTreeMap<String, f64>> {
    let mut series = BTreeMap::new();
    for line in metrics.lines().filter(|line| line.split(['{', ' ']).next() == Some(name)) {
        let label = line.split('"').nth(1).unwrap_or_default();
        let (_, value) = line.rsplit_once(' ').context("a series has no value")?;
        series.insert(label.to_owned(), value.parse()?);
    }

    ensure!(!series.is_empty(), "the replica has no metric {name}");
    Ok(series)
}

/// Returns the size of a data directory without backups. An SST file that a Raft snapshot shares with the live RocksDB
/// database counts twice, so that the sum does not depend on the age of the snapshot.
fn measure_disk(data_dir: &Path) -> Result<u64> {
    let backups = data_dir.join("backups");
    let paths = files::walk(data_dir)?;
    paths.iter().filter(|path| !path.starts_with(&backups)).map(|path| Ok(path.symlink_metadata()?.len())).sum()
}

/// Returns the milliseconds of CPU time that a process uses per second. It adds up the times of the threads, because
/// the kernel reports the time of a whole process only in steps of 10 ms.
pub(super) async fn measure_cpu(pid: u32, duration: Duration) -> Result<f64> {
    let began = Instant::now();
    let before = read_thread_times(pid)?;
    tokio::time::sleep(duration).await;

    let mut used = Duration::ZERO;
    for (thread, time) in read_thread_times(pid)? {
        used += time.saturating_sub(before.get(&thread).copied().unwrap_or_default());
    }
    Ok(1_000.0 * used.div_duration_f64(began.elapsed()))
}

fn read_thread_times(pid: u32) -> Result<BTreeMap<PathBuf, Duration>> {
    let mut times = BTreeMap::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).context("the replica has ended")? {
        let path = thread?.path().join("schedstat");
        // The thread may just have ended.
        let Ok(statistics) = Schedstat::from_file(&path) else { continue };
        times.insert(path, Duration::from_nanos(statistics.sum_exec_runtime));
    }

    ensure!(times.values().any(|time| !time.is_zero()), "this kernel does not report the CPU time of threads");
    Ok(times)
}
