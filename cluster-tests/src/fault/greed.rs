//! The fault [`Greedy`]: a greedy tenant asks for a million large Pods, while a quiet tenant writes at a low rate.
//! Every replica must stay within its caps on memory and disk, the greedy tenant must learn why it gets no more Pods,
//! and the quiet tenant must be served as before.

use std::collections::HashMap;
use std::fmt::{self, Display, Formatter};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use procfs::FromRead;
use procfs::process::Status;
use quilt_test_support::Rng;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use super::obligation::Obligation;
use super::{Proof, TIMEOUT};
use crate::client::{CONFIG_MAPS, Credential, PODS};
use crate::cluster::{Cluster, condition, items, text};
use crate::oracle::Promise;
use crate::tenant::Tenant;

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// The quiet tenant writes at this interval, whether its last write was answered or not.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// How long the quiet tenant's latency is measured before the greedy tenant starts.
const BASELINE: Duration = Duration::from_secs(20);
/// The factor by which the quiet tenant's 99th percentile may exceed that of the baseline.
const SLOWER_MAX: u32 = 3;
/// Memory and disks are measured at every n-th write.
const WRITES_PER_SAMPLE: usize = 10;
/// The time within which the greedy tenant's Deployment must report that it gets no more Pods.
const STOPPED_WITHIN: Duration = Duration::from_secs(180);

/// The settings of the fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greed {
    /// The greedy tenant's budget in MiB, which limits the size of all its objects. With a budget, its Pods have 100 KB
    /// of environment variables. Without one they have 1,000 labels, which cost memory, and only the replicas'
    /// `--memory-limit` stops the tenant.
    pub budget_mib: Option<u64>,
    /// The size in MiB that no replica's data directory may exceed.
    pub disk_mib: u64,
    /// Whether the quiet tenant's latency and failed writes can fail the run. Judging them needs a host with nothing
    /// else to do.
    pub judges_speed: bool,
}

impl Display for Greed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.budget_mib {
            Some(mib) => write!(f, "a million large Pods of a tenant with {mib} MiB"),
            None => f.write_str("a million large Pods of a tenant without a budget"),
        }
    }
}

#[derive(Debug)]
pub struct Greedy {
    greed: Greed,
    /// The path of the greedy tenant in the operator's API.
    path: String,
    greedy: Tenant,
    quiet: Arc<Tenant>,
    baseline: Option<Observed>,
    observing: JoinHandle<Observed>,
    stop: oneshot::Sender<()>,
}

/// The measurements over one period.
#[derive(Debug, Default)]
struct Observed {
    /// The latencies of the quiet tenant's writes.
    latencies: Vec<Duration>,
    failures: Vec<String>,
    /// The most memory that any replica used.
    memory_mib: u64,
    /// The largest size of any replica's directory.
    disk_mib: u64,
}

impl Observed {
    fn p99(mut self) -> Duration {
        self.latencies.sort_unstable();
        self.latencies.get(self.latencies.len() * 99 / 100).copied().unwrap_or_default()
    }
}

/// Returns the anonymous memory of a process. Only this memory counts against the cap, since the kernel can reclaim the
/// pages of files.
fn anonymous_mib(process: u32) -> Option<u64> {
    let kib = Status::from_file(format!("/proc/{process}/status")).ok()?.rssanon?;
    Some(kib >> 10)
}

/// Returns the size of the files below a directory.
fn directory_bytes(directory: &Path) -> u64 {
    // Errors are ignored, since files come and go meanwhile.
    let files = crate::files::walk(directory).unwrap_or_default();
    let files = files.iter().filter_map(|file| file.metadata().ok());

    // Each inode counts once, since a snapshot has hard links to the SST files of the state machine.
    let sizes: HashMap<u64, u64> = files.map(|file| (file.ino(), file.len())).collect();
    sizes.values().sum()
}

/// Creates a tenant with one cluster. Returns the tenant's path in the operator's API, and its client.
async fn create_tenant(cluster: &Cluster, name: String) -> Result<(String, Tenant)> {
    let ids = cluster.running();
    let admin = cluster.admin(*ids.first().context("no replica runs")?)?;
    let created = admin.post("/api/admin/tenants", &json!({"name": name})).await?.expect(201)?;
    let key = Credential::ApiKey(text(&created["api_key"]));
    let clients = cluster.tenants(&ids)?.iter().map(|client| client.with(key.clone())).collect();

    let path = format!("/api/admin/tenants/{}", text(&created["tenant_id"]));
    Ok((path, Tenant::create(clients, &json!({})).await?))
}

/// Creates the Deployment `web`, whose Pods have these labels and environment variables.
async fn deploy(tenant: &Tenant, replicas: u32, mut labels: Map<String, Value>, variables: &Value) -> Result<()> {
    labels.insert("app".into(), "web".into());
    let container = json!({"name": "main", "image": "web", "env": variables});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": template});
    let deployment = json!({"metadata": {"name": "web"}, "spec": spec});
    tenant.next().post(&tenant.kubernetes_path(DEPLOYMENTS), &deployment).await?.expect(201).map(drop)
}

/// Writes as the quiet tenant and measures the replicas until `stop` completes. `replicas` has the pid and the
/// directory of each.
async fn observe(quiet: Arc<Tenant>, replicas: Vec<(u32, PathBuf)>, stop: impl Future) -> Observed {
    let mut observed = Observed::default();
    let mut writes = JoinSet::new();
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    tokio::pin!(stop);

    loop {
        tokio::select! {
            _ = &mut stop => break,
            _ = ticks.tick() => {}
        }

        let client = quiet.next().clone();
        let path = quiet.kubernetes_path(CONFIG_MAPS);
        writes.spawn(async move {
            let begun = Instant::now();
            client.post(&path, &json!({"metadata": {"generateName": "quiet-"}})).await?.expect(201)?;
            anyhow::Ok(begun.elapsed())
        });

        if writes.len() % WRITES_PER_SAMPLE == 0 {
            for (pid, directory) in &replicas {
                observed.disk_mib = observed.disk_mib.max(directory_bytes(directory) >> 20);
                observed.memory_mib = observed.memory_mib.max(anonymous_mib(*pid).unwrap_or(0));
            }
        }
    }

    for write in writes.join_all().await {
        match write {
            Ok(latency) => observed.latencies.push(latency),
            Err(error) => observed.failures.push(format!("{error:#}")),
        }
    }

    observed
}

impl Greedy {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, greed: Greed) -> Result<Self> {
        let (_, quiet) = create_tenant(cluster, format!("quiet-{}", rng.draw())).await?;
        let quiet = Arc::new(quiet);
        let (path, greedy) = create_tenant(cluster, format!("greedy-{}", rng.draw())).await?;

        let unlimited = json!({"bytes": -1, "objects": -1, "pods": -1});
        let budget = greed.budget_mib.map_or(unlimited, |mib| json!({"bytes": mib << 20}));
        cluster.admin(super::leader(cluster).await?)?.patch(&format!("{path}/budget"), &budget).await?.expect(200)?;

        let replica = |id| Ok((cluster.process(id)?.pid()?, cluster.replica(id)?.data_dir.clone()));
        let replicas = cluster.running().into_iter().map(replica).collect::<Result<Vec<_>>>()?;
        let mut baseline = None;
        if greed.judges_speed {
            baseline = Some(observe(Arc::clone(&quiet), replicas.clone(), tokio::time::sleep(BASELINE)).await);
        }
        let (stop, stopped) = oneshot::channel();
        let observing = tokio::spawn(observe(Arc::clone(&quiet), replicas, stopped));

        // The text is random, so that it hardly compresses.
        let mut random = || format!("{:016x}", rng.draw());
        if greed.budget_mib.is_some() {
            let variables = json!([{"name": "LARGE", "value": (0..6_250).map(|_| random()).collect::<String>()}]);
            deploy(&greedy, 1_000_000, Map::new(), &variables).await?;
        } else {
            deploy(&greedy, 1_000_000, (0..1_000).map(|_| (random(), "v".into())).collect(), &json!([])).await?;
        }

        Ok(Self { greed, path, greedy, quiet, baseline, observing, stop })
    }

    pub(super) async fn end(self, cluster: &Cluster) -> Result<Proof> {
        let Self { greed, path, greedy, quiet, baseline, observing, stop } = self;

        let wait_for_failure = || async {
            let web = greedy.next().get(&greedy.kubernetes_path(&format!("{DEPLOYMENTS}/web"))).await?.expect(200)?;
            ensure!(condition(&web, "ReplicaFailure"), "its status is {}", web["status"]);
            Ok(web["status"]["replicas"].as_u64().unwrap_or(0))
        };
        let obligation =
            Obligation::start(cluster, STOPPED_WITHIN, Promise::G19, "a greedy tenant is stopped, and told so")?;
        let mut proof =
            Proof::counted(obligation.until(wait_for_failure).await?, "Pods until the greedy tenant was stopped");

        deploy(&quiet, 2, Map::new(), &json!([])).await?;
        let has_pods = || async {
            let pods = quiet.next().get(&quiet.kubernetes_path(PODS)).await?.expect(200)?;
            ensure!(items(&pods).count() == 2, "it has {} of 2 Pods", items(&pods).count());
            Ok(())
        };
        Obligation::start(cluster, TIMEOUT, Promise::G19, "the controllers of a quiet tenant work")?
            .until(has_pods)
            .await?;

        drop(stop);
        let observed = observing.await?;

        let leader = super::leader(cluster).await?;
        let memory_mib: u64 = cluster.flag(leader, "memory-limit")?.trim_end_matches("MiB").parse()?;
        for (what, used, cap) in
            [("memory", observed.memory_mib, memory_mib), ("disk", observed.disk_mib, greed.disk_mib)]
        {
            let measured = format!("a replica used {used} of {cap} MiB of {what}");
            if used > cap {
                proof = proof.broken(Promise::G19, "a replica stays within its caps", &measured);
            }
            proof.took.push(measured);
        }

        if let Some(baseline) = baseline {
            if let Some(first) = observed.failures.first() {
                let explanation = format!("{} writes failed, the first with: {first}", observed.failures.len());
                proof = proof.broken(Promise::G19, "a quiet tenant is served", explanation);
            }
            let before = baseline.p99();
            let beside = observed.p99();
            let measured = format!("the quiet tenant's p99 went from {before:.1?} to {beside:.1?}");
            if beside > before * SLOWER_MAX {
                proof = proof.broken(Promise::G19, "a quiet tenant's p99 stays within 3 times", &measured);
            }
            proof.took.push(measured);
        }

        greedy.next().delete(&greedy.path("")).await?.expect(200)?;
        cluster.admin(leader)?.delete(&path).await?.expect(200)?;
        Ok(proof)
    }
}
