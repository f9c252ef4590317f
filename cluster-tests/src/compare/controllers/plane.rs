//! [`ControlPlane`]: starts one side of the comparison of quiltd's controllers with those of Kubernetes, on free ports
//! of loopback.
//!
//! A side is either one replica of quiltd, or *upstream*: etcd, kube-apiserver, kube-controller-manager and
//! kube-scheduler.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use reqwest::Method;
use serde_json::json;

use crate::bench::servers::{raise_budget, stop_backups};
use crate::client::{CONFIG_MAPS, Client, Credential};
use crate::cluster::{Cluster, Plan, Shape, elements, free_address, text};
use crate::compare::read;
use crate::compare::server::Server;
use crate::wait::{LIMIT, until};

/// The feature gates of controllers that are off in Kubernetes 1.34, which upstream runs, and on in 1.36, which quiltd
/// implements.
const FEATURE_GATES: &str = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true,\
    HPAConfigurableTolerance=true,PodTopologyLabelsAdmission=true";

const UNTHROTTLED: &str = "--leader-elect=false --kube-api-qps=5000 --kube-api-burst=5000 --bind-address=127.0.0.1";

/// The flags of the controller manager. Its periods are shorter than the time without a change after which the
/// comparison assumes that the controllers are done.
const MANAGER_FLAGS: &str = "--use-service-account-credentials --root-ca-file=FILES/ca.crt
    --service-account-private-key-file=FILES/accounts.key --tls-cert-file=FILES/apiserver.crt
    --tls-private-key-file=FILES/apiserver.key --authorization-always-allow-paths=/metrics
    --flex-volume-plugin-dir=FILES/plugins --node-monitor-period=1s --horizontal-pod-autoscaler-sync-period=2s
    --cluster-signing-cert-file=FILES/ca.crt --cluster-signing-key-file=FILES/ca.key
    --pvclaimbinder-sync-period=2s --disabled-metrics=workqueue_queue_duration_seconds";

const LOCAL_CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/local-path";

/// A running control plane. Dropping it ends its processes and deletes their data.
pub(super) struct ControlPlane {
    pub client: Client,
    /// A client for the metrics of upstream's controller manager.
    metrics: Option<Client>,
    /// quiltd's process, if this is quiltd.
    cluster: Option<Cluster>,
    /// Upstream's processes, if this is upstream.
    _server: Option<Server>,
}

/// How many items a queue of the controller manager has been given, and has finished.
#[derive(Default)]
struct QueueCounts {
    added: f64,
    finished: f64,
}

impl ControlPlane {
    pub(super) async fn start_quiltd(program: &Path, webhook: SocketAddr, node_timeout_secs: u64) -> Result<Self> {
        let plan =
            Plan { program: Some(program.to_owned()), shape: Shape { replicas: 1, agents: 0 }, ..Plan::default() };
        let mut cluster = Cluster::launch(plan).await?;

        // `quiltd dev` does not have the flag that allows the webhook's address, so the replica is restarted with it.
        cluster.kill(1).await?;
        cluster.process_mut(1)?.arguments.push(format!("--webhook-allow={webhook}"));
        cluster.recover(&[1]).await?;
        raise_budget(&cluster, "default").await?;
        stop_backups(&cluster).await?;

        let client = cluster.admin(1)?;
        let clusters = cluster.tenant(1)?.get("/api/clusters").await?.expect(200)?;
        for id in elements(&clusters["clusters"]).map(|cluster| text(&cluster["id"])) {
            let timeout = json!({"node_timeout_secs": node_timeout_secs});
            client.patch(&format!("/api/admin/clusters/{id}"), &timeout).await?.expect(200)?;
        }

        // Upstream has no default StorageClass, so quiltd must not have one either.
        let undefault = json!({"metadata": {"annotations": {"storageclass.kubernetes.io/is-default-class": "false"}}});
        client.wait_for(LOCAL_CLASS, 200).await?;
        client.patch(LOCAL_CLASS, &undefault).await?.expect(200)?;

        Ok(Self { client, metrics: None, cluster: Some(cluster), _server: None })
    }

    pub(super) async fn start_upstream(programs: &Path, node_timeout_secs: u64) -> Result<Self> {
        let flags = [FEATURE_GATES, "--enable-priority-and-fairness=false", "--max-mutating-requests-inflight=0"];
        let mut server = Server::start_upstream(programs, &flags, &[]).await?;

        let address = free_address(1)?;
        let port = address.rsplit(':').next().unwrap_or_default();
        let manager = format!("{MANAGER_FLAGS} --secure-port={port} --node-monitor-grace-period={node_timeout_secs}s");
        for (name, flags) in [("kube-controller-manager", manager.as_str()), ("kube-scheduler", "--secure-port=0")] {
            server.start_component(programs, name, &format!("{FEATURE_GATES} {UNTHROTTLED} {flags}"))?;
        }

        let ca = read(&server.directory.path().join("ca.crt"))?;
        let metrics = Client::new(&format!("https://{address}"), &ca, Credential::None)?;
        let client = server.client.clone();

        // The garbage collector is the last controller to begin its work. Upstream is ready once it has deleted an
        // object whose owner is gone.
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"});
        let garbage = json!({"metadata": {"name": "garbage", "ownerReferences": [owner]}});
        client.post(CONFIG_MAPS, &garbage).await?.expect(201)?;
        let collected = client.wait_for(&format!("{}/garbage", CONFIG_MAPS), 404).await;
        server.check_processes()?;
        collected?;

        Ok(Self { client, metrics: Some(metrics), cluster: None, _server: Some(server) })
    }

    pub(super) const fn is_upstream(&self) -> bool {
        self.cluster.is_none()
    }

    /// Waits until each queue of upstream's controller manager has finished as many items as it has been given by now.
    pub(super) async fn wait_for_queues(&self) -> Result<()> {
        let Some(metrics) = &self.metrics else { return Ok(()) };
        let before = count_queued_items(metrics).await?;
        if before.values().all(|counts| counts.finished >= counts.added) {
            return Ok(());
        }

        until("the controller manager works off its queues", || async {
            tokio::time::sleep(super::stage::PULSE_PAUSE).await;
            for (queue, counts) in count_queued_items(metrics).await? {
                ensure!(before.get(&queue).is_none_or(|before| counts.finished >= before.added), "{queue}");
            }
            Ok(())
        })
        .await
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        if let Some(cluster) = self.cluster.take() {
            cluster.passed();
        }
    }
}

async fn count_queued_items(metrics: &Client) -> Result<BTreeMap<String, QueueCounts>> {
    let page = metrics.request(Method::GET, "/metrics").timeout(LIMIT).send().await?.error_for_status()?.text().await?;

    let mut queues: BTreeMap<String, QueueCounts> = BTreeMap::new();
    for line in page.lines() {
        let read = |metric: &str| line.strip_prefix(metric)?.rsplit_once(' ');
        if let Some((queue, count)) = read("workqueue_adds_total") {
            queues.entry(queue.to_owned()).or_default().added = count.parse()?;
        } else if let Some((queue, count)) = read("workqueue_work_duration_seconds_count") {
            queues.entry(queue.to_owned()).or_default().finished = count.parse()?;
        }
    }

    ensure!(!queues.is_empty(), "the controller manager has no metrics of its queues");
    Ok(queues)
}
