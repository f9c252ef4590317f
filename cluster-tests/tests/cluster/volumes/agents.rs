//! Prepares agent processes for the model-based tests of volumes, which start, stop and kill the agents themselves.

use std::fs;

use anyhow::Result;
use cluster_tests::binary;
use cluster_tests::cluster::{Cluster, text};
use cluster_tests::process::Process;
use serde_json::json;

pub(super) const NODES: [&str; 2] = ["node-1", "node-2"];

/// Returns the process of an agent, which serves the node `name` and does not run yet. Its data is in the directory
/// `name` of the cluster's directory.
pub(super) async fn prepare_agent(cluster: &Cluster, name: &str) -> Result<Process> {
    let data_dir = cluster.directory().join(name);
    let token_file = data_dir.with_extension("token");

    let wanted = json!({"max_uses": 1000, "ttl_secs": 3600});
    let token = cluster.tenant(1)?.post("/api/clusters/default/join-tokens", &wanted).await?.expect(201)?;
    fs::write(&token_file, text(&token["join_token"]))?;

    let mut arguments = ["agent", "--cluster=default", "--address=127.0.0.1"].map(str::to_owned).to_vec();
    arguments.extend([
        format!("--server={}", cluster.replica(1)?.api),
        format!("--ca={}", cluster.manifest().ca),
        format!("--join-token-file={}", token_file.display()),
        format!("--name={name}"),
        format!("--data-dir={}", data_dir.display()),
    ]);
    Ok(Process::new(binary::quiltd()?, arguments, data_dir.with_extension("log")))
}
