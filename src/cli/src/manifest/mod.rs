//! `quiltd apply`, `diff` and `export`: apply Kubernetes objects from files, compare them with the cluster, and print
//! them.
//!
//! The commands work on an *application*, a named set of objects that are applied together.

mod export;
mod files;

pub(crate) use export::Export;

use std::path::PathBuf;

use quilt_api_types::Verbatim;
use quilt_api_types::manifests::{self, Action, AppliedManifest, ApplyStatus, DIFF_SHORTENED, Difference, Issue};
use quilt_host::exit::{self, Differences, hinted};
use quilt_host::output;
use reqwest::Method;
use serde::de::DeserializeOwned;

use self::files::{Manifest, Subdirectories};
use crate::client::block_on;
use crate::format::{Output, resource};
use crate::history::field_lines;
use crate::scope::{Scope, TenantCluster};

/// The flags that `apply` and `diff` share: which files to read, and how their objects are applied.
#[derive(Debug, clap::Args)]
struct Files {
    /// File with Kubernetes objects in YAML or JSON, or a directory of such files; repeatable. - is standard input.
    #[arg(short = 'f', long = "filename", required = true, value_name = "FILE")]
    filename: Vec<PathBuf>,
    /// Also read the subdirectories of directories.
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Application to which the objects belong: a name for a set of objects that are applied and pruned together.
    #[arg(long, default_value = "default", value_name = "NAME")]
    application: String,
    /// Namespace of objects that name none; `default` by default.
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// Delete objects of the application that are not in the files.
    #[arg(long)]
    prune: bool,
    /// Treat warnings as errors, and refuse unknown and duplicate fields.
    #[arg(long)]
    strict: bool,
}

impl Files {
    fn read(&self) -> anyhow::Result<Manifest> {
        let subdirectories = if self.recursive { Subdirectories::Read } else { Subdirectories::Skip };
        Manifest::read(&self.filename, subdirectories)
    }

    /// Sends the files to a route.
    async fn send<T: DeserializeOwned>(
        &self,
        cluster: &TenantCluster,
        manifest: &Manifest,
        route: &str,
        dry_run: bool,
    ) -> anyhow::Result<T> {
        let sent = manifests::Manifest {
            manifest: manifest.text.clone(),
            cluster_id: cluster.id.clone(),
            application: Some(self.application.clone()),
            namespace: self.namespace.clone(),
            strict: Some(self.strict),
            prune: Some(self.prune),
        };
        let body = AppliedManifest { manifest: sent, dry_run: dry_run.then_some(true) };

        let response = cluster.session.request(&Method::POST, route, &body).await;
        response.map_err(|error| exit::reworded(error, |text| manifest.located(text)))
    }
}

/// Create and change Kubernetes objects from files, all in one transaction.
///
/// Either all objects are applied or none. Fields that other tools have set and the files do not mention are kept.
/// Nothing is deleted without --prune.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd apply -f shop.yaml\n  quiltd apply -f manifests/ -R --application shop --prune\n  quiltd apply -f shop.yaml --dry-run"
)]
pub(crate) struct Apply {
    #[command(flatten)]
    files: Files,
    /// Check everything and show the result, but change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

impl Apply {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let manifest = self.files.read()?;
        block_on(async {
            let cluster = self.scope.open().await?;
            let response: Verbatim<manifests::Apply> =
                self.files.send(&cluster, &manifest, "/api/k8s/apply", self.dry_run).await?;
            report_issues(&manifest, &response.differences)?;
            anyhow::ensure!(response.status != ApplyStatus::Failed, "the objects were not applied");

            self.output.show(&response, |response| {
                let suffix = if self.dry_run { " (dry run)" } else { "" };
                for change in &response.differences.diff {
                    let done = match change.action {
                        Action::Create => "created",
                        // kubectl uses the same word.
                        Action::Update => "configured",
                        Action::Delete => "deleted",
                        Action::Unchanged => "unchanged",
                    };
                    output::line(&format!("{} {done}{suffix}", object(change)));
                }
            })
        })
    }
}

/// Show what quiltd apply would change. Changes nothing.
///
/// Exit code 0 if nothing would change, 1 if something would, and above 1 after an error.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd diff -f shop.yaml\n  quiltd diff -f manifests/ --application shop --prune -o json"
)]
pub(crate) struct Diff {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

impl Diff {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.compare().map_err(exit::above_one)
    }

    fn compare(&self) -> anyhow::Result<()> {
        let manifest = self.files.read()?;
        let response: Verbatim<manifests::Differences> = block_on(async {
            let cluster = self.scope.open().await?;
            self.files.send(&cluster, &manifest, "/api/k8s/diff", false).await
        })?;
        report_issues(&manifest, &response)?;

        let changes = differences(&response);
        self.output.show(&response, |_| {
            changes.iter().flat_map(|change| lines(change)).for_each(|line| output::line(&line));
        })?;
        if changes.is_empty() { Ok(()) } else { Err(Differences.into()) }
    }
}

/// Returns the objects that apply would change. As in kubectl, an update that only changes the field managers
/// (`managedFields`) does not count.
fn differences(response: &manifests::Differences) -> Vec<&Difference> {
    let is_shortened = response.warnings.iter().any(|warning| warning.code == DIFF_SHORTENED);
    let differs = |change: &&Difference| match change.action {
        Action::Unchanged => false,
        Action::Update => is_shortened || !change.changes.is_empty(),
        Action::Create | Action::Delete => true,
    };
    response.diff.iter().filter(differs).collect()
}

/// An object as kubectl names it, such as `deployment.apps/web`.
fn object(Difference { object, .. }: &Difference) -> String {
    output::printable(&format!("{}/{}", resource(&object.api_version, &object.kind), object.name)).into_owned()
}

/// The change of one object, and below it each changed field.
fn lines(change: &Difference) -> Vec<String> {
    let namespace = change.object.namespace.as_ref().map(|namespace| format!(" in {namespace}")).unwrap_or_default();
    let fields = field_lines(&change.changes);
    std::iter::once(format!("{} {}{namespace}", change.action, object(change))).chain(fields).collect()
}

/// Prints the warnings of a response, and fails with all its errors if it has any.
fn report_issues(manifest: &Manifest, response: &manifests::Differences) -> anyhow::Result<()> {
    let manifests::Differences { warnings, errors, .. } = response;
    for warning in warnings {
        output::note(&format!("warning: {}", problem(manifest, warning)));
    }
    if errors.is_empty() {
        return Ok(());
    }

    let problems: Vec<String> = errors.iter().map(|error| problem(manifest, error)).collect();
    let error = anyhow::anyhow!("{}", problems.join("\n"));
    Err(match errors.iter().find_map(|error| error.hint.as_deref()) {
        Some(hint) => hinted(error, hint),
        None => error,
    })
}

/// Returns the text of an error or a warning, with its file, line and field path.
fn problem(manifest: &Manifest, Issue { message, field_path, .. }: &Issue) -> String {
    let message = manifest.located(message);
    if message.contains(field_path) { message } else { format!("{message} ({field_path})") }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::format::typed;

    #[test]
    fn differences_are_lines() {
        let change = json!({"api_version": "apps/v1", "kind": "Deployment", "name": "web", "namespace": "shop", "action": "update",
            "changes": [{"path": "spec.replicas", "from": 1, "to": 3}, {"path": "data.a", "from": null, "to": "x\ny"},
                {"path": "data.b", "from": "x", "to": null}]});
        assert_eq!(
            lines(&typed(change)),
            [
                "update deployment.apps/web in shop",
                "  spec.replicas: 1 -> 3",
                "  data.a: \"x\\ny\" added",
                "  data.b: \"x\" removed"
            ]
        );

        let cluster =
            json!({"api_version": "v1", "kind": "Namespace", "name": "shop", "namespace": null, "action": "create"});
        assert_eq!(lines(&typed(cluster)), ["create namespace/shop"]);
    }

    /// An update that lists no changed field only changes the owners of fields. It counts as a difference only if the
    /// server has shortened its response by leaving the changed fields out.
    #[test]
    fn ownership_is_no_difference() {
        let change = |action: &str, changes: Value| json!({"action": action, "changes": changes});
        let diff = [
            change("unchanged", json!([])),
            change("update", json!([])),
            change("update", json!([{"path": "a"}])),
            change("create", json!([])),
        ];

        let mut response: manifests::Differences = typed(json!({"diff": diff, "warnings": []}));
        assert_eq!(differences(&response), [&response.diff[2], &response.diff[3]]);
        response.warnings = typed(json!([{"code": "DIFF_SHORTENED"}]));
        assert_eq!(differences(&response).len(), 3);
    }

    /// All errors are listed, each with its file.
    #[test]
    fn errors_have_a_place() {
        let path = std::env::temp_dir().join(format!("quiltd-errors-{}.yaml", uuid::Uuid::new_v4()));
        std::fs::write(&path, "a: 1\n---\nb: 1\n").expect("a file");
        let manifest = Manifest::read(std::slice::from_ref(&path), Subdirectories::Skip).expect("a manifest");
        std::fs::remove_file(&path).expect("removes");

        let errors = json!({"errors": [
            {"code": "INVALID", "field_path": "spec.replicas", "message": "Deployment a/b on line 3: must not be negative", "hint": null},
            {"code": "INVALID", "field_path": "spec", "message": "spec is required", "hint": "add it"}]});

        let error = report_issues(&manifest, &typed(errors)).expect_err("errors").to_string();
        let file = path.display();
        assert_eq!(
            error,
            format!("Deployment a/b on {file}:3: must not be negative (spec.replicas)\nspec is required\nhint: add it")
        );
        assert!(report_issues(&manifest, &typed(json!({"errors": []}))).is_ok());
    }
}
