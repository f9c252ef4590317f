//! `quiltd workload`: creates, changes, lists and deletes the *workloads* of a tenant's cluster.
//!
//! A workload runs the same container on several nodes. Each of its replicas is a *placement*.

mod spec;

use std::time::Duration;

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::workloads::{self, Moves};
use quilt_host::exit::hinted;
use quilt_host::output;
use reqwest::Method;
use serde_json::{Value, json};

use self::spec::SpecFlags;
use crate::client::{block_on, duration};
use crate::confirm::Confirm;
use crate::find::{self, Listed};
use crate::format::{Detail, Output};
use crate::listing::{self, Resource, age, cell};
use crate::placement::Placements;
use crate::scope::{Scope, TenantCluster};
use crate::wait;

/// Create, change, watch and delete the workloads of a cluster.
///
/// A workload runs the same container on several nodes. Specify a workload by its name or its ID. Deployments and other
/// Kubernetes objects with pods are listed too; change those with kubectl or quiltd apply.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd workload create web --replicas 3 --wait -- sleep 3600\n  quiltd workload update web --replicas 5\n  quiltd workload list --cluster prod --token-file acme.key"
)]
pub(crate) struct Workload {
    #[command(subcommand)]
    verb: WorkloadVerb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Subcommand)]
enum WorkloadVerb {
    /// List workloads, newest first.
    #[command(after_help = "Examples:\n  quiltd workload list\n  quiltd workload list -o wide")]
    List,
    /// Show a workload, and the state and node of each of its replicas.
    #[command(after_help = "Examples:\n  quiltd workload get web\n  quiltd workload get web -o yaml > web.yaml")]
    Get {
        /// Name or ID of the workload.
        workload: String,
    },
    /// Print workloads, and then every change, until Ctrl-C.
    #[command(after_help = "Examples:\n  quiltd workload watch\n  quiltd workload watch web -o json")]
    Watch {
        /// Names or IDs of workloads; all by default.
        workloads: Vec<String>,
    },
    /// Create a workload.
    #[command(
        after_help = "Examples:\n  quiltd workload create web --image nginx:1.27 --replicas 3 --env MODE=live --cpu 0.5 --memory 256Mi\n  quiltd workload create job --gpu 2 --wait -- python3 train.py --epochs 3\n  quiltd workload create -f web.yaml"
    )]
    Create {
        /// Name of the workload; may be omitted if the file has one.
        name: Option<String>,
        #[command(flatten)]
        spec: SpecFlags,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Change the given parts of a workload, and nothing else. Concurrent changes of other parts are kept.
    #[command(
        after_help = "Examples:\n  quiltd workload update web --replicas 5\n  quiltd workload update web --image nginx:1.28 --env MODE=test --env OLD- --wait"
    )]
    Update {
        /// Name or ID of the workload.
        workload: String,
        #[command(flatten)]
        spec: SpecFlags,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Move some replicas of a workload to nodes that have fewer of them, such as nodes that joined later.
    #[command(after_help = "Examples:\n  quiltd workload rebalance web")]
    Rebalance {
        /// Names or IDs of the workloads.
        #[arg(required = true)]
        workloads: Vec<String>,
    },
    /// Delete a workload and its replicas. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd workload delete web\n  quiltd workload delete web db --yes")]
    Delete {
        /// Names or IDs of the workloads.
        #[arg(required = true)]
        workloads: Vec<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct Waiting {
    /// Wait until all replicas run. The exit code is 1 if a replica ends, and 6 if --wait-timeout passes.
    #[arg(long)]
    wait: bool,
    /// How long to wait, such as 90s or 10m.
    #[arg(long, alias = "patience", default_value = "5m", value_parser = duration, value_name = "DURATION")]
    wait_timeout: Duration,
}

impl Workload {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        block_on(async {
            let open = || self.scope.open();
            match &self.verb {
                WorkloadVerb::List => listing::list(&open().await?, Workloads::default(), &self.output).await,
                WorkloadVerb::Get { workload } => self.get(&open().await?, workload).await,
                WorkloadVerb::Watch { workloads } => {
                    listing::watch(&open().await?, Workloads { wanted: workloads.clone() }, &self.output).await
                }
                WorkloadVerb::Create { name, spec, waiting } => {
                    let spec = spec.create(name.as_deref())?;
                    let cluster = open().await?;
                    let created = cluster.session.request(&Method::POST, &cluster.route("workloads"), &spec).await?;
                    self.show_changed(&cluster, created, *waiting).await
                }
                WorkloadVerb::Update { workload, spec, waiting } => {
                    let changes = spec.update()?;
                    let cluster = open().await?;
                    let id = update(&cluster, workload, &changes).await?;
                    let updated = cluster.get(&format!("workloads/{id}")).await?;
                    self.show_changed(&cluster, updated, *waiting).await
                }
                WorkloadVerb::Rebalance { workloads } => {
                    let cluster = open().await?;
                    rebalance(&cluster, &named(&cluster, workloads).await?).await
                }
                WorkloadVerb::Delete { workloads, confirm } => {
                    let cluster = open().await?;
                    delete(&cluster, &named(&cluster, workloads).await?, *confirm).await
                }
            }
        })
    }

    async fn show_changed(
        &self,
        cluster: &TenantCluster,
        workload: Verbatim<workloads::Workload>,
        waiting: Waiting,
    ) -> anyhow::Result<()> {
        let workload =
            if waiting.wait { wait::wait_running(cluster, &workload, waiting.wait_timeout).await? } else { workload };
        let detail = self.output.detail().unwrap_or(Detail::Screen);
        self.output.show(&workload, |workload| listing::table(&Workloads::default(), [&**workload], detail))
    }

    async fn get(&self, cluster: &TenantCluster, word: &str) -> anyhow::Result<()> {
        let workload = named(cluster, &[word.to_owned()]).await?.remove(0);
        let Some(detail) = self.output.detail() else { return self.output.show(&workload, |_| {}) };
        listing::table(&Workloads::default(), [&*workload], detail);
        Placements::of_workload(&workload.id).print(cluster, detail).await
    }
}

/// Finds all workloads that the user names before any is changed, so that a wrong name changes nothing.
async fn named(cluster: &TenantCluster, words: &[String]) -> anyhow::Result<Vec<Verbatim<workloads::Workload>>> {
    find::objects(&cluster.list_candidates(words).await?, "workload", words)
}

fn quoted_name(workload: &workloads::Workload) -> String {
    format!("'{}'", output::printable(&workload.name))
}

/// Changes a workload and returns its ID.
///
/// A PUT of the whole spec could undo what another client has changed since it was read. So the changed fields are sent
/// as a merge patch of the Kubernetes object, which the server applies to the latest version in one transaction.
async fn update(cluster: &TenantCluster, word: &str, changes: &Value) -> anyhow::Result<String> {
    let workload = named(cluster, &[word.to_owned()]).await?.remove(0);
    if let Some(source) = workload.source() {
        let error = anyhow::anyhow!("workload {} is managed by a Kubernetes object: {source}", quoted_name(&workload));
        return Err(hinted(error, "change that one with kubectl or quiltd apply"));
    }

    let objects = cluster.metadata(WORKLOADS).await?;
    let object = objects.iter().find(|object| object["uid"] == workload.id);
    let path = object.and_then(|object| Some((object["namespace"].as_str()?, object["name"].as_str()?)));
    let (namespace, name) = path.ok_or_else(|| find::missing("workload", word))?;

    let path = cluster.kubernetes(&format!("apis/quilt.sh/v1/namespaces/{namespace}/workloads/{name}"));
    cluster.session.request::<Value>(&Method::PATCH, &path, &json!({ "spec": changes })).await?;
    Ok(workload.id.clone())
}

async fn rebalance(cluster: &TenantCluster, workloads: &[Verbatim<workloads::Workload>]) -> anyhow::Result<()> {
    for workload in workloads {
        let path = cluster.route(&format!("workloads/{}/rebalance", workload.id));
        let Moves { moved, .. } = cluster.session.request(&Method::POST, &path, &()).await?;
        // The placements move only after this request has returned, and moves from an earlier request may still be
        // under way.
        output::note(&match moved {
            0 => format!("workload {}: no further placement has to move", quoted_name(workload)),
            1 => format!("workload {}: 1 placement moves", quoted_name(workload)),
            moves => format!("workload {}: {moves} placements move, one after the other", quoted_name(workload)),
        });
    }
    Ok(())
}

async fn delete(
    cluster: &TenantCluster,
    workloads: &[Verbatim<workloads::Workload>],
    confirm: Confirm,
) -> anyhow::Result<()> {
    let all: Vec<String> =
        workloads.iter().map(|workload| find::with_source(&quoted_name(workload), workload)).collect();
    confirm.ask(&format!("delete workload {} and all placements?", all.join(", ")))?;

    for workload in workloads {
        cluster.execute(&Method::DELETE, &format!("workloads/{}", workload.id)).await?;
        output::note(&format!("workload {} deleted", quoted_name(workload)));
    }
    Ok(())
}

/// The Workload objects in the Kubernetes API.
const WORKLOADS: &str = "apis/quilt.sh/v1/workloads";

#[derive(Default)]
struct Workloads {
    /// Names or IDs; all workloads if empty.
    wanted: Vec<String>,
}

impl Resource for Workloads {
    type Item = workloads::Workload;

    const WATCHED: &'static [&'static str] = &[
        WORKLOADS,
        "api/v1/pods",
        "apis/apps/v1/deployments",
        "apis/apps/v1/replicasets",
        "apis/apps/v1/statefulsets",
        "apis/apps/v1/daemonsets",
        "apis/batch/v1/jobs",
    ];
    const COLUMNS: &'static [&'static str] = &["NAME", "RUNNING", "STARTING", "PENDING", "FAILED", "SOURCE", "AGE"];
    const WIDE: &'static [&'static str] = &["ID", "IMAGE", "COMMAND"];

    fn row(&self, workload: &workloads::Workload, detail: Detail, now: i64) -> Vec<String> {
        let workloads::Workload { id, name, spec, status, created_at, .. } = workload;
        let mut row = vec![
            name.clone(),
            format!("{}/{}", status.running, status.replicas),
            status.assigned.to_string(),
            status.pending.to_string(),
            status.failed.to_string(),
            cell(workload.source()),
            age(*created_at, now),
        ];
        if detail == Detail::Wide {
            row.extend([id.clone(), cell(spec.image.as_ref()), cell(Some(spec.command.join(" ")))]);
        }
        row
    }

    fn accepts(&self, workload: &workloads::Workload) -> bool {
        find::is_wanted(workload, &self.wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::typed;

    #[test]
    fn workloads_are_rows() {
        let mut workload = json!({"id": "w", "name": "web", "source": null, "created_at": 0,
            "spec": {"image": "nginx", "command": ["nginx", "-g", "daemon off;"]},
            "status": {"replicas": 5, "running": 2, "assigned": 1, "pending": 1, "failed": 1}});

        let row = Workloads::default().row(&typed(workload.clone()), Detail::Wide, 60);
        assert_eq!(row[..7], ["web", "2/5", "1", "1", "1", "-", "60s"]);
        assert_eq!(row[7..], ["w", "nginx", "nginx -g daemon off;"]);
        assert_eq!(row.len(), Workloads::COLUMNS.len() + Workloads::WIDE.len());

        workload["source"] =
            json!({"api_version": "apps/v1", "kind": "Deployment", "namespace": "shop", "name": "web"});
        assert_eq!(Workloads::default().row(&typed(workload), Detail::Screen, 0)[5], "Deployment shop/web");
    }
}
