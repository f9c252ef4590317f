//! Tests that the benchmarks run, and checks those of their performance goals that do not depend on the speed or load
//! of the host.
//!
//! A benchmark prints a table with one *row* for each measurement. A row compares quiltd (`ours`) with a `peer`, such
//! as etcd or upstream Kubernetes.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::api::case::{ALL, Case};
use cluster_tests::bench::{syncs, upstream};
use cluster_tests::binary;
use cluster_tests::cluster::elements;
use quilt_test_support::page;
use serde_json::{Value, json};

/// The rows that are counts instead of times, each with its upper limit.
const COUNTS: [(&str, f64); 3] = [
    ("fsyncs-per-commit/256c/1KiB", 0.05),
    ("bytes-written-per-payload-byte/256c/1KiB", 5.0),
    ("kib-per-idle-watch/10000c/256B", 16.0),
];

/// Runs a benchmark without etcd. Returns the table that it printed, and the results that it wrote as JSON.
fn run(benchmark: &str, arguments: &[&str]) -> Result<(String, Value)> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("rows.json");

    let mut command = Command::new(binary::example("bench")?);
    command.env("QUILTD_BIN", binary::quiltd()?).args([benchmark, "--quick", "--json"]).arg(&file);
    let output = command.arg("--dir").arg(directory.path()).args(arguments).output()?;

    let table = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{table}{}", String::from_utf8_lossy(&output.stderr));
    let written = serde_json::from_slice(&std::fs::read(&file)?)?;
    Ok((table, written))
}

/// Returns quiltd's figure in a row. Fails unless the row has all its fields.
fn read_figure(written: &Value, name: &str) -> Result<f64> {
    let mut rows = elements(&written["rows"]);
    let row = rows.find(|row| row["row"] == name).with_context(|| format!("no row {name}"))?;
    for part in ["unit", "ours", "peer", "ratio", "ratio_low", "ratio_high"] {
        ensure!(row.get(part).is_some(), "{name} has no {part}");
    }

    row["ours"].as_f64().with_context(|| format!("{name} has no figure"))
}

/// A short run writes the requested rows, and its counts are within the limits in `COUNTS`.
#[test]
fn counts_are_within_their_goals() -> Result<()> {
    let counted = syncs::method().is_some();
    let rows = COUNTS.iter().filter(|(row, _)| counted || !row.starts_with("fsyncs"));
    let rows: Vec<_> = rows.chain(&[("put/256c/1KiB", f64::INFINITY)]).collect();

    let mut arguments = vec!["--pairs=1", "--requests=2500", "--keys=2000"];
    arguments.extend(rows.iter().flat_map(|(row, _)| ["--row", row]));
    if !counted {
        eprintln!("NOT SHOWN: syncs for each commit, since neither perf nor strace can count them here");
    }

    let (table, written) = run("store", &arguments)?;
    for (name, most) in rows {
        let ours = read_figure(&written, name).with_context(|| table.clone())?;
        ensure!(ours > 0.0, "{name} was not measured: {table}");
        ensure!(ours <= *most, "{name} is {ours}, more than {most}: {table}");
    }
    Ok(())
}

/// Lone puts through a follower have their counts.
#[test]
fn the_counts_of_a_lone_put_are_measured() -> Result<()> {
    let (table, written) = run("store", &["--pairs=1", "--requests=10", "--row=calm-put-follower"])?;

    ensure!(read_figure(&written, "calm-put-follower/latency/1c/256B")? > 0.0, "{table}");
    ensure!(read_figure(&written, "calm-put-follower/wake-ups/1c/256B")? > 0.0, "{table}");
    Ok(())
}

/// A short run measures every row of the Kubernetes API, and all requests of its clients succeed.
#[test]
fn every_row_of_the_api_is_measured() -> Result<()> {
    let short = ["--pairs=1", "--requests=100", "--keys=100", "--objects=300", "--hostile=3", "--large-kinds=2"];
    let (table, written) = run("api", &[&short[..], &["--flood-percent", "1", "--backup-mib", "1"]].concat())?;

    for rows in ALL.iter().map(Case::rows) {
        let mut cases = elements(&written["cases"]);
        let case = cases.find(|case| Some(&case["row"]) == rows.first().map(|row| json!(row)).as_ref());
        let case = case.with_context(|| format!("{rows:?} were not measured: {table}"))?;
        ensure!(case["errors_ours"] == 0, "{case}: {table}");

        if case["pairs"] == 0 && case["discarded"] != 0 {
            eprintln!("NOT SHOWN: {rows:?}, since the disk changed between their slices");
            continue;
        }

        for name in rows {
            let ours = read_figure(&written, &name).with_context(|| table.clone())?;
            ensure!(ours >= 0.0, "{name} is {ours}: {table}");
        }
    }
    Ok(())
}

/// With a second quiltd in the place of upstream Kubernetes, every row is measured and gets right answers from both
/// servers.
#[test]
fn every_row_of_the_comparison_with_upstream_is_measured() -> Result<()> {
    let quiltd = binary::quiltd()?.display().to_string();
    let sizes =
        ["--pairs=1", "--slice-ms=20", "--pods=6", "--watchers=4", "--kubelets=3", "--failover-pods=6", "--clusters=2"];
    let (table, written) =
        run("upstream", &[&sizes[..], &["--calm-pods=2", "--kills=2", "--against", &quiltd]].concat())?;

    let parts = [
        "list-protobuf/client",
        "list-protobuf/both",
        "kubelets/memory",
        "cluster-idle/memory",
        "cluster-idle/cpu",
        "failover-pods/restart",
        "failover-pods/longest",
        "failover-pods-silent/longest",
        "failover-repeated/longest",
        "calm-read-follower/latency",
        "calm-write-leader/wake-ups",
        "calm-replace-pod/written",
    ];
    for name in upstream::names().filter(|name| *name != "cluster-idle").chain(parts) {
        let is_paired = elements(&written["rows"]).any(|row| row["row"] == name && row["peer"].is_number());
        ensure!(is_paired, "{name} is missing: {table}");
        ensure!(read_figure(&written, name)? >= 0.0, "{name} is missing: {table}");
    }

    check_report(&written)
}

/// Checks that the results of a whole run fill every table of the manual's page, and its chart.
fn check_report(written: &Value) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let results = directory.path().join("rows.json");
    let copy = directory.path().join("benchmarks.md");
    std::fs::write(&results, written.to_string())?;
    std::fs::write(&copy, page::read("docs/reference/benchmarks.md"))?;

    let output =
        Command::new(binary::example("bench")?).arg("report").arg(results).arg("--page").arg(&copy).output()?;
    ensure!(output.status.success(), "{output:?}");
    ensure!(!String::from_utf8_lossy(&output.stdout).contains("WARNING"), "{output:?}");

    let filled = std::fs::read_to_string(&copy)?;
    ensure!(filled.contains("| `failover-repeated` | 2 kills in a row, with 6 Pods and 2 clusters |"), "{filled}");
    let chart = std::fs::read_to_string(copy.with_extension("svg"))?;
    ensure!(chart.contains(">failover-pods-silent</text>"), "{chart}");
    Ok(())
}
