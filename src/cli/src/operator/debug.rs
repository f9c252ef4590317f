//! `quiltd operator debug`: an archive of what the replicas know about themselves, for a bug report.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures::future::join_all;
use jiff::Timestamp;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use quilt_host::tls::files;
use serde::Serialize;

use super::each_replica::{EachReplica, STATUS, Selection};
use super::log_level;
use crate::client::session::Request;
use crate::client::{block_on, duration};
use crate::format::Output;

const METRICS: &str = "/api/admin/metrics";
/// The files that are fetched from each replica at the start, each with its route.
const FIRST: &[(&str, &str)] = &[
    ("status.json", STATUS),
    ("config.txt", "/api/admin/debug/config"),
    ("log-level.json", log_level::PATH),
    ("metrics-1.txt", METRICS),
];
/// The files that are fetched after the wait of `--interval`.
const SECOND: &[(&str, &str)] = &[("metrics-2.txt", METRICS), ("log.jsonl", "/api/admin/debug/log")];

/// Save the status, metrics, configuration and recent log of every replica that answers. Needs no leader.
///
/// The archive has no objects and no keys. It does have addresses, and the names of tenants, users and objects.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator debug\n  quiltd operator debug slow.tar.gz --interval 1m")]
pub(crate) struct DebugArchive {
    /// The archive to write; quiltd-debug-TIME.tar.gz by default.
    file: Option<PathBuf>,
    /// Time between the two readings of the metrics.
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    interval: Duration,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    selection: Selection,
}

/// `index.json` in the archive, and the result of the command.
#[derive(Serialize)]
struct Index {
    file: String,
    created_at: String,
    client_version: String,
    interval_secs: f64,
    replicas: Vec<u64>,
    /// What the archive lacks, and why.
    errors: Vec<String>,
}

impl DebugArchive {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let now = Timestamp::now();
        let name = format!("quiltd-debug-{}", now.strftime("%Y%m%dT%H%M%SZ"));
        let file = self.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
        check_new(&file)?;

        let (each, answers) = block_on(async {
            let each = self.selection.find().await?;
            let mut answers = fetch(&each, FIRST).await;
            output::note(&format!("waiting {:?} to read the metrics again", self.interval));
            tokio::time::sleep(self.interval).await;
            answers.extend(fetch(&each, SECOND).await);
            Ok((each, answers))
        })?;

        let mut index = Index {
            file: file.display().to_string(),
            created_at: format!("{now:.0}"),
            client_version: quilt_host::version::full(),
            interval_secs: self.interval.as_secs_f64(),
            replicas: each.found.into_keys().collect(),
            errors: each.missing.iter().map(|(id, why)| format!("replica-{id}: {why}")).collect(),
        };
        let mut contents = Vec::new();
        for (path, answer) in answers {
            match answer.map_err(|error| format!("{path}: {}", exit::first_line(&error))) {
                Ok(content) => contents.push((path, content)),
                Err(error) => {
                    output::note(&format!("warning: the archive lacks {error}"));
                    index.errors.push(error);
                }
            }
        }

        contents.push(("index.json".to_owned(), serde_json::to_vec_pretty(&index)?.into()));
        contents.sort();
        files::write_chunks(&file, std::iter::once(pack(&name, now, &contents)))?;
        self.output.show(&index, |Index { file, replicas, .. }| {
            let all = output::counted((replicas.len() + each.missing.len()) as u64, "replica", "replicas");
            output::line(&format!("saved {file}: {} of {all}", replicas.len()));
        })
    }
}

/// Checks that `file` is new and can be written, so that the command fails before it collects anything.
fn check_new(file: &Path) -> anyhow::Result<()> {
    if file == Path::new("-") {
        return Err(Failure::Usage("the archive cannot be written to standard output".into())).hint("name a file");
    }
    if file.symlink_metadata().is_ok() {
        return Err(Failure::Refused(format!("'{}' exists", file.display()))).hint("name a new file");
    }

    let directory = file.with_file_name(".");
    rustix::fs::access(directory, rustix::fs::Access::WRITE_OK)
        .with_context(|| format!("cannot write '{}'", file.display()))
}

/// Requests `routes` from all replicas, and returns each response with its path in the archive.
async fn fetch(each: &EachReplica, routes: &[(&str, &str)]) -> Vec<(String, anyhow::Result<Bytes>)> {
    let requests = each.found.iter().flat_map(|(id, url)| {
        routes.iter().map(move |(name, route)| async move {
            (format!("replica-{id}/{name}"), each.send(url, Request::get(route)).await)
        })
    });
    join_all(requests).await
}

fn pack(directory: &str, time: Timestamp, contents: &[(String, Bytes)]) -> anyhow::Result<Bytes> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::default()));
    for (path, content) in contents {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len().try_into()?);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(time.as_second().try_into()?);
        archive.append_data(&mut header, format!("{directory}/{path}"), content.as_ref())?;
    }
    Ok(archive.into_inner()?.finish()?.into())
}
