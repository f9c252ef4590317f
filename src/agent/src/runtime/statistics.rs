//! [`Statistics`]: the kernel's counters of CPU, memory, disk and network use for a container, a pod or the host.

use std::collections::BTreeMap;

/// A counter or limit of a cgroup. Times are in nanoseconds, and sizes in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Counter {
    CpuTime,
    UserTime,
    SystemTime,
    Periods,
    ThrottledPeriods,
    ThrottledTime,
    Shares,
    Quota,
    Period,
    /// The memory in use, including the files that the kernel caches.
    Memory,
    /// The memory in use, without the cached files that were not used for a while.
    WorkingSet,
    InactiveFiles,
    Resident,
    Cache,
    MappedFiles,
    Swap,
    MemoryPeak,
    MemoryLimit,
    /// How often the memory has reached its limit.
    LimitHits,
    OomKills,
    PageFaults,
    MajorPageFaults,
    Threads,
    /// The size of a container's writable layer: what it has written outside its volumes.
    Layer,
}

/// The counters of one cgroup. A counter that the kernel lacks, or a limit that is not set, is missing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Statistics {
    /// The path of the cgroup.
    pub(crate) id: String,
    pub(crate) counters: BTreeMap<Counter, u64>,
    /// The reads, the writes, the bytes read and the bytes written, by the path of the device.
    pub(crate) disks: BTreeMap<String, [u64; 4]>,
    /// The bytes, packets, errors and drops received, followed by those sent, by the name of the interface.
    pub(crate) interfaces: BTreeMap<String, [u64; 8]>,
}

#[derive(Debug, Default)]
pub(crate) struct AllStatistics {
    /// All pods together.
    pub(crate) together: Option<Statistics>,
    /// Each pod, by its uid.
    pub(crate) pods: BTreeMap<String, Statistics>,
    /// Each container, by its ID.
    pub(crate) containers: BTreeMap<String, Statistics>,
}

impl Statistics {
    pub(crate) fn get(&self, counter: Counter) -> Option<u64> {
        self.counters.get(&counter).copied()
    }
}

/// Reads the counters of the interfaces in the network namespace of a process, without the loopback interface and the
/// `veth` interfaces, which connect the host to its pods.
pub(crate) fn read_interfaces(pid: &str) -> BTreeMap<String, [u64; 8]> {
    parse_interfaces(&std::fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default())
}

/// Parses `/proc/PID/net/dev`. The `procfs` crate is not used, for two reasons. It loses the order of the interfaces,
/// and this function keeps only the first 32. It also rejects the whole table if a pod puts Unicode white space into
/// one name.
fn parse_interfaces(table: &str) -> BTreeMap<String, [u64; 8]> {
    let parse = |line: &str| {
        let (name, numbers) =
            line.trim().rsplit_once(':').filter(|(name, _)| *name != "lo" && !name.starts_with("veth"))?;
        let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        Some((name.to_owned(), [numbers.get(..4)?, numbers.get(8..12)?].concat().try_into().ok()?))
    };

    // A pod may add any number of interfaces to its own network, with any names. So keep only plain names, and at most
    // 32 interfaces.
    let is_plain =
        |(name, _): &(String, _)| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    table.lines().filter_map(parse).filter(is_plain).take(32).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_have_both_directions() {
        let table = "Inter-| Receive | Transmit\n face |bytes packets\n    lo: 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9\n  \
            eth0:1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\na\"b: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        assert_eq!(parse_interfaces(table), [("eth0".to_owned(), [1, 2, 3, 4, 5, 6, 7, 8])].into());
    }
}
