//! [`Limits`]: rate limits and concurrency limits for the requests of users and tenants.
//!
//! Each user, and each tenant as a whole, has a *budget* of requests for each window of time (by default a minute),
//! which all replicas share. Each replica also has a number of *seats*, which bounds the requests that it works on at
//! once. Operators have no budget, but take seats like everybody else, also while the limits are off.
//!
//! The order of a request is: authenticate, authorize, count against the budgets, receive the body, wait for a seat,
//! work. Start with `permit`, which takes these steps. `budgets`, `share` and `ledger` distribute a budget among the
//! replicas.

mod budgets;
mod change;
mod class;
mod free_writes;
mod ledger;
mod list_seats;
mod owners;
mod permit;
mod queue;
mod refusals;
mod settings;
mod share;
#[cfg(test)]
mod simulation;
mod standing;

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quilt_raft::Replica;
use quilt_shares::{Pool, PoolSpec, Size, Unit};
use tokio::time::Instant;

pub use self::change::{ChangeError, change};
pub use self::class::Class;
pub(crate) use self::class::classify_resource_request;
pub(crate) use self::list_seats::ListSeats;
pub use self::permit::{Demand, Permit, Purpose};
pub use self::queue::Working;
pub(crate) use self::queue::{QueuePlace, SEATS};
pub use self::settings::{Rule, Settings};
pub use self::standing::{Refused, Standing};

use self::budgets::{RENEW_EVERY, RequestBudgets};
use self::free_writes::FreeWrites;
use self::owners::ClusterOwners;
use self::queue::{SeatQueue, find_patience};
use self::refusals::RefusalPacer;
use self::share::Limit;
use crate::gate::Gate;

/// How often the stored settings are read.
const READ_EVERY_MS: u64 = 500;
/// A *pool* is a counter of a resource in use, normally with a limit. This pool only counts the open watches of each
/// user. It never refuses a watch: the limit differs between users, so `permit` checks it. The watches of a tenant as a
/// whole are limited elsewhere, by the pool that counts the tenant's open requests.
const WATCHES: PoolSpec = PoolSpec {
    name: "watches",
    holds: "open watches, by user",
    unit: Unit::Count,
    size: Size { total: usize::MAX, share: usize::MAX, common: 0, reserve: 0 },
    beyond: "",
};

/// The limits of one replica.
pub struct Limits {
    replica: Replica,
    settings: RwLock<Arc<Settings>>,
    /// When the settings are read next, by the clock of the replicated state.
    read_at_ms: AtomicU64,
    budgets: RequestBudgets,
    queue: Arc<SeatQueue>,
    watches: Arc<Pool>,
    owners: ClusterOwners,
    free_writes: FreeWrites,
    refusals: RefusalPacer,
    /// Requests that counted against a limit, without the refused ones.
    counted: ByClass,
    refused: ByClass,
}

type ByClass = Family<[(&'static str, &'static str); 1], Counter>;

impl Limits {
    /// Creates the limits. It must be called only once per replica, because it also registers the service that
    /// distributes the budgets while this replica is the leader.
    pub fn new(replica: Replica, gate: Arc<Gate>) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let seats = replica.pools().open(PoolSpec { size: SEATS.size.scale(cpus, 2), ..SEATS });

        Self {
            budgets: RequestBudgets::new(replica.clone()),
            replica,
            settings: RwLock::default(),
            read_at_ms: AtomicU64::new(0),
            queue: Arc::new(SeatQueue::new(gate, seats)),
            watches: Pool::new(WATCHES),
            owners: ClusterOwners::default(),
            free_writes: FreeWrites::default(),
            refusals: RefusalPacer::new(),
            counted: ByClass::default(),
            refused: ByClass::default(),
        }
    }

    /// Whether requests for a cluster may count against a limit.
    pub fn apply_to(&self, cluster: &str) -> bool {
        let find_owner = || self.owners.find_tenant(cluster, || self.replica.own_view());
        self.in_force().is_some() || find_owner().is_some_and(|tenant| self.limit_of(&tenant).is_some())
    }

    /// Returns the limit of a tenant as a whole. It does not depend on the settings, which are about users.
    fn limit_of(&self, tenant: &Arc<str>) -> Option<Limit> {
        self.owners.limit(tenant, || self.replica.own_view())
    }

    /// Completes when a response with status 429 may be sent. Like a wait for seats, this ends at the latest when the
    /// request has used half of its timeout.
    pub(crate) async fn delay_refusal(&self, arrived_at: Instant, timeout: Duration, header_bytes: usize) {
        self.refusals.wait_for_turn(arrived_at + find_patience(timeout), header_bytes).await;
    }

    /// Whether so many requests are refused that their responses are delayed.
    pub(crate) fn delays_refusals(&self) -> bool {
        self.refusals.is_delaying()
    }

    /// Returns the settings, or `None` if users are not limited. Reads the stored settings again if `READ_EVERY_MS` has
    /// passed.
    fn in_force(&self) -> Option<Arc<Settings>> {
        let now_ms = self.replica.cluster_time_ms();
        let read_at_ms = self.read_at_ms.load(Ordering::Relaxed);
        let next_ms = now_ms.saturating_add(READ_EVERY_MS);

        // If several requests find the settings due, only the request that advances `read_at_ms` reads them.
        if now_ms >= read_at_ms {
            let has_advanced =
                self.read_at_ms.compare_exchange(read_at_ms, next_ms, Ordering::Relaxed, Ordering::Relaxed).is_ok();
            if has_advanced {
                self.reload();
            }
        }

        let settings = Arc::clone(&self.settings.read());
        settings.enabled.then_some(settings)
    }

    /// Applies changed limits on this replica now. The other replicas follow within a second.
    pub fn reload(&self) {
        self.owners.forget_limits();
        match Settings::read(&self.replica.own_view()) {
            Ok(settings) => {
                if **self.settings.read() != settings {
                    *self.settings.write() = Arc::new(settings);
                }
            }
            Err(error) => tracing::warn!(%error, "the limits stay as they are"),
        }
    }

    fn series(&self, class: Class, is_served: bool) -> Counter {
        let family = if is_served { &self.counted } else { &self.refused };
        family.get_or_create_owned(&[("class", class.name())])
    }

    /// Registers the counters of every class, including those that are still zero.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        for class in Class::COUNTED {
            self.series(class, true);
            self.series(class, false);
        }

        let help = "Requests that counted against a limit of their user";
        registry.register("quiltd_limited_requests", help, self.counted.clone());
        let help = "Requests that were refused because of a limit";
        registry.register("quiltd_refused_requests", help, self.refused.clone());
    }
}

/// Regularly reports to the leader how much of their budgets users have spent on this replica, until `stopped`
/// completes.
pub async fn run(limits: Arc<Limits>, stopped: impl Future<Output = ()>) {
    tokio::pin!(stopped);
    while tokio::time::timeout(quilt_raft::until_next_check(RENEW_EVERY), &mut stopped).await.is_err() {
        limits.budgets.renew().await;
    }
}
