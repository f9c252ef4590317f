//! Compares the API, the agent or the controllers of quiltd with those of Kubernetes. `cargo xtask compare` builds and
//! runs this program.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use cluster_tests::binary;
use cluster_tests::compare::controllers::{self, Reference};
use cluster_tests::compare::node::{self, Peer};
use cluster_tests::compare::{Comparison, RECORDED, Selection};

/// Send the same requests to kube-apiserver and to quiltd, and print where the answers differ. The exit code is 1 if
/// any difference is not listed as deliberate in the repository.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask compare")]
struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Run the same Pods on an agent and on a kubelet instead. This needs root. --cases is then the number of Pods that
    /// are random combinations of the fixed cases.
    #[arg(long, group = "part", conflicts_with_all = ["kinds", "verbose", "output", "upstream", "cache"])]
    node: bool,
    /// Run the same scenarios on the controllers and schedulers of both instead. --cases is then the number of randomly
    /// generated scenarios.
    #[arg(long, group = "part", conflicts_with_all = ["kinds", "output", "cache"])]
    controllers: bool,
    #[command(flatten)]
    options: controllers::Options,
    /// With --node or --controllers, run only these cases. `*` stands for any text.
    #[arg(long = "case", value_name = "NAME", value_delimiter = ',', requires = "part")]
    names: Vec<String>,
    /// Send the cases of the recording: the stored answers of Kubernetes, with which the tests compare quiltd.
    #[arg(long, conflicts_with_all = ["seed", "cases"])]
    recorded: bool,
    /// Write the recording that --recorded uses. The differences that remain are listed in it as known.
    #[arg(long, conflicts_with_all = ["seed", "cases", "kinds"])]
    record: bool,
    /// Print the request and both answers of each case that differs; with --controllers, each scenario that differs.
    #[arg(long)]
    verbose: bool,
    /// Write the differences to DIR/KIND.txt instead of printing them.
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// A directory with etcd and the servers of Kubernetes. By default they are installed from conda-forge.
    #[arg(long, value_name = "DIR", required_unless_present = "node")]
    upstream: Option<PathBuf>,
    /// Keep the answers of kube-apiserver here, and start that server only for cases that are new.
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// The repository with the objects and the deliberate differences.
    #[arg(long, value_name = "DIR", default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/.."))]
    root: PathBuf,
}

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, reason = "it is a command")]
async fn main() -> Result<ExitCode> {
    let Arguments {
        mut selection,
        node,
        controllers,
        options,
        names,
        recorded,
        record,
        verbose,
        output,
        upstream,
        cache,
        root,
    } = Arguments::parse();

    if node {
        let peer = match (record, recorded) {
            (true, _) => Peer::Recorder,
            (_, true) => Peer::Recording,
            _ => Peer::Kubelet { seed: selection.seed, mutants: selection.cases as u64 },
        };

        let report = Box::pin(node::Comparison { root, peer, names }.run()).await?;
        print!("{report}");
        return Ok(if report.has_unwanted_differences() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
    }

    let upstream = upstream.unwrap_or_default();
    if controllers {
        let reference = match (record, recorded) {
            (true, _) => Reference::Recorder { programs: upstream },
            (_, true) => Reference::Recording,
            _ => Reference::Live { programs: upstream, seed: selection.seed, cases: selection.cases },
        };
        let report =
            controllers::Comparison { root, quiltd: binary::quiltd()?, reference, names, options }.run().await?;

        if verbose {
            for scenario in &report.scenarios {
                println!("{scenario}");
            }
        }
        print!("{report}");
        return Ok(if report.has_unwanted_differences() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
    }

    if recorded || record {
        selection = Selection { kinds: selection.kinds, ..RECORDED };
    }
    let comparison =
        Comparison { root, quiltd: binary::quiltd()?, upstream, cache, selection, writes_recording: record };
    let report = Box::pin(comparison.run()).await?;

    if verbose {
        println!("{}", report.answers);
    }
    for (kind, differences) in report.list_differences() {
        if let Some(directory) = &output {
            std::fs::create_dir_all(directory)?;
            std::fs::write(directory.join(format!("{kind}.txt")), differences)?;
        } else if !differences.is_empty() {
            println!("# {kind}\n{differences}");
        }
    }
    print!("{}", report.format_tables());
    Ok(if report.has_unwanted_differences() && !record { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
