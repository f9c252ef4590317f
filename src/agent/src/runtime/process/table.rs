//! [`ProcessTable`]: finds out from `/proc` which processes of this host belong to which container, and their CPU and
//! memory use.
//!
//! The processes of a container are those of its process group, and everything that they have started.

use std::collections::{BTreeMap, HashMap};

use procfs::FromRead;
use procfs::process::{Stat, StatM};
use rustix::param::page_size;

use crate::host::facts::cpu_time;
use crate::runtime::{RunId, Usage};

/// How many ancestors of a process are searched for the process group of a container.
const PARENTS_MAX: usize = 64;

/// The PID and the start time of a container's first process, which leads a process group.
pub(super) type FirstProcess = (i32, u64);

/// A process, as `/proc/PID/stat` describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Process {
    parent: i32,
    group: i32,
    /// The CPU time of the process and of its children that have exited, in clock ticks.
    ticks: u64,
    started: u64,
}

impl Process {
    fn from_stat(stat: &Stat) -> Option<Self> {
        let children_ticks = u64::try_from(stat.cutime + stat.cstime).ok()?;
        let ticks = stat.utime + stat.stime + children_ticks;
        Some(Self { parent: stat.ppid, group: stat.pgrp, ticks, started: stat.starttime })
    }
}

/// The processes of the host, by PID.
#[derive(Debug)]
pub(super) struct ProcessTable(HashMap<i32, Process>);

impl ProcessTable {
    /// All processes of this host that can be read.
    pub(super) fn read() -> Self {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        Self(pids.filter_map(|pid| Some((pid, read(pid)?))).collect())
    }

    /// Returns the processes of these containers, each with its PID and its container.
    pub(super) fn find_processes(
        &self,
        containers: impl IntoIterator<Item = FirstProcess>,
    ) -> Vec<(i32, Process, FirstProcess)> {
        // Compare the start time too, because the pid may belong to another process by now.
        let is_first = |(pid, started): &FirstProcess| self.0.get(pid).is_some_and(|it| it.started == *started);
        let groups: HashMap<i32, FirstProcess> =
            containers.into_iter().filter(is_first).map(|first| (first.0, first)).collect();
        if groups.is_empty() {
            return Vec::new();
        }

        let found =
            self.0.iter().filter_map(|(pid, process)| Some((*pid, *process, self.container(process, &groups)?)));
        found.collect()
    }

    /// The container whose process group the process or one of its parents belongs to.
    fn container(&self, process: &Process, groups: &HashMap<i32, FirstProcess>) -> Option<FirstProcess> {
        let mut at = process;
        for _ in 0..PARENTS_MAX {
            if let Some(container) = groups.get(&at.group) {
                return Some(*container);
            }
            at = self.0.get(&at.parent)?;
        }
        None
    }
}

pub(super) fn first_process(id: &RunId) -> Option<FirstProcess> {
    id.process.as_ref().map(|process| (process.pid, process.start_ticks))
}

/// The start time of a process, in clock ticks since boot.
pub(super) fn start_ticks(pid: i32) -> Option<u64> {
    Some(read(pid)?.started)
}

/// Returns the CPU and memory use of each container, by its ID.
pub(super) fn usage(running: &[RunId]) -> BTreeMap<String, Usage> {
    if running.is_empty() {
        return BTreeMap::new();
    }

    let mut containers: HashMap<FirstProcess, Used> = HashMap::new();
    for (pid, process, container) in ProcessTable::read().find_processes(running.iter().filter_map(first_process)) {
        let (resident, shared) = memory_of(pid).unwrap_or_default();
        containers.entry(container).or_default().add(process.ticks, resident, shared);
    }

    let usage = |id: &RunId| Some((id.container_id.clone(), containers.get(&first_process(id)?)?.total()));
    running.iter().filter_map(usage).collect()
}

/// What the processes of a container have used.
#[derive(Debug, Default)]
struct Used {
    ticks: u64,
    private_pages: u64,
    /// Memory that processes share is counted once.
    shared_pages: u64,
}

impl Used {
    fn add(&mut self, ticks: u64, resident: u64, shared: u64) {
        self.ticks += ticks;
        self.private_pages += resident.saturating_sub(shared);
        self.shared_pages = self.shared_pages.max(shared);
    }

    fn total(&self) -> Usage {
        let pages = self.private_pages + self.shared_pages;
        Usage { cpu_time: cpu_time(self.ticks), memory_kib: pages * (page_size() as u64 / 1024) }
    }
}

/// The resident pages of a process, and how many of them others may share.
fn memory_of(pid: i32) -> Option<(u64, u64)> {
    let pages = StatM::from_file(format!("/proc/{pid}/statm")).ok()?;
    Some((pages.resident, pages.shared))
}

fn read(pid: i32) -> Option<Process> {
    Process::from_stat(&Stat::from_file(format!("/proc/{pid}/stat")).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process belongs to a container by its own process group or by that of an ancestor. Other processes belong to
    /// none, and the search ends even if the parents form a cycle.
    #[test]
    fn processes_are_assigned_to_containers() {
        let process = |parent, group| Process { parent, group, ticks: 1, started: 5 };
        let table = ProcessTable(HashMap::from([
            (10, process(1, 10)),
            (11, process(10, 11)),
            (12, process(11, 12)),
            (13, process(1, 10)),
            (14, process(1, 14)),
            (15, process(16, 15)),
            (16, process(15, 16)),
        ]));

        let mut found: Vec<i32> = table.find_processes([(10, 5), (14, 4)]).iter().map(|(pid, ..)| *pid).collect();
        found.sort_unstable();
        assert_eq!(found, [10, 11, 12, 13], "14 was started at another time");
    }

    #[test]
    fn a_name_that_is_not_utf8_hides_no_process() {
        let named = std::thread::spawn(|| {
            std::fs::write("/proc/thread-self/comm", "abcdefghijklmnö").expect("renamed");
            read(rustix::thread::gettid().as_raw_nonzero().get()).is_some()
        });
        assert!(named.join().expect("it ends"));
    }

    #[test]
    fn shared_memory_is_counted_once() {
        let mut used = Used::default();
        used.add(rustix::param::clock_ticks_per_second(), 2, 1);
        used.add(0, 2, 1);

        let expected = Usage { cpu_time: std::time::Duration::from_secs(1), memory_kib: 3 * page_size() as u64 / 1024 };
        assert_eq!(used.total(), expected);
    }

    #[test]
    fn files_of_the_kernel_are_read() {
        let parse = |text: &str| Process::from_stat(&Stat::from_read(text.as_bytes()).ok()?);
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 100 0 0 0 3 4 5 6 20 0 1 0 999 1000 200 18446744073709551615 \
            0 0 0 0 0 0 0 0 0 0 0 0";

        assert_eq!(parse(stat), Some(Process { parent: 1, group: 7, ticks: 18, started: 999 }));
        assert_eq!(parse("7 (a) S 1"), None);
    }
}
