//! [`Csi`]: mounts the volumes of Container Storage Interface (CSI) drivers, with the protocol and at the paths of a
//! kubelet.
//!
//! ```text
//! registration   finds the drivers of this host ──► the CSINode
//! publish        attached and in use ──► stage ──► publish ──► fsGroup; unpublish ──► unstage ──► no longer in use
//! record         the steps that may have been done for a Pod, written to disk before each step
//! ```
//!
//! A driver *stages* a volume once for the node, and *publishes* it once for each Pod. Below the kubelet's directory,
//! this module deletes only empty directories, the `vol_data.json` files that describe volumes, and the file at which a
//! block device was published. So no mistake can reach the files of a volume.

mod api;
mod driver;
mod publish;
mod record;
mod registration;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use quilt_api_types::Strings;
use quilt_api_types::storage::NodeStorage;
use tokio::sync::{Notify, OwnedMutexGuard, watch};

use self::driver::Driver;
pub(crate) use self::publish::{Expansion, Failure, Group, Wanted};
use self::record::Records;
pub(crate) use self::record::remove_mounts;
pub(crate) use self::registration::serve;
use crate::control_plane::session::{Session, SessionError};

/// The directory of a kubelet. The Helm charts of all drivers mount its subdirectories `pods` and `plugins`, and
/// propagate their own mounts there to the host.
pub(crate) const ROOT: &str = "/var/lib/kubelet";
/// The subdirectory of the agent's data directory that holds the records of the steps that drivers may have done.
pub(crate) const RECORDS: &str = "csi";

/// The name of a driver, and the driver's handle for a volume.
type VolumeId = (String, String);

#[derive(Debug)]
pub(crate) struct Csi {
    session: Session,
    /// The registered drivers, by the path of their registration socket.
    drivers: watch::Sender<BTreeMap<PathBuf, Driver>>,
    records: Records,
    /// A lock for each volume, which allows one operation at a time.
    volume_locks: Mutex<BTreeMap<VolumeId, Weak<tokio::sync::Mutex<()>>>>,
    /// Held during `report`, so that an old report of the drivers and volumes never overtakes a newer one.
    reporting: tokio::sync::Mutex<()>,
    needs_report: Notify,
}

impl Csi {
    /// Reads the records of earlier runs. `records` is the path of the directory [`RECORDS`].
    pub(crate) fn open(records: PathBuf, session: Session) -> io::Result<Self> {
        Ok(Self {
            session,
            drivers: watch::Sender::default(),
            records: Records::read(records)?,
            volume_locks: Mutex::default(),
            reporting: tokio::sync::Mutex::default(),
            needs_report: Notify::new(),
        })
    }

    /// Returns the uids of the Pods that still have volumes to unmount.
    pub(crate) fn list_pods(&self) -> BTreeSet<String> {
        self.records.select(|_| true).into_iter().map(|record| record.pod).collect()
    }

    fn find_driver(&self, name: &str) -> Result<Driver, String> {
        let drivers = self.drivers.borrow();
        let newest = drivers.values().filter(|driver| driver.info.name == name).max_by_key(|driver| driver.since);
        newest.cloned().ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    async fn lock_volume(&self, volume: VolumeId) -> OwnedMutexGuard<()> {
        let volume_lock = {
            let mut volume_locks = lock(&self.volume_locks);
            volume_locks.retain(|_, volume_lock| volume_lock.strong_count() > 0);
            let volume_lock = volume_locks.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
            volume_locks.insert(volume, Arc::downgrade(&volume_lock));
            volume_lock
        };

        volume_lock.lock_owned().await
    }

    /// Reports the drivers and the volumes in use to the control plane. Returns the name of each driver that the
    /// control plane refuses, with the reason.
    async fn report(&self) -> Result<Strings, SessionError> {
        let _only_one = self.reporting.lock().await;
        let names: BTreeSet<String> = self.drivers.borrow().values().map(|driver| driver.info.name.clone()).collect();
        let in_use: BTreeSet<_> = self.records.select(|_| true).into_iter().filter_map(|it| it.name_in_use).collect();
        let storage = NodeStorage {
            drivers: names.iter().filter_map(|name| Some(self.find_driver(name).ok()?.info)).collect(),
            volumes_in_use: Vec::from_iter(in_use),
        };

        let refused = self.session.report_storage(&storage).await?.refused;
        if refused.is_empty() {
            return Ok(refused);
        }

        // Report again after a refusal. For a driver that has changed, the first report only removes its old entry from
        // the CSINode, and the second adds the new one.
        Ok(self.session.report_storage(&storage).await?.refused)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
