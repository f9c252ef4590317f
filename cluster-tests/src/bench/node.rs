//! Benchmarks a node with real containers: first with `quiltd agent`, and then with upstream's kubelet, kube-proxy and
//! CoreDNS.
//!
//! Both run on simulated hosts (Linux namespaces) with the same containerd and three replicas of quiltd. The script
//! `cluster-tests/src/hosts/bin/measure-node` does each step and prints its figures.

use std::time::Duration;

use anyhow::{Context, Result};

use super::pairs::{Pair, Row};
use crate::hosts::Hosts;

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub pods: u32,
    pub services: u32,
    /// How often the start of one Pod and the change of one endpoint are measured.
    pub repetitions: usize,
    /// How long the idle node is measured.
    pub idle: Duration,
    /// Whether the kubelet is measured too.
    pub has_peer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Agent,
    Kubelet,
}

/// A script that removes what the commands of `docs/start/kubelets.md` have deployed, except for one CoreDNS on the
/// measured node.
const AFTER_KUBELETS_PAGE: &str = r#"kubectl delete deployment/nginx-deployment service/nginx-service
    kubectl patch deployment coredns -n kube-system \
        -p '{"spec": {"replicas": 1, "template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": "host-4"}}}}}'
    kubectl rollout status deployment coredns -n kube-system"#;

pub async fn run(plan: Plan) -> Result<Vec<Row>> {
    let ours = measure(plan, Side::Agent).await.context("the agent")?;
    let peer = if plan.has_peer { Some(measure(plan, Side::Kubelet).await.context("the kubelet")?) } else { None };

    let Plan { pods, services, .. } = plan;
    let rows = [
        ("ready/1p".to_owned(), "ms"),
        (format!("ready/{pods}p"), "ms"),
        (format!("idle-cpu/{pods}p"), "% of a core"),
        (format!("idle-rss/{pods}p"), "MiB"),
        (format!("endpoint-change/{services}s"), "ms"),
    ];

    let rows = rows.into_iter().zip(ours).enumerate().filter_map(|(row, ((name, unit), values))| {
        let pair = |(index, ours)| Pair { ours, peer: peer.as_ref().map(|peer| peer[row][index]) };
        Row::of(name, unit, &values.into_iter().enumerate().map(pair).collect::<Vec<_>>())
    });
    Ok(rows.collect())
}

/// Measures the node with either the agent or the kubelet, and returns the values of each of the five rows of the
/// result.
async fn measure(plan: Plan, side: Side) -> Result<[Vec<f64>; 5]> {
    let hosts = Hosts::start(6).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    let (api, programs) = if side == Side::Agent {
        hosts.start_agents(&[4, 5], "").await?;
        ("https://10.0.0.1:6443 cp/admin.key", "^/usr/local/bin/quiltd agent")
    } else {
        hosts.follow_page("docs/start/kubelets.md").await?;
        hosts.run(AFTER_KUBELETS_PAGE).await?;
        ("https://10.0.0.1:6443/clusters/$cluster acme.key", "^/usr/local/bin/(kubelet|kube-proxy|coredns)")
    };

    let step = async |step: &str| -> Result<Vec<f64>> {
        let printed = hosts.run(&format!("measure-node {api} {step}")).await?;
        printed.split_whitespace().map(|word| word.parse().with_context(|| format!("{step}: {printed}"))).collect()
    };
    let milliseconds = async |name: &str| step(name).await?.first().map(|us| us / 1e3).context("no figure");
    let settle = "kubectl delete pods --all; sleep 3";

    // The first Pod is not measured, since it has to pull the image.
    step("pods 1").await?;
    let mut single = Vec::new();
    for _ in 0..plan.repetitions {
        single.push(milliseconds("pods 1").await?);
    }

    hosts.run(settle).await?;
    let many = milliseconds(&format!("pods {}", plan.pods)).await?;
    tokio::time::sleep(plan.idle / 4).await;
    let idle = step(&format!("idle {} '{programs}'", plan.idle.as_secs())).await?;
    let [ticks, kib] = idle[..].try_into().context("expected ticks and KiB")?;
    hosts.run(settle).await?;

    step(&format!("services {}", plan.services)).await?;
    // The first change of an endpoint is not measured, since it waits until the node has the rules of all Services.
    step("endpoint two").await?;
    let mut changes = Vec::new();
    for pod in ["one", "two"].iter().cycle().take(plan.repetitions) {
        changes.push(milliseconds(&format!("endpoint {pod}")).await?);
    }

    // A tick is a hundredth of a second of CPU time, so ticks per second are percent of a core.
    Ok([single, vec![many], vec![ticks / plan.idle.as_secs_f64()], vec![kib / 1024.0], changes])
}
