//! The rules that adapt the commands on a page of the manual, so that a test can run them. A command without a rule
//! runs unchanged.
//!
//! A *block* is a fenced `sh` block of the page. The blocks are typed into one shell. A *terminal* is a background
//! process with an output file of its own.
//!
//! | on the page | in the test |
//! |---|---|
//! | `./scripts/dev ARGS` | the script with a cargo that compiles nothing, or `quiltd dev ARGS` (see `Places::clone`) |
//! | `./scripts/dev` or `quiltd dev` without ports | with free ports, which replace `127.0.0.1:6443`, `:6444`, … |
//! | `./scripts/chaos ARGS` | the built `chaos ARGS` |
//! | `./scripts/test` | nothing, since it runs this test |
//! | `cargo xtask ARGS` | the built `xtask ARGS --help`, which checks the arguments |
//! | `cargo build`, `cargo test` | nothing is compiled, and `target/release/quiltd` is the built one |
//! | `/tmp/quilt`, `/var/lib/`, `/usr/local/bin/`, `/etc/quilt`, `/etc/systemd/` | below the test's directory |
//! | hosts `10.0.0.N` | `127.x.y.N` with the test's own x.y |
//! | `ssh`, `scp`, `systemctl`, `journalctl` | the scripts in `cluster-tests/stand-ins`; a host is a directory |
//! | a command that runs until it is stopped | in a terminal of its own |
//!
//! A page with containers runs on [`Hosts`](crate::hosts::Hosts), simulated machines in Linux namespaces. There only
//! the scripts are replaced: see [`on_hosts`].

use std::fmt::Write;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};

use crate::pages::{Block, Page};

/// The ports of the first replica of `quiltd dev`, as the pages show them. Each further replica has the next ports.
const API_PORT: u16 = 6443;
const HTTP_PORT: u16 = 8080;

/// Commands that run until they are stopped.
const LONG_RUNNING: &[&str] =
    &["./scripts/dev", "quiltd dev", "quiltd server", "quiltd agent", "quiltd proxy", "quiltd ui"];

/// The script that runs all tests, including the tests of the pages.
const GATE: &str = "./scripts/test";

/// The paths and addresses of one run.
#[derive(Debug, Clone)]
pub struct Places {
    /// The directory that replaces `/` in the paths that pages write to.
    pub root: PathBuf,
    pub quiltd: PathBuf,
    /// The program `xtask`, which is built beside `quiltd`.
    pub xtask: PathBuf,
    /// The program `chaos`, which is built beside `quiltd`.
    pub chaos: PathBuf,
    /// The clone of the repository, if its scripts would use the programs that were built for this run. If this is
    /// `None`, `quiltd dev` runs in place of `./scripts/dev`.
    pub clone: Option<PathBuf>,
    /// The first three bytes of the hosts' addresses.
    pub network: String,
    /// The API and HTTP ports of the replicas of `quiltd dev`, once it runs.
    pub ports: Vec<(u16, u16)>,
}

/// How a block is run.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The commands are typed into the page's shell.
    Typed(String),
    /// The command runs in a terminal of its own.
    Terminal(Terminal),
    /// The block is `./scripts/test`, which is not run, since it would start this test again.
    Gate,
}

/// A command that runs until it is stopped.
#[derive(Debug, PartialEq, Eq)]
pub struct Terminal {
    pub command: String,
    /// The working directory, if it differs from that of the page's shell.
    pub at: Option<PathBuf>,
    pub awaits: Awaits,
}

/// What the test waits for after it has started a command in a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Awaits {
    /// Nothing, since the next commands do their own waiting.
    Nothing,
    /// The line `ready` of `quiltd dev`.
    Ready,
}

/// Decides how a block is run, and adapts its commands.
pub fn step(block: &Block, places: &Places) -> Result<Step> {
    let lines = logical_lines(&block.text);
    if let [line] = lines.as_slice() {
        if starts_with_command(line, GATE) {
            return Ok(Step::Gate);
        }
        if is_long_running(line) {
            return Ok(Step::Terminal(terminal(line, places)?));
        }
    }
    if let Some(line) = lines.iter().find(|line| is_long_running(line) || starts_with_command(line, GATE)) {
        bail!("`{line}` runs until it is stopped or takes minutes: a block of its own");
    }

    let mut text = String::new();
    for line in block.text.lines() {
        let typed = adapt_line(line, places);
        if line.ends_with('\\') && starts_with_command(line, "cargo xtask") {
            bail!("`{line}` continues in the next line, which no rule supports");
        }
        writeln!(text, "{typed}")?;
    }
    Ok(Step::Typed(text))
}

/// Returns the text that is typed for one line of a block.
fn adapt_line(line: &str, places: &Places) -> String {
    if let Some(rest) = line.strip_prefix("cargo xtask") {
        format!("'{}'{rest} --help", places.xtask.display())
    } else if let Some(rest) = line.strip_prefix("./scripts/chaos") {
        format!(
            "QUILTD_BIN='{}' QUILTD_FAULT_SHIM='{}' '{}'{}",
            places.quiltd.display(),
            places.chaos.with_file_name("libquilt_fault_shim.so").display(),
            places.chaos.display(),
            places.substitute(rest).replace(" --yes", "")
        )
    } else if starts_with_command(line, "cargo build") || starts_with_command(line, "cargo test") {
        format!("mkdir -p target/release; ln -sf '{}' target/release/", places.quiltd.display())
    } else {
        places.substitute(line)
    }
}

/// Adapts a page to simulated hosts, which have no clone of the repository. `./scripts/dev` becomes `quiltd dev` with
/// the hosts' image registry as the mirror. It runs in the background as the process `$dev`, and writes to `dev.log`.
#[must_use]
pub fn on_hosts(mut page: Page) -> Page {
    page.blocks.retain(|block| !starts_with_command(block.text.trim(), GATE));
    for block in &mut page.blocks {
        if let Some(arguments) = block.text.trim().strip_prefix("./scripts/dev") {
            block.text = format!(
                r#"echo 'mirrors: {{docker.io: {{endpoint: ["http://10.0.0.254:5000"]}}}}' > registries.yaml
                quiltd dev{arguments} --registries-file registries.yaml > dev.log 2>&1 & dev=$!
                until grep -qsx ready dev.log; do kill -0 $dev; sleep 0.1; done
                "#
            );
        }
    }
    page
}

fn is_long_running(line: &str) -> bool {
    LONG_RUNNING.iter().any(|stay| starts_with_command(line, stay))
}

fn starts_with_command(line: &str, command: &str) -> bool {
    line.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

fn terminal(line: &str, places: &Places) -> Result<Terminal> {
    ensure!(!line.contains([';', '|', '&']), "`{line}` is more than one command");
    let has_containers = ["--runtime auto", "--runtime cri"].iter().any(|flag| line.replace('=', " ").contains(flag));
    ensure!(!has_containers, "`{line}` would change the network of this machine: follow the page on `Hosts`");

    let dev = starts_with_command(line, "./scripts/dev") || starts_with_command(line, "quiltd dev");
    let (mut command, at) = match (line.strip_prefix("./scripts/dev"), &places.clone) {
        (Some(_), Some(clone)) => (places.substitute(line), Some(clone.clone())),
        (Some(arguments), None) => {
            let arguments = places.substitute(arguments).replace(" --yes", "");
            (format!("'{}' dev{arguments}", places.quiltd.display()), None)
        }
        (None, _) => (places.substitute(line), None),
    };

    if dev && !line.contains("-port") {
        command.push_str(" --api-port 0 --http-port 0 --peer-port 0");
    }
    Ok(Terminal { command, at, awaits: if dev { Awaits::Ready } else { Awaits::Nothing } })
}

/// Joins lines that end in a backslash with the next, and drops empty lines and comments.
fn logical_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut unfinished = String::new();
    for line in text.lines() {
        let line = line.trim();
        if let Some(start) = line.strip_suffix('\\') {
            unfinished.push_str(start.trim_end());
            unfinished.push(' ');
            continue;
        }

        let whole = std::mem::take(&mut unfinished) + line;
        if !whole.is_empty() && !whole.starts_with('#') {
            lines.push(whole);
        }
    }
    lines
}

impl Places {
    /// Replaces paths and addresses by those of this run.
    #[must_use]
    pub fn substitute(&self, text: &str) -> String {
        let root = self.root.display();
        let mut text = text
            .replace("/tmp/quilt", &format!("{root}/tmp/quilt"))
            .replace("/var/lib/", &format!("{root}/var/lib/"))
            .replace("/usr/local/bin/", &format!("{root}/usr/local/bin/"))
            .replace("/etc/quilt", &format!("{root}/etc/quilt"))
            .replace("/etc/systemd/", &format!("{root}/etc/systemd/"))
            .replace("10.0.0.", &format!("{}.", self.network));

        for (at, (api, http)) in (0_u16..).zip(&self.ports) {
            // A comma, which is removed below, keeps an inserted port from being replaced again in a later iteration.
            text = text.replace(&format!("127.0.0.1:{}", API_PORT + at), &format!("127.0.0.1:,{api}"));
            text = text.replace(&format!("127.0.0.1:{}", HTTP_PORT + at), &format!("127.0.0.1:,{http}"));
        }
        text.replace("127.0.0.1:,", "127.0.0.1:")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places() -> Places {
        Places {
            root: "/t".into(),
            quiltd: "/b/quiltd".into(),
            xtask: "/b/xtask".into(),
            chaos: "/b/chaos".into(),
            clone: None,
            network: "127.9.9".into(),
            ports: vec![(6444, 1), (50_000, 2)],
        }
    }

    fn adapt(text: &str) -> Step {
        step(&Block { line: 1, text: text.into(), output: None }, &places()).expect("a step")
    }

    /// Other commands are typed unchanged.
    #[test]
    fn unknown_commands_are_typed() {
        let text = "for i in 1 2; do\n  frobnicate \"$i\" \\\n    --all\ndone\n";
        assert_eq!(adapt(text), Step::Typed(text.into()));
    }

    /// Paths, hosts and ports are replaced by those of the run, each once.
    #[test]
    fn places_are_substituted() {
        let text = "a /tmp/quilt/ca.crt 10.0.0.3:6443 /var/lib/quiltd https://127.0.0.1:6443/x 127.0.0.1:6444 127.0.0.1:8080\n";
        let put = "a /t/tmp/quilt/ca.crt 127.9.9.3:6443 /t/var/lib/quiltd https://127.0.0.1:6444/x 127.0.0.1:50000 127.0.0.1:1\n";
        assert_eq!(adapt(text), Step::Typed(put.into()));
    }

    /// Commands that run until they are stopped get a terminal, and `dev` gets free ports.
    #[test]
    fn staying_commands_get_a_terminal() {
        let ports = " --api-port 0 --http-port 0 --peer-port 0";
        let dev = |start: &str| {
            Step::Terminal(Terminal { command: format!("{start}{ports}"), at: None, awaits: Awaits::Ready })
        };
        assert_eq!(adapt("./scripts/dev\n"), dev("'/b/quiltd' dev"));
        assert_eq!(adapt("./scripts/dev --yes --dir /tmp/quilt\n"), dev("'/b/quiltd' dev --dir /t/tmp/quilt"));
        assert_eq!(adapt("quiltd dev --replicas 1\n"), dev("quiltd dev --replicas 1"));

        let server = Terminal {
            command: "quiltd server --id 1 --listen 127.9.9.1:6443".into(),
            at: None,
            awaits: Awaits::Nothing,
        };
        assert_eq!(adapt("quiltd server --id 1 \\\n  --listen 10.0.0.1:6443\n"), Step::Terminal(server));
    }

    /// If the repository's scripts would use the programs built for this test, the real script runs, in the repository.
    #[test]
    fn scripts_are_run_in_the_clone() {
        let places = Places { clone: Some("/c".into()), ..places() };
        let block =
            Block { line: 1, text: "./scripts/dev --yes --dir /tmp/quilt --api-port 7000\n".into(), output: None };
        let command = "./scripts/dev --yes --dir /t/tmp/quilt --api-port 7000".into();
        let terminal = Terminal { command, at: Some("/c".into()), awaits: Awaits::Ready };

        assert_eq!(step(&block, &places).expect("a step"), Step::Terminal(terminal));
    }

    #[test]
    fn containers_do_not_run_on_this_machine() {
        for wrong in ["./scripts/dev --runtime auto\n", "quiltd agent --runtime=cri\n"] {
            assert!(step(&Block { line: 1, text: wrong.into(), output: None }, &places()).is_err(), "{wrong}");
        }
    }

    /// `./scripts/test` is only recognised, and the other scripts and `cargo xtask` keep their arguments.
    #[test]
    fn scripts_and_chores_are_known() {
        assert_eq!(adapt("./scripts/test\n"), Step::Gate);
        assert_eq!(adapt("./scripts/tests\n"), Step::Typed("./scripts/tests\n".into()));
        let chaos = "QUILTD_BIN='/b/quiltd' QUILTD_FAULT_SHIM='/b/libquilt_fault_shim.so' '/b/chaos' --list\n";
        assert_eq!(adapt("./scripts/chaos --yes --list\n"), Step::Typed(chaos.into()));
        assert_eq!(
            adapt("cargo xtask gen kinds --check\n"),
            Step::Typed("'/b/xtask' gen kinds --check --help\n".into())
        );
        let built = "mkdir -p target/release; ln -sf '/b/quiltd' target/release/\n";
        assert_eq!(adapt("cargo build --release\n"), Step::Typed(built.into()));
    }

    /// A command that runs until it is stopped needs a block of its own, since the lines after it would never be typed.
    #[test]
    fn staying_commands_stand_alone() {
        for wrong in ["quiltd dev\nkubectl get nodes\n", "quiltd server & echo\n", "./scripts/test\nls\n"] {
            assert!(step(&Block { line: 1, text: wrong.into(), output: None }, &places()).is_err(), "{wrong}");
        }
    }
}
