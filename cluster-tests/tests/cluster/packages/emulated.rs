//! Tests the packages for arm64 in an emulated machine. `cargo xtask dist --arch arm64 --test` runs this test.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::{binary, pages};

use super::SOURCES;
use crate::documentation::containers::load_readme_with_failover;
use crate::stored_data;

#[test]
#[ignore = "tests the packages of cargo xtask dist --arch arm64 --test; needs root"]
fn the_readme_works_on_arm64() -> Result<()> {
    let emulator = std::env::var_os("QUILTD_EMULATOR").context("run cargo xtask dist --arch arm64 --test")?;

    // The inputs are put beside the `quiltd` binary, because the emulated machine can read that directory.
    let inputs = tempfile::tempdir_in(binary::quiltd()?.parent().context("the program is in a directory")?)?;
    stored_data::unpack("0ee09c2", &inputs.path().join("released"))?;

    let blocks = load_readme_with_failover()?.blocks;
    let commands: String = blocks.iter().map(|block| block.text.as_str()).collect();
    // Use the demonstration images that are built into `quiltd dev`, because the emulated machine has no registry.
    let commands = commands.replace("nginx:1.21", "demo:1").replace("nginx:1.22", "demo:2");
    std::fs::write(inputs.path().join("readme.sh"), commands)?;

    // The timeout is measured by the emulated machine's clock, which runs at a quarter of the real speed.
    let output = Command::new(Path::new(SOURCES).join("scripts/vm"))
        .args(["timeout", "--foreground", "7m", "bash", "tests/cluster/packages/emulated.sh"])
        .arg(inputs.path())
        .env("QUILTD_NODE_PROGRAMS", emulator)
        .output()?;

    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).replace('\r', "");
    let shown: String = blocks.iter().filter_map(|block| block.output.as_deref()).collect();
    ensure!(output.status.success(), "{}, and printed:\n{printed}── The README shows:\n{shown}", output.status);
    ensure!(
        pages::matches_output(&format!("…\n{shown}…"), &printed),
        "{}, and printed:\n{printed}── The README shows:\n{shown}",
        output.status
    );
    Ok(())
}
