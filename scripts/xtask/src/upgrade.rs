//! `cargo xtask upgrade`: tests a rolling upgrade from an earlier release to the current sources. The earlier release
//! is built once from the history of this repository, and stays in the cache.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use quilt_build::cache;
use quilt_build::target::Target;

use crate::runner::check;
use crate::workspace::Workspace;
use crate::{rocksdb, runner};

/// The commit of the last release, quiltd 0.5.0.
pub(crate) const RELEASED: &str = "7f0d0f6";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Commit of the earlier release.
    #[arg(long, default_value = RELEASED, value_name = "COMMIT")]
    from: String,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let from = &args.from;
    let previous = ensure_release(workspace, from)?;
    runner::run_ignored_tests(workspace, "upgrade", &[("QUILTD_PREVIOUS", previous)])
        .with_context(|| format!("the upgrade from {from} failed; the error is above"))?;
    println!("the rolling upgrade from {from} works");
    Ok(())
}

/// Returns the quiltd of an earlier commit, and builds it if the cache lacks it.
pub(crate) fn ensure_release(workspace: &Workspace, from: &str) -> Result<PathBuf> {
    let commit = resolve_commit(workspace, from)?;
    let dir = cache::dir()?.join("releases").join(&commit);
    let binary = dir.join("quiltd");
    if binary.exists() {
        return Ok(binary);
    }

    let _lock = cache::lock("releases")?;
    // Another process may have built the binary while this one waited for the lock.
    if !binary.exists() {
        eprintln!("Building quiltd {from} in {}: about 10 minutes, only once", dir.display());
        build(workspace, &commit, &dir)?;
    }
    Ok(binary)
}

fn resolve_commit(workspace: &Workspace, from: &str) -> Result<String> {
    let output =
        workspace.command("git").args(["rev-parse", "--verify", "--quiet", &format!("{from}^{{commit}}")]).output();
    let output = output.context("cannot run git rev-parse")?;
    if !output.status.success() {
        bail!("commit {from} is not in this clone: fetch the history, or choose another commit with --from");
    }

    Ok(String::from_utf8(output.stdout).context("git rev-parse returned invalid UTF-8")?.trim().to_owned())
}

/// Builds `quiltd` of a commit in `dir`, and leaves only the binary there.
fn build(workspace: &Workspace, commit: &str, dir: &Path) -> Result<()> {
    let source = dir.join("source");
    let target = dir.join("target");
    let _ = std::fs::remove_dir_all(&source);
    std::fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;
    unpack(workspace, commit, &source)?;

    let previous = Workspace::load_from(&source)?;
    let library = rocksdb::ensure_compiled(&previous, Target::NATIVE)?;
    let arguments = ["--package=quiltd", &format!("--target-dir={}", target.display())];
    check(previous.cargo().args(["build", "--locked"]).args(arguments).envs(library))
        .with_context(|| format!("quiltd {commit}"))?;

    let built = target.join("debug/quiltd");
    let binary = dir.join("quiltd");
    std::fs::rename(&built, &binary).with_context(|| format!("cannot move {}", built.display()))?;
    for dir in [source, target] {
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))?;
    }
    Ok(())
}

/// Writes the files of a commit into the directory `into`.
pub(crate) fn unpack(workspace: &Workspace, commit: &str, into: &Path) -> Result<()> {
    let archive = workspace.command("git").args(["archive", commit]).stdout(Stdio::piped()).spawn();
    let mut archive = archive.context("cannot run git archive")?;
    let files = archive.stdout.take().context("git archive has no output")?;

    let tar = Command::new("tar").arg("x").arg("-C").arg(into).stdin(files).status().context("cannot run tar")?;
    let archived = archive.wait().context("cannot wait for git archive")?;
    if !archived.success() || !tar.success() {
        bail!("cannot unpack the sources of {commit} into {}", into.display());
    }
    Ok(())
}
