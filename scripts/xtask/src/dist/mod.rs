//! `cargo xtask dist`: packages a statically linked quiltd as a tarball, a Debian package and a container image
//! (`docs/decisions/0054`).
//!
//! The *chaos tests*, a program that injects faults into running replicas, get a tarball of their own. The same
//! programs and commit give the same archives.

mod deb;
mod files;
mod image;
mod notices;
mod pgo;
mod program;
mod test_hosts;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use quilt_build::command::{self, capture_output};
use quilt_build::target::Target;

use self::files::Tree;
use self::program::Program;
use crate::workspace::Workspace;
use crate::{runner, vm};

const SUMMARY: &str = "highly available control plane with the Kubernetes API";

const SIGNATURE: &str = "SHA256SUMS.sig";

const UNITS: [&str; 2] = ["quiltd.service", "quiltd-agent.service"];

/// Files of the repository, and their paths below the installation prefix, such as `/usr`.
const COPIED: [(&str, &str); 2] = [
    ("src/quiltd/monitoring/alerts.yaml", "share/quiltd/alerts.yaml"),
    ("src/quiltd/monitoring/dashboard.json", "share/quiltd/dashboard.json"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Architectures, separated by commas: amd64, arm64. By default that of this machine.
    #[arg(long, value_name = "ARCH", value_delimiter = ',', value_parser = Target::parse)]
    arch: Vec<Target>,
    /// Package this program instead of building one.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// With --binary, package these chaos tests. Otherwise --binary leaves them out.
    #[arg(long, value_name = "FILE", requires = "binary")]
    chaos_binary: Option<PathBuf>,
    /// Optimise the program for this machine's architecture with a profile of the benchmark. It takes three builds.
    #[arg(long, conflicts_with = "binary")]
    pgo: bool,
    /// Directory for the packages. By default target/dist, which is emptied first.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Sign SHA256SUMS with this private key: ECDSA or RSA, in PEM.
    #[arg(long, value_name = "FILE")]
    signing_key: Option<PathBuf>,
    /// Then install and use the packages on test hosts with systemd. Needs root and debootstrap.
    ///
    /// On x86-64, the packages for arm64 run the example of the README in an emulated machine instead, which needs only
    /// root.
    #[arg(long)]
    test: bool,
}

/// The programs and facts for one architecture, from which all its packages are made.
struct Release {
    sources: PathBuf,
    program: PathBuf,
    version: String,
    commit: String,
    target: Target,
    /// The name of the architecture in Debian and OCI.
    architecture: &'static str,
    /// The time of the last commit, in seconds since 1970. It is the modification time of all packaged files.
    time: String,
    /// The licences of the third-party software in the program.
    notices: String,
    chaos: Option<PathBuf>,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let targets: BTreeSet<Target> =
        if args.arch.is_empty() { [Target::NATIVE].into() } else { args.arch.iter().copied().collect() };
    ensure!(targets.len() == 1 || !(args.test || args.binary.is_some()), "--test and --binary take only one --arch");
    ensure!(!args.pgo || targets.contains(&Target::NATIVE), "--pgo needs the architecture of this machine in --arch");

    // Check the tools and the key before the long build.
    command::run(Command::new("dpkg-deb").arg("--version")).context("packages are made on Debian or Ubuntu")?;
    targets.iter().try_for_each(|target| target.check_tools())?;
    if let Some(key) = &args.signing_key {
        sign(key, Path::new("/dev/null"), Path::new("/dev/null"))?;
    }
    let certificates = image::read_public_certificates()?;

    let tests = match args.test {
        true if targets.contains(&Target::NATIVE) => {
            Some(("packages::on_hosts", ("QUILTD_DEBIAN", test_hosts::ensure()?)))
        }
        true => Some(("packages::emulated", ("QUILTD_EMULATOR", vm::ensure_arm64()?))),
        false => None,
    };

    let releases = targets.iter().map(|target| Release::prepare(workspace, *target, args));
    let releases = releases.collect::<Result<Vec<_>>>()?;

    let out = match &args.out {
        Some(out) => Tree(absolute(out)?),
        None => Tree::create(workspace.workspace_root.join("target/dist"))?,
    };
    let work = Tree::create(out.path(".quiltd-dist"))?;

    out.copy_program("install.sh", &workspace.workspace_root.join("scripts/install.sh"))?;
    let mut names = vec!["install.sh".to_owned()];
    for release in &releases {
        names.push(write_tarball(release, &work, &out)?);
        names.push(deb::write_package(release, &work, &out)?);
        names.push(image::write_image(release, &certificates, &work, &out)?);
        if let Some(chaos) = &release.chaos {
            names.push(write_chaos_tarball(workspace, release, chaos, &work, &out)?);
        }
    }
    std::fs::remove_dir_all(&work.0).with_context(|| format!("cannot remove {}", work.0.display()))?;

    out.write("SHA256SUMS", &capture_output(Command::new("sha256sum").current_dir(&out.0).args(&names))?)?;
    // Remove the signature of an earlier run, which would not match the new packages.
    let _ = std::fs::remove_file(out.path(SIGNATURE));
    if let Some(key) = &args.signing_key {
        sign(key, &out.path("SHA256SUMS"), &out.path(SIGNATURE))?;
    }

    let signature = args.signing_key.as_ref().map(|_| SIGNATURE);
    for name in names.iter().map(String::as_str).chain(["SHA256SUMS"]).chain(signature) {
        println!("{}", out.path(name).display());
    }

    match tests {
        Some((module, hosts)) => runner::run_ignored_tests(workspace, module, &[("QUILTD_DIST", out.0), hosts]),
        None => Ok(()),
    }
}

/// Signs a file with openssl, which asks for the passphrase of an encrypted key on the terminal.
fn sign(key: &Path, file: &Path, signature: &Path) -> Result<()> {
    let mut openssl = Command::new("openssl");
    command::run(openssl.args(["dgst", "-sha256", "-sign"]).arg(key).arg("-out").arg(signature).arg(file)).with_context(
        || format!("--signing-key: cannot sign with {}: expected a private ECDSA or RSA key in PEM", key.display()),
    )
}

/// Writes the tarball of quiltd into `out`, with `work` as scratch space. Returns the name of the file.
fn write_tarball(release: &Release, work: &Tree, out: &Tree) -> Result<String> {
    let tree = Tree::create(work.path("tarball"))?;
    let prefix = Tree(tree.path(&release.stem()));
    release.fill_prefix(&prefix, "site-functions")?;
    prefix.write("share/doc/quiltd/LICENSE", &release.read_source("LICENSE")?)?;
    for unit in UNITS {
        prefix.write(&format!("share/quiltd/{unit}"), &release.read_unit(unit)?)?;
    }

    let name = format!("{}.tar.gz", release.stem());
    command::run(tree.prepare_tar(&out.path(&name), &release.time).args(["--create", "--gzip", &release.stem()]))?;
    Ok(name)
}

/// Writes the tarball of the chaos tests, and returns its name. The name must not begin with `quiltd-`, by which
/// `install.sh` finds the tarball of quiltd.
fn write_chaos_tarball(
    workspace: &Workspace,
    release: &Release,
    chaos: &Path,
    work: &Tree,
    out: &Tree,
) -> Result<String> {
    let tree = Tree::create(work.path("chaos"))?;
    tree.copy_program("cluster-tests/chaos", chaos)?;
    tree.write("cluster-tests/LICENSE", &release.read_source("LICENSE")?)?;
    tree.write("cluster-tests/THIRD-PARTY", &notices::collect_notices(workspace, release.target, Program::Chaos)?)?;

    let name = format!("cluster-tests-{}-linux-{}.tar.gz", release.version, release.architecture);
    command::run(tree.prepare_tar(&out.path(&name), &release.time).args(["--create", "--gzip", "cluster-tests"]))?;
    Ok(name)
}

impl Release {
    fn prepare(workspace: &Workspace, target: Target, args: &Args) -> Result<Self> {
        let architecture = target.debian_name()?;
        let sources = workspace.workspace_root.clone();
        let time = describe_commit(&sources, "%ct")?;
        let notices = notices::collect_notices(workspace, target, Program::Quiltd)?;

        let program = match &args.binary {
            Some(given) => program::check_given(given)?,
            None if args.pgo && target.is_native() => pgo::build_optimised(workspace)?,
            None => program::build_static(workspace, target, Program::Quiltd, &[])?,
        };
        let chaos = match &args.binary {
            Some(_) => args.chaos_binary.clone(),
            None => Some(program::build_static(workspace, target, Program::Chaos, &[])?),
        };

        let ask = |field: &str| {
            capture_output(target.prepare_command(&program).args(["version", "-o", &format!("jsonpath={{.{field}}}")]))
                .map(|value| value.trim().to_owned())
        };
        let version = ask("quiltd").with_context(|| format!("expected quiltd for {architecture}; see --arch"))?;
        let commit = ask("commit")?;

        Ok(Self { sources, program, version, commit, target, architecture, time, notices, chaos })
    }

    fn stem(&self) -> String {
        format!("quiltd-{}-linux-{}", self.version, self.architecture)
    }

    fn read_source(&self, name: &str) -> Result<String> {
        files::read_text(&self.sources.join(name))
    }

    fn read_unit(&self, name: &str) -> Result<String> {
        self.read_source(&format!("src/quiltd/systemd/{name}"))
    }

    /// Writes the files that both the Debian package (in `/usr`) and the tarball (in `/usr/local`) have. zsh looks for
    /// completions in a different directory below each prefix.
    fn fill_prefix(&self, prefix: &Tree, zsh_directory: &str) -> Result<()> {
        prefix.copy_program("bin/quiltd", &self.program)?;
        for (source, place) in COPIED {
            prefix.write(place, &self.read_source(source)?)?;
        }
        prefix.write("share/doc/quiltd/THIRD-PARTY", &self.notices)?;

        let quiltd = || self.target.prepare_command(&self.program);
        for (shell, place) in [
            ("bash", "share/bash-completion/completions/quiltd"),
            ("fish", "share/fish/vendor_completions.d/quiltd.fish"),
            ("zsh", &format!("share/zsh/{zsh_directory}/_quiltd")),
        ] {
            prefix.write(place, &capture_output(quiltd().args(["completions", shell]))?)?;
        }

        command::run(quiltd().arg("man-pages").arg(prefix.path("share/man/man1")))?;
        prefix.compress("share/man")
    }
}

/// Describes the last commit in a format of `git log`.
fn describe_commit(sources: &Path, format: &str) -> Result<String> {
    capture_output(Command::new("git").current_dir(sources).args(["log", "-1", &format!("--pretty=format:{format}")]))
}
