//! The command-line options and the output that all benchmarks share.
//!
//! A *slice* is a few seconds of load on one set of servers. A *pair* is a slice on quiltd and one on the system that
//! it is compared with. A *row* is one measured quantity in the table of results. A *case* is one kind of load, which
//! yields one or more rows.

use std::io::Read as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use procfs::{Current, LoadAverage};
use serde::Serialize;
use serde_json::{Value, json};

use super::case::matches;
use super::pairs::PAIRS;
use super::report::{self, Results};
use super::servers::Peer;
use super::slices::Slices;
use super::{etcd, load};
use crate::binary;

/// The length of a slice in a full run.
const SLICE: Duration = Duration::from_secs(6);
const PAIRS_QUICK: usize = 3;

/// The options of every benchmark.
#[derive(Debug, Args)]
pub struct Common {
    /// The directory for the servers' data. Its disk is part of what is measured.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also write the rows to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// A description of how the binaries were built, which is printed with the results.
    #[arg(long, value_name = "TEXT", default_value = "as given by QUILTD_BIN")]
    built: String,
}

/// Which build of quiltd is measured, and on how many CPUs.
#[derive(Debug, Serialize)]
pub struct Build {
    quiltd: String,
    built: String,
    #[serde(rename = "processors")]
    pub cpus: usize,
}

impl std::fmt::Display for Build {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.quiltd, self.built)
    }
}

impl Common {
    fn under(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Creates a directory for the data of the run.
    pub fn directory(&self) -> Result<tempfile::TempDir> {
        let under = self.under();
        std::fs::create_dir_all(&under).with_context(|| format!("{} cannot be made", under.display()))?;
        Ok(tempfile::Builder::new().prefix("quiltd-bench-").tempdir_in(under)?)
    }

    pub fn build(&self) -> Result<Build> {
        let version = Command::new(binary::quiltd()?).arg("--version").output().context("quiltd does not run")?;
        ensure!(version.status.success(), "quiltd does not run");

        Ok(Build {
            quiltd: String::from_utf8_lossy(&version.stdout).trim().to_owned(),
            built: self.built.clone(),
            cpus: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        })
    }

    /// Writes the result to the requested file, if there is one.
    pub fn write_json(&self, result: &Value) -> Result<()> {
        let Some(path) = &self.json else { return Ok(()) };
        let text = serde_json::to_string_pretty(result)?;
        std::fs::write(path, text).with_context(|| format!("{} cannot be written", path.display()))
    }

    /// Writes the rows of a benchmark without pairs of slices, like [`Common::write_json`]. `sizes` is a JSON object
    /// with facts about the run, which are written beside those of `build`.
    pub fn write_rows(&self, rows: &impl Serialize, build: &Build, sizes: Value) -> Result<()> {
        let mut about = json!(build);
        if let (Some(about), Value::Object(sizes)) = (about.as_object_mut(), sizes) {
            about.extend(sizes);
        }
        self.write_json(&json!({"rows": rows, "about": about}))
    }
}

/// What to measure, in every benchmark.
#[derive(Clone, Debug, Default, Args)]
pub struct Selection {
    /// Measure only the rows of the results whose name contains this, with the steps that they need. * stands for
    /// anything. Can be repeated.
    #[arg(long = "row", value_name = "PATTERN")]
    pub rows: Vec<String>,
    /// Few and short measurements, and a tenth or so of all sizes: for a first look, and not for published results.
    #[arg(long)]
    pub quick: bool,
}

impl Selection {
    /// Whether any of these rows is requested.
    #[must_use]
    pub fn wants(&self, rows: &[&str]) -> bool {
        self.rows.is_empty() || rows.iter().any(|row| self.rows.iter().any(|pattern| matches(pattern, row)))
    }
}

/// The options of benchmarks with pairs of slices.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    pub selection: Selection,
    /// Fit the run into about this time, with shorter and then fewer slices (a slice is a few seconds of load).
    #[arg(long, value_name = "N")]
    pub minutes: Option<u64>,
    /// How often each load is measured, each time with one slice on quiltd and one on what it is compared with.
    #[arg(long, value_name = "N")]
    pub pairs: Option<usize>,
    /// End each slice of reads or writes after this many requests, without a warm-up, instead of after a time.
    #[arg(long, value_name = "N")]
    requests: Option<u64>,
    /// The etcd to compare with. Without it there is no comparison.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Another build of quiltd to compare with instead of etcd, to measure a change.
    #[arg(long, value_name = "PATH", conflicts_with = "etcd")]
    against: Option<PathBuf>,
    #[command(flatten)]
    pub common: Common,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum Role {
    /// Runs one slice of load, as described on standard input.
    #[command(hide = true)]
    Load,
}

impl Role {
    /// Runs the slice that standard input describes, and returns its result as JSON.
    pub async fn run(self) -> Result<String> {
        let Self::Load = self;
        let mut spec = String::new();
        std::io::stdin().read_to_string(&mut spec)?;
        Ok(serde_json::to_string(&load::run(serde_json::from_str(&spec)?).await?)?)
    }
}

impl Options {
    /// Returns the number and the length of the slices that these options ask for. `quick_length` is the length of a
    /// slice in a quick run.
    #[must_use]
    pub fn slices(&self, quick_length: Duration, keys: u64, under: PathBuf) -> Slices {
        let (pairs, length) = if self.selection.quick { (PAIRS_QUICK, quick_length) } else { (PAIRS, SLICE) };
        Slices { pairs: self.pairs.unwrap_or(pairs).max(1), length, requests: self.requests, keys, rate: None, under }
    }

    #[must_use]
    pub fn peer(&self) -> Option<Peer> {
        self.against.clone().map(Peer::Quiltd).or_else(|| self.etcd.clone().map(Peer::Etcd))
    }

    /// Returns what a reader needs to assess and repeat the run. `more` are facts about this benchmark, as text and as
    /// JSON.
    pub fn about(&self, slices: &Slices, estimate: Duration, more: (&str, Value)) -> Result<Value> {
        let build = self.common.build()?;
        let peer = match self.peer() {
            Some(Peer::Etcd(path)) => format!("etcd {} {}", etcd::version(&path)?, etcd::FLAGS.join(" ")),
            Some(Peer::Quiltd(path)) => format!("another build: {}", path.display()),
            None => "etcd: absent".to_owned(),
        };
        let cpus = build.cpus;
        let load = LoadAverage::current()
            .map(|load| format!("{:.2} {:.2} {:.2}", load.one, load.five, load.fifteen))
            .unwrap_or_default();
        let kind = if self.selection.quick { "quick run, a first look only" } else { "run" };

        let (text, more) = more;
        let text = format!(
            "{kind}: {} pairs of slices of {} per case, {text}, about {} minutes\n\
             {build}, server --kv-api, else as installed\n{peer}\n\
             TLS on both sides, 10 clients a connection; {cpus} CPUs, load before the run {load}; data in {}",
            slices.pairs,
            slices.requests.map_or_else(|| format!("{:?}", slices.length), |count| format!("{count} requests")),
            estimate.as_secs().div_ceil(60),
            self.common.under().display(),
        );

        let mut about = json!({
            "text": text, "quick": self.selection.quick, "quiltd": build.quiltd, "built": build.built, "peer": peer,
            "pairs": slices.pairs, "slice_ms": slices.length.as_millis(),
            "processors": cpus, "load_before": load,
        });
        if let (Some(about), Value::Object(more)) = (about.as_object_mut(), more) {
            about.extend(more);
        }
        Ok(about)
    }

    /// Writes the rows to the requested file, and returns the table.
    pub fn finish(&self, results: &Results, about: &Value) -> Result<String> {
        self.common.write_json(&report::json(results, about))?;
        let mut text = report::table(results);
        if results.peer.is_none() {
            text.push_str("etcd was absent: nothing here is a comparison with it.\n");
        }
        Ok(text)
    }
}
