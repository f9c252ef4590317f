//! [`Profile`]: the delays, time limits and messages that differ between the agent's container runtimes.
//!
//! A profile holds only values. Behaviour that differs is behind [`Runtime`](super::Runtime) and the objects it
//! returns.

use std::time::Duration;

use super::{StartError, StartReason};

#[derive(Debug)]
pub(crate) struct Profile {
    /// The delay before the first retry after the start of a container has failed.
    pub(crate) retry: Duration,
    /// The time after the start of a container during which a failed probe does not count.
    pub(crate) warm_up: Duration,
    /// How long the command of a probe or hook may take to start, in addition to its own timeout.
    pub(crate) exec_start: Duration,
    /// How long the start of a container may go on after a request to stop the pod, before the future of the start is
    /// dropped. `None` if that future must never be dropped, because nothing would stop a container that starts
    /// afterwards.
    pub(crate) late_start: Option<Duration>,
    /// How long a restarted agent waits for the control plane before it starts containers from the Secrets and
    /// ConfigMaps that it has stored. It waits because the pod may have been deleted meanwhile. `None` if the agent
    /// stores nothing.
    pub(crate) control_plane_timeout: Option<Duration>,
    pub(crate) texts: Texts,
}

/// Reasons and messages in the status of a Pod and in Events.
#[derive(Debug)]
pub(crate) struct Texts {
    /// The reason in the `waiting` state of a container whose volume cannot be set up.
    pub(crate) failed_mount: StartReason,
    /// The reason in the `waiting` state of a container that is being created, in a Pod with init containers.
    pub(crate) initializing: &'static str,
    /// Formats the message for a volume that cannot be set up.
    pub(crate) volume_error: fn(volume: &str, why: String) -> String,
    /// Formats the Event for a container that cannot be started.
    pub(crate) start_error: fn(&StartError) -> String,
    /// Formats the message of the state `CrashLoopBackOff`.
    pub(crate) back_off: fn(secs: u64, container: &str, pod: &str) -> String,
}

/// The values for containers from images. They follow those of a kubelet.
pub(crate) const CONTAINERS: Profile = Profile {
    retry: Duration::from_millis(500),
    // A kubelet notices the start of a container about this late. Programs in images rely on that delay to open their
    // ports before the first probe.
    warm_up: Duration::from_secs(1),
    exec_start: Duration::from_secs(10),
    late_start: Some(Duration::from_secs(2)),
    control_plane_timeout: Some(Duration::from_secs(3)),
    texts: Texts {
        failed_mount: StartReason::Creating,
        initializing: "PodInitializing",
        volume_error: |volume, why| format!("MountVolume.SetUp failed for volume \"{volume}\" : {why}"),
        start_error: |error| format!("Error: {}", error.message),
        back_off: |secs, container, pod| {
            let delay = if secs < 60 { format!("{secs}s") } else { format!("{}m{}s", secs / 60, secs % 60) };
            format!("back-off {delay} restarting failed container={container} pod={pod}")
        },
    },
};

/// The values for containers that are processes of the host, and for simulated containers, which run nothing.
pub(crate) const PROCESSES: Profile = Profile {
    // The start is retried because a missing program may be installed meanwhile.
    retry: Duration::from_secs(10),
    warm_up: Duration::ZERO,
    exec_start: Duration::ZERO,
    late_start: None,
    control_plane_timeout: None,
    texts: Texts {
        failed_mount: StartReason::Configuration,
        initializing: StartReason::Creating.as_str(),
        volume_error: |_, why| why,
        start_error: |error| format!("Error: {}: {}", error.reason.as_str(), error.message),
        back_off: |secs, _, _| format!("back-off {secs} s restarting failed container"),
    },
};
