//! [`Workspace`]: the crates of this repository as `cargo metadata` describes them, its files, and commands that run in
//! it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use quilt_build::memory;
use serde::Deserialize;
use wildmatch::WildMatchPattern;

use crate::rocksdb;
use crate::runner::check;

/// The platforms that quiltd is built for. Dependencies for other platforms are ignored.
const TARGETS: [&str; 2] = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];

/// The memory that the compiler takes for one of our large crates.
const BYTES_PER_COMPILER: u64 = 1_500 << 20;

/// Directories that have no sources. Only a tree without git needs this list.
const IGNORED: [&str; 3] = [".git", "node_modules", "target"];

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Workspace {
    pub(crate) packages: Vec<Package>,
    workspace_members: Vec<String>,
    pub(crate) workspace_root: PathBuf,
    pub(crate) target_directory: PathBuf,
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

impl Package {
    pub(crate) fn directory(&self) -> &Path {
        self.manifest_path.parent().unwrap_or(&self.manifest_path)
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// `dev`, `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
}

impl Workspace {
    /// Loads the workspace around the current directory. Fails if `Cargo.lock` is out of date.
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

    /// Whether git knows the history of this tree. It does not for a source archive, even inside another repository.
    pub(crate) fn is_clone(&self) -> bool {
        self.workspace_root.join(".git").exists() && self.ask_git(&["rev-parse", "--verify", "HEAD"]).is_ok()
    }

    /// Returns the tracked and untracked files that git does not ignore, relative to the root.
    pub(crate) fn files(&self) -> Result<Vec<String>> {
        if !self.is_clone() {
            return self.list_directory(&self.workspace_root);
        }

        let mut files = self.ask_git(&["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
        files.retain(|name| self.workspace_root.join(name).exists());
        Ok(files)
    }

    fn list_directory(&self, directory: &Path) -> Result<Vec<String>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                files.push(shown(&self.workspace_root, &entry.path()).to_string());
            } else if !IGNORED.iter().any(|name| entry.file_name() == *name) {
                files.extend(self.list_directory(&entry.path())?);
            }
        }

        Ok(files)
    }

    /// Returns the files that were changed, added or removed since this branch left `since`, committed or not.
    pub(crate) fn changed_files(&self, since: Option<&str>) -> Result<Vec<String>> {
        if !self.is_clone() {
            ensure!(since.is_none(), "--since needs git, and a clone that this user may read with it");
            eprintln!("git cannot tell which files have changed here, so no suite is added for them.");
            return Ok(Vec::new());
        }

        let diff = |commit| self.ask_git(&["diff", "-z", "--name-only", "--no-renames", "--merge-base", commit, "--"]);
        let mut files = match since {
            Some(commit) => diff(commit).with_context(|| format!("--since: cannot compare with {commit}"))?,
            None => diff("@{upstream}").or_else(|_| diff("origin/HEAD")).or_else(|_| diff("HEAD"))?,
        };

        files.extend(self.ask_git(&["ls-files", "-z", "--others", "--exclude-standard"])?);
        Ok(files)
    }

    /// Runs a git command, and returns its output split at NUL bytes, with which `-z` separates the names of files.
    fn ask_git(&self, arguments: &[&str]) -> Result<Vec<String>> {
        let output = self.command("git").args(arguments).output().context("cannot run git")?;
        if !output.status.success() {
            bail!("git {} failed: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }

        let text = String::from_utf8(output.stdout).context("a file name is not valid UTF-8")?;
        Ok(text.split_terminator('\0').map(str::to_owned).collect())
    }

    /// Returns the path of a file that cargo builds with the default profile.
    pub(crate) fn locate_built(&self, name: &str) -> PathBuf {
        self.target_directory.join("debug").join(name)
    }

    /// Builds some targets with the default profile. It selects the whole workspace, so that dependencies get the same
    /// features as in the build of the tests.
    pub(crate) fn build(&self, targets: &[&str]) -> Result<()> {
        rocksdb::prepare(self)?;
        check(self.cargo().args(["build", "--locked", "--workspace"]).args(targets))
    }

    pub(crate) fn cargo(&self) -> Command {
        let mut cargo = self.command(cargo_program());

        // Limit cargo's jobs to what fits into the memory. Cargo itself considers only the number of CPUs.
        let jobs = memory::count_jobs(BYTES_PER_COMPILER);
        if jobs < memory::count_cpus() && std::env::var_os("CARGO_BUILD_JOBS").is_none() {
            cargo.env("CARGO_BUILD_JOBS", jobs.to_string());
        }
        cargo
    }

    /// Returns a command that runs `program` in the root of the workspace.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.workspace_root);

        // Remove the variables that `cargo run` has set for xtask. The build script of ring depends on them, so passing
        // them on would rebuild ring and its dependents whenever a build by xtask follows a build by plain cargo.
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

/// Formats a path for messages, relative to the root if possible.
pub(crate) fn shown<'a>(root: &Path, path: &'a Path) -> std::path::Display<'a> {
    path.strip_prefix(root).unwrap_or(path).display()
}

/// Whether a text matches a pattern in which `*` stands for any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    // Make NUL the wildcard for a single character, so that `?` has no special meaning.
    WildMatchPattern::<'*', '\0'>::new(pattern).matches(text)
}

/// Fails if there are errors, and lists them.
pub(crate) fn fail_on(mut errors: Vec<String>) -> Result<()> {
    if errors.is_empty() {
        return Ok(());
    }

    errors.sort();
    bail!("{}\n{} errors", errors.join("\n"), errors.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_archive_has_files_and_no_changes() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["src", "target"] {
            std::fs::create_dir(root.path().join(directory)).unwrap();
            std::fs::write(root.path().join(directory).join("lib.rs"), "").unwrap();
        }
        let workspace = Workspace { workspace_root: root.path().to_owned(), ..Workspace::default() };

        assert_eq!(workspace.files().unwrap(), ["src/lib.rs"]);
        assert_eq!(workspace.changed_files(None).unwrap(), [""; 0]);
        assert!(workspace.changed_files(Some("main")).is_err());
    }
}
