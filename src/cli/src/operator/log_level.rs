//! `quiltd operator log-level`: shows the log level of running replicas, or changes it for a while.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use quilt_api_types::request_body;
use quilt_api_types::support::{self, NewLogLevel};
use quilt_host::{exit, log, output};
use quilt_objects::views::table::duration_text;
use reqwest::Method;
use serde::Serialize;

use super::each_replica::Selection;
use crate::client::session::Request;
use crate::client::{block_on, duration, whole_seconds};
use crate::format::Output;
use crate::listing::cell;

pub(super) const PATH: &str = "/api/admin/log-level";

/// Show the log level of the replicas, or change it for a while. Needs no leader.
///
/// A changed level takes precedence over a replica's --log, until the time in --for has passed or the replica restarts.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator log-level\n  quiltd operator log-level debug --for 10m\n  quiltd operator log-level quilt_raft=debug,openraft=info --replica 2\n  quiltd operator log-level --reset"
)]
pub(crate) struct LogLevel {
    /// off, error, warn, info, debug or trace; or levels of modules, such as quilt_raft=debug.
    #[arg(value_parser = log::parse_temporary)]
    level: Option<String>,
    /// How long the level lasts, at most 24h.
    #[arg(long = "for", default_value = "10m", requires = "level", value_parser = seconds, value_name = "DURATION")]
    ttl_secs: u64,
    /// Return to the configured level now.
    #[arg(long, conflicts_with_all = ["level", "ttl_secs"])]
    reset: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Serialize)]
struct Levels {
    replicas: Vec<support::LogLevel>,
}

fn seconds(text: &str) -> Result<u64, String> {
    let seconds = Some(duration(text)?.as_secs()).filter(|seconds| (1..=NewLogLevel::TTL_SECS_MAX).contains(seconds));
    seconds.ok_or_else(|| "expected 1s to 24h; for a lasting level, change --log of the replicas".into())
}

impl LogLevel {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let body = self.level.map(|level| request_body(&NewLogLevel { level, ttl_secs: self.ttl_secs }));
        let method = match body {
            Some(_) => Method::PUT,
            None if self.reset => Method::DELETE,
            None => Method::GET,
        };
        let request = Request { method: &method, body: body.as_ref(), ..Request::get(PATH) };

        let answers = block_on(async {
            let each = self.selection.find().await?;
            Ok(join_all(each.found.iter().map(async |(id, url)| (*id, each.send(url, request).await))).await)
        })?;

        // The last error becomes the result of the command, and earlier ones are printed.
        let mut replicas = Vec::new();
        let mut failure = None;
        for (id, answer) in answers {
            match answer.and_then(|body| serde_json::from_slice(&body).context("its response is not one of quiltd")) {
                Ok(level) => replicas.push(level),
                Err(error) => {
                    let error = exit::reworded(error, |text| format!("replica {id}: {text}"));
                    if let Some(earlier) = failure.replace(error) {
                        output::note(&format!("error: {}", exit::first_line(&earlier)));
                    }
                }
            }
        }

        if !replicas.is_empty() {
            self.output.show(&Levels { replicas }, table)?;
        }
        failure.map_or(Ok(()), Err)
    }
}

fn table(levels: &Levels) {
    let row = |support::LogLevel { replica, configured, temporary, remaining_secs }: &support::LogLevel| {
        let remaining = remaining_secs.map(|seconds| duration_text(whole_seconds(Duration::from_secs(seconds))));
        vec![replica.to_string(), configured.clone(), cell(temporary.as_ref()), cell(remaining)]
    };
    let rows: Vec<_> = levels.replicas.iter().map(row).collect();
    output::table(&["REPLICA", "CONFIGURED", "TEMPORARY", "ENDS IN"], &rows);
}
