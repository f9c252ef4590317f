//! Tests the shared names of the control plane: DNS names that are in the serving certificate of every replica. kubectl
//! checks the certificates, as a real client.

use std::path::Path;

use anyhow::{Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Shape, Standalone, free_address};
use cluster_tests::wait::until;
use serde_json::json;

use crate::restore::quiltd;

/// Whether kubectl accepts the replica at `address` under `name`. Any other failure is an error.
async fn is_accepted(ca: &Path, address: &str, name: &str) -> Result<bool> {
    let mut kubectl = tokio::process::Command::new(binary::kubectl()?);
    kubectl.args(["--kubeconfig=/dev/null", "--token=none", "--tls-server-name", name, "--certificate-authority"]);
    let output = kubectl.arg(ca).args(["--server", &format!("https://{address}"), "get", "--raw=/livez"]).output();
    let output = output.await?;

    let error = String::from_utf8_lossy(&output.stderr);
    let is_refused = error.contains("x509: certificate is valid for");
    ensure!(output.status.success() || is_refused || error.contains("logged in"), "{error}");
    Ok(!is_refused)
}

pub(crate) async fn wait_for_name(ca: &Path, address: &str, name: &str, accepted: bool) -> Result<()> {
    until(&format!("{address} is accepted as {name}: {accepted}"), || async {
        ensure!(is_accepted(ca, address, name).await? == accepted, "not yet");
        Ok(())
    })
    .await
}

/// A shared name is added to the certificate of a running replica, and removed again. A replica that joins has the name
/// in its first certificate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_name_is_set_and_removed() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let cli = Cli::of(&cluster, 1)?;
    let ca = Path::new(&cluster.manifest().ca);
    let first = cluster.replica(1)?.api.replace("https://", "");

    ensure!(is_accepted(ca, &first, "10.96.0.1").await?, "Pods cannot use the Service kubernetes");
    ensure!(!is_accepted(ca, &first, "api.example").await?);

    let set = cli.run("operator endpoint set API.example:443").await?;
    ensure!(set.ends_with("new kubeconfigs use https://api.example:443"), "{set}");
    cli.run("operator endpoint add *.apps.example").await?;
    wait_for_name(ca, &first, "api.example", true).await?;
    wait_for_name(ca, &first, "a.apps.example", true).await?;

    let anonymous = cluster.admin(1)?.with(Credential::None);
    ensure!(anonymous.get("/api/admin/endpoint").await?.expect(200)?["url"] == "https://api.example:443");
    anonymous.post("/api/admin/endpoint/names", &json!({"name": "other"})).await?.expect(401)?;
    anonymous.delete("/api/admin/endpoint/names/api.example").await?.expect(401)?;
    cluster.admin(1)?.post("/api/admin/endpoint/names", &json!({"name": "a b"})).await?.expect(400)?;

    let token = Standalone::create_token(&cluster, 1).await?;
    let joined = Standalone::join(&cluster, "joined", &token)?;
    let accepted = until("it answers", || is_accepted(ca, &joined.listen, "api.example")).await?;
    ensure!(accepted, "the first certificate of a new replica lacks the name");

    cli.is_refused("operator endpoint set *.example", 1, "clients cannot connect to the wildcard", "put it").await?;
    cli.is_refused("operator endpoint add https://a", 2, "invalid value", "").await?;
    cli.is_refused("operator endpoint remove other --yes", 3, "other is not a shared name", "quiltd").await?;
    cli.is_refused("operator endpoint remove api.example", 5, "no terminal", "add --yes").await?;

    cli.run("operator endpoint remove api.example --dry-run").await?;
    cli.run("operator endpoint remove api.example --yes").await?;
    for address in [&first, &joined.listen] {
        wait_for_name(ca, address, "api.example", false).await?;
        ensure!(is_accepted(ca, address, "a.apps.example").await?, "another name was taken out");
    }

    let left = anonymous.get("/api/admin/endpoint").await?.expect(200)?;
    ensure!(left["url"].is_null(), "{left}");
    ensure!(left["names"] == json!(["*.apps.example"]), "{left}");

    cluster.passed();
    Ok(())
}

/// A name from `init --name` is stored in the replicated state, and so reaches a replica that is restored from a
/// backup. A name from `server --name` applies at every start, and only to that replica.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn the_names_of_init_are_shared() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let dir = directory.path();
    let listen = free_address(1)?;
    let peer = free_address(1)?;
    quiltd(dir, &format!("init --initial-cluster 1={peer} --name api.example --out cp"), 0).await?;
    let ca = dir.join("cp/ca.crt");

    let first = Standalone::start_at(dir.join("cp/replica-1"), &listen, &peer, &["--name", "own.example"])?;
    wait_for_name(&ca, &listen, "own.example", true).await?;

    let key = Credential::Bearer(std::fs::read_to_string(dir.join("cp/admin.key"))?);
    let admin = Client::new(&format!("https://{listen}"), &std::fs::read_to_string(&ca)?, key)?;
    until("a name is added", || async {
        let shared = admin.post("/api/admin/endpoint/names", &json!({"name": "b.example"})).await?.expect(200)?;
        ensure!(shared["names"] == json!(["api.example", "b.example"]), "{shared}");
        ensure!(shared["url"].is_null(), "{shared}");
        Ok(())
    })
    .await?;

    let save = format!("operator snapshot save cp.quilt --address {listen} --ca cp/ca.crt --token-file cp/admin.key");
    let restore = "operator snapshot restore cp.quilt --root-key cp/root.key";
    until("a backup has the CAs", || async {
        quiltd(dir, &save, 0).await?;
        quiltd(dir, &format!("{restore} --data-dir new --peer-advertise cp-9.example:7443"), 0).await
    })
    .await?;

    drop(first);
    let restored = Standalone::start(dir.join("new"), &[])?;
    wait_for_name(&ca, &restored.listen, "api.example", true).await?;
    ensure!(is_accepted(&ca, &restored.listen, "cp-9.example").await?);
    ensure!(!is_accepted(&ca, &restored.listen, "own.example").await?);
    Ok(())
}
