//! Reads the counters of a cgroup, such as CPU time and memory, in the same units for cgroup v1 and v2.

use std::collections::BTreeMap;

use super::Cgroups;
use crate::host::facts::read_text;
use crate::runtime::statistics::{Counter, Statistics};

/// Where a counter is found: the file, whose name begins with its controller; a key; and the factor that converts the
/// value to the counter's unit. The key is the first word of the line, or the index of the word in a file of one line.
type CounterSource = (&'static str, &'static str, u64);

/// The nanoseconds in the unit of `cpuacct.stat`, which counts hundredths of a second.
const TICK: u64 = 10_000_000;
/// With cgroup v1, the kernel shows the absence of a limit as a number above this one.
const UNLIMITED: u64 = 1 << 62;

/// Each counter with its source in cgroup v1 and in cgroup v2.
const SOURCES: [(Counter, CounterSource, CounterSource); 22] = [
    (Counter::CpuTime, ("cpuacct.usage", "0", 1), ("cpu.stat", "usage_usec", 1000)),
    (Counter::UserTime, ("cpuacct.stat", "user", TICK), ("cpu.stat", "user_usec", 1000)),
    (Counter::SystemTime, ("cpuacct.stat", "system", TICK), ("cpu.stat", "system_usec", 1000)),
    (Counter::Periods, ("cpu.stat", "nr_periods", 1), ("cpu.stat", "nr_periods", 1)),
    (Counter::ThrottledPeriods, ("cpu.stat", "nr_throttled", 1), ("cpu.stat", "nr_throttled", 1)),
    (Counter::ThrottledTime, ("cpu.stat", "throttled_time", 1), ("cpu.stat", "throttled_usec", 1000)),
    (Counter::Shares, ("cpu.shares", "0", 1), ("cpu.weight", "0", 1)),
    (Counter::Quota, ("cpu.cfs_quota_us", "0", 1000), ("cpu.max", "0", 1000)),
    (Counter::Period, ("cpu.cfs_period_us", "0", 1000), ("cpu.max", "1", 1000)),
    (Counter::Memory, ("memory.usage_in_bytes", "0", 1), ("memory.current", "0", 1)),
    (Counter::InactiveFiles, ("memory.stat", "total_inactive_file", 1), ("memory.stat", "inactive_file", 1)),
    (Counter::Resident, ("memory.stat", "total_rss", 1), ("memory.stat", "anon", 1)),
    (Counter::Cache, ("memory.stat", "total_cache", 1), ("memory.stat", "file", 1)),
    (Counter::MappedFiles, ("memory.stat", "total_mapped_file", 1), ("memory.stat", "file_mapped", 1)),
    (Counter::Swap, ("memory.stat", "total_swap", 1), ("memory.swap.current", "0", 1)),
    (Counter::MemoryPeak, ("memory.max_usage_in_bytes", "0", 1), ("memory.peak", "0", 1)),
    (Counter::MemoryLimit, ("memory.limit_in_bytes", "0", 1), ("memory.max", "0", 1)),
    (Counter::LimitHits, ("memory.failcnt", "0", 1), ("memory.events", "max", 1)),
    (Counter::OomKills, ("memory.oom_control", "oom_kill", 1), ("memory.events", "oom_kill", 1)),
    (Counter::PageFaults, ("memory.stat", "total_pgfault", 1), ("memory.stat", "pgfault", 1)),
    (Counter::MajorPageFaults, ("memory.stat", "total_pgmajfault", 1), ("memory.stat", "pgmajfault", 1)),
    (Counter::Threads, ("pids.current", "0", 1), ("pids.current", "0", 1)),
];

impl Cgroups {
    /// Reads those of the `wanted` counters that the cgroup has. The working set is added if the memory and the
    /// inactive files are both read.
    pub(in crate::runtime::cri) fn read(&self, cgroup: &str, wanted: &[Counter]) -> Statistics {
        let mut files = BTreeMap::new();
        let mut counters = BTreeMap::new();
        for (counter, v1, v2) in SOURCES.into_iter().filter(|(counter, ..)| wanted.contains(counter)) {
            let (file, key, factor) = if self.is_v2 { v2 } else { v1 };
            let text: &String = files.entry(file).or_insert_with(|| self.read_file(cgroup, file));
            let word = match key.parse() {
                Ok(number) => text.split(' ').nth(number),
                Err(_) => text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')),
            };

            let value = word.and_then(|word| word.parse::<u64>().ok()).filter(|value| *value < UNLIMITED);
            if let Some(value) = value {
                counters.insert(counter, value.saturating_mul(factor));
            }
        }

        // Convert the CPU weight of cgroup v2 to the shares of cgroup v1.
        if self.is_v2
            && let Some(weight) = counters.get_mut(&Counter::Shares)
        {
            *weight = 2 + weight.saturating_sub(1) * 262_142 / 9999;
        }
        if let Some((all, inactive)) = counters.get(&Counter::Memory).zip(counters.get(&Counter::InactiveFiles)) {
            counters.insert(Counter::WorkingSet, all.saturating_sub(*inactive));
        }

        Statistics { id: cgroup.to_owned(), counters, ..Statistics::default() }
    }

    /// Reads all counters of a cgroup, including its disk I/O.
    pub(in crate::runtime::cri) fn read_all(&self, cgroup: &str) -> Statistics {
        let mut statistics = self.read(cgroup, &SOURCES.map(|(counter, ..)| counter));

        let columns = if self.is_v2 {
            ["rios=", "wios=", "rbytes=", "wbytes="].map(|key| ("io.stat", key))
        } else {
            let count = "blkio.throttle.io_serviced_recursive";
            let bytes = "blkio.throttle.io_service_bytes_recursive";
            [(count, "Read "), (count, "Write "), (bytes, "Read "), (bytes, "Write ")]
        };

        for (column, (file, key)) in columns.into_iter().enumerate() {
            for line in self.read_file(cgroup, file).lines() {
                let number = line.split_once(key).and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
                if let Some((number, (device, _))) = number.zip(line.split_once(' ')) {
                    statistics.disks.entry(name_device(device)).or_default()[column] = number;
                }
            }
        }

        statistics
    }

    /// Returns the host's PID of one process in the cgroup.
    pub(in crate::runtime::cri) fn find_process(&self, cgroup: &str) -> Option<String> {
        Some(read_text(self.locate("memory", cgroup).join("cgroup.procs"))?.lines().next()?.to_owned())
    }

    fn read_file(&self, cgroup: &str, file: &str) -> String {
        read_text(self.locate(file.split('.').next().unwrap_or_default(), cgroup).join(file)).unwrap_or_default()
    }
}

/// Returns the path of a block device from its numbers, such as `/dev/sda` for `8:0`.
fn name_device(numbers: &str) -> String {
    let path = std::fs::read_link(format!("/sys/dev/block/{numbers}")).ok();
    path.and_then(|path| Some(format!("/dev/{}", path.file_name()?.display()))).unwrap_or_else(|| numbers.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_give_the_same_counters() {
        let v1 = [
            ("cpuacct/a/cpuacct.usage", "7000\n"),
            ("cpu/a/cpu.stat", "nr_periods 5\nnr_throttled 2\nthrottled_time 3000\n"),
            ("cpu/a/cpu.shares", "2\n"),
            ("cpu/a/cpu.cfs_quota_us", "-1\n"),
            ("cpu/a/cpu.cfs_period_us", "100000\n"),
            ("memory/a/memory.usage_in_bytes", "100\n"),
            ("memory/a/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/a/memory.stat", "rss 1\ntotal_rss_huge 9\ntotal_rss 60\ntotal_inactive_file 30\n"),
            ("memory/a/memory.oom_control", "oom_kill_disable 0\noom_kill 1\n"),
            ("blkio/a/blkio.throttle.io_serviced_recursive", "999:9 Read 1\n999:9 Write 2\n999:9 Total 3\nTotal 3\n"),
            ("blkio/a/blkio.throttle.io_service_bytes_recursive", "999:9 Read 10\n999:9 Write 20\n"),
        ];
        let v2 = [
            ("a/cpu.stat", "usage_usec 7\nnr_periods 5\nnr_throttled 2\nthrottled_usec 3\n"),
            ("a/cpu.weight", "1\n"),
            ("a/cpu.max", "max 100000\n"),
            ("a/memory.current", "100\n"),
            ("a/memory.max", "max\n"),
            ("a/memory.stat", "anon_thp 9\nanon 60\ninactive_file 30\n"),
            ("a/memory.events", "oom 4\noom_kill 1\n"),
            ("a/io.stat", "999:9 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
        ];

        let [one, two] = [(&v1[..], false), (&v2[..], true)].map(|(files, is_v2)| {
            let mount = tempfile::tempdir().expect("a directory");
            for (file, content) in files {
                let file = mount.path().join(file);
                std::fs::create_dir_all(file.parent().expect("a parent"))
                    .and_then(|()| std::fs::write(file, content))
                    .expect("written");
            }
            Cgroups { mount: mount.path().into(), root: String::new(), is_v2, uses_systemd: false }.read_all("/a")
        });

        assert_eq!(one.counters, two.counters);
        assert_eq!(one.disks, two.disks);
        let counters = [
            Counter::CpuTime,
            Counter::WorkingSet,
            Counter::Resident,
            Counter::OomKills,
            Counter::Quota,
            Counter::MemoryLimit,
        ];
        assert_eq!(counters.map(|counter| one.get(counter)), [Some(7000), Some(70), Some(60), Some(1), None, None]);
        assert_eq!(one.disks["999:9"], [1, 2, 10, 20]);
    }
}
