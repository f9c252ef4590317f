//! [`Observation`]: the state of a pod and its containers, as the agent stores it.
//!
//! A *run* of a container lasts from one start to its exit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::plugins::devices::Allocation;
use crate::pod::{Container, Refusal, Sizing};
use crate::runtime::{ProcessRecord, RunId};

/// The state of one container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) name: String,
    pub(crate) image: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) image_id: String,
    /// The full name of the image of the last run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image_name: Option<String>,
    /// The requests and limits that the container's cgroup has, if it has a cgroup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sizing: Option<Sizing>,
    /// The field `user` of the container's status, if the runtime reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<Value>,
    /// The devices that device plugins have allocated to the container, by resource name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) devices: BTreeMap<String, Allocation>,
    pub(crate) state: ContainerState,
    /// The end of the previous run.
    pub(crate) last: Option<Termination>,
    pub(crate) restart_count: u32,
    pub(crate) started: bool,
    pub(crate) ready: bool,
    pub(crate) container_id: Option<String>,
}

impl ContainerRecord {
    pub(crate) fn waiting(container: &Container, reason: &str) -> Self {
        Self {
            name: container.name.clone(),
            image: container.image.clone(),
            image_id: String::new(),
            image_name: None,
            sizing: None,
            user: None,
            devices: BTreeMap::new(),
            state: ContainerState::Waiting { reason: reason.to_owned(), message: None },
            last: None,
            restart_count: 0,
            started: false,
            ready: false,
            container_id: None,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, ContainerState::Running { .. })
    }

    pub(super) fn has_succeeded(&self) -> bool {
        matches!(&self.state, ContainerState::Terminated(end) if end.exit_code == 0)
    }

    /// The current run, if the container is running.
    pub(crate) fn run_id(&self) -> Option<RunId> {
        let ContainerState::Running { process, .. } = &self.state else { return None };
        Some(RunId { container_id: self.container_id.clone()?, process: process.clone() })
    }

    /// Returns the number of the run that `lastState` describes. While the container waits for a restart, that is the
    /// run that has just ended.
    pub(crate) fn previous_run(&self) -> Option<u32> {
        self.last.as_ref()?;

        let has_restarted = !matches!(self.state, ContainerState::Waiting { .. });
        self.restart_count.checked_sub(has_restarted.into())
    }

    /// Enters a state. If a run has just ended, it becomes the previous one.
    pub(super) fn enter(&mut self, state: ContainerState) {
        if let ContainerState::Terminated(end) = std::mem::replace(&mut self.state, state) {
            self.last = Some(end);
        }
    }

    /// The end of the last run, if the container is not running.
    pub(super) fn termination(&self) -> Option<&Termination> {
        match &self.state {
            ContainerState::Terminated(termination) => Some(termination),
            ContainerState::Waiting { .. } => self.last.as_ref(),
            ContainerState::Running { .. } => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum ContainerState {
    Waiting { reason: String, message: Option<String> },
    Running { started_at: String, process: Option<ProcessRecord> },
    Terminated(Termination),
}

/// The end of one run of a container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Termination {
    pub(crate) exit_code: i32,
    pub(crate) signal: Option<i32>,
    pub(crate) reason: String,
    pub(crate) message: Option<String>,
    pub(crate) started_at: String,
    pub(crate) finished_at: String,
    pub(crate) container_id: Option<String>,
}

/// Message of a Pod that was stopped at its deadline.
pub(crate) const DEADLINE_EXCEEDED: &str = "Pod was active on the node longer than the specified deadline";

pub(super) const EVICTED: &str = "Evicted";

pub(super) const TERMINATED: &str = "Terminated";

/// Why the node ends a pod: it evicts the pod ([`EVICTED`]), it shuts down ([`TERMINATED`]), or it cannot run the pod.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Eviction {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) grace_secs: u64,
    /// Whether the pod was refused before any of its containers started.
    pub(crate) is_rejection: bool,
}

impl Eviction {
    pub(super) fn rejecting(Refusal { reason, message }: Refusal) -> Self {
        Self { reason, message, grace_secs: 0, is_rejection: true }
    }
}

/// The stage of a pod's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum Progress {
    /// The containers run, or will be started. On disk it keeps the name `Going`, which an earlier release of quiltd
    /// used.
    #[default]
    #[serde(rename = "Going")]
    Active,
    /// The containers have exited, and will not be restarted.
    Done,
    /// The containers were stopped because the pod was active for longer than its `activeDeadlineSeconds`.
    DeadlineExceeded,
    /// The pod was stopped on request, and no process is left.
    Stopped,
}

impl Progress {
    /// Whether the pod has ended although the agent was not asked to stop it.
    pub(crate) fn has_finished(self) -> bool {
        matches!(self, Self::Done | Self::DeadlineExceeded)
    }
}

/// The state of a pod and all its containers.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Observation {
    pub(crate) init: Vec<ContainerRecord>,
    pub(crate) containers: Vec<ContainerRecord>,
    /// The ephemeral containers, in the order in which they were added.
    #[serde(default)]
    pub(crate) ephemeral: Vec<ContainerRecord>,
    pub(crate) started_at: String,
    pub(crate) progress: Progress,
    /// Whether the pod's runtime gives each pod a sandbox with its own namespaces.
    #[serde(default, rename = "is_isolated", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_sandbox: bool,
    /// The ID of the sandbox in which the containers run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sandbox: Option<String>,
    /// The pod's own address, if it has had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) eviction: Option<Eviction>,
    /// Whether the pod was deleted or moved to another node. If so, a restarted agent goes on stopping it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_removed: bool,
    /// Whether a restart rule is stopping all containers, to start them again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_restarting: bool,
    /// Whether the runtime can make the mounts below a volume read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_recursive_mounts: bool,
    /// Why the new requests and limits of a resize could not be applied to the pod's cgroups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resize_error: Option<String>,
}

impl Observation {
    /// The containers of all kinds.
    pub(crate) fn records(&self) -> impl Iterator<Item = &ContainerRecord> {
        self.init.iter().chain(&self.containers).chain(&self.ephemeral)
    }
}
