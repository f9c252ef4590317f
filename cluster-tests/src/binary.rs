//! Finds the programs under test: the `quiltd` of this build, and a `kubectl` of a supported version.

use std::env::{current_exe, var_os};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

/// The oldest supported minor version of kubectl 1.
const KUBECTL_MINOR_MIN: u64 = 32;

/// The `quiltd` to test: `QUILTD_BIN`, or the one beside this test's own build, rebuilt if necessary.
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
    built("quiltd")
}

/// The library that injects faults of disks and clocks into a replica: `QUILTD_FAULT_SHIM`, or the one of this build,
/// rebuilt if necessary.
pub fn shim() -> Result<PathBuf> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let found = FOUND.get_or_init(|| {
        let found = match var_os("QUILTD_FAULT_SHIM").map(PathBuf::from) {
            Some(given) if given.is_file() => Ok(given),
            Some(given) => no_file(&given),
            None => built("libquilt_fault_shim.so"),
        };
        found.map_err(|error| format!("{error:#}"))
    });
    found.clone().map_err(anyhow::Error::msg)
}

fn no_file(given: &Path) -> Result<PathBuf> {
    bail!("QUILTD_FAULT_SHIM names {}, which is no file", given.display())
}

/// An example of this package, from the directory `QUILTD_EXAMPLES`. Without that variable, it is built if necessary.
pub fn example(name: &str) -> Result<PathBuf> {
    match var_os("QUILTD_EXAMPLES") {
        Some(directory) => {
            let given = Path::new(&directory).join(name);
            ensure!(given.is_file(), "QUILTD_EXAMPLES has no example {}", given.display());
            Ok(given)
        }
        None => built(&format!("examples/{name}")),
    }
}

/// Returns a file in the target directory of this test's own build, after cargo has brought all programs up to date.
fn built(file: &str) -> Result<PathBuf> {
    // target/<profile>/<program>, or target/<profile>/deps/<test>-<hash>
    let program = current_exe().context("the program does not know its own path")?;
    let place = program.parent().context("a program is in a directory")?;
    let below = place.ends_with("deps") || place.ends_with("examples");
    let profile = if below { place.parent() } else { Some(place) }.context("it is not in a target directory")?;
    let made = profile.join(file);
    let name = profile.file_name().and_then(OsStr::to_str).unwrap_or("debug");
    // Cargo does nothing if it is up to date.
    let cargo = var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut cargo = Command::new(cargo);
    // These describe the test. The build script of ring reads them, so everything above it would be built again.
    for (variable, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"]
            .iter()
            .any(|start| variable.to_string_lossy().starts_with(start))
        {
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
        Ok(status) if status.success() && made.is_file() => Ok(made),
        Ok(status) => bail!("{file} cannot be built for this ({status})"),
        Err(error) if made.is_file() => {
            // A host without cargo uses what was built together with the tests.
            let _no_cargo = error;
            Ok(made)
        }
        Err(error) => Err(error).with_context(|| format!("{file} is not built and cargo cannot be run")),
    }
}

/// `QUILTD_KUBECTL`, or the first kubectl on the `PATH`. It is an error if there is none or it is too old, since a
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
