//! Real containers on `quiltd agent`: replicas on hosts 1 to 3 as the manual starts them, and agents beside the first two.
#![expect(clippy::print_stdout, reason = "a run shows its progress, and the logs if it fails")]

mod crashes;
mod extensions;
mod images;
mod isolation;
mod life;
mod network;
mod specification;
mod streams;
mod volumes;

use anyhow::{Result, ensure};
use cluster_tests::hosts::Hosts;

const AGENTS: [u8; 2] = [1, 2];

async fn boot() -> Result<Hosts> {
    let hosts = Hosts::start(3).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    Ok(hosts)
}

/// Starts the agents and runs a test. Prints the logs if that fails.
async fn with_agents(hosts: &Hosts, registries: &str, test: impl Future<Output = Result<()>>) -> Result<()> {
    let result = async { hosts.start_agents(&AGENTS, registries).await.map(|()| test)?.await }.await;
    if result.is_err() {
        let state = hosts.run("kubectl get pods -A -o wide --request-timeout 5s; kubectl events -A | tail -n 40").await;
        println!("{}\n{}", hosts.logs(25).await, state.unwrap_or_default());
    }
    result
}

/// Runs `start`, and then each script, which has to print the text beside it. All begin with `prelude`.
async fn run_checks(hosts: &Hosts, prelude: &str, start: &str, checks: &[(&str, &str)]) -> Result<()> {
    hosts.run(&format!("{prelude}\n{start}")).await?;
    for &(script, expected) in checks {
        let printed = hosts.run(&format!("{prelude}\n{script}")).await?;
        ensure!(printed.trim() == expected, "{script}\nprinted {printed:?} instead of {expected:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_requests_of_the_specification_serve_nginx() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", specification::check(&hosts)).await
}

#[tokio::test]
async fn killed_agents_and_runtimes_leak_nothing() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", crashes::check(&hosts, 4)).await
}

#[tokio::test]
#[ignore = "takes a quarter of an hour"]
async fn nothing_leaks_through_long_outages() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", crashes::check(&hosts, 100)).await
}

#[tokio::test]
async fn pods_live_and_end() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", life::check(&hosts)).await
}

#[tokio::test]
async fn kubectl_reaches_containers() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", streams::check(&hosts)).await
}

#[tokio::test]
async fn containers_extend_the_api() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", extensions::check(&hosts)).await
}

#[tokio::test]
async fn volumes_are_mounted() -> Result<()> {
    let hosts = boot().await?;
    volumes::prepare(&hosts).await?;
    with_agents(&hosts, "", volumes::check(&hosts)).await
}

#[tokio::test]
async fn containers_are_isolated() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", isolation::check(&hosts)).await
}

#[tokio::test]
async fn the_network_carries_traffic() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", network::check(&hosts)).await
}

#[tokio::test]
async fn images_are_pulled_and_imported() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, &images::prepare(&hosts).await?, images::check(&hosts)).await
}
