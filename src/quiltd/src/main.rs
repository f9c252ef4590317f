//! `quiltd`: the highly available control plane for container hosts, in one binary. It only joins the command line and the
//! server.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use quilt_host::options::Servers;

/// All memory, also that of C and C++ libraries (decision 33). Its options are in `allocator.c`.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    quilt_host::version::set_commit(env!("QUILTD_COMMIT"));
    quilt_cli::run(Servers { replica: quilt_server::run_replica, api_only: quilt_server::run_api_only })
}
