//! Compares three replicas of quiltd with the control plane of upstream Kubernetes: three etcd, three kube-apiserver, a
//! controller manager and a scheduler. Both *sides* get the same requests from the same client code, which decodes and
//! checks every answer. Each is measured in short *slices*, and one slice of each side makes a *pair*.
//!
//! The result is the servers' CPU time for an operation, which depends little on the clients that share their CPUs.

mod answers;
mod calm;
mod cases;
mod chart;
mod failover;
pub mod guard;
mod instructions;
mod kubelets;
mod manifests;
pub mod page;
mod plane;
mod side;
mod watcher;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;

use self::cases::{CASES, State, Work};
pub use self::plane::Programs;
use self::side::Side;
use super::case::matches;
use super::counts::{CPU, Meter};
use super::options::Selection;
use super::pairs::{Figure, Row};
use super::report::align;
use super::report::number;
use super::usage;

/// The start of the names of the rows that are measured in a calm cluster.
const CALM: &str = "calm-";
/// The most pairs of a row whose slices take a minute, or need new servers.
const SLOW_PAIRS_MAX: usize = 3;
/// The rows that are measured on empty servers, which are started again for each pair.
const EMPTY: [&str; 3] = ["start", "idle-memory", "idle-cpu"];

#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Sizes {
    pub pairs: usize,
    /// How long clients send requests in a slice.
    pub slice: Duration,
    /// The number of Pods that exist before anything is measured.
    pub pods: usize,
    /// The number of watchers that each select the Pods of a node.
    pub watchers: usize,
    pub kubelets: usize,
    /// The number of Pods that exist when the leader is killed.
    pub failover_pods: usize,
    pub clusters: usize,
    /// The number of Pods in the calm cluster.
    pub calm_pods: usize,
    /// How often the leader is killed in a row.
    pub kills: usize,
}

impl Sizes {
    fn slow_pairs(&self) -> usize {
        self.pairs.min(SLOW_PAIRS_MAX)
    }

    /// Returns the number of watchers with a label selector, which is also the number of new Pods in a slice with
    /// watchers.
    const fn label_watchers(&self) -> usize {
        (self.watchers * 3).div_ceil(10)
    }

    /// Returns the number of Pods in the one active cluster, when there are many clusters.
    fn pods_beside_clusters(&self) -> usize {
        self.pods.min(1_000)
    }
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub sizes: Sizes,
    pub selection: Selection,
    /// Patterns of the rows to leave out.
    pub skipped: Vec<String>,
    /// [`Programs::Quiltd`], or [`Programs::Counted`] to measure only the rows that have counts.
    pub ours: Programs,
    pub peer: Option<Programs>,
    /// The directory for the servers' data.
    pub under: PathBuf,
}

impl Plan {
    #[must_use]
    pub fn wants(&self, row: &str) -> bool {
        let is_counted = || CASES.iter().any(|(name, work)| *name == row && work.is_counted());
        (self.ours != Programs::Counted || is_counted())
            && self.selection.wants(&[row])
            && !self.skipped.iter().any(|pattern| matches(pattern, row))
    }

    /// Returns a sentence for each count of a requested row that this host cannot measure.
    #[must_use]
    pub fn describe_gaps(&self) -> Vec<&'static str> {
        let is_calm_wanted = names().any(|row| row.starts_with(CALM) && self.wants(row));
        if is_calm_wanted { Meter::detect().describe_gaps() } else { Vec::new() }
    }

    /// Returns the programs of the sides that are measured in this state.
    fn list_programs(&self, state: State) -> impl Iterator<Item = &Programs> {
        // The counts of a calm cluster are those of three replicas that run at full speed.
        let ours = if state == State::Calm { &Programs::Quiltd(None) } else { &self.ours };
        std::iter::once(ours).chain(&self.peer)
    }
}

/// Returns the names that select rows, in the order in which they are measured.
pub fn names() -> impl Iterator<Item = &'static str> {
    EMPTY.into_iter().chain(CASES.iter().map(|(name, _)| *name))
}

#[derive(Debug, Default)]
pub struct Results {
    pub rows: Vec<Row>,
    /// What could not be measured, and why.
    pub failures: Vec<String>,
}

/// The rows that share a geometric mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Servers that get as many requests as they can answer.
    Busy,
    Calm,
}

impl Group {
    /// Returns the group of a row. Only rows of server CPU time have one.
    fn of(row: &str, unit: &str) -> Option<Self> {
        (unit == CPU).then(|| if row.starts_with(CALM) { Self::Calm } else { Self::Busy })
    }
}

impl Results {
    /// Returns the geometric mean of how many times less CPU time quiltd's servers need, and the number of rows in that
    /// mean.
    #[must_use]
    pub fn mean(&self, group: Group) -> Option<(f64, usize)> {
        let rows = self.rows.iter().filter(|row| Group::of(&row.row, row.unit) == Some(group));
        compute_mean(rows.filter_map(|row| row.ratio))
    }
}

/// Returns the inverse of the geometric mean of the ratios, and the number of ratios in it.
fn compute_mean(ratios: impl Iterator<Item = f64>) -> Option<(f64, usize)> {
    let logarithms: Vec<f64> = ratios.filter(|ratio| *ratio > 0.0).map(|ratio| -ratio.ln()).collect();
    let count = logarithms.len();
    (count > 0).then(|| ((logarithms.iter().sum::<f64>() / count as f64).exp(), count))
}

/// Measures the requested rows, and passes each to `say` when it is done. A row that fails does not end the run.
pub async fn run(plan: &Plan, say: &mut dyn FnMut(&str)) -> Result<Results> {
    usage::allow_connections(plan.sizes.kubelets.max(plan.sizes.watchers))?;
    let peer = plan.peer.as_ref().map_or("-", Programs::name);
    say(&align(&["row", "quiltd", peer, "times better", "range", "unit"]));

    let mut run = Run { plan, results: Results::default(), say };
    // Each entry is a row, and a case that must run before it: `memory` includes the Pods that `deployment` creates,
    // and the rows about many clusters need `cluster-create`.
    let needs = [
        ("memory", "deployment"),
        ("cluster-idle", "cluster-create"),
        ("failover-clusters", "cluster-create"),
        ("failover-clusters-silent", "cluster-create"),
    ];
    let is_needed =
        |name: &str| plan.wants(name) || needs.iter().any(|(row, needed)| *needed == name && plan.wants(row));

    for state in [State::Filled, State::Calm, State::ManyClusters, State::ManyPods] {
        let cases: Vec<_> = CASES.into_iter().filter(|(name, work)| work.state() == state && is_needed(name)).collect();
        let has_empty = state == State::Filled && EMPTY.iter().any(|row| plan.wants(row));
        if has_empty || !cases.is_empty() {
            let outcome = Box::pin(run.measure(state, has_empty, &cases)).await;
            run.note_failure(&format!("setting up for {}", cases.first().map_or(EMPTY[0], |(name, _)| name)), outcome);
        }
    }

    Ok(run.results)
}

struct Run<'a> {
    plan: &'a Plan,
    results: Results,
    say: &'a mut dyn FnMut(&str),
}

impl Run<'_> {
    /// Starts both sides, and measures the empty servers if `has_empty`, and then the cases.
    async fn measure(&mut self, state: State, has_empty: bool, cases: &[(&'static str, Work)]) -> Result<()> {
        let mut sides = Vec::new();
        let mut pairs = Vec::new();
        let starts = if has_empty { self.plan.sizes.slow_pairs() } else { 1 };
        for _ in 0..starts {
            sides.clear();
            for programs in self.plan.list_programs(state) {
                sides.push(Box::pin(Side::start(programs, self.plan)).await?);
            }
            pairs.push(try_join_all(sides.iter_mut().map(Side::measure_idle)).await?);
        }

        if has_empty {
            self.add_rows("", &pairs);
        }

        if cases.is_empty() {
            return Ok(());
        }

        try_join_all(sides.iter().map(Side::create_namespaces)).await?;
        if state == State::Filled {
            try_join_all(sides.iter_mut().map(Side::fill)).await?;
        }
        for side in &mut sides {
            side.start_counting().await?;
        }

        for (name, work) in cases {
            if *work == Work::RepeatedFailover {
                sides.retain(|side| !side.plane.is_upstream());
            }
            let outcome = Box::pin(self.measure_case(&mut sides, name, *work)).await;
            self.note_failure(name, outcome);
            for side in &mut sides {
                side.watchers.clear();
            }
        }
        Ok(())
    }

    async fn measure_case(&mut self, sides: &mut [Side], name: &str, work: Work) -> Result<()> {
        let preparing = sides.iter_mut().map(|side| async move {
            let name = side.name;
            work.prepare(side).await.context(name)
        });
        try_join_all(preparing).await?;

        let count = work.count_slices(&self.plan.sizes);
        let mut pairs = vec![vec![Vec::new(); sides.len()]; count];
        for (number, index) in order_slices(work, count, sides.len()) {
            // Only the first failover of a side waits for idle servers. The next ones must not wait out a restart.
            if number == 0 || !work.is_failover() {
                try_join_all(sides.iter().map(Side::settle)).await?;
            }
            pairs[number][index] = work.measure(&mut sides[index], number).await.context(sides[index].name)?;
        }

        self.add_rows(name, &pairs);
        if work.is_failover() {
            let list_times = |side: usize| pairs.iter().map(move |pair| pair[side][0].2);
            let longest = (0..sides.len()).map(|side| vec![("/longest", "ms", list_times(side).fold(0.0, f64::max))]);
            self.add_rows(name, &[longest.collect()]);

            let times: Vec<String> = list_times(0).map(|time| format!("{time:.0}")).collect();
            (self.say)(&format!("  quiltd's failovers in order: {} ms", times.join(", ")));
        }
        Ok(())
    }

    /// Adds and prints a row for each figure. Each pair has the figures of quiltd, and those of the peer if there is
    /// one.
    fn add_rows(&mut self, name: &str, pairs: &[Vec<Vec<Figure>>]) {
        for row in Row::of_figures(|ending| format!("{name}{ending}"), pairs) {
            (self.say)(&line(&row));
            self.results.rows.push(row);
        }
    }

    fn note_failure(&mut self, name: &str, outcome: Result<()>) {
        if let Err(error) = outcome {
            (self.say)(&format!("{name:<28} FAILED: {error:#}"));
            self.results.failures.push(format!("{name}: {error:#}"));
        }
    }
}

/// Returns the slices of a case in the order in which they run, each as the number of its pair and the index of its side.
fn order_slices(work: Work, pairs: usize, sides: usize) -> Vec<(usize, usize)> {
    if work.is_failover() {
        // A slice of the other side between two failovers would give the restarted server time to load its state.
        return (0..sides).flat_map(|side| (0..pairs).map(move |pair| (pair, side))).collect();
    }

    // The sides take turns in going first.
    (0..pairs).flat_map(|pair| (0..sides).map(move |turn| (pair, (pair + turn) % sides))).collect()
}

fn line(row: &Row) -> String {
    let invert = |ratio: Option<f64>| match ratio {
        Some(ratio) if ratio > 0.0 => format!("{:.2}", ratio.recip()),
        _ => "-".to_owned(),
    };
    let ours = number(row.ours);
    let peer = row.peer.map_or_else(|| "-".to_owned(), number);
    let range = format!("{} .. {}", invert(row.ratio_high), invert(row.ratio_low));
    align(&[&row.row, &ours, &peer, &invert(row.ratio), &range, row.unit])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::pairs::Pair;

    #[test]
    fn busy_and_calm_rows_of_server_cpu_have_a_mean_each() {
        let row = |name: &str, unit, peer| Row::of(name.to_owned(), unit, &[Pair { ours: 1.0, peer }]).expect("a pair");
        let rows = vec![
            row("get", CPU, Some(2.0)),
            row("list-json", CPU, Some(8.0)),
            row("create-pod", CPU, None),
            row("memory", "MiB", Some(100.0)),
            row("calm-idle", CPU, Some(3.0)),
        ];
        assert!(line(&rows[1]).contains("8.00 .. 8.00"));

        let results = Results { rows, failures: Vec::new() };
        let rounded = |group| results.mean(group).map(|(mean, count)| (format!("{mean:.6}"), count));
        assert_eq!(rounded(Group::Busy), Some(("4.000000".to_owned(), 2)));
        assert_eq!(rounded(Group::Calm), Some(("3.000000".to_owned(), 1)));
    }

    #[test]
    fn sides_alternate_except_in_failovers() {
        assert_eq!(order_slices(Work::Memory, 2, 2), [(0, 0), (0, 1), (1, 1), (1, 0)]);
        assert_eq!(order_slices(Work::RepeatedFailover, 2, 2), [(0, 0), (1, 0), (0, 1), (1, 1)]);
    }
}
