//! Tests that the state of each file in `--addon-dir` can be seen through another replica than the one that has it.

use anyhow::{Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::cluster::{Cluster, Shape, Standalone, elements, items};
use serde_json::{Value, json};

const STATES: &str = "/api/admin/addons";
const STATUS: &str = "/api/admin/status";
const CHART_CONFIG: &str = "{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik}}";
const WRONG_SECRET: &str = "{apiVersion: v1, kind: Secret, metadata: {name: db}, data: {password: hunter2!}}";

fn namespace(name: &str) -> String {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}).to_string()
}

/// Returns a line such as `a.yaml skipped` for each add-on.
fn summarize(states: &Value) -> Vec<String> {
    let add_ons = elements(&states["replicas"]).flat_map(|replica| elements(&replica["addons"]));
    add_ons.map(|it| format!("{} {}", it["name"], it["state"]).replace('"', "")).collect()
}

fn has_alarm(status: &Value) -> bool {
    elements(&status["alarms"]).any(|alarm| alarm.as_str().is_some_and(|text| text.contains("cannot be applied")))
}

#[tokio::test]
async fn the_state_of_each_file_is_shown_until_it_goes() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let admin = cluster.admin(1)?;
    let cli = Cli::of(&cluster, 1)?;

    let directory = cluster.directory().join("addons");
    std::fs::create_dir_all(directory.join("team"))?;
    for (name, text) in [
        ("a.yaml", namespace("a")),
        ("a.yaml.skip", String::new()),
        ("chart.yaml", CHART_CONFIG.to_owned()),
        ("secret.yaml", WRONG_SECRET.to_owned()),
        ("team/b.json", namespace("b")),
    ] {
        std::fs::write(directory.join(name), text)?;
    }

    let token = Standalone::create_token(&cluster, 1).await?;
    let flags =
        ["--join", &cluster.replica(1)?.api, "--token-file", &token, "--addon-dir", &directory.to_string_lossy()];
    let _second = Standalone::start(cluster.directory().join("second"), &flags)?;

    let expected = ["chart.yaml failed", "secret.yaml failed", "a.yaml skipped", "team/b.json applied"];
    admin.wait_until("each file has its state", STATES, |states| summarize(states) == expected).await?;
    admin.get("/api/v1/namespaces/a").await?.expect(404)?;
    admin.get("/api/v1/namespaces/b").await?.expect(200)?;

    admin.wait_until("the failures are an alarm", STATUS, has_alarm).await?;
    let alarm = "alarm: replica 2: 2 add-ons cannot be applied (chart.yaml, secret.yaml): quiltd addon list says why";
    let status = cli.run("status").await?;
    ensure!(status.contains(alarm), "{status}");

    let list = cli.run("addon list").await?;
    ensure!(list.contains(", in data") && !list.contains("hunter2"), "{list}");
    let is_explained = |line: &str| line.starts_with("chart.yaml ") && line.contains("set env daemonset/traefik");
    ensure!(list.lines().any(is_explained), "{list}");

    let tenant_key = cluster.directory().join("tenant.key");
    std::fs::write(&tenant_key, &cluster.manifest().api_key)?;
    let list = cli.with_key(&tenant_key).run("addon list").await?;
    ensure!(!list.contains("chart.yaml"), "{list}");

    let events = "/api/v1/namespaces/kube-system/events?fieldSelector=involvedObject.kind=Addon";
    for (name, reason) in
        [("a.yaml", "SkippedManifest"), ("chart.yaml", "ApplyManifestFailed"), ("team-b.json", "AppliedManifest")]
    {
        let is_wanted = |event: &Value| event["involvedObject"]["name"] == name && event["reason"] == reason;
        admin.wait_until(reason, events, |list| items(list).any(is_wanted)).await?;
    }

    for name in ["a.yaml.skip", "chart.yaml", "secret.yaml"] {
        std::fs::remove_file(directory.join(name))?;
    }
    let expected = ["a.yaml applied", "team/b.json applied"];
    admin.wait_until("the states follow the files", STATES, |states| summarize(states) == expected).await?;
    admin.wait_until("the alarm has ended", STATUS, |status| !has_alarm(status)).await?;

    admin.delete("/api/admin/replicas/2").await?;
    admin.wait_until("the states go with the replica", STATES, |states| summarize(states).is_empty()).await?;

    cluster.passed();
    Ok(())
}
