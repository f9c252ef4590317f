//! [`Kubectl`]: runs the real kubectl against one replica, as a user does.

use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use crate::binary;
use crate::cluster::{Cluster, Replica};

const TIMEOUT: Duration = Duration::from_secs(180);

/// kubectl with the cluster's kubeconfig and an empty home directory, so that the user's own configuration has no
/// effect.
#[derive(Debug, Clone)]
pub struct Kubectl {
    path: PathBuf,
    kubeconfig: String,
    home: PathBuf,
    server: Option<String>,
    editor: Option<String>,
    variable: Option<(&'static str, &'static str)>,
}

impl Kubectl {
    pub fn new(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            path: binary::kubectl()?,
            kubeconfig: cluster.manifest().kubeconfig.clone(),
            home: cluster.directory().join("kubectl-home"),
            server: None,
            editor: None,
            variable: None,
        })
    }

    /// Returns a copy that connects to `replica`.
    #[must_use]
    pub fn through(&self, replica: &Replica) -> Self {
        Self { server: Some(replica.api.clone()), ..self.clone() }
    }

    /// Returns a copy whose `kubectl edit` uses `command` as the editor.
    #[must_use]
    pub fn with_editor(&self, command: &str) -> Self {
        Self { editor: Some(command.to_owned()), ..self.clone() }
    }

    /// Returns a copy that runs with an additional environment variable.
    #[must_use]
    pub fn with_variable(&self, name: &'static str, value: &'static str) -> Self {
        Self { variable: Some((name, value)), ..self.clone() }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        // `--server` comes first, because everything after a `--` in the arguments is the command of a container.
        if let Some(server) = &self.server {
            command.arg("--server").arg(server);
        }
        command.args(arguments);

        if let Some(editor) = &self.editor {
            command.env("KUBE_EDITOR", editor);
        }
        command.envs(self.variable);
        command
            .env("KUBECONFIG", &self.kubeconfig)
            .env("HOME", &self.home)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Starts a kubectl that runs until the result is dropped. Its standard streams are pipes.
    pub fn start(&self, arguments: &[&str]) -> Result<Child> {
        self.command(arguments).spawn().with_context(|| format!("kubectl {}", arguments.join(" ")))
    }

    /// Runs kubectl and returns its standard output.
    pub async fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_with(arguments, "").await
    }

    /// Runs kubectl with `input` on its standard input, and returns its standard output.
    pub async fn run_with(&self, arguments: &[&str], input: &str) -> Result<String> {
        let (status, out, err) = self.run_to_end(arguments, input).await?;
        ensure!(status.success(), "kubectl {}: {status}\n{out}{err}", arguments.join(" "));
        Ok(out)
    }

    /// Runs kubectl and returns its standard output, its errors and, if it fails, a line with its exit status.
    pub async fn prints(&self, arguments: &[&str], input: &str) -> Result<String> {
        let (status, out, err) = self.run_to_end(arguments, input).await?;
        Ok(if status.success() { format!("{out}{err}") } else { format!("{out}{err}{status}\n") })
    }

    /// Runs kubectl until it exits, and returns its exit status, its standard output and its standard error.
    async fn run_to_end(&self, arguments: &[&str], input: &str) -> Result<(ExitStatus, String, String)> {
        let shown = format!("kubectl {}", arguments.join(" "));
        let mut child = self.command(arguments).spawn().with_context(|| shown.clone())?;

        let mut stdin = child.stdin.take().context("standard input is piped")?;
        stdin.write_all(input.as_bytes()).await.with_context(|| shown.clone())?;
        drop(stdin);

        let Ok(output) = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await else {
            bail!("{shown}: still running after {TIMEOUT:?}");
        };
        let output = output.with_context(|| shown.clone())?;

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok((output.status, text(&output.stdout), text(&output.stderr)))
    }

    /// Runs kubectl with `--output json`.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let arguments = [arguments, &["--output", "json"]].concat();
        let text = self.run(&arguments).await?;
        serde_json::from_str(&text).with_context(|| format!("kubectl {} did not print JSON", arguments.join(" ")))
    }
}
