//! Tests the `quiltd` command as operators and scripts use it: exit codes, errors with a hint, and nothing but the
//! result on standard output.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::process;
use cluster_tests::wait::until;
use rustix::process::Signal;

/// Every exit code and its message: 1 failed, 2 usage, 3 not found, 4 unavailable, 5 refused, 6 timed out.
#[tokio::test(flavor = "multi_thread")]
async fn failures_have_an_exit_code_and_a_hint() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    cli.run("tenant create acme").await?;
    let api_key = Path::new(&cluster.manifest().ca).with_file_name("api.key").display().to_string();
    let http = cluster.replica(1)?.http.replace("http://", "");
    let backup = cluster.directory().join("cp.quilt").display().to_string();
    cli.run(&format!("operator snapshot save {backup}")).await?;

    cli.is_refused("tenant create acme", 1, "tenant name 'acme' is already in use", "").await?;
    cli.is_refused(&format!("tenant list --token-file {api_key}"), 1, "a valid", "pass a valid key").await?;

    cli.is_refused("status -o xml", 2, "invalid value 'xml'", "").await?;
    cli.is_refused("statsu", 2, "unrecognized subcommand 'statsu'", "").await?;
    cli.is_refused("status --timeout soon", 2, "invalid value 'soon'", "").await?;
    cli.is_refused("server --log x=y=z", 2, "invalid --log 'x=y=z'", "").await?;
    cli.is_refused("tenant key nobody", 3, "tenant 'nobody' not found", "see quiltd tenant list").await?;

    let empty = format!("operator data check --data-dir {}", cluster.directory().display());
    cli.is_refused(&empty, 3, "'", "").await?;
    let in_use = format!("operator data check --data-dir {}", cluster.directory().join("dev/replica-1").display());
    cli.is_refused(&in_use, 5, "directory '", "stop the replica first").await?;
    let other = format!("cluster join-token prod --token-file {api_key}");
    cli.is_refused(&other, 3, "this tenant has no cluster 'prod'", "see quiltd cluster list").await?;

    cli.is_refused("status --address 127.0.0.1:1", 4, "cannot reach the replica at 'https://127.0.0.1:1'", "start")
        .await?;
    let plain = format!("status --address {http}");
    cli.is_refused(
        &plain,
        4,
        &format!("cannot reach the replica at 'https://{http}': the server there"),
        "check the URL",
    )
    .await?;

    let restore = format!("operator snapshot restore {backup} --initial-cluster 1=127.0.0.1:1 --data-dir /nowhere");
    cli.is_refused(&restore, 5, "no terminal to ask", "add --yes").await?;
    cli.is_refused("tenant delete acme", 5, "no terminal to ask", "add --yes").await?;
    ensure!(cli.run("tenant list").await?.contains("acme"), "the tenant was deleted without confirmation");

    cluster.pause(1)?;
    let slow = cli.is_refused("status --timeout 300ms", 6, "replica at 'https://127", "use another replica").await;
    cluster.resume(1)?;
    slow?;

    cluster.passed();
    Ok(())
}

/// A program that reads the output may close the pipe after the first line. Any other failure to write the output is an
/// error.
#[tokio::test(flavor = "multi_thread")]
async fn output_may_be_read_in_part() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;

    for line in ["status", "status -o json", "completions bash", "help operator", "operator raft list-peers"] {
        let output = cli.shell(&format!("quiltd {line} | head -n 1")).await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        ensure!(output.stderr.is_empty(), "{line}: {output:?}");
        ensure!(!output.stdout.is_empty(), "{line}: {output:?}");
    }

    let lost = cli.shell("quiltd token create > /dev/full").await?;
    let stderr = String::from_utf8(lost.stderr)?;
    ensure!(lost.status.code() == Some(1), "{stderr}");
    ensure!(stderr.contains("cannot write to standard output"), "{stderr}");

    cluster.passed();
    Ok(())
}

/// SIGHUP ends none of the long-running processes, and each logs that it ignores the signal.
#[tokio::test(flavor = "multi_thread")]
async fn a_hangup_stops_nothing() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let replica = cluster.process(1)?;
    let dev = cluster.dev()?;
    let processes = [
        (replica.pid()?, replica.log.clone()),
        (cluster.manifest().agents[0].pid, replica.log.with_file_name("node-1.log")),
        (dev.pid()?, dev.log.clone()),
    ];

    for (pid, log) in &processes {
        process::signal(*pid, Signal::HUP)?;
        until("the replica reports it", || async {
            ensure!(std::fs::read_to_string(log)?.contains("ignoring SIGHUP"), "{} does not", log.display());
            Ok(())
        })
        .await?;
    }

    for (pid, log) in &processes {
        process::check_exists(*pid).with_context(|| log.display().to_string())?;
    }
    Cli::of(&cluster, 1)?.run("status").await?;

    cluster.passed();
    Ok(())
}

/// A tenant and its cluster are created, changed and deleted. Standard output has only what a script asked for.
#[tokio::test(flavor = "multi_thread")]
async fn tenants_and_clusters_are_managed_from_the_command_line() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let key = cluster.directory().join("acme.key");
    std::fs::write(&key, cli.run("tenant create acme -o jsonpath={.api_key}").await?)?;
    let acme = cli.with_key(&key);

    let id = acme.run("cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 -o jsonpath={.id}").await?;
    ensure!(acme.run("cluster list").await?.lines().any(|line| line.starts_with(&id) && line.contains("prod")));

    let token = acme.run("cluster join-token prod --uses 3 --ttl 10m -o jsonpath={.join_token}").await?;
    ensure!(token.starts_with("qj_"), "{token}");

    let set = format!("cluster set {id} --node-timeout 20s -o jsonpath={{.node_timeout_secs}}");
    ensure!(cli.run(&set).await? == "20");

    cli.run("tenant disable acme").await?;
    acme.is_refused("cluster list", 1, "", "pass a valid key").await?;
    cli.run("tenant enable acme").await?;

    acme.run("cluster delete prod --yes").await?;
    ensure!(acme.run("cluster list").await?.lines().count() == 1, "only the header is left");
    cli.run("tenant delete acme --yes").await?;
    acme.is_refused("cluster list", 1, "", "pass a valid key").await?;

    ensure!(cli.run("version -o jsonpath={.quiltd}").await? == env!("CARGO_PKG_VERSION"));
    ensure!(cli.run("status -o jsonpath={.leader}").await? == "1");
    cli.run("help operator recover apply").await?;
    ensure!(cli.run("completions bash").await?.contains("join-token"));

    cluster.passed();
    Ok(())
}
