//! [`Space`]: tracks the free space on the voters' disks, so that no replica is given more than its disk can hold.
//!
//! The *reserve* is the space that should stay free on each disk. Three quarters of it are enough to flush, to compact
//! and to recover. Its last sixteenth is the *floor*.
//!
//! A replica is *dispensable* while the other voters that have their reserve are a majority. When its own disk runs
//! short, it does not limit the leader. It *steps aside* instead: it takes no more log until it has room or is needed.
//!
//! Every other voter limits the leader. When one of them lacks its reserve, the leader accepts no new objects, and
//! below three quarters of the reserve it accepts only deletions and [upkeep](crate::Meter::admit_upkeep). Both limits
//! lift by themselves when there is room again. Neither applies to a transaction that sets `uses_reserve`, or to the
//! deletion of a cluster.
//!
//! Disks are measured once a second, which is too seldom for fast writes. So each replica also counts the bytes that it
//! has accepted since the measurements, and never accepts more than there was to spare.

use std::sync::Arc;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use quilt_proto::{Put, ReplicaId, Txn, op};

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
/// For this many intervals the disk counts as full after a snapshot did not fit, unless it gets the room for that. The
/// leader offers the snapshot again sooner.
const SNAPSHOT_REFUSED_INTERVALS: usize = 90;
/// The copies of a write on the disk before the Raft log is purged: in RocksDB's write-ahead log, in the stored Raft
/// log and in the state.
const COPIES: u64 = 3;
/// A write of more bytes than this is refused earlier than a small one: it must leave [`FOR_SMALL_BYTES`] free for
/// small writes, such as the reports of nodes.
const LARGE_BYTES: u64 = 32 << 10;
const FOR_SMALL_BYTES: u64 = 16 << 20;
/// The spare bytes that a replica reports if its disk is not to limit the leader.
const NO_LIMIT: u64 = u64::MAX;
/// The room that a replica reports when it has stepped aside. A leader of release 0.5.0 does not know this code, and so
/// goes on as if that replica were down.
const ASIDE_CODE: u32 = 4;

/// How much room a disk has; a greater value means less room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Room {
    /// At least the reserve is free.
    Enough,
    /// Below the reserve: existing objects may be changed and deleted.
    Low,
    /// Below three quarters of the reserve: only deletions and upkeep are accepted.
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
            3 | ASIDE_CODE => Some(Self::Out),
            _ => None,
        }
    }

    /// The alarm about a replica's disk, if any.
    pub(crate) fn alarm(self, id: ReplicaId, is_voter: bool) -> Option<String> {
        match self {
            Self::Enough => None,
            _ if !is_voter => Some(format!("the disk of replica {id} is nearly full: it cannot become a voter")),
            Self::Low => {
                Some(format!("the disk of replica {id} is nearly full: new objects need a majority with room"))
            }
            Self::Out => Some(format!(
                "the disk of replica {id} is full: it serves only if no majority has room; make room, or replace it"
            )),
        }
    }
}

/// One measurement of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Measurement {
    pub(crate) room: Room,
    /// The bytes that may be written before the room is [`Room::Out`]; from then on, the bytes above the floor.
    pub(crate) spare_bytes: u64,
}

impl Default for Measurement {
    fn default() -> Self {
        Self { room: Room::Enough, spare_bytes: NO_LIMIT }
    }
}

impl Measurement {
    fn worst(self, other: Self) -> Self {
        match (self.room == Room::Out, other.room == Room::Out) {
            (true, false) => self,
            (false, true) => other,
            _ => Self { room: self.room.max(other.room), spare_bytes: self.spare_bytes.min(other.spare_bytes) },
        }
    }
}

/// Whether all writes can go on without this replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Need {
    #[default]
    Needed,
    Dispensable,
}

/// Where the entries of an append end in the leader's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entries {
    /// Before the last committed entry: more have to follow before this replica helps to commit anything.
    Backlog,
    Newest,
}

/// A lack of room that makes the leader refuse ordinary writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskShortage {
    /// The bytes that can still be written to the fullest disk that is needed.
    pub left_bytes: u64,
    /// A number that stays the same for as long as a disk that is needed lacks its reserve.
    pub episode: u64,
}

#[derive(Debug, Default)]
struct Disks {
    own: Measurement,
    /// The worst measurement among the other voters that limit the leader.
    others: Measurement,
    need: Need,
    /// The reserve of this replica's disk.
    reserve_bytes: u64,
    /// The free and the total bytes of this replica's disk.
    measured: Option<(u64, u64)>,
    /// Bytes accepted in each of the last intervals, the current one first.
    accepted: [u64; INTERVALS_UNSEEN],
    /// For how many more intervals the disk counts as full, because entries or a snapshot did not fit. The leader keeps
    /// offering them, so this lasts until they do.
    overrun_intervals: usize,
    /// The size of the snapshot that did not fit.
    refused_snapshot_bytes: Option<u64>,
    /// See [`DiskShortage::episode`].
    episode: u64,
}

impl Disks {
    const fn room(&self) -> Room {
        if self.overrun_intervals > 0 { Room::Out } else { self.own.room }
    }

    fn refuses_all_entries(&self) -> bool {
        self.need == Need::Dispensable && self.own.room == Room::Out
    }

    fn is_aside(&self) -> bool {
        self.refuses_all_entries() || self.overrun_intervals > 0
    }

    /// Whether this disk is short of room, and the writes go on regardless.
    fn is_passed_over(&self) -> bool {
        self.need == Need::Dispensable && self.own.room > Room::Enough || self.overrun_intervals > 0
    }

    fn bytes_above_floor(&self) -> u64 {
        self.measured.map_or(u64::MAX, |(free, _)| free.saturating_sub(floor(self.reserve_bytes)))
    }

    /// The space that `bytes` will take, together with the writes that no measurement shows yet.
    fn count_needed_bytes(&self, bytes: u64) -> u64 {
        (self.accepted.iter().sum::<u64>() + bytes) * COPIES
    }

    /// What limits the writes if this replica leads. A dispensable leader is about to hand over. Until it has, it may
    /// use its reserve down to the floor.
    fn limit(&self) -> Measurement {
        let to_floor = Measurement { room: Room::Enough, spare_bytes: self.bytes_above_floor() };
        self.others.worst(if self.is_passed_over() { to_floor } else { self.own })
    }
}

/// The room on the voters' disks. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Space {
    disks: Arc<Mutex<Disks>>,
}

impl Space {
    /// The room and the spare bytes that this replica reports to its peers.
    pub(crate) fn report(&self) -> (u32, u64) {
        let disks = self.disks.lock();
        let code = if disks.is_aside() { ASIDE_CODE } else { disks.room().code() };
        (code, if disks.is_passed_over() { NO_LIMIT } else { disks.own.spare_bytes })
    }

    pub(crate) fn room(&self) -> Room {
        self.disks.lock().room()
    }

    /// Whether a voter that is needed has less than its reserve.
    pub(crate) fn is_short(&self) -> bool {
        self.disks.lock().limit().room > Room::Enough
    }

    /// Whether this replica refuses what a leader sends, for lack of room.
    pub(crate) fn is_aside(&self) -> bool {
        self.disks.lock().is_aside()
    }

    pub(crate) fn note_need(&self, need: Need) {
        self.disks.lock().need = need;
    }

    #[cfg(all(test, not(simulated)))]
    pub(crate) fn set(&self, room: Room) {
        self.disks.lock().own.room = room;
    }

    /// Records the other voters' recent measurements.
    pub(crate) fn note_others(&self, others: impl Iterator<Item = Measurement>) {
        let limiting = others.filter(|other| other.spare_bytes != NO_LIMIT);
        let worst = limiting.fold(Measurement::default(), Measurement::worst);
        self.disks.lock().others = worst;
    }

    /// How much log this disk can keep and still have room for the state.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        let disks = self.disks.lock();
        disks.measured.map_or(u64::MAX, |(_, total)| (total - disks.reserve_bytes) / 4)
    }

    /// Accepts a transaction and counts it, or names the limit that forbids it.
    pub(crate) fn admits(&self, txn: &Txn) -> Result<(), &'static str> {
        let bytes = count_put_bytes(txn);
        if bytes == 0 || txn.uses_reserve || shrinks_tenant_range(txn) {
            return Ok(());
        }

        let mut disks = self.disks.lock();
        let Measurement { room, spare_bytes } = disks.limit();
        let is_allowed = match room {
            Room::Enough => true,
            Room::Low => list_puts(txn).all(|put| only_updates(txn, &put.key)),
            Room::Out => false,
        };

        let kept_free = if bytes > LARGE_BYTES { FOR_SMALL_BYTES } else { 0 };
        if !is_allowed || disks.count_needed_bytes(bytes) + kept_free > spare_bytes {
            return Err(DISK_RESERVE);
        }

        disks.accepted[0] += bytes;
        drop(disks);
        Ok(())
    }

    /// Counts a transaction that was accepted as upkeep.
    pub(crate) fn note_upkeep(&self, txn: &Txn) {
        self.disks.lock().accepted[0] += count_put_bytes(txn);
    }

    /// Describes the shortage for which [`Self::admits`] has refused a transaction.
    pub(crate) fn shortage(&self) -> DiskShortage {
        let disks = self.disks.lock();
        let Measurement { room, spare_bytes } = disks.limit();
        let left_bytes = if room == Room::Out { spare_bytes } else { for_deletions(disks.reserve_bytes) };
        DiskShortage { left_bytes: left_bytes.min(disks.bytes_above_floor()), episode: disks.episode }
    }

    /// Decides whether this replica takes `bytes` of entries from its leader, and counts them if so.
    ///
    /// A replica that is needed takes the newest entries even below the floor. The leader has accepted them knowing
    /// this disk, and without them not even a deletion would be committed.
    pub(crate) fn takes_entries(&self, bytes: u64, entries: Entries) -> bool {
        let mut disks = self.disks.lock();
        if disks.refuses_all_entries() {
            return false;
        }
        if bytes == 0 {
            return true;
        }

        let is_awaited = disks.need == Need::Needed && entries == Entries::Newest;
        if !is_awaited && disks.count_needed_bytes(bytes) > disks.bytes_above_floor() {
            disks.overrun_intervals = INTERVALS_UNSEEN;
            return false;
        }

        if entries == Entries::Newest {
            disks.overrun_intervals = 0;
        }
        disks.accepted[0] += bytes;
        true
    }

    /// Decides whether this replica takes a snapshot of which it lacks `bytes`. One that fits is welcome even on a full
    /// disk: it replaces the state and the log, which may be larger.
    pub(crate) fn takes_snapshot(&self, bytes: u64) -> bool {
        let mut disks = self.disks.lock();
        let fits = bytes <= disks.bytes_above_floor();
        disks.refused_snapshot_bytes = (!fits).then_some(bytes);
        disks.overrun_intervals = if fits { 0 } else { SNAPSHOT_REFUSED_INTERVALS };
        fits
    }

    /// Records the free and the total bytes of this replica's disk, and returns its room.
    fn measure(&self, free: u64, total: u64, reserve_bytes: u64) -> Room {
        let reserve = disk_reserve(total, reserve_bytes);

        let mut disks = self.disks.lock();
        let room = classify(disks.own.room, free, reserve);
        let kept_free = if room == Room::Out { floor(reserve) } else { for_deletions(reserve) };
        disks.own = Measurement { room, spare_bytes: free.saturating_sub(kept_free) };
        disks.reserve_bytes = reserve;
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

        let above_floor = disks.bytes_above_floor();
        let fits_now = disks.refused_snapshot_bytes.take_if(|bytes| *bytes <= above_floor).is_some();
        disks.overrun_intervals = if fits_now { 0 } else { disks.overrun_intervals.saturating_sub(1) };

        if disks.limit().room == Room::Enough {
            disks.episode += 1;
        }
    }

    /// Checks free space until the replica stops.
    pub(crate) async fn watch(self, snapshots: Arc<dyn SnapshotHome>, reserve_bytes: u64) {
        loop {
            if let Some((free, total)) = snapshots.space() {
                let before = self.disks.lock().own.room;
                let now = self.measure(free, total, reserve_bytes);
                if now > before {
                    tracing::error!(
                        free,
                        total,
                        ?now,
                        "the disk is nearly full: new objects need a majority of voters with room"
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

/// The part of the reserve that a replica does not use to catch up.
const fn floor(reserve: u64) -> u64 {
    reserve / 16
}

/// The part of the reserve that only deletions, upkeep, flushes and compactions may use.
const fn for_deletions(reserve: u64) -> u64 {
    reserve / 4 * 3
}

fn list_puts(txn: &Txn) -> impl Iterator<Item = &Put> {
    txn.ops.iter().filter_map(|op| match &op.kind {
        Some(op::Kind::Put(put)) => Some(put),
        _ => None,
    })
}

fn count_put_bytes(txn: &Txn) -> u64 {
    list_puts(txn).map(|put| (put.key.len() + put.count_bytes()) as u64).sum()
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
mod tests;
