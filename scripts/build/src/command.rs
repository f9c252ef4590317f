//! Runs programs whose messages matter only if they fail.

use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Runs a command, and shows its messages only if it fails.
pub fn run(command: &mut Command) -> Result<()> {
    capture_bytes(command).map(drop)
}

/// Runs a command, and returns its standard output.
pub fn capture_output(command: &mut Command) -> Result<String> {
    let output = capture_bytes(command)?;
    String::from_utf8(output).with_context(|| format!("{} printed invalid UTF-8", command.get_program().display()))
}

fn capture_bytes(command: &mut Command) -> Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;

    let messages = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} failed ({}): {}", output.status, messages.trim());
    Ok(output.stdout)
}
