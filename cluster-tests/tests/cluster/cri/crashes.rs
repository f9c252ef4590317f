//! Kills the agent, its containerd or both at a random moment while Pods start, and again while they end. No Pod may
//! run twice, and afterwards the host has to be as it was.

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::wait::until;
use quilt_test_support::Rng;
use serde_json::json;

const PODS: usize = 2;

/// The scripts that kill the agent, containerd, or both.
const KILL_SCRIPTS: [&str; 3] = [
    "systemctl kill --signal=KILL quiltd-agent; systemctl restart quiltd-agent",
    "pkill -KILL -x containerd || true",
    "systemctl kill --signal=KILL quiltd-agent; pkill -KILL -x containerd || true; systemctl restart quiltd-agent",
];

/// Lists everything that a Pod has on its host: processes, containers, mounts, network links, addresses, cgroups, files
/// and nftables rules.
const INVENTORY: &str = r#"
    pgrep -a 'containerd-shim|pause|sleep|runc' | grep -v 'sleep infinity' | cut -d ' ' -f 2-
    ctr -a "$(find /run /var/lib/quilt-agent -name containerd.sock -print -quit)" -n k8s.io containers list -q
    findmnt -rn -o TARGET
    ip -o link | cut -d ' ' -f 2
    find /run /var/lib/quilt-agent -regex '.*/[0-9]+\.[0-9]+\.[0-9]+\.[0-9]+'
    find /sys/fs/cgroup -name '*pod*-*' -o -name '*pod*_*'
    ls /var/lib/quilt-agent/pods /var/lib/kubelet/pods
    # Hide what differs between two listings: the ports of the agent, which change with each start, and the expiring
    # set elements that the agent keeps renewing while it serves the API and DNS to Pods.
    nft list ruleset | sed -E '/ (10.244.0.1|10.96.0.1|10.96.0.10) expires /d; s/[0-9]{5}/PORT/g'"#;

/// Returns the manifest of the Pods. Each Pod has a network policy, a host port and a volume in memory, which all need
/// their own set-up and removal.
fn manifest() -> String {
    let pods = (0..PODS).map(|n| {
        let main = json!({"name": "main", "image": "nginx:1.21", "command": ["sleep", format!("100{n}")],
            "ports": [{"containerPort": 80, "hostPort": 8000 + n}],
            "volumeMounts": [{"name": "memory", "mountPath": "/memory", "subPath": "part"}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("pod-{n}")},
            "spec": {"nodeName": "host-1", "terminationGracePeriodSeconds": 1, "containers": [main],
                "volumes": [{"name": "memory", "emptyDir": {"medium": "Memory"}}]}})
    });
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny"},
        "spec": {"podSelector": {}}});
    json!({"apiVersion": "v1", "kind": "List", "items": pods.chain([policy]).collect::<Vec<_>>()}).to_string()
}

pub(super) async fn check(hosts: &Hosts, rounds: usize) -> Result<()> {
    let create = "kubectl apply -f pods.json";
    let ready = "kubectl wait --for=condition=Ready pods --all --timeout=3m";

    // The first Pods leave behind what all Pods share, such as their image, so the baseline is taken after they are
    // deleted.
    hosts.run(&format!("echo '{}' > pods.json; {create}; {ready}; kubectl delete pods --all", manifest())).await?;
    let before = until("the end of the first Pods", || async {
        let inventory = hosts.run_on(1, INVENTORY).await?;
        ensure!(!inventory.contains("shim"), "{inventory}");
        ensure!(!inventory.contains("dport 800"), "{inventory}");
        ensure!(!inventory.contains(". 800"), "{inventory}");
        Ok(inventory)
    });
    let before = before.await?;

    let mut rng = Rng::new(1);
    for round in 0..rounds {
        let victim = KILL_SCRIPTS[round % KILL_SCRIPTS.len()];
        let starting = rng.below(1_000);
        let ending = rng.below(3_000);
        let state = format!("round {round}, {starting} ms into the start and {ending} ms into the end: {victim}");
        println!("{state}");

        let kill = async |ms: u64| hosts.run_on(1, &format!("sleep {ms}e-3; {victim}")).await;
        hosts.run(create).await?;
        kill(starting).await?;
        hosts.run(ready).await.with_context(|| state.clone())?;
        until("each Pod runs once", || async {
            let running = hosts.run_on(1, "pgrep -af '^sleep 100' | cut -d ' ' -f 3 | sort | xargs").await?;
            let running: Vec<&str> = running.split_whitespace().collect();
            // A Pod that runs twice is wrong at any time, so panic instead of returning an error, which `until` would
            // retry.
            assert!(running.windows(2).all(|pair| pair[0] != pair[1]), "{state}: a Pod runs twice: {running:?}");
            ensure!(running.len() == PODS, "these run: {running:?}");
            Ok(())
        })
        .await?;

        hosts.run("kubectl delete pods --all --wait=false").await?;
        kill(ending).await?;
        hosts.run("kubectl wait --for=delete pods --all --timeout=3m").await.with_context(|| state.clone())?;
        until(&format!("the host is as before, {state}"), || async {
            let now = hosts.run_on(1, INVENTORY).await?;
            let left: Vec<&str> = now.lines().filter(|line| !before.lines().any(|other| other == *line)).collect();
            ensure!(left.is_empty(), "left: {left:#?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
