//! [`Supervisor`]: starts, watches and stops the replicas and agents of `quiltd dev`, which are its child processes.
//! When one child exits, the others keep running.

use std::collections::BTreeMap;
use std::fs::File;
use std::future::Future;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_host::config::{FILE_FLAG, Role};
use quilt_host::options::KvApi;
use quilt_host::output;
use quilt_host::signals::STOP_WITH_STDIN;
use quilt_host::tls::files;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::dev::Options;
use crate::dev::layout::{AgentLayout, Layout, ReplicaLayout};
use crate::dev::manifest::Manifest;

/// How long children may take to stop before they are killed.
const STOP_GRACE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Child {
    name: String,
    program: PathBuf,
    arguments: Vec<String>,
    /// The variables that the child gets in addition to the inherited environment.
    environment: BTreeMap<String, String>,
    /// The running process, or `None` after it has exited.
    process: Option<tokio::process::Child>,
}

impl Child {
    pub(crate) fn replica(own: &ReplicaLayout, layout: &Layout, options: &Options) -> Self {
        let members: Vec<String> =
            layout.replicas.iter().map(|replica| format!("{}=127.0.0.1:{}", replica.id, replica.peer_port)).collect();
        let mut arguments = vec![
            "server".to_owned(),
            format!("--id={}", own.id),
            format!("--data-dir={}", own.data_dir.display()),
            format!("--listen=127.0.0.1:{}", own.api_port),
            format!("--http-listen=127.0.0.1:{}", own.http_port),
            format!("--peer-listen=127.0.0.1:{}", own.peer_port),
            format!("--initial-cluster={}", members.join(",")),
        ];

        if options.kv_api == KvApi::On {
            arguments.push("--kv-api".to_owned());
        }
        if let Some(policy) = &options.audit_policy_file {
            arguments.push(format!("--audit-policy-file={}", policy.display()));
        }
        arguments.extend(options.logins.iter().cloned());
        Self::new(format!("replica-{}", own.id), arguments, &options.log)
    }

    pub(crate) fn agent(own: &AgentLayout, layout: &Layout, options: &Options) -> Self {
        let mut arguments = vec!["agent".to_owned()];
        arguments.extend(layout.replicas.iter().map(|replica| format!("--server={}", replica.api)));
        arguments.extend([
            "--cluster=default".to_owned(),
            format!("--join-token-file={}", layout.join_token_file.display()),
            format!("--ca={}", layout.ca.display()),
            format!("--name={}", own.name),
            format!("--data-dir={}", own.data_dir.display()),
            format!("--address={}", own.address),
            format!("--runtime={}", layout.runtime),
            "--on-shutdown=stop".to_owned(),
        ]);

        let mut child = Self::new(own.name.clone(), arguments, &options.log);
        if let Some(namespace) = &own.namespace {
            if let Some(file) = &options.registries_file {
                child.arguments.push(format!("--registries-file={}", file.display()));
            }
            // nsenter replaces itself by the agent, so the child's pid is the agent's.
            child.arguments = std::iter::once(format!("--net={}", namespace.display())).chain(child.argv()).collect();
            child.program = "nsenter".into();
        }
        child
    }

    fn new(name: String, arguments: Vec<String>, log: &str) -> Self {
        // The path from /proc, which is complete even if the binary was found through PATH.
        let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("quiltd"));
        let environment = BTreeMap::from([("QUILTD_LOG".to_owned(), log.to_owned())]);
        Self { name, program, arguments, environment, process: None }
    }

    /// Returns the program and its arguments, for `dev.json`, the file that describes this control plane to other
    /// programs.
    pub(crate) fn argv(&self) -> Vec<String> {
        std::iter::once(self.program.display().to_string()).chain(self.arguments.iter().cloned()).collect()
    }

    pub(crate) fn env(&self) -> BTreeMap<String, String> {
        self.environment.clone()
    }

    /// Returns the process ID, or `None` after the child has exited.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref().and_then(tokio::process::Child::id)
    }

    fn spawn(&mut self, log: File) -> anyhow::Result<()> {
        let process = tokio::process::Command::new(&self.program)
            .args(&self.arguments)
            .envs(&self.environment)
            .env(STOP_WITH_STDIN, "1")
            // Give the child no configuration file. The default files in `/etc/quiltd` are for the services of this
            // host.
            .envs([Role::Server, Role::Agent].map(|role| (role.variable(FILE_FLAG), "/dev/null")))
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Give the child its own process group, so that Ctrl-C goes only to `quiltd dev`, which stops the children
            // in order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", self.name))?;
        self.process = Some(process);
        Ok(())
    }
}

pub(crate) struct Supervisor {
    children: Vec<Child>,
    layout: Arc<Layout>,
    restart: bool,
}

impl Supervisor {
    pub(crate) const fn new(layout: Arc<Layout>, restart: bool) -> Self {
        Self { children: Vec::new(), layout, restart }
    }

    /// Updates `dev.json` and the pid files.
    pub(crate) fn write_manifest(&self) -> anyhow::Result<()> {
        for child in &self.children {
            let path = self.layout.pid_file(&child.name);
            let before = std::fs::read_to_string(&path).ok();
            match child.pid().map(|pid| pid.to_string()) {
                Some(pid) if before.as_ref() == Some(&pid) => {}
                Some(pid) => files::write_private(&path, pid.as_bytes())?,
                // The file is removed, since the kernel may reuse the pid soon, and a script might then kill the wrong
                // process.
                None => drop(std::fs::remove_file(&path)),
            }
        }
        Manifest::new(&self.layout, self).write(&self.layout.dir)
    }

    pub(crate) fn child(&self, name: &str) -> Option<&Child> {
        self.children.iter().find(|child| child.name == name)
    }

    pub(crate) fn start(&mut self, mut child: Child) -> anyhow::Result<()> {
        child.spawn(self.log(&child.name)?)?;
        self.children.push(child);
        Ok(())
    }

    fn log(&self, name: &str) -> anyhow::Result<File> {
        let path = self.layout.log_file(name);
        File::options()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| format!("cannot open '{}'", path.display()))
    }

    /// The name of a child that has exited, if any.
    pub(crate) fn first_exited(&mut self) -> Option<String> {
        self.children.iter_mut().find_map(|child| {
            let exited = child.process.as_mut().is_some_and(|process| !matches!(process.try_wait(), Ok(None)));
            exited.then(|| child.name.clone())
        })
    }

    /// Supervises the children until `stop` completes.
    pub(crate) async fn run_until(&mut self, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
        tokio::pin!(stop);
        loop {
            tokio::select! {
                () = &mut stop => return Ok(()),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }

            let mut changed = false;
            for n in 0..self.children.len() {
                changed |= self.check(n);
            }
            if changed {
                self.write_manifest()?;
            }
        }
    }

    /// Reports a child that has exited, and restarts it if `--restart` was given. Returns whether its pid has changed.
    fn check(&mut self, n: usize) -> bool {
        let restart = self.restart;
        let Some(child) = self.children.get_mut(n) else { return false };
        let Some(process) = child.process.as_mut() else {
            return restart && self.restart(n);
        };
        let Ok(Some(status)) = process.try_wait() else { return false };

        let next = if restart { "restarting it" } else { "use --restart to have it restarted" };
        output::note(&format!("{} exited: {status}; {next}", child.name));
        child.process = None;
        if restart {
            self.restart(n);
        }
        true
    }

    fn restart(&mut self, n: usize) -> bool {
        let Some(name) = self.children.get(n).map(|child| child.name.clone()) else { return false };
        let log = self.log(&name);
        let Some(child) = self.children.get_mut(n) else { return false };
        match log.and_then(|log| child.spawn(log)) {
            Ok(()) => true,
            Err(error) => {
                output::note(&format!("cannot restart {name}: {error:#}"));
                false
            }
        }
    }

    /// Stops the agents, then the replicas. Those that do not stop in time are killed.
    pub(crate) async fn stop(&mut self) {
        self.children.reverse();
        let is_replica = |child: &Child| child.name.starts_with("replica-");

        for replicas in [false, true] {
            let deadline = Instant::now() + STOP_GRACE;
            for child in self.children.iter().filter(|child| is_replica(child) == replicas) {
                if let Some(pid) = child.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) {
                    let _ = kill_process(pid, Signal::TERM);
                }
            }
            for child in self.children.iter_mut().filter(|child| is_replica(child) == replicas) {
                let Some(process) = child.process.as_mut() else { continue };
                if tokio::time::timeout_at(deadline, process.wait()).await.is_err() {
                    output::note(&format!("{} did not stop within {} s: killing it", child.name, STOP_GRACE.as_secs()));
                    let _ = process.kill().await;
                }
                child.process = None;
            }
        }

        if let Err(error) = self.write_manifest() {
            output::note(&format!("cannot update dev.json: {error:#}"));
        }
    }
}
