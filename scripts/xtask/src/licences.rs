//! `cargo xtask licences`: checks the licences, bans and duplicate versions of external crates against `deny.toml`,
//! with cargo-deny. Once cargo-deny and the crates are downloaded, the check needs no network.

use std::path::PathBuf;

use anyhow::Result;
use quilt_build::command;

use crate::workspace::Workspace;
use crate::{conda, runner};

const CARGO_DENY: &str = "cargo-deny==0.19.0";

/// Installs cargo-deny into the cache, unless it is there. Returns the path of the program.
pub(crate) fn ensure_cargo_deny() -> Result<PathBuf> {
    Ok(conda::ensure("cargo-deny", &[CARGO_DENY])?.join("cargo-deny"))
}

/// Downloads everything that [`check`] needs. Returns the path of cargo-deny.
pub(crate) fn ensure(workspace: &Workspace) -> Result<PathBuf> {
    let program = ensure_cargo_deny()?;

    // cargo-deny reads every crate of `Cargo.lock`, including crates for other platforms that no build has downloaded.
    command::run(workspace.cargo().args(["fetch", "--locked"]))?;

    Ok(program)
}

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut deny = workspace.command(ensure(workspace)?);
    runner::check(deny.args(["--frozen", "check", "licenses", "bans"]))
}

#[cfg(test)]
mod tests {
    /// Every ban and skip in `deny.toml` must give a reason. This test checks that, because cargo-deny itself does not.
    #[test]
    fn every_ban_and_skip_has_a_reason() {
        let (_, bans) = include_str!("../../../deny.toml").split_once("\n[bans]\n").unwrap();

        for entry in bans.lines().filter(|line| line.trim_start().starts_with(['{', '"'])) {
            assert!(entry.contains("reason = "), "{entry}");
        }
    }
}
