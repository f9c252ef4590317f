//! Manages the *remote* volumes of a pod, whose data a CSI driver or an NFS server provides. They are mounted before a
//! container starts, expanded and measured while the pod runs, and unmounted before the pod is reported as gone.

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

/// The first interval between measurements, and between repeated calls to a driver. It doubles up to [`INTERVAL_MAX`].
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long a pod still waits for its drivers after `Remote::abandon` was called.
const LAST_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of the remote volumes of one pod.
#[derive(Debug, Default)]
pub(crate) struct Remote {
    /// The mount point and the last measurement of each mounted volume, by its name.
    mounted: Mutex<BTreeMap<String, (PathBuf, Option<Figures>)>>,
    /// Held while volumes are mounted, since containers start at the same time.
    mounting: tokio::sync::Mutex<()>,
    is_abandoned: watch::Sender<bool>,
}

impl Remote {
    fn mounted(&self) -> MutexGuard<'_, BTreeMap<String, (PathBuf, Option<Figures>)>> {
        self.mounted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the mount point of a volume. Fails before it is mounted, because the container runtime would create an
    /// empty directory at that path.
    pub(super) fn find(&self, volume: &str) -> Result<PathBuf, String> {
        self.mounted().get(volume).map(|(path, _)| path.clone()).ok_or_else(|| "it is not mounted yet".to_owned())
    }

    /// Lets the pod end without waiting for its drivers. [`unmount_orphans`] has the drivers unmount the pod's volumes
    /// later.
    pub(in crate::supervisor) fn abandon(&self) {
        self.is_abandoned.send_replace(true);
    }

    /// Returns the last measurement of a mounted volume, if there is one.
    pub(crate) fn figures(&self, volume: &str) -> Option<Figures> {
        self.mounted().get(volume)?.1
    }
}

/// Returns the remote volumes that the pod needs, with their sources.
fn list_remote<'a>(mounter: &Mounter, pod: &'a Pod, references: &'a References) -> Vec<(&'a Volume, RemoteSource<'a>)> {
    let with_source = |volume| Some((volume, mounter.find_remote_source(volume, references)?));
    list_needed(pod, mounter).filter_map(with_source).collect()
}

fn describe_for_driver(state: &PodState, volume: &Volume, persistent: Option<&String>) -> Wanted {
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

/// Mounts the remote volumes that are not mounted, as after a restart of the host. Tries all, and returns the first
/// error.
pub(in crate::supervisor) async fn mount_all(
    state: &PodState,
    mounter: &Mounter,
    references: &References,
) -> Result<(), String> {
    let pod = state.pod();
    let remote = &state.volumes.remote;
    let _only_one = remote.mounting.lock().await;

    let mut result = Ok(());
    for (volume, source) in list_remote(mounter, &pod, references) {
        let (name, mounted) = match source {
            RemoteSource::Nfs { server, path } => {
                let target = state.volumes.directory.join(&volume.name);
                let mut options = references.mount_options(&volume.name).to_vec();
                if volume.is_read_only() {
                    options.push("ro".to_owned());
                }

                let mounted = nfs::mount(server, path, &options, &target).await;
                (&volume.name, mounted.map(|()| target).map_err(Failure::from))
            }
            RemoteSource::Csi { persistent, expands_to } => {
                let must_expand = expands_to.is_some() && must_wait_for_expansion(state, volume, references);
                let expands_to = if must_expand { expands_to } else { None };
                let mounted = mount_and_expand(state, describe_for_driver(state, volume, persistent), expands_to).await;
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

/// Whether the start of a container has to wait for the expansion of a volume.
///
/// Only the first container of a pod waits, so that later starts need neither the driver nor the control plane. No
/// container waits for a read-only volume, because its expansion might never succeed.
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

/// Has the driver expand a volume to `bytes`, and reports the outcome as an Event.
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

    let mut interval = INTERVAL_MIN;
    let mut due = Instant::now();
    let mut last_claims = None;

    loop {
        let references = assignment.borrow_and_update().references.clone().unwrap_or_default();
        let pod = state.pod();
        let volumes = list_remote(mounter, &pod, &references);
        if volumes.is_empty() || state.seen().borrow().progress != Progress::Active {
            changed(&mut assignment).await;
            continue;
        }

        if last_claims.as_ref() != Some(&references.claims) {
            interval = INTERVAL_MIN;
            due = Instant::now();
            last_claims = Some(references.claims.clone());
        }
        if due <= Instant::now() {
            let is_running = state.seen().borrow().records().any(|record| record.is_running());
            if is_running && volumes.iter().any(|(volume, _)| state.volumes.remote.find(&volume.name).is_err()) {
                // The previous run of the agent has mounted these volumes. Mounting again only recovers their paths.
                let _is_reported_later = mount_all(state, mounter, &references).await;
            }
            for (volume, source) in volumes {
                maintain_volume(state, volume, source).await;
            }
            due = Instant::now() + interval;
            interval = INTERVAL_MAX.min(interval * 2);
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
        // `measure_disk` blocks while the NFS server is down. That delays only the periodic work on this pod's remote
        // volumes.
        RemoteSource::Nfs { .. } => tokio::task::spawn_blocking(move || measure_disk(&path, None)).await.ok().flatten(),
        RemoteSource::Csi { persistent, expands_to } => {
            let wanted = describe_for_driver(state, volume, persistent);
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

/// Describes the outcome of a step in the words of a kubelet.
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

/// Periodically unmounts the volumes of pods that are gone, such as pods that were deleted by force while their driver
/// was down.
pub(crate) async fn unmount_orphans(pods: Arc<Pods>) {
    let mut retry = Retry::from(INTERVAL_MIN);
    loop {
        sleep(retry.next_delay()).await;
        // The agent periodically removes the containers of pods that are gone. If such a removal is running, wait for
        // its end before unmounting their volumes.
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
