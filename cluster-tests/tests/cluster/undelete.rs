//! Tests deleting and undeleting tenants and clusters from the command line, with an agent and through the death of a
//! leader.

use anyhow::{Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::process::Process;
use cluster_tests::wait::{LIMIT, until};

const NETWORK: &str = "--pod-cidr 10.42.0.0/16 --node-cidr-prefix 24";

/// When its tenant is deleted, the agent stops as if its node had been removed. After the undelete it resumes as the
/// same node.
///
/// The leader is killed between the deletion and the undelete. The new leader also deletes a cluster whose time to live
/// has ended.
#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_runs_again_under_another_leader() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let (leader, follower) = cluster.leader_and_follower().await?;

    let [key, token, data, log, starts] =
        ["acme.key", "join.token", "agent", "agent.log", "starts"].map(|name| cluster.directory().join(name));
    let admin = Cli::of(&cluster, follower)?;
    std::fs::write(&key, admin.run("tenant create acme -o jsonpath={.api_key}").await?)?;
    let acme = admin.with_key(&key);
    let id = acme.run(&format!("cluster create prod {NETWORK} -o jsonpath={{.id}}")).await?;

    std::fs::write(&token, acme.run("cluster join-token prod -o jsonpath={.join_token}").await?)?;
    let line = format!(
        "agent --name only --address 127.0.0.1 --on-shutdown stop --server {} --ca {} --cluster {id} --join-token-file {} --data-dir {}",
        cluster.replica(follower)?.api,
        cluster.manifest().ca,
        token.display(),
        data.display()
    );
    let mut agent = Process::new(binary::quiltd()?, line.split(' ').map(str::to_owned).collect(), log);
    agent.start()?;

    let run = format!("quiltd workload create web --wait -- sh -c 'echo >> {}; exec sleep 600'", starts.display());
    let created = acme.shell(&run).await?;
    ensure!(created.status.success(), "{created:?}");
    let has_started = async |times: usize| {
        ensure!(std::fs::read(&starts)?.len() >= times, "not yet");
        Ok(())
    };
    until("the workload runs", || has_started(1)).await?;
    let node = acme.run("node list -o jsonpath={.nodes[0].id}").await?;

    admin.run("tenant delete acme --yes").await?;
    agent.wait_for_exit(LIMIT).await?;
    agent.wait_for_output("was removed from its cluster").await?;

    let client = cluster.admin(follower)?;
    let metrics = client.request(reqwest::Method::GET, "/metrics").send().await?.text().await?;
    for line in ["quiltd_tenants 1", "quiltd_clusters 1", r#"apiserver_storage_objects{resource="namespaces"} 4"#] {
        ensure!(metrics.lines().any(|own| own == line), "no {line} in {metrics}");
    }

    admin.run(&format!("cluster create brief {NETWORK} --ttl 2s")).await?;
    cluster.kill(leader).await?;
    cluster.leader().await?;

    admin.run("tenant undelete acme").await?;
    agent.start()?;
    until("the workload runs again", || has_started(2)).await?;
    ensure!(acme.run("node list -o jsonpath={.nodes[0].id}").await? == node);
    acme.run("workload create new --wait -- sleep 600").await?;

    until("the time to live has ended", || async {
        ensure!(admin.run("cluster list --deleted").await?.contains("brief"), "not yet");
        Ok(())
    })
    .await?;

    acme.run("cluster delete prod --now --yes").await?;
    agent.wait_for_exit(LIMIT).await?;

    cluster.passed();
    Ok(())
}

/// Deleted clusters are kept for an undelete, so several clusters can have the same name. `cluster delete --now`, which
/// deletes for good, never guesses which of them is meant.
#[tokio::test(flavor = "multi_thread")]
async fn names_of_deleted_clusters_are_resolved() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let cli = Cli::of(&cluster, 1)?;
    let create = format!("cluster create prod {NETWORK} -o jsonpath={{.id}}");

    let first = cli.run(&create).await?;
    cli.run("cluster delete prod --yes").await?;
    cli.is_refused("cluster delete prod --yes", 3, "cluster 'prod' is deleted already", "add --now").await?;
    cli.is_refused("cluster delete prod --now", 5, "no terminal to ask", "add --yes").await?;
    let plan = cli.run("cluster delete prod --now --dry-run").await?;
    ensure!(plan.starts_with("would delete what is kept of cluster 'prod'"), "{plan}");

    let second = cli.run(&create).await?;
    let ids = format!("use the ID of one: {second} (in use), {first} (deleted ");
    cli.is_refused("cluster delete prod --now --yes", 2, "2 clusters are named 'prod'", &ids).await?;

    cli.run("cluster delete prod --yes").await?;
    ensure!(cli.run("cluster undelete prod -o jsonpath={.id}").await? == second);
    cli.run(&format!("cluster delete {first} --now --yes")).await?;
    cli.is_refused("cluster undelete prod", 3, "no deleted cluster 'prod' is kept", "see quiltd cluster list").await?;
    ensure!(cli.run("cluster list").await?.contains(&second));

    cluster.passed();
    Ok(())
}
