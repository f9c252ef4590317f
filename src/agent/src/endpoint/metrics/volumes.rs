//! Measures how full the volumes of pods are. A volume that is a directory shares its disk with other files, so its
//! capacity is that of the disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::resources::Series;
use crate::pod::Volume;
use crate::pod::references::Claimed;
use crate::runtime::volumes::{self, source};
use crate::supervisor::PodState;
use crate::supervisor::volumes::usage::{Figures, measure_disk};

/// The two names of each value that is measured for a volume: its field in `/stats/summary`, and the end of its
/// Prometheus metric's name.
pub(super) const FIGURES: [(&str, &str); 6] = [
    ("capacityBytes", "capacity_bytes"),
    ("availableBytes", "available_bytes"),
    ("usedBytes", "used_bytes"),
    ("inodes", "inodes"),
    ("inodesFree", "inodes_free"),
    ("inodesUsed", "inodes_used"),
];

/// Measures the `wanted` volumes of a pod. `hostPath` and `image` volumes are left out.
pub(super) fn measure(state: &PodState, wanted: impl Fn(&Volume) -> bool) -> Vec<(Volume, Figures)> {
    let pod = state.pod();
    let paths = state.volumes.paths();
    let references = state.references().unwrap_or_default();

    let measure = |volume: &Volume| {
        if source::find_source(volume, &references).is_some() {
            return Some((volume.clone(), state.volumes.remote.figures(&volume.name)?));
        }

        let path = paths.get(&volume.name)?;
        if volume.host_path.is_some() || volume.image.is_some() {
            return None;
        }

        let own = match references.claims.get(&volume.name) {
            Some(Claimed::Directory(directory)) => Some(state.pods.sizes.find(&directory.name).unwrap_or_default()),
            _ if references.devices.contains(&volume.name) => return None,
            Some(_) => None,
            None if volume.persistent_volume_claim.is_some() => return None,
            None => Some(volumes::measure(path)),
        };
        Some((volume.clone(), measure_disk(path, own)?))
    };

    pod.spec.volumes.iter().filter(|volume| wanted(volume)).filter_map(measure).collect()
}

/// Encodes the metrics `kubelet_volume_stats_*` for the claims that these pods use.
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
                &format!("kubelet_volume_stats_{name}"),
                "Of the claim, or of the disk that it shares",
                labels,
                value,
                1.0,
            );
        }
    }

    series.encode()
}
