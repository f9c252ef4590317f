//! `cargo xtask advisories`: looks for dependencies with known vulnerabilities, using cargo-deny and the RustSec
//! database.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use quilt_build::command;

use crate::licences;
use crate::workspace::Workspace;

pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let program = licences::ensure_cargo_deny()?;
    check(|| {
        let mut deny = Command::new(&program);
        deny.current_dir(&workspace.workspace_root);
        deny
    })
}

/// Fetches the RustSec database and checks against it. An old copy is never used, since it lacks the newest advisories.
fn check(deny: impl Fn() -> Command) -> Result<()> {
    command::run(deny().args(["fetch", "db"]))
        .context("NOT CHECKED: the database of advisories cannot be reached; run this again with a network")?;

    let status = deny().args(["--locked", "check", "--disable-fetch", "advisories"]).status();
    ensure!(
        status.context("cannot run cargo-deny")?.success(),
        "update the dependencies above, or add each advisory to `ignore` in deny.toml with a reason"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_database_is_not_a_clean_result() {
        let check_with = |fetch: u8, check: u8| {
            let script = format!("[ $0 = fetch ] && exit {fetch}; exit {check}");
            let result = super::check(|| {
                let mut shell = Command::new("sh");
                shell.args(["-c", &script]);
                shell
            });
            result.map_err(|error| error.to_string())
        };
        assert_eq!(check_with(0, 0), Ok(()));
        assert!(check_with(1, 0).unwrap_err().starts_with("NOT CHECKED"));
        assert!(check_with(0, 1).unwrap_err().starts_with("update the dependencies"));
    }
}
