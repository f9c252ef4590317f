//! `bench report`: makes the tables and the chart of the manual from the results of `bench upstream`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::upstream::page::{CHART, PARTS, Report, Run};
use quilt_test_support::page::fill_tables;

/// Print the results of `bench upstream --json FILE` as Markdown, or write them into the manual with a chart.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The results of one build on one machine. A row in a later file replaces that in an earlier one.
    #[arg(value_name = "FILE", required = true)]
    runs: Vec<PathBuf>,
    /// Replace the tables of this page, which is docs/reference/benchmarks.md or a copy, and draw the chart beside it.
    #[arg(long, value_name = "PATH")]
    page: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let report = Report::join(arguments.runs.iter().map(|path| read_run(path)).collect::<Result<_>>()?)?;

    if let Some(path) = &arguments.page {
        write_page(&report, path)?;
    } else {
        for part in PARTS.into_iter().filter_map(|name| report.format_part(name)) {
            println!("{part}");
        }
    }

    let missing = report.list_missing();
    if !missing.is_empty() {
        println!("WARNING: these rows were not measured, and are left out: {}", missing.join(", "));
    }
    Ok(())
}

fn read_run(path: &Path) -> Result<Run> {
    let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{} is not from `bench upstream --json`", path.display()))
}

fn write_page(report: &Report, path: &Path) -> Result<()> {
    let page = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut found = Vec::new();
    let filled = fill_tables(&page, |name| {
        found.push(name.to_owned());
        report.format_part(name).unwrap_or_default()
    });
    ensure!(found == PARTS, "{} must have the marked tables {PARTS:?}, but has {found:?}", path.display());

    for (path, text) in [(path.to_owned(), filled), (path.with_file_name(CHART), report.draw())] {
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        println!("wrote {}", path.display());
    }
    Ok(())
}
