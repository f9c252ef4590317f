//! Tests changes of the control plane's Raft membership, made on the command line as an operator makes them: replicas
//! join, are promoted, demoted and removed.

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::{Cluster, Shape, Standalone, free_address, text, voters};
use cluster_tests::wait::{LIMIT, until};
use serde_json::{Value, json};

async fn peers(cli: &Cli) -> Result<Value> {
    Ok(serde_json::from_str(&cli.run("operator raft list-peers -o json").await?)?)
}

/// Three replicas join a single one at the same time with one token. Each gets an id of its own, becomes a voter, has
/// the existing objects and accepts writes, and the token is used up. A restarted replica needs no flags to know its
/// identity. The first replica can be lost and removed, and its id is never used again.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_join_at_the_same_time() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    cluster.admin(1)?.create_config_map("before").await?;
    let token = Standalone::create_token(&cluster, 3).await?;

    let mut joined = Vec::new();
    for n in 0..3 {
        joined.push(Standalone::join(&cluster, &format!("joined-{n}"), &token)?);
    }

    until("four replicas vote", || async {
        let votes = voters(&peers(&cli).await?);
        let output = || joined.iter().flat_map(|one| one.process.output()).collect::<Vec<_>>().join("\n--\n");
        ensure!(votes == [1, 2, 3, 4], "voters are {votes:?}\n{}", output());
        Ok(())
    })
    .await?;

    for (n, one) in joined.iter().enumerate() {
        let client = one.admin(&cluster)?;
        client.wait_for(&format!("{CONFIG_MAPS}/before"), 200).await?;
        client.create_config_map(&format!("through-{n}")).await?;
    }

    ensure!(!cli.run("token list").await?.contains("of 3"), "the token is not spent");
    let mut late = Standalone::join(&cluster, "late", &token)?;
    let status = late.process.wait_for_exit(LIMIT).await?.status;
    let output = late.process.output()?;
    ensure!(!status.success(), "{status}: {output}");
    ensure!(output.contains("used up"), "{status}: {output}");

    // One replica restarts without the flags that it joined with.
    let again = joined.pop().context("three joined")?.restart(&[])?;
    let client = again.admin(&cluster)?;
    client.wait_for(&format!("{CONFIG_MAPS}/through-0"), 200).await?;

    cluster.kill(1).await?;
    client.create_config_map("after").await?;
    let gone = || async { client.delete("/api/admin/replicas/1").await?.expect(200).map(drop) };
    until("the lost one is removed", gone).await?;

    let used = client.post("/api/admin/replicas", &json!({"id": 1, "address": "127.0.0.1:9"})).await?.expect(409)?;
    ensure!(used["error"].as_str().is_some_and(|text| text.contains("never used again")), "{used}");
    let status = client.get("/api/admin/status?from=leader").await?.expect(200)?;
    ensure!(voters(&status) == [2, 3, 4], "{status}");

    cluster.passed();
    Ok(())
}

/// Leadership is transferred to the requested replica. A voter is demoted and promoted again. A change that would leave
/// too few voters is refused with a hint. A lost replica is removed, and removing it again changes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_changes_the_voters() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let [a, b] = cluster.others(leader)[..] else { anyhow::bail!("there are not three") };
    let on_a = Cli::of(&cluster, a)?;
    let on_b = Cli::of(&cluster, b)?;

    let table = on_a.run("operator raft list-peers").await?;
    ensure!(table.contains("leader"), "{table}");
    ensure!(table.contains("TRAILS LEADER BY"), "{table}");

    let output = on_b.run(&format!("operator raft transfer-leadership {a}")).await?;
    ensure!(output.contains(&format!("replica {a} leads")), "{output}");
    ensure!(peers(&on_b).await?["leader"] == a);

    let demote = format!("operator raft demote {b}");
    let asked = on_a.fails(&demote, 2).await?;
    ensure!(asked.contains("voters 3 -> 2"), "{asked}");
    ensure!(asked.contains("--yes"), "{asked}");
    ensure!(voters(&peers(&on_a).await?).len() == 3, "nothing was agreed to");

    on_a.run(&format!("{demote} --yes")).await?;
    ensure!(voters(&peers(&on_a).await?).len() == 2);
    cluster.admin(b)?.create_config_map("through-a-learner").await?;

    on_b.run(&format!("operator raft promote {b}")).await?;
    ensure!(voters(&peers(&on_a).await?).len() == 3);

    cluster.kill(b).await?;
    until("the loss is noticed", || async {
        ensure!(peers(&on_a).await?["failures_tolerated"] == 0);
        Ok(())
    })
    .await?;

    let refusal = on_a.fails(&format!("operator raft remove {leader} --yes"), 5).await?;
    ensure!(refusal.contains("1 of 2 voters would be reachable"), "{refusal}");
    ensure!(refusal.contains(&format!("remove {b}")), "{refusal}");

    for _ in 0..2 {
        on_a.run(&format!("operator raft remove {b} --yes")).await?;
    }
    ensure!(voters(&peers(&on_a).await?).len() == 2);
    let unknown = on_a.fails("operator raft remove 77 --yes", 3).await?;
    ensure!(unknown.contains("no replica 77"), "{unknown}");

    cluster.admin(a)?.create_config_map("after").await?;
    cluster.passed();
    Ok(())
}

/// A replica with the data directory of another control plane cannot join, and can still serve that other control
/// plane.
///
/// A replica that has joined may restart with the flags that it joined with, even if the token is used up and the
/// token's file is deleted.
#[tokio::test(flavor = "multi_thread")]
async fn a_used_directory_cannot_join_another_control_plane() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let token = Standalone::create_token(&cluster, 1).await?;
    let url = cluster.replica(1)?.api.clone();
    let flags = ["--join", &url, "--token-file", &token];

    let lone = Standalone::start(cluster.directory().join("lone"), &[])?;
    lone.wait_ready().await?;
    let mut refused = lone.restart(&flags)?;
    let output = refused.expect_exit(5).await?;
    ensure!(output.contains("belongs to control plane"), "{output}");
    ensure!(output.contains("(replica 1)"), "{output}");
    ensure!(voters(&peers(&cli).await?) == [1], "it was let in");
    ensure!(cli.run("token list").await?.contains("of 1"), "it was let in");
    refused.restart(&[])?.wait_ready().await?;

    let joined = Standalone::join(&cluster, "joined", &token)?;
    let client = joined.admin(&cluster)?;
    client.wait_for("/readyz", 200).await?;

    std::fs::remove_file(&token)?;
    let _joined = joined.restart(&flags)?;
    client.wait_for("/readyz", 200).await.context("with the flags that it joined with")?;

    until("it votes", || async {
        ensure!(voters(&peers(&cli).await?) == [1, 2]);
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}

/// A removed replica reports its removal, and what the operator should do, in its status and its log, also after a
/// restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_replica_reports_it() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let token = Standalone::create_token(&cluster, 1).await?;
    let joined = Standalone::join(&cluster, "joined", &token)?;
    until("it votes", || async {
        ensure!(voters(&peers(&cli).await?) == [1, 2], "{}", joined.process.output()?);
        Ok(())
    })
    .await?;

    cli.run("operator raft remove 2 --yes").await?;
    let client = joined.admin(&cluster)?;
    let reports_it = |status: &Value| {
        text(&status["summary"]).starts_with("removed: replica 2")
            && status["alarms"].to_string().contains("stop it; to use its host again, empty the data directory")
    };
    client.wait_until("the replica reports it", "/api/admin/status?from=leader", reports_it).await?;
    let output = joined.process.output()?;
    ensure!(output.contains("this replica was removed from the control plane"), "{output}");

    let _again = joined.restart(&[])?;
    client.wait_until("the replica reports it again", "/api/admin/status?from=leader", reports_it).await?;

    cluster.passed();
    Ok(())
}

/// A replica serves even if its log file cannot be written, as on a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_runs_without_its_log_file() -> Result<()> {
    let directory = tempfile::tempdir()?;
    std::os::unix::fs::symlink("/dev/full", directory.path().join("lone.log"))?;
    let lone = Standalone::start(directory.path().join("lone"), &[])?;

    lone.wait_ready().await?;
    ensure!(lone.process.is_alive(), "it has ended");
    // The new admin key must be in its file, although the replica could not print anything.
    until("the key is kept", || async { Ok(std::fs::metadata(lone.data_dir.join("admin.key")).map(drop)?) }).await
}

/// A replica joins with a peer address at which it cannot be reached. The control plane's status and that replica's log
/// say what to do, even after a restart with the right address. Another replica can join meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_peer_address_is_reported() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let token = Standalone::create_token(&cluster, 2).await?;
    let wrong = free_address(1)?;
    let flags = ["--join", &cluster.replica(1)?.api, "--token-file", &token, "--peer-advertise", &wrong];
    let unreached = Standalone::start(cluster.directory().join("wrong"), &flags)?;
    unreached.process.wait_for_output("as replica 2").await?;

    let _next = Standalone::join(&cluster, "next", &token)?;
    until("the next one votes, and the status names the other", || async {
        let status = peers(&cli).await?;
        let alarm = format!("replica 2 has not answered at {wrong}");
        ensure!(voters(&status) == [1, 3], "{status}");
        ensure!(status["alarms"].to_string().contains(&alarm), "{status}");
        Ok(())
    })
    .await?;
    unreached.process.wait_for_output(&format!("waiting for the leader to connect to {wrong}")).await?;

    let again = unreached.restart(&[])?;
    again.process.wait_for_output(&format!("other replicas dial {wrong}, not {}", again.peer)).await?;

    cli.run("operator raft remove 2 --yes").await?;
    ensure!(!peers(&cli).await?["alarms"].to_string().contains("replica 2"), "the alarm stays");

    cluster.passed();
    Ok(())
}
