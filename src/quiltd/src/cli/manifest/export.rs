//! `quiltd export`: prints the objects of an application so that they can be applied again.

use reqwest::Method;
use serde_json::json;

use crate::cli::client::block_on;
use crate::cli::scope::Scope;
use crate::output;

/// Print the Kubernetes objects of an application, so that quiltd apply can create them again.
///
/// Fields that the control plane sets are left out, and so are Secrets without --include-secrets.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd export > default.yaml\n  quiltd export --application shop --include-secrets -o json > shop.json"
)]
pub(crate) struct Export {
    /// Application whose objects to print.
    #[arg(long, default_value = "default", value_name = "NAME")]
    application: String,
    /// Also print Secrets, with their values.
    #[arg(long)]
    include_secrets: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Yaml, value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Format {
    /// Documents separated by `---`.
    Yaml,
    /// JSON documents.
    Json,
}

impl Export {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        block_on(async {
            let cluster = self.scope.open().await?;
            let format = match self.output {
                Format::Yaml => "yaml",
                Format::Json => "json",
            };
            let body = json!({
                "cluster_id": cluster.id, "application": self.application, "format": format,
                "include_secrets": self.include_secrets,
            });
            let response = cluster.session.request(&Method::POST, "/api/k8s/export", Some(&body)).await?;
            output::write(response["output"].as_str().unwrap_or_default().as_bytes());
            let omitted = response["omitted_secrets"].as_u64().unwrap_or(0);
            if omitted > 0 {
                output::note(&format!("{omitted} Secrets were left out; add --include-secrets to print them"));
            }
            if response["documents"] == 0 && omitted == 0 {
                output::note(&format!("application '{}' has no objects", self.application));
            }
            Ok(())
        })
    }
}
