//! `cargo xtask dist`: one static program as a tarball, a Debian package and a container image (decision 54). The same
//! program and commit give the same archives.

mod deb;
mod files;
mod image;
mod notices;
mod program;
mod test_hosts;

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, Result, bail};

use self::files::{Tree, capture_output};
use crate::workspace::Workspace;
use crate::{debian, runner};

const SUMMARY: &str = "highly available control plane with the Kubernetes API";

const SIGNATURE: &str = "SHA256SUMS.sig";

const UNITS: [&str; 2] = ["quiltd.service", "quiltd-agent.service"];

/// Files of the repository, and their places below the prefix.
const COPIED: [(&str, &str); 2] = [
    ("src/quiltd/monitoring/alerts.yaml", "share/quiltd/alerts.yaml"),
    ("src/quiltd/monitoring/dashboard.json", "share/quiltd/dashboard.json"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Package this program instead of building one.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Directory for the packages. By default target/dist, which is emptied first.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Sign SHA256SUMS with this private key: ECDSA or RSA, in PEM.
    #[arg(long, value_name = "FILE")]
    signing_key: Option<PathBuf>,
    /// Then install and use them on test hosts with systemd. Needs root and debootstrap.
    #[arg(long)]
    test: bool,
}

/// What all packages are made of.
struct Release {
    sources: PathBuf,
    program: PathBuf,
    version: String,
    commit: String,
    /// As Debian and OCI name it.
    architecture: &'static str,
    /// Of the last commit, in seconds since 1970. All files have it.
    time: String,
    notices: String,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    // What the machine may lack comes before the long build.
    debian::run(Command::new("dpkg-deb").arg("--version")).context("packages are made on Debian or Ubuntu")?;
    if let Some(key) = &args.signing_key {
        sign(key, Path::new("/dev/null"), Path::new("/dev/null"))?;
    }
    let certificates = image::read_public_certificates()?;
    let hosts = args.test.then(test_hosts::ensure).transpose()?;
    let release = Release::prepare(workspace, args.binary.as_deref())?;

    let out = match &args.out {
        Some(out) => Tree(absolute(out)?),
        None => Tree::create(workspace.workspace_root.join("target/dist"))?,
    };
    let work = Tree::create(out.path(".quiltd-dist"))?;
    out.copy_program("install.sh", &release.sources.join("scripts/install.sh"))?;
    let names = [
        "install.sh".to_owned(),
        write_tarball(&release, &work, &out)?,
        deb::write_package(&release, &work, &out)?,
        image::write_image(&release, &certificates, &work, &out)?,
    ];
    std::fs::remove_dir_all(&work.0).with_context(|| format!("cannot remove {}", work.0.display()))?;
    out.write("SHA256SUMS", &capture_output(Command::new("sha256sum").current_dir(&out.0).args(&names))?)?;
    // A signature of earlier packages would not fit these.
    let _ = std::fs::remove_file(out.path(SIGNATURE));
    if let Some(key) = &args.signing_key {
        sign(key, &out.path("SHA256SUMS"), &out.path(SIGNATURE))?;
    }
    let signature = args.signing_key.as_ref().map(|_| SIGNATURE);
    for name in names.iter().map(String::as_str).chain(["SHA256SUMS"]).chain(signature) {
        println!("{}", out.path(name).display());
    }
    match hosts {
        Some(hosts) => {
            runner::run_ignored_tests(workspace, "packages", &[("QUILTD_DIST", out.0), ("QUILTD_DEBIAN", hosts)])
        }
        None => Ok(()),
    }
}

/// openssl asks for the passphrase of an encrypted key on the terminal.
fn sign(key: &Path, file: &Path, signature: &Path) -> Result<()> {
    let mut openssl = Command::new("openssl");
    debian::run(openssl.args(["dgst", "-sha256", "-sign"]).arg(key).arg("-out").arg(signature).arg(file)).with_context(
        || format!("--signing-key: cannot sign with {}: expected a private ECDSA or RSA key in PEM", key.display()),
    )
}

/// Returns the name of the file.
fn write_tarball(release: &Release, work: &Tree, out: &Tree) -> Result<String> {
    let tree = Tree::create(work.path("tarball"))?;
    let prefix = Tree(tree.path(&release.stem()));
    release.fill_prefix(&prefix, "site-functions")?;
    prefix.write("share/doc/quiltd/LICENSE", &release.read_source("LICENSE")?)?;
    for unit in UNITS {
        prefix.write(&format!("share/quiltd/{unit}"), &release.read_unit(unit)?)?;
    }
    let name = format!("{}.tar.gz", release.stem());
    debian::run(tree.prepare_tar(&out.path(&name), &release.time).args(["--create", "--gzip", &release.stem()]))?;
    Ok(name)
}

impl Release {
    fn prepare(workspace: &Workspace, binary: Option<&Path>) -> Result<Self> {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => bail!("there are no packages for {other}"),
        };
        let sources = workspace.workspace_root.clone();
        let time = describe_commit(&sources, "%ct")?;
        let notices = notices::collect_notices(workspace)?;
        let program = match binary {
            Some(given) => program::check_given(given)?,
            None => program::build_static(workspace)?,
        };
        let ask = |field: &str| {
            capture_output(Command::new(&program).args(["version", "-o", &format!("jsonpath={{.{field}}}")]))
                .map(|value| value.trim().to_owned())
        };
        Ok(Self { version: ask("quiltd")?, commit: ask("commit")?, sources, program, architecture, time, notices })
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

    /// Writes what both `/usr` and `/usr/local` get. zsh looks into another directory in each.
    fn fill_prefix(&self, prefix: &Tree, zsh_directory: &str) -> Result<()> {
        prefix.copy_program("bin/quiltd", &self.program)?;
        for (source, place) in COPIED {
            prefix.write(place, &self.read_source(source)?)?;
        }
        prefix.write("share/doc/quiltd/THIRD-PARTY", &self.notices)?;
        for (shell, place) in [
            ("bash", "share/bash-completion/completions/quiltd"),
            ("fish", "share/fish/vendor_completions.d/quiltd.fish"),
            ("zsh", &format!("share/zsh/{zsh_directory}/_quiltd")),
        ] {
            prefix.write(place, &capture_output(Command::new(&self.program).args(["completions", shell]))?)?;
        }
        debian::run(Command::new(&self.program).arg("man-pages").arg(prefix.path("share/man/man1")))?;
        prefix.compress("share/man")
    }
}

/// The last commit in a format of `git log`.
fn describe_commit(sources: &Path, format: &str) -> Result<String> {
    capture_output(Command::new("git").current_dir(sources).args(["log", "-1", &format!("--pretty=format:{format}")]))
}
