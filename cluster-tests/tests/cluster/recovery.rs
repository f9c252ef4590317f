//! Tests backup, restore and the recovery from a lost quorum, on the command line as an operator does them. A restore
//! or recovery begins a new *epoch*, and replicas refuse peers of an older epoch.

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::{Cluster, Shape, items};
use cluster_tests::wait::until;
use serde_json::Value;

async fn create(cluster: &Cluster, through: u16, name: &str) -> Result<u64> {
    revision_of(&cluster.admin(through)?.create_config_map(name).await?)
}

fn revision_of(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().context("an object has a resourceVersion")?.parse()?)
}

async fn names(cluster: &Cluster, through: u16) -> Result<Vec<String>> {
    let list = cluster.admin(through)?.get(CONFIG_MAPS).await?.expect(200)?;
    let names = items(&list).filter_map(|item| item["metadata"]["name"].as_str());
    Ok(names.filter(|name| name.starts_with("map-")).map(str::to_owned).collect())
}

/// Restores a replica's directory from a backup. The first call sets `epoch`, and later calls restore into that epoch.
async fn restore(cluster: &Cluster, id: u16, backup: &str, epoch: &mut Option<String>) -> Result<()> {
    let dir = cluster.flag(id, "data-dir")?;
    let members = cluster.flag(id, "initial-cluster")?;
    let place = format!("--data-dir {dir} --id {id} --initial-cluster {members}");
    let given = epoch.as_ref().map(|epoch| format!("--epoch {epoch}")).unwrap_or_default();

    let cli = Cli::of(cluster, id)?;
    let output = cli.run(&format!("operator snapshot restore {backup} --yes {place} {given}")).await?;
    let named = output.split_once("epoch ").and_then(|(_, rest)| rest.split_once(','));
    *epoch = Some(named.context("a restore names its epoch")?.0.to_owned());
    Ok(())
}

/// Starts the replica `old`, whose epoch is older than that of the replicas `by`. Checks that they refuse it, that it
/// is not ready, and that it does not get their new object `unseen`.
async fn is_refused(cluster: &mut Cluster, old: u16, by: &[u16], unseen: &str) -> Result<()> {
    cluster.restart(old)?;
    until(&format!("replica {old} is refused"), || async {
        for id in by {
            let output = cluster.log(*id)?;
            if output.lines().any(|line| line.contains("a peer was refused") && line.contains("epoch")) {
                return Ok(());
            }
        }
        bail!("no peer has refused it")
    })
    .await?;

    let client = cluster.admin(old)?;
    client.wait_for("/livez", 200).await?;
    let alarm = format!("was restored from a backup and replica {old} was not");
    cluster.wait_for_status(by[0], &alarm, |status| status["alarms"].to_string().contains(&alarm)).await?;

    let ready = client.get("/readyz").await?;
    ensure!(ready.status == 500, "replica {old} of an older epoch answers {} to /readyz", ready.status);
    let stale = client.get(&format!("{CONFIG_MAPS}?resourceVersion=0")).await?;
    ensure!(!stale.body.to_string().contains(unseen), "replica {old} of an older epoch has taken {unseen}");
    Ok(())
}

/// A backup through a follower has everything that was acknowledged before it. Three replicas restored from it have
/// exactly that data, at a higher revision than any before the restore, so that watchers list again. Restored replicas
/// refuse a replica that was not restored.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_becomes_the_control_plane() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let (leader, follower) = cluster.leader_and_follower().await?;
    create(&cluster, leader, "map-before").await?;

    let cli = Cli::of(&cluster, follower)?;
    let backup = cluster.directory().join("backup.quilt").display().to_string();
    cli.run(&format!("operator snapshot save {backup}")).await?;
    cli.run(&format!("operator snapshot verify {backup}")).await?;
    cli.run(&format!("operator snapshot verify {backup} --root-key {}/root.key", cluster.flag(leader, "data-dir")?))
        .await?;
    let head = cli.run(&format!("operator snapshot inspect {backup} -o json")).await?;
    let head: Value = serde_json::from_str(&head)?;
    let newest = create(&cluster, leader, "map-after").await?;

    let ids = cluster.ids();
    cluster.kill_all(&ids).await?;

    let mut epoch: Option<String> = None;
    let [late, others @ ..] = ids.as_slice() else { bail!("there are three") };
    for id in others {
        restore(&cluster, *id, &backup, &mut epoch).await?;
        cluster.restart(*id)?;
    }
    cluster.wait_ready(others[0]).await?;
    create(&cluster, others[0], "unseen").await?;
    is_refused(&mut cluster, *late, others, "unseen").await?;

    cluster.kill(*late).await?;
    restore(&cluster, *late, &backup, &mut epoch).await?;
    cluster.restart(*late)?;
    for id in &ids {
        cluster.wait_ready(*id).await?;
        ensure!(names(&cluster, *id).await? == ["map-before"], "replica {id} shows {:?}", names(&cluster, *id).await?);
    }

    let list = cluster.admin(follower)?.get(CONFIG_MAPS).await?.expect(200)?;
    ensure!(revision_of(&list)? > newest);
    ensure!(newest > head["revision"].as_u64().context("a number")?);

    let gone = cluster
        .admin(follower)?
        .get(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={newest}&timeoutSeconds=5"))
        .await?;
    ensure!(gone.body.to_string().contains("410"), "a watch from before the restore got {}", gone.body);

    ensure!(create(&cluster, follower, "map-next").await? > newest);
    cluster.wait_converged(CONFIG_MAPS).await?;

    cluster.passed();
    Ok(())
}

/// Two of three replicas are lost for good. The third one continues in a new epoch with all acknowledged writes, and
/// refuses one of the lost replicas when it returns. Recovery is refused while a majority runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_quorum_is_recovered() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let (leader, survivor) = cluster.leader_and_follower().await?;
    for n in 0..20 {
        create(&cluster, leader, &format!("map-{n:02}")).await?;
    }
    cluster.wait_converged(CONFIG_MAPS).await?;
    cluster.kill(survivor).await?;

    let dir = cluster.flag(survivor, "data-dir")?;
    let write = |name: &str, text: String| -> Result<String> {
        let path = cluster.directory().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    };

    let cli = Cli::of(&cluster, survivor)?;
    let collect = format!("operator recover collect --data-dir {dir}");
    let findings = write("findings.json", cli.run(&collect).await?)?;
    let plan = write("plan.json", cli.run(&format!("operator recover plan {findings}")).await?)?;
    let alone = format!("--id {survivor} --initial-cluster {survivor}={}", cluster.flag(survivor, "peer-listen")?);
    let apply = format!("operator recover apply {plan} --data-dir {dir} {alone} --yes");
    let refused = cli.fails(&apply, 5).await?;
    ensure!(refused.contains("the quorum is not lost"), "{refused}");

    let others = cluster.others(survivor);
    cluster.kill_all(&others).await?;
    cli.run(&apply).await?;
    let again = cli.run(&apply).await?;
    ensure!(again.contains("already applied"), "the second time it prints: {again}");

    cluster.recover(&[survivor]).await?;
    cli.run(&format!("operator recover verify {plan}")).await?;
    ensure!(names(&cluster, survivor).await?.len() == 20, "acknowledged writes are missing");

    create(&cluster, survivor, "map-new").await?;
    is_refused(&mut cluster, leader, &[survivor], "map-new").await?;
    create(&cluster, survivor, "map-newer").await?;
    let status = cluster.status(survivor).await?;
    ensure!(status["leader"].as_u64() == Some(survivor.into()), "the returned replica disturbs: {status}");

    cluster.passed();
    Ok(())
}

/// When only one of three replicas runs, it shows its own view of the status to a client whose key it knows, and the
/// exit code says that there is no leader. It cannot tell whether an unknown key is wrong or only missing from its
/// state, and says so. It refuses other commands.
#[tokio::test(flavor = "multi_thread")]
async fn a_lone_replica_shows_its_own_view() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let alone = cluster.leader().await?;
    cluster.wait_converged(CONFIG_MAPS).await?;

    let ids = cluster.ids();
    cluster.kill_all(&ids).await?;
    cluster.restart(alone)?;
    let client = cluster.admin(alone)?;
    client.wait_for("/livez", 200).await?;

    let cli = Cli::of(&cluster, alone)?;
    for line in ["status", "operator raft list-peers"] {
        let (shown, output) = cli.exits(line, 4).await?;
        ensure!(shown.lines().any(|line| line.starts_with(&format!("{alone} "))), "{shown}");
        ensure!(
            output.starts_with(&format!("error: no leader: this is the view of replica {alone} alone")),
            "{output}"
        );
    }

    let (shown, _) = cli.exits("status -o json", 4).await?;
    let status: Value = serde_json::from_str(&shown)?;
    ensure!(status["id"] == alone);
    ensure!(status["leader"].is_null());
    ensure!(status["members"].as_array().map(Vec::len) == Some(3));
    client.get("/api/admin/metrics").await?.expect(200)?;

    let unknown = cluster.directory().join("unknown.key");
    std::fs::write(&unknown, "qa_unknown")?;
    cli.with_key(&unknown)
        .is_refused("status", 4, "no leader: this replica does not know the admin key", "retry")
        .await?;
    cli.fails("tenant list", 4).await?;
    cli.fails("token list", 4).await?;

    cluster.restart(cluster.others(alone)[0])?;
    cluster.wait_ready(alone).await?;
    cli.with_key(&unknown).is_refused("status", 1, "a valid admin key is required", "pass a valid key").await?;
    cli.run("status").await?;

    cluster.passed();
    Ok(())
}
