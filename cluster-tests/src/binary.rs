//! Finds the programs under test: the `quiltd` of this build, and a `kubectl` of a supported version.

use std::env::{current_exe, var_os};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

/// The minor version of the oldest supported kubectl: 32 stands for kubectl 1.32.
const KUBECTL_MINOR_MIN: u64 = 32;

/// Returns the `quiltd` to test: `QUILTD_BIN`, or the one beside this test's own build, rebuilt if necessary.
pub fn quiltd() -> Result<PathBuf> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let found = FOUND.get_or_init(|| find_quiltd().map_err(|error| format!("{error:#}")));
    found.clone().map_err(anyhow::Error::msg)
}

fn find_quiltd() -> Result<PathBuf> {
    if let Some(given) = var_os("QUILTD_BIN").map(PathBuf::from) {
        ensure!(given.is_file(), "QUILTD_BIN names {}, which is no file", given.display());
        return Ok(given);
    }

    build("quiltd")
}

/// Returns the library that injects disk and clock faults into a replica: `QUILTD_FAULT_SHIM`, or the library of this
/// build, rebuilt if necessary.
pub fn shim() -> Result<PathBuf> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();

    let found = FOUND.get_or_init(|| find_shim().map_err(|error| format!("{error:#}")));
    found.clone().map_err(anyhow::Error::msg)
}

fn find_shim() -> Result<PathBuf> {
    if let Some(given) = var_os("QUILTD_FAULT_SHIM").map(PathBuf::from) {
        ensure!(given.is_file(), "QUILTD_FAULT_SHIM names {}, which is no file", given.display());
        return Ok(given);
    }

    build("libquilt_fault_shim.so")
}

/// Returns the path of an example program of this package in the directory `QUILTD_EXAMPLES`. Without that variable,
/// the example is built if necessary.
pub fn example(name: &str) -> Result<PathBuf> {
    match var_os("QUILTD_EXAMPLES") {
        Some(directory) => {
            let given = Path::new(&directory).join(name);
            ensure!(given.is_file(), "QUILTD_EXAMPLES has no example {}", given.display());
            Ok(given)
        }
        None => build(&format!("examples/{name}")),
    }
}

/// Returns the directory of the profile with which cargo has built `program`, such as `target/debug`.
pub(crate) fn find_profile_directory(program: &Path) -> Option<&Path> {
    program.ancestors().find(|directory| directory.join(".cargo-lock").exists())
}

/// Returns a file in the target directory of this test's own build, after cargo has brought all programs up to date.
fn build(file: &str) -> Result<PathBuf> {
    let program = current_exe().context("the program does not know its own path")?;
    let profile = find_profile_directory(&program).context("it is not in a target directory")?;
    let artifact = profile.join(file);
    let name = profile.file_name().and_then(OsStr::to_str).unwrap_or("debug");

    // Cargo does nothing if the programs are up to date.
    let cargo = var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut cargo = Command::new(cargo);
    // These variables describe the running test. The build script of ring reads them, so cargo would rebuild every
    // crate that depends on ring.
    let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];
    for (variable, _) in std::env::vars_os() {
        if prefixes.iter().any(|prefix| variable.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(variable);
        }
    }

    let status = cargo
        .args(["build", "--quiet", "--locked", "--workspace", "--lib", "--bins", "--examples"])
        .arg("--profile")
        .arg(if name == "debug" { "dev" } else { name })
        .arg("--target-dir")
        .arg(profile.parent().context("a profile's directory has a parent")?)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .status();

    match status {
        Ok(status) if status.success() && artifact.is_file() => Ok(artifact),
        Ok(status) => bail!("{file} cannot be built for this ({status})"),
        // A host without cargo uses the programs that were built together with the tests.
        Err(_no_cargo) if artifact.is_file() => Ok(artifact),
        Err(error) => Err(error).with_context(|| format!("{file} is not built and cargo cannot be run")),
    }
}

/// Returns `QUILTD_KUBECTL`, or the first kubectl on the `PATH`. A missing or outdated kubectl is an error, since a
/// skipped test proves nothing.
pub fn kubectl() -> Result<PathBuf> {
    let path = var_os("QUILTD_KUBECTL").map_or_else(|| PathBuf::from("kubectl"), PathBuf::from);
    let output = Command::new(&path)
        .args(["version", "--client", "--output", "json"])
        .output()
        .with_context(|| format!("{} cannot be run; install kubectl or set QUILTD_KUBECTL", path.display()))?;

    let printed: Value = serde_json::from_slice(&output.stdout).context("kubectl does not print its version")?;
    let version = printed["clientVersion"]["gitVersion"].as_str().unwrap_or_default();
    let mut numbers = version.trim_start_matches('v').split('.');
    let minor = numbers.nth(1).and_then(|minor| minor.parse::<u64>().ok());

    ensure!(
        minor >= Some(KUBECTL_MINOR_MIN),
        "{} is {version}; these tests need 1.{KUBECTL_MINOR_MIN} or later",
        path.display()
    );

    Ok(path)
}
