//! `quiltd placement`: lists and watches *placements*. A placement is one replica of a workload, with the node that it
//! runs on.

use std::collections::HashMap;

use clap::Subcommand;
use quilt_api_types::nodes::Node;
use quilt_api_types::workloads::{self, Placements as PlacementList, Workload};
use quilt_api_types::{Strings, Verbatim, field};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use serde::Deserialize;
use serde_json::Value;

use crate::client::block_on;
use crate::find::{self, Listed};
use crate::format::{Detail, Output};
use crate::listing::{self, Resource, age, cell};
use crate::scope::{Scope, TenantCluster};

/// Show where the replicas of workloads run, and why a replica does not run.
///
/// A placement is one replica of a workload. Name a placement by its ID, or by the workload's name and the replica's
/// number, such as web/0.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd placement list\n  quiltd placement list --workload web --node node-1\n  quiltd placement get web/0 -o wide"
)]
pub(crate) struct Placement {
    #[command(subcommand)]
    verb: PlacementVerb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Subcommand)]
enum PlacementVerb {
    /// List placements, which are the replicas of workloads, with their states and nodes.
    #[command(after_help = "Examples:\n  quiltd placement list\n  quiltd placement list --node node-1 -o wide")]
    List {
        #[command(flatten)]
        filter: Filter,
    },
    /// Show a placement, which is one replica of a workload.
    #[command(after_help = "Examples:\n  quiltd placement get web/0\n  quiltd placement get web/0 -o yaml")]
    Get {
        /// ID of the placement, or WORKLOAD/NUMBER.
        placement: String,
    },
    /// Print placements (the replicas of workloads), and then every change, until Ctrl-C.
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
                PlacementVerb::List { filter } => {
                    listing::list(&cluster, Placements::matching(&cluster, filter).await?, &self.output).await
                }
                PlacementVerb::Watch { filter } => {
                    listing::watch(&cluster, Placements::matching(&cluster, filter).await?, &self.output).await
                }
                PlacementVerb::Get { placement } => {
                    let mut placements = Placements::containing(&cluster, placement).await?;
                    let list = listing::fetch(&cluster, &mut placements).await?;
                    let found = placements.find(&list, placement)?;
                    self.output.show(found, |found| {
                        let detail = self.output.detail().unwrap_or(Detail::Screen);
                        listing::table(&placements, [&**found], detail);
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
    workload: Option<String>,
    /// ID of the only node to show.
    node: Option<String>,
    /// Names by ID. A workload or node that is gone is named by its ID.
    names: HashMap<String, String>,
}

/// A table cuts a placement's message after this many characters, except with `-o wide`.
const MESSAGE_CHARS_MAX: usize = 60;

impl Placements {
    pub(crate) fn of_workload(id: &str) -> Self {
        Self { workload: Some(id.to_owned()), ..Self::default() }
    }

    pub(crate) fn on_node(id: &str) -> Self {
        Self { node: Some(id.to_owned()), ..Self::default() }
    }

    async fn matching(cluster: &TenantCluster, filter: &Filter) -> anyhow::Result<Self> {
        let mut placements = Self::default();
        if let Some(word) = &filter.workload {
            let workloads = cluster.list_candidates::<Workload>(&[word]).await?;
            placements.workload = Some(find::object(&workloads, "workload", word)?.id.clone());
        }
        if let Some(word) = &filter.node {
            let nodes = cluster.list_candidates::<Node>(&[word]).await?;
            placements.node = Some(find::object(&nodes, "node", word)?.id.clone());
        }
        Ok(placements)
    }

    /// Returns the placements among which to look for `word`: those of one workload if `word` names one, and else all.
    async fn containing(cluster: &TenantCluster, word: &str) -> anyhow::Result<Self> {
        let Some((name, _)) = word.rsplit_once('/') else { return Ok(Self::default()) };

        let mut workloads = cluster.list_candidates::<Workload>(&[name]).await?;
        workloads.retain(|workload| workload.name == name);
        Ok(if let [only] = workloads.as_slice() { Self::of_workload(&only.id) } else { Self::default() })
    }

    /// Prints an empty line and a table of the placements, if there are any.
    pub(crate) async fn print(mut self, cluster: &TenantCluster, detail: Detail) -> anyhow::Result<()> {
        let list = listing::fetch(cluster, &mut self).await?;
        if !list.is_empty() {
            output::line("");
            listing::table(&self, list.iter().map(|placement| &**placement), detail);
        }
        Ok(())
    }

    /// The name of a placement, such as `web/0`.
    pub(crate) fn name(&self, placement: &workloads::Placement) -> String {
        format!("{}/{}", self.known(&placement.workload_id), placement.replica_index)
    }

    /// The name of a workload or node.
    pub(crate) fn known<'a>(&'a self, id: &'a str) -> &'a str {
        self.names.get(id).map_or(id, String::as_str)
    }

    fn find<'a>(
        &self,
        list: &'a [Verbatim<workloads::Placement>],
        word: &str,
    ) -> anyhow::Result<&'a Verbatim<workloads::Placement>> {
        if let Some(found) = list.iter().find(|placement| placement.id == word) {
            return Ok(found);
        }

        let named: Vec<_> = list.iter().filter(|placement| self.name(placement) == word).collect();
        match named.as_slice() {
            [found] => Ok(found),
            [] => {
                let failure = Failure::NotFound(format!("placement '{word}' not found"));
                Err(hinted(failure, "see quiltd placement list; a placement is given as WORKLOAD/NUMBER or by its ID"))
            }
            several => Err(find::ambiguous("placement", word, several)),
        }
    }

    /// Reads the names of the objects with these IDs, unless all are known. An ID that the list lacks is stored as its
    /// own name, so that it is looked up only once.
    async fn learn_names<T: Listed>(
        &mut self,
        cluster: &TenantCluster,
        ids: impl Iterator<Item = &String>,
    ) -> anyhow::Result<()> {
        let unknown: Vec<&String> = ids.filter(|id| !self.names.contains_key(*id)).collect();
        if !unknown.is_empty() {
            let list = cluster.list::<T>().await?;
            self.names.extend(unknown.into_iter().map(|id| (id.clone(), id.clone())));
            self.names.extend(list.iter().filter_map(|item| Some((item.id().to_owned(), item.name()?.to_owned()))));
        }
        Ok(())
    }
}

impl Resource for Placements {
    type Item = workloads::Placement;

    const WATCHED: &'static [&'static str] = &["api/v1/pods", "apis/quilt.sh/v1/workloads"];
    const COLUMNS: &'static [&'static str] = &["PLACEMENT", "STATE", "NODE", "AGE", "MESSAGE"];
    const WIDE: &'static [&'static str] = &["ID", "CONTAINER", "GPUS", "IP"];

    fn row(&self, placement: &workloads::Placement, detail: Detail, now: i64) -> Vec<String> {
        let message = cell(placement.message.as_ref());
        let mut row = vec![
            self.name(placement),
            placement.state.to_string(),
            cell(placement.node_id.as_ref().map(|id| self.known(id))),
            age(placement.created_at, now),
            if detail == Detail::Wide { message } else { shortened(&message) },
        ];
        if detail == Detail::Wide {
            let gpus = cell(Some(placement.gpu_ids.join(",")));
            row.extend([
                placement.id.clone(),
                cell(placement.container_id.as_ref()),
                gpus,
                cell(placement.pod_ip.as_ref()),
            ]);
        }
        row
    }

    fn accepts(&self, placement: &workloads::Placement) -> bool {
        self.workload.as_ref().is_none_or(|id| placement.workload_id == *id)
            && (self.node.is_none() || placement.node_id == self.node)
    }

    fn route(&self) -> anyhow::Result<String> {
        // A filter that is `None` is left out.
        let query = serde_urlencoded::to_string([("workload_id", &self.workload), ("node_id", &self.node)])?;
        let plural = workloads::Placement::PLURAL;
        Ok(if query.is_empty() { plural.to_owned() } else { format!("{plural}?{query}") })
    }

    /// A replica of quiltd 0.5.0 ignores the filters and sends no names, so this does not rely on either.
    async fn read(&mut self, cluster: &TenantCluster, response: Value) -> anyhow::Result<Vec<Verbatim<Self::Item>>> {
        let names = Option::<Strings>::deserialize(&response[field!(PlacementList.names)])?;
        self.names.extend(names.unwrap_or_default());

        let list = listing::take_accepted(self, response)?;
        self.learn_names::<Workload>(cluster, list.iter().map(|placement| &placement.workload_id)).await?;
        self.learn_names::<Node>(cluster, list.iter().filter_map(|placement| placement.node_id.as_ref())).await?;
        Ok(list)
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
    use crate::format::typed;

    fn placements() -> Placements {
        let names = [("w", "web"), ("v", "web"), ("n", "node-1")].map(|(id, name)| (id.to_owned(), name.to_owned()));
        Placements { names: names.into(), ..Placements::default() }
    }

    #[test]
    fn placements_are_rows_with_names() {
        let message = "x".repeat(70);
        let placement =
            typed(json!({"id": "p", "workload_id": "w", "node_id": "n", "replica_index": 3, "state": "failed",
            "message": message, "container_id": null, "pod_ip": "10.42.0.2", "gpu_ids": ["a", "b"], "created_at": 0}));

        let row = placements().row(&placement, Detail::Screen, 60);
        assert_eq!(row[..4], ["web/3", "failed", "node-1", "60s"]);
        assert_eq!(row[4], format!("{}…", "x".repeat(60)));

        let wide = placements().row(&placement, Detail::Wide, 60);
        assert_eq!(wide[4..], [message.as_str(), "p", "-", "a,b", "10.42.0.2"]);

        let pending =
            json!({"id": "p", "workload_id": "gone", "node_id": null, "replica_index": 0, "state": "pending"});
        assert_eq!(placements().row(&typed(pending), Detail::Screen, 0), ["gone/0", "pending", "-", "0s", "-"]);
    }

    /// A placement is found by its ID and by its name, unless two workloads have the same name.
    #[test]
    fn placements_are_found() {
        let placement =
            |id: &str, workload: &str, index: u64| json!({"id": id, "workload_id": workload, "replica_index": index});
        let list = [placement("1", "w", 0), placement("2", "w", 1), placement("3", "v", 0)].map(typed);
        let find = |word: &str| {
            placements().find(&list, word).map(|found| found.id.clone()).map_err(|error| error.to_string())
        };

        assert_eq!(find("web/1"), Ok("2".to_owned()));
        assert_eq!(find("3"), Ok("3".to_owned()));
        assert!(find("web/0").expect_err("ambiguous").contains("use the ID of one: 1, 3"));
        assert!(find("web").expect_err("missing").contains("WORKLOAD/NUMBER"));
    }

    #[test]
    fn the_replica_is_asked_to_filter() {
        let route = |placements: Placements| placements.route().expect("a route");
        assert_eq!(route(Placements::default()), "placements");
        assert_eq!(route(Placements::of_workload("w&")), "placements?workload_id=w%26");
        assert_eq!(route(Placements::on_node("n")), "placements?node_id=n");
    }

    #[test]
    fn placements_are_filtered() {
        let placements = Placements { workload: Some("w".into()), node: Some("n".into()), ..placements() };
        assert!(placements.accepts(&typed(json!({"workload_id": "w", "node_id": "n"}))));
        assert!(!placements.accepts(&typed(json!({"workload_id": "w", "node_id": null}))));
        assert!(!placements.accepts(&typed(json!({"workload_id": "v", "node_id": "n"}))));
    }
}
