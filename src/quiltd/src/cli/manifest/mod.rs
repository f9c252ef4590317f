//! `quiltd apply`, `diff` and `export`: the Kubernetes objects of an application as files.

mod export;
mod files;

pub(crate) use export::Export;

use std::path::PathBuf;

use reqwest::Method;
use serde_json::{Value, json};

use self::files::{Manifest, Subdirectories};
use crate::cli::client::block_on;
use crate::cli::format::{Output, resource};
use crate::cli::scope::{Scope, TenantCluster};
use crate::exit::{self, Differences, hinted};
use crate::output;

/// Which files to send, and as what.
#[derive(Debug, clap::Args)]
struct Files {
    /// File with Kubernetes objects in YAML or JSON, or a directory of such files; repeatable. - is standard input.
    #[arg(short = 'f', long = "filename", required = true, value_name = "FILE")]
    filename: Vec<PathBuf>,
    /// Also read the subdirectories of directories.
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Application to which the objects belong.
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

    /// Sends the files to a route, and prints the warnings of the response.
    async fn send(
        &self,
        cluster: &TenantCluster,
        manifest: &Manifest,
        route: &str,
        dry_run: bool,
    ) -> anyhow::Result<Value> {
        let mut body = json!({
            "cluster_id": cluster.id, "manifest": manifest.text, "application": self.application,
            "namespace": self.namespace, "prune": self.prune, "strict": self.strict,
        });
        if dry_run {
            body["dry_run"] = json!(true);
        }
        let response = cluster.session.request(&Method::POST, route, Some(&body)).await;
        let response = response.map_err(|error| exit::reworded(error, |text| manifest.located(text)))?;
        for warning in response["warnings"].as_array().into_iter().flatten() {
            output::note(&format!("warning: {}", problem(manifest, warning)));
        }
        Ok(response)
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
            let response = self.files.send(&cluster, &manifest, "/api/k8s/apply", self.dry_run).await?;
            refuse_errors(&manifest, &response)?;
            anyhow::ensure!(response["status"] != "failed", "the objects were not applied");
            self.output.show(&response, |response| {
                let suffix = if self.dry_run { " (dry run)" } else { "" };
                for change in response["diff"].as_array().into_iter().flatten() {
                    let done = match change["action"].as_str().unwrap_or_default() {
                        "create" => "created",
                        // As kubectl says it.
                        "update" => "configured",
                        "delete" => "deleted",
                        other => other,
                    };
                    output::line(&format!("{} {done}{suffix}", object(change)));
                }
            })
        })
    }
}

/// Show what apply would change. Changes nothing.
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
        let response = block_on(async {
            let cluster = self.scope.open().await?;
            self.files.send(&cluster, &manifest, "/api/k8s/diff", false).await
        })?;
        refuse_errors(&manifest, &response)?;
        let changes = differences(&response);
        self.output.show(&response, |_| {
            changes.iter().flat_map(|change| lines(change)).for_each(|line| output::line(&line));
        })?;
        if changes.is_empty() { Ok(()) } else { Err(Differences.into()) }
    }
}

/// The objects that apply would change. As in kubectl, it is no difference that other fields get an owner.
fn differences(response: &Value) -> Vec<&Value> {
    let list = |field: &str| response[field].as_array().into_iter().flatten();
    let is_shortened = list("warnings").any(|warning| warning["code"] == "DIFF_SHORTENED");
    let differs = |change: &&Value| match change["action"].as_str() {
        Some("unchanged") => false,
        Some("update") => is_shortened || change["changes"].as_array().is_none_or(|changes| !changes.is_empty()),
        _ => true,
    };
    list("diff").filter(differs).collect()
}

/// An object as kubectl names it, such as `deployment.apps/web`.
fn object(change: &Value) -> String {
    let field = |name: &str| change[name].as_str().unwrap_or_default();
    output::printable(&format!("{}/{}", resource(field("api_version"), field("kind")), field("name"))).into_owned()
}

/// The change of one object, and below it each changed field.
fn lines(change: &Value) -> Vec<String> {
    let namespace = change["namespace"].as_str().filter(|namespace| !namespace.is_empty());
    let namespace = namespace.map(|namespace| format!(" in {namespace}")).unwrap_or_default();
    let action = change["action"].as_str().unwrap_or_default();
    let fields = change["changes"].as_array().into_iter().flatten().map(|field| {
        let path = field["path"].as_str().unwrap_or_default();
        // As JSON, which shows where a text begins and ends.
        let text = match (&field["from"], &field["to"]) {
            (Value::Null, to) => format!("  {path}: {to} added"),
            (from, Value::Null) => format!("  {path}: {from} removed"),
            (from, to) => format!("  {path}: {from} -> {to}"),
        };
        output::printable(&text).into_owned()
    });
    std::iter::once(format!("{action} {}{namespace}", object(change))).chain(fields).collect()
}

/// Fails with all errors of a response, if it has any.
fn refuse_errors(manifest: &Manifest, response: &Value) -> anyhow::Result<()> {
    let errors = response["errors"].as_array().map(Vec::as_slice).unwrap_or_default();
    if errors.is_empty() {
        return Ok(());
    }
    let problems: Vec<String> = errors.iter().map(|error| problem(manifest, error)).collect();
    let error = anyhow::anyhow!("{}", problems.join("\n"));
    Err(match errors.iter().find_map(|error| error["hint"].as_str()) {
        Some(hint) => hinted(error, hint),
        None => error,
    })
}

/// An error or a warning with its place.
fn problem(manifest: &Manifest, problem: &Value) -> String {
    let message = manifest.located(problem["message"].as_str().unwrap_or("no message"));
    let field = problem["field_path"].as_str().filter(|field| !field.is_empty() && !message.contains(*field));
    let field = field.map(|field| format!(" ({field})")).unwrap_or_default();
    format!("{message}{field}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_are_lines() {
        let change = json!({"api_version": "apps/v1", "kind": "Deployment", "name": "web", "namespace": "shop", "action": "update",
            "changes": [{"path": "spec.replicas", "from": 1, "to": 3}, {"path": "data.a", "from": null, "to": "x\ny"},
                {"path": "data.b", "from": "x", "to": null}]});
        assert_eq!(
            lines(&change),
            [
                "update deployment.apps/web in shop",
                "  spec.replicas: 1 -> 3",
                "  data.a: \"x\\ny\" added",
                "  data.b: \"x\" removed"
            ]
        );
        let cluster =
            json!({"api_version": "v1", "kind": "Namespace", "name": "shop", "namespace": null, "action": "create"});
        assert_eq!(lines(&cluster), ["create namespace/shop"]);
    }

    /// An update that changes no field is a difference only if the server has left the fields out.
    #[test]
    fn ownership_is_no_difference() {
        let change = |action: &str, changes: Value| json!({"action": action, "changes": changes});
        let diff = [
            change("unchanged", json!([])),
            change("update", json!([])),
            change("update", json!([{"path": "a"}])),
            change("create", json!([])),
        ];
        let mut response = json!({"diff": diff, "warnings": []});
        assert_eq!(differences(&response), [&diff[2], &diff[3]]);
        response["warnings"] = json!([{"code": "DIFF_SHORTENED"}]);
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
        let error = refuse_errors(&manifest, &errors).expect_err("errors").to_string();
        let file = path.display();
        assert_eq!(
            error,
            format!("Deployment a/b on {file}:3: must not be negative (spec.replicas)\nspec is required\nhint: add it")
        );
        assert!(refuse_errors(&manifest, &json!({"errors": []})).is_ok());
    }
}
