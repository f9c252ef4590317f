//! Tests `quiltd operator restart`, which restarts replicas and agents one by one (a *roll*), and
//! `quiltd operator finalize`, which lets the feature level rise after an upgrade has held it back.
//!
//! The *feature level* is a replicated number that switches new behaviour on. All processes are of this release;
//! `upgrade.rs` tests these commands across two releases.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::PODS;
use cluster_tests::cluster::{Cluster, Plan, ProxyPlan, Shape, free_address};
use cluster_tests::process::{self, Process};
use cluster_tests::wait::until;
use serde_json::json;
use tempfile::TempDir;

use crate::stored_data::{unpack, wait_for_level};

/// A symbolic link from which processes are started, like `/usr/local/bin/quiltd`. Replacing it simulates an
/// installation.
pub(crate) struct Installed(TempDir);

impl Installed {
    pub(crate) fn new(program: &Path) -> Result<Self> {
        let installed = Self(tempfile::tempdir()?);
        installed.replace(program)?;
        Ok(installed)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("quiltd")
    }

    pub(crate) fn replace(&self, program: impl AsRef<Path>) -> Result<()> {
        let new = self.path().with_extension("new");
        symlink(program, &new)?;
        Ok(std::fs::rename(new, self.path())?)
    }
}

/// Returns the backups of all replicas that were taken for `reason`, such as `restart`. The name of a backup ends with
/// its reason.
pub(crate) fn find_backups(cluster: &Cluster, reason: &str) -> Vec<PathBuf> {
    let replicas = cluster.manifest().replicas.iter();
    let files = replicas.flat_map(|replica| std::fs::read_dir(replica.data_dir.join("backups"))).flatten().flatten();
    files.map(|file| file.path()).filter(|path| path.to_string_lossy().ends_with(&format!("{reason}.quilt"))).collect()
}

fn count_starts(cluster: &Cluster) -> Result<Vec<usize>> {
    cluster.ids().into_iter().map(|id| Ok(cluster.log(id)?.matches("replica is starting").count())).collect()
}

async fn wait_for_line(cli: &Cli, line: &str) -> Result<()> {
    until(line, || async {
        let status = cli.run("status").await?;
        ensure!(status.contains(line), "{status}");
        Ok(())
    })
    .await
}

async fn expect_error(cli: &Cli, line: &str, code: i32, parts: &[&str]) -> Result<()> {
    let (_, error) = cli.exits(line, code).await?;
    ensure!(parts.iter().all(|part| error.contains(part)), "quiltd {line} lacks one of {parts:?}: {error}");
    Ok(())
}

#[tokio::test]
async fn a_roll_stops_at_a_broken_program_and_outlives_leader_and_command() -> Result<()> {
    let installed = Installed::new(&binary::quiltd()?)?;
    let plan = Plan { program: Some(installed.path()), proxies: Some(ProxyPlan::default()), ..Plan::default() };
    let mut cluster = Cluster::launch(plan).await?;
    let cli = Cli::of(&cluster, 1)?.with_all_replicas(&cluster);

    let plan = cli.run("operator restart --dry-run").await?;
    ensure!(plan.starts_with("1. take a backup"));
    ensure!(plan.lines().nth(3).is_some_and(|last| last.contains("(leader")));
    expect_error(&cli, "operator restart", 5, &["add --yes"]).await?;
    expect_error(&cli, "operator restart --cancel", 3, &["no unfinished restart"]).await?;

    for (program, reason) in [("/bin/false", "does not run: exit status: 1"), ("/bin/true", "is not quiltd")] {
        installed.replace(program)?;
        expect_error(&cli, "operator restart --yes", 1, &["keeps running as before", reason, "--resume"]).await?;
        wait_for_line(&cli, reason).await?;
    }
    installed.replace(binary::quiltd()?)?;

    let leader = cluster.leader().await?;
    cluster.kill(leader).await?;
    cluster.leader().await?;

    for cancels in [true, false] {
        let mut command = cli.start("operator restart --resume --yes")?;
        wait_for_line(&cli, " is next").await?;
        command.kill().await?;
        if cancels {
            expect_error(&cli, "operator restart --yes", 5, &["a restart is running"]).await?;
            expect_error(&cli, "operator restart --resume --wait-timeout 2s", 6, &["still waiting"]).await?;
            ensure!(cli.run("operator restart --cancel").await? == "cancelled after 0 of 3 replicas");
        }
    }
    ensure!(count_starts(&cluster)? == [1, 1, 1], "a replica has restarted while another one was down");

    cluster.recover(&[leader]).await?;
    until("the roll is complete", || expect_error(&cli, "operator restart --resume --dry-run", 3, &[])).await?;
    ensure!(count_starts(&cluster)? == [2, 2, 2]);
    ensure!(cluster.pids().into_iter().all(process::is_alive), "a replica has another PID");
    ensure!(find_backups(&cluster, "restart").len() == 1);
    ensure!(find_backups(&cluster, "before-level-4").is_empty());

    cluster.passed();
    Ok(())
}

#[tokio::test]
async fn an_agent_restarts_while_its_pod_runs() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;
    let directory = cluster.directory();

    let token = cluster.tenant(1)?.post("/api/clusters/default/join-tokens", &json!({})).await?.expect(201)?;
    std::fs::write(directory.join("join.token"), token["join_token"].as_str().context("a token")?)?;
    let api = &cluster.replica(1)?.api;
    let ca = &cluster.manifest().ca;
    let dir = directory.display();
    let line = format!(
        "agent --server={api} --ca={ca} --cluster=default --name=edge --address=127.0.0.1 --on-shutdown=stop \
         --data-dir={dir}/edge --join-token-file={dir}/join.token"
    );

    let installed = Installed::new(&binary::quiltd()?)?;
    let mut agent =
        Process::new(installed.path(), line.split(' ').map(Into::into).collect(), directory.join("edge.log"));
    agent.start()?;

    let script = format!("echo $PPID >> {dir}/keepers; exec sleep 300");
    let container = json!({"name": "main", "image": "none", "command": ["sh", "-c", script]});
    admin.post(PODS, &json!({"metadata": {"name": "web"}, "spec": {"containers": [container]}})).await?.expect(201)?;
    let read_keeper = || async { Ok(std::fs::read_to_string(directory.join("keepers"))?.trim().parse::<u32>()?) };
    let keeper = until("the Pod runs", read_keeper).await?;

    expect_error(&cli, "operator restart --agents --cluster shop --yes", 3, &["the ID 'shop'"]).await?;
    installed.replace("/bin/false")?;
    expect_error(&cli, "operator restart --agents --yes", 1, &["agent default/edge keeps running as before"]).await?;

    installed.replace(binary::quiltd()?)?;
    let printed = cli.run("operator restart --resume --yes").await?;
    ensure!(printed.starts_with("1. restart 1 agent"), "{printed}");
    ensure!(printed.ends_with("1 replica and 1 agent"), "{printed}");
    ensure!(agent.is_alive());
    ensure!(agent.output()?.matches("joined the cluster").count() == 2);
    ensure!(count_starts(&cluster)? == [2]);
    ensure!(process::is_alive(keeper), "the container was restarted");
    ensure!(read_keeper().await? == keeper, "the container was restarted");

    admin.delete(&format!("{PODS}/web")).await?.expect(200)?;
    until("the keeper has ended, and is no zombie", || async {
        ensure!(process::check_exists(keeper).is_err());
        Ok(())
    })
    .await?;

    drop(agent);
    cluster.passed();
    Ok(())
}

#[tokio::test]
async fn a_hold_outlasts_restarts_until_it_is_finalized() -> Result<()> {
    let fill = |dir: &Path| {
        unpack("0ee09c2", dir)?;
        Ok(std::fs::write(dir.join("replica-2/hold-feature-level"), "")?)
    };
    let cluster = Cluster::launch(Plan { fill: Some(fill), ..Plan::default() }).await?;
    let cli = Cli::of(&cluster, 1)?.with_all_replicas(&cluster);

    cli.run("operator restart --no-backup --yes").await?;
    wait_for_line(&cli, "feature level: 2, held until quiltd operator finalize").await?;
    ensure!(cli.run("operator finalize --dry-run").await?.ends_with("from 2 to 4"));
    expect_error(&cli, "operator finalize", 5, &["add --yes"]).await?;
    ensure!(find_backups(&cluster, "restart").is_empty());
    ensure!(find_backups(&cluster, "before-level-4").is_empty());

    ensure!(cli.run("operator finalize --yes").await? == "feature level: 4");
    wait_for_level(&cluster).await?;
    ensure!(!find_backups(&cluster, "before-level-4").is_empty());
    ensure!(cli.run("operator finalize --dry-run").await?.starts_with("nothing to do"));

    cluster.passed();
    Ok(())
}

/// A restart is refused while the feature level is held below 2, because at such a level the replicas would disagree
/// during the roll.
///
/// This release always uses the features of level 2, and replicas of the previous release would not use them yet.
#[tokio::test]
async fn a_hold_below_level_2_stops_a_restart_until_it_is_finalized() -> Result<()> {
    let fill = |dir: &Path| {
        unpack("5807e09", dir)?;
        Ok(std::fs::write(dir.join("replica-2/hold-feature-level"), "")?)
    };
    let cluster = Cluster::launch(Plan { fill: Some(fill), ..Plan::default() }).await?;
    let cli = Cli::of(&cluster, 1)?.with_all_replicas(&cluster);
    wait_for_line(&cli, "feature level: 1, held until quiltd operator finalize").await?;

    expect_error(&cli, "operator restart --no-backup --yes", 1, &["finalize the earlier upgrade first"]).await?;
    cli.run("operator restart --cancel").await?;

    ensure!(cli.run("operator finalize --yes").await? == "feature level: 4");
    wait_for_level(&cluster).await?;

    cluster.passed();
    Ok(())
}

#[tokio::test]
async fn a_changed_configuration_is_checked_and_applied() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("config.yaml");
    std::fs::write(&file, "log-keep: 64MiB\n")?;
    let shape = Shape { replicas: 1, agents: 0 };
    let arguments = vec![format!("--config={}", file.display())];
    let cluster =
        Cluster::launch(Plan { shape, arguments, proxies: Some(ProxyPlan::default()), ..Plan::default() }).await?;
    let cli = Cli::of(&cluster, 1)?;

    let address = free_address(1)?;
    std::fs::write(&file, format!("metrics-lisen: {address}\n"))?;
    expect_error(&cli, "operator restart --yes", 1, &["refuses the configuration", "metrics-lisen"]).await?;
    cluster.check_ready(1).await?;

    std::fs::write(&file, format!("metrics-listen: {address}\n"))?;
    ensure!(cli.run("operator restart --resume --yes -o jsonpath={.roll.replicas[0].is_done}").await? == "true");
    tokio::net::TcpStream::connect(address).await.context("the new setting is not in force")?;
    ensure!(count_starts(&cluster)? == [2]);

    cluster.passed();
    Ok(())
}
