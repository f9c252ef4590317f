//! Runs Kubernetes clients written in Python and JavaScript against one replica, as their users do. Their sources are
//! in `cluster-tests/clients/`.

use std::env::var_os;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Replica};

const TIMEOUT: Duration = Duration::from_secs(240);

/// A directory with the sources of the clients and a kubeconfig for one replica.
#[derive(Debug)]
pub struct Programs {
    /// Where the interpreters and the client libraries are installed.
    installed: PathBuf,
    directory: PathBuf,
}

impl Programs {
    pub fn new(cluster: &Cluster, replica: &Replica) -> Result<Self> {
        let installed = var_os("QUILTD_CLIENTS")
            .map(PathBuf::from)
            .context("these tests need clients in Python and JavaScript: set QUILTD_CLIENTS to what `cargo xtask clients` prints")?;

        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        let directory = cluster.directory().join(format!("clients-{}", replica.id));
        copy_directory(&sources, &directory)?;
        // Node.js looks for packages next to the program.
        std::os::unix::fs::symlink(installed.join("javascript/node_modules"), directory.join("node_modules"))?;

        let first = cluster.manifest().replicas.first().context("a cluster has a replica")?;
        let kubeconfig = std::fs::read_to_string(&cluster.manifest().kubeconfig)?;
        ensure!(kubeconfig.contains(&first.api), "the kubeconfig names no replica");
        std::fs::write(directory.join("kubeconfig"), kubeconfig.replace(&first.api, &replica.api))?;

        Ok(Self { installed, directory })
    }

    /// Prepares a command for one of the installed programs, such as `python`, `node` or `kopf`.
    pub fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.installed.join("python/bin").join(program));
        command
            .args(arguments)
            .current_dir(&self.directory)
            .env("KUBECONFIG", self.directory.join("kubeconfig"))
            .env("HOME", &self.directory)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Runs a program to its end.
    pub async fn run(&self, program: &str, arguments: &[&str]) -> Result<()> {
        self.run_with(program, arguments, &[], TIMEOUT).await
    }

    /// Runs a program with more environment variables, and for at most `timeout`.
    pub async fn run_with(
        &self,
        program: &str,
        arguments: &[&str],
        variables: &[(&str, &str)],
        timeout: Duration,
    ) -> Result<()> {
        let shown = format!("{program} {}", arguments.join(" "));
        let running = self.command(program, arguments).envs(variables.iter().copied()).output();
        let Ok(output) = tokio::time::timeout(timeout, running).await else {
            bail!("{shown}: still running after {timeout:?}");
        };
        let output = output.with_context(|| shown.clone())?;

        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{shown}: {}\n{out}{err}", output.status);
        Ok(())
    }

    /// Starts a program that runs until the result is dropped. Its output goes to the file `<program>.log`.
    pub fn start(&self, program: &str, arguments: &[&str]) -> Result<Child> {
        let log = std::fs::File::create(self.directory.join(format!("{program}.log")))?;
        let mut command = self.command(program, arguments);
        command.stdout(log.try_clone()?).stderr(log).spawn().with_context(|| format!("{program} cannot be started"))
    }

    /// Returns the output that a started program has written so far.
    pub fn log(&self, program: &str) -> String {
        std::fs::read_to_string(self.directory.join(format!("{program}.log"))).unwrap_or_default()
    }
}

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for path in crate::files::walk(from)? {
        let target = to.join(path.strip_prefix(from)?);
        if path.is_dir() {
            std::fs::create_dir_all(target)?;
        } else {
            std::fs::copy(path, target)?;
        }
    }
    Ok(())
}
