//! A runtime that runs nothing, for tests of scale and of controllers.
//!
//! An init container that is not a sidecar succeeds at once. So does a main container, unless its Pod has the restart
//! policy `Always`. Annotations can give main containers a run time and an exit code. All other containers run until
//! they get a signal, and then exit with code 0.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, err, ready};
use quilt_streams::Streams;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::pod::{Container, Pod, RestartPolicy};
use crate::runtime::profile::{self, Profile};
use crate::runtime::rules::{ContainerRules, ProcessRules};
use crate::runtime::{
    Adoption, Attempt, ClientRequest, ContainerConfig, ContainerRun, Environment, Exec, Exit, PodHost, RunId, Runtime,
    Sandbox, Signal, StartError, Usage, VolumePaths,
};

// These annotations have a prefix of their own, because only the control plane may write those that begin with
// `quilt.sh/`.
const RUN_SECONDS: &str = "simulated.quilt.sh/run-seconds";
const EXIT_CODE: &str = "simulated.quilt.sh/exit-code";

#[derive(Debug)]
pub(crate) struct SimulatedRuntime;

impl Runtime for SimulatedRuntime {
    fn profile(&self) -> &'static Profile {
        &profile::PROCESSES
    }

    fn rules(&self) -> &'static dyn ContainerRules {
        &ProcessRules
    }

    fn pod_host(&self) -> Option<&PodHost> {
        None
    }

    /// Keeps only the name and the image, because no program would answer probes and hooks.
    fn adapt_container(&self, container: &Container) -> Container {
        Container { name: container.name.clone(), image: container.image.clone(), ..Container::default() }
    }

    fn admit_client(&self, request: ClientRequest) -> Result<(), &'static str> {
        Err(match request {
            ClientRequest::Logs => "the simulated runtime has no logs",
            ClientRequest::Connection => "this node only simulates its pods: there is no container to connect to",
        })
    }

    fn version(&self) -> String {
        format!("simulated://{}", env!("CARGO_PKG_VERSION"))
    }

    fn sandbox(&self, pod: &Pod, _directory: &Path) -> Box<dyn Sandbox> {
        let mut ends = Vec::new();
        for container in &pod.spec.init_containers {
            if !Pod::is_sidecar(container) {
                ends.push((container.name.clone(), Ok(PlannedExit::default())));
            }
        }
        for container in &pod.spec.containers {
            if let Some(end) = PlannedExit::for_main_containers(pod).transpose() {
                ends.push((container.name.clone(), end));
            }
        }

        Box::new(SimulatedSandbox { uid: pod.uid.clone(), ends })
    }

    fn usage(&self, _running: Vec<RunId>) -> BoxFuture<'_, Option<BTreeMap<String, Usage>>> {
        ready(Some(BTreeMap::new())).boxed()
    }
}

/// How a container ends by itself.
#[derive(Debug, Clone, Copy, Default)]
struct PlannedExit {
    seconds: u32,
    exit_code: u8,
}

impl PlannedExit {
    /// Returns how the main containers end, or `None` if they run until a signal. Fails if an annotation is invalid.
    fn for_main_containers(pod: &Pod) -> Result<Option<Self>, String> {
        let seconds = parse_annotation(pod, RUN_SECONDS, "a whole number of seconds")?;
        let exit_code = parse_annotation(pod, EXIT_CODE, "a number from 0 to 255")?;

        let ends = pod.spec.restart_policy != RestartPolicy::Always || seconds.is_some() || exit_code.is_some();
        Ok(ends.then(|| Self { seconds: seconds.unwrap_or(0), exit_code: exit_code.unwrap_or(0) }))
    }
}

fn parse_annotation<T: FromStr>(pod: &Pod, name: &str, expected: &str) -> Result<Option<T>, String> {
    let Some(text) = pod.metadata.annotations.get(name) else { return Ok(None) };

    text.parse().map(Some).map_err(|_invalid| format!("annotation {name} is \"{text}\": expected {expected}"))
}

#[derive(Debug)]
struct SimulatedSandbox {
    uid: String,
    /// The containers that end by themselves.
    ends: Vec<(String, Result<PlannedExit, String>)>,
}

impl Sandbox for SimulatedSandbox {
    fn environment(&self, _container: &Container, _volumes: &VolumePaths) -> Environment {
        Environment::new()
    }

    fn start<'a>(
        &'a self,
        attempt: Attempt<'a>,
        _config: &'a ContainerConfig,
    ) -> BoxFuture<'a, Result<Box<dyn ContainerRun>, StartError>> {
        let name = &attempt.container.name;
        let id = RunId { container_id: format!("simulated://{}-{name}", self.uid), process: None };

        let end = match self.ends.iter().find(|(container, _)| container == name) {
            Some((_, Err(why))) => return err(StartError::configuration(why.clone())).boxed(),
            Some((_, Ok(end))) => Some((Instant::now() + Duration::from_secs(end.seconds.into()), end.exit_code)),
            None => None,
        };

        let run: Box<dyn ContainerRun> = Box::new(SimulatedRun { id, end, is_signalled: watch::Sender::new(false) });
        ready(Ok(run)).boxed()
    }

    fn adopt<'a>(&'a self, _attempt: Attempt<'a>, _id: RunId) -> BoxFuture<'a, Adoption> {
        ready(Adoption::Lost).boxed()
    }

    fn dial(&self, _running: Vec<RunId>, _address: Option<IpAddr>, _port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }
}

struct SimulatedRun {
    id: RunId,
    /// The time at which the container exits by itself, and its exit code.
    end: Option<(Instant, u8)>,
    is_signalled: watch::Sender<bool>,
}

impl ContainerRun for SimulatedRun {
    fn id(&self) -> RunId {
        self.id.clone()
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        let mut is_signalled = self.is_signalled.subscribe();
        let (at, exit_code) = self.end.unwrap_or_else(|| (Instant::now(), 0));

        Box::pin(async move {
            tokio::select! {
                biased;
                () = sleep_until(at), if self.end.is_some() => Exit::Code(exit_code.into()),
                _ = is_signalled.wait_for(|is_signalled| *is_signalled) => Exit::Code(0),
            }
        })
    }

    fn signal(&self, _signal: Signal) {
        self.is_signalled.send_replace(true);
    }

    fn exec<'a>(&'a self, _command: Exec<'a>, _streams: Streams) -> BoxFuture<'a, io::Result<Exit>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }

    fn attach(&self, _streams: Streams) -> BoxFuture<'_, io::Result<()>> {
        err(io::ErrorKind::Unsupported.into()).boxed()
    }
}
