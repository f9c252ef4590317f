//! Tests the manual's pages that run containers, and `quiltd dev` with containers. These change the network of their
//! host, so they run on [`Hosts`], which are simulated in namespaces.

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::pages::{self, Block, Page};
use cluster_tests::rules;

pub(super) const README: &str = "README.md#containers-and-undo..";
pub(super) const NODES: &str = "docs/start/containers.md";

/// Prints everything on a host that containers change: links, routes, firewall rules, mounts, cgroups and processes.
const STATE: &str = "{ ip -brief link; ip -4 route; nft list ruleset; findmnt -rno TARGET; find /sys/fs/cgroup -type d
    pgrep -l -r R,S,D 'containerd|nginx|pause|httpd' || true; } | sort";

/// `start ARGUMENTS` runs `quiltd dev` until it is ready, with the output in `dev.log`.
const START: &str = r#"start() {
    rm -f dev.log
    quiltd dev --replicas 1 "$@" > dev.log 2>&1 & dev=$!
    until grep -qsx ready dev.log; do kill -0 $dev || { cat dev.log; exit 1; }; sleep 0.1; done
}"#;

/// Makes a host like a laptop: the firewall drops forwarded packets, as it does with Docker, and the DNS resolver is on
/// loopback. Only that resolver knows the name of the image registry.
const LAPTOP: &str = r#"iptables-nft -P FORWARD DROP
    echo nameserver 127.0.0.53 > /etc/resolv.conf
    echo 'mirrors: {docker.io: {endpoint: ["http://mirror.test:5000"]}}' > registries.yaml
    printf '.:53 {\n bind 127.0.0.53\n hosts {\n 10.0.0.254 mirror.test\n }\n}\n' > Corefile
    coredns > /dev/null 2>&1 &"#;

/// Runs the commands that `quiltd dev` prints, pulls an image, and kills first the agent and then `quiltd dev`.
const KILLED_RUN: &str = r#"start --runtime auto --agents 1 --dir /tmp/quilt --restart --registries-file registries.yaml
    . /tmp/quilt/env
    eval "$(grep -E '^  kubectl (create|expose)' dev.log | sed 's/--replicas=3//')"
    kubectl run demo --image demo:1
    kubectl wait --for=condition=Ready pod/demo --timeout=2m
    kubectl rollout status deployment nginx --timeout=2m
    hello() { eval "$(grep '^  curl' dev.log)" | grep 'nginx on nginx-'; }
    until hello; do sleep 0.2; done
    demo=$(kubectl get pod demo -o 'jsonpath={.status.podIP}')
    kubectl exec deployment/nginx -- curl -s --retry 9 --retry-connrefused "$demo:8080" | grep 'Hello from demo'
    kill -9 "$(cat /tmp/quilt/run/node-1.pid)"
    until kubectl exec deployment/nginx -- curl -fsS http://mirror.test:5000/v2/library/nginx/manifests/1.21; do sleep 0.2; done
    hello
    kill -9 $dev
    wait $dev || quiltd dev --clean-up"#;

const DEV_LOGS: &str = "tail -n 25 dev.log /tmp/quilt*/logs/node-*.log || true";

/// Continues the README: kills the leader, updates nginx through another replica, and asks its load balancer.
const FAILOVER: &str = r#"leader=$(quiltd status -o jsonpath={.leader})
    kill -9 "$(cat /tmp/quilt-cri/run/replica-$leader.pid)"
    kubectl config use-context "replica-$((leader % 3 + 1))"
    kubectl set image deployment nginx '*=nginx:1.22'
    kubectl rollout status deployment nginx > /dev/null
    address=$(kubectl get service nginx -o jsonpath='{.status.loadBalancer.ingress[0].ip}')
    curl -sI --retry 9 --retry-connrefused "http://$address" | grep HTTP
"#;

const FAILOVER_OUTPUT: &str = r#"Switched to context "replica-…".
    deployment.apps/nginx image updated
    HTTP/1.1 200 OK
"#;

/// Returns the README's example with containers, adapted to the simulated hosts, and with a failover at its end.
pub(crate) fn load_readme_with_failover() -> Result<Page> {
    let mut page = rules::on_hosts(pages::load(README)?);
    page.blocks.push(Block { text: FAILOVER.into(), output: Some(FAILOVER_OUTPUT.into()), ..Block::default() });
    Ok(page)
}

/// The README's nginx also survives a failover. Afterwards, Ctrl-C leaves nothing behind on the host.
#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_readme_serves_nginx() -> Result<()> {
    let hosts = Hosts::start(0).await?;
    // Wait until the image registry answers before taking the baseline, because its worker process starts in the
    // background and appears in `STATE`.
    hosts.run("curl -fsS 10.0.0.254:5000/v2/library/nginx/manifests/1.21").await?;
    let before = hosts.run(STATE).await?;

    if let Err(error) = hosts.follow(&load_readme_with_failover()?).await {
        return Err(error.context(hosts.run(DEV_LOGS).await?));
    }

    hosts.run("kill -INT $dev; while kill -0 $dev 2> /dev/null; do sleep 0.1; done").await?;
    let after = hosts.run(STATE).await?;
    ensure!(after == before, "before:\n{before}\nafter:\n{after}\n{}", hosts.run(DEV_LOGS).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn dev_passes_a_firewall_and_cleans_up_after_its_death() -> Result<()> {
    let hosts = Hosts::start(1).await?;
    hosts.run_on(1, LAPTOP).await?;
    let before = hosts.run_on(1, STATE).await?;

    if let Err(error) = hosts.run_on(1, &format!("{START}\n{KILLED_RUN}")).await {
        return Err(error.context(hosts.run_on(1, DEV_LOGS).await?));
    }

    let after = hosts.run_on(1, STATE).await?;
    ensure!(after == before, "before:\n{before}\nafter:\n{after}");

    let without = "rm /usr/bin/containerd /usr/sbin/nft; start --runtime auto --api-port 0 --http-port 0 --peer-port 0
        kill $dev; wait; cat dev.log";
    let printed = hosts.run_on(1, &format!("{START}\n{without}")).await?;
    let line = printed.lines().next().context("dev prints something")?;
    let cure = "apt-get install --no-install-recommends containerd nftables";
    ensure!(line.starts_with("Pods are processes"), "{printed}");
    ensure!(line.ends_with(cure), "{printed}");
    Ok(())
}

/// The page about nodes works. Afterwards, `quiltd agent reset` leaves nothing behind, with or without a drain.
#[tokio::test]
#[ignore = "needs root, nodes"]
async fn hosts_become_nodes_with_containers() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    let before = [(4, hosts.run_on(4, STATE).await?), (5, hosts.run_on(5, STATE).await?)];

    hosts.follow_page("docs/start/provisioning.md").await?;
    if let Err(error) = hosts.follow_page(NODES).await {
        return Err(error.context(hosts.logs(25).await));
    }

    // Wait for the Pods that replace those of host-5, because the page's `kubectl drain` has not waited for them.
    hosts.run("kubectl rollout status deployment nginx --timeout=3m").await?;

    let refused = hosts.run_on(4, "quiltd agent reset --yes || echo $?").await?;
    ensure!(refused == "5\n", "with a running agent: {refused}");

    let twice = "pgrep nginx; systemctl stop quiltd-agent; quiltd agent reset --yes; quiltd agent reset";
    let printed = hosts.run_on(4, twice).await?;
    ensure!(printed.ends_with("has no data of an agent\n"), "{printed}");

    for (n, before) in before {
        let after = hosts.run_on(n, STATE).await?;
        ensure!(after == before, "host-{n} before:\n{before}\nafter:\n{after}");
    }
    Ok(())
}
