//! Parses the thresholds of `--eviction-hard`, and reads the *signals* that they refer to: how much memory, disk space,
//! inodes or process IDs the node has available.

use std::path::Path;

use quilt_api_types::agents::Pressure;
use quilt_values::quantity::{Format, Quantity};

use crate::host::facts::{count_threads, memory_line, read_pid_max, read_text};

pub(super) const DEFAULT: &str = "memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%";
/// The names of the signals. `nodefs` and `imagefs` are the same, because images are on the same file system as pods.
const SIGNALS: [(&str, Resource); 6] = [
    ("memory.available", Resource::Memory),
    ("nodefs.available", Resource::Disk),
    ("nodefs.inodesFree", Resource::Inodes),
    ("imagefs.available", Resource::Disk),
    ("imagefs.inodesFree", Resource::Inodes),
    ("pid.available", Resource::Pids),
];

/// A resource that the node can run out of. The variants are in the order in which shortages are relieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Memory,
    Disk,
    Inodes,
    Pids,
}

impl Resource {
    /// Returns the name that messages and the requests of containers use.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub(super) fn pressure(self) -> Pressure {
        match self {
            Self::Memory => Pressure::Memory,
            Self::Disk | Self::Inodes => Pressure::Disk,
            Self::Pids => Pressure::Pid,
        }
    }

    pub(super) fn quantity(self, amount: u64) -> Quantity {
        let format = if self <= Self::Disk { Format::BinarySi } else { Format::DecimalSi };
        Quantity::whole(i64::try_from(amount).unwrap_or(i64::MAX), format)
    }

    /// Reads the available amount and the total amount.
    pub(super) fn read(self, data_dir: &Path) -> Option<(u64, u64)> {
        let disk = || rustix::fs::statvfs(data_dir).ok();

        match self {
            Self::Memory => {
                let meminfo = read_text("/proc/meminfo")?;
                Some((memory_line(&meminfo, "MemAvailable:")? * 1024, memory_line(&meminfo, "MemTotal:")? * 1024))
            }
            Self::Disk => disk().map(|disk| (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)),
            Self::Inodes => disk().map(|disk| (disk.f_ffree, disk.f_files)),
            Self::Pids => {
                let threads_max = procfs::sys::kernel::threads_max().ok()?;
                let total = read_pid_max()?.min(threads_max.into());
                let used = count_threads()?;
                Some((total.saturating_sub(used), total))
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Minimum {
    Amount(u64),
    /// A share of the total, in billionths of a percent.
    Share(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Threshold {
    pub(super) resource: Resource,
    minimum: Minimum,
}

/// A resource of which less is available than its threshold demands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shortage {
    pub(super) resource: Resource,
    pub(super) minimum: u64,
    pub(super) available: u64,
}

/// 100 %, in the unit of [`Minimum::Share`].
const WHOLE: u64 = 100_000_000_000;

impl Threshold {
    pub(super) fn minimum_of(self, total: u64) -> u64 {
        match self.minimum {
            Minimum::Amount(amount) => amount,
            Minimum::Share(share) => {
                u64::try_from(u128::from(total) * u128::from(share) / u128::from(WHOLE)).unwrap_or(total)
            }
        }
    }

    /// Returns this threshold for a resource of the size `total`, raised to `amount` if it is lower.
    pub(super) fn at_least(self, amount: u64, total: u64) -> Self {
        Self { minimum: Minimum::Amount(self.minimum_of(total).max(amount)), ..self }
    }

    /// Returns the shortage, if there is one. A total of 0 never counts as a shortage, because file systems without a
    /// limit on inodes report that total.
    pub(super) fn shortage(self, available: u64, total: u64) -> Option<Shortage> {
        let minimum = self.minimum_of(total);
        (total > 0 && available < minimum).then_some(Shortage { resource: self.resource, minimum, available })
    }
}

/// Parses `SIGNAL<AMOUNT,…`. As with a kubelet, `0%` and `100%` turn a signal off.
pub(super) fn parse(text: &str) -> Result<Vec<Threshold>, String> {
    let mut thresholds = Vec::new();
    for rule in text.split(',').map(str::trim).filter(|rule| !rule.is_empty()) {
        let Some((signal, amount)) = rule.split_once('<') else {
            return Err(format!("\"{rule}\" must be a signal, < and an amount, such as memory.available<100Mi"));
        };
        let signal = signal.trim();
        let amount = amount.trim();

        let resource = SIGNALS
            .iter()
            .find_map(|(name, resource)| (*name == signal).then_some(*resource))
            .ok_or_else(|| format!("\"{signal}\" is not a signal: use {}", SIGNALS.map(|(name, _)| name).join(", ")))?;

        let quantity = |text: &str| text.parse::<Quantity>().ok().filter(|quantity| !quantity.is_negative());
        let minimum = match amount.strip_suffix('%') {
            Some(percent) => quantity(percent)
                .and_then(|percent| u64::try_from(percent.nano()).ok())
                .filter(|share| *share <= WHOLE)
                .map(|share| Minimum::Share(share % WHOLE)),
            None => quantity(amount).map(|amount| Minimum::Amount(amount.value().unsigned_abs())),
        };
        let minimum = minimum.ok_or_else(|| {
            format!("\"{amount}\" for {signal} must be a quantity such as 100Mi, or a percentage from 0% to 100%")
        })?;

        thresholds.push(Threshold { resource, minimum });
    }

    thresholds.sort_by_key(|threshold| threshold.resource);
    Ok(thresholds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_amounts_or_shares() {
        let minimums = |text: &str, total| -> Vec<(&str, u64)> {
            let shortages = parse(text).unwrap().into_iter().filter_map(|threshold| threshold.shortage(1, total));
            shortages.map(|shortage| (shortage.resource.name(), shortage.minimum)).collect()
        };

        assert_eq!(minimums(DEFAULT, 1000), [("memory", 100 << 20), ("ephemeral-storage", 50), ("inodes", 50)]);
        assert_eq!(
            minimums("pid.available < 1k, imagefs.available<2.5%", 1000),
            [("ephemeral-storage", 25), ("pids", 1000)]
        );
        assert_eq!(minimums("nodefs.inodesFree<1k", 0), []);
        for off in ["", "nodefs.available<0%", "nodefs.available<100%", "pid.available<1"] {
            assert_eq!(minimums(off, 1000), [], "{off}");
        }
    }

    #[test]
    fn a_replica_only_ever_raises_the_threshold() {
        let share = parse("nodefs.available<5%").unwrap()[0];
        assert_eq!([0, 49, 51].map(|amount| share.at_least(amount, 1000).minimum_of(1000)), [50, 50, 51]);
    }

    #[test]
    fn errors_name_what_is_wrong() {
        for (text, wrong) in [
            ("memory.available>1Gi", "memory.available>1Gi"),
            ("memory<1Gi", "memory"),
            ("memory.available<1GB", "1GB"),
            ("memory.available<-1", "-1"),
            ("memory.available<", ""),
            ("pid.available<5,nodefs.available<101%", "101%"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(&format!("\"{wrong}\" ")), "{error}");
        }
    }

    #[test]
    fn signals_are_read() {
        for resource in [Resource::Memory, Resource::Disk, Resource::Pids] {
            let (available, total) = resource.read(&std::env::temp_dir()).unwrap();
            assert!(available > 0, "{resource:?}: {available} of {total}");
            assert!(available <= total, "{resource:?}: {available} of {total}");
        }
    }
}
