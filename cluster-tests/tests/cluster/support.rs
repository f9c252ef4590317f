//! Tests the commands that collect data for a bug report: `quiltd operator debug` and `quiltd operator log-level`.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Credential};
use cluster_tests::cluster::{Cluster, Plan, Shape};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::wait::until;
use cluster_tests::{pages, reader};
use serde_json::{Value, json};

const LOG_LEVEL: &str = "/api/admin/log-level";

/// Saves the archive of `quiltd operator debug`, and returns its files as `tar` reads them.
async fn save_archive(cluster: &Cluster, cli: &Cli) -> Result<BTreeMap<String, String>> {
    let directory = tempfile::tempdir_in(cluster.directory())?;
    let file = directory.path().join("debug.tar.gz").display().to_string();

    cli.run(&format!("operator debug {file} --interval 10ms")).await?;
    ensure!(std::fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);
    cli.is_refused(&format!("operator debug {file}"), 5, &format!("'{file}' exists"), "name a new file").await?;

    let listed = cli.shell(&format!("tar -xvzf {file} -C {}", directory.path().display())).await?;
    ensure!(listed.status.success(), "{listed:?}");

    let read = |path: &str| {
        let (_, name) = path.split_once('/').context("all files are in one directory")?;
        Ok((name.to_owned(), std::fs::read_to_string(directory.path().join(path))?))
    };
    String::from_utf8(listed.stdout)?.lines().map(read).collect()
}

/// Writes objects and creates keys, and returns every value that must not appear in a log or an archive.
async fn plant_secrets(cluster: &Cluster, cli: &Cli) -> Result<Vec<String>> {
    let admin = cluster.admin(1)?;
    let kubectl = Kubectl::new(cluster)?;

    let value = "planted-value-7c1e0b";
    let literal = format!("--from-literal=password={value}");
    kubectl.run(&["create", "secret", "generic", "planted", &literal]).await?;
    kubectl.run(&["create", "configmap", "planted", &literal]).await?;
    kubectl.run(&["create", "deployment", "planted", "--image=none", "--", "login", value]).await?;
    admin.wait_until("it has a Pod", "/api/v1/pods", |pods| pods["items"][0].is_object()).await?;
    kubectl.run(&["get", "secrets,configmaps", "-o", "yaml"]).await?;
    let invalid = admin.post(CONFIG_MAPS, &json!({"metadata": {"name": "invalid"}, "data": value})).await?;
    ensure!(invalid.status.is_client_error());
    kubectl.run(&["delete", "secret,configmap", "planted"]).await?;

    let keys = [
        cluster.manifest().admin_token.clone(),
        cluster.manifest().api_key.clone(),
        "qa_mistyped-key-5d2a".to_owned(),
        cli.run("tenant create acme -o jsonpath={.api_key}").await?,
        cli.run("tenant token acme").await?,
        cli.run("operator keys create ada --ttl 1h").await?,
        cli.run("token create").await?,
        kubectl.run(&["create", "token", "default"]).await?.trim().to_owned(),
    ];
    for key in &keys {
        admin.with(Credential::Bearer(key.clone())).get(CONFIG_MAPS).await?;
    }

    let data_dir = cluster.replica(1)?.data_dir.display();
    let files = cli.shell(&format!("grep -rhoE --include='*.key' '[A-Za-z0-9+/]{{40,}}' {data_dir}")).await?.stdout;
    let files: Vec<String> = String::from_utf8(files)?.lines().map(str::to_owned).collect();
    ensure!(files.len() >= 3, "the root key and two private keys are expected");
    Ok([value.to_owned()].into_iter().chain(keys).chain(files).collect())
}

/// Looks for each secret as text, in Base64, in hexadecimal digits, and as Rust prints bytes.
fn check_has_no_secrets(name: &str, text: &str, secrets: &[String]) -> Result<()> {
    for secret in secrets {
        let hex = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
        let numbers = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
        for form in [secret.clone(), STANDARD.encode(secret), hex, numbers] {
            ensure!(!text.contains(&form), "{name}: {:?}", text.lines().find(|line| line.contains(&form)));
        }
    }
    Ok(())
}

/// At the most verbose level that can be set at run time, neither the archive nor the log has a secret.
///
/// If `--log` turns on the debug lines of a library, here `h2::codec`, these lines go to the log but not into the
/// archive.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn the_archive_has_no_secrets() -> Result<()> {
    let arguments = vec!["--log=info,h2::codec=debug".to_owned()];
    let cluster =
        Cluster::launch(Plan { shape: Shape { replicas: 1, agents: 0 }, arguments, ..Plan::default() }).await?;
    cluster.wait_for_features().await?;
    let cli = Cli::of(&cluster, 1)?;
    cli.run("operator log-level trace").await?;

    let secrets = plant_secrets(&cluster, &cli).await?;
    let archive = save_archive(&cluster, &cli).await?;

    for (name, text) in &archive {
        check_has_no_secrets(name, text, &secrets)?;
    }

    let saved = &archive["replica-1/log.jsonl"];
    let log = cluster.log(1)?;
    check_has_no_secrets("the log", &log, &secrets)?;
    ensure!(saved.contains("replica is starting"), "{saved}");
    ensure!(saved.contains("+ pods default/planted"), "{saved}");

    let library = r#""target":"h2::codec"#;
    ensure!(log.contains(library));
    ensure!(!saved.contains(library));
    ensure!(!log.contains(r#""target":"h2::hpack"#));
    ensure!(saved.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()));
    ensure!(archive["replica-1/config.txt"].contains("h2::codec=debug"));

    let viewer = Credential::Bearer(cli.run("operator keys create viewer --role view").await?);
    let admin = cluster.admin(1)?;
    for (client, code) in [(cluster.tenant(1)?, 401), (admin.with(Credential::None), 401), (admin.with(viewer), 403)] {
        client.get(LOG_LEVEL).await?.expect(if code == 403 { 200 } else { code })?;
        for path in ["/api/admin/debug/log", "/api/admin/debug/config"] {
            client.get(path).await?.expect(code)?;
        }
        client.put(LOG_LEVEL, &json!({"level": "off", "ttl_secs": 1})).await?.expect(code)?;
        client.delete(LOG_LEVEL).await?.expect(code)?;
    }

    cluster.passed();
    Ok(())
}

/// Both commands reach the running replicas, although the client is given only one address and has never seen a ready
/// replica.
#[tokio::test(flavor = "multi_thread")]
async fn both_commands_work_without_a_leader() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 5, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;
    let endpoints = "/api/v1/namespaces/default/endpoints/kubernetes";
    admin.wait_until("all replicas are advertised", endpoints, |all| all["subsets"][4].is_object()).await?;
    cluster.admin(2)?.wait_for(endpoints, 200).await?;

    cluster.kill_all(&[3, 4, 5]).await?;
    admin.wait_for("/readyz", 500).await?;

    let (table, warnings) = cli.exits("operator log-level debug --for 1h", 0).await?;
    ensure!(table.matches(" debug ").count() == 2, "{table}{warnings}");
    ensure!(warnings.matches("does not answer").count() == 3, "{table}{warnings}");

    cluster.process(2)?.wait_for_output("ping failed").await?;

    let archive = save_archive(&cluster, &cli).await?;
    let index: Value = serde_json::from_str(&archive["index.json"])?;
    ensure!(index["replicas"] == json!([1, 2]), "{index}");
    ensure!(index["errors"].as_array().map(Vec::len) == Some(3), "{index}");
    ensure!(archive.len() == 13, "{:?}", archive.keys());
    ensure!(serde_json::from_str::<Value>(&archive["replica-2/status.json"])?["id"] == 2);
    for (name, text) in [("log.jsonl", "ping failed"), ("metrics-2.txt", "quiltd_alarms"), ("log-level.json", "debug")]
    {
        ensure!(archive[&format!("replica-2/{name}")].contains(text), "{name} lacks {text}");
    }

    // A new temporary log level replaces the earlier one, and ends after the time in `--for`.
    cli.run("operator log-level quilt_raft=trace --for 1s --replica 2").await?;
    cluster.process(2)?.wait_for_output("the temporary log level has ended").await?;

    let count = |id| anyhow::Ok(cluster.log(id)?.matches("ping failed").count());
    let before = (count(1)?, count(2)?);
    until("replica 1 still logs", || async { (count(1)? > before.0 + 9).then_some(()).context("not yet") }).await?;
    // One round of pings to the three dead replicas may have been under way when the level ended.
    ensure!(count(2)? <= before.1 + 3, "replica 2 still logs at the temporary level");
    ensure!(!cli.run("operator log-level --reset").await?.contains("debug"));

    for (line, code, error) in [
        ("log-level debgu", 2, "invalid value 'debgu' for '[LEVEL]': unknown level"),
        ("log-level debug --for 25h", 2, "invalid value '25h'"),
        ("log-level --for 1m", 2, "the following required arguments"),
        ("log-level debug --replica 9", 3, "there is no replica 9"),
        ("log-level debug --replica 1,3", 4, "replica 3 does not answer"),
        ("debug /nowhere/debug.tar.gz", 1, "cannot write"),
    ] {
        cli.is_refused(&format!("operator {line}"), code, error, "").await?;
    }
    for (level, ttl_secs) in [("debgu", 1), ("h2=trace", 1), ("debug", 0), ("debug", u64::MAX)] {
        admin.separate()?.put(LOG_LEVEL, &json!({"level": level, "ttl_secs": ttl_secs})).await?.expect(400)?;
    }
    ensure!(!cli.run("operator log-level").await?.contains("debug"), "a refused request has changed the level");
    cluster.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubectl, curl"]
async fn the_page_works() -> Result<()> {
    reader::follow(&pages::load(pages::BUG_REPORT)?).await.map(drop)
}
