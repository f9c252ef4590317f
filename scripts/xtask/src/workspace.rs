//! [`Workspace`]: the output of `cargo metadata`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use serde::Deserialize;

/// Dependencies of other targets are ignored.
const TARGETS: [&str; 2] = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];

#[derive(Debug, Deserialize)]
pub(crate) struct Workspace {
    pub(crate) packages: Vec<Package>,
    workspace_members: Vec<String>,
    pub(crate) workspace_root: PathBuf,
    pub(crate) target_directory: PathBuf,
    resolve: Resolve,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Package {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) license: Option<String>,
    pub(crate) manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// `dev`, `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Resolve {
    nodes: Vec<Node>,
}

#[derive(Debug, Deserialize)]
struct Node {
    id: String,
    dependencies: Vec<String>,
}

impl Workspace {
    /// Fails if `Cargo.lock` is out of date.
    pub(crate) fn load() -> Result<Self> {
        Self::load_from(Path::new("."))
    }

    pub(crate) fn load_from(dir: &Path) -> Result<Self> {
        let output = Command::new(cargo_program())
            .current_dir(dir)
            .args(["metadata", "--locked", "--format-version", "1"])
            .args(TARGETS.map(|target| format!("--filter-platform={target}")))
            .stderr(Stdio::inherit())
            .output()
            .context("cannot run cargo metadata")?;
        if !output.status.success() {
            bail!("cargo metadata failed; if Cargo.lock is out of date, run cargo check and commit it");
        }
        serde_json::from_slice(&output.stdout).context("cannot parse the output of cargo metadata")
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Package> {
        self.packages.iter().filter(|package| self.workspace_members.contains(&package.id))
    }

    /// All packages that are part of a build for one of the targets, by ID.
    pub(crate) fn built_packages(&self) -> BTreeMap<&str, &Package> {
        let nodes: BTreeMap<&str, &Node> = self.resolve.nodes.iter().map(|node| (node.id.as_str(), node)).collect();
        let packages: BTreeMap<&str, &Package> = self.packages.iter().map(|p| (p.id.as_str(), p)).collect();
        let mut built = BTreeMap::new();
        let mut queue: Vec<&str> = self.workspace_members.iter().map(String::as_str).collect();
        while let Some(id) = queue.pop() {
            if let Some(package) = packages.get(id)
                && built.insert(id, *package).is_none()
                && let Some(node) = nodes.get(id)
            {
                queue.extend(node.dependencies.iter().map(String::as_str));
            }
        }
        built
    }

    /// Tracked and untracked files without ignored ones, relative to the root.
    pub(crate) fn files(&self) -> Result<Vec<String>> {
        let mut files = self.ask_git(&["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
        files.retain(|name| self.workspace_root.join(name).exists());
        Ok(files)
    }

    /// Files that were changed, added or removed since this branch left `since`, also those that are not committed.
    pub(crate) fn changed_files(&self, since: Option<&str>) -> Result<Vec<String>> {
        let diff = |commit| self.ask_git(&["diff", "-z", "--name-only", "--no-renames", "--merge-base", commit, "--"]);
        let mut files = match since {
            Some(commit) => diff(commit).with_context(|| format!("--since: cannot compare with {commit}"))?,
            None => diff("@{upstream}").or_else(|_| diff("origin/HEAD")).or_else(|_| diff("HEAD"))?,
        };
        files.extend(self.ask_git(&["ls-files", "-z", "--others", "--exclude-standard"])?);
        Ok(files)
    }

    /// The names that a command of git with `-z` prints.
    fn ask_git(&self, arguments: &[&str]) -> Result<Vec<String>> {
        let output = self.command("git").args(arguments).output().context("cannot run git")?;
        if !output.status.success() {
            bail!("git {} failed: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        let text = String::from_utf8(output.stdout).context("a file name is not valid UTF-8")?;
        Ok(text.split_terminator('\0').map(str::to_owned).collect())
    }

    pub(crate) fn cargo(&self) -> Command {
        self.command(cargo_program())
    }

    /// A program in the directory of the workspace.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.workspace_root);
        // `cargo run` describes this program to it. The build script of ring asks for that, so ring and all that depends on it
        // would be built again whenever somebody runs cargo without `xtask` in between.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
                command.env_remove(name);
            }
        }
        command
    }
}

fn cargo_program() -> PathBuf {
    std::env::var_os("CARGO").map_or_else(|| "cargo".into(), PathBuf::from)
}

/// A path for messages, relative to the root if possible.
pub(crate) fn shown<'a>(root: &Path, path: &'a Path) -> std::path::Display<'a> {
    path.strip_prefix(root).unwrap_or(path).display()
}

/// Whether a text matches a pattern in which `*` stands for any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).any(|at| text.get(at..).is_some_and(|tail| matches(rest, tail)))
}

/// Fails if there are errors, and lists them.
pub(crate) fn fail_on(mut errors: Vec<String>) -> Result<()> {
    if errors.is_empty() {
        return Ok(());
    }
    errors.sort();
    bail!("{}\n{} errors", errors.join("\n"), errors.len())
}
