//! [`Permit`]: admits a request under the limits of its user and tenant.
//!
//! A request first counts against the *budgets* of requests per minute. A watch then counts among its user's open
//! watches. Any other request waits for *seats*, which bound how much work a replica has begun.
//!
//! The *gate* (`crate::gate`) limits the memory and CPU time of each tenant's requests. It also limits the bytes of
//! responses that a tenant's clients have not read yet: a tenant below that limit has *room*.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use http::Response;
use quilt_objects::rules::system_objects::JOINING_NODES;
use quilt_raft::Stage;
use quilt_shares::{Claim, Holder};
use quilt_values::status::Status;
use tokio::time::Instant;

use super::Limits;
use super::class::Class;
use super::queue::{QueuePlace, QueuedUser, WAITING_MAX, Weight, Working, find_patience};
use super::settings::Settings;
use super::share::Limit;
use super::standing::{LimitOwner, Refused, Standing};
use crate::access::authn::console_token;
use crate::access::authn::credential::active_tenant;
use crate::access::identity::{Identity, IdentityKind, NODES, Scope};
use crate::gate::{self, TenantState};
use crate::http::problem::Problem;
use crate::store::directory;

/// This many digits of an API key's digest are in the name of its budgets, so that each key of a tenant has its own.
const KEY_DIGITS: usize = 16;
/// The index of the name among the parts of a record's storage key, which are separated by zero bytes.
const NAME_PART: usize = 4;
/// The time after which a client is taken to give up, unless its request names a timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The facts about a request that the limits need.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    /// The id of the cluster. Empty if the path names none.
    pub cluster: &'a str,
    pub namespace: &'a str,
    pub class: Class,
    /// The class by which the request takes seats. A watch that counts as a list still has [`Class::Watch`] here.
    pub seated_as: Class,
    pub timeout: Duration,
    /// Whether the sender is the agent of a node. A replica takes the reports of many agents at once.
    pub is_by_agent: bool,
    /// Whether the user's RBAC roles allow everything in the cluster.
    pub is_by_administrator: bool,
}

impl<'a> Demand<'a> {
    pub const fn new(cluster: &'a str, class: Class) -> Self {
        Self {
            cluster,
            namespace: "",
            class,
            seated_as: class,
            timeout: TIMEOUT,
            is_by_agent: false,
            is_by_administrator: false,
        }
    }
}

/// The purpose of a request, as far as the limits distinguish it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A node shows that it is alive. Such a request may use the reserved part of the resources that tenants share.
    Heartbeat,
    Other,
}

impl Purpose {
    fn choose_holder(self, tenant: Arc<str>) -> Holder {
        match self {
            Self::Heartbeat => Holder::heartbeats_of(tenant),
            Self::Other => Holder::tenant(tenant),
        }
    }
}

/// The permission to serve a request.
#[derive(Default)]
pub struct Permit {
    standing: Standing,
    /// The request's place in the queue for seats. `None` for requests that never wait.
    place: Option<QueuePlace>,
    watch: Option<Claim>,
    is_sign_of_life: bool,
}

impl Limits {
    /// Reports the sender of the current request to the gate, which limits memory and CPU time by tenant. The gate
    /// keeps treating a sender without a tenant as anonymous.
    pub async fn identify(&self, identity: &Identity, cluster: &str, purpose: Purpose) -> Result<(), Problem> {
        let holder = match identity.kind {
            IdentityKind::Admin | IdentityKind::ControlPlane => Some(Holder::operators()),
            _ => self.tenant(identity, cluster).map(|tenant| purpose.choose_holder(tenant)),
        };
        let Some(holder) = holder else { return Ok(()) };
        Ok(gate::identify(&holder, TenantState::Active).await?)
    }

    /// Reports to the gate that an agent of `cluster` sends the current request. The gate is also told whether the
    /// tenant is disabled, because an agent's token stays valid in that case.
    pub async fn identify_agent(&self, cluster: &str, purpose: Purpose) -> Result<(), Problem> {
        let view = self.replica.own_view();
        let Some(tenant) = self.owners.find_tenant(cluster, || view.clone()) else { return Ok(()) };

        let state = if active_tenant(&view, &tenant)?.is_some() { TenantState::Active } else { TenantState::Disabled };
        Ok(gate::identify(&purpose.choose_holder(tenant), state).await?)
    }

    /// Counts a request of `identity` against its limits, and returns the permit to serve it.
    pub async fn admit(self: &Arc<Self>, identity: &Identity, demand: Demand<'_>) -> Result<Permit, Refused> {
        let place = QueuePlace::new(&self.queue, demand.seated_as, demand.timeout);
        match identity.kind {
            IdentityKind::ControlPlane => return Ok(Permit::default()),
            IdentityKind::Admin => return Ok(Permit { place: Some(place), ..Permit::default() }),
            _ => {}
        }

        let settings = self.in_force();
        let settings = settings.as_deref();
        let user = budget_user(identity);
        let tenant = self.tenant(identity, demand.cluster);
        let standing = self.count(settings, identity, &user, tenant.as_ref(), &demand).await?;

        let watch = match settings {
            Some(settings) if demand.seated_as == Class::Watch => match self.count_watch(settings, identity, &user) {
                Ok(watch) => Some(watch),
                Err(problem) => return Err(Refused { problem, standing }),
            },
            _ => None,
        };

        let goes_first = Settings::exempts(identity) || Settings::is_system(identity);
        let waiting_max = settings.map_or(WAITING_MAX, |settings| settings.queue as usize);
        let place = QueuePlace {
            // Seats are shared by tenant first, so more clusters or users give a tenant no larger share of a replica.
            tenant: tenant.map_or_else(Holder::anonymous, Holder::tenant),
            user: (!goes_first).then(|| QueuedUser { holder: Holder::tenant(user), waiting_max }),
            weight: match settings {
                _ if demand.is_by_agent => Weight::Agent,
                Some(_) => Weight::Limited,
                None => Weight::Unlimited,
            },
            ..place
        };
        Ok(Permit { standing, place: Some(place), watch, is_sign_of_life: false })
    }

    /// Counts a watch among the open watches of `user`.
    fn count_watch(&self, settings: &Settings, identity: &Identity, user: &Arc<str>) -> Result<Claim, Problem> {
        let limit = settings.watches_of(identity);
        let watch = self.watches.try_take(&Holder::tenant(Arc::clone(user)), 1)?;
        if self.watches.held_by(watch.holder()) <= limit as usize {
            return Ok(watch);
        }

        let message = format!(
            "{} has {limit} open watches, which is the limit. \
             An operator can raise it: quiltd operator limits set --watches N",
            identity.user
        );
        Err(Status::too_many_requests(message, 1).into())
    }

    /// Whether a write of this many bytes to a Lease, or a heartbeat, is exempt from the budgets. Each user may write a
    /// limited number of such free bytes, from which this write is then deducted.
    pub fn is_free(&self, identity: &Identity, bytes: usize) -> bool {
        self.free_writes.take(budget_user(identity), bytes, self.replica.cluster_time_ms())
    }

    /// Counts a request against the budget of its user, and then against that of its tenant. In this order, a user who
    /// is refused uses up nothing of the tenant's budget.
    async fn count(
        &self,
        settings: Option<&Settings>,
        identity: &Identity,
        user: &str,
        tenant: Option<&Arc<str>>,
        demand: &Demand<'_>,
    ) -> Result<Standing, Refused> {
        // A page of the web console lists many kinds at once. So a user's reads through the console have a budget of
        // their own, separate from the same user's other requests and as large as that of an administrator.
        let is_console =
            matches!(demand.class, Class::Get | Class::List) && identity.guards.iter().any(console_token::is_guard);
        let demand = &Demand { is_by_administrator: demand.is_by_administrator || is_console, ..*demand };
        let suffix = if is_console { "/console" } else { "" };

        let own = settings.and_then(|settings| settings.budget(identity, demand));
        let own =
            own.map(|budget| ([user, " ", budget.name, suffix].concat(), budget.holder(&identity.user), budget.limit));

        // Deletions do not count against the tenant's budget. So a tenant can always delete the workloads whose
        // requests use up that budget.
        let shared = match tenant {
            Some(tenant) if !matches!(demand.class, Class::Delete | Class::Watch) => {
                self.tenant_budget(identity, tenant)
            }
            _ => None,
        };

        let mut standing = Standing::default();
        if own.is_none() && shared.is_none() {
            return Ok(standing);
        }

        for (budget, holder, limit) in own.into_iter().chain(shared) {
            let spent = self.budgets.spend(&budget, limit).await;
            if let Err(refused) = standing.add(holder, limit, spent) {
                self.series(demand.class, false).inc();
                return Err(refused);
            }
        }

        self.series(demand.class, true).inc();
        Ok(standing)
    }

    /// Returns the name, the owner and the limit of the tenant's budget for a request of `identity`, if the tenant has
    /// a limit.
    fn tenant_budget<'a>(&self, identity: &Identity, tenant: &'a Arc<str>) -> Option<(String, LimitOwner<'a>, Limit)> {
        let limit = self.limit_of(tenant)?;

        // A tenant's nodes have a separate budget, so that no user can keep them from reporting their status. The names
        // of tenant budgets contain no space, so they cannot collide with the names of users' budgets.
        let is_node = identity.is_in(NODES) || identity.is_in(JOINING_NODES);
        let (prefix, holder) =
            if is_node { ("nodes/", LimitOwner::NodesOf(tenant)) } else { ("tenant/", LimitOwner::Tenant(tenant)) };
        Some(([prefix, tenant].concat(), holder, limit))
    }

    /// Returns the tenant to which the credential belongs. A credential for several tenants counts for the tenant of
    /// `cluster`, but only if it is valid there, so that no user can use up the limit of another tenant.
    fn tenant(&self, identity: &Identity, cluster: &str) -> Option<Arc<str>> {
        match &identity.scope {
            Scope::Cluster(id) => self.owners.find_tenant(id, || self.replica.own_view()),
            Scope::Tenant(id) => Some(id.as_str().into()),
            scope @ (Scope::ControlPlane | Scope::Several(_)) => {
                let cluster = directory::find(&self.replica.own_view(), cluster).ok()??.cluster;
                scope.covers(&cluster).then(|| cluster.tenant_id.into())
            }
        }
    }
}

/// Returns the name under which the budgets of `identity` are kept. Users with the same name in different clusters or
/// tenants have separate budgets, and so has each API key of a tenant.
fn budget_user(identity: &Identity) -> Arc<str> {
    let name = &identity.user;
    match &identity.scope {
        Scope::Cluster(id) => [id.as_str(), " ", name.as_str()].concat().into(),
        Scope::Tenant(_) if identity.kind == IdentityKind::Tenant => {
            // `guards` names the stored records on which the credential depends. The first is the record of the API
            // key, or for a token, the record of the key that has signed it.
            let record = identity.guards.first().map_or(&b""[..], |guard| &guard.key[..]);
            let name_of_key = record.split(|byte| *byte == 0).nth(NAME_PART).unwrap_or_default();
            let digits = name_of_key.get(..KEY_DIGITS).unwrap_or(name_of_key);
            [name.as_str(), " ", std::str::from_utf8(digits).unwrap_or_default()].concat().into()
        }
        Scope::Tenant(id) if identity.kind == IdentityKind::User => [id.as_str(), " ", name.as_str()].concat().into(),
        Scope::Tenant(_) | Scope::ControlPlane | Scope::Several(_) => name.as_str().into(),
    }
}

impl Permit {
    pub const fn standing(&self) -> &Standing {
        &self.standing
    }

    /// Returns the permit for a small request by which a node or a controller shows that it is alive. It waits for
    /// nothing: its response is too short to need room.
    pub(crate) fn for_sign_of_life() -> Self {
        Self { is_sign_of_life: true, ..Self::default() }
    }

    pub(crate) const fn place(&self) -> Option<&QueuePlace> {
        self.place.as_ref()
    }

    /// Refuses the request before its body is read, if it would be refused when it asks for its seats.
    pub(crate) fn check_queue(self) -> Result<Self, Refused> {
        match self.place.as_ref().filter(|place| place.class != Class::Watch).map(QueuePlace::check_line) {
            Some(Err(problem)) => Err(Refused { problem, standing: self.standing }),
            _ => Ok(self),
        }
    }

    /// Waits until the replica can work on the request. The result holds the seats, and has to be kept during the work.
    pub async fn begin(&self) -> Result<Option<Working>, Problem> {
        self.begin_with_body(0).await
    }

    /// Waits like [`Permit::begin`], for a request that takes more seats if its body is large.
    pub(crate) async fn begin_with_body(&self, bytes: usize) -> Result<Option<Working>, Problem> {
        // A watch waits only once it is known whether it begins with a long list.
        let place = self.place.as_ref();
        if self.is_sign_of_life || place.is_some_and(|place| place.class == Class::Watch) {
            return Ok(None);
        }

        let _stage = Stage::Queue.enter();
        let until =
            place.map_or_else(|| Instant::now() + find_patience(TIMEOUT), |place| place.find_end_of_wait(bytes));
        loop {
            let working = match place {
                Some(place) => Some(place.take_seats(bytes, until).await?),
                None => None,
            };
            if gate::has_room() {
                return Ok(working);
            }

            // Release the seats while waiting for room. Room is freed when the tenant's lists are sent to their end,
            // and those lists need seats for their remaining chunks.
            drop(working);
            gate::wait_for_room(until).await?;
            tokio::task::yield_now().await;
        }
    }

    /// Adds the rate-limit headers to the response. For as long as the body is sent, a watch counts among its user's
    /// open watches.
    pub fn finish(self, mut response: Response<Body>, now_ms: u64) -> Response<Body> {
        self.standing.show(&mut response, now_ms);

        let Some(watch) = self.watch.filter(|_| response.status().is_success()) else { return response };
        response.map(|body| {
            Body::from_stream(body.into_data_stream().map(move |chunk| {
                let _open = &watch;
                chunk
            }))
        })
    }
}
