//! Plans the transactions that change objects.
//!
//! The Kubernetes API, the Quilt API and the control plane itself each describe a change as an [`ObjectWrite`]: one
//! object, and who writes it. [`create`], [`update`], [`apply`] and [`delete`] turn that into a *plan*: the operations
//! of a transaction, and its *compares*, the preconditions under which it commits. If a compare fails, the write is
//! planned again on the newer state; see [`Attempts`].

pub mod admission;
pub mod api_only;
pub mod apply;
mod attempts;
pub mod bootstrap;
pub(crate) mod certificates;
pub(crate) mod cluster_info;
pub mod conversion;
pub mod create;
pub mod definitions;
pub mod delete;
pub(crate) mod delete_options;
pub mod field_changes;
pub mod field_manager;
pub(crate) mod kubeadm;
pub mod lifecycle;
pub mod metadata;
mod serving_ca;
pub mod update;

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use quilt_objects::admission::review::Reviewer;
use quilt_objects::kinds::Kind;
use quilt_proto::{Compare, Key};
use quilt_raft::View;
use quilt_shares::Pool;
use serde_json::Value;

use self::admission::configured::Configured;
use self::admission::turns::Turns;
pub use self::attempts::Attempts;
use self::conversion::ConversionCache;
pub use self::serving_ca::ServingCa;
use crate::access::authz::{self, Attributes, Authorizer};
use crate::access::identity::Identity;
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::outbound::{Outbound, Reach};
use crate::store::Store;
use crate::store::directory::Cluster;
use crate::store::index::Indexes;
use crate::write::admission::Part;
use crate::write::field_manager::FieldManager;
use crate::write::lifecycle::AllocationContext;

/// The state that all writes of one replica share.
pub struct Writer {
    pub store: Arc<Store>,
    pub authorizer: Authorizer,
    /// The CA of the API's certificate, which is published in each namespace as the ConfigMap `kube-root-ca.crt`.
    pub serving_ca: ServingCa,
    /// The address of this replica's API, for the Endpoints of the Service `kubernetes`.
    pub(crate) advertise: Option<SocketAddr>,
    /// If set, reviews clients' writes in place of the cluster's own webhooks and policies.
    reviewer: Option<Arc<dyn Reviewer>>,
    pub(crate) outbound: Outbound,
    pub(crate) conversions: ConversionCache,
    /// The compiled admission webhooks and policies of each cluster.
    configured: Indexes<Configured>,
    /// Limits how many requests wait for admission webhooks and policies at once.
    in_review: Arc<Pool>,
    pub(crate) turns: Turns,
    unchanged_applies: apply::UnchangedApplies,
}

impl Writer {
    pub(crate) fn new(
        store: Arc<Store>,
        serving_ca: ServingCa,
        advertise: Option<SocketAddr>,
        reach: Reach,
        reviewer: Option<Arc<dyn Reviewer>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            outbound: Outbound::new(Arc::clone(&store), reach),
            in_review: store.replica.pools().open(admission::reviews::REVIEWS),
            store,
            authorizer: Authorizer::default(),
            serving_ca,
            advertise,
            reviewer,
            conversions: ConversionCache::default(),
            configured: Indexes::default(),
            turns: Turns::default(),
            unchanged_applies: apply::UnchangedApplies::default(),
        })
    }
}

/// One write of one object, with the identity that makes it.
#[derive(Clone, Copy)]
pub struct ObjectWrite<'a> {
    pub writer: &'a Writer,
    pub attempts: &'a Attempts,
    /// The author of the write, who has already been authorized.
    pub identity: &'a Identity,
    pub cluster: &'a Cluster,
    pub kind: &'a Kind,
    /// Empty for cluster-scoped kinds.
    pub namespace: &'a str,
    /// The object to change or delete. A new object has its name in its metadata.
    pub name: &'a str,
    /// The owner of the fields that the write changes. `None` if the new version already has its `managedFields`.
    pub field_manager: Option<FieldManager<'a>>,
    pub dry_run: DryRun,
}

impl<'a> ObjectWrite<'a> {
    /// Describes a write that the control plane itself makes.
    pub fn own(
        attempts: &'a Attempts,
        cluster: &'a Cluster,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
    ) -> Self {
        static IDENTITY: LazyLock<Identity> = LazyLock::new(Identity::control_plane);
        let field_manager = Some(field_manager::QUILT);
        Self {
            writer: attempts.writer(),
            attempts,
            identity: &IDENTITY,
            cluster,
            kind,
            namespace,
            name,
            field_manager,
            dry_run: DryRun::Off,
        }
    }

    pub fn store(&self) -> &'a Store {
        &self.writer.store
    }

    /// Authorizes the client for a further action. Returns `None` if the action is not allowed. Otherwise returns
    /// compares which require that the granting roles and bindings are unchanged.
    pub(crate) fn also_allows(&self, view: &View, attributes: &Attributes) -> Result<Option<Vec<Compare>>, Problem> {
        let grant = authz::allows(&self.writer.authorizer, view, self.cluster, self.identity, attributes)?;
        Ok(grant.map(|grant| grant.compares))
    }

    /// Returns the key of the object `name` in this write's namespace.
    pub fn key(&self, name: &str) -> Result<Key, Problem> {
        object_key(&self.cluster.id, self.kind, self.namespace, name)
    }

    /// Records who owns the fields that the write changes.
    pub(crate) fn track(&self, part: Part, old: Option<&Value>, new: &mut Value) {
        let Some(manager) = self.field_manager else { return };
        manager.track(self.kind, part, old, new, &self.attempts.now().rfc3339());
    }

    /// Returns the context in which the object's addresses and ports are allocated.
    pub(crate) fn allocation<'v>(&'v self, view: &'v View) -> AllocationContext<'v> {
        let replica = &self.store().replica;
        AllocationContext { writer: self.writer, view, cluster: self.cluster, now_ms: replica.wall_ms() }
    }
}

/// Returns the key under which an object is stored.
pub fn object_key(cluster: &str, kind: &Kind, namespace: &str, name: &str) -> Result<Key, Problem> {
    Key::new(cluster, &kind.storage_group, &kind.plural, namespace, name)
        .map_err(|error| Problem::bad_request(error.to_string()))
}
