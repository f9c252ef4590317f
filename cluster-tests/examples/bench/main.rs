//! The benchmarks. `./scripts/bench` builds everything and runs this.
//!
//! To run it directly, set `QUILTD_BIN=target/release/quiltd`, and use a command such as
//! `cargo run --release -p cluster-tests --example bench -- store --etcd /usr/bin/etcd --quick`.
#![allow(clippy::print_stdout, reason = "figures are for the person who asked for them")]

mod api;
mod churn;
mod neighbours;
mod node;
mod quilt;
mod report;
mod schedule;
mod store;
mod tunnel;
mod upstream;

use anyhow::Result;
use clap::Parser;
use cluster_tests::bench::options::Role;

/// This program uses the same allocator as quiltd, because it runs and measures the scheduler in its own process.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[derive(Debug, Parser)]
#[command(name = "bench", bin_name = "./scripts/bench", max_term_width = 110)]
enum Benchmark {
    Upstream(upstream::Arguments),
    Report(report::Arguments),
    Store(store::Arguments),
    Api(api::Arguments),
    Quilt(quilt::Arguments),
    Schedule(schedule::Arguments),
    Node(node::Arguments),
    Tunnel(tunnel::Arguments),
    Neighbours(neighbours::Arguments),
    Churn(churn::Arguments),
    #[command(flatten)]
    Role(Role),
}

#[tokio::main]
async fn main() -> Result<()> {
    cluster_tests::client::offer_key_exchanges_of_kubectl()?;

    match Benchmark::parse() {
        Benchmark::Upstream(arguments) => upstream::run(arguments).await,
        Benchmark::Report(arguments) => report::run(&arguments),
        Benchmark::Store(arguments) => store::run(arguments).await,
        Benchmark::Api(arguments) => api::run(arguments).await,
        Benchmark::Quilt(arguments) => quilt::run(arguments).await,
        Benchmark::Schedule(arguments) => schedule::run(arguments).await,
        Benchmark::Node(arguments) => node::run(arguments).await,
        Benchmark::Tunnel(arguments) => tunnel::run(arguments).await,
        Benchmark::Neighbours(arguments) => neighbours::run(arguments).await,
        Benchmark::Churn(arguments) => churn::run(arguments).await,
        Benchmark::Role(role) => {
            println!("{}", role.run().await?);
            Ok(())
        }
    }
}
