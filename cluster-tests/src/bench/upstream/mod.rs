//! Compares three replicas of quiltd with the control plane of upstream Kubernetes: three etcd, three kube-apiserver, a
//! controller manager and a scheduler. Both *sides* get the same requests from the same client code, which decodes and
//! checks every answer. Each is measured in short *slices*, and one slice of each side makes a *pair*.
//!
//! The result is the servers' CPU time for an operation, which depends little on the clients that share their CPUs.

mod answers;
mod cases;
mod failover;
pub mod instructions;
mod kubelets;
mod manifests;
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
use super::options::Selection;
use super::pairs::{Pair, Row};
use super::report::align;
use super::report::number;
use super::usage;

/// The unit of most rows of the results. Only rows with this unit go into the geometric mean of the ratios between the
/// sides.
const CPU: &str = "ms of server CPU";
/// The rows that are measured on empty servers, which are started again for each pair.
const EMPTY: [&str; 3] = ["start", "idle-memory", "idle-cpu"];

#[derive(Clone, Copy, Debug, serde::Serialize)]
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
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub sizes: Sizes,
    pub selection: Selection,
    /// Patterns of the rows to leave out.
    pub skipped: Vec<String>,
    /// [`Programs::Quiltd`] or [`Programs::Counted`].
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

impl Results {
    /// Returns the geometric mean of how many times less CPU time quiltd's servers need, and the number of rows in that
    /// mean.
    #[must_use]
    pub fn mean(&self) -> Option<(f64, usize)> {
        let ratios = self.rows.iter().filter(|row| row.unit == CPU).filter_map(|row| row.ratio);
        let logarithms: Vec<f64> = ratios.filter(|ratio| *ratio > 0.0).map(|ratio| -ratio.ln()).collect();
        let count = logarithms.len();
        (count > 0).then(|| ((logarithms.iter().sum::<f64>() / count as f64).exp(), count))
    }
}

/// A quantity of a slice: the end of its row's name, its unit and its value.
type Figure = (&'static str, &'static str, f64);

/// Measures the requested rows, and passes each to `say` when it is done. A row that fails does not end the run.
pub async fn run(plan: &Plan, say: &mut dyn FnMut(&str)) -> Result<Results> {
    usage::allow_connections(plan.sizes.kubelets.max(plan.sizes.watchers))?;
    let peer = plan.peer.as_ref().map_or("-", Programs::name);
    say(&align(&["row", "quiltd", peer, "times better", "95 % interval", "unit"]));

    let mut run = Run { plan, results: Results::default(), say };
    // Each entry is a row, and a case that must run before it: `memory` includes the Pods that `deployment` creates,
    // and the rows about many clusters need `cluster-create`.
    let needs = [("memory", "deployment"), ("cluster-idle", "cluster-create"), ("failover-clusters", "cluster-create")];
    let is_needed =
        |name: &str| plan.wants(name) || needs.iter().any(|(row, needed)| *needed == name && plan.wants(row));

    for state in [State::Filled, State::Kubelets, State::ManyClusters, State::ManyPods] {
        let cases: Vec<_> = CASES.into_iter().filter(|(name, work)| work.state() == state && is_needed(name)).collect();
        let has_empty = state == State::Filled && EMPTY.iter().any(|row| plan.wants(row));
        if has_empty || !cases.is_empty() {
            let outcome = Box::pin(run.measure(has_empty, &cases)).await;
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
    async fn measure(&mut self, has_empty: bool, cases: &[(&'static str, Work)]) -> Result<()> {
        let mut sides = Vec::new();
        let mut pairs = Vec::new();
        let starts = if has_empty { self.plan.sizes.pairs } else { 1 };
        for _ in 0..starts {
            sides.clear();
            for programs in std::iter::once(&self.plan.ours).chain(&self.plan.peer) {
                sides.push(Box::pin(Side::start(programs, self.plan)).await?);
            }
            pairs.push(try_join_all(sides.iter_mut().map(Side::measure_idle)).await?);
        }

        if has_empty {
            self.add_rows("", &pairs);
        }

        if cases.iter().any(|(_, work)| work.state() == State::Filled) {
            try_join_all(sides.iter_mut().map(Side::fill)).await?;
        }
        for side in &mut sides {
            side.start_counting().await?;
        }

        for (name, work) in cases {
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

        let mut pairs = Vec::new();
        for number in 0..self.plan.sizes.pairs {
            let mut pair = vec![Vec::new(); sides.len()];
            // The sides take turns in going first.
            for turn in 0..sides.len() {
                let index = (number + turn) % sides.len();
                for side in sides.iter() {
                    side.settle().await?;
                }
                pair[index] = work.measure(&mut sides[index], number).await.context(sides[index].name)?;
            }
            pairs.push(pair);
        }

        self.add_rows(name, &pairs);
        if matches!(work, Work::Failover(_)) {
            let find_longest = |side: usize| pairs.iter().map(|pair| pair[side][0].2).fold(0.0, f64::max);
            self.add_rows(name, &[(0..sides.len()).map(|side| vec![("/longest", "ms", find_longest(side))]).collect()]);
        }
        Ok(())
    }

    /// Adds and prints a row for each figure. Each pair has the figures of quiltd, and those of the peer if there is
    /// one.
    fn add_rows(&mut self, name: &str, pairs: &[Vec<Vec<Figure>>]) {
        let figures = pairs.first().and_then(|pair| pair.first()).into_iter().flatten();
        for (index, (ending, unit, _)) in figures.enumerate() {
            let values = pairs.iter().map(|pair| Pair {
                ours: pair[0][index].2,
                peer: pair.get(1).and_then(|peer| Some(peer.get(index)?.2)),
            });
            if let Some(row) = Row::of(format!("{name}{ending}"), unit, &values.collect::<Vec<_>>()) {
                (self.say)(&line(&row));
                self.results.rows.push(row);
            }
        }
    }

    fn note_failure(&mut self, name: &str, outcome: Result<()>) {
        if let Err(error) = outcome {
            (self.say)(&format!("{name:<28} FAILED: {error:#}"));
            self.results.failures.push(format!("{name}: {error:#}"));
        }
    }
}

fn line(row: &Row) -> String {
    let invert = |ratio: Option<f64>| ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{:.2}", ratio.recip()));
    let ours = number(row.ours);
    let peer = row.peer.map_or_else(|| "-".to_owned(), number);
    let interval = format!("{} .. {}", invert(row.ratio_high), invert(row.ratio_low));
    align(&[&row.row, &ours, &peer, &invert(row.ratio), &interval, row.unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_is_of_the_rows_of_server_cpu() {
        let row = |unit, peer| Row::of("row".to_owned(), unit, &[Pair { ours: 1.0, peer }]).expect("a pair");
        let rows = vec![row(CPU, Some(2.0)), row(CPU, Some(8.0)), row(CPU, None), row("MiB", Some(100.0))];
        assert!(line(&rows[1]).contains("8.00 .. 8.00"));

        let (mean, count) = Results { rows, failures: Vec::new() }.mean().expect("rows");
        assert!((mean - 4.0).abs() < 1e-9, "{mean} of {count}");
        assert_eq!(count, 2, "{mean} of {count}");
    }
}
