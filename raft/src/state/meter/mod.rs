//! [`Meter`]: lets the API server count what each tenant stores, and refuse on the leader the writes that exceed a
//! tenant's storage budget.
//!
//! A meter learns of every stored version of a record. *Apply*, the task that applies committed log entries, reports
//! the new versions. A *scan* of the state reports the versions that exist when the replica starts or that come with a
//! snapshot. The scan takes turns with apply, a page at a time, so nothing waits for the end of the scan.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use quilt_proto::{Entry, Event, Key, Record, Revision, Txn, command};
use quilt_state::{Family, Horizon, Step, Store, StoreError, row};
use tokio::sync::Notify;

use crate::base::error::OverBudget;
use crate::base::host;
use crate::disk::space::DiskShortage;
use crate::state::applied::Applied;
use crate::state::view::View;

/// Bytes of rows that the scan reads while apply waits.
const PAGE_BYTES: usize = 256 << 10;

/// Stands for a transaction that the meter has accepted. It is dropped once the transaction is applied, or the
/// leadership that accepted the transaction has ended.
pub type Reservation = Box<dyn Send>;

/// Counts the stored versions and admits writes. Its methods are called while entries are applied and while the leader
/// queues writes, so they must not block.
pub trait Meter: Any + Send + Sync {
    /// Forgets all counts, because a snapshot has replaced the state.
    fn reset(&self);

    /// Counts a version that the scan has found. `replaced_at` is the revision that replaced the version and so made it
    /// *history*; `None` for the latest version of a key.
    fn count(&self, key: &Key, record: &Record, replaced_at: Option<Revision>);

    /// Reports that the scan has ended.
    fn finish_count(&self);

    /// Counts the change of a key, whose previous version is history now.
    fn apply(&self, event: &Event);

    /// Subtracts the versions in `cluster` that were replaced at `floor` or before.
    fn compact(&self, cluster: &str, floor: Revision);

    fn drop_cluster(&self, cluster: &str);

    /// Decides on the leader whether a transaction may be proposed. `latest` reads the applied record of a key.
    ///
    /// # Errors
    /// The tenant's budget has no room for the transaction.
    fn admit(&self, txn: &Txn, latest: &dyn Fn(&Key) -> Option<Record>) -> Result<Option<Reservation>, OverBudget>;

    /// Decides on the leader whether a transaction passes as *upkeep*, although the disks have no room for it as an
    /// ordinary write. Upkeep changes what exists already, which is how anything is freed or taken out of service. The
    /// meter has to bound it by what is left in `shortage`.
    fn admit_upkeep(&self, _txn: &Txn, _latest: &dyn Fn(&Key) -> Option<Record>, _shortage: DiskShortage) -> bool {
        false
    }

    /// The clusters whose history should be removed as early as watches allow.
    fn clusters_short_of_room(&self) -> Vec<String>;

    /// Returns the id of the tenant that a cluster belongs to.
    fn find_tenant(&self, _cluster: &str) -> Option<Arc<str>> {
        None
    }
}

/// How far the scan has come.
pub(crate) enum Progress {
    /// The key of the last row that the scan has counted in `Family::Versions`, the table of all versions of records;
    /// empty before the first row.
    After(Vec<u8>),
    Done,
}

impl Progress {
    /// Whether the scan has counted the latest version of `key`. If not, the scan will find every change of the key.
    fn covers(&self, key: &Key) -> bool {
        match self {
            Self::After(last) => row::split_version(last).is_some_and(|(last, _)| &**key.bytes() <= last),
            Self::Done => true,
        }
    }
}

/// The meter of a replica, if it has one, and its scan.
pub(crate) struct Metering {
    meter: OnceLock<Arc<dyn Meter>>,
    progress: Mutex<Progress>,
    restart: Notify,
}

/// A guard that blocks the scan while the state changes.
pub(crate) struct Changing<'a> {
    metering: &'a Metering,
    progress: MutexGuard<'a, Progress>,
}

impl Metering {
    pub(crate) fn new() -> Self {
        Self { meter: OnceLock::new(), progress: Mutex::new(Progress::After(Vec::new())), restart: Notify::new() }
    }

    /// Returns the meter. If there is none yet, it becomes the one that `create` returns.
    pub(crate) fn get_or_create(&self, create: impl FnOnce() -> Arc<dyn Meter>) -> Arc<dyn Meter> {
        Arc::clone(self.meter.get_or_init(create))
    }

    pub(crate) fn changing(&self) -> Changing<'_> {
        Changing { metering: self, progress: self.progress.lock() }
    }

    pub(crate) fn find_tenant(&self, cluster: &str) -> Option<Arc<str>> {
        self.meter.get()?.find_tenant(cluster)
    }

    pub(crate) fn clusters_short_of_room(&self) -> Vec<String> {
        self.meter.get().map(|meter| meter.clusters_short_of_room()).unwrap_or_default()
    }
}

impl Changing<'_> {
    /// Reports to the meter that `entries` were applied, and have led to `events` and `horizon`.
    pub(crate) fn applied<'a>(
        self,
        entries: impl Iterator<Item = &'a Entry>,
        events: &[Arc<Event>],
        horizon: &Horizon,
    ) {
        let Some(meter) = self.metering.meter.get() else { return };

        for event in events {
            if self.progress.covers(&event.key) && !horizon.dropped.contains(event.key.cluster()) {
                meter.apply(event);
            }
        }

        for command in entries.flat_map(|entry| &entry.commands) {
            match &command.kind {
                Some(command::Kind::Compact(compact)) => {
                    meter.compact(&compact.cluster, horizon.floor(&compact.cluster));
                }
                Some(command::Kind::DropCluster(dropped)) if horizon.dropped.contains(&dropped.cluster) => {
                    meter.drop_cluster(&dropped.cluster);
                }
                // `ForgetClusters` takes deleted clusters out of `horizon.dropped` once their rows are removed. Drop
                // these clusters from the meter too: a replica that catches up may apply `DropCluster` and
                // `ForgetClusters` in one batch; the cluster is then no longer in `horizon.dropped`, and the arm above
                // has skipped the cluster.
                Some(command::Kind::ForgetClusters(swept)) => {
                    swept.clusters.iter().for_each(|cluster| meter.drop_cluster(cluster));
                }
                _ => {}
            }
        }
    }

    /// Resets the meter and restarts the scan, because a snapshot has replaced the state.
    pub(crate) fn replaced(mut self) {
        *self.progress = Progress::After(Vec::new());
        if let Some(meter) = self.metering.meter.get() {
            meter.reset();
            self.metering.restart.notify_one();
        }
    }
}

/// Asks the meter whether a transaction may be proposed.
pub(crate) fn admit(applied: &Arc<Applied>, txn: &Txn) -> Result<Option<Reservation>, OverBudget> {
    let Some(meter) = applied.metering().meter.get() else { return Ok(None) };
    meter.admit(txn, &|key| View::newest(applied).get(key).ok().flatten())
}

/// Asks the meter whether a transaction passes as [upkeep](Meter::admit_upkeep).
pub(crate) fn admit_upkeep(applied: &Arc<Applied>, txn: &Txn, shortage: DiskShortage) -> bool {
    let Some(meter) = applied.metering().meter.get() else { return false };
    meter.admit_upkeep(txn, &|key| View::newest(applied).get(key).ok().flatten(), shortage)
}

/// Counts the state, and again after every snapshot, until the replica stops.
pub(crate) async fn scan(applied: Arc<Applied>, meter: Arc<dyn Meter>) {
    loop {
        let own_applied = Arc::clone(&applied);
        let own_meter = Arc::clone(&meter);
        let step = host::blocking(move || {
            let mut progress = own_applied.metering().progress.lock();
            let (store, horizon) = own_applied.state();
            count_page(&*store, &horizon, &*own_meter, &mut progress, PAGE_BYTES)?;
            Ok::<_, StoreError>(matches!(*progress, Progress::Done))
        });

        match step.await {
            Ok(Ok(false)) => continue,
            Ok(Ok(true)) => {}
            // Only log the error: if the cause is damaged data, the storage has noted the damage, and another task
            // stops the replica.
            Ok(Err(error)) => tracing::error!(%error, "cannot count what the tenants use"),
            Err(_) => return,
        }

        applied.metering().restart.notified().await;
    }
}

/// Counts the versions after `progress`, about `page_bytes` of them, and advances `progress`.
fn count_page(
    store: &dyn Store,
    horizon: &Horizon,
    meter: &dyn Meter,
    progress: &mut Progress,
    page_bytes: usize,
) -> Result<(), StoreError> {
    let Progress::After(last) = progress else { return Ok(()) };

    let from = [last.as_slice(), &[0]].concat();
    let mut bytes = 0;
    store.scan_uncached(Family::Versions, &from, &[0xff; 64], &mut |row_key, value| {
        // Skip tombstones, which have an empty value.
        if let Some((key, _)) = row::split_version(row_key)
            && !value.is_empty()
            && let (Ok(key), Ok(record)) = (Key::from_bytes(Bytes::copy_from_slice(key)), Record::decode(value))
            && !horizon.dropped.contains(key.cluster())
        {
            // The versions of a key are stored newest first, so if the previous row has the same key, that row is the
            // version that replaced this one.
            let newer = row::split_version(last).filter(|(of, _)| *of == &**key.bytes());
            meter.count(&key, &record, newer.map(|(_, revision)| revision));
        }

        row_key.clone_into(last);
        bytes += row_key.len() + value.len();
        if bytes < page_bytes { Step::Next } else { Step::Stop }
    })?;

    if bytes < page_bytes {
        *progress = Progress::Done;
        meter.finish_count();
    }
    Ok(())
}

#[cfg(all(test, not(simulated)))]
mod tests;
