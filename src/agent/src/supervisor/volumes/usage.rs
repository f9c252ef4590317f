//! Measures the directories of PersistentVolumeClaims, has the control plane show their size on the claims, and warns
//! before they fill the disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quilt_api_types::storage::{MeasuredClaim, VolumeSize};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::reclaim;
use crate::control_plane::events::EventType;
use crate::control_plane::session::{Session, SessionError};
use crate::pod::references::Claimed;
use crate::runtime::volumes::{DiskUsage, locate_persistent, measure};
use crate::supervisor::observation::Progress;
use crate::supervisor::{PodState, Pods};

const INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two measurements of a directory is this many times as long as the measurement took. So a directory
/// with many files is measured less often.
const PAUSE_FACTOR: u32 = 100;
/// The interval at which a report is repeated although nothing has changed. This also repeats the warnings that still
/// hold.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// The free share of the disk below which claims get a warning. It is above the 5 % at which Pods are evicted by
/// default.
const FREE_PERCENT_MIN: u64 = 15;
/// The first report for a claim waits until the claim uses this much, because a smaller claim does not fill a disk.
const SHOWN_BYTES_MIN: u64 = 1 << 20;

/// The total, available and used bytes of a volume, and then its total, free and used inodes.
pub(crate) type Figures = [u64; 6];

/// Measures the file system that contains `path`. If `own` is given, it replaces the file system's used bytes and
/// inodes.
pub(crate) fn measure_disk(path: &Path, own: Option<DiskUsage>) -> Option<Figures> {
    let disk = rustix::fs::statvfs(path).ok()?;
    let whole = DiskUsage {
        bytes: disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize,
        inodes: disk.f_files.saturating_sub(disk.f_ffree),
    };
    let used = own.unwrap_or(whole);

    Some([
        disk.f_blocks * disk.f_frsize,
        disk.f_bavail * disk.f_frsize,
        used.bytes,
        disk.f_files,
        disk.f_ffree,
        used.inodes,
    ])
}

#[derive(Debug, Clone, Copy)]
struct Measured {
    usage: DiskUsage,
    due: Instant,
    reported: Option<SizeReport>,
}

#[derive(Debug, Clone, Copy)]
struct SizeReport {
    bytes: u64,
    is_disk_short: bool,
    at: Instant,
}

impl SizeReport {
    /// Whether this report has to be sent after the `last` one.
    ///
    /// Each report makes the control plane write the claim. So a new size is reported only if it differs by a tenth and
    /// by `SHOWN_BYTES_MIN`. A report is also due when `is_disk_short` changes, and after `REPEAT_INTERVAL`.
    fn is_due(self, last: Option<Self>) -> bool {
        let Some(last) = last else { return self.bytes >= SHOWN_BYTES_MIN };
        self.bytes.abs_diff(last.bytes) >= SHOWN_BYTES_MIN.max(last.bytes / 10)
            || self.is_disk_short != last.is_disk_short
            || self.at >= last.at + REPEAT_INTERVAL
    }
}

/// The measurements of the directories that Pods use, by the name of the directory.
#[derive(Debug, Default)]
pub(crate) struct Sizes(Mutex<BTreeMap<String, Measured>>);

impl Sizes {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Measured>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last measurement of a directory.
    pub(crate) fn find(&self, handle: &str) -> Option<DiskUsage> {
        self.all().get(handle).map(|measured| measured.usage)
    }
}

/// Measures one directory at a time, each once however many Pods use it. Never completes.
pub(crate) async fn watch_sizes(pods: Arc<Pods>, session: Session) {
    loop {
        sleep(INTERVAL).await;
        Box::pin(reclaim::keep_room(&pods)).await;

        let mut users = BTreeMap::new();
        for state in pods.all().into_iter().filter(|state| state.seen().borrow().progress == Progress::Active) {
            for (volume, claimed) in state.references().iter().flat_map(|references| &references.claims) {
                if let Claimed::Directory(directory) = claimed {
                    users.insert(directory.name.clone(), (Arc::downgrade(&state), volume.clone()));
                }
            }
        }

        pods.sizes.all().retain(|handle, _| users.contains_key(handle));
        for (handle, (state, volume)) in users {
            let start = Instant::now();
            let last = pods.sizes.all().get(&handle).copied();
            let Ok(path) = locate_persistent(&handle, pods.volumes.root()) else { continue };

            let known = last.filter(|last| start < last.due);
            let walk = move || measure_disk(&path, None).zip(Some(known.map_or_else(|| measure(&path), |it| it.usage)));
            let Ok(Some((disk, usage))) = tokio::task::spawn_blocking(walk).await else { continue };

            let due = known.map_or_else(|| start + start.elapsed() * PAUSE_FACTOR, |known| known.due);
            let mut measured = Measured { usage, due, reported: last.and_then(|last| last.reported) };
            pods.sizes.all().insert(handle.clone(), measured);

            let now = SizeReport { bytes: usage.bytes, is_disk_short: is_short(disk), at: start };
            if let Some(state) = state.upgrade()
                && now.is_due(measured.reported)
                && report(&session, &state, volume, usage, disk).await
            {
                measured.reported = Some(now);
                pods.sizes.all().insert(handle, measured);
            }
        }
    }
}

const fn is_short([total, available, ..]: Figures) -> bool {
    available < total / 100 * FREE_PERCENT_MIN
}

/// Reports the size of a claim, and the warnings that follow from the answer. Returns whether the control plane has
/// answered.
async fn report(session: &Session, state: &PodState, volume: String, usage: DiskUsage, disk: Figures) -> bool {
    let placement = state.assignment.borrow().placement_id.clone();
    match session.record_usage(&placement, &VolumeSize { volume, bytes: usage.bytes.cast_signed() }).await {
        Ok(claim) => {
            for (reason, message) in list_warnings(&claim, usage.bytes, disk) {
                state.report_event(EventType::Warning, reason, &message);
            }
            true
        }
        Err(error) => {
            debug!(%error, "cannot report the size of a claim");
            !matches!(error, SessionError::Unavailable(_))
        }
    }
}

/// Returns the reasons and messages of the warnings. The messages contain no measured sizes, so that a repeated warning
/// raises the count of its Event instead of adding a new Event.
fn list_warnings(claim: &MeasuredClaim, bytes: u64, disk: Figures) -> Vec<(&'static str, String)> {
    let MeasuredClaim { name, capacity_bytes } = claim;
    let over = format!("the files of claim \"{name}\" exceed its size, which is no limit: expand it, or delete files");
    let short = format!(
        "less than {FREE_PERCENT_MIN} % of the disk with claim \"{name}\" is free: delete files, or enlarge the disk"
    );
    let all = [(bytes > *capacity_bytes, "ClaimOverSize", over), (is_short(disk), "DiskAlmostFull", short)];
    all.into_iter().filter(|(holds, ..)| *holds).map(|(_, reason, message)| (reason, message)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_come_before_the_disk_is_full() {
        let claim = MeasuredClaim { name: "data".into(), capacity_bytes: 50 };
        let reasons =
            |bytes, free| Vec::from_iter(list_warnings(&claim, bytes, [1_000, free, 0, 0, 0, 0]).iter().map(|it| it.0));

        assert_eq!(
            [reasons(50, 150), reasons(51, 150), reasons(50, 149)],
            [&[][..], &["ClaimOverSize"], &["DiskAlmostFull"]]
        );
    }

    #[test]
    fn only_a_large_change_is_reported() {
        let at = Instant::now();
        let report_of = |mib: u64| SizeReport { bytes: mib << 20, is_disk_short: false, at };
        assert_eq!([0, 1].map(|mib| report_of(mib).is_due(None)), [false, true]);
        assert_eq!(
            [90, 91, 109, 110].map(|mib| report_of(mib).is_due(Some(report_of(100)))),
            [true, false, false, true]
        );
        for later in [
            SizeReport { is_disk_short: true, ..report_of(100) },
            SizeReport { at: at + REPEAT_INTERVAL, ..report_of(100) },
        ] {
            assert!(later.is_due(Some(report_of(100))));
        }
    }
}
