//! [`Case`]: the measurements of the benchmark of quiltd's key-value store, and the names of the rows that each adds to
//! the result.
//!
//! A *row* is one measured quantity in the table of results. A *slice* is a few seconds of load on one *side*: quiltd,
//! or the *peer* that it is compared with, usually etcd.

use wildmatch::WildMatchPattern;

use super::client::Freshness;
use super::counts::{LATENCY, QUANTITIES, Through};
use super::load::{SliceResult, Work};
use super::pairs::Pair;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    pub what: What,
    /// The number of concurrent clients. In a case that removes the leader, there is one writer for each server that
    /// stays up.
    pub clients: usize,
    /// The size of each value.
    pub value_bytes: usize,
}

/// What a case measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    /// Throughput, latency and cost under a load, measured in slices.
    Load(Work),
    /// Syncs of the disk per put.
    Syncs,
    /// What servers that are otherwise idle do for one put.
    CalmPut(Through),
    /// The pause in writes when the leader is lost.
    Gap(LeaderLoss),
    /// Memory and elections during one and a half million writes.
    Soak,
    /// The start of a server with a gigabyte of data.
    ColdStart,
    /// The memory of idle watches.
    IdleWatch,
    /// The CPU time and the memory of idle servers.
    Idle,
}

/// How leadership is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderLoss {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, so that its connections stay open.
    Pause,
    /// A transfer requested by an operator.
    Transfer,
}

impl LeaderLoss {
    /// Returns the names of two rows: for the typical pause, and for the longest.
    #[must_use]
    pub const fn rows(self) -> [&'static str; 2] {
        match self {
            Self::Kill => ["leader-kill", "leader-kill-max"],
            Self::Pause => ["leader-pause", "leader-pause-max"],
            Self::Transfer => ["leader-transfer", "leader-transfer-max"],
        }
    }
}

const fn case(what: What, clients: usize, value_bytes: usize) -> Case {
    Case { what, clients, value_bytes }
}

const fn load(work: Work, clients: usize, value_bytes: usize) -> Case {
    case(What::Load(work), clients, value_bytes)
}

const SMALL: usize = 256;
const LARGE: usize = 1_024;

/// All cases, in the order in which they run.
pub const ALL: [Case; 23] = [
    // Idle memory is measured first, since memory that was freed earlier would distort it.
    case(What::Idle, 0, 0),
    // These come before any load, whose compactions would count as their cost.
    case(What::CalmPut(Through::Leader), 1, SMALL),
    case(What::CalmPut(Through::Follower), 1, SMALL),
    case(What::IdleWatch, 10_000, SMALL),
    load(Work::Put, 256, SMALL),
    load(Work::Put, 256, LARGE),
    load(Work::Put, 1, SMALL),
    load(Work::Put, 64, SMALL),
    load(Work::Put, 1_000, SMALL),
    load(Work::Put, 1_000, LARGE),
    case(What::Syncs, 256, SMALL),
    case(What::Syncs, 256, LARGE),
    load(Work::Get(Freshness::Linear), 1, SMALL),
    load(Work::Get(Freshness::Linear), 64, SMALL),
    load(Work::Get(Freshness::Linear), 256, SMALL),
    load(Work::Get(Freshness::Linear), 1_000, SMALL),
    load(Work::Get(Freshness::Stale), 256, SMALL),
    load(Work::Fanout, 1_000, SMALL),
    case(What::Gap(LeaderLoss::Kill), 2, SMALL),
    case(What::Gap(LeaderLoss::Pause), 2, SMALL),
    case(What::Gap(LeaderLoss::Transfer), 3, SMALL),
    case(What::Soak, 256, LARGE),
    case(What::ColdStart, 256, LARGE),
];

/// A measured quantity of a case.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    /// The beginning of the row's name, before the number of clients and the value size.
    pub name: &'static str,
    pub unit: &'static str,
    /// Reads the quantity from the result of a slice. Returns `None` if the slice does not have it.
    pub of: fn(&SliceResult, &Case) -> Option<f64>,
}

const SERVERS: f64 = 3.0;

fn ratio(above: u64, below: u64) -> Option<f64> {
    (below > 0).then(|| above as f64 / below as f64)
}

pub(super) fn per_second(result: &SliceResult, _: &Case) -> Option<f64> {
    ratio(result.done.saturating_mul(1_000_000), result.elapsed_us)
}

pub(super) fn cpu_us(result: &SliceResult, _: &Case) -> Option<f64> {
    ratio(result.servers.cpu_us, result.done)
}

pub(super) fn client_cpu_us(result: &SliceResult, _: &Case) -> Option<f64> {
    ratio(result.client_cpu_us, result.done)
}

/// Returns the write amplification: the bytes that each server wrote to disk per byte of payload.
fn amplification(result: &SliceResult, case: &Case) -> Option<f64> {
    let payload = result.done.saturating_mul(case.value_bytes as u64);
    let ratio = ratio(result.servers.written_bytes, payload)? / SERVERS;
    (result.servers.written_bytes > 0).then_some(ratio)
}

fn permille(result: &SliceResult, permille: u64) -> Option<f64> {
    Some(result.latency.permille(permille)?.as_secs_f64() * 1_000.0)
}

pub(super) fn p50(result: &SliceResult, _: &Case) -> Option<f64> {
    permille(result, 500)
}

pub(super) fn p99(result: &SliceResult, _: &Case) -> Option<f64> {
    permille(result, 990)
}

fn p999(result: &SliceResult, _: &Case) -> Option<f64> {
    permille(result, 999)
}

macro_rules! quantities {
    ($($name:literal $unit:literal $of:ident),* $(,)?) => {
        &[$(Quantity { name: $name, unit: $unit, of: $of }),*]
    };
}
pub(super) use quantities;

impl Case {
    /// Returns the quantities that are read from each slice of load.
    #[must_use]
    pub const fn quantities(&self) -> &'static [Quantity] {
        match self.what {
            What::Load(Work::Put | Work::Fill) => quantities![
                "put" "1/s" per_second, "put-p50" "ms" p50, "put-p99" "ms" p99, "put-p999" "ms" p999,
                "cpu-us-per-put" "us" cpu_us, "bytes-written-per-payload-byte" "bytes" amplification,
                "client-cpu-us-per-put" "us" client_cpu_us,
            ],
            What::Load(Work::Get(Freshness::Linear)) => quantities![
                "get-linear" "1/s" per_second, "get-linear-p50" "ms" p50, "get-linear-p99" "ms" p99,
                "get-linear-p999" "ms" p999, "cpu-us-per-get-linear" "us" cpu_us,
            ],
            What::Load(Work::Get(Freshness::Stale)) => quantities![
                "get-stale" "1/s" per_second, "get-stale-p50" "ms" p50, "get-stale-p99" "ms" p99,
                "get-stale-p999" "ms" p999, "cpu-us-per-get-stale" "us" cpu_us,
            ],
            What::Load(Work::Fanout) => quantities![
                "watch-fanout" "1/s" per_second, "watch-fanout-p50" "ms" p50, "watch-fanout-p99" "ms" p99,
                "cpu-us-per-delivery" "us" cpu_us,
            ],
            What::Syncs | What::CalmPut(_) | What::Gap(_) => &[],
            What::Soak | What::ColdStart | What::IdleWatch | What::Idle => &[],
        }
    }

    /// Returns the number of clients and the value size, as they appear at the end of a row's name.
    #[must_use]
    pub fn size(&self) -> String {
        let value = match self.value_bytes {
            kib if kib > 0 && kib % 1_024 == 0 => format!("{}KiB", kib / 1_024),
            bytes => format!("{bytes}B"),
        };
        format!("{}c/{value}", self.clients)
    }

    /// Returns the names of the case's rows, the most important first.
    #[must_use]
    pub fn rows(&self) -> Vec<String> {
        let names: Vec<&str> = match self.what {
            What::Load(_) => self.quantities().iter().map(|quantity| quantity.name).collect(),
            What::Syncs => vec!["fsyncs-per-commit"],
            What::CalmPut(through) => {
                let endings = QUANTITIES.iter().map(|(ending, _)| *ending).chain([LATENCY]);
                return endings.map(|ending| self.name_calm_row(through, ending)).collect();
            }
            What::Gap(loss) => loss.rows().to_vec(),
            What::Soak => vec!["rss-after-1M-puts", "rss-after-1.5M-puts", "elections"],
            What::ColdStart => vec!["cold-start-1GB"],
            What::IdleWatch => vec!["kib-per-idle-watch"],
            What::Idle => vec!["idle-cpu", "idle-rss"],
        };
        names.into_iter().map(|name| format!("{name}/{}", self.size())).collect()
    }

    /// Returns the name of the row for one of the counts of a calm put.
    pub(super) fn name_calm_row(&self, through: Through, ending: &str) -> String {
        let server = match through {
            Through::Leader => "leader",
            Through::Follower => "follower",
        };
        format!("calm-put-{server}{ending}/{}", self.size())
    }

    /// Whether the case takes so long that it only runs in a full run, or if requested by name.
    #[must_use]
    pub const fn takes_long(&self) -> bool {
        matches!(self.what, What::Soak | What::ColdStart)
    }

    /// Whether any row of the case matches. `pattern` is a part of a name, with `*` for anything.
    #[must_use]
    pub fn wanted(&self, pattern: &str) -> bool {
        self.rows().iter().any(|row| matches(pattern, row))
    }
}

/// Whether a row's name contains this pattern, with `*` for anything.
pub(super) fn matches(pattern: &str, row: &str) -> bool {
    // NUL takes the place of the wildcard for one character, so that `?` is not special.
    WildMatchPattern::<'*', '\0'>::new(&format!("*{pattern}*")).matches(row)
}

/// Reads a quantity from the slices of both sides.
#[must_use]
pub fn pair(quantity: &Quantity, case: &Case, ours: &SliceResult, peer: Option<&SliceResult>) -> Option<Pair> {
    let ours = (quantity.of)(ours, case)?;
    Some(Pair { ours, peer: peer.and_then(|peer| (quantity.of)(peer, case)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows have the expected names, each once, and are found by a part of them.
    #[test]
    fn rows_have_names() {
        let mut rows: Vec<String> = ALL.iter().flat_map(Case::rows).collect();
        let count = rows.len();
        for name in [
            "put/256c/256B",
            "put/256c/1KiB",
            "get-linear/1000c/256B",
            "get-stale/256c/256B",
            "watch-fanout/1000c/256B",
            "leader-kill/2c/256B",
            "idle-cpu/0c/0B",
            "calm-put-follower/wake-ups/1c/256B",
            "leader-pause-max/2c/256B",
            "leader-transfer/3c/256B",
            "rss-after-1M-puts/256c/1KiB",
            "cold-start-1GB/256c/1KiB",
            "fsyncs-per-commit/256c/1KiB",
            "cpu-us-per-put/256c/256B",
        ] {
            assert!(rows.iter().any(|row| row == name), "{name}");
        }

        rows.sort();
        rows.dedup();
        assert_eq!(rows.len(), count);

        let found = |pattern: &str| ALL.iter().filter(|case| case.wanted(pattern)).count();
        assert_eq!(found("put/256c/256B"), 1);
        assert_eq!(found("p50/1c/"), 2);
        assert_eq!(found("get-*/256c"), 2);
        assert_eq!(found("nothing"), 0);
    }

    /// Quantities are per operation.
    #[test]
    fn quantities_are_per_operation() {
        let case = load(Work::Put, 256, 1_024);
        let mut result = SliceResult { done: 1_000, elapsed_us: 500_000, ..SliceResult::default() };
        result.servers.cpu_us = 50_000;
        result.servers.written_bytes = 3 * 5 * 1_024 * 1_000;

        let value = |name: &str| {
            let quantity = case.quantities().iter().find(|quantity| quantity.name == name).expect("named");
            (quantity.of)(&result, &case)
        };

        assert_eq!(value("put"), Some(2_000.0));
        assert_eq!(value("cpu-us-per-put"), Some(50.0));
        assert_eq!(value("bytes-written-per-payload-byte"), Some(5.0));
        assert_eq!(value("put-p50"), None);
    }
}
