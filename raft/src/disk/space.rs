//! [`Space`]: tracks the free space on the voters' disks, and refuses writes before any of these disks is full.
//!
//! The *reserve* is the space that should stay free on each disk. When any voter has less free space than that, the
//! leader accepts no new objects, and below three quarters of the reserve it accepts only deletions. These three
//! quarters are enough to flush, to compact and to recover. Both limits lift by themselves when there is room again.
//! Neither applies to a transaction that sets `uses_reserve`, or to the deletion of a cluster.
//!
//! Disks are measured once a second, which is too seldom for fast writes. So the leader also counts the bytes that it
//! has accepted since the measurements, and never accepts more than the fullest disk had to spare.

use std::sync::Arc;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_proto::{ReplicaId, Txn, op};

use crate::base::host::until_next_check;
use crate::base::types::TypeConfig;
use crate::disk::snapshot::SnapshotHome;

/// Name of the limit in the error of a refused write.
pub const DISK_RESERVE: &str = "DISK_RESERVE";

/// Default size of the reserve.
///
/// Three quarters of the reserve are enough for RocksDB to flush all memtables, and to compact one table with the ten
/// tables in the next level. On a small disk, a compaction may rewrite all data. So the reserve is then two thirds of
/// the disk, which makes these three quarters half of the disk.
pub const DISK_RESERVE_BYTES: u64 = 1 << 30;

/// How often free space is checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this many intervals, a write shows in the leader's measurements of all disks.
const INTERVALS_UNSEEN: usize = 4;
/// The copies of a write on the disk before the Raft log is purged: in RocksDB's write-ahead log, in the stored Raft
/// log and in the state.
const COPIES: u64 = 3;
/// A write of more bytes than this is refused earlier than a small one: it must leave [`FOR_SMALL_BYTES`] free for
/// small writes, such as the reports of nodes.
const LARGE_BYTES: u64 = 32 << 10;
const FOR_SMALL_BYTES: u64 = 16 << 20;

/// How much room a disk has; a greater value means less room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Room {
    /// At least the reserve is free.
    Enough,
    /// Below the reserve: existing objects may be changed and deleted.
    Low,
    /// Below three quarters of the reserve: only deletions are accepted.
    Out,
}

impl Room {
    /// The value in messages between replicas.
    pub(crate) const fn code(self) -> u32 {
        match self {
            Self::Enough => 1,
            Self::Low => 2,
            Self::Out => 3,
        }
    }

    /// Decodes a peer's report; `None` for an unknown value, and for the 0 of an earlier `quiltd` release that does not
    /// report its room.
    pub(crate) const fn from_code(code: u32) -> Option<Self> {
        match code {
            1 => Some(Self::Enough),
            2 => Some(Self::Low),
            3 => Some(Self::Out),
            _ => None,
        }
    }

    /// The alarm about a replica's disk, if any.
    pub(crate) fn alarm(self, id: ReplicaId, is_voter: bool) -> Option<String> {
        match self {
            Self::Enough => None,
            _ if !is_voter => Some(format!("the disk of replica {id} is nearly full: it cannot become a voter")),
            Self::Low => Some(format!("the disk of replica {id} is nearly full: no new objects while it votes")),
            Self::Out => Some(format!("the disk of replica {id} is full: only deletions while it votes")),
        }
    }
}

/// One measurement of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Measurement {
    pub(crate) room: Room,
    /// The bytes that may be written before only deletions are accepted.
    pub(crate) spare_bytes: u64,
}

impl Default for Measurement {
    fn default() -> Self {
        Self { room: Room::Enough, spare_bytes: u64::MAX }
    }
}

impl Measurement {
    fn worst(self, other: Self) -> Self {
        Self { room: self.room.max(other.room), spare_bytes: self.spare_bytes.min(other.spare_bytes) }
    }
}

#[derive(Debug, Default)]
struct Disks {
    own: Measurement,
    /// The worst measurement among the other voters.
    others: Measurement,
    /// The size of this replica's disk without its reserve.
    usable_bytes: Option<u64>,
    /// The free and the total bytes of this replica's disk.
    measured: Option<(u64, u64)>,
    /// Bytes accepted in each of the last intervals, the current one first.
    accepted: [u64; INTERVALS_UNSEEN],
}

/// The room on the voters' disks. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Space {
    disks: Arc<Mutex<Disks>>,
}

impl Space {
    /// The last measurement of this replica's disk.
    pub(crate) fn own(&self) -> Measurement {
        self.disks.lock().own
    }

    pub(crate) fn room(&self) -> Room {
        self.own().room
    }

    /// Whether the disk of any voter has less than its reserve.
    pub(crate) fn is_short(&self) -> bool {
        let disks = self.disks.lock();
        disks.own.worst(disks.others).room > Room::Enough
    }

    #[cfg(all(test, not(simulated)))]
    pub(crate) fn set(&self, room: Room) {
        self.disks.lock().own.room = room;
    }

    /// Records the worst of the other voters' recent measurements.
    pub(crate) fn note_others(&self, others: impl Iterator<Item = Measurement>) {
        let worst = others.fold(Measurement::default(), Measurement::worst);
        self.disks.lock().others = worst;
    }

    /// How much log this disk can keep and still have room for the state.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        self.disks.lock().usable_bytes.map_or(u64::MAX, |usable| usable / 4)
    }

    /// Accepts a transaction and counts it, or names the limit that forbids it.
    pub(crate) fn admits(&self, txn: &Txn) -> Result<(), &'static str> {
        let puts = || {
            txn.ops.iter().filter_map(|op| match &op.kind {
                Some(op::Kind::Put(put)) => Some(put),
                _ => None,
            })
        };
        let bytes: u64 = puts().map(|put| (put.key.len() + put.value.len() + put.sealed.len()) as u64).sum();
        if bytes == 0 || txn.uses_reserve || shrinks_tenant_range(txn) {
            return Ok(());
        }

        let mut disks = self.disks.lock();
        let Measurement { room, spare_bytes } = disks.own.worst(disks.others);
        let is_allowed = match room {
            Room::Enough => true,
            Room::Low => puts().all(|put| only_updates(txn, &put.key)),
            Room::Out => false,
        };

        let needed = (disks.accepted.iter().sum::<u64>() + bytes) * COPIES;
        let kept_free = if bytes > LARGE_BYTES { FOR_SMALL_BYTES } else { 0 };
        if !is_allowed || needed + kept_free > spare_bytes {
            return Err(DISK_RESERVE);
        }

        disks.accepted[0] += bytes;
        drop(disks);
        Ok(())
    }

    /// Records the free and the total bytes of this replica's disk, and returns its room.
    fn measure(&self, free: u64, total: u64, reserve_bytes: u64) -> Room {
        let reserve = disk_reserve(total, reserve_bytes);

        let mut disks = self.disks.lock();
        let room = classify(disks.own.room, free, reserve);
        disks.own = Measurement { room, spare_bytes: free.saturating_sub(for_deletions(reserve)) };
        disks.usable_bytes = Some(total - reserve);
        disks.measured = Some((free, total));
        room
    }

    /// The free and the total bytes of this replica's disk as last measured. Does not access the disk, which may hang.
    #[cfg(not(simulated))]
    pub(crate) fn last_measured(&self) -> Option<(u64, u64)> {
        self.disks.lock().measured
    }

    fn begin_interval(&self) {
        let mut disks = self.disks.lock();
        disks.accepted.rotate_right(1);
        disks.accepted[0] = 0;
    }

    /// Checks free space until the replica stops.
    pub(crate) async fn watch(self, snapshots: Arc<dyn SnapshotHome>, reserve_bytes: u64) {
        loop {
            if let Some((free, total)) = snapshots.space() {
                let before = self.room();
                let now = self.measure(free, total, reserve_bytes);
                if now > before {
                    tracing::error!(
                        free,
                        total,
                        ?now,
                        "the disk is nearly full: writes that need more room are refused"
                    );
                } else if now < before {
                    tracing::warn!(free, ?now, "the disk has room again");
                }
            }

            self.begin_interval();
            TypeConfig::sleep(until_next_check(INTERVAL)).await;
        }
    }
}

/// The reserve of a disk of this size.
#[must_use]
pub fn disk_reserve(total_bytes: u64, reserve_bytes: u64) -> u64 {
    reserve_bytes.min(total_bytes / 3 * 2)
}

/// The part of the reserve that only deletions, flushes and compactions may use.
const fn for_deletions(reserve: u64) -> u64 {
    reserve / 4 * 3
}

/// Whether most operations of a transaction delete keys of the tenant range, which holds the objects outside any
/// cluster. The deletion of a cluster is such a transaction: besides deleting, it has to write one key which says that
/// the cluster's data is still to be removed.
fn shrinks_tenant_range(txn: &Txn) -> bool {
    let deletes =
        txn.ops.iter().filter(|op| matches!(op.kind, Some(op::Kind::Delete(_))) && op.key().starts_with(&[0]));
    deletes.count() * 2 > txn.ops.len()
}

/// Whether a put to this key can only update an existing record.
fn only_updates(txn: &Txn, key: &[u8]) -> bool {
    txn.compares.iter().any(|compare| compare.expects_key() == Some(true) && compare.key == key)
}

/// Classifies free space with hysteresis: a limit lifts only once the free space exceeds its threshold by a sixteenth,
/// so that writes are not accepted and refused in turn.
fn classify(before: Room, free: u64, reserve: u64) -> Room {
    let with_slack = |limit: u64| limit + limit / 16;
    let out = for_deletions(reserve);
    match before {
        Room::Out if free < with_slack(out) => Room::Out,
        _ if free < out => Room::Out,
        Room::Out | Room::Low if free < with_slack(reserve) => Room::Low,
        _ if free < reserve => Room::Low,
        _ => Room::Enough,
    }
}

#[cfg(all(test, not(simulated)))]
mod tests {
    use quilt_proto::{Compare, Key, Op, Revision};

    use super::*;

    #[test]
    fn a_cluster_can_be_deleted_on_a_full_disk() {
        let space = Space::default();
        space.set(Room::Out);

        let admits = |cluster: &str, deleted: &[&str]| {
            let key = |name: &str| Key::new(cluster, "quilt.sh", "records", "", name).expect("valid");
            let ops = deleted.iter().map(|name| Op::delete(&key(name))).chain([Op::put(&key("mark"), "{}")]);
            space.admits(&Txn::new(vec![], ops.collect())).is_ok()
        };

        assert!(admits("", &["entry", "name"]));
        assert!(!admits("", &["entry"]));
        assert!(!admits("c", &["entry", "name"]));
    }

    /// The room survives a round trip between replicas; a missing or newer value is not taken for a full disk.
    #[test]
    fn room_round_trips() {
        for room in [Room::Enough, Room::Low, Room::Out] {
            assert_eq!(Room::from_code(room.code()), Some(room));
        }
        assert_eq!([0, 9].map(Room::from_code), [None, None]);
    }

    /// A limit on writes lifts only when more space is free than when the limit took effect.
    #[test]
    fn limits_do_not_flap() {
        use Room::{Enough, Low, Out};

        let levels = [110, 99, 100, 105, 106, 75, 74, 78, 79, 80, 105, 106, 74];
        let mut room = Enough;
        let seen: Vec<Room> = levels
            .into_iter()
            .map(|free| {
                room = classify(room, free, 100);
                room
            })
            .collect();
        assert_eq!(seen, [Enough, Low, Low, Low, Enough, Low, Out, Out, Low, Low, Low, Enough, Out]);
    }

    /// Deletions are always accepted, updates while there is some room, and new objects only with enough.
    #[test]
    fn deletions_are_always_accepted() {
        let key = Key::new("c", "", "things", "", "x").expect("valid");
        let delete = Txn::new(vec![], vec![Op::delete(&key)]);
        let update = Txn::new(vec![Compare::at(&key, Revision::new(7))], vec![Op::put(&key, "v")]);
        let create = Txn::new(vec![Compare::absent(&key)], vec![Op::put(&key, "v")]);
        let blind = Txn::new(vec![], vec![Op::put(&key, "v")]);
        let space = Space::default();

        let expected = [
            (Room::Enough, [true; 4]),
            (Room::Low, [true, true, false, false]),
            (Room::Out, [true, false, false, false]),
        ];
        for (room, accepted) in expected {
            space.set(room);
            assert_eq!([&delete, &update, &create, &blind].map(|txn| space.admits(txn).is_ok()), accepted);
            assert_eq!(space.admits(&Txn { uses_reserve: true, ..create.clone() }), Ok(()));
        }
    }

    /// However fast large objects are created or changed, half of a small disk stays free for flushes and compactions.
    /// This holds for the leader's own disk, and for that of a follower, whose reports are two seconds old. Small
    /// updates are accepted throughout.
    #[test]
    fn fast_writes_stop_in_time() {
        const TOTAL: u64 = 200 << 20;
        let key = Key::new("c", "", "things", "", "x").expect("valid");
        let write = |compare, bytes| Txn::new(vec![compare], vec![Op::put(&key, vec![0; bytes])]);
        for (compare, is_follower) in [Compare::absent(&key), Compare::exists(&key)]
            .into_iter()
            .flat_map(|compare| [(compare.clone(), false), (compare, true)])
        {
            let leader = Space::default();
            let follower = Space::default();
            let large = write(compare, 240 << 10);
            let mut free = vec![TOTAL; 3];

            for second in 0..60 {
                if is_follower {
                    follower.measure(free[second], TOTAL, DISK_RESERVE_BYTES);
                    leader.note_others(std::iter::once(follower.own()));
                } else {
                    leader.measure(free[second + 2], TOTAL, DISK_RESERVE_BYTES);
                }
                leader.begin_interval();
                let accepted = (0..1_000).filter(|_| leader.admits(&large).is_ok()).count() as u64;
                free.push(free[second + 2].saturating_sub(accepted * COPIES * (240 << 10)));
            }

            let left = *free.last().expect("measured");
            assert!((TOTAL / 2 - 1..TOTAL / 3 * 2).contains(&left), "{} MiB are left", left >> 20);
            assert_eq!(leader.admits(&large), Err(DISK_RESERVE));
            assert_eq!(leader.admits(&write(Compare::exists(&key), 4 << 10)), Ok(()));
        }
    }
}
