//! `quiltd migrate`: the move from k3s, which is the *old cluster*, to a cluster of quiltd, the *new cluster*.
//!
//! `kubectl` reaches both clusters, and `inventory` holds their objects. `checks` and `files` find what will break.
//! `export` and `stop` decide what a move changes, and `namespace` and `copy` carry it out.

mod checks;
mod copy;
mod export;
mod files;
mod inventory;
mod kubectl;
mod namespace;
mod stop;

use std::path::PathBuf;

use clap::Subcommand;
use quilt_host::exit::Failure;
use quilt_host::output;
use serde::Serialize;

use self::checks::{Clusters, Finding, Level};
use self::inventory::Inventory;
use self::kubectl::Cluster;
use crate::format::Output;

/// Move from k3s: list what will break, and move namespaces with their data. Needs kubectl.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd migrate check --from k3s.yaml\n  quiltd migrate namespace blog --from k3s.yaml"
)]
pub(crate) struct Migrate {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Check(Check),
    Namespace(namespace::Move),
    Back(namespace::Back),
}

impl Migrate {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match &self.verb {
            Verb::Check(command) => command.run(),
            Verb::Namespace(command) => command.run(),
            Verb::Back(command) => command.run(),
        }
    }
}

/// List what will break in the move from k3s, each with its remedy. Only reads. Exits with 5 if something will break.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd migrate check --from k3s.yaml\n  \
                        quiltd migrate check --from k3s.yaml --to quilt --namespace blog -o json")]
struct Check {
    /// Kubeconfig of k3s, such as a copy of /etc/rancher/k3s/k3s.yaml.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Context of the new cluster in your own kubeconfig. Without it, a new cluster with the add-on traefik is assumed.
    #[arg(long, value_name = "CONTEXT")]
    to: Option<String>,
    /// List only what concerns the move of this namespace.
    #[arg(short, long, value_name = "NAME", conflicts_with_all = ["k3s_registries", "k3s_manifests"])]
    namespace: Option<String>,
    /// The registries.yaml of k3s; by default /etc/rancher/k3s/registries.yaml, if it exists.
    #[arg(long, value_name = "FILE")]
    k3s_registries: Option<PathBuf>,
    /// The directory of manifests of k3s; by default /var/lib/rancher/k3s/server/manifests, if it exists.
    #[arg(long, value_name = "DIR")]
    k3s_manifests: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    findings: Vec<Finding>,
}

impl Check {
    fn run(&self) -> anyhow::Result<()> {
        let old = Cluster::old(&self.from).read()?;
        let new = match &self.to {
            Some(context) => Cluster::new(context).read()?,
            None => Inventory::assume_new()?,
        };
        let clusters = Clusters { old: &old, new: &new };

        let findings = if let Some(namespace) = &self.namespace {
            old.require_namespace(namespace)?;
            checks::check_namespace(clusters, namespace)
        } else {
            let mut findings = checks::check_cluster(clusters);
            findings.extend(files::check_registries(self.k3s_registries.as_deref()));
            findings.extend(files::check_manifests(self.k3s_manifests.as_deref(), &new));
            findings
        };

        let mut report = Report { findings };
        report.findings.sort_by_key(|finding| (finding.level, finding.check));
        self.output.show(&report, |report| print_findings(&report.findings))?;
        require_no_breakage(&report.findings)?;

        output::note("found nothing that will break");
        Ok(())
    }
}

/// Prints the findings in groups, each with its remedy. Those of one check must be next to each other.
fn print_findings(findings: &[Finding]) {
    for group in findings.chunk_by(|one, other| one.check == other.check) {
        let Some(first) = group.first() else { continue };
        output::line(&format!("{} {}", first.level.title(), first.check));
        for Finding { object, problem, .. } in group {
            output::line(&output::printable(&format!("  {object}: {problem}")));
        }
        output::line(&format!("  -> {}\n", first.remedy));
    }
}

fn require_no_breakage(findings: &[Finding]) -> Result<(), Failure> {
    match findings.iter().filter(|finding| finding.level == Level::Breaks).count() {
        0 => Ok(()),
        count => Err(Failure::Refused(format!("{} will break", output::counted(count as u64, "thing", "things")))),
    }
}
