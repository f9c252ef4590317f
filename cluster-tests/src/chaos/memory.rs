//! [`Memory`]: records the peak memory of the harness and of each replica for every minute of a run, so that leaks show
//! in the report.

use std::collections::BTreeMap;

use procfs::FromRead;
use procfs::process::StatM;
use serde::Serialize;

const MINUTE_MS: u64 = 60_000;
/// The number of parts into which a run is divided to show growth.
const PARTS: usize = 4;
/// The shortest run that says anything about growth.
const MINUTES_MIN: usize = 8;

/// The peak resident memory within one minute, in MiB.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Minute {
    pub harness: u64,
    /// The peak of each replica, keyed by its id.
    pub replicas: BTreeMap<u16, u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Memory {
    minutes: Vec<Minute>,
}

impl Memory {
    /// Adds a sample of all processes.
    pub(super) fn add_sample(&mut self, at_ms: u64, harness: u64, replicas: &BTreeMap<u16, u64>) {
        let minute = usize::try_from(at_ms / MINUTE_MS).unwrap_or(usize::MAX);
        // At most one minute is added for each sample, so that a clock that jumps cannot add many.
        if self.minutes.len() <= minute {
            self.minutes.push(Minute::default());
        }

        let Some(last) = self.minutes.last_mut() else { return };
        last.harness = last.harness.max(harness);
        for (id, mib) in replicas {
            let peak = last.replicas.entry(*id).or_default();
            *peak = (*peak).max(*mib);
        }
    }

    /// Returns the peaks in each quarter of the run: those of the harness, and those of the largest replica. Returns
    /// `None` for a short run.
    #[must_use]
    pub fn quarters(&self) -> Option<(Vec<u64>, Vec<u64>)> {
        if self.minutes.len() < MINUTES_MIN {
            return None;
        }

        let peaks = |value: fn(&Minute) -> u64| {
            let quarters = self.minutes.chunks(self.minutes.len().div_ceil(PARTS));
            quarters.map(|minutes| minutes.iter().map(value).max().unwrap_or(0)).collect()
        };
        let largest = |minute: &Minute| minute.replicas.values().copied().max().unwrap_or(0);
        Some((peaks(|minute| minute.harness), peaks(largest)))
    }
}

/// Returns the resident memory of a process in MiB, or `None` if it does not run.
pub(super) fn resident_mib(process: u32) -> Option<u64> {
    let pages = StatM::from_file(format!("/proc/{process}/statm")).ok()?.resident;
    Some(pages * procfs::page_size() / (1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peak of each minute is kept, and in a long run that of each quarter is reported.
    #[test]
    fn memory_is_reported_by_quarter() {
        let mut memory = Memory::default();
        for minute in 0..10_u64 {
            for mib in [minute, 20 + minute, 3] {
                memory.add_sample(minute * MINUTE_MS + mib, 2 * mib, &BTreeMap::from([(1, mib), (2, 5)]));
            }
        }

        assert_eq!(memory.minutes.len(), 10);
        assert_eq!(memory.minutes[4], Minute { harness: 48, replicas: BTreeMap::from([(1, 24), (2, 5)]) });
        assert_eq!(memory.quarters(), Some((vec![44, 50, 56, 58], vec![22, 25, 28, 29])));

        memory.minutes.truncate(MINUTES_MIN - 1);
        assert_eq!(memory.quarters(), None);

        assert!(resident_mib(std::process::id()).is_some_and(|mib| mib > 0));
    }
}
