//! [`Report`]: turns the JSON of the comparison with upstream Kubernetes into the tables and the chart of
//! `docs/reference/benchmarks.md`.
//!
//! A *row* is one named measurement. Its *ratio* is quiltd's figure divided by that of the *peer*, and the page shows the
//! inverse, "times better".

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::chart::{self, Mark, Section};
use super::{Group, Sizes, compute_mean};
use crate::bench::counts::LATENCY;

/// The name of the chart's file, which is beside the page.
pub const CHART: &str = "benchmarks.svg";
/// The names of the parts of the page that are generated.
pub const PARTS: [&str; 4] = ["run", "busy", "calm", "failover"];

/// The rows of a table, each with its description. A word in braces stands for a size of the run.
type Table = &'static [(&'static str, &'static str)];

const BUSY: Table = &[
    ("start", "until all servers are ready and a controller has created the first ServiceAccount"),
    ("idle-memory", "memory of all processes of the empty cluster"),
    ("idle-cpu", "CPU time of all processes of the empty cluster"),
    ("deployment", "a Pod of a new Deployment, until it is bound"),
    ("memory", "memory of all processes with {pods} Pods and those of the Deployments"),
    ("get", "a get of a Pod"),
    ("list-json", "a list of {pods} Pods"),
    ("list-json/both", "a list of {pods} Pods in JSON, including the client's CPU time"),
    ("list-protobuf", "a list of {pods} Pods for a client that prefers protobuf, like client-go"),
    ("list-protobuf/both", "a list of {pods} Pods in protobuf, including the client's CPU time"),
    ("list-table", "a list of {pods} Pods as `kubectl get` asks for it"),
    ("list-metadata", "a list of the metadata of {pods} Pods"),
    ("list-by-label", "a list that selects 30 of {pods} Pods by label"),
    ("list-by-node", "a list of the 100 Pods of a node"),
    ("watch-by-label", "a new Pod that {label_watchers} watchers with one label selector get"),
    ("watch-by-node", "a new Pod while {watchers} watchers each select the Pods of one node"),
    ("apply-unchanged", "a server-side apply of a Deployment that changes nothing"),
    ("merge-patch", "a merge patch of a Pod's annotation"),
    ("status-update", "a strategic merge patch of a Pod's status"),
    ("create-latency", "the median time of one client's create of a ConfigMap"),
    ("create-configmap", "a create of a ConfigMap of 1 KiB"),
    ("create-custom", "a create of a custom object of 1 KiB"),
    ("create-pod", "a create of a Pod that names its node"),
    ("kubelets", "serving one kubelet for ten seconds, among {kubelets} simulated kubelets with 10 Pods each"),
    ("kubelets/memory", "memory of all processes with {kubelets} kubelets"),
    ("cluster-create", "the creation of one of {clusters} clusters; it is not part of the mean"),
    ("cluster-idle/memory", "what one idle cluster adds to the memory of a replica"),
    ("cluster-idle/cpu", "what one idle cluster adds to the CPU time of all replicas"),
];

const CALM: Table = &[
    ("calm-idle", "a second in which nothing happens"),
    ("calm-read-leader", "a get of a Lease through the leader"),
    ("calm-read-follower", "a get of a Lease through a follower"),
    ("calm-write-leader", "a patch of a Lease through the leader"),
    ("calm-write-follower", "a patch of a Lease through a follower"),
    ("calm-replace-pod", "replacing one of {calm_pods} Pods"),
];

const FAILOVER: Table = &[
    ("failover-clusters", "a killed leader, with {clusters} clusters and {pods_beside_clusters} Pods"),
    ("failover-clusters/longest", "the longest of these failovers"),
    ("failover-clusters/restart", "from the start of the killed server until its API is ready"),
    ("failover-clusters-silent", "a silent leader, with {clusters} clusters and {pods_beside_clusters} Pods"),
    ("failover-clusters-silent/longest", "the longest of these failovers"),
    ("failover-pods", "a killed leader, with {failover_pods} Pods"),
    ("failover-pods/longest", "the longest of these failovers"),
    ("failover-pods/restart", "from the start of the killed server until its API is ready"),
    ("failover-pods-silent", "a silent leader, with {failover_pods} Pods"),
    ("failover-pods-silent/longest", "the longest of these failovers"),
    ("failover-repeated", "{kills} kills in a row, with {failover_pods} Pods and {clusters} clusters"),
    ("failover-repeated/longest", "the longest of these failovers"),
];

/// The file that `bench upstream --json` writes.
#[derive(Deserialize)]
pub struct Run {
    rows: Vec<Row>,
    about: About,
}

#[derive(Deserialize)]
struct About {
    #[serde(flatten)]
    setup: Setup,
    sizes: Sizes,
    seconds: u64,
}

/// What must be the same in all runs of a report.
#[derive(Debug, Deserialize, PartialEq, Eq)]
struct Setup {
    quiltd: String,
    built: String,
    peer: String,
    machine: String,
    processors: usize,
}

#[derive(Deserialize)]
struct Row {
    row: String,
    unit: String,
    ours: f64,
    peer: Option<f64>,
    ratio: Option<f64>,
    ratio_low: Option<f64>,
    ratio_high: Option<f64>,
    pairs: usize,
}

impl Row {
    /// Returns how many times better quiltd is, unless a side's figure is missing or zero.
    fn mark(&self) -> Option<Mark> {
        let invert = |ratio: Option<f64>| ratio.filter(|ratio| *ratio > 0.0).map(f64::recip);
        let median = invert(self.ratio)?;
        let high = invert(self.ratio_low).unwrap_or(f64::INFINITY);
        Some(Mark { name: self.row.clone(), median, low: invert(self.ratio_high)?, high })
    }

    fn format_comparison(&self) -> String {
        let Some(Mark { median, low, high, .. }) = self.mark() else { return String::new() };
        let [median, low, high] = [median, low, high].map(format_ratio);
        if self.pairs > 1 { format!("{median} ({low} – {high})") } else { median }
    }
}

pub struct Report {
    setup: Setup,
    /// Each row by its name, with the sizes of its run.
    rows: BTreeMap<String, (Row, Sizes)>,
    /// How long all runs took together.
    seconds: u64,
}

impl Report {
    /// Joins runs of one build on one machine. A row of a later run replaces that of an earlier one.
    pub fn join(runs: Vec<Run>) -> Result<Self> {
        let seconds = runs.iter().map(|run| run.about.seconds).sum();
        let mut first = None;
        let mut rows = BTreeMap::new();
        for Run { rows: measured, about: About { setup, sizes, .. } } in runs {
            if let Some(first) = &first {
                ensure!(*first == setup, "runs must have the same programs and machine:\n{first:?}\n{setup:?}");
            }
            first = Some(setup);
            rows.extend(measured.into_iter().map(|row| (row.row.clone(), (row, sizes))));
        }

        Ok(Self { setup: first.context("there is no run")?, rows, seconds })
    }

    /// Returns the rows that the page has a place for, but that no run has measured.
    #[must_use]
    pub fn list_missing(&self) -> Vec<&'static str> {
        list_published().filter(|name| !self.rows.contains_key(*name)).collect()
    }

    /// Returns the Markdown of one of the [`PARTS`].
    #[must_use]
    pub fn format_part(&self, name: &str) -> Option<String> {
        match name {
            "run" => Some(self.format_run()),
            "busy" => Some(self.format_table(BUSY) + &self.format_mean(Group::Busy)),
            "calm" => Some(self.format_calm() + &self.format_mean(Group::Calm)),
            "failover" => Some(self.format_table(FAILOVER)),
            _ => None,
        }
    }

    fn format_run(&self) -> String {
        let Setup { quiltd, built, peer, machine, processors } = &self.setup;
        let minutes = self.seconds.div_ceil(60);
        format!(
            "These figures compare {quiltd} ({built}) with {peer}.\n\
             Servers and clients shared **{processors} cores** ({machine}), and the run took {minutes} minutes.\n\n\
             ![How many times better quiltd is in each row of the tables below]({CHART})\n"
        )
    }

    /// Returns the measured rows of a table, each with its description.
    fn select(&self, table: Table) -> impl Iterator<Item = (&Row, String)> {
        table.iter().filter_map(|(name, text)| self.rows.get(*name).map(|(row, sizes)| (row, describe(text, sizes))))
    }

    fn format_table(&self, table: Table) -> String {
        let mut text = format_heading(&["row", "what", "unit", "quiltd", "upstream", "times better (range)", "pairs"]);
        for (row, description) in self.select(table) {
            text += &format_line(&[
                format!("`{}`", row.row),
                description,
                shorten_unit(&row.unit).to_owned(),
                format_figure(row.ours),
                row.peer.map(format_figure).unwrap_or_default(),
                row.format_comparison(),
                if row.row.ends_with("/longest") { String::new() } else { row.pairs.to_string() },
            ]);
        }
        text
    }

    /// Returns a table with a line for each operation and side, and a column for each count.
    fn format_calm(&self) -> String {
        let endings = ["", LATENCY, "/wake-ups", "/messages", "/syncs", "/written"];
        let counts = ["CPU ms", "latency, ms", "wake-ups", "messages", "syncs", "kB written"];
        let mut text = format_heading(&[&["row", "what", "side"], &counts[..], &["times less CPU (range)"]].concat());

        for (row, description) in self.select(CALM) {
            let parts = endings.map(|ending| self.rows.get(&format!("{}{ending}", row.row)).map(|(part, _)| part));

            let mut ours = vec![format!("`{}`", row.row), description, "quiltd".to_owned()];
            ours.extend(parts.map(|part| part.map(|part| format_figure(part.ours)).unwrap_or_default()));
            ours.push(row.format_comparison());
            text += &format_line(&ours);

            let mut peer = vec![String::new(), String::new(), "upstream".to_owned()];
            peer.extend(parts.map(|part| part.and_then(|part| part.peer).map(format_figure).unwrap_or_default()));
            peer.push(String::new());
            text += &format_line(&peer);
        }
        text
    }

    fn compute_mean(&self, group: Group) -> Option<(f64, usize)> {
        let rows = self.rows.values().filter(|(row, _)| Group::of(&row.row, &row.unit) == Some(group));
        compute_mean(rows.filter_map(|(row, _)| row.ratio))
    }

    fn format_mean(&self, group: Group) -> String {
        let Some((mean, rows)) = self.compute_mean(group) else { return String::new() };
        format!("\nOver these {rows} rows of server CPU time, the geometric mean is **{mean:.1}** times better.\n")
    }

    /// Returns the chart, as SVG.
    #[must_use]
    pub fn draw(&self) -> String {
        let latencies = CALM.iter().map(|(name, _)| format!("{name}{LATENCY}"));
        let names = list_published().filter(|name| !name.ends_with("/longest")).map(str::to_owned).chain(latencies);
        let rows: Vec<&Row> = names.filter_map(|name| self.rows.get(&name).map(|(row, _)| row)).collect();

        let mut sections = Vec::new();
        let mut add_section = |heading: String, is_member: &dyn Fn(&Row) -> bool| {
            let marks: Vec<Mark> = rows.iter().filter(|row| is_member(row)).filter_map(|row| row.mark()).collect();
            if !marks.is_empty() {
                sections.push(Section { heading, marks });
            }
        };
        for (group, name) in [(Group::Busy, "CPU time under load"), (Group::Calm, "CPU time when calm")] {
            let mut heading = name.to_owned();
            if let Some((mean, _)) = self.compute_mean(group) {
                let _ = write!(heading, ", mean {mean:.1}");
            }
            add_section(heading, &|row| Group::of(&row.row, &row.unit) == Some(group));
        }
        add_section("Memory".to_owned(), &|row| row.unit == "MiB");
        add_section("Elapsed time".to_owned(), &|row| ["ms", "s"].contains(&row.unit.as_str()));

        chart::draw(&format!("Times better than {}: median and range", self.setup.peer), &sections)
    }
}

fn list_published() -> impl Iterator<Item = &'static str> {
    [BUSY, CALM, FAILOVER].into_iter().flatten().map(|(name, _)| *name)
}

/// Fills in the sizes that a description names.
fn describe(text: &str, sizes: &Sizes) -> String {
    let named = [
        ("{pods}", sizes.pods),
        ("{watchers}", sizes.watchers),
        ("{label_watchers}", sizes.label_watchers()),
        ("{kubelets}", sizes.kubelets),
        ("{clusters}", sizes.clusters),
        ("{pods_beside_clusters}", sizes.pods_beside_clusters()),
        ("{failover_pods}", sizes.failover_pods),
        ("{calm_pods}", sizes.calm_pods),
        ("{kills}", sizes.kills),
    ];
    named.into_iter().fold(text.to_owned(), |text, (name, size)| text.replace(name, &group_digits(&size.to_string())))
}

fn shorten_unit(unit: &str) -> &str {
    match unit {
        "kB of one replica" => "kB",
        "us of server CPU a second" => "µs a second",
        "% of a CPU" => "% of a core",
        _ if unit.starts_with("ms of server") => "CPU ms",
        _ => unit,
    }
}

fn format_heading(cells: &[&str]) -> String {
    format!("| {} |\n|{}\n", cells.join(" | "), " --- |".repeat(cells.len()))
}

fn format_line(cells: &[String]) -> String {
    format!("| {} |\n", cells.join(" | ")).replace("|  ", "| ")
}

fn format_figure(value: f64) -> String {
    match value {
        value if value >= 99.95 => group_digits(&format!("{value:.0}")),
        value if value >= 9.995 => format!("{value:.1}"),
        value if value >= 0.005 => format!("{value:.2}"),
        _ => "0".to_owned(),
    }
}

pub(super) fn format_ratio(ratio: f64) -> String {
    match ratio {
        f64::INFINITY => "∞".to_owned(),
        ratio if ratio >= 9.95 => group_digits(&format!("{ratio:.0}")),
        ratio if ratio >= 1.0 => format!("{ratio:.1}"),
        ratio => format!("{ratio:.2}"),
    }
}

/// Puts a comma between the thousands of a whole number.
fn group_digits(digits: &str) -> String {
    let mut grouped = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::bench::counts::{CPU, WAKE_UPS};
    use crate::bench::pairs::{self, Pair};

    /// Returns a run with rows of two pairs. In the second pair, the peer's figure is twice that of the first.
    fn run(quiltd: &str, rows: &[(&str, &'static str, f64, f64)]) -> Run {
        let rows = rows.iter().map(|&(name, unit, ours, peer)| {
            pairs::Row::of(name.to_owned(), unit, &[peer, 2.0 * peer].map(|peer| Pair { ours, peer: Some(peer) }))
        });
        let sizes = json!({"pairs": 2, "slice": {"secs": 2, "nanos": 0}, "pods": 10_000, "watchers": 1, "kubelets": 1,
            "failover_pods": 1, "clusters": 1, "calm_pods": 100, "kills": 10});
        let about = json!({"quiltd": quiltd, "built": "release", "peer": "Kubernetes", "machine": "Xeon",
            "processors": 2, "sizes": sizes, "seconds": 60});
        serde_json::from_value(json!({"rows": rows.collect::<Vec<_>>(), "about": about})).expect("a run")
    }

    #[test]
    fn a_later_run_replaces_rows_and_the_mean_follows() -> Result<()> {
        let first = run("a", &[("list-json", CPU, 100.0, 1_200.0), ("get", CPU, 9.0, 9.0)]);
        let report = Report::join(vec![first, run("a", &[("get", CPU, 1.0, 3.0), ("calm-idle", CPU, 1.0, 75.0)])])?;

        let expected = "\
            | row | what | unit | quiltd | upstream | times better (range) | pairs |\n\
            | --- | --- | --- | --- | --- | --- | --- |\n\
            | `get` | a get of a Pod | CPU ms | 1.00 | 4.50 | 4.0 (3.0 – 6.0) | 2 |\n\
            | `list-json` | a list of 10,000 Pods | CPU ms | 100 | 1,800 | 16 (12 – 24) | 2 |\n\
            \nOver these 2 rows of server CPU time, the geometric mean is **8.0** times better.\n";
        assert_eq!(report.format_part("busy").as_deref(), Some(expected));
        assert!(report.list_missing().contains(&"kubelets"));
        Ok(())
    }

    #[test]
    fn a_calm_row_has_a_line_for_each_side() -> Result<()> {
        let rows = [("calm-idle", CPU, 30.0, 90.0), ("calm-idle/wake-ups", WAKE_UPS, 250.0, 1_000.0)];
        let table = Report::join(vec![run("a", &rows)])?.format_calm();

        let expected =
            "happens | quiltd | 30.0 | | 250 | | | | 4.0 (3.0 – 6.0) |\n| | | upstream | 135 | | 1,500 | | | | |\n";
        assert!(table.ends_with(expected), "{table}");
        Ok(())
    }

    #[test]
    fn runs_of_different_builds_are_not_joined() {
        assert!(Report::join(vec![run("a", &[]), run("b", &[])]).is_err());
    }

    #[test]
    fn every_row_has_a_place_on_the_page() {
        for name in crate::bench::upstream::names() {
            assert!(list_published().any(|row| row.split('/').next() == Some(name)), "{name}");
        }

        let page = quilt_test_support::page::read("docs/reference/benchmarks.md");
        for part in PARTS {
            assert!(page.contains(&format!("<!-- table: {part} -->")), "{part}");
        }
    }
}
