//! [`RemoteSource`]: recognizes *remote* volumes, whose data a CSI driver or an NFS server provides.

use quilt_values::well_known::LOCAL_VOLUMES;

use super::Mounter;
use crate::pod::Volume;
use crate::pod::references::{Claimed, References};

pub(crate) enum RemoteSource<'a> {
    Nfs {
        server: &'a str,
        path: &'a str,
    },
    Csi {
        /// The name of the PersistentVolume. `None` for a volume that the Pod declares inline.
        persistent: Option<&'a String>,
        /// The size in bytes to which this node has to expand the volume.
        expands_to: Option<i64>,
    },
}

/// Returns the source of a volume, if the volume or its PersistentVolumeClaim (*claim*) is remote.
pub(crate) fn find_source<'a>(volume: &'a Volume, references: &'a References) -> Option<RemoteSource<'a>> {
    match (references.claims.get(&volume.name), &volume.nfs, &volume.csi) {
        (Some(Claimed::Nfs { server, path }), ..) => Some(RemoteSource::Nfs { server, path }),
        (Some(Claimed::Csi { volume, expands_to }), ..) => {
            Some(RemoteSource::Csi { persistent: Some(volume), expands_to: *expands_to })
        }
        (_, Some(nfs), _) => Some(RemoteSource::Nfs { server: &nfs.server, path: &nfs.path }),
        (_, _, Some(csi)) if csi.driver != LOCAL_VOLUMES => {
            Some(RemoteSource::Csi { persistent: None, expands_to: None })
        }
        _ => None,
    }
}

impl Mounter {
    /// Returns the source from which a volume has to be mounted, if it is remote.
    pub(crate) fn find_remote_source<'a>(
        &self,
        volume: &'a Volume,
        references: &'a References,
    ) -> Option<RemoteSource<'a>> {
        find_source(volume, references)
    }

    /// Whether any of the volumes is remote, or is a claim that may turn out to be remote.
    pub(crate) fn may_mount_remote(&self, volumes: &[Volume]) -> bool {
        volumes
            .iter()
            .any(|volume| volume.persistent_volume_claim.is_some() || volume.nfs.is_some() || volume.csi.is_some())
    }
}
