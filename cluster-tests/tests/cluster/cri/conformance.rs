//! Runs the scripts in `cluster-tests/conformance/`, which check the behaviours that Kubernetes has added to its
//! conformance suite since Kubernetes 1.20.

use std::process::Command;

use anyhow::{Result, ensure};

use super::{boot, with_agents};

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn later_behaviours_hold() -> Result<()> {
    check("").await
}

#[tokio::test]
#[ignore = "takes six minutes; needs root, nodes"]
async fn later_behaviours_hold_in_their_long_form() -> Result<()> {
    check("--long").await
}

#[tokio::test]
#[ignore = "the part of later_behaviours_hold that cargo xtask vm runs; needs root, nodes"]
async fn the_behaviours_of_nodes_hold() -> Result<()> {
    check("^node/").await
}

/// Copies the scripts to the hosts, and runs `conformance/run` with these options.
async fn check(options: &str) -> Result<()> {
    let hosts = boot().await?;
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/conformance");
    let home = format!("/proc/{}/root/root", hosts.pid());
    ensure!(Command::new("cp").args(["-r", scripts, &home]).status()?.success(), "cannot copy {scripts}");

    let run = async {
        // The suite runs in the background and is polled, since it may exceed the time limit of one script.
        hosts.run(&format!("(conformance/run {options} && touch passed || true; touch ended) &> report &")).await?;
        let poll = "timeout 100 sh -c 'until [ -e ended ]; do sleep 0.5; done' || echo runs";
        while hosts.run(poll).await?.contains("runs") {}

        let report = hosts.run("cat report; [ -e passed ]").await?;
        println!("{report}");
        anyhow::Ok(())
    };
    with_agents(&hosts, "", run).await
}
