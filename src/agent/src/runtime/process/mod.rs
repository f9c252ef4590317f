//! Runs each container as a process of the host.
//!
//! - **Program.** The image is not pulled. `command` and `args` run if the program exists on this host, as a path or in
//!   the container's `PATH`. Otherwise the container waits with the reason `ImageNotRunnable`, and its start is
//!   retried every 10 s.
//! - **Environment.** The variables of the Pod, `PATH`, `HOSTNAME`, `HOME` and the `QUILT_*` variables below. The
//!   container does not inherit the environment of the agent.
//! - **Files.** There is no mount namespace: a container sees the files of the host. `QUILT_POD_DIR` is the directory
//!   of the pod, and `QUILT_VOLUME_<NAME>` that of a volume, with the name in upper case and `_` for other characters.
//!   `QUILT_ROOT` is a directory with a link for every `mountPath`, such as `$QUILT_ROOT/etc/config` for a mount at
//!   `/etc/config`. Supported volumes are emptyDir, hostPath, configMap, secret, downwardAPI, persistentVolumeClaim,
//!   and projected ones of ConfigMaps, Secrets, fields of the Pod and service-account tokens. With any other volume,
//!   the container waits with the reason `CreateContainerConfigError`.
//! - **API.** `KUBERNETES_SERVICE_HOST` and `KUBERNETES_SERVICE_PORT` name an address on the host that leads to a
//!   server of the control plane. The service-account token and the CA certificate are in
//!   `$QUILT_ROOT/var/run/secrets/kubernetes.io/serviceaccount`.
//! - **Working directory.** `workingDir` must exist on the host. By default it is the directory of the pod.
//! - **Network.** The host's network: podIP is the address of the node, and pods share its ports.
//! - **User and limits.** The user of the agent. CPU and memory limits are not enforced.
//! - **Commands of clients** (`kubectl exec`) run in the environment and the directory of the container. They outlive
//!   their client. What they leave running is killed when they end, or when the container does.
//! - **Termination.** SIGTERM to the process group, then SIGKILL after the grace period, but not within 2 s of SIGTERM.
//!   When the first process exits, the rest of its group is killed.
//! - **Restart of the agent.** Containers keep running. Their output goes through named pipes, where up to 64 KiB wait
//!   for the next agent; then writers block. Keepers (see below) store the exit codes of containers that exit
//!   meanwhile. If the host crashes, the exit code is unknown, and reported as 137 with the reason
//!   `ContainerStatusUnknown`, as a kubelet does.
//!
//! A *keeper* is a small parent process that waits for one container and writes its exit code to a file.

mod attach;
mod child;
mod exec;
pub mod keeper;
mod launch;
mod live;
mod output;
mod ports;
mod run;
mod table;
mod terminal;

pub(crate) use child::kill_and_wait;
pub(crate) use ports::listening_sockets;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
use quilt_durable as durable;
use tokio::net::TcpStream;
use tracing::warn;

use crate::control_plane::events::EventReporter;
use crate::options::AgentOptions;
use crate::pod::{Container, Pod};
use crate::runtime::process::child::Process;
use crate::runtime::process::keeper::ExitRecord;
use crate::runtime::process::launch::Launch;
use crate::runtime::process::output::Output;
use crate::runtime::process::run::ProcessRun;
use crate::runtime::profile::{self, Profile};
use crate::runtime::rules::{ContainerRules, ProcessRules};
use crate::runtime::volumes::PrivateDirectories;
use crate::runtime::{
    Adoption, Attempt, ContainerConfig, ContainerRun, Environment, PodHost, RunId, Runtime, Sandbox, StartError, Usage,
    VolumePaths,
};

#[derive(Debug, Clone)]
pub(crate) struct ProcessRuntime {
    host: Arc<PodHost>,
    /// Where containers reach the API of the control plane.
    api: SocketAddr,
    search_path: String,
    log_bytes_max: u64,
    /// The command line that starts a keeper. Without it, the agent starts containers directly.
    keeper: Option<Vec<OsString>>,
}

impl ProcessRuntime {
    /// `directory` holds the directories of the pods.
    pub(crate) fn new(options: &AgentOptions, api: SocketAddr, directory: PathBuf, events: EventReporter) -> Self {
        let AgentOptions { search_path, log_bytes_max, keeper, .. } = options.clone();
        let host = Arc::new(PodHost { directory, layout: &PrivateDirectories, events });
        Self { host, api, search_path, log_bytes_max, keeper }
    }
}

impl Runtime for ProcessRuntime {
    fn profile(&self) -> &'static Profile {
        &profile::PROCESSES
    }

    fn rules(&self) -> &'static dyn ContainerRules {
        &ProcessRules
    }

    fn pod_host(&self) -> Option<&PodHost> {
        Some(&self.host)
    }

    fn version(&self) -> String {
        format!("process://{}", env!("CARGO_PKG_VERSION"))
    }

    fn sandbox(&self, pod: &Pod, directory: &Path) -> Box<dyn Sandbox> {
        let name = pod.name.clone();
        let uid = pod.uid.clone();
        Box::new(ProcessSandbox { runtime: self.clone(), name, uid, directory: directory.to_owned() })
    }

    fn usage(&self, running: Vec<RunId>) -> BoxFuture<'_, Option<BTreeMap<String, Usage>>> {
        // Use a blocking thread, because reading the state of all processes would delay other tasks.
        tokio::task::spawn_blocking(move || table::usage(&running)).map(Result::ok).boxed()
    }
}

/// The containers of a pod share only its directory.
#[derive(Debug)]
struct ProcessSandbox {
    runtime: ProcessRuntime,
    name: String,
    uid: String,
    directory: PathBuf,
}

impl ProcessSandbox {
    /// Returns the value of `QUILT_ROOT`: the directory with a link for each `mountPath`.
    fn root(&self, container: &Container) -> PathBuf {
        self.directory.join("containers").join(&container.name).join("root")
    }

    fn working_directory(&self, container: &Container) -> PathBuf {
        match container.working_dir.as_deref() {
            None | Some("") => self.directory.clone(),
            Some(path) => PathBuf::from(path),
        }
    }

    fn build_run(&self, attempt: Attempt<'_>, process: Process, output: Output) -> ProcessRun {
        let Attempt { container, number, log, .. } = attempt;
        ProcessRun {
            container_id: format!("process://{}-{}-{number}", self.uid, container.name),
            process: process.record().clone(),
            live: output.live.clone(),
            exit: run::wait(process, output).boxed().shared(),
            directory: self.working_directory(container),
            keeper: self.runtime.keeper.clone(),
            log,
            input: None.into(),
        }
    }
}

impl Sandbox for ProcessSandbox {
    fn environment(&self, container: &Container, volumes: &VolumePaths) -> Environment {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let api = self.runtime.api;
        let mut variables = Environment::from([
            ("PATH".to_owned(), self.runtime.search_path.clone()),
            ("HOSTNAME".to_owned(), self.name.clone()),
            ("HOME".to_owned(), text(&self.directory)),
            ("QUILT_POD_DIR".to_owned(), text(&self.directory)),
            ("QUILT_ROOT".to_owned(), text(&self.root(container))),
            ("KUBERNETES_SERVICE_HOST".to_owned(), api.ip().to_string()),
            ("KUBERNETES_SERVICE_PORT".to_owned(), api.port().to_string()),
            ("KUBERNETES_SERVICE_PORT_HTTPS".to_owned(), api.port().to_string()),
        ]);
        if container.tty {
            variables.insert("TERM".to_owned(), "xterm".to_owned());
        }

        variables.extend(volumes.iter().map(|(volume, path)| (volume_variable(volume), text(path))));
        variables
    }

    fn mount(&self, container: &Container, config: &ContainerConfig) -> Result<(), StartError> {
        launch::link_mounts(&config.mounts, &self.root(container), &self.directory).map_err(StartError::configuration)
    }

    fn start<'a>(
        &'a self,
        attempt: Attempt<'a>,
        config: &'a ContainerConfig,
    ) -> BoxFuture<'a, Result<Box<dyn ContainerRun>, StartError>> {
        Box::pin(async move {
            let Attempt { container, number, ref log, .. } = attempt;
            self.mount(container, config)?;

            let directory = self.working_directory(container);
            let launch = Launch::for_container(config, &container.image, &directory)?;

            let (output, pipes) = Output::create(log, number, self.runtime.log_bytes_max)?;
            let input = attach::create_input(log, container)?;

            let process = match &self.runtime.keeper {
                Some(keeper) => {
                    let exit_file = log.exit_file(number);
                    // Remove the exit file that a previous container with the same restart count may have left.
                    durable::remove_optional(&exit_file)?;
                    let extras = launch::extras(container, &attach::input_pipe(log));
                    let mut command = launch.keeper_command(keeper, &extras, &exit_file, pipes)?;
                    Process::spawn_with_keeper(&mut command, exit_file).await?
                }
                None => Process::spawn(launch.command().stdout(pipes.stdout).stderr(pipes.stderr))?,
            };

            let run: Box<dyn ContainerRun> =
                Box::new(ProcessRun { input: input.into(), ..self.build_run(attempt, process, output) });
            Ok(run)
        })
    }

    fn adopt<'a>(&'a self, attempt: Attempt<'a>, id: RunId) -> BoxFuture<'a, Adoption> {
        Box::pin(async move {
            let Some(record) = id.process else { return Adoption::Lost };

            let exit_file = attempt.log.exit_file(attempt.number);
            if let Some(process) = Process::adopt(&record, &exit_file) {
                match Output::adopt(&attempt.log, attempt.number, self.runtime.log_bytes_max) {
                    Ok(output) => return Adoption::Running(Box::new(self.build_run(attempt, process, output))),
                    Err(error) => {
                        warn!(container = %id.container_id, %error, "cannot read the container's output: killing it");
                        process.kill();
                    }
                }
            }

            Process::kill_orphan(&record);
            match ExitRecord::read(&exit_file) {
                Some(end) => Adoption::Exited { exit: end.exit(), finished_at: end.finished_at },
                None => Adoption::Lost,
            }
        })
    }

    fn dial(&self, running: Vec<RunId>, _address: Option<IpAddr>, port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        ports::connect(running.iter().filter_map(table::first_process).collect(), port).boxed()
    }
}

/// Returns the name of the variable with the path of a volume: `QUILT_VOLUME_WEB_CONFIG` for `web-config`.
fn volume_variable(volume: &str) -> String {
    let name: String = volume
        .chars()
        .map(|character| if character.is_ascii_alphanumeric() { character.to_ascii_uppercase() } else { '_' })
        .collect();
    format!("QUILT_VOLUME_{name}")
}
