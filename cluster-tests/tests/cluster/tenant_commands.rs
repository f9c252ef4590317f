//! Tests the commands that a tenant uses every day: for nodes, workloads, placements (a workload's replicas) and
//! manifests.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Credential};
use cluster_tests::cluster::{Cluster, Shape, text};
use cluster_tests::wait::{LIMIT, until};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

/// Returns a runner of `quiltd` commands that uses the key of the tenant that owns the cluster `default`.
fn tenant(cluster: &Cluster, replica: u16) -> Result<Cli> {
    Ok(Cli::of(cluster, replica)?.with_key(&Path::new(&cluster.manifest().ca).with_file_name("api.key")))
}

/// A workload is created, changed, moved and deleted. Each command ends when its effect is there.
#[tokio::test(flavor = "multi_thread")]
async fn a_workload_is_run_from_the_command_line() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 2 }).await?;
    let cli = tenant(&cluster, 1)?;
    let nodes = cli.run("node list").await?;
    ensure!(nodes.lines().count() == 3, "{nodes}");
    ensure!(nodes.contains("node-1"), "{nodes}");
    ensure!(nodes.contains("ready"), "{nodes}");

    let created = cli.run("workload create web --replicas 2 --env MODE=test --env OLD=1 --wait -- sleep 3600").await?;
    ensure!(created.lines().nth(1).is_some_and(|row| row.starts_with("web") && row.contains("2/2")), "{created}");

    cli.run("workload update web --replicas 3 --env MODE=live --env OLD- --wait").await?;
    let spec: Value = serde_json::from_str(&cli.run("workload get web -o jsonpath={.spec}").await?)?;
    ensure!(spec["replicas"] == 3, "{spec}");
    ensure!(spec["environment"] == serde_json::json!({"MODE": "live"}), "{spec}");
    ensure!(spec["command"] == serde_json::json!(["sleep", "3600"]), "{spec}");

    cli.run("node cordon node-2").await?;
    ensure!(cli.run("node get node-2").await?.contains("ready, cordoned"));
    cli.run("node uncordon node-2").await?;

    cli.run("node drain node-1 --wait").await?;
    ensure!(cli.run("placement list --node node-1").await?.lines().count() == 1, "node-1 is not empty");
    let moved = cli.run("placement list --workload web --node node-2").await?;
    ensure!(moved.lines().filter(|row| row.starts_with("web/")).count() == 3, "{moved}");
    for command in ["workload get web", "node get node-2"] {
        let shown = cli.run(command).await?;
        ensure!(shown.lines().filter(|row| row.starts_with("web/") && row.contains("node-2")).count() == 3, "{shown}");
    }
    ensure!(cli.run("placement get web/1 -o jsonpath={.replica_index}").await? == "1");

    let copy = cluster.directory().join("copy.yaml");
    std::fs::write(&copy, cli.run("workload get web -o yaml").await?)?;
    cli.run(&format!("workload create copy --replicas 1 -f {}", copy.display())).await?;
    let names = cli.run("workload list -o name").await?;
    ensure!(names == "copy\nweb", "{names}");

    cli.is_refused("workload delete web", 5, "no terminal to ask", "add --yes").await?;
    cli.run("workload delete web copy --yes").await?;
    ensure!(cli.run("workload list").await?.lines().count() == 1, "a workload is left");
    cli.run("node delete node-2 --yes").await?;
    ensure!(cli.run("node list -o name").await? == "node-1");

    check_node_with_problems(&cluster).await?;

    cluster.passed();
    Ok(())
}

/// No command shows a node as only `ready` if it lacks its tunnel, or cannot reach its peers.
async fn check_node_with_problems(cluster: &Cluster) -> Result<()> {
    let operator = Cli::of(cluster, 1)?;
    let status = operator.run("status").await?;
    ensure!(!status.contains("problems"), "{status}");

    let node = serde_json::json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "remote"}, "status": {
        "conditions": [
            {"type": "Ready", "status": "True"},
            {"type": "DiskPressure", "status": "False"},
            {"type": "TunnelUnavailable", "status": "True", "message": "the proxy refuses"},
            {"type": "PeersUnreachable", "status": "True", "message": "node-1 is silent"},
        ],
    }});
    cluster.admin(1)?.post("/api/v1/nodes", &node).await?.expect(201)?;

    let status = operator.run("status").await?;
    ensure!(status.contains("1 ready node has problems: remote (TunnelUnavailable, PeersUnreachable);"), "{status}");
    let list = tenant(cluster, 1)?.run("node list").await?;
    ensure!(list.contains(" ready, TunnelUnavailable, PeersUnreachable "), "{list}");
    let details = tenant(cluster, 1)?.run("node get remote").await?;
    ensure!(details.contains("TunnelUnavailable: the proxy refuses\nPeersUnreachable: node-1 is silent"), "{details}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_counts_and_deletes_nothing() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let admin = Cli::of(&cluster, 1)?;
    let key = cluster.directory().join("acme.key");
    std::fs::write(&key, admin.run("tenant create acme -o jsonpath={.api_key}").await?)?;
    let acme = admin.with_key(&key);
    let id = acme.run("cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 -o jsonpath={.id}").await?;

    let node = serde_json::json!({"metadata": {"name": "only"}});
    let client = cluster.admin(1)?.with(Credential::Bearer(std::fs::read_to_string(&key)?));
    client.post(&format!("/clusters/{id}/api/v1/nodes"), &node).await?.expect(201)?;

    for (cli, line, counts) in [
        (&acme, "cluster delete prod", "(1 node, 4 namespaces, 0 pods)"),
        (&admin, "tenant delete acme", "(1 cluster, "),
    ] {
        until("the plan has the counts", || async {
            let plan = cli.run(&format!("{line} --dry-run --yes")).await?;
            ensure!(plan.starts_with("would delete"), "{plan}");
            ensure!(plan.contains(counts), "{plan}");
            Ok(())
        })
        .await?;
    }

    ensure!(acme.run("cluster list").await?.contains("prod"));
    admin.is_refused("tenant delete default --dry-run", 1, "the built-in tenant cannot be deleted", "").await?;

    cluster.passed();
    Ok(())
}

/// The commands need no options in a shell that has sourced the file `env`, which `quiltd dev` writes.
#[tokio::test(flavor = "multi_thread")]
async fn the_environment_of_dev_is_enough() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let env = Path::new(&cluster.manifest().ca).with_file_name("env");
    let line = format!(". '{}'; quiltd tenant list; quiltd cluster list; quiltd node list", env.display());
    let output = Cli::of(&cluster, 1)?.shell(&line).await?;

    ensure!(output.status.success(), "{output:?}");
    cluster.passed();
    Ok(())
}

/// Each failure has its exit code, and says what to do.
#[tokio::test(flavor = "multi_thread")]
async fn failures_say_what_to_do() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let cli = tenant(&cluster, 1)?;
    cli.is_refused("node get nowhere", 3, "node 'nowhere' not found", "see quiltd node list").await?;
    cli.is_refused("node list --cluster other", 3, "this tenant has no cluster 'other'", "see quiltd cluster").await?;
    cli.is_refused("workload create web", 2, "the workload has nothing to run", "add --image").await?;
    cli.is_refused("workload create web --memory 5 -- x", 2, "invalid value '5'", "").await?;
    cli.is_refused("workload update web", 2, "nothing to change", "add what to change").await?;

    // `--wait` fails if the workload's process exits, and the error has the reason.
    let ends = "workload create ends --wait -- sh -c exit${IFS}3";
    let (_, error) = cli.exits(ends, 1).await?;
    ensure!(error.contains("error: placement ends/0 on node 'node-1' has "), "{error}");
    let waits = "workload create large --gpu 9 --wait --patience 2s -- sleep 3600";
    let (_, error) = cli.exits(waits, 6).await?;
    ensure!(error.contains("error: workload 'large' does not run after 2s: placement large/0 is pending: "), "{error}");

    cli.run("workload create twin -- sleep 3600").await?;
    let second = cli.run("workload create twin -o jsonpath={.id} -- sleep 3600").await?;
    let (_, error) = cli.exits("workload delete twin --yes", 2).await?;
    ensure!(error.contains("2 workloads are named 'twin'"), "{error}");
    ensure!(error.contains(&second), "{error}");
    cli.run(&format!("workload delete {second} --yes")).await?;
    cli.run("workload delete twin --yes").await?;

    cli.run("cluster create second --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24").await?;
    cli.is_refused("node list", 2, "this tenant has 2 clusters: second, default", "choose one with --cluster").await?;
    cli.run("node list --cluster second").await?;
    cluster.passed();
    Ok(())
}

/// A running `quiltd … watch`, whose output is read line by line.
struct Watch {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watch {
    fn start(cli: &Cli, line: &str) -> Result<Self> {
        let mut process = cli.start(line)?;
        let lines = BufReader::new(process.stdout.take().context("standard output is piped")?).lines();
        Ok(Self { process, lines })
    }

    /// Reads up to the first line that `is_wanted` accepts.
    async fn until(&mut self, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<()> {
        let reading = async {
            while let Some(line) = self.lines.next_line().await? {
                if is_wanted(&serde_json::from_str(&line)?) {
                    return Ok(());
                }
            }
            anyhow::bail!("the watch ended before {what}")
        };
        tokio::time::timeout(LIMIT, reading).await.with_context(|| format!("no {what}"))?
    }

    /// Presses Ctrl-C.
    async fn interrupt(mut self) -> Result<()> {
        cluster_tests::process::signal(self.process.id().context("it runs")?, Signal::INT)?;
        let status = tokio::time::timeout(Duration::from_secs(30), self.process.wait()).await??;
        ensure!(status.success(), "Ctrl-C ends the watch with {status}");
        Ok(())
    }
}

/// A watch shows each change, also after the replica that it uses and the leader were killed, and ends with Ctrl-C.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_survives_its_replica_and_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 1 }).await?;
    let (leader, own) = cluster.leader_and_follower().await?;
    let mut watch = Watch::start(&tenant(&cluster, own)?.with_all_replicas(&cluster), "placement watch -o json")?;
    let cli = tenant(&cluster, leader)?.with_all_replicas(&cluster);
    let has_state = |event: &Value, state: &str| event["object"]["state"] == state;

    cli.run("workload create web -- sleep 3600").await?;
    watch.until("running placement", |event| has_state(event, "running")).await?;

    cluster.kill(own).await?;
    cli.run("workload delete web --yes").await?;
    watch.until("deletion after the loss of its replica", |event| event["event"] == "deleted").await?;

    cluster.recover(&[own]).await?;
    let leader = cluster.leader().await?;
    cluster.kill(leader).await?;
    cli.run("workload create late -- sleep 3600").await?;
    watch.until("running placement after the loss of the leader", |event| has_state(event, "running")).await?;

    watch.interrupt().await?;
    cluster.passed();
    Ok(())
}

/// The files of a directory are applied together or not at all, and errors name the file. `diff` has the exit codes of
/// diff(1).
#[tokio::test(flavor = "multi_thread")]
async fn manifests_are_applied_from_files() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = tenant(&cluster, 1)?;
    let files = cluster.directory().join("shop");
    std::fs::create_dir(&files)?;
    let write = |file: &str, name: &str, value: &str| {
        let text = format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\ndata: {{a: \"{value}\"}}");
        std::fs::write(files.join(file), text)
    };

    write("a.yaml", "one", "1")?;
    write("b.yaml", "two", "1")?;
    let with_files = |command: &str| format!("{command} -f {} --application shop", files.display());
    let apply = with_files("apply");
    let diff = with_files("diff");

    let (differences, _) = cli.exits(&diff, 1).await?;
    ensure!(differences == "create configmap/one in default\ncreate configmap/two in default\n", "{differences}");

    cli.run(&format!("{apply} --dry-run")).await?;
    ensure!(cli.run(&apply).await? == "configmap/one created\nconfigmap/two created");
    ensure!(cli.run(&diff).await?.is_empty());
    ensure!(cli.run(&apply).await?.ends_with("configmap/two unchanged"));

    write("a.yaml", "one", "2")?;
    write("b.yaml", "Two", "1")?;
    let error = cli.fails(&apply, 1).await?;
    ensure!(error.contains(&format!("{}:1", files.join("b.yaml").display())), "{error}");
    cli.fails(&diff, 2).await?;

    std::fs::write(files.join("b.yaml"), "kind: ConfigMap\ndata: @x\n")?;
    let error = cli.fails(&apply, 1).await?;
    ensure!(error.contains(&format!("error: {}:2:7: ", files.join("b.yaml").display())), "{error}");

    std::fs::remove_file(files.join("b.yaml"))?;
    let (differences, _) = cli.exits(&format!("{diff} --prune"), 1).await?;
    ensure!(differences.contains("data.a: \"1\" -> \"2\""), "{differences}");
    ensure!(differences.contains("delete configmap/two"), "{differences}");
    cli.run(&format!("{apply} --prune")).await?;

    let copy = cluster.directory().join("copy.yaml");
    std::fs::write(&copy, cli.run("export --application shop").await?)?;
    ensure!(cli.run(&format!("diff --application shop -f {}", copy.display())).await?.is_empty(), "the export differs");

    cluster.passed();
    Ok(())
}

/// A user has one rate limit, whichever replicas the requests go to, and no replica refuses a request before that limit
/// is used up. The operator changes the limit while the control plane runs.
#[tokio::test(flavor = "multi_thread")]
async fn the_limit_of_a_user_holds_over_all_replicas() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let key = cluster.tenant(1)?.post("/api/keys", &serde_json::json!({"role": "edit"})).await?.expect(201)?;
    let editor = Credential::ApiKey(text(&key["api_key"]));
    for id in cluster.ids() {
        // This waits until controllers have created the role of the key.
        cluster.tenant(id)?.with(editor.clone()).wait_for(CONFIG_MAPS, 200).await?;
    }

    Cli::of(&cluster, 1)?.run("operator limits set --write 20 --window 600").await?;
    for id in cluster.ids() {
        // Send the command to every replica, because the replica that receives it applies the limits at once.
        Cli::of(&cluster, id)?.run("operator limits on").await?;
    }

    let mut created = 0;
    let mut refused = 0;
    for number in 0..30_u16 {
        let user = cluster.tenant(number % 3 + 1)?.with(editor.clone());
        let object = serde_json::json!({"metadata": {"name": format!("m{number}")}});
        let answer = user.post(CONFIG_MAPS, &object).await?;
        match answer.status.as_u16() {
            201 => created += 1,
            429 => refused += 1,
            other => anyhow::bail!("{other}: {}", answer.body),
        }
    }
    ensure!(created == 20, "{created} were created, and {refused} refused");
    ensure!(refused == 10, "{created} were created, and {refused} refused");

    let shown = Cli::of(&cluster, 2)?.run("operator limits rule robots --group robots --requests 600").await?;
    ensure!(shown.lines().any(|row| row.starts_with("robots") && row.contains("600")), "{shown}");
    Cli::of(&cluster, 1)?.is_refused("operator limits remove-rule other", 1, "there is no rule 'other'", "").await?;

    cluster.passed();
    Ok(())
}
