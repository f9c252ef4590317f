//! `quiltd export`: prints the objects of an *application*, a named set of objects that were applied together, so that
//! they can be applied again.

use quilt_api_types::manifests::{self, ExportedManifest};
use quilt_host::output;
use reqwest::Method;

use crate::client::block_on;
use crate::scope::Scope;

/// Print the Kubernetes objects of an application, so that quiltd apply can create them again.
///
/// An application is the set of objects that were applied with the same --application. Fields that the control plane
/// sets are left out, and so are Secrets without --include-secrets.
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
            let body = manifests::Export {
                cluster_id: cluster.id.clone(),
                application: Some(self.application.clone()),
                format: Some(format.to_owned()),
                include_secrets: Some(self.include_secrets),
            };
            let exported: ExportedManifest = cluster.session.request(&Method::POST, "/api/k8s/export", &body).await?;
            output::write(exported.output.as_bytes());

            let omitted = exported.omitted_secrets;
            if omitted > 0 {
                output::note(&format!("{omitted} Secrets were left out; add --include-secrets to print them"));
            }
            if exported.documents == 0 && omitted == 0 {
                output::note(&format!("application '{}' has no objects", self.application));
            }
            Ok(())
        })
    }
}
