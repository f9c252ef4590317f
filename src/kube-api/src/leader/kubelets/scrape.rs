//! The leader asks every kubelet what its node and Pods use, as metrics-server does. The values go to the table in its
//! memory where those of agents are, for `kubectl top` and the autoscaler.
//!
//! Each kubelet has a task of its own. They share a limited number of connections, and those that were slow or failed the
//! last time have a separate pool, so that they only wait for each other.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Request, StatusCode};
use quilt_proto::ClusterId;
use quilt_proto::leader_service::HeartbeatsRequest;
use quilt_proto::usage::ReportedUsage;
use quilt_raft::ReadError;
use quilt_shares::Holder;
use quilt_values::well_known;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::metrics::Scrape;
use super::usage::{Meter, Pods};
use crate::access::authn::certificate_authority::certificates;
use crate::http::problem::Problem;
use crate::kubernetes::context::Api;
use crate::outbound::{KubeletEndpoint, unreachable};
use crate::store::{Head, NODES, PAGE, PODS, contains, corrupt, directory};

/// How long a kubelet may take for its whole response, and how long before it counts as slow.
const TIMEOUT: Duration = Duration::from_secs(10);
const SLOW: Duration = Duration::from_secs(2);
/// A round reads every cluster, and must not compete with the requests that have waited for a leader.
const FIRST_ROUND_AFTER: Duration = Duration::from_millis(500);
/// A container takes about a kilobyte.
const BODY_BYTES_MAX: usize = 4 << 20;

impl Api {
    /// As often as a kubelet measures.
    pub const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);

    /// Collects the usage of all kubelets every `interval` while this replica leads, until `stop` completes.
    pub async fn scrape_kubelets(self: Arc<Self>, interval: Duration, stop: impl Future<Output = ()> + Send) {
        self.replica.while_leading(stop, |_| follow_nodes(&self, interval)).await;
    }
}

/// Starts a task for each new kubelet. Never returns, and the tasks end when it is dropped.
async fn follow_nodes(api: &Arc<Api>, interval: Duration) {
    let mut tasks = JoinSet::new();
    let mut followed = HashSet::new();
    sleep(FIRST_ROUND_AFTER.min(interval)).await;
    loop {
        while let Some(Ok(ended)) = tasks.try_join_next() {
            followed.remove(&ended);
        }
        // What cannot be read now, as a cluster that is being deleted, is read in the next round.
        for cluster in directory::all(&api.replica.own_view()).unwrap_or_default() {
            for node in kubelets(api, &cluster.id).await.unwrap_or_default() {
                if followed.insert((cluster.id.clone(), node.clone())) {
                    let tenant = Holder::tenant(cluster.tenant_id.as_str());
                    tasks.spawn(
                        Kubelet { api: Arc::clone(api), cluster: cluster.id.clone(), node, tenant }.follow(interval),
                    );
                }
            }
        }
        sleep(interval).await;
    }
}

/// The names of the Nodes that seem to be those of kubelets. None of them is parsed.
async fn kubelets(api: &Api, cluster: &str) -> Result<Vec<String>, ReadError> {
    let mut found = Vec::new();
    let mut after = None;
    // Requests of this thread get their turn too.
    tokio::task::yield_now().await;
    let view = api.replica.own_view();
    let Some(prefix) = NODES.prefix(cluster) else { return Ok(found) };
    // No kubelet has a certificate of a cluster that has issued none.
    if certificates(&view, cluster)?.is_empty() {
        return Ok(found);
    }
    let of_agent = format!("\"{}\":\"true\"", well_known::AGENT);
    loop {
        let page = view.scan(&prefix, after.as_ref(), PAGE)?;
        for (key, record) in &page.records {
            if !contains(&record.value, of_agent.as_bytes()) && contains(&record.value, b"kubeletEndpoint") {
                found.push(key.parts().name.to_owned());
            }
        }
        match page.records.last() {
            Some((key, _)) if page.more => after = Some(key.clone()),
            _ => return Ok(found),
        }
        tokio::task::yield_now().await;
    }
}

struct Kubelet {
    api: Arc<Api>,
    cluster: String,
    node: String,
    tenant: Holder,
}

impl Kubelet {
    /// Scrapes until the Node is gone or announces no endpoint. Returns its cluster and name.
    async fn follow(self, interval: Duration) -> (String, String) {
        let mut meter = Meter::default();
        let mut is_slow = false;
        let mut has_failed = false;
        while let Some(endpoint) = self.endpoint() {
            let pools = &self.api.writer.outbound.pools;
            let pool = if is_slow { &pools.slow_scrapes } else { &pools.quick_scrapes };
            let claim = pool.take(&self.tenant, 1).await;
            let start = Instant::now();
            let result = timeout(TIMEOUT, Box::pin(self.scrape(&endpoint, &mut meter))).await;
            let result = result.unwrap_or_else(|_| Err(unreachable("it did not respond in time".to_owned())));
            drop(claim);
            if let Err(why) = &result
                && !has_failed
            {
                tracing::info!(cluster = %self.cluster, node = %self.node, %why, "no metrics from a kubelet");
            }
            has_failed = result.is_err();
            is_slow = has_failed || start.elapsed() > SLOW;
            sleep(interval).await;
        }
        (self.cluster, self.node)
    }

    fn endpoint(&self) -> Option<KubeletEndpoint> {
        let view = self.api.replica.own_view();
        let node = NODES.get(&view, &self.cluster, "", &self.node).ok()??;
        let endpoint = KubeletEndpoint::of(&view, &ClusterId(self.cluster.clone()), &node.value);
        endpoint.ok().filter(KubeletEndpoint::is_kubelet)
    }

    async fn scrape(&self, endpoint: &KubeletEndpoint, meter: &mut Meter) -> Result<(), Problem> {
        let (parts, body) =
            endpoint.send(&self.api.writer.outbound, Request::get("/metrics/resource")).await?.into_parts();
        let bytes = axum::body::to_bytes(Body::new(body), BODY_BYTES_MAX).await;
        let bytes = bytes.map_err(|error| unreachable(format!("reading its response failed: {error}")))?;
        let text = String::from_utf8_lossy(&bytes);
        if parts.status != StatusCode::OK {
            return Err(endpoint.refusal(parts.status, &text.chars().take(200).collect::<String>()));
        }
        let scrape = Scrape::parse(&text, self.api.replica.wall_ms());
        let node = scrape.node;
        let Some(usage) = meter.record(&node, self.own_pods(scrape)?) else { return Ok(()) };
        let usage = vec![ReportedUsage { cluster: self.cluster.clone(), node: self.node.clone(), usage }];
        // Without a heartbeat: only the kubelet itself can show that it reaches the control plane.
        let report = HeartbeatsRequest { usage, ..HeartbeatsRequest::default() };
        let _not_leading = self.api.replica.request_leader(&report, TIMEOUT).await;
        Ok(())
    }

    /// The containers of a scrape that the state has on this node. A kubelet names Pods without their uid.
    fn own_pods(&self, scrape: Scrape) -> Result<Pods, ReadError> {
        let view = self.api.replica.own_view();
        let mut found = Vec::new();
        for ((namespace, name), mut containers) in scrape.pods {
            let Some(key) = PODS.key(&self.cluster, &namespace, &name) else { continue };
            let Some(record) = view.get(&key)? else { continue };
            let Pod { metadata, spec } =
                serde_json::from_slice(&record.value).map_err(|error| corrupt(&key, &error))?;
            if spec.node_name == self.node {
                let all = [spec.containers, spec.init_containers, spec.ephemeral_containers];
                containers.retain(|name, _| all.iter().flatten().any(|container| container.name == *name));
                found.push((metadata.uid, containers));
            }
        }
        Ok(found)
    }
}

/// The part of a Pod that is needed here.
#[derive(Deserialize)]
struct Pod {
    metadata: Head,
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    node_name: String,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    ephemeral_containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    name: String,
}
