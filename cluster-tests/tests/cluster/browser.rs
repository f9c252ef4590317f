//! Tests the web console in Chromium. Each test runs the JavaScript file of its name in `cluster-tests/browser/cases/`,
//! which starts three replicas of its own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("browser")
}

/// Runs Node.js with these arguments, which name tests for its runner `node:test`.
fn run_node(arguments: &[&str]) -> Result<()> {
    let clients = std::env::var_os("QUILTD_CLIENTS")
        .context("these tests need Node.js: set QUILTD_CLIENTS to what `cargo xtask clients` prints")?;
    let browser = std::env::var_os("QUILTD_BROWSER")
        .context("these tests need Chromium: set QUILTD_BROWSER to what `cargo xtask browser` prints")?;

    let mut node = Command::new(Path::new(&browser).join("isolated"));
    node.arg(Path::new(&clients).join("python/bin/node"));
    node.arg("--test-reporter=spec").args(arguments).current_dir(directory()).stdin(Stdio::null());
    // Share a compile cache, or else each test would compile Playwright again.
    node.env("NODE_COMPILE_CACHE", Path::new(env!("CARGO_TARGET_TMPDIR")).join("node"));

    let output = node.env("QUILTD_BIN", binary::quiltd()?).output().context("cannot run Node.js")?;
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{report}");
    ensure!(report.contains('✔'), "no case has run:\n{report}");
    Ok(())
}

macro_rules! cases {
    ($($name:ident),* $(,)?) => {
        const FILES: &[&str] = &[$(concat!(stringify!($name), ".js")),*];
        $(
            #[test]
            #[ignore = "needs browser, clients, kubectl"]
            fn $name() -> Result<()> {
                run_node(&[concat!("cases/", stringify!($name), ".js")])
            }
        )*
    };
}

cases!(
    accessibility,
    editing,
    everyday,
    failover,
    keyboard,
    many_pods,
    markup,
    no_majority,
    replicas,
    restores,
    roles,
    screenshot,
    sessions,
    single_sign_on,
    tenants,
    workloads,
);

#[test]
fn every_file_of_cases_is_run() -> Result<()> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(directory().join("cases"))? {
        found.insert(entry?.file_name().to_string_lossy().into_owned());
    }

    found.retain(|file| !FILES.contains(&file.as_str()));
    ensure!(found.is_empty(), "add to the list of cases: {found:?}");
    Ok(())
}

/// Runs the unit tests of the console's modules that need no browser.
#[test]
#[ignore = "needs browser, clients"]
fn unit_tests() -> Result<()> {
    run_node(&["--test", "unit/*.test.js"])
}
