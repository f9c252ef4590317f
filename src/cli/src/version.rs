//! `quiltd version`: prints the version of this binary, and the Kubernetes version that it reports.

use quilt_host::output;

use crate::format::Output;

/// Print the version and the commit of this binary, and the Kubernetes version that it reports to clients.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd version\n  quiltd version -o jsonpath={.kubernetes}")]
pub(crate) struct Version {
    #[command(flatten)]
    output: Output,
}

impl Version {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let quiltd = env!("CARGO_PKG_VERSION");
        let kubernetes = concat!("v1.36.0+quilt.", env!("CARGO_PKG_VERSION"));
        let versions = serde_json::json!({
            "quiltd": quiltd,
            "commit": quilt_host::version::commit(),
            "kubernetes": kubernetes,
            "feature_level": quilt_raft::FEATURE_LEVEL_SUPPORTED,
        });

        self.output.show(&versions, |_| {
            output::line(&format!("quiltd {}", quilt_host::version::full()));
            output::line(&format!("kubernetes {kubernetes}"));
        })
    }
}
