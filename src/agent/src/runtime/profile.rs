//! [`Profile`]: the delays, time limits and messages that differ between runtimes.
//!
//! A profile holds only values. Behaviour that differs is behind [`Runtime`](super::Runtime) and the objects it
//! returns.

use std::time::Duration;

use super::{StartError, StartReason};

#[derive(Debug)]
pub(crate) struct Profile {
    /// The first delay after a start that has failed.
    pub(crate) retry: Duration,
    /// For this time after a start, a probe that fails does not count.
    pub(crate) warm_up: Duration,
    /// How long a command may take to start, before its own timeout begins.
    pub(crate) exec_start: Duration,
    /// How long a start may take after a stop request. `None` if nothing would end a container that starts later.
    pub(crate) late_start: Option<Duration>,
    /// How long a restarted agent waits for the control plane before it starts containers from the Secrets and ConfigMaps that
    /// it has stored. Their pod may have been deleted meanwhile. `None` if it stores none.
    pub(crate) control_plane_timeout: Option<Duration>,
    pub(crate) texts: Texts,
}

/// Reasons and messages in the status of a Pod and in Events.
#[derive(Debug)]
pub(crate) struct Texts {
    /// The reason of a container whose volume cannot be set up.
    pub(crate) failed_mount: StartReason,
    /// The reason of a container that is being created, in a Pod with init containers.
    pub(crate) initializing: &'static str,
    pub(crate) volume_error: fn(volume: &str, why: String) -> String,
    pub(crate) start_error: fn(&StartError) -> String,
    pub(crate) back_off: fn(secs: u64, container: &str, pod: &str) -> String,
}

/// As a kubelet.
pub(crate) const CONTAINERS: Profile = Profile {
    retry: Duration::from_millis(500),
    // A kubelet learns of a start about this late, and programs from images rely on the time to open their ports.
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

/// Programs of the host.
pub(crate) const PROCESSES: Profile = Profile {
    // The program may have been installed by then.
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
