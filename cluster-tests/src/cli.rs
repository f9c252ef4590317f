//! [`Cli`]: runs the `quiltd` command line as scripts do, without a terminal.

use std::path::Path;
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use tokio::process::{Child, Command};

use crate::binary;
use crate::cluster::Cluster;

/// Runs `quiltd` against one replica. Command lines are split at spaces.
#[derive(Clone, Debug)]
pub struct Cli {
    address: String,
    ca: String,
    key: String,
}

impl Cli {
    /// Creates a command line that connects to `replica` with the admin key.
    pub fn of(cluster: &Cluster, replica: u16) -> Result<Self> {
        Ok(Self::at(&cluster.replica(replica)?.api, Path::new(&cluster.manifest().ca)))
    }

    /// Creates a command line that connects to `address` with the admin key that is beside the CA certificate.
    #[must_use]
    pub fn at(address: &str, ca: &Path) -> Self {
        let key = ca.with_file_name("admin.key").display().to_string();
        Self { address: address.to_owned(), ca: ca.display().to_string(), key }
    }

    /// Returns a copy that reads its key from `file`.
    #[must_use]
    pub fn with_key(&self, file: &Path) -> Self {
        Self { key: file.display().to_string(), ..self.clone() }
    }

    /// Returns a copy that knows the addresses of all replicas. Its present address comes first.
    #[must_use]
    pub fn with_all_replicas(&self, cluster: &Cluster) -> Self {
        let others = cluster.manifest().replicas.iter().map(|replica| &replica.api).filter(|api| **api != self.address);
        let address = std::iter::once(&self.address).chain(others).cloned().collect::<Vec<_>>().join(",");
        Self { address, ..self.clone() }
    }

    /// Starts a command that runs until it is stopped. Its standard output is piped.
    pub fn start(&self, line: &str) -> Result<Child> {
        let mut command = Command::new(binary::quiltd()?);
        self.set_environment(command.args(line.split_whitespace()));
        command.stdout(Stdio::piped()).kill_on_drop(true).spawn().context("quiltd cannot be started")
    }

    async fn execute(&self, line: &str) -> Result<Output> {
        let mut command = Command::new(binary::quiltd()?);
        command.args(line.split_whitespace());
        self.output(command).await
    }

    /// Runs a line of bash in which `quiltd` is the program under test.
    pub async fn shell(&self, line: &str) -> Result<Output> {
        let mut command = Command::new("bash");
        command.args([
            "-c",
            &format!("set -o pipefail; quiltd() {{ '{}' \"$@\"; }}; {line}", binary::quiltd()?.display()),
        ]);
        self.output(command).await
    }

    fn set_environment(&self, command: &mut Command) {
        command.stdin(Stdio::null());
        command.env("QUILTD_ADDRESS", &self.address).env("QUILTD_CA", &self.ca).env("QUILTD_TOKEN_FILE", &self.key);
        command.env("QUILTD_STATE_DIR", Path::new(&self.ca).with_file_name("client-state"));
    }

    async fn output(&self, mut command: Command) -> Result<Output> {
        self.set_environment(&mut command);
        command.output().await.context("quiltd cannot be started")
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub async fn run(&self, line: &str) -> Result<String> {
        let output = self.execute(line).await?;
        ensure!(output.status.success(), "quiltd {line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
    }

    /// Returns standard output and standard error of a command that must end with this exit code.
    pub async fn exits(&self, line: &str, code: i32) -> Result<(String, String)> {
        let Output { status, stdout, stderr } = self.execute(line).await?;
        let out = String::from_utf8_lossy(&stdout).into_owned();
        let err = String::from_utf8_lossy(&stderr).into_owned();

        ensure!(status.code() == Some(code), "quiltd {line}: {status} instead of {code}\n{out}{err}");
        Ok((out, err))
    }

    /// Returns standard error of a command that must end with this exit code and print nothing else.
    pub async fn fails(&self, line: &str, code: i32) -> Result<String> {
        let (out, err) = self.exits(line, code).await?;
        ensure!(out.is_empty(), "quiltd {line} prints: {out}");
        Ok(err)
    }

    /// Checks that a command fails with this exit code, an error that starts with `error`, and a hint that starts with
    /// `hint`.
    pub async fn is_refused(&self, line: &str, code: i32, error: &str, hint: &str) -> Result<()> {
        let err = self.fails(line, code).await?;
        let message = err.split_once("error: ").map_or("", |(_, message)| message);

        ensure!(message.starts_with(error), "quiltd {line} prints another error:\n{err}");
        ensure!(
            hint.is_empty() || message.contains(&format!("hint: {hint}")),
            "quiltd {line} prints another hint:\n{err}"
        );
        Ok(())
    }
}
