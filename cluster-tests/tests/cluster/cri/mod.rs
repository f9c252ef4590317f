//! Tests `quiltd agent` with real containers, on hosts that are simulated in namespaces. Replicas run on hosts 1 to 3,
//! started as the manual describes, and agents run on hosts 1 and 2. The submodules contain the checks, mostly as shell
//! scripts.
#![expect(clippy::print_stdout, reason = "a run shows its progress, and the logs if it fails")]

mod claims;
mod conformance;
mod crashes;
mod csi;
mod devices;
mod extensions;
mod faults;
mod features;
mod full_disk;
mod images;
mod isolation;
mod life;
mod network;
mod specification;
mod streams;
mod systemd;
mod tools;
mod volumes;
pub(crate) mod wireguard;

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;

const AGENTS: [u8; 2] = [1, 2];

/// Starts three hosts with a replica on each.
async fn boot() -> Result<Hosts> {
    let hosts = Hosts::start(3).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    Ok(hosts)
}

/// Starts the agents and runs a test. Prints the logs if that fails.
async fn with_agents(hosts: &Hosts, registries: &str, test: impl Future<Output = Result<()>>) -> Result<()> {
    let result = async {
        hosts.start_agents(&AGENTS, registries).await?;
        test.await
    }
    .await;

    if result.is_err() {
        let state = hosts.run("kubectl get pods -A -o wide --request-timeout 5s; kubectl events -A | tail -n 40").await;
        println!("{}\n{}", hosts.logs(25).await, state.unwrap_or_default());
    }
    result
}

/// Runs the script `start`, and then the script of each check, which has to print the text beside it. `prelude` is put
/// before every script.
async fn run_checks(hosts: &Hosts, prelude: &str, start: &str, checks: &[(&str, &str)]) -> Result<()> {
    hosts.run(&format!("{prelude}\n{start}")).await?;
    for &(script, expected) in checks {
        let printed = hosts.run(&format!("{prelude}\n{script}")).await?;
        ensure!(printed.trim() == expected, "{script}\nprinted {printed:?} instead of {expected:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_requests_of_the_specification_serve_nginx() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", specification::check(&hosts)).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn killed_agents_and_runtimes_leak_nothing() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", crashes::check(&hosts, 4)).await
}

#[tokio::test]
#[ignore = "takes a quarter of an hour; needs root, nodes"]
async fn nothing_leaks_through_long_outages() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", crashes::check(&hosts, 100)).await
}

/// These checks share their hosts. Each has its own Kubernetes namespace, and only the last injects a fault.
#[tokio::test]
#[ignore = "needs root, nodes"]
async fn containers_work_as_on_a_kubelet() -> Result<()> {
    let hosts = boot().await?;
    volumes::prepare(&hosts).await?;

    let checks = async {
        volumes::check(&hosts).await.context("volumes")?;
        isolation::check(&hosts).await.context("isolation")?;
        streams::check(&hosts).await.context("streams")?;
        life::check(&hosts).await.context("the life of Pods")?;
        extensions::check(&hosts).await.context("extensions of the API")
    };
    with_agents(&hosts, "", checks).await
}

/// The checks of tools and of device plugins share host-1, while the checks of features run on host-2.
#[tokio::test]
#[ignore = "needs root, nodes"]
async fn a_node_has_what_tools_and_plugins_expect() -> Result<()> {
    let hosts = boot().await?;

    let first = async {
        tools::check(&hosts).await.context("tools")?;
        devices::check(&hosts).await.context("device plugins")
    };
    let second = async { features::check(&hosts).await.context("features") };
    with_agents(&hosts, "", Box::pin(async { tokio::try_join!(first, second).map(drop) })).await
}

async fn check_storage(rounds: usize) -> Result<()> {
    let hosts = boot().await?;
    claims::prepare(&hosts).await?;

    let first = async { csi::check(&hosts, rounds).await.context("CSI") };
    let second = async { claims::check(&hosts).await.context("claims") };
    with_agents(&hosts, "", Box::pin(async { tokio::try_join!(first, second).map(drop) })).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn volumes_of_drivers_and_servers_are_mounted() -> Result<()> {
    check_storage(2).await
}

#[tokio::test]
#[ignore = "takes ten minutes; needs root, nodes"]
async fn no_mount_leaks_through_long_outages() -> Result<()> {
    check_storage(100).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_network_carries_traffic() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", network::check(&hosts)).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn faults_of_a_node_harm_no_pod_and_are_reported() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", faults::check(&hosts)).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn images_are_pulled_and_imported() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, &images::prepare(&hosts).await?, images::check(&hosts)).await
}

#[tokio::test]
#[ignore = "takes a minute; needs root, nodes"]
async fn full_disks_stop_no_write_in_the_long_form() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", full_disk::check(&hosts)).await
}
