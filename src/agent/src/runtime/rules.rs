//! [`ContainerRules`]: the decisions in the life of a container that differ between the agent's container runtimes.
//!
//! Containers from images follow [`KubeletRules`]. Containers that are processes of the host, and simulated containers,
//! which run nothing, follow the simpler [`ProcessRules`].

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, ready};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::pod::expansion::expand_all;
use crate::pod::references::References;
use crate::pod::{Container, Pod};
use crate::runtime::Sandbox;

/// The time between the removal of a deleted pod from the Service endpoints that this node routes to, and the pod's
/// SIGTERM. It lets other nodes stop routing to the pod too.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// How long the removal of a pod from this node's Service endpoints may take. The control plane makes that change, so
/// after a failure of the Raft leader it has to wait for the election of a new one.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) trait ContainerRules: Debug + Send + Sync {
    /// Fails if the container must wait for a ConfigMap or Secret that its `envFrom` names.
    fn check_env_sources(&self, container: &Container, references: &References) -> Result<(), String>;

    /// Returns the name of the container whose processes an ephemeral container gets to see.
    fn find_target_container<'a>(&self, container: &'a Container) -> Option<&'a str>;

    /// Whether the later containers of the Pod start only after the postStart hook of this container.
    fn holds_back_later_containers(&self, container: &Container) -> bool;

    /// Returns the image with which a running container has to be replaced, if `pod` names another image by now.
    /// `started` is the specification with which the container was started.
    fn find_replacement_image(&self, pod: &Pod, started: &Container) -> Option<String>;

    /// Returns the arguments that an `exec` probe with this `command` runs.
    fn expand_probe_command(&self, container: &Container, command: &[String]) -> Result<Vec<String>, String>;

    /// Decides what it means for a probe or a hook that its command could not be run.
    fn classify_exec_error(&self, error: &io::Error) -> ActionFailure;

    /// Waits until Services send no new connections to a ready pod whose stop was requested at `since`, but not beyond
    /// `deadline`.
    fn drain_connections<'a>(&self, sandbox: &'a dyn Sandbox, since: Instant, deadline: Instant) -> BoxFuture<'a, ()>;

    /// Returns how many of a pod's sidecars, counted from the last, get SIGTERM as soon as the main containers have
    /// ended. Each of the others waits for the end of the sidecar after it.
    fn count_sidecars_stopped_first(&self, sidecars: usize) -> usize;
}

/// Why a probe or a hook has not succeeded.
#[derive(Debug)]
pub(crate) enum ActionFailure {
    Failed(String),
    /// The runtime could not run the command, for example while it restarts. That says nothing about the container.
    Errored(String),
}

/// The behaviour of a kubelet.
#[derive(Debug)]
pub(crate) struct KubeletRules;

impl ContainerRules for KubeletRules {
    fn check_env_sources(&self, container: &Container, references: &References) -> Result<(), String> {
        for source in &container.env_from {
            for (kind, reference) in [("configmap", &source["configMapRef"]), ("secret", &source["secretRef"])] {
                let Some(name) = reference["name"].as_str() else { continue };
                if reference["optional"] != true && references.lacks_source(kind, name) {
                    return Err(format!("{kind} \"{name}\" not found"));
                }
            }
        }

        Ok(())
    }

    fn find_target_container<'a>(&self, container: &'a Container) -> Option<&'a str> {
        let name = container.target_container_name.as_str();
        if name.is_empty() { None } else { Some(name) }
    }

    /// Later containers wait for a postStart hook, as with a kubelet. The proxies of service meshes rely on that.
    fn holds_back_later_containers(&self, container: &Container) -> bool {
        container.lifecycle.post_start.is_some()
    }

    fn find_replacement_image(&self, pod: &Pod, started: &Container) -> Option<String> {
        let wanted = &pod.spec.find_container(&started.name)?.image;
        if *wanted == started.image { None } else { Some(wanted.clone()) }
    }

    /// Expands `$(NAME)` and `$$`. Only the literal values in the container's `env` are used: a variable with
    /// `valueFrom` expands to an empty string.
    fn expand_probe_command(&self, container: &Container, command: &[String]) -> Result<Vec<String>, String> {
        let literal = container.env.iter().map(|env| (env.name.clone(), env.value.clone().unwrap_or_default()));
        expand_all(command, &literal.collect())
    }

    fn classify_exec_error(&self, error: &io::Error) -> ActionFailure {
        ActionFailure::Errored(error.to_string())
    }

    fn drain_connections<'a>(&self, sandbox: &'a dyn Sandbox, since: Instant, deadline: Instant) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut withdrawn_at = since;
            let is_endpoint = sandbox.withdrawn().now_or_never().is_none();
            if is_endpoint {
                let limit = deadline.min(since + WITHDRAWAL_TIMEOUT);
                let _still_an_endpoint = timeout_at(limit, sandbox.withdrawn()).await;
                withdrawn_at = Instant::now();
            }

            sleep_until(deadline.min(withdrawn_at + DRAIN_TIME)).await;
        })
    }

    fn count_sidecars_stopped_first(&self, sidecars: usize) -> usize {
        sidecars.min(1)
    }
}

/// The behaviour of containers that have no image, no namespaces and no Services.
#[derive(Debug)]
pub(crate) struct ProcessRules;

impl ContainerRules for ProcessRules {
    fn check_env_sources(&self, _container: &Container, _references: &References) -> Result<(), String> {
        Ok(())
    }

    /// A process sees all processes of the host anyway.
    fn find_target_container<'a>(&self, _container: &'a Container) -> Option<&'a str> {
        None
    }

    fn holds_back_later_containers(&self, _container: &Container) -> bool {
        false
    }

    fn find_replacement_image(&self, _pod: &Pod, _started: &Container) -> Option<String> {
        None
    }

    fn expand_probe_command(&self, _container: &Container, command: &[String]) -> Result<Vec<String>, String> {
        Ok(command.to_vec())
    }

    fn classify_exec_error(&self, error: &io::Error) -> ActionFailure {
        ActionFailure::Failed(error.to_string())
    }

    fn drain_connections<'a>(&self, _: &'a dyn Sandbox, _since: Instant, _deadline: Instant) -> BoxFuture<'a, ()> {
        ready(()).boxed()
    }

    fn count_sidecars_stopped_first(&self, sidecars: usize) -> usize {
        sidecars
    }
}
