//! [`CriRun`]: one run of a container in the container runtime, from its start to its exit. It waits for the exit,
//! rotates the log, and stops the container on request.

use std::io;
use std::sync::{Arc, Mutex};

use futures::future::{BoxFuture, FutureExt, Shared, pending};
use quilt_streams::Streams;
use rustix::process::Pid;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::{Code, Status};
use tracing::{Instrument, warn};

use crate::host::clock;
use crate::pod::{Container, Pod};
use crate::runtime::cri::api::{self, ContainerState};
use crate::runtime::cri::cgroups::OomWatch;
use crate::runtime::cri::client::{self, Client, RETRY_INTERVAL};
use crate::runtime::cri::process::{self, ExitWatch};
use crate::runtime::cri::{Node, lock, logs, streams};
use crate::runtime::statistics::Counter;
use crate::runtime::{Adoption, Attempt, ContainerRun, Exec, Exit, RunId, Signal};

/// The timeout for a stop that must never kill the container. The agent itself decides when to kill, and then makes
/// another call with a timeout of 0.
const NEVER_SECS: i64 = 10 * 365 * 24 * 3600;

/// The runtime's status of a container.
#[derive(Debug)]
pub(super) struct Inspection {
    pub(super) status: api::ContainerStatus,
    pub(super) pid: Option<Pid>,
}

impl Inspection {
    /// Asks the runtime for the status. Only a `verbose` status has the PID.
    pub(super) async fn take(client: &Client, id: &str, verbose: bool) -> Result<Self, Status> {
        let request = api::StatusRequest { id: id.to_owned(), verbose };
        let answer = client::once(client.runtime().container_status(request)).await?;
        Ok(Self { pid: process::pid(&answer.info), status: answer.status.unwrap_or_default() })
    }

    fn exit(&self) -> Exit {
        match (self.status.reason.as_str(), self.status.exit_code) {
            // Report an OOM kill only if the container has failed. With cgroup v1, a container may survive the OOM kill
            // of one of its processes, and succeed.
            ("OOMKilled", code) if code != 0 => Exit::OutOfMemory,
            // The runtime reports this reason after the host has restarted.
            ("Unknown", _) => Exit::Unknown,
            (_, code) => Exit::Code(code),
        }
    }
}

pub(super) struct CriRun {
    node: Arc<Node>,
    id: String,
    user: Option<api::LinuxContainerUser>,
    container: Container,
    pid: Option<Pid>,
    exit: Shared<oneshot::Receiver<Exit>>,
    /// The tasks that watch and stop the container.
    tasks: Mutex<JoinSet<()>>,
}

impl CriRun {
    pub(super) fn boxed(
        node: &Arc<Node>,
        attempt: &Attempt<'_>,
        id: &str,
        found: Inspection,
        oom: OomWatch,
    ) -> Box<dyn ContainerRun> {
        let own_node = Arc::clone(node);
        let own_id = id.to_owned();
        let log = Arc::clone(&attempt.log);
        let number = attempt.number;
        let watch = ExitWatch::new(found.pid);

        let (sender, exit) = oneshot::channel();
        let mut tasks = JoinSet::new();
        let work = async move {
            let client = &own_node.client;
            let bytes_max = own_node.log_bytes_max;
            let was_killed = || own_node.settings.cgroups.has_oom_kill(&oom, &own_id);
            let rotate = logs::rotate(client, &own_id, &log, number, bytes_max).then(|_| pending());
            let exit = tokio::select! {
                biased;
                never = rotate => never,
                exit = wait(client, &own_id, watch, was_killed) => exit,
            };
            let _dropped = sender.send(exit);
        };
        tasks.spawn(work.in_current_span());

        Box::new(Self {
            node: Arc::clone(node),
            id: id.to_owned(),
            user: found.status.user.and_then(|user| user.linux),
            container: attempt.container.clone(),
            pid: found.pid,
            exit: exit.shared(),
            tasks: Mutex::new(tasks),
        })
    }

    /// Finds a container that was started before the agent restarted. Waits while the runtime is unavailable.
    pub(super) async fn adopt(node: &Arc<Node>, attempt: &Attempt<'_>, id: &str) -> Adoption {
        let found = loop {
            match Inspection::take(&node.client, id, true).await {
                Ok(found) => break found,
                Err(status) if status.code() == Code::NotFound => return Adoption::Lost,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };

        if found.status.state() != ContainerState::ContainerExited {
            let oom = node.settings.cgroups.watch_oom_kills(&attempt.pod.uid);
            return Adoption::Running(Self::boxed(node, attempt, id, found, oom));
        }

        let finished_at = jiff::Timestamp::from_nanosecond(found.status.finished_at.into());
        let finished_at = clock::to_seconds(finished_at.unwrap_or_else(|_| clock::now()));
        Adoption::Exited { exit: found.exit(), finished_at }
    }
}

/// Waits for the exit of a container. `was_killed` says whether the kernel has killed it for memory.
async fn wait(client: &Client, id: &str, mut watch: ExitWatch, was_killed: impl Fn() -> bool) -> Exit {
    // The result of `was_killed` at the moment when the process ended. It stays `None` if the runtime reports the end
    // first, or the process cannot be watched.
    let mut is_out_of_memory = None;
    loop {
        match Inspection::take(client, id, false).await {
            Ok(found) if found.status.state() == ContainerState::ContainerExited => {
                let is_killed = found.status.exit_code == Exit::OutOfMemory.code();
                return if is_killed && is_out_of_memory.unwrap_or_else(was_killed) {
                    Exit::OutOfMemory
                } else {
                    found.exit()
                };
            }
            Ok(found) if found.status.state() == ContainerState::ContainerRunning => {}
            // The runtime has lost track of the container. Kill the container, so that it does not keep running beside
            // the container that replaces it.
            Ok(_) if stop(client, id, 0).await.is_ok() => return Exit::Unknown,
            Err(status) if status.code() == Code::NotFound => return Exit::Unknown,
            _ => {}
        }

        watch.next_poll(|| is_out_of_memory = Some(was_killed())).await;
    }
}

/// Sends the stop signal of the image, and kills the container after the timeout.
async fn stop(client: &Client, id: &str, timeout: i64) -> Result<(), Status> {
    client.runtime().stop_container(api::StopContainerRequest { id: id.to_owned(), timeout }).await.map(drop)
}

impl ContainerRun for CriRun {
    fn id(&self) -> RunId {
        RunId { container_id: format!("{}://{}", self.node.runtime_name, self.id), process: None }
    }

    fn user(&self) -> Option<Value> {
        let api::LinuxContainerUser { uid, gid, supplemental_groups } = self.user.as_ref()?;
        Some(json!({"linux": {"uid": uid, "gid": gid, "supplementalGroups": supplemental_groups}}))
    }

    fn resize<'a>(&'a self, pod: &'a Pod) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let settings = &self.node.settings;
            let name = &self.container.name;
            let resources = settings.compute_resources(pod, name);
            let limit = resources.memory_limit_in_bytes.unsigned_abs();

            let counters = [Counter::Memory, Counter::InactiveFiles, Counter::MemoryLimit];
            let now = settings
                .cgroups
                .find_container(&pod.uid, &self.id)
                .map(|cgroup| settings.cgroups.read(&cgroup, &counters));

            // A limit below the current use is refused, because the kernel would kill the container.
            let lowered =
                now.filter(|now| limit > 0 && now.get(Counter::MemoryLimit).is_none_or(|known| limit < known));
            if let Some(used) = lowered.and_then(|now| now.get(Counter::WorkingSet)).filter(|used| *used >= limit) {
                return Err(format!(
                    "attempting to set container \"{name}\" memory limit ({limit}) below current usage ({used})"
                ));
            }

            let request =
                api::UpdateContainerResourcesRequest { container_id: self.id.clone(), linux: Some(resources) };
            let updated = client::once(self.node.client.runtime().update_container_resources(request)).await;
            updated.map(drop).map_err(|status| status.message().to_owned())
        })
    }

    fn pid(&self) -> Option<i32> {
        self.pid.map(|pid| pid.as_raw_nonzero().get())
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        self.exit.clone().map(|exit| exit.unwrap_or(Exit::Unknown)).boxed()
    }

    fn signal(&self, signal: Signal) {
        let client = self.node.client.clone();
        let id = self.id.clone();
        let timeout = if signal == Signal::Kill { 0 } else { NEVER_SECS };

        let work = async move {
            while let Err(status) = stop(&client, &id, timeout).await {
                if !client::is_unavailable(&status) {
                    warn!(container = %id, error = %status.message(), "cannot stop a container: retrying");
                    sleep(10 * RETRY_INTERVAL).await;
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        lock(&self.tasks).spawn(work.in_current_span());
    }

    fn exec<'a>(&'a self, command: Exec<'a>, streams: Streams) -> BoxFuture<'a, io::Result<Exit>> {
        streams::exec(&self.node.client, &self.id, command, streams).boxed()
    }

    fn attach(&self, streams: Streams) -> BoxFuture<'_, io::Result<()>> {
        streams::attach(&self.node.client, &self.id, &self.container, streams).boxed()
    }
}
