//! Tests the kubelet-compatible metrics endpoints of an agent: what they measure, and who may read them.

use anyhow::{Result, ensure};
use cluster_tests::binary;
use cluster_tests::client::{Client, Credential, PODS};
use cluster_tests::cluster::{Cluster, Shape, free_address, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::process::Process;
use cluster_tests::wait::LIMIT;
use serde_json::{Value, json};

use super::{find_all, prometheus, read_page, wait_for_lines};

const NODE: &str = "/api/v1/nodes/a";
const REFERENCE: &str = "docs/reference/node-metrics.md";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nodes, kubectl"]
async fn an_agent_serves_the_metrics_of_a_kubelet() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let plain = free_address(1)?;
    let mut agent = start_agent(&cluster, &plain).await?;

    let result = async {
        check_values(&cluster).await?;
        check_access(&cluster).await?;
        let plain = Client::new(&format!("http://{plain}"), cluster.ca_pem(), Credential::None)?;
        wait_for_lines(&plain, "/metrics", &["kubelet_running_pods 1"]).await?;
        plain.get("/metrics/cadvisor").await?.expect(404)?;
        plain.post("/metrics", &json!({})).await?.expect(405)
    };
    let result = result.await;
    agent.stop(LIMIT).await?;
    result?;

    cluster.passed();
    Ok(())
}

async fn start_agent(cluster: &Cluster, metrics_listen: &str) -> Result<Process> {
    let token = cluster.tenant(1)?.post("/api/clusters/default/join-tokens", &json!({})).await?.expect(201)?;
    let (_, token_file) = tempfile::NamedTempFile::new_in(cluster.directory())?.keep()?;
    std::fs::write(&token_file, text(&token["join_token"]))?;

    let fixed =
        ["agent", "--cluster=default", "--name=a", "--address=127.0.0.1", "--runtime=process", "--on-shutdown=stop"];
    let mut arguments = fixed.map(str::to_owned).to_vec();
    arguments.extend([
        format!("--server={}", cluster.replica(1)?.api),
        format!("--ca={}", cluster.manifest().ca),
        format!("--join-token-file={}", token_file.display()),
        format!("--data-dir={}/agent", cluster.directory().display()),
        format!("--metrics-listen={metrics_listen}"),
    ]);

    let mut agent = Process::new(binary::quiltd()?, arguments, cluster.directory().join("agent.log"));
    agent.start()?;
    Ok(agent)
}

/// Runs a Pod, and checks its figures and the names of the metrics.
async fn check_values(cluster: &Cluster) -> Result<()> {
    let admin = cluster.admin(1)?;
    let script = "i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done; exec sleep 600";
    let container = json!({"name": "main", "image": "busybox", "command": ["sh", "-c", script]});
    let pod = admin
        .post(PODS, &json!({"metadata": {"name": "web"}, "spec": {"containers": [container]}}))
        .await?
        .expect(201)?;

    let has_worked =
        |summary: &Value| summary["pods"][0]["containers"][0]["cpu"]["usageCoreNanoSeconds"].as_u64() > Some(0);
    let summary = admin.wait_until("the Pod has used CPU", &format!("{NODE}/proxy/stats/summary"), has_worked).await?;
    let of_node = &summary["node"];
    let of_pod = &summary["pods"][0];
    ensure!(of_node["nodeName"] == "a", "{summary}");
    ensure!(of_pod["podRef"]["uid"] == pod["metadata"]["uid"], "{summary}");
    let memory = |stats: &Value| stats["memory"]["workingSetBytes"].as_u64();
    ensure!(memory(of_node) > memory(of_pod), "{summary}");
    ensure!(memory(of_pod) > Some(0), "{summary}");

    for (path, line) in [
        ("metrics", r#"kubelet_running_containers{container_state="running"} 1"#),
        (
            "metrics/resource",
            r#"container_cpu_usage_seconds_total{container="main",namespace="default",pod="web"} … …"#,
        ),
        (
            "metrics/cadvisor",
            r#"container_memory_working_set_bytes{container="main",image="busybox",…pod="web",id=""} …"#,
        ),
    ] {
        let scraped = wait_for_lines(&admin, &format!("{NODE}/proxy/{path}"), &[line]).await?;
        prometheus::lint_metrics(cluster.directory(), &scraped).await?;
        for name in find_all(r"# TYPE (\w+)", &scraped)? {
            let page = if name.starts_with("process_") { super::REFERENCE } else { REFERENCE };
            ensure!(read_page(page)?.contains(&format!("`{name}`")), "{page} lacks {name}");
        }
    }
    Ok(())
}

/// Checks that the agent's own port authenticates and authorizes scrapers.
async fn check_access(cluster: &Cluster) -> Result<()> {
    let admin = cluster.admin(1)?;
    let kubectl = Kubectl::new(cluster)?;
    let run = async |line: &str| kubectl.run(&line.split(' ').collect::<Vec<_>>()).await;

    let node = admin.get(NODE).await?.expect(200)?;
    let url = format!("https://127.0.0.1:{}", node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]);
    let anonymous =
        Client::new(&url, &std::fs::read_to_string(cluster.directory().join("agent/kubelet.crt"))?, Credential::None)?;

    anonymous.get("/metrics").await?.expect(401)?;
    anonymous.get("/clusters/default/metrics").await?.expect(404)?;
    anonymous.with(Credential::Bearer("made-up".into())).get("/metrics").await?.expect(401)?;

    let scraper = anonymous.with(Credential::Bearer(run("create token default").await?.trim().into()));
    scraper.get("/metrics").await?.expect(403)?;

    run("create clusterrole scrape --verb=get --resource=nodes/metrics --resource-name=a").await?;
    run("create clusterrolebinding scrape --clusterrole=scrape --serviceaccount=default:default").await?;
    scraper.get("/metrics/resource").await?.expect(200)?;
    scraper.get("/stats/summary").await?.expect(403)?;
    scraper.get("/containerLogs/default/web/main").await?.expect(401)?;

    // Another cluster registers a Node with this agent's address and certificate. Requests through that Node reach the
    // agent, but get none of its metrics.
    let wanted = json!({"name": "other", "pod_cidr": "10.70.0.0/16", "node_cidr_prefix": 24});
    let other = cluster.tenant(1)?.post("/api/clusters", &wanted).await?.expect(201)?;
    let other = text(&other["id"]);
    let token =
        cluster.tenant(1)?.post(&format!("/api/clusters/{other}/join-tokens"), &json!({})).await?.expect(201)?;
    let copy = json!({
        "name": "a", "bridge_name": "quilt0", "dns_port": 53, "egress_limit_mbit": 0, "private_ip": "127.0.0.1",
        "kubelet_port": node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"],
        "kubelet_cert_sha256": node["metadata"]["annotations"]["quilt.sh/kubelet-cert-sha256"],
    });

    let joining = admin.with(Credential::Join(text(&token["join_token"])));
    joining.post(&format!("/api/agent/clusters/{other}/nodes/register"), &copy).await?.expect(201)?;

    let nodes = format!("/clusters/{other}/api/v1/nodes");
    admin.get(&format!("{nodes}/a/proxy/healthz")).await?.expect(200)?;
    let refusal = admin.get(&format!("{nodes}/a/proxy/metrics/resource")).await?.expect(404)?;
    ensure!(refusal == "404 page not found", "it is not the agent that refuses: {refusal}");
    admin.get(&format!("{nodes}/a/proxy/clusters/default/metrics")).await?.expect(404).map(drop)
}
