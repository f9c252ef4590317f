//! `quiltd cluster export`: the objects of a cluster as one document.

use std::path::PathBuf;

use anyhow::ensure;
use clap::builder::NonEmptyStringValueParser;
use quilt_api_types::restore;
use quilt_host::exit::Failure;
use quilt_host::tls::files;
use quilt_host::{input, output};

use super::{SERVER_TIME, count_objects};
use crate::client::{Connection, block_on};
use crate::format::{Output, json_text};
use crate::scope::Scope;

/// Write the objects of a cluster as JSON, for quiltd restore --from. The output includes the values of Secrets,
/// unencrypted.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd cluster export prod prod.json\n  \
                        quiltd cluster export prod --namespace shop --at 10m -o yaml")]
pub(crate) struct Export {
    /// Name or ID of the cluster.
    cluster: String,
    /// File to write, which only its owner can read; by default standard output.
    file: Option<PathBuf>,
    /// Only this namespace.
    #[arg(short, long, value_parser = NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Export the state at an earlier point: a duration ago such as 10m, a time such as 2026-01-31T12:00:00Z, or a
    /// revision.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "POINT")]
    at: Option<String>,
}

impl Export {
    pub(crate) fn run(&self, connection: &Connection, output: &Output) -> anyhow::Result<()> {
        let file = self.file.as_deref().filter(|file| !input::is_stdin(file));
        if let Some(file) = file {
            ensure!(
                output.detail().is_some(),
                Failure::Usage("-o is for standard output: a FILE is always JSON".into())
            );
            let is_special = file.symlink_metadata().is_ok_and(|found| !found.is_file());
            ensure!(!is_special, Failure::Usage(format!("'{}' exists, and is not a regular file", file.display())));
        }

        let scope = Scope { cluster: Some(self.cluster.clone()), connection: connection.clone() };
        let export = block_on(fetch(&scope, self.namespace.as_deref(), self.at.as_deref()))?;
        export.notes.iter().for_each(|note| output::note(&format!("warning: {note}")));

        let text = json_text(serde_json::to_string_pretty(&export)?) + "\n";
        let Some(file) = file else { return output.show(&export, |_| output::write(text.as_bytes())) };

        files::write_chunks(file, std::iter::once(Ok(text.into())))?;
        let count = count_objects(export.items.len());
        output::line(&format!("saved '{}': {count} at revision {}", file.display(), export.revision));
        Ok(())
    }
}

/// Requests the objects of a cluster, or of one namespace, as they are now or were at `at`, which is a value of the
/// flag `--at`.
pub(super) async fn fetch(scope: &Scope, namespace: Option<&str>, at: Option<&str>) -> anyhow::Result<restore::Export> {
    let cluster = scope.open_any().await?.with_extra_time(SERVER_TIME)?;
    let query = serde_urlencoded::to_string([("namespace", namespace), ("at", at)])?;
    cluster.session.get(&cluster.kubernetes(&format!("quilt/export?{query}"))).await
}
