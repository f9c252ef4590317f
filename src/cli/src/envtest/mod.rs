//! `quiltd envtest`: lets quiltd stand in for etcd and kube-apiserver in envtest, the test harness of
//! controller-runtime. The command makes a directory with links to quiltd under those names.

mod apiserver;
mod etcd;
mod flags;

use std::ffi::OsStr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_host::exit::Failure;
use quilt_host::options::Servers;
use quilt_host::{log, output, secret};

use self::flags::Flags;

/// A program that quiltd stands in for.
pub(crate) struct StandIn {
    name: &'static str,
    /// The text for `--help`. envtest searches it for flags that it would then pass, such as `--insecure-port`.
    help: &'static str,
    serve: fn(Flags, Servers) -> anyhow::Result<()>,
}

static STAND_INS: [StandIn; 2] = [
    StandIn { name: "etcd", help: etcd::HELP, serve: etcd::serve },
    StandIn { name: "kube-apiserver", help: apiserver::HELP, serve: apiserver::serve },
];

impl StandIn {
    /// The program under whose name this process was started.
    pub(crate) fn called() -> Option<&'static Self> {
        let program = PathBuf::from(std::env::args_os().next()?);
        STAND_INS.iter().find(|stand_in| program.file_name() == Some(OsStr::new(stand_in.name)))
    }

    pub(crate) fn run(&self, servers: Servers) -> anyhow::Result<()> {
        let mut flags = Flags::parse(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()))?;
        if flags.take("help").or_else(|| flags.take("h")).is_some() {
            output::line(self.help);
            return Ok(());
        }
        if flags.take("version").is_some() {
            output::line(&format!("quiltd {}", quilt_host::version::full()));
            return Ok(());
        }

        let directives = std::env::var_os("QUILTD_LOG").unwrap_or_else(|| "info,openraft=error".into());
        log::start(&directives.to_string_lossy())?;
        (self.serve)(flags, servers)
    }
}

/// Print a directory for KUBEBUILDER_ASSETS, in which quiltd stands in for etcd and kube-apiserver.
///
/// The test suites of operators that use controller-runtime's envtest then run against quiltd without a change. The
/// directory has links to this binary, and to kubectl if there is one on the PATH.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd envtest\n  quiltd envtest --dir bin/k8s")]
pub(crate) struct Envtest {
    /// Directory for the links; by default one below ~/.cache/quiltd/envtest.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Envtest {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let quiltd = std::env::current_exe().context("cannot find the path of this binary")?;
        let dir = std::path::absolute(self.dir.map_or_else(|| default_dir(&quiltd), Ok)?)?;
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create '{}'", dir.display()))?;

        for stand_in in &STAND_INS {
            replace_link(&dir.join(stand_in.name), &quiltd)?;
        }

        let link = dir.join("kubectl");
        if let Some(kubectl) = find_kubectl()
            && !is_other_than_link(&link)
        {
            replace_link(&link, &kubectl)?;
        }

        output::line(&dir.to_string_lossy());
        Ok(())
    }
}

/// Returns the default directory. Each quiltd binary has its own, so that suites can run with different releases at
/// once.
fn default_dir(quiltd: &Path) -> Result<PathBuf, Failure> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let cache = cache.ok_or_else(|| Failure::Usage("HOME is not set: name a directory with --dir DIR".into()))?;
    let name: String = secret::sha256_hex(&quiltd.to_string_lossy()).chars().take(12).collect();
    Ok(cache.join("quiltd/envtest").join(name))
}

/// Finds kubectl on the PATH. Links are resolved, because the PATH may have the very directory that is being filled.
fn find_kubectl() -> Option<PathBuf> {
    let is_program =
        |file: &PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    let path = std::env::var_os("PATH")?;
    let found = std::env::split_paths(&path).map(|dir| dir.join("kubectl")).find(is_program);
    found?.canonicalize().ok()
}

fn is_other_than_link(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| !found.is_symlink())
}

/// Creates or replaces a link atomically, since another suite may be starting from the same directory.
fn replace_link(link: &Path, target: &Path) -> anyhow::Result<()> {
    if is_other_than_link(link) {
        let why = format!("'{}' exists and is not a link: remove it, or choose another --dir", link.display());
        return Err(Failure::Refused(why).into());
    }

    let new = link.with_extension(uuid::Uuid::new_v4().to_string());
    std::os::unix::fs::symlink(target, &new)
        .and_then(|()| std::fs::rename(&new, link))
        .with_context(|| format!("cannot create '{}'", link.display()))
}
