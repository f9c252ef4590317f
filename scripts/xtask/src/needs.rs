//! Finds out whether this [`Machine`] has the programs and privileges that tests and lints need beyond the compilers,
//! and reports what was not run for lack of them.
//!
//! A test names its needs as in `#[ignore = "needs root, nodes"]`, so plain `cargo test` leaves it out and says why.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use quilt_build::{cache, command};

use crate::runner::{self, Variable};
use crate::workspace::Workspace;
use crate::{browser, clients, kubectl, licences, nodes};

/// Something that a test or a lint needs. Downloads sort last, so that nothing is downloaded for a test that cannot run
/// anyway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// The user is root, with the right to create namespaces, network links and cgroups.
    Root,
    /// A git repository, which a source archive lacks.
    Clone,
    /// A program on the `PATH`.
    Program(String),
    Download(Download),
}

impl Need {
    pub(crate) fn parse(name: &str) -> Self {
        if let Some(download) = Download::ALL.into_iter().find(|download| download.name() == name) {
            return Self::Download(download);
        }

        match name {
            "root" => Self::Root,
            "clone" => Self::Clone,
            program => Self::Program(program.to_owned()),
        }
    }
}

/// A set of programs that is downloaded into the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Download {
    Browser,
    Nodes,
    Clients,
    Kubectl,
    Tools,
    CargoDeny,
}

impl Download {
    pub(crate) const ALL: [Self; 6] =
        [Self::CargoDeny, Self::Tools, Self::Kubectl, Self::Clients, Self::Nodes, Self::Browser];

    /// Returns the name of the download in `#[ignore]` and in the cache.
    fn name(self) -> String {
        match self {
            Self::CargoDeny => "cargo-deny".to_owned(),
            _ => format!("{self:?}").to_lowercase(),
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Browser => "Chromium",
            Self::Nodes => "the programs of test hosts",
            Self::Clients => "the clients in Python and JavaScript",
            Self::Kubectl => "kubectl",
            Self::Tools => "nextest and actionlint",
            Self::CargoDeny => "cargo-deny and the crates of all platforms",
        }
    }

    /// Returns the environment variable by which tests find the download.
    pub(crate) fn variable(self) -> Option<&'static str> {
        match self {
            Self::Browser => Some(browser::VARIABLE),
            Self::Nodes => Some(nodes::VARIABLE),
            Self::Clients => Some(clients::VARIABLE),
            Self::Kubectl => Some(kubectl::VARIABLE),
            Self::Tools | Self::CargoDeny => None,
        }
    }

    /// Whether the download is already in the cache, or is kubectl, which is small and which `./scripts/dev` gets too.
    fn is_cheap(self) -> bool {
        self == Self::Kubectl || cache::dir().is_ok_and(|cache| cache.join(self.name()).join("installed").exists())
    }

    fn install(self, workspace: &Workspace) -> Result<PathBuf> {
        match self {
            Self::Browser => browser::ensure(workspace),
            Self::Nodes => nodes::ensure(),
            Self::Clients => clients::ensure(workspace),
            Self::Kubectl => kubectl::ensure(),
            Self::Tools => runner::ensure_tools(),
            Self::CargoDeny => licences::ensure(workspace),
        }
    }
}

/// How much a test or a lint is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// The test or lint runs only if that takes no large download.
    IfAtHand,
    /// The test or lint runs, and everything that it needs is downloaded.
    Requested,
}

/// What a run does about a need that cannot be met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnLack {
    Report,
    Fail,
}

/// Why something cannot run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lack {
    Missing(Need),
    NotDownloaded(Download),
}

impl Lack {
    fn describe(&self) -> String {
        match self {
            Self::Missing(Need::Root) => "root with the right to create namespaces and cgroups".to_owned(),
            Self::Missing(Need::Clone) => "git and a clone of the repository".to_owned(),
            Self::Missing(Need::Program(name)) => format!("the program {name}"),
            Self::Missing(Need::Download(download)) => format!("{} (the download failed)", download.describe()),
            Self::NotDownloaded(download) => format!("{} (not downloaded yet)", download.describe()),
        }
    }

    fn remedy(&self) -> &'static str {
        match self {
            Self::Missing(Need::Root) => "As root on a host or in a privileged container, run",
            Self::Missing(Need::Clone) => "In a clone, run",
            Self::Missing(Need::Program(_)) => "Install it, and run",
            Self::Missing(Need::Download(_)) => "The cause is in a warning above. To try again, run",
            Self::NotDownloaded(_) => "To download and run them",
        }
    }
}

/// The machine that runs the tests. It inspects or downloads each need once, and remembers the result.
pub(crate) struct Machine<'a> {
    workspace: &'a Workspace,
    on_lack: OnLack,
    is_met: BTreeMap<Need, bool>,
    /// The environment variables with the paths of the downloads.
    pub(crate) variables: Vec<Variable>,
}

impl<'a> Machine<'a> {
    pub(crate) fn new(workspace: &'a Workspace, on_lack: OnLack) -> Self {
        Self { workspace, on_lack, is_met: BTreeMap::new(), variables: Vec::new() }
    }

    /// Meets the needs in their order, with downloads where necessary, and returns the first that is lacking. With
    /// `OnLack::Fail`, a lacking need is an error instead.
    pub(crate) fn provide(&mut self, needs: &[Need], demand: Demand) -> Result<Option<Lack>> {
        let may_download = demand == Demand::Requested || self.on_lack == OnLack::Fail;

        for need in needs {
            if !self.is_met.contains_key(need) {
                if let Need::Download(download) = need
                    && !may_download
                    && !download.is_cheap()
                {
                    return Ok(Some(Lack::NotDownloaded(*download)));
                }

                let is_met = self.meet(need);
                self.is_met.insert(need.clone(), is_met);
            }

            if self.is_met[need] {
                continue;
            }

            let lack = Lack::Missing(need.clone());
            match self.on_lack {
                OnLack::Report => return Ok(Some(lack)),
                OnLack::Fail => bail!("a strict run leaves nothing out, and needs {}", lack.describe()),
            }
        }

        Ok(None)
    }

    fn meet(&mut self, need: &Need) -> bool {
        match need {
            Need::Root => can_boot_hosts(),
            Need::Clone => self.workspace.is_clone(),
            Need::Program(name) => find_program(name).is_some(),
            Need::Download(download) => match download.install(self.workspace) {
                Ok(path) => {
                    if let Some(variable) = download.variable() {
                        self.variables.push((variable, path));
                    }
                    true
                }
                Err(error) => {
                    eprintln!("   WARNING: cannot get {}: {error:#}", download.describe());
                    false
                }
            },
        }
    }
}

pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Whether this process can start test hosts: simulated machines that have namespaces and cgroups of their own. The
/// root user of a container usually lacks the capabilities, or cannot write the cgroups.
fn can_boot_hosts() -> bool {
    const CAP_NET_ADMIN: u64 = 1 << 12;

    // Parse the file by hand. The crate `procfs` would reject the whole file if a sandboxed kernel leaves out an
    // unrelated field.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap_or_default();
    if u64::from_str_radix(capabilities.trim(), 16).unwrap_or(0) & CAP_NET_ADMIN == 0 {
        return false;
    }

    let is_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let cgroups = if is_v2 { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/memory" };
    command::run(Command::new("unshare").args(["--net", "--mount", "--pid", "--fork", "test", "-w", cgroups])).is_ok()
}

/// The tests and lints that a run has left out.
#[derive(Debug, Default)]
pub(crate) struct NotRun {
    pub(crate) tests: BTreeMap<Lack, Vec<String>>,
    pub(crate) lints: Vec<(&'static str, Lack)>,
}

impl NotRun {
    pub(crate) fn count_tests(&self) -> usize {
        self.tests.values().map(Vec::len).sum()
    }

    /// Returns a report of what was left out and why. It lists the tests as arguments of `command`, so that the user
    /// can copy the line to run them.
    pub(crate) fn report(&self, command: &str) -> String {
        let mut text = String::new();

        for (lack, names) in &self.tests {
            let subject = if names.len() == 1 { "test needs" } else { "tests need" };
            let _infallible =
                writeln!(text, "NOT RUN: {} {subject} {}. {}:", names.len(), lack.describe(), lack.remedy());
            let _infallible = writeln!(text, "    {command} {}", names.join(" \\\n        "));
        }

        for (name, lack) in &self.lints {
            let _infallible =
                writeln!(text, "NOT RUN: the lints of {name} need {}. {}:", lack.describe(), lack.remedy());
            text += "    ./scripts/test --all\n";
        }

        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_is_reported_before_any_download() {
        let workspace = Workspace::default();
        let mut machine = Machine::new(&workspace, OnLack::Report);
        let needs = ["sh", "no-such-program", "browser"].map(Need::parse);

        assert_eq!(machine.provide(&needs[..1], Demand::Requested).unwrap(), None);
        assert_eq!(machine.provide(&needs, Demand::Requested).unwrap(), Some(Lack::Missing(needs[1].clone())));
        assert!(!machine.is_met.contains_key(&needs[2]));
    }

    #[test]
    fn a_lack_fails_a_strict_run() {
        let workspace = Workspace::default();
        let mut machine = Machine::new(&workspace, OnLack::Fail);

        let error = machine.provide(&[Need::parse("no-such-program")], Demand::IfAtHand).unwrap_err();

        assert_eq!(error.to_string(), "a strict run leaves nothing out, and needs the program no-such-program");
    }

    #[test]
    fn ci_is_strict() {
        for script in [include_str!("../../../.ci/run"), include_str!("../../../.github/actions/test/action.yml")] {
            assert!(script.contains("./scripts/test --strict"), "{script}");
        }
    }

    #[test]
    fn the_report_counts_and_names_the_tests() {
        let mut not_run = NotRun::default();
        not_run.tests.insert(Lack::Missing(Need::parse("jq")), vec!["a::one".into(), "b::two".into()]);

        let expected = "NOT RUN: 2 tests need the program jq. Install it, and run:\n    \
            ./scripts/test a::one \\\n        b::two\n";
        assert_eq!(not_run.report("./scripts/test"), expected);
    }
}
