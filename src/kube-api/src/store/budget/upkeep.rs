//! [`Upkeep`]: decides which writes of a tenant pass while no majority of the replicas has room on its disks.
//!
//! Whatever frees space or takes something out of service changes objects that exist: it marks them for deletion,
//! removes a finalizer, lowers a number or reports a status. So the rule names no kind, field or writer. A transaction
//! is *upkeep* if it leaves no more objects than there were, and makes none much larger.
//!
//! Upkeep is bounded like the writes of a tenant at its budget: each [`Reserve`] limits a rate, and the objects may grow
//! up to a ceiling. Both are shares of what is left on the disk, so they shrink as the disk fills. A further set of
//! reserves limits all tenants together.

use std::time::Instant;

use quilt_raft::DiskShortage;

use super::demand::{Demand, Puts, SMALL_BYTES};
use super::ledger::Amounts;
use super::rules::{Overdraft, Reserve};

/// What is left on the disk, divided by this number, is a tenant's *share*: the size of each of its reserves.
const SHARES_OF_DISK: u64 = 256;
pub(super) const SHARE_BYTES_MIN: i64 = 128 << 10;
/// All tenants together write as much as this many could. That is an eighth of what is left at once, and the disk gets
/// three copies of it.
const TENANTS_AT_ONCE: i64 = 4;
/// Heartbeats come from every node all the time, and a node whose heartbeats are refused loses its Pods.
const HEARTBEAT_SHARES: i64 = 4;
/// For beginning deletions. With its other reserve for deletions, a tenant still leaves a share of the common one.
const BEGINNING_SHARES: i64 = 2;
/// The most that upkeep adds to an object. The last status of a Pod may have 12 KiB of termination messages.
const GROWTH_BYTES_MAX: i64 = 32 << 10;

/// Whether a transaction is upkeep.
pub(super) fn is_upkeep(puts: &Puts<'_>, demand: &Demand) -> bool {
    // The demand does not count Events about the budget as objects.
    let adds_objects = demand.growth.objects > 0 || demand.draws[Reserve::Reports as usize] > 0;
    // Keeping a cluster for an undelete replaces its records, but frees nothing, and a full disk would end it early.
    let keeps_deleted = demand.adds_data && puts.are_in_tenant_range();
    let growth_max = GROWTH_BYTES_MAX.saturating_mul(i64::try_from(puts.count()).unwrap_or(i64::MAX));

    !adds_objects && !keeps_deleted && demand.growth.live <= growth_max
}

/// A transaction that is upkeep.
pub(super) struct Chore {
    pub(super) demand: Demand,
    /// Whether it says that something is no longer ready.
    pub(super) withdraws: bool,
    pub(super) shortage: DiskShortage,
}

impl Chore {
    fn share(&self) -> i64 {
        i64::try_from(self.shortage.left_bytes / SHARES_OF_DISK).unwrap_or(i64::MAX).max(SHARE_BYTES_MIN)
    }

    /// Takes `draws` from reserves whose size is given by `share`. Returns whether they had room.
    fn draw(reserves: &mut Overdraft, draws: [i64; Reserve::ALL.len()], share: i64, now: Instant) -> bool {
        let draws: Vec<_> = Reserve::ALL.into_iter().zip(draws).filter(|(_, bytes)| *bytes > 0).collect();
        let capacity = |reserve| if reserve == Reserve::Heartbeats { share * HEARTBEAT_SHARES } else { share };
        reserves.draw(&draws, capacity, now).is_ok()
    }

    /// Returns the bytes for which the demand has no draw: it lets a deletion begin without one. On a full disk they
    /// count, because they are a further copy of the object.
    fn count_beginnings(&self) -> [i64; Reserve::ALL.len()] {
        let mut draws = [0; Reserve::ALL.len()];
        draws[Reserve::Deletions as usize] = self.demand.written_bytes - self.demand.draws.iter().sum::<i64>();
        draws
    }

    /// Draws on the reserves of all tenants. Returns whether they had room.
    ///
    /// A large object counts as half a share at most. Its tenant waits for its full size, and must not make the others
    /// wait too.
    pub(super) fn draw_on_common(&self, reserves: &mut Overdraft, now: Instant) -> bool {
        let share = self.share();
        let beginnings = self.count_beginnings();
        let draws = std::array::from_fn(|reserve| (self.demand.draws[reserve] + beginnings[reserve]).min(share / 2));
        Self::draw(reserves, draws, share * TENANTS_AT_ONCE, now)
    }
}

/// How much upkeep a tenant has had, which only the leader keeps.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    overdraft: Overdraft,
    /// A second set of reserves for [`Chore::withdraws`] and for beginning deletions, so that other changes of Pods or
    /// Nodes cannot keep one in service.
    withdrawals: Overdraft,
    /// The shortage that the baseline of `overdraft` belongs to.
    episode: u64,
}

impl Upkeep {
    /// Admits or refuses a chore, and draws on the reserves. `used` is what the tenant stores, if that is known.
    pub(super) fn admit(&mut self, chore: &Chore, used: Option<Amounts>, now: Instant) -> bool {
        let Chore { demand, withdraws, shortage } = chore;
        if self.episode != shortage.episode {
            self.episode = shortage.episode;
            self.overdraft.forget_baseline();
        }

        // The very last of a disk is for deletions, and for the kinds that say what is in service.
        if shortage.left_bytes == 0 && demand.draws[Reserve::Other as usize] > 0 {
            return false;
        }

        let share = chore.share();
        if used.is_some_and(|used| self.exceeds_ceiling(demand, used, share)) {
            return false;
        }

        let has_room = Chore::draw(&mut self.overdraft, demand.draws, share, now)
            || *withdraws && Chore::draw(&mut self.withdrawals, demand.draws, share, now);
        has_room && Chore::draw(&mut self.withdrawals, chore.count_beginnings(), share * BEGINNING_SHARES, now)
    }

    /// Whether the tenant's objects would have grown too much since the shortage began. Plain data has a lower ceiling,
    /// so that room is left for the status of every Pod.
    fn exceeds_ceiling(&mut self, demand: &Demand, used: Amounts, share: i64) -> bool {
        let grown = used.live - self.overdraft.baseline(0, used.live);
        let is_data = demand.adds_data || demand.draws[Reserve::Other as usize] > 0;
        let allowed = if is_data { share } else { 2 * share + used.pods * SMALL_BYTES };

        demand.growth.live > 0 && grown + demand.growth.live > allowed
    }
}
