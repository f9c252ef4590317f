//! Runs slices of load and compares them.
//!
//! A *slice* is a short measurement of one set of servers, run in a process of its own. Slices of quiltd and of its
//! *peer* (the system that it is compared with) alternate, and two neighbouring ones are a *pair*.
//!
//! A *case* is one kind of load. Each quantity that it measures becomes a *row* in the table of results.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::case::{self, Case, Quantity, What};
use super::client::Dial;
use super::load::{SliceResult, Spec, Work};
use super::objects::Objects;
use super::pairs::{Pair, Row};
use super::probe;
use super::servers::Servers;

/// A pair is discarded if the disk's sync times before its two slices differ by more than this factor.
const PROBE_FACTOR: u32 = 2;
/// The unmeasured start of a slice, in which connections and caches warm up.
const WARM: Duration = Duration::from_millis(750);
/// The time after the last answer in which the servers' work still counts as their usage.
pub(super) const SETTLE: Duration = Duration::from_millis(300);
/// The number of clients that write every key once.
const FILLERS: usize = 256;
/// The estimated time to start a load process.
const START: Duration = Duration::from_millis(500);

// The limits below which a run is not shortened to fit into a given time.
const LENGTH_MIN: Duration = Duration::from_secs(2);
const PAIRS_MIN: usize = 3;

/// The settings of all slices of a run.
#[derive(Clone, Debug)]
pub struct Slices {
    /// The number of pairs of slices of each case.
    pub pairs: usize,
    /// The measured time of a slice.
    pub length: Duration,
    /// If set, a slice ends after this many requests of all clients together, instead of after `length`.
    pub requests: Option<u64>,
    pub keys: u64,
    /// If set, this many requests are due per second, whether or not earlier ones are answered (an open loop).
    pub rate: Option<u64>,
    /// The directory for the servers' data.
    pub under: PathBuf,
}

impl Slices {
    /// Returns the estimated duration of this many pairs.
    #[must_use]
    pub fn time(&self, pairs: usize) -> Duration {
        2 * (self.length + WARM + SETTLE + START) * u32::try_from(pairs).unwrap_or(u32::MAX)
    }

    /// Makes the run shorter, first with shorter and then with fewer slices. Returns false if it cannot be.
    pub fn shorten(&mut self) -> bool {
        if self.length > LENGTH_MIN {
            self.length = self.length.saturating_sub(Duration::from_millis(500)).max(LENGTH_MIN);
        } else if self.pairs > PAIRS_MIN {
            self.pairs -= 1;
        } else {
            return false;
        }
        true
    }
}

/// The requests that one side of a pair gets.
#[derive(Clone)]
pub(super) struct Load<'a> {
    pub(super) servers: &'a Servers,
    pub(super) work: Work,
    /// If set, these objects are written and read through the Kubernetes API, instead of keys.
    pub(super) objects: Option<Objects>,
    /// The credential of the requests. By default, requests to the Kubernetes API use the tenant's API key, and
    /// requests to the key-value service use the admin key.
    pub(super) token: Option<String>,
}

impl<'a> Load<'a> {
    pub(super) const fn keys(servers: &'a Servers, work: Work) -> Self {
        Self { servers, work, objects: None, token: None }
    }
}

/// The numbers of failed requests on both sides.
#[derive(Clone, Debug, Default)]
pub struct Failures {
    pub ours: u64,
    pub peer: u64,
    /// The message of the first failure.
    pub first: Option<String>,
}

impl Failures {
    pub(super) fn note(&mut self, ours: &SliceResult, peer: Option<&SliceResult>) {
        self.ours += ours.errors;
        self.peer += peer.map_or(0, |peer| peer.errors);
        if self.first.is_none() {
            self.first = ours.error.clone().or_else(|| peer?.error.clone());
        }
    }
}

/// The results of one case.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    /// The case's name in the remarks after the table. A case without a name gets no remarks.
    pub name: String,
    pub rows: Vec<Row>,
    /// What quiltd's values are compared with in the table, if that is not the peer.
    pub baseline: Option<&'static str>,
    /// The number of valid pairs.
    pub pairs: usize,
    /// The number of pairs that were discarded because the disk's speed changed.
    pub discarded: usize,
    /// The failed requests in all slices.
    pub failures: Failures,
    /// The median of the disk's sync times, as probed before each slice.
    pub probe: Option<Duration>,
    /// CPU time of the host that other processes used, in percent.
    pub foreign_percent: Option<u64>,
    /// CPU time that the hypervisor withheld, in percent.
    pub stolen_percent: Option<u64>,
}

impl Measured {
    /// Creates the result of a case that does not probe the disk's sync time, and so discards no pair.
    pub(super) fn counted(rows: Vec<Row>, pairs: usize) -> Self {
        Self { rows, pairs, ..Self::default() }
    }
}

/// Runs one slice in a process of its own.
pub(super) async fn slice(spec: &Spec) -> Result<SliceResult> {
    let program = std::env::current_exe().context("this program does not know its own path")?;
    let mut child = Command::new(program)
        .arg("load")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("the load cannot be started")?;

    let mut input = child.stdin.take().context("a pipe")?;
    input.write_all(&serde_json::to_vec(spec)?).await?;
    drop(input);

    let output = child.wait_with_output().await?;
    if !output.status.success() {
        bail!("the load has failed: {}", output.status);
    }
    serde_json::from_slice(&output.stdout).context("the load process printed no result")
}

/// Returns the description of slice `number` of a case, once the servers have a leader.
pub(super) async fn spec(slices: &Slices, load: &Load<'_>, case: &Case, number: usize) -> Result<Spec> {
    let leader = load.servers.settled().await?;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Ok(Spec {
        dial: match &load.token {
            Some(token) => Dial { token: Some(token.clone()), ..load.servers.dial()? },
            None if load.objects.is_some() => load.servers.dial_tenant()?,
            None => load.servers.dial()?,
        },
        work: load.work,
        objects: load.objects.as_ref().map(|objects| objects.of_slice(load.work, number)),
        clients: case.clients,
        value_bytes: case.value_bytes,
        keys: slices.keys,
        rate: if load.work == Work::Fill { None } else { slices.rate },
        requests: if load.work == Work::Fanout { None } else { slices.requests },
        warm_ms: millis(WARM),
        measure_ms: millis(slices.length),
        settle_ms: millis(SETTLE),
        // With a single client, successive slices use each server in turn. Counting from the leader means that both
        // slices of a pair use a leader, or both a follower.
        first_server: leader + number,
        seed: 0x9e37_79b9 + number as u64,
        pids: load.servers.pids(),
    })
}

/// Writes every key, or as many objects, once.
pub(super) async fn fill(slices: &Slices, load: &Load<'_>, value_bytes: usize) -> Result<()> {
    let load = Load { work: Work::Fill, ..load.clone() };
    let case = Case { what: What::Load(Work::Fill), clients: FILLERS, value_bytes };
    let result = slice(&spec(slices, &load, &case, 0).await?).await?;
    ensure!(result.done == slices.keys, "only {} of {} were written: {:?}", result.done, slices.keys, result.error);
    Ok(())
}

/// Runs slices of all `loads` in turn, and sums up the `quantities` in rows. The first load is quiltd's, and the
/// second, if any, is what it is compared with.
pub(super) async fn compare(
    slices: &Slices,
    loads: &[Load<'_>],
    case: &Case,
    quantities: &[Quantity],
    say: &mut dyn FnMut(&str),
) -> Result<Measured> {
    let mut kept: Vec<(SliceResult, Option<SliceResult>)> = Vec::new();
    let mut probes = Vec::new();
    let mut foreign = Vec::new();
    let mut stolen = Vec::new();
    let mut discarded = 0;
    let mut failures = Failures::default();
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u64;
    // Pairs are only discarded if the load writes, since reads do not depend on the disk's sync time.
    let writes = loads.iter().any(|load| !matches!(load.work, Work::Get(_)));

    for number in 0..slices.pairs {
        let mut result = Vec::new();
        let mut pair_probes = Vec::new();
        for load in loads {
            pair_probes.push(probe::sync_time(&slices.under)?);
            let slice_result = slice(&spec(slices, load, case, number).await?).await?;
            let time = slice_result.elapsed_us + u64::try_from(SETTLE.as_micros()).unwrap_or(0);
            foreign.push(slice_result.foreign_cpu_us * 100 / (time * cpus).max(1));
            stolen.push(slice_result.stolen_cpu_us * 100 / (time * cpus).max(1));
            result.push(slice_result);
        }

        let fastest = pair_probes.iter().min().copied();
        let slowest = pair_probes.iter().max().copied();
        probes.extend(pair_probes);
        let is_disk_steady =
            !writes || fastest.zip(slowest).is_none_or(|(fastest, slowest)| slowest <= fastest * PROBE_FACTOR);

        let mut result = result.into_iter();
        let pair = (result.next().context("a slice of ours")?, result.next());
        failures.note(&pair.0, pair.1.as_ref());
        say(&format_progress(case, quantities, number, &pair, is_disk_steady));
        if is_disk_steady {
            kept.push(pair);
        } else {
            discarded += 1;
        }
    }

    let rows = quantities.iter().filter_map(|quantity| {
        let pairs: Vec<Pair> =
            kept.iter().filter_map(|(ours, peer)| case::pair(quantity, case, ours, peer.as_ref())).collect();
        Row::of(format!("{}/{}", quantity.name, case.size()), quantity.unit, &pairs)
    });
    Ok(Measured {
        rows: rows.collect(),
        pairs: kept.len(),
        discarded,
        failures,
        probe: median(probes),
        foreign_percent: median(foreign),
        stolen_percent: median(stolen),
        ..Measured::default()
    })
}

fn format_progress(
    case: &Case,
    quantities: &[Quantity],
    number: usize,
    pair: &(SliceResult, Option<SliceResult>),
    is_disk_steady: bool,
) -> String {
    let leading = quantities.first();
    let value = |result: &SliceResult| leading.and_then(|quantity| (quantity.of)(result, case)).unwrap_or_default();
    let peer = pair.1.as_ref().map_or_else(|| "absent".to_owned(), |peer| format!("{:.0}", value(peer)));
    let note = if is_disk_steady { "" } else { ", thrown away: the disk changed" };
    format!("  {:>2}: {:.0} against {peer}{note}", number + 1, value(&pair.0))
}

fn median<T: Ord + Copy>(mut values: Vec<T>) -> Option<T> {
    values.sort();
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run gets shorter slices first, then fewer, and never less than what a median needs.
    #[test]
    fn runs_are_shortened() {
        let length = Duration::from_millis(3_200);
        let mut slices = Slices { pairs: 5, length, requests: None, keys: 1, rate: None, under: PathBuf::new() };

        let mut steps = 0;
        let mut before = slices.time(slices.pairs);
        while slices.shorten() {
            steps += 1;
            let after = slices.time(slices.pairs);
            assert!(after < before, "{slices:?}");
            before = after;
        }

        assert_eq!(steps, 5);
        assert_eq!(slices.pairs, PAIRS_MIN);
        assert_eq!(slices.length, LENGTH_MIN);
    }
}
