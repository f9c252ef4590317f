//! The leader asks every kubelet what its node and Pods use, as metrics-server does.
//!
//! The values go into a table in the leader's memory, for `kubectl top` and the autoscaler. *Agents*, this project's
//! alternative to the kubelet, are not asked: they report their values to the same table themselves.
//!
//! Each kubelet has a task of its own. The tasks share a limited number of connections. Kubelets that were slow or
//! failed the last time use a separate pool of connections, so that they only wait for each other.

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
use super::usage::{Pods, UsageMeter};
use crate::access::authn::certificate_authority::certificates;
use crate::http::problem::Problem;
use crate::kubernetes::context::Api;
use crate::outbound::{KubeletEndpoint, unreachable};
use crate::store::{Head, NODES, PAGE, PODS, contains, corrupt, directory};

/// How long a kubelet may take for its whole response.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A kubelet that takes longer counts as slow.
const SLOW: Duration = Duration::from_secs(2);
/// The delay before a new leader first searches for kubelets. That search reads every cluster, and must not compete
/// with the requests that have queued up during the election.
const FIRST_ROUND_AFTER: Duration = Duration::from_millis(500);
/// The largest response. Each container takes about a kilobyte.
const BODY_BYTES_MAX: usize = 4 << 20;

impl Api {
    /// The time between two scrapes, which is how often a kubelet measures.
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

        // A cluster that cannot be read now, such as one that is being deleted, is tried again in the next iteration.
        for cluster in directory::all(&api.replica.own_view()).unwrap_or_default() {
            for node in list_kubelets(api, &cluster.id).await.unwrap_or_default() {
                let is_new = followed.insert((cluster.id.clone(), node.clone()));
                if is_new {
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

/// Returns the names of the Nodes that seem to be run by kubelets, by searching their bytes without parsing them.
async fn list_kubelets(api: &Api, cluster: &str) -> Result<Vec<String>, ReadError> {
    let mut found = Vec::new();
    let mut after = None;

    // Yields, so that the requests on this thread can run too.
    tokio::task::yield_now().await;
    let view = api.replica.own_view();
    let Some(prefix) = NODES.prefix(cluster) else { return Ok(found) };
    // Skip a cluster that has no certificate authority, since none of its kubelets can have a valid certificate.
    if certificates(&view, cluster)?.is_empty() {
        return Ok(found);
    }

    let agent_label = format!("\"{}\":\"true\"", well_known::AGENT);
    loop {
        let page = view.scan(&prefix, after.as_ref(), PAGE)?;
        for (key, record) in &page.records {
            if !contains(&record.value, agent_label.as_bytes()) && contains(&record.value, b"kubeletEndpoint") {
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
        let mut meter = UsageMeter::default();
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
        let endpoint = KubeletEndpoint::for_node(&view, &ClusterId(self.cluster.clone()), &node.value);
        endpoint.ok().filter(KubeletEndpoint::is_kubelet)
    }

    async fn scrape(&self, endpoint: &KubeletEndpoint, meter: &mut UsageMeter) -> Result<(), Problem> {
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
        // This type of request also carries the heartbeats of agents. No heartbeat is added for the kubelet, because a
        // successful scrape does not show that the kubelet can reach the control plane.
        let report = HeartbeatsRequest { usage, ..HeartbeatsRequest::default() };
        let _not_leading = self.api.replica.request_leader(&report, TIMEOUT).await;
        Ok(())
    }

    /// Returns the scraped containers of those Pods that are bound to this node, with the uid of each Pod. The uid is
    /// read from the stored Pod, because a kubelet's metrics have only the Pod's name.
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
