//! Tests real replicas with corrupted files and full disks. Clients of the other replicas notice nothing, the damage is
//! reported, and an operator has to do nothing but free space. A replica has two RocksDB databases: `log` for the Raft
//! log, and `state` for the applied objects. A *table* is an SST file of such a database.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::{Cluster, Shape, items};
use serde_json::{Value, json};

/// Returns all non-empty files below a directory with this extension. Fails if there is none.
fn files(directory: &Path, ending: &str) -> Result<Vec<PathBuf>> {
    let mut found = cluster_tests::files::walk(directory)?;
    found.retain(|path| path.extension().is_some_and(|it| it == ending));
    found.retain(|path| path.metadata().is_ok_and(|about| about.len() > 0));
    ensure!(!found.is_empty(), "{} has no {ending}", directory.display());
    Ok(found)
}

/// Counts those objects in a list that this test has created.
fn count_ours(list: &Value) -> usize {
    items(list).filter(|map| map["metadata"]["name"].as_str().is_some_and(|name| name.starts_with("ours-"))).count()
}

/// Corrupts 16 bytes in each 8 KiB of a file, or only in the first 8 KiB.
fn damage(file: &Path, parts: Parts) -> Result<()> {
    let open = std::fs::OpenOptions::new().read(true).write(true).open(file)?;
    let length = quilt_test_support::measure_written_bytes(file)?;

    for at in (64..length.saturating_sub(16)).step_by(8 << 10) {
        let mut bytes = [0; 16];
        open.read_exact_at(&mut bytes, at)?;
        for byte in &mut bytes {
            *byte ^= 0x11;
        }
        open.write_all_at(&bytes, at)?;

        if parts == Parts::First {
            break;
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Parts {
    All,
    First,
}

async fn write_config_maps(cluster: &Cluster, through: u16, names: std::ops::Range<u32>) -> Result<()> {
    for n in names {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("ours-{n}")}, "data": {"n": format!("{n}")}});
        cluster.tenant(through)?.post(CONFIG_MAPS, &map).await?.expect(201)?;
    }
    Ok(())
}

/// Flushes a replica's state into tables, by downloading a backup.
async fn flush(cluster: &Cluster, id: u16) -> Result<()> {
    let backup = cluster.admin(id)?.request(reqwest::Method::GET, "/api/admin/snapshot").send().await?;
    ensure!(backup.status().is_success(), "no backup: {}", backup.status());
    backup.bytes().await?;
    Ok(())
}

/// The tables of a stopped follower's state are corrupted, and with them the follower's Raft snapshot, which shares
/// these files.
///
/// At its next start the follower reports the damage, moves the damaged state out of the way, gets a new state from a
/// peer and serves the same data as the other replicas. The follower recovers once more after its tables are deleted.
#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_state_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let (leader, victim) = cluster.leader_and_follower().await?;
    let reader = cluster.tenant(victim)?;
    write_config_maps(&cluster, leader, 0..40).await?;
    let data = cluster.replica(victim)?.data_dir.clone();
    flush(&cluster, victim).await?;

    cluster.kill(victim).await?;
    for table in files(&data.join("state"), "sst")? {
        damage(&table, Parts::All)?;
    }

    cluster.recover(&[victim]).await?;
    cluster.wait_converged(CONFIG_MAPS).await?;

    let list = reader.get(CONFIG_MAPS).await?.expect(200)?;
    ensure!(count_ours(&list) == 40, "{list}");
    let log = cluster.log(victim)?;
    ensure!(log.contains("the state is damaged or missing"), "it was not reported: {log}");
    ensure!(log.contains(".sst"), "it was not reported: {log}");
    ensure!(log.contains("restored the state from a peer"), "{log}");
    ensure!(data.join("damaged").is_dir(), "nothing was set aside");

    cluster.kill(victim).await?;
    for table in files(&data.join("state"), "sst")? {
        std::fs::remove_file(table)?;
    }
    cluster.tenant(leader)?.delete(&format!("{CONFIG_MAPS}/ours-7")).await?.expect(200)?;

    cluster.recover(&[victim]).await?;
    cluster.wait_converged(CONFIG_MAPS).await?;
    let list = reader.get(CONFIG_MAPS).await?.expect(200)?;
    ensure!(count_ours(&list) == 39, "{list}");
    wait_for_no_alarm(&cluster, victim).await?;

    cluster.passed();
    Ok(())
}

/// The `log` database of a stopped follower is corrupted: first its write-ahead log, so that the follower cannot know
/// which entries it has acknowledged, and then its tables. Each time the damage is reported, and the replica recovers
/// and votes again.
#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_log_is_repaired() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let (leader, victim) = cluster.leader_and_follower().await?;
    write_config_maps(&cluster, leader, 0..30).await?;
    let data = cluster.replica(victim)?.data_dir.clone();

    for (ending, more) in [("log", 30..40), ("sst", 40..50)] {
        cluster.kill(victim).await?;
        if ending == "sst" {
            // Restart the replica to get a table to corrupt: at a start, RocksDB writes its write-ahead log into a
            // table.
            cluster.recover(&[victim]).await?;
            flush(&cluster, victim).await?;
            cluster.kill(victim).await?;
        }
        for file in files(&data.join("log"), ending)? {
            damage(&file, Parts::All)?;
        }

        let through = cluster.leader().await?;
        write_config_maps(&cluster, through, more.clone()).await?;
        cluster.recover(&[victim]).await?;

        cluster.wait_converged(CONFIG_MAPS).await?;
        let list = cluster.tenant(victim)?.get(CONFIG_MAPS).await?.expect(200)?;
        ensure!(count_ours(&list) == more.end as usize, "{ending}: {list}");
        ensure!(cluster.log(victim)?.contains("the log is damaged"), "{ending}: it was not named");
        ensure!(data.join("damaged-log").is_dir(), "{ending}: nothing was set aside");
        std::fs::remove_dir_all(data.join("damaged-log"))?;
    }

    // Kill the leader, so that the majority needs the repaired replica to vote.
    let leader = cluster.leader().await?;
    cluster.kill(leader).await?;
    cluster.leader().await?;
    write_config_maps(&cluster, victim, 50..55).await?;
    cluster.recover(&[leader]).await?;
    cluster.wait_converged(CONFIG_MAPS).await?;

    cluster.passed();
    Ok(())
}

/// All three replicas are damaged in different places: the state of one, the write-ahead log of the second, a table of
/// the third one's log. None has a complete copy, but together they have everything, and recover all of it.
#[tokio::test(flavor = "multi_thread")]
async fn damage_in_different_places_of_all_replicas() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    write_config_maps(&cluster, leader, 0..30).await?;
    cluster.wait_converged(CONFIG_MAPS).await?;

    let ids = cluster.ids();
    for id in &ids {
        // Restart the replica to get a table to corrupt: at a start, RocksDB writes its write-ahead log into a table.
        cluster.kill(*id).await?;
        cluster.recover(&[*id]).await?;
        flush(&cluster, *id).await?;
    }

    let leader = cluster.leader().await?;
    write_config_maps(&cluster, leader, 30..40).await?;
    cluster.wait_converged(CONFIG_MAPS).await?;

    cluster.kill_all(&ids).await?;
    let [first, second, third] = ids[..] else { anyhow::bail!("there are three") };
    for table in files(&cluster.replica(first)?.data_dir.join("state"), "sst")? {
        damage(&table, Parts::All)?;
    }
    for written in files(&cluster.replica(second)?.data_dir.join("log"), "log")? {
        damage(&written, Parts::All)?;
    }
    let log = cluster.replica(third)?.data_dir.join("log");
    let mut tables = files(&log, "sst")?;
    tables.sort_by_key(|table| table.metadata().map_or(0, |about| about.len()));
    damage(tables.last().context("it has tables")?, Parts::First)?;
    // Write the marker file that the replica's periodic scan for corrupt tables would write only after ten minutes.
    std::fs::write(log.join("DAMAGED"), "a table, says the scan")?;

    cluster.recover(&ids).await?;
    cluster.wait_converged(CONFIG_MAPS).await?;

    for id in &ids {
        let list = cluster.tenant(*id)?.get(CONFIG_MAPS).await?.expect(200)?;
        ensure!(count_ours(&list) == 40, "replica {id}: {list}");
    }
    ensure!(cluster.log(first)?.contains("restored the state from a peer"), "it did not get the state of a peer");
    for id in [second, third] {
        ensure!(cluster.log(id)?.contains("the log is damaged"), "replica {id} has not named it");
    }

    cluster.passed();
    Ok(())
}

/// Waits until a replica exits by itself, which must be with an error.
async fn expect_failure(cluster: &mut Cluster, id: u16) -> Result<()> {
    let ended = cluster.process_mut(id)?.wait_for_exit(Duration::from_secs(60)).await?;
    ensure!(!ended.status.success(), "it ended as if all were well");
    Ok(())
}

/// Other files fill the disk of a follower. The other replicas continue. The follower stops, and fails to start until
/// there is space, without making anything worse.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_recovers_from_a_full_disk() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let (leader, victim) = cluster.leader_and_follower().await?;
    write_config_maps(&cluster, leader, 0..20).await?;

    cluster.kill(victim).await?;
    let data = cluster.replica(victim)?.data_dir.clone();
    cluster.attach_shim(victim, &binary::shim()?)?;
    cluster.recover(&[victim]).await?;

    cluster.loaded_shim(victim)?.leave_space(4_000)?;
    write_config_maps(&cluster, leader, 20..40).await?;
    expect_failure(&mut cluster, victim).await?;

    // The disk has too little free space for a start, so each restart must fail.
    for bytes in [0, 100, 5_000] {
        cluster.shim(victim)?.leave_space(bytes)?;
        cluster.restart(victim)?;
        write_config_maps(&cluster, leader, 40..41).await?;
        cluster.tenant(leader)?.delete(&format!("{CONFIG_MAPS}/ours-40")).await?.expect(200)?;
        expect_failure(&mut cluster, victim).await.with_context(|| format!("with room for {bytes} bytes"))?;
    }

    cluster.shim(victim)?.heal()?;
    let log = cluster.log(victim)?;
    ensure!(log.contains("No space left on device"), "it does not report why: {log}");
    ensure!(!log.contains("is damaged"), "a full disk was taken for a damaged one: {log}");

    cluster.recover(&[victim]).await?;
    write_config_maps(&cluster, victim, 41..45).await?;
    let here = cluster.tenant(victim)?.get(CONFIG_MAPS).await?.expect(200)?;
    ensure!(count_ours(&here) == 44, "{here}");
    cluster.wait_converged(CONFIG_MAPS).await?;
    for id in cluster.ids() {
        wait_for_no_alarm(&cluster, id).await?;
    }
    ensure!(!data.join("damaged").exists(), "something was set aside");
    ensure!(!data.join("damaged-log").exists(), "something was set aside");

    cluster.passed();
    Ok(())
}

/// Waits until a replica reports no alarm. The alarm about a replica that was down lasts until all other replicas have
/// heard from that replica.
async fn wait_for_no_alarm(cluster: &Cluster, id: u16) -> Result<()> {
    cluster.wait_for_status(id, "there is no alarm", |status| status["alarms"] == json!([])).await.map(drop)
}
