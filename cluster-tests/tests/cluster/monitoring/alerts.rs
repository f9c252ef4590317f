//! Tests the shipped alert rules with a real Prometheus: no alert fires for a healthy control plane, and each alert
//! fires for its fault.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client};
use cluster_tests::cluster::{Cluster, Shape, elements, free_address, text};
use cluster_tests::fault::shim::Clock;
use cluster_tests::wait::{LIMIT, until, within};
use regex::Regex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::prometheus::Prometheus;
use super::{DASHBOARD, RULES, wait_for_lines};

const SLOW_SYNC: Duration = Duration::from_millis(1_100);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, nodes"]
async fn each_alert_fires_for_its_fault() -> Result<()> {
    let rules = Regex::new(r"for: \w+")?.replace_all(RULES, "for: 0s").replace("[5m]", "[10s]");
    Box::pin(rehearse(&rules, "1s", 3, LIMIT)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about 20 minutes; needs root, nodes"]
async fn the_unchanged_rules_fire_too() -> Result<()> {
    Box::pin(rehearse(RULES, "15s", 10, Duration::from_secs(600))).await
}

/// Observes the alerts, and records which of them have fired.
struct Alerts {
    prometheus: Prometheus,
    /// How long an alert may take to reach a state.
    limit: Duration,
    fired: BTreeSet<String>,
}

impl Alerts {
    /// Waits until the alerts are in this state together.
    async fn wait_for(&self, names: &[&str], state: &str) -> Result<()> {
        within(self.limit, &format!("{names:?} are {state}"), || async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let rules = self.prometheus.rules().await?;
            for name in names {
                let rule = rules.iter().find(|rule| rule["name"] == *name).context("there is no such rule")?;
                ensure!(rule["state"] == state, "{rule}");
                ensure!(!rule["alerts"].to_string().contains("error expanding"), "{rule}");
            }
            Ok(())
        })
        .await
    }

    /// Checks that the alerts are inactive, causes the fault, and waits until they fire. Returns the fault's result.
    async fn fire<T>(&mut self, names: &[&str], fault: impl Future<Output = Result<T>>) -> Result<T> {
        self.wait_for(names, "inactive").await?;
        let result = fault.await?;
        self.wait_for(names, "firing").await?;
        self.fired.extend(names.iter().map(ToString::to_string));
        Ok(result)
    }
}

/// Keeps the control plane healthy for `healthy_scrapes` scrapes, and then causes the fault of every alert.
async fn rehearse(rules: &str, interval: &str, healthy_scrapes: u32, limit: Duration) -> Result<()> {
    let (mut cluster, targets) = start().await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;

    let mut writer = JoinSet::new();
    writer.spawn(keep_writing(admin.clone()));
    let _watch = admin.request(Method::GET, "/api/v1/nodes?watch=true").send().await?;
    cli.run("tenant budget set default --objects 1000000").await?;
    cli.run("operator snapshot take").await?;

    let prometheus = Prometheus::start(&cluster, &targets, rules, interval)?;
    within(limit, "all replicas are scraped", || async {
        ensure!(prometheus.query(&format!("sum_over_time(up[1h]) >= {healthy_scrapes}")).await?.len() == 3);
        Ok(())
    })
    .await?;
    check_dashboard(&prometheus).await?;

    let all: BTreeSet<String> =
        until("it has rules", || prometheus.rules()).await?.iter().map(|rule| text(&rule["name"])).collect();
    let mut alerts = Alerts { prometheus, limit, fired: BTreeSet::new() };
    alerts.wait_for(&all.iter().map(String::as_str).collect::<Vec<_>>(), "inactive").await?;

    // No alert may have fired so far. This is checked only with the unchanged rules, because rules with shortened
    // durations also fire when a busy host stalls for a moment.
    let fired = alerts.prometheus.query(r#"last_over_time(ALERTS{alertstate="firing"}[1h])"#).await?;
    ensure!(fired.is_empty() || rules != RULES, "without a fault: {fired:?}");

    // Create this PersistentVolumeClaim early, since its backup is overdue only after a minute. The leadership
    // transfers below must not delay the claim's alerts.
    let claim_alerts = ["QuiltdVolumeBackupsOverdue", "QuiltdVolumeBackupsUnverified"];
    create_claim_without_backups(&admin).await?;

    // These faults are independent, so they are caused together.
    let faults = async {
        for _ in 0..7 {
            until("another replica leads", || cli.run("operator raft transfer-leadership")).await?;
        }
        cli.run("tenant budget set default --clusters 1").await?;

        let backups = cluster.replica(2)?.data_dir.join("backups");
        let _may_be_missing = std::fs::remove_dir_all(&backups);
        std::fs::write(backups, "no directory")?;
        cli.run("operator snapshot schedule --every 2s").await?;
        cluster.loaded_shim(3)?.set_clock(Some(Clock::Jump(-60)))
    };

    alerts
        .fire(&["QuiltdLeaderFlapping", "QuiltdTenantNearBudget", "QuiltdBackupsFailing", "QuiltdClockWrong"], faults)
        .await?;
    cli.run("operator snapshot schedule --every 1h").await?;
    cluster.shim(3)?.heal()?;

    let slow_down = async |ids: &[u16], by| ids.iter().try_for_each(|id| cluster.loaded_shim(*id)?.slow_syncs(by));
    alerts.fire(&["QuiltdDiskSlow"], slow_down(&[2], Duration::from_millis(400))).await?;
    alerts.fire(&["QuiltdRequestsSlow"], slow_down(&[1, 2, 3], SLOW_SYNC)).await?;
    check_slow_request(&cluster).await?;
    slow_down(&[1, 2, 3], Duration::ZERO).await?;

    alerts.wait_for(&claim_alerts, "firing").await?;
    alerts.fired.extend(claim_alerts.map(str::to_owned));
    check_status_at_risk(&cluster).await?;

    let pipes = alerts.fire(&["QuiltdWriteStall"], stall_log(&cluster, 3)).await?;
    // After 30 s of a write stall, the replica exits by itself.
    if cluster.process_mut(3)?.ended()?.is_none() {
        cluster.kill(3).await?;
    }
    for pipe in &pipes {
        std::fs::remove_file(pipe)?;
    }
    cluster.recover(&[3]).await?;

    alerts.fire(&["QuiltdReplicaDown", "QuiltdDegraded"], cluster.kill(3)).await?;
    alerts.fire(&["QuiltdNoLeader", "QuiltdRequestErrors"], cluster.kill(2)).await?;
    admin.get("/metrics").await?.expect(200)?;
    cluster.recover(&[2]).await?;

    install_expiring_certificate(&cluster, 3)?;
    let disk = alerts
        .fire(&["QuiltdCertificateExpiring", "QuiltdDiskLow"], async { start_on_small_disk(&mut cluster, 3) })
        .await?;
    alerts.wait_for(&["QuiltdReplicaDown", "QuiltdDegraded", "QuiltdNoLeader", "QuiltdClockWrong"], "inactive").await?;

    let fill = async {
        let file = std::fs::File::create(disk.join("filler"))?;
        let room = rustix::fs::statvfs(&disk)?;
        let bytes = room.f_bavail.saturating_sub(room.f_blocks * 6 / 10) * room.f_frsize;
        Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
    };
    alerts.fire(&["QuiltdDiskFull"], fill).await?;
    std::fs::remove_file(disk.join("filler"))?;
    alerts.wait_for(&["QuiltdDiskFull"], "inactive").await?;

    alerts.fire(&["QuiltdAlarm"], until("it is removed", || cli.run("operator raft remove 3 --yes"))).await?;

    ensure!(alerts.fired == all, "no fault is made for {:?}", all.difference(&alerts.fired));

    drop(alerts);
    cluster.passed();
    Ok(())
}

/// Starts three replicas whose disks and clocks can be broken. Also returns their `--metrics-listen` addresses.
async fn start() -> Result<(Cluster, Vec<String>)> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    cluster.admin(1)?.create_config_map("counter").await?;

    let ids = cluster.ids();
    let mut targets = Vec::new();
    cluster.kill_all(&ids).await?;
    for id in &ids {
        let address = free_address(1)?;
        cluster.process_mut(*id)?.arguments.push(format!("--metrics-listen={address}"));
        cluster.attach_shim(*id, &binary::shim()?)?;
        targets.push(address);
    }

    cluster.recover(&ids).await?;
    Ok((cluster, targets))
}

async fn keep_writing(client: Client) {
    for count in 0..u64::MAX {
        let change = json!({"data": {"count": count.to_string()}});
        let _may_fail = client.patch(&format!("{CONFIG_MAPS}/counter?timeout=5s"), &change).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Creates a claim that asks for backups and never gets one: its volume belongs to a CSI driver, whose volumes quiltd
/// does not back up.
///
/// An annotation of the volume also reports damaged backups.
async fn create_claim_without_backups(admin: &Client) -> Result<()> {
    let modes = json!(["ReadWriteOnce"]);
    let size = json!({"storage": "1Mi"});
    let volume = json!({
        "metadata": {"name": "data", "annotations": {"volumes.quilt.sh/status": r#"{"is_damaged": true}"#}},
        "spec": {"accessModes": modes, "capacity": size, "csi": {"driver": "disks.example.com", "volumeHandle": "data"}},
    });
    let claim = json!({
        "metadata": {"name": "data", "annotations": {"volumes.quilt.sh/backup-every": "10s"}},
        "spec": {"accessModes": modes, "resources": {"requests": size}, "storageClassName": ""},
    });

    admin.post("/api/v1/persistentvolumes", &volume).await?.expect(201)?;
    admin.post("/api/v1/namespaces/default/persistentvolumeclaims", &claim).await?.expect(201).map(drop)
}

/// Checks that every replica's status names the claim without backups, and that `quiltd status --wait` succeeds in
/// spite of that alarm.
async fn check_status_at_risk(cluster: &Cluster) -> Result<()> {
    for id in cluster.ids() {
        let cli = Cli::of(cluster, id)?;
        until("the status names the claim", || async {
            let status = cli.run("status --wait").await?;
            let is_named =
                status.contains("alarm: claim default/data of cluster default (default) has no good backup yet");
            ensure!(status.starts_with("at risk: "), "{status}");
            ensure!(is_named, "{status}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Checks that every panel of the dashboard has data.
async fn check_dashboard(prometheus: &Prometheus) -> Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let targets: Vec<_> = elements(&dashboard["panels"]).flat_map(|panel| elements(&panel["targets"])).collect();
    ensure!(!targets.is_empty());

    for target in targets {
        let expression = text(&target["expr"]).replace("$job", "quiltd").replace("$__rate_interval", "1m");
        until(&expression, || async { prometheus.query(&expression).await?.pop().context("no data") }).await?;
    }
    Ok(())
}

/// Checks that, while disks are slow, the log says that a write has waited for the disks.
async fn check_slow_request(cluster: &Cluster) -> Result<()> {
    let admin = cluster.admin(1)?;
    // Retry, because a write during an election spends its time in another stage than the disk sync.
    until("a slow write is logged", || async {
        let request = admin.request(Method::POST, CONFIG_MAPS).json(&json!({"metadata": {"generateName": "slow-"}}));
        let response = request.send().await?;
        let log = cluster.log(1)?;
        let id = response.headers()["audit-id"].to_str()?;

        let line: Value =
            serde_json::from_str(log.lines().find(|line| line.contains(id)).context("no line has its id")?)?;
        ensure!(line["message"] == "slow request", "{line}");
        ensure!(line["path"] == CONFIG_MAPS, "{line}");
        ensure!(line["code"] == 201, "{line}");
        ensure!(line["sync_ms"].as_u64().map(Duration::from_millis) >= Some(SLOW_SYNC), "{line}");
        ensure!(line["total_ms"].as_u64() >= line["sync_ms"].as_u64(), "{line}");
        Ok(())
    })
    .await
}

/// Makes RocksDB stall the writes to a replica's Raft log, and waits for the alarm. It creates named pipes with the
/// names of the next SST files, so that a flush blocks when it opens its file. Returns these pipes.
async fn stall_log(cluster: &Cluster, id: u16) -> Result<Vec<PathBuf>> {
    let log_dir = cluster.replica(id)?.data_dir.join("log");
    let tables = (1..200).map(|number| log_dir.join(format!("{number:06}.sst")));
    let pipes: Vec<PathBuf> = tables.filter(|path| !path.exists()).collect();
    for pipe in &pipes {
        rustix::fs::mkfifoat(rustix::fs::CWD, pipe, rustix::fs::Mode::RWXU)?;
    }

    // These writes fill both memtables.
    let admin = cluster.admin(1)?;
    let large = json!({"metadata": {"generateName": "large-"}, "data": {"a": "a".repeat(1_000_000)}});
    for _ in 0..22 {
        until("a large object is written", || async { admin.post(CONFIG_MAPS, &large).await?.expect(201) }).await?;
    }

    let lines = [
        r#"quiltd_rocksdb_writes_stopped{database="log"} 1"#,
        r#"quiltd_rocksdb_writes_stopped{database="state"} 0"#,
        r#"quiltd_rocksdb_waiting_memtables{database="log"} 2"#,
        r#"quiltd_alarm{kind="write_stall"} 1"#,
    ];
    wait_for_lines(&cluster.admin(id)?, "/metrics", &lines).await?;
    Ok(pipes)
}

/// Gives a replica a certificate that expires in ten days. It is self-signed, so the replica does not renew it.
fn install_expiring_certificate(cluster: &Cluster, id: u16) -> Result<()> {
    let tls = cluster.replica(id)?.data_dir.join("tls");
    let key = rcgen::KeyPair::from_pem(&std::fs::read_to_string(tls.join("serving.key"))?)?;
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?;
    params.not_after = (SystemTime::now() + Duration::from_secs(10 * 86_400)).into();
    Ok(std::fs::write(tls.join("serving.crt"), params.self_signed(&key)?.pem())?)
}

/// Starts a replica with its data on a file system that only its process has. Returns a path that leads there.
fn start_on_small_disk(cluster: &mut Cluster, id: u16) -> Result<PathBuf> {
    const SCRIPT: &str = r#"cd "$0" && mount -t tmpfs -o size=768m,mode=700 tmpfs "$0" && cp -a . "$0" && exec "$@""#;
    ensure!(rustix::process::geteuid().is_root(), "this test needs root, to mount a small file system");

    let data_dir = cluster.replica(id)?.data_dir.display().to_string();
    let process = cluster.process_mut(id)?;
    process.wrap("unshare", &["--mount", "sh", "-c", SCRIPT, &data_dir]);
    process.environment.remove("LD_PRELOAD");
    Ok(format!("/proc/{}/root{data_dir}", process.start()?).into())
}
