//! Decides whether the budget of a tenant has room for the [`Demand`] of a transaction.
//!
//! A tenant's *budget* limits what it stores, including the replaced versions of its objects (their *history*).
//! Creations are refused at the budget. Writes that keep objects running, or remove them, may exceed the budget's bytes
//! in two bounded ways: the history grows at the rate of a [`Reserve`], which is a token bucket, and the objects
//! themselves grow up to a ceiling.

use std::time::{Duration, Instant};

use quilt_api_types::tenants::Budget;
use quilt_raft::OverBudget;
use quilt_values::size::format_size;

use super::demand::{Demand, SMALL_BYTES};
use super::ledger::{Amounts, TenantAccount};

/// A spent reserve is full again after this time. The history of a tenant at its budget is shortened to the same
/// duration.
pub(super) const REFILL_SECS: i64 = 75;
/// The budget divided by this number is the size of a reserve, and also how far small updates may make the tenant's
/// objects grow beyond the budget. Both have a minimum.
const SHARE_OF_BUDGET: i64 = 8;
/// The smallest reserve, which has room for the largest object.
pub(super) const RESERVE_BYTES_MIN: i64 = 2 << 20;
const REPORTS_BYTES: i64 = 256 << 10;
const GROWTH_BYTES_MIN: i64 = 256 << 10;
/// The `Retry-After` of a write that is refused because history fills the budget. History is compacted a little at a
/// time, which makes room again.
const HISTORY_RETRY_SECS: u32 = 15;

/// The limits of a budget that concern the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Clusters,
    Pods,
    Objects,
    Bytes,
}

impl Limit {
    const COUNTS: [Self; 3] = [Self::Clusters, Self::Pods, Self::Objects];
    pub(super) const ALL: [Self; 4] = [Self::Clusters, Self::Pods, Self::Objects, Self::Bytes];

    pub(super) const fn name(self) -> &'static str {
        ["clusters", "pods", "objects", "bytes"][self as usize]
    }

    pub(super) const fn amount(self, amounts: Amounts) -> i64 {
        [amounts.clusters, amounts.pods, amounts.objects, amounts.bytes()][self as usize]
    }

    /// Returns the value of this limit in `budget`, or `None` if it is unlimited.
    pub(super) fn allowed(self, budget: &Budget) -> Option<i64> {
        [budget.clusters, budget.pods, budget.objects, budget.bytes][self as usize].filter(|allowed| *allowed >= 0)
    }
}

/// A class of writes with its own token bucket of bytes beyond the budget. The buckets are separate, so that no class
/// starves another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reserve {
    Heartbeats,
    Pods,
    Workloads,
    Deletions,
    /// The Events that report a refusal.
    Reports,
    Other,
}

impl Reserve {
    pub(super) const ALL: [Self; 6] =
        [Self::Heartbeats, Self::Pods, Self::Workloads, Self::Deletions, Self::Reports, Self::Other];

    fn capacity(self, baseline: i64) -> i64 {
        if self == Self::Reports { REPORTS_BYTES } else { (baseline / SHARE_OF_BUDGET).max(RESERVE_BYTES_MIN) }
    }
}

/// The state of a tenant's writes beyond its budget, which only the leader keeps.
#[derive(Debug, Default)]
pub(super) struct Overdraft {
    /// The bytes of the tenant's objects when the tenant was first found above its budget, after the budget was lowered
    /// or its enforcement was switched on. If the objects have shrunk since, this is their smallest size.
    baseline: Option<i64>,
    /// The time at which each reserve will be full again.
    full_at: [Option<Instant>; Reserve::ALL.len()],
}

impl Overdraft {
    pub(super) const fn forget_baseline(&mut self) {
        self.baseline = None;
    }

    /// Updates and returns the baseline, from which the sizes of reserves and ceilings are computed.
    ///
    /// The baseline is at least `allowed`, the budget's bytes. `live` is the size of the tenant's objects without their
    /// history.
    pub(super) fn baseline(&mut self, allowed: i64, live: i64) -> i64 {
        let lowest = self.baseline.unwrap_or(live).min(live);
        *self.baseline.insert(lowest.max(allowed))
    }

    /// Takes all of `draws` from their reserves, or nothing. A reserve that is not yet spent allows a draw even if that
    /// is larger than what is left. `capacity` returns the size of a reserve.
    ///
    /// # Errors
    /// A reserve is spent. The error is the number of seconds until it has room again.
    pub(super) fn draw(
        &mut self,
        draws: &[(Reserve, i64)],
        capacity: impl Fn(Reserve) -> i64,
        now: Instant,
    ) -> Result<(), u32> {
        let refill = Duration::from_secs(REFILL_SECS.unsigned_abs());
        let mut full_at = self.full_at;

        for (reserve, bytes) in draws {
            let from = full_at[*reserve as usize].unwrap_or(now).max(now);
            if let Some(wait) = (from - now).checked_sub(refill) {
                return Err(u32::try_from(wait.as_secs() + 1).unwrap_or(u32::MAX));
            }
            let micros = bytes.saturating_mul(REFILL_SECS * 1_000_000) / capacity(*reserve);
            full_at[*reserve as usize] = Some(from + Duration::from_micros(micros.unsigned_abs()));
        }

        self.full_at = full_at;
        Ok(())
    }
}

/// Why a budget has no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefusalCause {
    /// The stored objects fill the budget, so only deletions or a higher limit help.
    Objects,
    /// Writes in flight take what is left, unless they fail.
    InFlight,
    /// Old versions take what is left.
    History { retry_after_secs: u32 },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BudgetRefusal {
    pub(super) limit: Limit,
    cause: RefusalCause,
    requested: i64,
    used: Amounts,
    allowed: i64,
}

impl BudgetRefusal {
    /// Returns the message for the client, and when it may try again.
    pub(super) fn explain(&self, tenant_id: &str, tenant_name: &str) -> OverBudget {
        let Self { limit, cause, requested, used, allowed } = *self;
        let show = |amount: i64| if limit == Limit::Bytes { format_size(amount) } else { amount.to_string() };
        let name = limit.name();
        let used_amount = limit.amount(used);
        let history =
            if limit == Limit::Bytes { format!(" ({} of history)", show(used.history)) } else { String::new() };

        let (advice, retry_after_secs) = match cause {
            RefusalCause::Objects if limit == Limit::Clusters => ("delete a cluster", None),
            RefusalCause::Objects => ("delete objects", None),
            RefusalCause::InFlight => ("wait for other writes to end", Some(1)),
            RefusalCause::History { retry_after_secs } => {
                ("wait for old versions to be removed", Some(retry_after_secs))
            }
        };

        let message = format!(
            "exceeded budget of tenant '{tenant_name}': {name}, requested: {}, used: {}{history}, limited: {}; {advice}, or \
             ask an operator of the control plane to raise it with 'quiltd tenant budget set {tenant_id} --{name}'",
            show(requested),
            show(used_amount),
            show(allowed),
        );
        OverBudget { message, retry_after_secs }
    }
}

impl TenantAccount {
    /// Whether `amounts` fit beside what is stored and in flight.
    pub(super) fn has_room(&self, budget: &Budget, amounts: Amounts) -> bool {
        Limit::ALL.into_iter().all(|limit| self.shortage(budget, limit, limit.amount(amounts)).is_none())
    }

    /// Returns a refusal if `requested` does not fit within one limit.
    fn shortage(&self, budget: &Budget, limit: Limit, requested: i64) -> Option<BudgetRefusal> {
        let allowed = limit.allowed(budget)?;
        if requested <= 0 {
            return None;
        }

        let left = allowed - limit.amount(self.used) - requested;
        let cause = if left < 0 { RefusalCause::Objects } else { RefusalCause::InFlight };
        (left < limit.amount(self.in_flight)).then_some(BudgetRefusal {
            limit,
            cause,
            requested,
            used: self.used,
            allowed,
        })
    }

    /// Admits or refuses a transaction, and draws on the reserves for the bytes that exceed the budget.
    pub(super) fn decide(&mut self, budget: &Budget, demand: &Demand, now: Instant) -> Result<(), BudgetRefusal> {
        let counts =
            Limit::COUNTS.into_iter().filter_map(|limit| self.shortage(budget, limit, limit.amount(demand.growth)));
        if let Some(refusal) = counts.min_by_key(|refusal| refusal.cause != RefusalCause::Objects) {
            return Err(refusal);
        }

        let shortage = self.shortage(budget, Limit::Bytes, demand.written_bytes);
        let allowed = Limit::Bytes.allowed(budget).unwrap_or(0);
        let baseline = self.overdraft.baseline(allowed, self.used.live);
        if let Some(refusal) = shortage
            && demand.growth.live > 0
        {
            let live = self.used.live + demand.growth.live;
            if demand.adds_data {
                let history = RefusalCause::History { retry_after_secs: HISTORY_RETRY_SECS };
                let is_history = refusal.cause == RefusalCause::Objects && live <= allowed;
                return Err(if is_history { BudgetRefusal { cause: history, ..refusal } } else { refusal });
            }
            if live + self.in_flight.live > self.ceiling(baseline, demand) {
                return Err(refusal);
            }
        }

        // Events that report a refusal are exempt from every limit, so they draw on their reserve even if the budget
        // has room for their bytes.
        let draws = Reserve::ALL.into_iter().zip(demand.draws);
        let draws = draws.filter(|(reserve, bytes)| *bytes > 0 && (shortage.is_some() || *reserve == Reserve::Reports));
        let capacity = |reserve: Reserve| reserve.capacity(baseline);
        self.overdraft.draw(&draws.collect::<Vec<_>>(), capacity, now).map_err(|retry_after_secs| BudgetRefusal {
            limit: Limit::Bytes,
            cause: RefusalCause::History { retry_after_secs },
            requested: demand.draws.iter().sum(),
            used: self.used,
            allowed,
        })
    }

    /// Returns the size up to which small updates may make the tenant's objects grow. Updates of plain data, such as
    /// ConfigMaps, have a lower ceiling, so that room is left for the status of every Pod.
    fn ceiling(&self, baseline: i64, demand: &Demand) -> i64 {
        let share = (baseline / SHARE_OF_BUDGET).max(GROWTH_BYTES_MIN);
        let is_data = demand.draws[Reserve::Other as usize] > 0;
        baseline + if is_data { share } else { 2 * share + self.used.pods * SMALL_BYTES }
    }
}
