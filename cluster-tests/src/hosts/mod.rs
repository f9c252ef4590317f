//! [`Hosts`]: simulated machines in Linux namespaces, on which containerd, kubelets and replicas run. Tests that use
//! them need root.
//!
//! Commands run on the administrator's host, 10.0.0.254, and reach `host-1` at 10.0.0.1, `host-2` at 10.0.0.2 and so on
//! with `ssh` and `scp`. Every host has the programs that `cargo xtask nodes` installs, the `quiltd` under test, and a
//! `systemctl`. So the shell commands on the *pages* of the manual (the Markdown files in `docs/`) run here as they are
//! written.
//!
//! The script `site` moves hosts behind a NAT router.
//!
//! The hosts have their own network, processes and cgroups. Their files are in memory, and the sysctls of the machine
//! are read-only. The hosts end with the test, even if the test is killed. The scripts in `cluster-tests/src/hosts/bin`
//! create them, and explain how.

use std::env::var_os;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use crate::pages::{self, Page};
use crate::{binary, panics};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/hosts/bin");

/// The time after which a script is ended with exit code 124. It is far above what any script needs.
const SCRIPT_SECONDS: &str = "240";

/// Shell code that makes a script exit at its first failing command, and loads the variables that pages have set.
const PRELUDE: &str = r#"set -aEeuo pipefail; trap 'echo "failed: $BASH_COMMAND" >&2' ERR; . /run/variables"#;

/// A script that prints the end of the log of each service and container.
const LOGS: &str = r#"for host in /run/hosts/*; do
    ssh -n "${host##*/}" 'shopt -s nullglob; for log in /var/log/*.log /var/log/pods/*/*/*.log; do
        echo "── $HOSTNAME:$log"; tail -n '"$lines"' "$log" | cut -c -500; done'
done"#;

/// A set of running hosts. Dropping it shuts them down.
#[derive(Debug)]
pub struct Hosts {
    /// The `boot-host` script, which ends the hosts when its standard input is closed.
    supervisor: Child,
    /// The first process of the administrator's host, inside which the others run.
    pid: u32,
}

impl Hosts {
    /// Boots the administrator's host and `count` others, and serves images of nginx and CoreDNS.
    pub async fn start(count: u8) -> Result<Self> {
        Self::boot(count, check_machine("QUILTD_NODE_PROGRAMS", "set it to what `cargo xtask nodes` prints")?).await
    }

    /// Boots hosts like [`Hosts::start`], but from an installed Debian, whose real systemd runs on the `count` hosts.
    /// No host has a `quiltd`.
    pub async fn start_with_systemd(count: u8) -> Result<Self> {
        let hosts = Self::boot(count, check_machine("QUILTD_DEBIAN", "run `cargo xtask dist --test`")?).await?;
        for n in 1..=count {
            hosts.run_on(n, "until systemctl --quiet is-active multi-user.target; do sleep 0.2; done").await?;
        }
        Ok(hosts)
    }

    /// Boots the hosts with `root` as their file system.
    async fn boot(count: u8, root: PathBuf) -> Result<Self> {
        let errors = tempfile::tempfile()?;
        let supervisor = Command::new("bash")
            .arg(Path::new(SCRIPTS).join("boot-host"))
            .arg("admin")
            .args([root, binary::quiltd()?.canonicalize()?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors.try_clone()?)
            // A signal to the test's process group must not keep the supervisor from cleaning up.
            .process_group(0)
            .spawn()?;
        let mut hosts = Self { supervisor, pid: 0 };

        let mut line = String::new();
        BufReader::new(hosts.supervisor.stdout.take().context("standard output is piped")?).read_line(&mut line)?;
        hosts.pid = line.trim().parse().ok().with_context(|| {
            let errors = read_from_start(errors).unwrap_or_default();
            format!("a test host does not boot. It needs namespaces, overlayfs and writable cgroups:\n{errors}")
        })?;

        std::fs::write(format!("/proc/{}/root/run/variables", hosts.pid), "")?;
        hosts.run(&format!("add-hosts {count}; serve-images")).await?;
        Ok(hosts)
    }

    /// Returns the ID of the process that all processes on the hosts descend from.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the path at which this process reaches the root directory of `host-N`.
    pub fn root_of(&self, n: u8) -> Result<PathBuf> {
        let pid = std::fs::read_to_string(format!("/proc/{}/root/run/hosts/10.0.0.{n}", self.pid))?;
        Ok(format!("/proc/{}/root/proc/{}/root", self.pid, pid.trim()).into())
    }

    /// Moves the calling thread into the network of the administrator's host.
    pub fn enter_network(&self) -> Result<()> {
        let namespace = File::open(format!("/proc/{}/ns/net", self.pid))?;
        Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    /// Runs a script on the administrator's host, and returns its standard output.
    pub async fn run(&self, script: &str) -> Result<String> {
        // The output goes to files, since a process in the background would keep a pipe open.
        let output = tempfile::tempfile()?;
        let errors = tempfile::tempfile()?;
        let status = tokio::process::Command::new("bash")
            .arg(Path::new(SCRIPTS).join("enter-host"))
            .arg(self.pid.to_string())
            .args(["timeout", "--foreground", SCRIPT_SECONDS, "bash", "-c", &format!("{PRELUDE}\n{script}")])
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(errors.try_clone()?)
            .status()
            .await?;

        let output = read_from_start(output)?;
        ensure!(status.success(), "{status}\n{script}\n── output:\n{output}{}", read_from_start(errors)?);
        Ok(output)
    }

    /// Runs a script on `host-N`.
    pub async fn run_on(&self, n: u8, script: &str) -> Result<String> {
        self.run(&format!("ssh -n root@10.0.0.{n} 'set -e; {}'", script.replace('\'', r"'\''"))).await
    }

    /// Runs a script that prints JSON.
    pub async fn json(&self, script: &str) -> Result<Value> {
        serde_json::from_str(&self.run(script).await?).with_context(|| format!("{script} prints no JSON"))
    }

    /// Runs the commands of a page unchanged. Later scripts have the shell variables and functions that the page
    /// defines.
    pub async fn follow(&self, page: &Page) -> Result<()> {
        for block in &page.blocks {
            let place = format!("{}:{}", page.name, block.line);
            let script = format!("exec 2>&1\n{}{{ export -p; declare -f; umask -p; }} > /run/variables", block.text);
            let printed = self.run(&script).await.with_context(|| place.clone())?;
            if let Some(shown) = &block.output {
                ensure!(pages::matches_output(shown, &printed), "{place} shows:\n{shown}── but printed:\n{printed}");
            }
        }
        Ok(())
    }

    /// Runs the commands of the page at the path `name` in this repository.
    pub async fn follow_page(&self, name: &str) -> Result<()> {
        self.follow(&pages::load(name)?).await
    }

    /// Starts quiltd's node agent, with real containers, on each of these hosts. `registries` is added to their
    /// `registries.yaml`.
    ///
    /// The page `docs/start/provisioning.md` must have been run. The nodes join the cluster that it sets up, or the
    /// cluster of `docs/start/kubelets.md` if that page has been run too.
    pub async fn start_agents(&self, hosts: &[u8], registries: &str) -> Result<()> {
        let hosts = hosts.iter().map(|n| format!("{n} ")).collect::<String>();
        self.run(&format!("start-agents {hosts} <<'END'\n{registries}\nEND")).await.map(drop)
    }

    /// Returns the last lines of each log on the hosts, for the message of a failure.
    pub async fn logs(&self, lines: u32) -> String {
        self.run(&format!("lines={lines}; {LOGS}")).await.unwrap_or_else(|error| format!("{error:#}"))
    }

    /// Returns the panics in the logs of all hosts that still run.
    fn find_panics(&self) -> String {
        let mut roots = vec![PathBuf::from(format!("/proc/{}/root", self.pid))];
        roots.extend((1..u8::MAX).filter_map(|n| self.root_of(n).ok()));

        let directories = roots.iter().flat_map(|root| ["root", "tmp", "var/log"].map(|name| root.join(name)));
        directories.filter_map(|directory| panics::find(&directory)).collect()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let found = self.find_panics();

        // `wait` first closes the supervisor's standard input, which ends the hosts.
        let _ended = self.supervisor.wait();

        assert!(found.is_empty() || std::thread::panicking(), "a process on a host has panicked:\n{found}");
    }
}

/// Checks that this machine can run hosts, and returns the path of their file system from the environment `variable`.
/// `remedy` tells the user how to get one.
fn check_machine(variable: &str, remedy: &str) -> Result<PathBuf> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "this test runs containers in namespaces of its own, which needs root: run it as root, or in a virtual machine"
    );

    let root = var_os(variable).map(PathBuf::from).filter(|root| root.join("usr/bin/containerd").exists());
    let root = root.with_context(|| format!("this test needs the file system of its hosts in {variable}: {remedy}"))?;

    // With cgroup v2, the root cgroup must enable these controllers for its children. systemd enables only those that a
    // unit uses; runc adds the others too.
    let control = Path::new("/sys/fs/cgroup/cgroup.subtree_control");
    if control.exists() {
        std::fs::write(control, "+cpu +cpuset +memory +pids").context(
            "cannot enable the cgroup controllers cpu, cpuset, memory and pids. In a container, first move its processes: \
             mkdir /sys/fs/cgroup/init; xargs -n 1 < /sys/fs/cgroup/cgroup.procs > /sys/fs/cgroup/init/cgroup.procs",
        )?;
    }

    Ok(root.canonicalize()?)
}

fn read_from_start(mut file: File) -> Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
