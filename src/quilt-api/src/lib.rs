//! The Quilt API: a REST API for tenants, operators and node agents. Its workloads, placements and nodes are a view of
//! the Kubernetes objects that `quilt-kube-api` stores.
//!
//! A *tenant* owns clusters, an *operator* administers the control plane, and an *agent* runs the Pods of one node. A
//! *placement* is one replica of a workload, as this API shows a Pod.
//!
//! The modules are layers, and each imports only those below it in this table. To read the crate, begin with `server`,
//! go on with `request`, and then follow a small handler such as `tenancy/join_tokens.rs`.
//!
//! | module | job |
//! | --- | --- |
//! | `server` | receives a request, checks its sender and limits, and calls its handler |
//! | `volume_backups` | backups of PersistentVolumeClaims with restic |
//! | `agent` | the routes that node agents call |
//! | `manifests` | validates, compares, applies and exports Kubernetes manifests |
//! | `resources` | the nodes, workloads and placements of a cluster |
//! | `tenancy` | tenants and clusters: their credentials, budgets and deletion |
//! | `request` | what every handler uses: authentication, reads and writes, body fields, idempotency |
//! | `openapi` | the table of routes, and the OpenAPI document that is generated from it |
//! | `response` | successful replies and errors |
#![forbid(unsafe_code)]

mod agent;
mod manifests;
mod openapi;
mod request;
mod resources;
mod response;
mod server;
mod tenancy;
#[cfg(test)]
mod tests;
mod volume_backups;

use self::volume_backups::transfer::{BACKUP_TRANSFERS, BACKUP_UPLOADS};

pub use self::manifests::add_on::AddOn;
pub use self::openapi::{OperatorRoute, operator_routes};
pub use self::server::{Quilt, mount};
pub use self::tenancy::backup_records::BACKUP_SECRET;
pub use self::tenancy::deletion::sweep::sweep_clusters;
pub use self::volume_backups::StoreKeys;
pub use self::volume_backups::overdue::ClaimSurvey;
pub use self::volume_backups::store::{BackupStore, StoreAnswer, StoreItems, StoredFile, UnfinishedFile};
pub use self::volume_backups::sweep::sweep_backups;

/// The resource pools that this crate opens. Each pool limits the total use of one resource, and divides it among its
/// users.
pub const POOLS: &[quilt_shares::PoolSpec] = &[BACKUP_UPLOADS, BACKUP_TRANSFERS];
