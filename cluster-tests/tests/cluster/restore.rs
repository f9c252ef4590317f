//! Tests the restore of a control plane: a backup and the root key, which decrypts it, are enough, and another key is
//! refused before anything is written.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{Client, Credential, PODS};
use cluster_tests::cluster::{Cluster, Shape, Standalone, free_address, voters};
use cluster_tests::wait::until;
use serde_json::json;

use crate::shared_names::wait_for_name;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Runs a command in a directory, and returns all that it prints. It must end with this exit code.
pub(crate) async fn quiltd(dir: &Path, line: &str, code: i32) -> Result<String> {
    let mut command = tokio::process::Command::new(binary::quiltd()?);
    command.args(line.split_whitespace()).current_dir(dir).stdin(std::process::Stdio::null());
    let output = command.output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code() == Some(code), "quiltd {line}: {} instead of {code}\n{text}", output.status);
    Ok(text)
}

async fn expect_output(dir: &Path, line: &str, code: i32, part: &str) -> Result<()> {
    let text = quiltd(dir, line, code).await?;
    ensure!(text.contains(part), "quiltd {line} does not say {part:?}:\n{text}");
    Ok(())
}

/// Returns all files below a directory, with their content.
fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for path in cluster_tests::files::walk(dir)? {
        all.insert(path.clone(), if path.is_dir() { Vec::new() } else { fs::read(&path)? });
    }
    Ok(all)
}

async fn create_secret(client: &Client, name: &str) -> Result<()> {
    client.post(SECRETS, &json!({"metadata": {"name": name}, "stringData": {"k": "v"}})).await?.expect(201).map(drop)
}

async fn wait_for_secret(client: &Client, name: &str) -> Result<()> {
    let secret = client.wait_for(&format!("{SECRETS}/{name}"), 200).await?;
    ensure!(secret["data"]["k"] == "dg==", "{secret}");
    Ok(())
}

async fn wait_for_voters(client: &Client, expected: &[u64]) -> Result<()> {
    client.wait_until("all replicas vote", "/api/admin/status", |status| voters(status) == expected).await.map(drop)
}

/// All replicas are lost. One is restored on another address, and two join at the addresses of the lost ones.
///
/// The CA, the admin key, the Secrets, a service account's token, the DNS name that all replicas share and the agent
/// work as before.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_backup_and_the_root_key_are_enough() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    cluster.wait_for_features().await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;
    let dir = cluster.directory().to_owned();

    let token = Standalone::create_token(&cluster, 1).await?;
    let second = Standalone::join(&cluster, "second", &token)?;
    wait_for_voters(&admin, &[1, 2]).await?;

    create_secret(&admin, "before").await?;
    let issued = admin.post("/api/v1/namespaces/default/serviceaccounts/default/token", &json!({"spec": {}})).await?;
    let account = issued.expect(201)?["status"]["token"].as_str().context("a token")?.to_owned();
    cli.run("operator endpoint set api.example").await?;

    cli.run(&format!("operator snapshot save {}/cp.quilt", dir.display())).await?;
    // The key is saved as an editor on Windows saves it, with a byte order mark and CRLF.
    fs::write(dir.join("root.key"), format!("\u{feff}{}\r\n", fs::read_to_string(second.data_dir.join("root.key"))?))?;

    let lost =
        [(cluster.flag(1, "listen")?, cluster.flag(1, "peer-listen")?), (second.listen.clone(), second.peer.clone())];
    drop(second);
    cluster.kill(1).await?;

    let restore = "operator snapshot restore cp.quilt --root-key root.key --name own.example --data-dir";
    expect_output(&dir, &format!("{restore} second"), 5, "directory 'second' is not empty").await?;
    let planned = quiltd(&dir, &format!("{restore} new --dry-run"), 0).await?;
    ensure!(planned.starts_with("would restore 'new' as replica 3"), "{planned}");
    ensure!(!planned.contains("restored"), "{planned}");
    ensure!(!dir.join("new").exists(), "a dry run has written something");

    expect_output(&dir, &format!("{restore} new"), 0, "restored 'new'").await?;
    ensure!(fs::read_to_string(dir.join("new/server.env"))?.contains("QUILTD_ID=3\n"));

    let restored = Standalone::start_at(dir.join("new"), &free_address(7)?, &free_address(7)?, &[])?;
    let client = restored.admin(&cluster)?;
    wait_for_secret(&client, "before").await?;
    client.with(Credential::Bearer(account)).get("/api").await?.expect(200)?;
    for name in ["api.example", "own.example"] {
        wait_for_name(Path::new(&cluster.manifest().ca), &restored.listen, name, true).await?;
    }

    let url = format!("https://{}", restored.listen);
    fs::write(&token, cli.run(&format!("token create --uses 2 --address {url}")).await?)?;
    let mut joined = Vec::new();
    for (n, (listen, peer)) in lost.into_iter().enumerate() {
        let flags = ["--join", &url, "--token-file", &token];
        joined.push(Standalone::start_at(dir.join(format!("joined-{n}")), &listen, &peer, &flags)?);
    }
    wait_for_voters(&client, &[3, 4, 5]).await?;

    // This read goes through a follower, which has to reach the restored replica at its new peer address.
    wait_for_secret(&admin, "before").await?;

    let container = json!({"name": "c", "image": "none", "command": ["/bin/true"]});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"restartPolicy": "Never", "containers": [container]}});
    admin.post(PODS, &pod).await?.expect(201)?;
    admin.wait_until("the agent runs it", &format!("{PODS}/p"), |pod| pod["status"]["phase"] == "Succeeded").await?;

    cluster.passed();
    Ok(())
}

/// A restore into the replica's existing data directory, a start of the replica and `snapshot verify` all refuse a
/// wrong root key, and leave every file as it is. With the right key, the restore takes the replica's ID from the
/// directory and puts a new address and `--name` into the certificate.
#[tokio::test(flavor = "multi_thread")]
async fn another_root_key_is_refused() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let dir = cluster.directory().to_owned();
    let data = cluster.replica(1)?.data_dir.clone();

    until("identity names the root key", || async {
        ensure!(fs::read_to_string(data.join("identity"))?.contains("root_key = "), "not yet");
        Ok(())
    })
    .await?;

    let save = format!("operator snapshot save {}/cp.quilt", dir.display());
    cli.run(&save).await?;
    let earlier = fs::read(dir.join("cp.quilt"))?;
    create_secret(&cluster.admin(1)?, "before").await?;
    let (_, note) = cli.exits(&save, 0).await?;
    ensure!(note.contains("cp.quilt.previous"), "{note}");
    ensure!(fs::read(dir.join("cp.quilt.previous"))? == earlier, "{note}");

    let fingerprint = quiltd(&dir, "operator snapshot inspect cp.quilt -o jsonpath={.root_key}", 0).await?;
    ensure!(fs::read_to_string(data.join("identity"))?.contains(&format!("root_key = {}\n", fingerprint.trim())));

    let listen = free_address(8)?;
    let peer = free_address(8)?;
    let restore = format!("operator snapshot restore cp.quilt --data-dir {}", data.display());
    let in_place = format!("{restore} --initial-cluster 1={peer} --name own.example");
    expect_output(&dir, &format!("{in_place} --dry-run"), 5, "stop the replica first").await?;
    cluster.kill(1).await?;
    expect_output(&dir, &format!("{restore} --yes --id 3 --initial-cluster 3={peer}"), 5, "hint: use --id 1").await?;

    let right = fs::read(data.join("root.key"))?;
    fs::write(data.join("root.key"), "ab".repeat(32))?;
    fs::write(dir.join("other.key"), "ab".repeat(32))?;
    let before = contents(&data)?;
    for line in [
        &format!("{in_place} --yes"),
        "operator snapshot verify cp.quilt --root-key other.key",
        "operator snapshot restore cp.quilt --root-key other.key --data-dir new",
    ] {
        expect_output(&dir, line, 5, &format!("not {}", fingerprint.trim())).await?;
    }

    let mut refused = Standalone::start_at(data.clone(), &listen, &peer, &[])?;
    ensure!(refused.expect_exit(5).await?.contains("is not the root key"));
    ensure!(contents(&data)? == before, "something was written");
    ensure!(!dir.join("new").exists(), "something was written");

    fs::write(data.join("root.key"), right)?;
    expect_output(&dir, &format!("{in_place} --yes"), 0, "added 127.0.0.8, own.example to the certificate").await?;
    let restored = Standalone::start_at(data, &listen, &peer, &[])?;
    wait_for_secret(&restored.admin(&cluster)?, "before").await?;

    cluster.passed();
    Ok(())
}

/// Neither a backup of quiltd 0.2.0 nor a data directory of that release has the fingerprint of the root key, so a key
/// is checked by decrypting something with it.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_release_0_2_is_restored() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let dir = directory.path();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("backups/5807e09"))? {
        let entry = entry?;
        fs::copy(entry.path(), dir.join(entry.file_name()))?;
    }
    fs::write(dir.join("other.key"), "ab".repeat(32))?;

    let listen = free_address(9)?;
    let peer = free_address(9)?;
    let addresses = format!("--data-dir new --listen {listen} --peer-listen {peer}");

    let before = contents(dir)?;
    for line in ["verify cp.quilt", &format!("restore cp.quilt {addresses}")] {
        expect_output(dir, &format!("operator snapshot {line} --root-key other.key"), 5, "it does not decrypt").await?;
        expect_output(dir, &format!("operator snapshot {line} --root-key admin.key"), 1, "is not a root key").await?;
    }
    expect_output(dir, "operator snapshot verify cp.quilt --root-key root.key", 0, "'root.key' is its root key")
        .await?;
    let without_cas = "operator snapshot restore without-cas.quilt --root-key root.key --data-dir new";
    expect_output(dir, without_cas, 5, "lacks the keys of the CAs").await?;
    ensure!(contents(dir)? == before, "something was written");

    let restore = format!("operator snapshot restore cp.quilt --root-key root.key {addresses}");
    expect_output(dir, &restore, 0, "lacks the names of quiltd init --name").await?;
    let data = dir.join("new");
    ensure!(fs::read_to_string(data.join("server.env"))?.contains(&format!("QUILTD_PEER_LISTEN={peer}\n")));

    let identity = fs::read_to_string(data.join("identity"))?;
    fs::write(data.join("identity"), identity.split_once("root_key").context("it names the key")?.0)?;
    let right = fs::read(data.join("root.key"))?;
    fs::write(data.join("root.key"), "ab".repeat(32))?;
    let mut refused = Standalone::start_at(data.clone(), &listen, &peer, &[])?;
    ensure!(refused.expect_exit(5).await?.contains("it does not decrypt"));

    fs::write(data.join("root.key"), right)?;
    let _restored = Standalone::start_at(data, &listen, &peer, &[])?;
    let key = Credential::Bearer(fs::read_to_string(dir.join("admin.key"))?);
    let client = Client::new(&format!("https://{listen}"), &fs::read_to_string(dir.join("ca.crt"))?, key)?;
    wait_for_secret(&client, "before").await
}
