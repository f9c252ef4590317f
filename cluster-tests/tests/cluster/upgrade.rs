//! Tests upgrades, with replicas and agents of an earlier release beside those of this release. The *feature level*
//! says which stored formats and commands are in use. It rises only when all replicas support the new level.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client, PODS, Reply};
use cluster_tests::cluster::{Build, Cluster, Plan, ProxyPlan, Shape, condition, items};
use cluster_tests::wait::{LIMIT, until};
use cluster_tests::{binary, pages};
use quilt_state::feature::SUPPORTED;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::restart::{Installed, find_backups};
use crate::stored_data::wait_for_level;

/// The feature level of this release.
const LEVEL: u64 = SUPPORTED as u64;

/// How long an orderly stop may take.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// A control plane in the middle of an upgrade.
struct MixedCluster {
    cluster: Cluster,
    upgraded: Vec<u16>,
    /// The feature level of the earlier release.
    level: u64,
    /// The created objects and their content.
    written: BTreeMap<String, String>,
}

impl MixedCluster {
    fn older(&self) -> Vec<u16> {
        self.cluster.ids().into_iter().filter(|id| !self.upgraded.contains(id)).collect()
    }

    /// Restarts a replica with the program that `build` names: that of the earlier release or that of this release.
    async fn restart_as(&mut self, id: u16, build: Build) -> Result<()> {
        self.cluster.stop(id, STOP_LIMIT).await?;
        self.cluster.restart_as(id, build)?;
        self.cluster.wait_ready(id).await.with_context(|| format!("as {build}"))?;

        self.upgraded.retain(|upgraded| *upgraded != id);
        if build == Build::Current {
            self.upgraded.push(id);
        }
        Ok(())
    }

    async fn write(&mut self, when: &str) -> Result<()> {
        for id in self.cluster.ids() {
            let name = format!("{when}-through-{id}");
            let through = id.to_string();
            let object = json!({"metadata": {"name": name}, "data": {"through": through}});
            let admin = self.cluster.admin(id)?;
            admin.post(CONFIG_MAPS, &object).await?.expect(201).with_context(|| format!("{name} was not written"))?;
            self.written.insert(name, through);
        }
        Ok(())
    }

    /// Transfers leadership to a replica.
    async fn lead(&self, id: u16) -> Result<()> {
        let admin = self.cluster.admin(id)?;
        until(&format!("replica {id} leads"), || async {
            if self.cluster.presumed_leader().await.ok() == Some(id) {
                return Ok(());
            }
            admin.post("/api/admin/leader", &json!({ "to": id })).await?.expect(200)?;
            anyhow::bail!("it was asked to")
        })
        .await
    }

    /// Waits until all replicas have the same state. A replica that met an unknown command would have stopped or have
    /// another hash of its state.
    async fn wait_for_same_state(&self) -> Result<()> {
        until("all replicas hold the same state", || self.cluster.check_same_state()).await
    }

    fn identity(&self, id: u16) -> Result<String> {
        Ok(std::fs::read_to_string(self.cluster.replica(id)?.data_dir.join("identity"))?)
    }

    /// Checks that no replica has raised its feature level, and that the upgraded replicas report which replicas of the
    /// earlier release keep the level from rising.
    async fn is_held_back(&self) -> Result<()> {
        let older = json!(if self.level < LEVEL { self.older() } else { Vec::new() });

        for id in &self.upgraded {
            let is_held_back = |status: &Value| {
                status["feature_level"]["in_force"] == self.level && status["feature_level"]["held_back_by"] == older
            };
            self.cluster
                .wait_for_status(*id, &format!("{older} hold the level at {}", self.level), is_held_back)
                .await?;
        }

        for id in self.cluster.ids() {
            let identity = self.identity(id)?;
            ensure!(identity.starts_with("format = 4\n"), "the earlier release cannot read replica {id}: {identity}");
        }
        Ok(())
    }

    async fn check_written_objects(&self, through: &Client) -> Result<()> {
        for (name, by) in &self.written {
            let found = through.get(&format!("{CONFIG_MAPS}/{name}")).await?.expect(200)?;
            ensure!(found["data"]["through"] == *by, "{name}: {found}");
        }
        Ok(())
    }
}

/// Checks that Pods that controllers create after the upgrade get a token for the API, even if the leader has led since
/// before the upgrade was complete.
async fn check_new_pods_have_tokens(admin: &Client) -> Result<()> {
    let labels = json!({"app": "late"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "web:1"}]}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template});
    let set = json!({"metadata": {"name": "late"}, "spec": spec});

    admin.post("/apis/apps/v1/namespaces/default/replicasets", &set).await?.expect(201)?;
    let has_token = |pods: &Value| pods["items"][0]["spec"]["volumes"][0]["projected"].is_object();
    admin.wait_until("a new Pod has a token", &format!("{PODS}?labelSelector=app%3Dlate"), has_token).await.map(drop)
}

/// Checks that an object can be restored from the history of changes that the earlier release has recorded.
async fn check_earlier_history(admin: &Client) -> Result<()> {
    let name = "before-through-1";
    admin.delete(&format!("{CONFIG_MAPS}/{name}")).await?.expect(200)?;

    let history = admin.get(&format!("/quilt/history?name={name}")).await?.expect(200)?;
    let deleted = &history["changes"][0];
    let created = &history["changes"][1];
    ensure!(deleted["user"] == "quilt:admin", "{history}");
    ensure!(created["action"] == "create", "{history}");
    ensure!(created["user"] == "quilt:admin", "{history}");

    let restore = json!({"resource": "configmaps", "name": name, "at": created["revision"].to_string()});
    admin.post("/quilt/restore", &restore).await?.expect(200)?;
    admin.get(&format!("{CONFIG_MAPS}/{name}")).await?.expect(200).map(drop)
}

/// Creates a Pod, and returns it when it runs.
async fn run_pod(admin: &Client, name: &str) -> Result<Value> {
    let container = json!({"name": "main", "image": "none", "command": ["sleep", "600"]});
    admin.post(PODS, &json!({"metadata": {"name": name}, "spec": {"containers": [container]}})).await?.expect(201)?;
    admin.wait_until("the Pod is ready", &format!("{PODS}/{name}"), |pod| condition(pod, "Ready")).await
}

/// The kinds of objects that own Pods, each as its API group and its resource.
const OWNERS: [(&str, &str); 4] =
    [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("batch", "jobs")];

/// Creates an owner of each kind, with one Pod.
async fn create_owners(admin: &Client) -> Result<()> {
    for (group, resource) in OWNERS {
        let labels = json!({"owner": resource});
        let container = json!({"name": "main", "image": "none", "command": ["sleep", "600"]});
        let mut spec = json!({"template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}});
        if resource == "jobs" {
            spec["template"]["spec"]["restartPolicy"] = json!("Never");
        } else {
            spec["selector"] = json!({"matchLabels": labels});
        }

        let owner = json!({"metadata": {"name": resource}, "spec": spec});
        admin.post(&format!("/apis/{group}/v1/namespaces/default/{resource}"), &owner).await?.expect(201)?;
    }
    Ok(())
}

/// Returns the UIDs of the Pods of [`OWNERS`], once each owner has one Pod that is ready.
async fn identify_owned_pods(admin: &Client) -> Result<Vec<Value>> {
    let serves = |pod: &Value| condition(pod, "Ready") && pod["metadata"]["deletionTimestamp"].is_null();
    let are_ready = |pods: &Value| items(pods).count() == OWNERS.len() && items(pods).all(serves);
    let pods = admin.wait_until("each owner has its Pod", &format!("{PODS}?labelSelector=owner"), are_ready).await?;
    Ok(items(&pods).map(|pod| pod["metadata"]["uid"].clone()).collect())
}

/// Checks that this release's commands select the same placements through every replica. A replica of the earlier
/// release may ignore the filters in their requests.
async fn check_placement_commands(cluster: &Cluster) -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    std::fs::write(&key, &cluster.manifest().api_key)?;

    for id in cluster.ids() {
        let cli = Cli::of(cluster, id)?.with_key(key.path());
        for (command, expected) in [
            ("workload get deployments", &["deployments/0"][..]),
            ("placement get jobs/0", &["jobs/0"]),
            ("placement list --workload before --node node-1", &["before/0"]),
            ("node get node-1", &["before/0", "daemonsets/0", "deployments/0", "jobs/0", "statefulsets/0"]),
        ] {
            let printed = cli.run(&format!("{command} --no-discovery")).await?;
            let rows = printed.lines().skip_while(|line| !line.starts_with("PLACEMENT")).skip(1);
            let mut names: Vec<&str> = rows.filter_map(|row| row.split(' ').next()).collect();
            names.sort_unstable();
            ensure!(names == expected, "{command} through replica {id}: {printed}");
        }
    }
    Ok(())
}

/// A rolling upgrade from an earlier release.
///
/// As long as both releases run, they lead in turn after each upgraded replica, and objects are written through every
/// replica. The first replica is also downgraded and upgraded again. Nothing that the earlier release does not know is
/// written before its last replica is replaced. Then the feature level rises, all data is there, and the earlier
/// release refuses the data. If both releases have the same level, the earlier one still serves the data.
#[tokio::test]
#[ignore = "cargo xtask upgrade builds the earlier release and runs this"]
async fn replicas_are_upgraded_one_by_one() -> Result<()> {
    let previous = std::env::var_os("QUILTD_PREVIOUS").context("QUILTD_PREVIOUS names the earlier release's quiltd")?;
    let proxies = Some(ProxyPlan { previous: Some(previous.into()), ..ProxyPlan::default() });
    let cluster = Cluster::launch(Plan { shape: Shape { replicas: 3, agents: 1 }, proxies, ..Plan::default() }).await?;
    cluster.wait_for_features().await?;

    let level = cluster.status(1).await?["feature_level"]["in_force"].as_u64().context("it has no feature level")?;
    let mut mixed = MixedCluster { cluster, upgraded: Vec::new(), level, written: BTreeMap::new() };

    let pod = run_pod(&mixed.cluster.admin(1)?, "before").await?;
    create_owners(&mixed.cluster.admin(1)?).await?;
    let owned_pods = identify_owned_pods(&mixed.cluster.admin(1)?).await?;
    mixed.write("before").await?;

    for (step, id) in mixed.cluster.ids().into_iter().enumerate() {
        mixed.restart_as(id, Build::Current).await?;
        mixed.write(&format!("upgraded-{id}")).await?;
        let Some(older) = mixed.older().first().copied() else { break };

        if step == 0 {
            check_placement_commands(&mixed.cluster).await?;
            mixed.restart_as(id, Build::Previous).await.context("the way back")?;
            mixed.write(&format!("back-{id}")).await?;
            mixed.restart_as(id, Build::Current).await?;
        }

        for leader in [id, older, id] {
            mixed.lead(leader).await?;
            mixed.write(&format!("step-{id}-led-by-{leader}-{}", mixed.written.len())).await?;
        }

        mixed.wait_for_same_state().await?;
        mixed.is_held_back().await?;
    }

    wait_for_level(&mixed.cluster).await?;
    for id in mixed.cluster.ids() {
        mixed.check_written_objects(&mixed.cluster.admin(id)?).await?;
    }

    let admin = mixed.cluster.admin(1)?;
    check_new_pods_have_tokens(&admin).await?;
    check_earlier_history(&admin).await?;

    // The agent is still of the earlier release.
    let now = admin.get(&format!("{PODS}/before")).await?.expect(200)?;
    ensure!(now["status"]["containerStatuses"] == pod["status"]["containerStatuses"], "{pod} became {now}");
    run_pod(&admin, "after").await?;
    ensure!(identify_owned_pods(&admin).await? == owned_pods, "the upgrade has replaced a Pod");
    let nodes = admin.get("/api/v1/nodes").await?.expect(200)?;
    ensure!(items(&nodes).filter(|node| condition(node, "Ready")).count() == 1, "{nodes}");
    mixed.wait_for_same_state().await?;

    if level == LEVEL {
        mixed.restart_as(1, Build::Previous).await?;
        mixed.check_written_objects(&admin).await?;
        mixed.wait_for_same_state().await?;
        mixed.cluster.passed();
        return Ok(());
    }

    mixed.cluster.stop(1, STOP_LIMIT).await?;
    mixed.cluster.restart_as(1, Build::Previous)?;
    let refused = mixed.cluster.process_mut(1)?.wait_for_exit(LIMIT).await?;
    let output = refused.last_words;
    let remedy = concat!("start quiltd ", env!("CARGO_PKG_VERSION"));
    ensure!(!refused.status.success(), "{}: {output}", refused.status);
    ensure!(output.contains(remedy), "{}: {output}", refused.status);
    mixed.cluster.passed();
    Ok(())
}

/// Sends a request to a replica, and to the next one if the first gives no response. Any response is returned, even an
/// error status. So if the first replica applied a create without responding, the result is the next replica's 409.
async fn send_to_any(clients: &[Client], first: usize, path: &str, body: Option<&Value>) -> Result<Reply> {
    let mut result = Err(anyhow::anyhow!("there is no replica"));
    for client in clients.iter().cycle().skip(first % clients.len()).take(2) {
        result = match body {
            Some(body) => client.post(path, body).await,
            None => client.get(path).await,
        };
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Creates objects through all replicas in turn, and reads each through the next one. Returns their number.
async fn write_until_done(clients: &[Client], writer: usize, is_done: &Cell<bool>) -> Result<usize> {
    let mut count = 0;
    while !is_done.get() {
        let name = format!("load-{writer}-{count}");
        let object = json!({"metadata": {"name": name, "labels": {"load": ""}}});
        send_to_any(clients, count, CONFIG_MAPS, Some(&object)).await?.expect(201).context(name.clone())?;
        count += 1;
        send_to_any(clients, count, &format!("{CONFIG_MAPS}/{name}"), None).await?.expect(200).context(name)?;
    }
    Ok(count)
}

/// Runs the first code block of `docs/operate/upgrading.md` that contains `words`, and returns its output.
async fn type_block(cluster: &Cluster, words: &str) -> Result<String> {
    let (page, _) = pages::read("upgrading.md", include_str!("../../../docs/operate/upgrading.md"));
    let block = page.blocks.iter().find(|block| block.text.contains(words)).context("the page has no such block")?;

    let cli = Cli::of(cluster, 1)?.with_all_replicas(cluster);
    let script = format!("set -e; cd '{}'\n{}", cluster.directory().display(), block.text);
    let output = cli.shell(&script).await?;

    ensure!(output.status.success(), "{}: {output:?}", block.text);
    Ok(String::from_utf8(output.stdout)?)
}

async fn check_release(cluster: &Cluster, program: &Path, level: u64) -> Result<()> {
    for id in cluster.ids() {
        let running = std::fs::read_link(format!("/proc/{}/exe", cluster.process(id)?.pid()?))?;
        ensure!(running == program.canonicalize()?, "replica {id} runs {}", running.display());
        ensure!(
            cluster.status(id).await?["feature_level"]["in_force"] == level,
            "replica {id} is not at level {level}"
        );
    }
    Ok(())
}

async fn follow_manual(cluster: &Cluster, installed: &Installed, previous: &Path) -> Result<()> {
    let current = binary::quiltd()?;
    let cli = Cli::of(cluster, 1)?.with_all_replicas(cluster);
    let level = cluster.status(1).await?["feature_level"]["in_force"].as_u64().context("it has no feature level")?;

    installed.replace(&current)?;
    type_block(cluster, "--dry-run").await?;
    let printed = type_block(cluster, "--hold --yes").await?;
    ensure!(printed.contains("and 1 agent"), "{printed}");
    let backup = printed.lines().find_map(|line| line.strip_prefix("backup: ")).context("no backup was taken")?;
    let mut backups = vec![PathBuf::from(backup.split_once(" on replica ").map_or(backup, |(path, _)| path))];
    check_release(cluster, &current, level).await?;

    installed.replace(previous)?;
    type_block(cluster, "restart --yes").await.context("the way back")?;
    check_release(cluster, previous, level).await?;

    installed.replace(&current)?;
    type_block(cluster, "--hold --yes").await.context("the second upgrade")?;
    check_release(cluster, &current, level).await?;

    type_block(cluster, "finalize").await?;
    wait_for_level(cluster).await?;

    if level < LEVEL {
        let last = find_backups(cluster, &format!("before-level-{LEVEL}")).pop();
        backups.push(last.context("the level rose without a backup")?);
        installed.replace(previous)?;
        let (_, error) = cli.exits("operator restart --yes", 1).await?;
        ensure!(
            error.contains(&format!("supports feature level {level}, and the data is at level {LEVEL}")),
            "{error}"
        );
    }

    for file in &backups {
        let verified = Command::new(previous).args(["operator", "snapshot", "verify"]).arg(file).output().await?;
        ensure!(verified.status.success(), "the earlier release cannot read {}: {verified:?}", file.display());
    }

    // If both releases have the same feature level, a downgrade is still possible after `finalize`. This check comes
    // last, because the backup that each restart takes replaces an older one, which the loop above still had to read.
    if level == LEVEL {
        for program in [previous, current.as_path()] {
            installed.replace(program)?;
            type_block(cluster, "restart --yes").await.context("after the upgrade was finalized")?;
            check_release(cluster, program, level).await?;
        }
    }

    check_release(cluster, &current, LEVEL).await
}

/// Follows the manual while four clients write without a pause: an upgrade that keeps the feature level from rising, a
/// downgrade, a second upgrade, and `finalize`, which lets the level rise.
#[tokio::test]
#[ignore = "cargo xtask upgrade builds the earlier release and runs this"]
async fn an_upgrade_by_the_manual_fails_no_request() -> Result<()> {
    let previous = std::env::var_os("QUILTD_PREVIOUS").context("QUILTD_PREVIOUS names the earlier release's quiltd")?;
    let installed = Installed::new(previous.as_ref())?;
    let proxies = Some(ProxyPlan { previous: Some(installed.path()), ..ProxyPlan::default() });
    let plan = Plan { shape: Shape { replicas: 3, agents: 1 }, proxies, ..Plan::default() };
    let cluster = Cluster::launch(plan).await?;
    cluster.wait_for_features().await?;
    let clients = cluster.ids().into_iter().map(|id| cluster.admin(id)).collect::<Result<Vec<_>>>()?;
    let pod = run_pod(&clients[0], "before").await?;

    let is_done = Cell::new(false);
    let load = futures::future::try_join_all((0..4).map(|writer| write_until_done(&clients, writer, &is_done)));
    let (counts, followed) = tokio::join!(load, async {
        let followed = Box::pin(follow_manual(&cluster, &installed, previous.as_ref())).await;
        is_done.set(true);
        followed
    });
    followed?;

    let written: usize = counts.context("a request has failed")?.iter().sum();
    let stored = items(&clients[0].get(&format!("{CONFIG_MAPS}?labelSelector=load")).await?.expect(200)?).count();
    ensure!(stored == written, "{written} objects were written, and {stored} are stored");
    ensure!(written > 100, "{written} objects were written, and {stored} are stored");

    let now = clients[0].get(&format!("{PODS}/before")).await?.expect(200)?;
    ensure!(now["status"]["containerStatuses"] == pod["status"]["containerStatuses"], "{pod} became {now}");
    until("all replicas hold the same state", || cluster.check_same_state()).await?;

    cluster.passed();
    Ok(())
}
