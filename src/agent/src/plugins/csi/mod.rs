//! [`Csi`]: the volumes of CSI drivers, by the protocol and at the paths of a kubelet.
//!
//! ```text
//! registration   finds the drivers of this host ──► the CSINode
//! publish        attached and in use ──► stage ──► publish ──► fsGroup; unpublish ──► unstage ──► no longer in use
//! record         what may have been done for a Pod, on disk before it is done
//! ```
//!
//! Only empty directories and the `vol_data.json` beside them are ever deleted here, so no mistake can reach the files of a volume.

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

/// The charts of all drivers mount `pods` and `plugins` in it, and share what they mount there with the host.
pub(crate) const ROOT: &str = "/var/lib/kubelet";
/// In the data directory.
pub(crate) const RECORDS: &str = "csi";

/// A driver and a handle.
type VolumeId = (String, String);

#[derive(Debug)]
pub(crate) struct Csi {
    session: Session,
    /// By their sockets in the registry.
    drivers: watch::Sender<BTreeMap<PathBuf, Driver>>,
    records: Records,
    /// A volume has one operation at a time.
    turns: Mutex<BTreeMap<VolumeId, Weak<tokio::sync::Mutex<()>>>>,
    /// Held while a report is made and sent, so that none overtakes a later one.
    reporting: tokio::sync::Mutex<()>,
    needs_report: Notify,
}

impl Csi {
    /// `records` is the directory [`RECORDS`].
    pub(crate) fn open(records: PathBuf, session: Session) -> io::Result<Self> {
        Ok(Self {
            session,
            drivers: watch::Sender::default(),
            records: Records::read(records)?,
            turns: Mutex::default(),
            reporting: tokio::sync::Mutex::default(),
            needs_report: Notify::new(),
        })
    }

    /// The uids of the Pods for which something is left to undo.
    pub(crate) fn list_pods(&self) -> BTreeSet<String> {
        self.records.select(|_| true).into_iter().map(|record| record.pod).collect()
    }

    fn find_driver(&self, name: &str) -> Result<Driver, String> {
        let drivers = self.drivers.borrow();
        let newest = drivers.values().filter(|driver| driver.info.name == name).max_by_key(|driver| driver.since);
        newest.cloned().ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    async fn take_turn(&self, volume: VolumeId) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock(&self.turns);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(volume, Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }

    /// Tells the control plane of the drivers, and of the volumes in use. Returns why it refuses drivers, by their names.
    async fn report(&self) -> Result<Strings, SessionError> {
        let _only_one = self.reporting.lock().await;
        let names: BTreeSet<String> = self.drivers.borrow().values().map(|driver| driver.info.name.clone()).collect();
        let in_use: BTreeSet<_> = self.records.select(|_| true).into_iter().filter_map(|it| it.name_in_use).collect();
        let storage = NodeStorage {
            drivers: names.iter().filter_map(|name| Some(self.find_driver(name).ok()?.info)).collect(),
            volumes_in_use: Vec::from_iter(in_use),
        };
        let refused = self.session.report_storage(&storage).await?.refused;
        // The first report only removes the entry of a driver that has changed.
        Ok(if refused.is_empty() { refused } else { self.session.report_storage(&storage).await?.refused })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
