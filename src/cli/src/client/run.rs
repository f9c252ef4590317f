//! Adds headers to each request that identify this run of quiltd, so that the cluster's history groups the run's writes
//! as one command.

use std::sync::{LazyLock, OnceLock};

use clap::ArgMatches;
use quilt_api_types::history::{PROGRAM_HEADER, SESSION_HEADER};
use reqwest::RequestBuilder;

static PROGRAM: OnceLock<String> = OnceLock::new();
static SESSION: LazyLock<String> = LazyLock::new(|| uuid::Uuid::new_v4().to_string());

/// Stores the program's name for the headers. It has the subcommands, as in `quiltd workload create`, and no arguments.
pub(crate) fn name_program(matches: &ArgMatches) {
    let subcommands = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    let words = Vec::from_iter(std::iter::once("quiltd").chain(subcommands.map(|(name, _)| name)));
    PROGRAM.get_or_init(|| words.join(" "));
}

pub(super) fn add_headers(request: RequestBuilder) -> RequestBuilder {
    let program = PROGRAM.get().map_or("quiltd", String::as_str);
    request.header(PROGRAM_HEADER, program).header(SESSION_HEADER, SESSION.as_str())
}
