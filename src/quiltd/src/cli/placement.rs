//! `quiltd placement`: the replicas of a cluster's workloads, and the nodes they run on.

use std::collections::HashMap;

use clap::Subcommand;
use serde_json::Value;

use crate::cli::client::block_on;
use crate::cli::find;
use crate::cli::format::{Detail, Output};
use crate::cli::listing::{self, Resource, age, text};
use crate::cli::scope::{Scope, TenantCluster};
use crate::exit::{Failure, hinted};
use crate::output;

/// Show where the replicas of workloads run, and why one does not.
///
/// A placement is one replica of a workload. It is given by its ID, or by the workload's name and its number, such as
/// web/0.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd placement list\n  quiltd placement list --workload web --node node-1\n  quiltd placement get web/0 -o wide"
)]
pub(crate) struct Placement {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List placements.
    #[command(after_help = "Examples:\n  quiltd placement list\n  quiltd placement list --node node-1 -o wide")]
    List {
        #[command(flatten)]
        filter: Filter,
    },
    /// Show a placement.
    #[command(after_help = "Examples:\n  quiltd placement get web/0\n  quiltd placement get web/0 -o yaml")]
    Get {
        /// ID of the placement, or WORKLOAD/NUMBER.
        placement: String,
    },
    /// Print placements, and then every change, until Ctrl-C.
    #[command(after_help = "Examples:\n  quiltd placement watch\n  quiltd placement watch --workload web -o json")]
    Watch {
        #[command(flatten)]
        filter: Filter,
    },
}

#[derive(Debug, clap::Args)]
struct Filter {
    /// Only placements of this workload, given by name or ID.
    #[arg(long, value_name = "WORKLOAD")]
    workload: Option<String>,
    /// Only placements on this node, given by name or ID.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Placement {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        block_on(async {
            let cluster = self.scope.open().await?;
            match &self.verb {
                Verb::List { filter } => {
                    listing::list(&cluster, Placements::matching(&cluster, filter).await?, &self.output).await
                }
                Verb::Watch { filter } => {
                    listing::watch(&cluster, Placements::matching(&cluster, filter).await?, &self.output).await
                }
                Verb::Get { placement } => {
                    let list = cluster.list(Placements::PLURAL).await?;
                    let mut placements = Placements::default();
                    placements.learn(&cluster, &list).await?;
                    let found = placements.find(&list, placement)?;
                    self.output.show(found, |found| {
                        let detail = self.output.detail().unwrap_or(Detail::Screen);
                        listing::table(&placements, std::slice::from_ref(found), detail);
                    })
                }
            }
        })
    }
}

/// The list of placements, with the names of their workloads and nodes.
#[derive(Default)]
pub(crate) struct Placements {
    /// ID of the only workload to show.
    workload: Option<Value>,
    /// ID of the only node to show.
    node: Option<Value>,
    /// Names by ID. A workload or node that is gone is named by its ID.
    names: HashMap<String, String>,
}

/// Longer messages are cut, except for `-o wide`.
const MESSAGE_CHARS_MAX: usize = 60;

impl Placements {
    async fn matching(cluster: &TenantCluster, filter: &Filter) -> anyhow::Result<Self> {
        let mut placements = Self::default();
        if let Some(word) = &filter.workload {
            let found = find::object(&cluster.list("workloads").await?, "workload", word)?["id"].clone();
            placements.workload = Some(found);
        }
        if let Some(word) = &filter.node {
            let found = find::object(&cluster.list("nodes").await?, "node", word)?["id"].clone();
            placements.node = Some(found);
        }
        Ok(placements)
    }

    /// Prints the placements that belong to something else, after an empty line, if there are any.
    pub(crate) async fn print_of(
        cluster: &TenantCluster,
        belongs: impl Fn(&Value) -> bool,
        detail: Detail,
    ) -> anyhow::Result<()> {
        let mut list = cluster.list(Self::PLURAL).await?;
        list.retain(belongs);
        if !list.is_empty() {
            let mut placements = Self::default();
            placements.learn(cluster, &list).await?;
            output::line("");
            listing::table(&placements, &list, detail);
        }
        Ok(())
    }

    /// The name of a placement, such as `web/0`.
    pub(crate) fn name(&self, placement: &Value) -> String {
        format!("{}/{}", self.known(&placement["workload_id"]), placement["replica_index"])
    }

    /// The name of a workload or node.
    pub(crate) fn known(&self, id: &Value) -> String {
        id.as_str().and_then(|id| self.names.get(id)).cloned().unwrap_or_else(|| text(id))
    }

    fn find<'a>(&self, list: &'a [Value], word: &str) -> anyhow::Result<&'a Value> {
        if let Some(found) = list.iter().find(|placement| placement["id"] == word) {
            return Ok(found);
        }
        let named: Vec<&Value> = list.iter().filter(|placement| self.name(placement) == word).collect();
        match named.as_slice() {
            [found] => Ok(found),
            [] => {
                let failure = Failure::NotFound(format!("placement '{word}' not found"));
                Err(hinted(failure, "see quiltd placement list; a placement is given as WORKLOAD/NUMBER or by its ID"))
            }
            several => Err(find::ambiguous("placement", word, several)),
        }
    }

    /// Adds the names of a list, and names the IDs that are missing there by themselves, so that they are looked up once.
    fn add(&mut self, list: &[Value], needed: impl Iterator<Item = String>) {
        let named =
            list.iter().filter_map(|item| Some((item["id"].as_str()?.to_owned(), item["name"].as_str()?.to_owned())));
        self.names.extend(named);
        for id in needed {
            self.names.entry(id.clone()).or_insert(id);
        }
    }
}

impl Resource for Placements {
    const PLURAL: &'static str = "placements";
    const WATCHED: &'static [&'static str] = &["api/v1/pods", "apis/quilt.sh/v1/workloads"];
    const COLUMNS: &'static [&'static str] = &["PLACEMENT", "STATE", "NODE", "AGE", "MESSAGE"];
    const WIDE: &'static [&'static str] = &["ID", "CONTAINER", "GPUS"];

    fn row(&self, placement: &Value, detail: Detail, now: i64) -> Vec<String> {
        let message = text(&placement["message"]);
        let mut row = vec![
            self.name(placement),
            text(&placement["state"]),
            self.known(&placement["node_id"]),
            age(&placement["created_at"], now),
            if detail == Detail::Wide { message } else { shortened(&message) },
        ];
        if detail == Detail::Wide {
            let gpus = placement["gpu_ids"].as_array().into_iter().flatten().filter_map(Value::as_str);
            let gpus = gpus.collect::<Vec<_>>().join(",");
            row.extend([text(&placement["id"]), text(&placement["container_id"]), text(&Value::String(gpus))]);
        }
        row
    }

    fn accepts(&self, placement: &Value) -> bool {
        let is = |wanted: &Option<Value>, field: &str| wanted.as_ref().is_none_or(|id| placement[field] == *id);
        is(&self.workload, "workload_id") && is(&self.node, "node_id")
    }

    async fn learn(&mut self, cluster: &TenantCluster, list: &[Value]) -> anyhow::Result<()> {
        for (field, plural) in [("workload_id", "workloads"), ("node_id", "nodes")] {
            let ids = list.iter().filter_map(|placement| placement[field].as_str());
            let unknown: Vec<String> = ids.filter(|id| !self.names.contains_key(*id)).map(str::to_owned).collect();
            if !unknown.is_empty() {
                self.add(&cluster.list(plural).await?, unknown.into_iter());
            }
        }
        Ok(())
    }
}

fn shortened(message: &str) -> String {
    match message.char_indices().nth(MESSAGE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &message[..end]),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn placements() -> Placements {
        let mut placements = Placements::default();
        placements.add(
            &[json!({"id": "w", "name": "web"}), json!({"id": "v", "name": "web"})],
            ["gone".to_owned()].into_iter(),
        );
        placements.add(&[json!({"id": "n", "name": "node-1"})], std::iter::empty());
        placements
    }

    #[test]
    fn placements_are_rows_with_names() {
        let message = "x".repeat(70);
        let placement = json!({"id": "p", "workload_id": "w", "node_id": "n", "replica_index": 3, "state": "failed",
            "message": message, "container_id": null, "gpu_ids": ["a", "b"], "created_at": 0});
        let row = placements().row(&placement, Detail::Screen, 60);
        assert_eq!(row[..4], ["web/3", "failed", "node-1", "60s"]);
        assert_eq!(row[4], format!("{}…", "x".repeat(60)));
        let wide = placements().row(&placement, Detail::Wide, 60);
        assert_eq!(wide[4..], [message.as_str(), "p", "-", "a,b"]);
        let pending =
            json!({"id": "p", "workload_id": "gone", "node_id": null, "replica_index": 0, "state": "pending"});
        assert_eq!(placements().row(&pending, Detail::Screen, 0), ["gone/0", "pending", "-", "-", "-"]);
    }

    /// A placement is found by its ID and by its name, unless two workloads have the same one.
    #[test]
    fn placements_are_found() {
        let placement =
            |id: &str, workload: &str, index: u64| json!({"id": id, "workload_id": workload, "replica_index": index});
        let list = [placement("1", "w", 0), placement("2", "w", 1), placement("3", "v", 0)];
        let find = |word: &str| {
            placements().find(&list, word).map(|found| found["id"].clone()).map_err(|error| error.to_string())
        };
        assert_eq!(find("web/1"), Ok(json!("2")));
        assert_eq!(find("3"), Ok(json!("3")));
        assert!(find("web/0").expect_err("ambiguous").contains("use the ID of one: 1, 3"));
        assert!(find("web").expect_err("missing").contains("WORKLOAD/NUMBER"));
    }

    #[test]
    fn placements_are_filtered() {
        let placements = Placements { workload: Some(json!("w")), node: Some(json!("n")), ..placements() };
        assert!(placements.accepts(&json!({"workload_id": "w", "node_id": "n"})));
        assert!(!placements.accepts(&json!({"workload_id": "w", "node_id": null})));
        assert!(!placements.accepts(&json!({"workload_id": "v", "node_id": "n"})));
    }
}
