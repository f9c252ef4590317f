//! Measures the scheduler's decisions in memory, without a server: how many it makes a second, and how good they are.

use std::time::Instant;

use anyhow::{Context, Result};
use cluster_tests::bench::schedule::{Goal, Row};
use quilt_scheduler::node::Node;
use quilt_scheduler::pod::Pod;
use quilt_scheduler::snapshot::Snapshot;
use quilt_scheduler::{Decision, decide};

use super::judge::{Judge, index_by_name};
use super::trace::{Trace, node, pod};

/// For one decision in this many, the chosen node is scored against all other nodes that would have fitted.
const JUDGED_ONE_IN: usize = 50;
/// The goal for the number of decisions a second.
const DECISIONS_PER_SECOND_GOAL: f64 = 50_000.0;

/// Schedules a made-up cluster of this size, and returns the rows of the result.
pub(crate) fn run(hosts: usize, pods: usize, report: &mut dyn FnMut(&str)) -> Result<Vec<Row>> {
    report(&format!("deciding {pods} Pods for {hosts} nodes"));
    let trace = Trace::new(hosts, pods);
    let mut snapshot = Snapshot::default();
    for (number, host) in (1..).zip(&trace.hosts) {
        let node: Node = node(host, number)?;
        snapshot.put_node(node);
    }

    let mut waiting: Vec<(usize, Pod)> = Vec::with_capacity(pods);
    let mut index = 0;
    for (number, app) in trace.pods().enumerate() {
        index = if waiting.last().is_some_and(|(last, _)| *last == app) { index + 1 } else { 0 };
        let revision = u64::try_from(hosts + number + 1)?;
        waiting.push((app, pod(&trace.apps[app], app, index, revision)?));
    }

    let mut decided: Vec<(usize, Option<String>)> = Vec::with_capacity(pods);
    let begun = Instant::now();
    for (app, pod) in waiting {
        let chosen = match decide(&snapshot, &pod) {
            Decision::Bind { node, .. } => Some(node),
            Decision::Unschedulable(_) => None,
        };
        if let Some(node) = &chosen {
            let key = pod.key.clone();
            snapshot.put_pod(&key, Pod { node: node.as_str().into(), ..pod });
        }
        decided.push((app, chosen));
    }
    let took = begun.elapsed();

    report("judging the decisions");
    let mut judge = Judge::new(&trace);
    let hosts = index_by_name(&trace.hosts);
    let mut broken = 0_usize;
    let mut unplaced = 0_usize;
    let mut judged = Vec::new();
    for (number, (app, chosen)) in decided.iter().enumerate() {
        let Some(chosen) = chosen else {
            // The made-up cluster has room for all Pods, so the goal for this count is 0.
            unplaced += 1;
            continue;
        };

        let host = *hosts.get(chosen.as_str()).context("a host of the trace")?;
        broken += usize::from(!judge.fits(*app, host));
        if number % JUDGED_ONE_IN == 0 {
            judged.extend(judge.judge(*app, host));
        }
        judge.place(*app, host);
    }

    let mean = |sum: f64| sum / judged.len().max(1) as f64;
    let sampled = mean(judged.iter().map(|quality| quality.sampled).sum());
    let chosen = mean(judged.iter().map(|quality| quality.chosen).sum());
    Ok(vec![
        Row::new("decisions", "1/s", pods as f64 / took.as_secs_f64(), Some(Goal::AtLeast(DECISIONS_PER_SECOND_GOAL))),
        Row::new("decision-score", "% of the best", chosen, Some(Goal::AtLeast(sampled))),
        Row::new("decisions-against-rules", "Pods", broken as f64, Some(Goal::AtMost(0.0))),
        Row::new("pods-without-node", "Pods", unplaced as f64, Some(Goal::AtMost(0.0))),
    ])
}
