//! The volumes of a pod whose data is not on this node: those of CSI drivers and NFS servers. They are mounted before a
//! container starts, expanded and measured while the pod runs, and unmounted before it is reported as gone.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::usage::{Figures, measure_disk};
use super::{list_needed, nfs};
use crate::control_plane::events::EventType;
use crate::plugins::csi::{Expansion, Failure, Group, Wanted};
use crate::pod::references::References;
use crate::pod::{Pod, Volume};
use crate::runtime::volumes::source::RemoteSource;
use crate::runtime::volumes::{Mounter, tree};
use crate::supervisor::backoff::Retry;
use crate::supervisor::observation::Progress;
use crate::supervisor::{PodState, Pods, changed};

/// Of measurements, and of repeated calls to a driver. The interval doubles from the first to the second.
const INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// How long a pod still waits for its drivers once it is abandoned.
const LAST_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// By volume.
#[derive(Debug, Default)]
pub(crate) struct Remote {
    mounted: Mutex<BTreeMap<String, (PathBuf, Option<Figures>)>>,
    /// Held while volumes are mounted, since containers start at the same time.
    mounting: tokio::sync::Mutex<()>,
    is_abandoned: watch::Sender<bool>,
}

impl Remote {
    fn mounted(&self) -> MutexGuard<'_, BTreeMap<String, (PathBuf, Option<Figures>)>> {
        self.mounted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The runtime would create a path where nothing is mounted, so there is none before that.
    pub(super) fn find(&self, volume: &str) -> Result<PathBuf, String> {
        self.mounted().get(volume).map(|(path, _)| path.clone()).ok_or_else(|| "it is not mounted yet".to_owned())
    }

    /// Lets the pod end without waiting for its drivers. [`unmount_orphans`] asks them later.
    pub(in crate::supervisor) fn abandon(&self) {
        self.is_abandoned.send_replace(true);
    }

    /// The last figures of a volume that is mounted, if it has any.
    pub(crate) fn figures(&self, volume: &str) -> Option<Figures> {
        self.mounted().get(volume)?.1
    }
}

/// Returns the remote volumes that the pod needs, with their sources.
fn list_remote<'a>(mounter: &Mounter, pod: &'a Pod, references: &'a References) -> Vec<(&'a Volume, RemoteSource<'a>)> {
    let with_source = |volume| Some((volume, mounter.find_remote_source(volume, references)?));
    list_needed(pod, mounter).filter_map(with_source).collect()
}

fn describe(state: &PodState, volume: &Volume, persistent: Option<&String>) -> Wanted {
    let assignment = state.assignment.borrow();
    let context = &assignment.pod.spec.security_context;
    Wanted {
        placement: assignment.placement_id.clone(),
        pod: assignment.pod.uid.clone(),
        volume: volume.name.clone(),
        persistent: persistent.cloned(),
        group: context.fs_group.map(|id| Group { id, apply: tree::choose_policy(&context.fs_group_change_policy) }),
    }
}

/// Mounts what is not mounted, as after a restart of the host.
pub(in crate::supervisor) async fn mount_all(
    state: &PodState,
    mounter: &Mounter,
    references: &References,
) -> Result<(), String> {
    let pod = state.pod();
    let remote = &state.volumes.remote;
    let (_only_one, mut result) = (remote.mounting.lock().await, Ok(()));
    for (volume, source) in list_remote(mounter, &pod, references) {
        let (name, mounted) = match source {
            RemoteSource::Nfs { server, path } => {
                let target = state.volumes.directory.join(&volume.name);
                let mut options = references.mount_options(&volume.name).to_vec();
                options.extend(volume.is_read_only().then(|| "ro".to_owned()));
                (
                    &volume.name,
                    nfs::mount(server, path, &options, &target).await.map(|()| target).map_err(Failure::from),
                )
            }
            RemoteSource::Csi { persistent, expands_to } => {
                let expands_to = expands_to.filter(|_| must_wait_for_expansion(state, volume, references));
                let mounted = mount_and_expand(state, describe(state, volume, persistent), expands_to).await;
                (persistent.unwrap_or(&volume.name), mounted)
            }
        };
        match mounted {
            Ok(path) => drop(remote.mounted().entry(volume.name.clone()).or_insert((path, None))),
            Err(Failure { step, why }) => {
                remote.mounted().remove(&volume.name);
                result = result.and_then(|()| Err(describe_outcome(step, name, Some(why))));
            }
        }
    }
    result
}

/// Only the first container of a pod waits: later ones start without the driver and the control plane. A volume that is
/// read-only may never be expanded.
fn must_wait_for_expansion(state: &PodState, volume: &Volume, references: &References) -> bool {
    let is_read_only = volume.is_read_only() || references.mount_options(&volume.name).iter().any(|it| it == "ro");
    let has_started = state.seen().borrow().records().any(|record| record.container_id.is_some());
    !is_read_only && !has_started && state.volumes.remote.find(&volume.name).is_err()
}

async fn mount_and_expand(state: &PodState, wanted: Wanted, expands_to: Option<i64>) -> Result<PathBuf, Failure> {
    let path = state.pods.csi.mount(wanted.clone()).await?;
    if let Some(bytes) = expands_to {
        expand(state, &wanted, bytes).await?;
    }
    Ok(path)
}

/// Reports the outcome as an Event.
async fn expand(state: &PodState, wanted: &Wanted, bytes: i64) -> Result<(), Failure> {
    const STEP: &str = "NodeExpandVolume";
    let result = state.pods.csi.expand(wanted, bytes).await;

    let (kind, reason, error) = match &result {
        Ok(Expansion::Done) => (EventType::Normal, "FileSystemResizeSuccessful", None),
        Ok(Expansion::Refused(why)) | Err(Failure { why, .. }) => {
            (EventType::Warning, "FileSystemResizeFailed", Some(why.clone()))
        }
    };
    state.report_event(kind, reason, &describe_outcome(STEP, wanted.name(), error));

    result.map(drop).map_err(|failure| Failure { step: STEP, ..failure })
}

/// Expands, republishes and measures the volumes of a running pod. Never completes.
pub(in crate::supervisor) async fn maintain(state: &PodState) {
    let mut assignment = state.assignment.clone();
    let Some(mounter) = state.mounter() else { return std::future::pending().await };
    if !mounter.may_mount_remote(&state.pod().spec.volumes) {
        return std::future::pending().await;
    }
    let mut interval = INTERVALS[0];
    let mut due = Instant::now();
    let mut last = None;
    loop {
        let references = assignment.borrow_and_update().references.clone().unwrap_or_default();
        let pod = state.pod();
        let volumes = list_remote(mounter, &pod, &references);
        if volumes.is_empty() || state.seen().borrow().progress != Progress::Active {
            changed(&mut assignment).await;
            continue;
        }
        if last.as_ref() != Some(&references.claims) {
            (interval, due, last) = (INTERVALS[0], Instant::now(), Some(references.claims.clone()));
        }
        if due <= Instant::now() {
            let is_running = state.seen().borrow().records().any(|record| record.is_running());
            if is_running && volumes.iter().any(|(volume, _)| state.volumes.remote.find(&volume.name).is_err()) {
                // The previous run of the agent has mounted them. The next start of a container reports an error.
                let _is_reported_later = mount_all(state, mounter, &references).await;
            }
            for (volume, source) in volumes {
                maintain_volume(state, volume, source).await;
            }
            (due, interval) = (Instant::now() + interval, INTERVALS[1].min(interval * 2));
        }
        tokio::select! {
            () = sleep_until(due) => {}
            () = changed(&mut assignment) => {}
        }
    }
}

async fn maintain_volume(state: &PodState, volume: &Volume, source: RemoteSource<'_>) {
    let csi = &state.pods.csi;
    let remote = &state.volumes.remote;
    let Ok(path) = remote.find(&volume.name) else { return };
    let figures = match source {
        // While its server is down, this holds up only this pod's next measurement.
        RemoteSource::Nfs { .. } => tokio::task::spawn_blocking(move || measure_disk(&path, None)).await.ok().flatten(),
        RemoteSource::Csi { persistent, expands_to } => {
            let wanted = describe(state, volume, persistent);
            if let Some(bytes) = expands_to {
                let _is_repeated_later = expand(state, &wanted, bytes).await;
            }
            if let Err(Failure { step, why }) = csi.republish(wanted.clone()).await {
                state.report_event(
                    EventType::Warning,
                    "FailedMount",
                    &describe_outcome(step, wanted.name(), Some(why)),
                );
            }
            csi.measure(&wanted).await
        }
    };
    remote.mounted().entry(volume.name.clone()).and_modify(|(_, last)| *last = figures);
}

/// In the words of a kubelet.
fn describe_outcome(step: &str, volume: &str, error: Option<String>) -> String {
    match error {
        None => format!("MountVolume.{step} succeeded for volume \"{volume}\""),
        Some(why) => format!("MountVolume.{step} failed for volume \"{volume}\" : {why}"),
    }
}

/// Waits until the drivers have unmounted the volumes of a pod.
pub(in crate::supervisor) async fn unmount_all(state: &PodState) {
    state.volumes.remote.mounted().clear();
    let unmount = async {
        let uid = state.pod().uid.clone();
        let mut retry = Retry::from(state.profile().retry);
        while let Err(message) = state.pods.csi.unmount_all(&uid, || false).await {
            state.report_event(EventType::Warning, "FailedUnMount", &message);
            sleep(retry.next_delay()).await;
        }
    };
    let give_up = async {
        let _never_closed = state.volumes.remote.is_abandoned.subscribe().wait_for(|it| *it).await.is_ok();
        sleep(LAST_UNMOUNT_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = unmount => {}
        () = give_up => {}
    }
}

/// Unmounts the volumes of pods that are gone without that, as when they were deleted by force while their driver was down.
pub(crate) async fn unmount_orphans(pods: Arc<Pods>) {
    let mut retry = Retry::from(INTERVALS[0]);
    loop {
        sleep(retry.next_delay()).await;
        // Their containers are removed first.
        drop(pods.cleaning.read().await);
        for uid in pods.csi.list_pods() {
            let is_needed = || pods.all().iter().any(|state| state.pod().uid == uid);
            if !is_needed()
                && let Err(error) = pods.csi.unmount_all(&uid, is_needed).await
            {
                warn!(pod = uid, error, "cannot unmount the volumes of a pod that is gone");
            }
        }
    }
}
