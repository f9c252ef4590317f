//! How full the volumes of pods are. A claim shares its disk with others, so its figures are those of the disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::resources::Series;
use crate::pod::Volume;
use crate::supervisor::PodState;
use crate::supervisor::volumes::{self, DiskUsage};

/// The names in the summary, and the ends of the names of the metrics.
pub(super) const FIGURES: [(&str, &str); 6] = [
    ("capacityBytes", "capacity_bytes"),
    ("availableBytes", "available_bytes"),
    ("usedBytes", "used_bytes"),
    ("inodes", "inodes"),
    ("inodesFree", "inodes_free"),
    ("inodesUsed", "inodes_used"),
];

/// In the order of [`FIGURES`].
pub(super) type Figures = [u64; 6];

/// Those of the file system that has the path. With `own`, only that counts as used.
pub(super) fn measure_disk(path: &Path, own: Option<DiskUsage>) -> Option<Figures> {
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

/// The volumes that are `wanted`, without paths of the host and images.
pub(super) fn measure(state: &PodState, wanted: impl Fn(&Volume) -> bool) -> Vec<(Volume, Figures)> {
    let (pod, paths) = (state.pod(), state.volumes.paths());
    let measure = |volume: &Volume| {
        let path = paths.get(&volume.name).filter(|_| volume.host_path.is_none() && volume.image.is_none())?;
        let own = volume.persistent_volume_claim.is_none().then(|| volumes::measure(path));
        Some((volume.clone(), measure_disk(path, own)?))
    };
    pod.spec.volumes.iter().filter(|volume| wanted(volume)).filter_map(measure).collect()
}

/// `kubelet_volume_stats_*` of the claims that these pods use.
pub(super) fn encode_claims(pods: &[Arc<PodState>]) -> String {
    let mut claims = BTreeMap::new();
    for state in pods {
        for (volume, figures) in measure(state, |volume| volume.persistent_volume_claim.is_some()) {
            claims.insert(
                (state.pod().namespace.clone(), volume.persistent_volume_claim.unwrap_or_default().claim_name),
                figures,
            );
        }
    }
    let mut series = Series::default();
    for ((namespace, claim), figures) in claims {
        for ((_, name), value) in FIGURES.into_iter().zip(figures) {
            let labels = vec![("namespace", namespace.clone()), ("persistentvolumeclaim", claim.clone())];
            series.add(
                (&format!("kubelet_volume_stats_{name}"), "Of the file system that has the claim"),
                labels,
                value,
                1.0,
            );
        }
    }
    series.encode()
}
