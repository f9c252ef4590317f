//! [`Scenario`]: one piece of a replica's life in which it changes its disk. A scenario names no step at which to cut:
//! those come from its trace.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::voters;
use cluster_tests::wait::until;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::site::{LARGE, LEDGER, Site};

/// The step that frees the space of purged entries.
pub(super) const TABLE_DELETION: &str = "delete data/log/#.sst by log-writer";

/// The step with which a snapshot is complete.
pub(super) const SNAPSHOT: &str = "rename data/snapshots/# by *";

/// A replica deletes tables of its log once it has purged 64 MiB.
const PURGED_BYTES: u64 = 68 << 20;

/// The key of a write that reaches only the log of a leader.
pub(super) const UNCOMMITTED: &str = "uncommitted";

/// A release whose feature level is below the present one.
const EARLIER_RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/a88c1f7");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// A single replica creates its keys and its data.
    FirstStart,
    /// Three replicas start with the keys of `quiltd init`.
    FirstStartOfThree,
    Join,
    /// RocksDB writes the newest entries of the log into a table.
    Flush,
    /// The state is flushed for snapshots, which replace each other, until its tables are compacted.
    Compaction,
    /// A single replica purges its log for the first time.
    Purge,
    PurgeOfThree,
    /// A follower that was away installs a snapshot.
    Installation,
    /// A former leader drops an entry that was never committed.
    Truncation,
    RepairOfState,
    RepairOfLog,
    /// A backup is restored into an empty directory.
    Restore,
    RestoreInPlace,
    Backup,
    NewLevel,
}

impl Scenario {
    pub(super) const fn hosts(self) -> usize {
        match self {
            Self::FirstStart | Self::Purge | Self::Restore | Self::RestoreInPlace => 1,
            Self::Join => 2,
            _ => 3,
        }
    }

    /// Whether the traced host begins with damaged data.
    pub(super) const fn is_repair(self) -> bool {
        matches!(self, Self::RepairOfState | Self::RepairOfLog)
    }

    /// Brings the data of all hosts to the state in which each run begins.
    pub(super) async fn prepare(self, site: &mut Site) -> Result<()> {
        match self {
            Self::FirstStart => site.admin_key = site.traced_host().data().join("admin.key"),
            Self::FirstStartOfThree => site.init(3)?,
            Self::Join => prepare_join(site).await?,
            Self::Flush | Self::Backup => start_new(site).await?,
            Self::Compaction => {
                start_new(site).await?;
                write_and_take_snapshot(site).await?;
                write_and_take_snapshot(site).await?;
            }
            Self::Purge | Self::PurgeOfThree => prepare_purge(site).await?,
            Self::Installation => prepare_installation(site).await?,
            Self::Truncation => prepare_truncation(site).await?,
            Self::RepairOfState => prepare_repair(site, "state").await?,
            Self::RepairOfLog => prepare_repair(site, "log").await?,
            Self::Restore | Self::RestoreInPlace => prepare_restore(self, site).await?,
            Self::NewLevel => prepare_new_level(site).await?,
        }

        let running: Vec<usize> = site.all().into_iter().filter(|host| site.hosts[*host].is_running()).collect();
        site.stop(&running).await
    }

    /// Runs the scenario. Where a result could also come about without its work, it waits for a step of that work.
    pub(super) async fn act(self, site: &mut Site) -> Result<()> {
        match self {
            Self::FirstStart | Self::FirstStartOfThree => start_all_traced(site).await?,
            Self::Join => {
                start_traced_last(site).await?;
                site.wait_for_status(0, |status| voters(status) == [1, 2]).await?;
            }
            Self::Flush => {
                site.start(&site.all()).await?;
                site.trace();
                while !site.tracer.has_seen("delete data/log/#.log by *") {
                    site.write(site.traced, LARGE).await?;
                }
            }
            Self::Compaction => {
                site.start(&site.all()).await?;
                site.trace();
                while !site.tracer.has_seen("create data/state/#/#.sst by rocksdb:low*") {
                    write_and_take_snapshot(site).await?;
                }
                site.tracer.wait_for("delete data/state/#/#.sst by *").await?;
            }
            Self::Purge | Self::PurgeOfThree => {
                start_all_traced(site).await?;
                site.tracer.wait_for(TABLE_DELETION).await?;
            }
            Self::Installation | Self::RepairOfState | Self::RepairOfLog => {
                start_traced_last(site).await?;
                site.tracer.wait_for("rename data/state/CURRENT by *").await?;
            }
            Self::Truncation => start_traced_last(site).await?,
            Self::Restore | Self::RestoreInPlace => {
                site.trace();
                self.restore(site).await?;
                site.start(&site.all()).await?;
            }
            Self::Backup => {
                site.start(&site.all()).await?;
                site.trace();
                site.cli(site.traced).run("backup take").await?;
                site.promises.has_backup = true;
            }
            Self::NewLevel => {
                start_all_traced(site).await?;
                site.tracer.wait_for("rename data/identity by *").await?;
                site.wait_for_status(site.traced, has_highest_level).await?;
            }
        }

        site.write(site.traced, 0).await
    }

    pub(super) async fn restore(self, site: &mut Site) -> Result<()> {
        let dir = site.dir.display();
        let target = match self {
            Self::RestoreInPlace => format!("--yes --initial-cluster={}", site.members(1)),
            _ => format!("--root-key={dir}/init/replica-1/root.key"),
        };

        let line = format!("backup restore {dir}/backup.quilt {target}");
        site.traced_host().run_command(&line).await?;
        site.promises.is_restored = true;
        Ok(())
    }
}

pub(super) fn has_highest_level(status: &Value) -> bool {
    status["feature_level"]["in_force"] == status["feature_level"]["highest_supported"]
}

async fn start_all_traced(site: &mut Site) -> Result<()> {
    site.trace();
    site.start(&site.all()).await
}

async fn start_traced_last(site: &mut Site) -> Result<()> {
    site.start(&site.untraced()).await?;
    site.trace();
    site.start(&[site.traced]).await
}

/// Starts a new control plane on all hosts, and writes once.
async fn start_new(site: &mut Site) -> Result<()> {
    site.init(site.hosts.len())?;
    site.start(&site.all()).await?;
    for host in site.all() {
        site.wait_for_status(host, has_highest_level).await?;
    }
    site.write(0, 0).await
}

async fn write_and_take_snapshot(site: &mut Site) -> Result<()> {
    site.write(site.traced, 0).await?;
    site.client(site.traced)?.get("/api/admin/snapshot").await?.expect(200).map(drop)
}

async fn prepare_join(site: &mut Site) -> Result<()> {
    site.init(1)?;
    site.start(&[0]).await?;
    site.write(0, 0).await?;

    let token = site.dir.join("replica.token");
    fs::write(&token, site.cli(0).run("token create").await?)?;
    site.traced = 1;
    site.traced_host().flags =
        vec![format!("--join=https://{}", site.hosts[0].listen), format!("--token-file={}", token.display())];
    Ok(())
}

async fn prepare_purge(site: &mut Site) -> Result<()> {
    start_new(site).await?;
    while site.status(0).await?["log_bytes"].as_u64() < Some(PURGED_BYTES) {
        site.write(0, LARGE).await?;
    }
    site.write(0, 0).await?;

    for host in &mut site.hosts {
        host.flags.push("--log-keep=1MiB".into());
    }
    Ok(())
}

async fn prepare_installation(site: &mut Site) -> Result<()> {
    for host in &mut site.hosts {
        host.flags.push("--log-keep=64KiB".into());
    }
    start_new(site).await?;

    site.traced = 2;
    site.stop(&[2]).await?;
    let end = site.status(0).await?["last_log_index"].as_u64();
    for _ in 0..6 {
        site.write(0, LARGE / 10).await?;
    }

    for host in site.untraced() {
        site.wait_for_status(host, |status| status["purged_index"].as_u64() > end).await?;
    }
    Ok(())
}

async fn prepare_truncation(site: &mut Site) -> Result<()> {
    start_new(site).await?;
    let leader = site.status(0).await?["leader"].as_u64().context("there is a leader")?;
    site.traced = usize::try_from(leader)? - 1;
    let client = site.client(site.traced)?;
    client.get("/readyz").await?.expect(200)?;

    for host in site.untraced() {
        site.hosts[host].process.signal(Signal::STOP)?;
    }
    let change = json!({"data": {UNCOMMITTED: ""}});
    let write = async { client.patch(&format!("{CONFIG_MAPS}/{LEDGER}"), &change).await };
    let has_tail = |status: &Value| status["last_log_index"].as_u64() > status["committed_index"].as_u64();
    tokio::select! {
        answer = write => anyhow::bail!("a leader without followers has answered: {answer:?}"),
        appended = site.wait_for_status(site.traced, has_tail) => appended?,
    }
    site.kill_all().await?;

    let others = site.untraced();
    site.start(&others).await?;
    site.write(others[0], 0).await
}

/// Damages the database `part` of one host, so that it needs the state of a peer.
async fn prepare_repair(site: &mut Site, part: &str) -> Result<()> {
    start_new(site).await?;
    site.traced = 2;
    site.stop(&[2]).await?;
    site.write(0, 0).await?;

    let data = site.traced_host().data();
    fs::remove_dir_all(data.join("snapshots"))?;
    let mut files = cluster_tests::files::walk(&data.join(part))?;
    files.retain(|file| file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"MANIFEST")));
    ensure!(!files.is_empty(), "the {part} has no manifest");
    Ok(files.iter().try_for_each(fs::remove_file)?)
}

async fn prepare_restore(scenario: Scenario, site: &mut Site) -> Result<()> {
    start_new(site).await?;
    let save = format!("backup save {}/backup.quilt", site.dir.display());
    until("a backup", || async { site.cli(0).run(&save).await }).await?;
    site.stop(&[0]).await?;

    if scenario == Scenario::Restore {
        fs::remove_dir_all(site.traced_host().data())?;
    }
    Ok(())
}

/// Restores the backup of an earlier release on all hosts. Their next start raises the level.
async fn prepare_new_level(site: &mut Site) -> Result<()> {
    let fixture = Path::new(EARLIER_RELEASE);
    for name in ["backup.quilt", "backup-root.key"] {
        fs::copy(fixture.join(name), site.dir.join(name))?;
    }
    let expected: Value = serde_json::from_slice(&fs::read(fixture.join("expected-backup.json"))?)?;
    fs::write(&site.admin_key, expected["credentials"]["admin"]["token"].as_str().context("an admin key")?)?;

    let dir = site.dir.display();
    let members = site.members(site.hosts.len());
    let mut line =
        format!("backup restore {dir}/backup.quilt --root-key={dir}/backup-root.key --initial-cluster={members}");
    for (id, host) in (1..).zip(&mut site.hosts) {
        host.run_command(&format!("{line} --id={id}")).await?;

        let output = host.process.output()?;
        if let Some((_, rest)) = output.split_once("with --epoch ") {
            line = format!("{line} --epoch={}", rest.lines().next().unwrap_or_default());
        }
    }
    Ok(())
}
