//! Builds the test programs, and asks them for their tests and for the programs and privileges that each test needs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use quilt_build::command::capture_output;
use serde::Deserialize;

use crate::needs::Need;
use crate::workspace::Workspace;

#[derive(Debug, Default)]
pub(crate) struct Test {
    /// The ID of the test program in nextest.
    pub(crate) program: String,
    pub(crate) name: String,
    pub(crate) executable: PathBuf,
    /// The directory of the test's package.
    pub(crate) directory: PathBuf,
    pub(crate) needs: Vec<Need>,
    /// Whether the test is a *long form*, a variant that takes too long for `./scripts/test --all`. It is marked
    /// `#[ignore]` for a reason other than what it needs of the machine.
    pub(crate) is_long: bool,
}

impl Test {
    pub(crate) fn full_name(&self) -> String {
        format!("{} {}", self.program, self.name)
    }

    /// Reads the reason of `#[ignore]`: `needs A, B`, or for a long form any text that may end with `; needs A, B`.
    fn apply_ignore_reason(&mut self, reason: &str) {
        self.is_long = !reason.starts_with("needs ");

        let needs = reason.split("; ").filter_map(|part| part.strip_prefix("needs "));
        self.needs = needs.flat_map(|list| list.split(", ")).map(Need::parse).collect();
        self.needs.sort();
    }
}

/// A message of cargo about a program that it has built.
#[derive(Deserialize)]
struct Artifact {
    package_id: String,
    target: ArtifactTarget,
    profile: ArtifactProfile,
    executable: PathBuf,
}

#[derive(Deserialize)]
struct ArtifactTarget {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct ArtifactProfile {
    test: bool,
}

/// Runs a `cargo build`, and returns the tests of all test programs that it covers.
pub(crate) fn build(workspace: &Workspace, cargo: &mut Command) -> Result<Vec<Test>> {
    cargo.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    let output = cargo.output().context("cannot run cargo build")?;
    ensure!(output.status.success(), "cargo build failed: {}", output.status);

    let mut tests = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Ok(artifact) = serde_json::from_str::<Artifact>(line)
            && artifact.profile.test
        {
            tests.extend(list_tests(workspace, &artifact)?);
        }
    }

    tests.sort_by_cached_key(Test::full_name);
    Ok(tests)
}

fn list_tests(workspace: &Workspace, artifact: &Artifact) -> Result<Vec<Test>> {
    let package = workspace.members().find(|package| package.id == artifact.package_id);
    let package = package.with_context(|| format!("{} is not in the workspace", artifact.package_id))?;
    let program = match artifact.target.kind.first().map(String::as_str) {
        Some("test") => format!("{}::{}", package.name, artifact.target.name),
        Some(kind @ ("bin" | "example")) => format!("{}::{kind}/{}", package.name, artifact.target.name),
        _ => package.name.clone(),
    };

    let mut tests = Vec::new();
    for name in parse_list(&ask_test_program(&artifact.executable, &["--list"])?) {
        tests.push(Test {
            program: program.clone(),
            name: name.to_owned(),
            executable: artifact.executable.clone(),
            directory: package.directory().to_owned(),
            ..Test::default()
        });
    }

    let ignored = ask_test_program(&artifact.executable, &["--list", "--ignored"])?;
    let ignored = parse_list(&ignored);
    if ignored.is_empty() {
        return Ok(tests);
    }

    // `--list` does not print why a test is ignored. A run that selects only ignored tests prints the reasons, and runs
    // nothing.
    let report = ask_test_program(&artifact.executable, &[&["--exact"], &ignored[..]].concat())?;
    for test in tests.iter_mut().filter(|test| ignored.contains(&test.name.as_str())) {
        let start = format!("test {} ... ignored, ", test.name);
        let reason = report.lines().find_map(|line| line.strip_prefix(&start));
        test.apply_ignore_reason(reason.with_context(|| format!("{} is ignored without a reason", test.name))?);
    }

    Ok(tests)
}

fn ask_test_program(executable: &Path, arguments: &[&str]) -> Result<String> {
    capture_output(Command::new(executable).args(arguments))
}

fn parse_list(text: &str) -> Vec<&str> {
    text.lines().filter_map(|line| line.strip_suffix(": test")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::needs::Download;

    #[test]
    fn the_reason_gives_needs_and_form() {
        let kubectl = Need::Download(Download::Kubectl);
        for (reason, needs, is_long) in [
            ("needs kubectl, jq", vec![Need::Program("jq".into()), kubectl], false),
            ("takes minutes; needs root", vec![Need::Root], true),
            ("takes minutes", vec![], true),
        ] {
            let mut test = Test::default();
            test.apply_ignore_reason(reason);

            assert_eq!(test.needs, needs, "{reason}");
            assert_eq!(test.is_long, is_long, "{reason}");
        }
    }
}
