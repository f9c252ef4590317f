//! [`Retention`]: limits the size of the Raft log, in bytes. Entries are purged once the flushed state and the newest
//! snapshot both cover them, but enough stay to catch up a peer that was away. A peer that is receiving a snapshot
//! continues with the entries after it, so these entries stay too, within bounds, however long the transfer takes.
//!
//! A purge destroys data, and replication is no protection against a step that all replicas take at once. So each has
//! its own [`Stagger`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_state::{Store, persisted_position};
use quilt_storage::LogEngine;

use crate::apply::state_machine::Raft;
use crate::base::duration::millis;
use crate::base::error::AdminError;
use crate::base::types::TypeConfig;
use crate::disk::snapshot::SnapshotHome;
use crate::disk::space::{Room, Space};
use crate::state::clock::Clock;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// How often the size of the log is checked.
const INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time before a check. The first one comes that soon, because a start may be due to a full disk or a
/// smaller limit.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Time limit for taking a snapshot, which flushes the state and checksums new files.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
/// A snapshot that is not urgent may pause while it is taken, to leave the disk to other writes. This limits the sum of
/// its pauses.
const SNAPSHOT_PAUSES: Duration = Duration::from_secs(20);
/// While snapshots are being sent to peers, the log may grow to this many times its usual size.
const FOR_SNAPSHOTS_MAX: u64 = 8;
/// For this long after sending a snapshot has ended, the entries that follow the snapshot are still kept. In this time
/// the peer starts to receive these entries, or the snapshot is sent again.
const AFTER_SENDING: Duration = Duration::from_secs(60);

/// Snapshots being sent to peers. Each peer continues in the log after what its snapshot covers.
#[derive(Default)]
pub(crate) struct OutgoingSnapshots {
    to: Mutex<BTreeMap<u64, OutgoingSnapshot>>,
}

struct OutgoingSnapshot {
    /// The last entry that the snapshot covers. The peer needs the entries after it.
    index: u64,
    /// When sending ended, if it has.
    ended: Option<Instant>,
}

/// Keeps log entries for one snapshot; dropped when sending ends.
pub(crate) struct Sending<'a> {
    all: &'a OutgoingSnapshots,
    to: u64,
}

impl OutgoingSnapshots {
    /// Starts or resumes sending a snapshot that covers `index` to a peer.
    pub(crate) fn begin(&self, to: u64, index: u64) -> Sending<'_> {
        self.to.lock().insert(to, OutgoingSnapshot { index, ended: None });
        Sending { all: self, to }
    }

    /// The index after which the log must keep all entries, if any snapshot needs them.
    fn needed(&self) -> Option<u64> {
        use openraft::Instant as _;

        let mut to = self.to.lock();
        to.retain(|_, needed| needed.ended.is_none_or(|at| at.elapsed() < AFTER_SENDING));
        to.values().map(|needed| needed.index).min()
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        if let Some(needed) = self.all.to.lock().get_mut(&self.to) {
            needed.ended = Some(TypeConfig::now());
        }
    }
}

/// What keeps the purges of one replica apart from those of the others: its rank among the members.
#[derive(Clone, Copy, Debug)]
struct Stagger {
    rank: u64,
    members: u64,
}

impl Stagger {
    /// Returns this replica's size of the log, which is up to a fifth above `bytes`. All replicas have the same
    /// entries, so different sizes give different positions.
    fn scale(self, bytes: u64) -> u64 {
        bytes.saturating_add(bytes / 5 / self.members * self.rank)
    }

    /// Returns this replica's offset within `span`. A burst of writes can pass the sizes of all replicas between two
    /// checks, so the checks are spread over time too.
    fn offset_ms(self, span: Duration) -> u64 {
        millis(span) / self.members * self.rank
    }

    /// Returns the time from the cluster time `now_ms` to this replica's next check.
    fn until_next_check(self, now_ms: u64) -> Duration {
        let interval_ms = millis(INTERVAL);
        let since_last_ms = (now_ms + millis(PAUSE_MIN) + interval_ms - self.offset_ms(INTERVAL)) % interval_ms;
        PAUSE_MIN + Duration::from_millis(interval_ms - since_last_ms)
    }
}

#[derive(Clone)]
pub(crate) struct Retention {
    pub(crate) raft: Raft,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) snapshots: Arc<dyn SnapshotHome>,
    /// Log size that is kept, unless the disk is too small for it.
    pub(crate) keep_bytes: u64,
    /// With little room on the disk, a quarter of `keep_bytes` is kept, and nothing for outgoing snapshots.
    pub(crate) space: Space,
    pub(crate) outgoing: Arc<OutgoingSnapshots>,
    pub(crate) clock: Arc<Clock>,
}

impl Retention {
    /// Keeps the log within bounds until the replica stops.
    pub(crate) async fn run(self) {
        TypeConfig::sleep(PAUSE_MIN).await;
        TypeConfig::sleep(Duration::from_millis(self.stagger().offset_ms(INTERVAL))).await;
        loop {
            if let Err(error) = self.enforce().await {
                tracing::warn!(error, "could not purge the log");
            }
            TypeConfig::sleep(self.stagger().until_next_check(self.clock.now_ms())).await;
        }
    }

    fn stagger(&self) -> Stagger {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others: Vec<u64> =
            metrics.membership_config.nodes().map(|(id, _)| *id).filter(|id| *id != metrics.id).collect();
        let rank = others.iter().filter(|id| **id < metrics.id).count();
        Stagger { rank: rank as u64, members: others.len() as u64 + 1 }
    }

    /// Purges the log if it is too large. Returns the last index purged, if any.
    pub(crate) async fn enforce(&self) -> Result<Option<u64>, String> {
        let bytes = self.log.bytes();
        // Leave room for the fifth that the stagger may add.
        let usual = self.stagger().scale(self.keep_bytes.min(self.space.log_bytes_max() / 6 * 5));
        let (keep_bytes, needed) = match self.space.room() {
            Room::Enough if bytes <= usual.saturating_mul(FOR_SNAPSHOTS_MAX) => (usual, self.outgoing.needed()),
            Room::Enough => (usual, None),
            Room::Low | Room::Out => (usual / 4, None),
        };

        // Wait until the log is a quarter larger than what is kept, so that a snapshot is worth its cost.
        if bytes <= keep_bytes.saturating_add(keep_bytes / 4) {
            return Ok(None);
        }

        let is_urgent = self.space.room() != Room::Enough || bytes >= keep_bytes.saturating_mul(2);
        if !is_urgent {
            self.snapshots.allow_pauses(SNAPSHOT_PAUSES);
        }
        let purged = self.purge_up_to(keep_bytes, needed.unwrap_or(u64::MAX)).await;
        self.snapshots.allow_pauses(Duration::ZERO);

        purged
    }

    /// Purges the log down to about `keep_bytes`, as far as that is safe. Returns the last index purged, if any.
    pub(crate) async fn purge(&self, keep_bytes: u64) -> Result<Option<u64>, String> {
        self.snapshots.allow_pauses(Duration::ZERO);
        self.purge_up_to(keep_bytes, u64::MAX).await
    }

    /// Like [`Self::purge`], but keeps the entries after `needed`.
    async fn purge_up_to(&self, keep_bytes: u64, needed: u64) -> Result<Option<u64>, String> {
        let Some(wanted) = self.log.purgeable(keep_bytes).map_err(|error| error.to_string())? else {
            return Ok(None);
        };

        let store = Arc::clone(&self.store);
        let flushed = TypeConfig::spawn_blocking(move || {
            store.flush().map_err(|error| error.to_string())?;
            persisted_position(&*store).map_err(|error| error.to_string())
        });
        let flushed = flushed.await.map_err(|error| error.to_string())??;
        let Some(flushed) = flushed else { return Ok(None) };

        let upto = wanted.min(flushed.index).min(needed);
        let purged = self.raft.metrics().borrow_watched().purged.map(|id| id.index);
        if purged.is_some_and(|purged| purged >= upto) {
            return Ok(purged);
        }

        let covered = self.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
        if covered.is_none_or(|covered| covered < upto) {
            take_snapshot(&self.raft, upto, SNAPSHOT_TIMEOUT).await.map_err(|error| error.to_string())?;
        }

        self.raft.trigger().purge_log(upto).await.map_err(|error| error.to_string())?;
        tracing::info!(upto, "purging the log");
        Ok(Some(upto))
    }
}

/// How often the request for a snapshot is repeated. openraft ignores the request while it builds an earlier snapshot,
/// which may not cover the wanted index.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(1);

/// Builds a snapshot that covers `index`.
pub(crate) async fn take_snapshot(raft: &Raft, index: u64, timeout: Duration) -> Result<(), AdminError> {
    let take = async {
        loop {
            raft.trigger().snapshot().await.map_err(|_| AdminError::Stopped)?;
            let wait = raft.wait(Some(SNAPSHOT_RETRY));
            let covered = wait.metrics(
                |metrics| metrics.snapshot.as_ref().is_some_and(|snapshot| snapshot.index >= index),
                "snapshot covers the applied state",
            );
            if covered.await.is_ok() {
                return Ok(());
            }
        }
    };

    let taken = TypeConfig::timeout(timeout, take).await;
    taken.map_err(|_| AdminError::Timeout("the snapshot is not finished yet".into()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn staggers(members: u64) -> impl Iterator<Item = Stagger> {
        (0..members).map(move |rank| Stagger { rank, members })
    }

    #[test]
    fn replicas_keep_different_sizes_of_log() {
        let sizes = |members| staggers(members).map(|stagger| stagger.scale(256 << 20) >> 20).collect::<Vec<_>>();

        assert_eq!(sizes(1), [256]);
        assert_eq!(sizes(3), [256, 273, 290]);
        assert_eq!(sizes(5), [256, 266, 276, 286, 296]);
    }

    #[test]
    fn replicas_check_their_logs_in_turns() {
        for now_ms in [0, 1, 3_333, 9_999, 1_234_567] {
            let waits: Vec<_> = staggers(3).map(|stagger| stagger.until_next_check(now_ms)).collect();
            assert!(waits.iter().all(|wait| (PAUSE_MIN..=PAUSE_MIN + INTERVAL).contains(wait)), "{waits:?}");

            let turns: Vec<_> = waits.iter().map(|wait| (now_ms + millis(*wait)) % millis(INTERVAL)).collect();
            assert_eq!(turns, [0, 3_333, 6_666]);
        }
    }

    /// The log is kept after the lowest entry that an outgoing snapshot covers, also when a transfer is interrupted and
    /// the snapshot is resent, and for a while after sending has ended.
    #[tokio::test]
    async fn outgoing_snapshots_keep_the_log_after_them() {
        let all = OutgoingSnapshots::default();
        assert_eq!(all.needed(), None);

        let first = all.begin(2, 500);
        let second = all.begin(3, 300);
        assert_eq!(all.needed(), Some(300));

        drop(second);
        assert_eq!(all.needed(), Some(300), "its receiver has not read the log yet");

        let ended = |to| all.to.lock().get_mut(&to).expect("known").ended = Some(TypeConfig::now() - AFTER_SENDING);
        ended(3);
        assert_eq!(all.needed(), Some(500));

        drop(first);
        let again = all.begin(2, 700);
        assert_eq!(all.needed(), Some(700), "a newer snapshot replaced it");

        drop(again);
        ended(2);
        assert_eq!(all.needed(), None);
    }
}
