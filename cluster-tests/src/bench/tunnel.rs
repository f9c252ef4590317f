//! Benchmarks the tunnels of agents: `kubectl cp` through a tunnel that another replica relays, beside the same copy to a
//! node that is dialled, and the memory of an idle tunnel.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::churn::sample::read_series;
use super::pairs::{Pair, Row};
use super::quilt::fleet::Fleet;
use super::servers::Servers;
use super::usage;
use crate::cluster::{Cluster, text};
use crate::hosts::Hosts;

/// The number of tunnels that are opened at once.
const OPENING: usize = 16;

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub megabytes: u32,
    pub pairs: usize,
    pub tunnels: usize,
}

/// Starts the Pods `relayed` and `dialled`. The agent of the first reaches only replica 1, and that of the second only a
/// proxy that passes no WebSockets. Copies go through replica 2.
const PREPARE: &str = r#"block() {
        ssh -n 10.0.0.$1 "nft 'add table ip site; add chain ip site out { type filter hook output priority 0; }
            add rule ip site out ip daddr $2 tcp dport 6443 reject'"
    }
    block 4 10.0.0.2-10.0.0.3
    block 5 10.0.0.1-10.0.0.3
    ssh 10.0.0.1 'mkdir -p /etc/nginx /var/lib/nginx; cat > /etc/nginx/nginx.conf; nginx &> /dev/null' <<'END'
user root;
error_log /var/log/nginx.log;
events {}
http {
    access_log off;
    server {
        listen 8443 ssl;
        ssl_certificate /var/lib/quiltd/tls/serving.crt;
        ssl_certificate_key /var/lib/quiltd/tls/serving.key;
        location / { proxy_pass https://10.0.0.1:6443; proxy_http_version 1.1; }
    }
}
END
    start-agents 4 < /dev/null
    QUILTD_ADDRESS=https://10.0.0.1:8443 start-agents 5 < /dev/null
    kubectl run relayed --image nginx:1.22 --overrides '{"spec": {"nodeName": "host-4"}}'
    kubectl run dialled --image nginx:1.22 --overrides '{"spec": {"nodeName": "host-5"}}'
    kubectl wait --for=condition=TunnelUnavailable node/host-5 --timeout=2m
    kubectl wait --for=condition=Ready pod/relayed pod/dialled --timeout=2m"#;

pub async fn measure_copies(plan: Plan) -> Result<Vec<Row>> {
    let hosts = Hosts::start(5).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    hosts.run(PREPARE).await?;
    hosts.run(&format!("head -c {}000000 /dev/urandom > large", plan.megabytes)).await?;

    let mut rows = Vec::new();
    for (name, files) in [("cp-to-pod", "large POD:/tmp/large"), ("cp-from-pod", "POD:/tmp/large copy")] {
        let copy = async |pod| {
            let begun = Instant::now();
            hosts.run(&format!("kubectl --context replica-2 cp {}", files.replace("POD", pod))).await?;
            anyhow::Ok(f64::from(plan.megabytes) / begun.elapsed().as_secs_f64())
        };

        let mut pairs = Vec::new();
        for _ in 0..plan.pairs {
            let peer = Some(copy("dialled").await?);
            pairs.push(Pair { ours: copy("relayed").await?, peer });
        }
        rows.extend(Row::of(name.to_owned(), "MB/s", &pairs));
    }

    hosts.run("cmp large copy").await?;
    Ok(rows)
}

/// Measures what the replicas allocate for tunnels that have never had a stream, with their TLS.
pub async fn measure_memory(plan: Plan) -> Result<Row> {
    usage::allow_connections(2 * plan.tunnels)?;
    let servers = Servers::quiltd(None, &std::env::temp_dir()).await?;
    let cluster = servers.cluster()?;
    let mut fleet = Fleet::new(cluster, &json!({"node_timeout_secs": 3_600})).await?;
    fleet.register(plan.tunnels).await?;
    servers.settled().await?;

    let before = add_up(cluster, "quiltd_allocator_allocated_bytes").await?;
    let opening = stream::iter(&fleet.nodes).map(|node| fleet.open_tunnel(node));
    let tunnels: Vec<_> = opening.buffered(OPENING).try_collect().await?;
    let after = add_up(cluster, "quiltd_allocator_allocated_bytes").await?;
    let open = add_up(cluster, "quiltd_tunnels").await?;
    ensure!(open >= tunnels.len() as f64, "the replicas have only {open} tunnels");

    servers.passed();
    Row::of("idle-memory".to_owned(), "kB", &[Pair { ours: (after - before) / open / 1e3, peer: None }])
        .context("no row")
}

/// Returns the sum of a metric on all replicas.
async fn add_up(cluster: &Cluster, metric: &str) -> Result<f64> {
    let mut sum = 0.0;
    for replica in cluster.ids() {
        let metrics = text(&cluster.admin(replica)?.wait_for("/metrics", 200).await?);
        sum += read_series(&metrics, metric)?.into_values().sum::<f64>();
    }
    Ok(sum)
}
