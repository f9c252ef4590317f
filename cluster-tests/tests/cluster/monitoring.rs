//! Tests the metrics of replicas and agents, as Prometheus and its tools see them, and that they match the manual, the
//! alert rules and the dashboard.

mod alerts;
mod memory;
mod nodes;
pub(crate) mod prometheus;
mod spans;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client, Credential, PODS};
use cluster_tests::cluster::{Cluster, Shape, free_address, text};
use cluster_tests::pages::{self, Block};
use cluster_tests::reader;
use cluster_tests::wait::until;
use regex::Regex;
use reqwest::Method;
use serde_json::json;

const RULES: &str = include_str!("../../../src/quiltd/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../src/quiltd/monitoring/dashboard.json");
const REFERENCE: &str = "docs/reference/metrics.md";
const ALARMS: &str = "docs/reference/alarms.md";
const MANUAL: &str = "docs/operate/monitoring.md";
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn read_page(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(format!("{ROOT}/{name}"))?)
}

/// Returns the first group of each match. Fails if nothing matches.
fn find_all(pattern: &str, text: &str) -> Result<BTreeSet<String>> {
    let found: BTreeSet<String> = Regex::new(pattern)?.captures_iter(text).map(|groups| groups[1].to_owned()).collect();
    ensure!(!found.is_empty(), "nothing matches {pattern}");
    Ok(found)
}

/// Scrapes until each pattern matches a whole line, and returns the text. `…` stands for any text.
pub(crate) async fn wait_for_lines(client: &Client, path: &str, patterns: &[&str]) -> Result<String> {
    until(path, || async {
        let scraped = text(&client.get(path).await?.expect(200)?);
        for pattern in patterns {
            let name = pattern.split(['{', ' ']).next().unwrap_or_default();
            let lines: Vec<&str> = scraped.lines().filter(|line| line.starts_with(name)).collect();
            ensure!(
                lines.iter().any(|line| pages::matches_output(pattern, line)),
                "no {pattern} in\n{}",
                lines.join("\n")
            );
        }
        Ok(scraped)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nodes"]
async fn replicas_count_what_happens_under_the_names_of_the_manual() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let admin = cluster.admin(1)?;
    let cli = Cli::of(&cluster, 1)?;

    cli.run("tenant budget set default --pods 2").await?;
    cli.run("operator snapshot take").await?;
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    admin.post(&format!("{CONFIG_MAPS}?dryRun=All"), &json!({"metadata": {"name": "a"}})).await?.expect(201)?;
    admin.post(PODS, &pod).await?.expect(201)?;
    admin.get(PODS).await?.expect(200)?;
    admin.get(&format!("{PODS}/a/made-up")).await?.expect(404)?;
    admin.get("/apis/made-up/v1/made-up").await?.expect(404)?;

    let stranger = admin.with(Credential::Bearer("made-up".into()));
    stranger.get(PODS).await?.expect(401)?;
    stranger.get("/metrics/slis").await?.expect(401)?;

    let create_tenant = async |number| {
        let tenant = json!({"name": format!("made-up-{number}")});
        until("it is created", || async { admin.post("/api/admin/tenants", &tenant).await?.expect(201) }).await
    };
    futures::future::try_join_all((0..101).map(create_tenant)).await?;
    let watch = admin.request(Method::GET, "/api/v1/pods?watch=true").send().await?;

    // The first two lines are exactly as kube-apiserver writes them.
    let lines = [
        r#"apiserver_request_total{code="201",component="apiserver",dry_run="All",group="",resource="configmaps",scope="resource",subresource="",verb="POST",version="v1"} 1"#,
        r#"apiserver_longrunning_requests{component="apiserver",group="",resource="pods",scope="cluster",subresource="",verb="WATCH",version="v1"} 1"#,
        r#"apiserver_request_duration_seconds_count{…resource="pods",scope="namespace",subresource="",verb="LIST"…} 1"#,
        r#"apiserver_request_total{code="404",…resource="other"…} 1"#,
        r#"apiserver_request_total{code="401",…,resource="",…verb="LIST"…} 1"#,
        r#"apiserver_current_inflight_requests{request_kind="readOnly"} 1"#,
        r#"apiserver_storage_objects{resource="pods"} 1"#,
        r#"quiltd_api_requests_total{code="201",routes="admin",verb="POST"} 10…"#,
        r#"quiltd_tenant_usage{tenant="default",limit="pods"} 1"#,
        "quiltd_tenants 102",
    ];
    let scraped = wait_for_lines(&admin, "/metrics", &lines).await?;
    ensure!(!scraped.contains("made-up"), "a client has chosen a label");
    ensure!(find_all(r#"tenant="(.*?)""#, &scraped)?.len() == 100);

    let slis =
        wait_for_lines(&admin, "/metrics/slis", &[r#"kubernetes_healthcheck{name="leader",type="readyz"} 1"#]).await?;
    prometheus::lint_metrics(cluster.directory(), &(scraped + &slis)).await?;

    // Some metrics are served only by the leader, so all replicas are scraped.
    let scrape_all = async || {
        let mut all = String::new();
        for id in cluster.ids() {
            all += &wait_for_lines(&cluster.admin(id)?, "/metrics", &[]).await?;
        }
        anyhow::Ok(all)
    };
    let pending = "scheduler_pending_pods{queue=\"unschedulable\"} 1";
    until("all that is named is served", || async {
        let all = scrape_all().await?;
        ensure!(all.contains(pending), "no Pod is pending");
        check_names(&all)
    })
    .await?;

    drop(watch);
    admin.delete(&format!("{PODS}/a")).await?.expect(200)?;
    let lines = [r#"apiserver_longrunning_requests{…"pods"…} 0"#, r#"apiserver_storage_objects{resource="pods"} 0"#];
    wait_for_lines(&admin, "/metrics", &lines).await?;
    until("the queues are empty", || async {
        let lengths = find_all(r"(?:workqueue_depth|scheduler_pending_pods)\{.*\} (.*)", &scrape_all().await?)?;
        ensure!(lengths.iter().eq(["0"]), "{lengths:?}");
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}

/// Checks that the reference pages have exactly the metrics and kinds of alarms that are served, and that the alert
/// rules and the dashboard use no other metrics.
fn check_names(scraped: &str) -> Result<()> {
    let reference = read_page(REFERENCE)?;
    let mut documented = find_all(r"(?m)^\| `(\w+ (?:gauge|counter|histogram)) ", &reference.replace("` | ", " "))?;
    // Leave out two metrics that a unit test covers: the first appears only after ten minutes, and the second needs an
    // external service for logins.
    documented.retain(|name| !name.starts_with("quiltd_scan_last_pass") && !name.starts_with("quiltd_login_service"));
    let served = find_all("# TYPE (.*)", scraped)?;
    ensure!(served == documented, "{:?}", served.symmetric_difference(&documented).collect::<Vec<_>>());

    let alarms = read_page(ALARMS)?;
    for kind in find_all(r#"quiltd_alarm\{kind="(\w+)""#, scraped)? {
        ensure!(alarms.contains(&format!("\n| `{kind}` | ")), "{ALARMS} lacks the alarm {kind}");
    }

    let series = find_all(r"(?m)^(\w+)", scraped)?;
    for name in find_all(r"(\w+)(?:\{|, )job", &format!("{RULES}{DASHBOARD}"))? {
        ensure!(name == "up" || series.contains(&name), "{name} is not served");
    }
    Ok(())
}

/// The manual links each alert to the runbook that its rule names. That these links lead somewhere is checked by `cargo
/// xtask tidy`.
#[test]
fn each_alert_has_its_runbook_in_the_manual() -> Result<()> {
    let manual = read_page(MANUAL)?;
    for rule in RULES.split("- alert: ").skip(1) {
        let name = rule.lines().next().context("a name")?;
        for part in find_all("runbook: docs/operate/(recovery.md#.*)", rule)? {
            ensure!(manual.contains(&format!("[`{name}`]({part})")), "{MANUAL} lacks {name}");
        }
    }
    Ok(())
}

/// With the configuration of the page, Prometheus scrapes all replicas and nodes.
#[tokio::test]
#[ignore = "needs nodes, kubectl, curl"]
async fn the_page_sets_up_prometheus() -> Result<()> {
    let text = read_page(MANUAL)?.replace("/usr/share/quiltd", &format!("{ROOT}/src/quiltd/monitoring"));
    let mut page = pages::read(MANUAL, &text.replace(": 15s", ": 2s")).0;

    let promtool = prometheus::command("promtool")?.join(" ");
    let prometheus = prometheus::command("prometheus")?.join(" ");
    let address = free_address(1)?;
    let scrape = format!(
        r#"( timeout 200 {prometheus} --config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address={address} \
            --scrape.discovery-reload-interval=100ms &
        trap "kill $!; wait" EXIT
        targets=$((3 + $(kubectl get nodes -o name | wc -l)))
        until curl -s 'http://{address}/api/v1/query?query=sum(up)' | grep ",\"$targets\"]"; do kill -0 $!; sleep 0.2; done )
        "#
    );

    page.blocks.insert(0, Block { line: 1, text: format!("promtool() {{ {promtool} \"$@\"; }}\n"), output: None });
    page.blocks.push(Block { line: 1, text: scrape, output: None });
    reader::follow(&page).await.map(drop)
}
