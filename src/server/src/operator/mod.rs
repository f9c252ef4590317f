//! The operator routes below `/api/admin`, with which an administrator runs the control plane: status, metrics,
//! backups, membership, certificates, keys and restarts. `routes.rs` lists every route with its handler.

mod add_ons;
mod auth;
mod backup;
mod body;
pub(crate) mod certificates;
mod endpoint;
mod hosts;
pub(crate) mod inactive;
mod join;
mod keys;
mod limits;
mod members;
pub(crate) mod metrics;
pub(crate) mod queue;
mod refusal;
pub(crate) mod restart;
mod routes;
pub(crate) mod status;
mod support;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use quilt_kube_api::Api;
use quilt_kube_api::control_plane::Roster;
use quilt_raft::LevelHold;
use quilt_storage::{Home, Snapshots};

pub(crate) use self::endpoint::PublicNames;
use crate::add_ons::states::OwnStates;
use crate::backup::Backups;
use crate::backup::claims::ClaimAlarm;
use crate::floating::FloatingAddress;
use crate::root_rotation::RootRotation;

const LINEARIZABLE_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The background workers of a replica that the operator routes configure or report on.
#[derive(Clone)]
pub(crate) struct Workers {
    pub(crate) add_ons: Arc<OwnStates>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) claim_alarm: Arc<ClaimAlarm>,
    pub(crate) root_rotation: Arc<RootRotation>,
    pub(crate) floating: Arc<FloatingAddress>,
    pub(crate) restarts: Arc<restart::Restarts>,
    pub(crate) public: Arc<PublicNames>,
}

impl Workers {
    /// `listen` is the address of the API.
    pub(crate) fn new(
        api: &Arc<Api>,
        home: &Home,
        listen: SocketAddr,
        level_hold: LevelHold,
        public: PublicNames,
    ) -> Self {
        let backups = Backups::new(api, home);
        Self {
            restarts: restart::Restarts::new(api, home, Arc::clone(&backups), level_hold),
            backups,
            add_ons: Arc::default(),
            claim_alarm: Arc::default(),
            root_rotation: RootRotation::new(api, home.dir()),
            floating: FloatingAddress::new(api, listen),
            public: Arc::new(public),
        }
    }
}

/// The state that the handlers of all operator routes share.
#[derive(Clone)]
struct Operator {
    workers: Workers,
    api: Arc<Api>,
    snapshots: Snapshots,
    data_dir: PathBuf,
    roster: Roster,
    /// The hash of the administrator's key with which the control plane was set up. Replicas that join get this hash.
    admin_key_sha256: String,
}

/// Builds the router for `/api/admin`, without the routes that manage tenants.
pub(crate) fn router(api: &Arc<Api>, home: &Home, admin_key_sha256: &str, workers: Workers) -> Router {
    let roster = Roster::new(api.replica.clone(), LINEARIZABLE_READ_TIMEOUT);
    let state = Operator {
        workers,
        api: Arc::clone(api),
        snapshots: home.snapshots.clone(),
        data_dir: home.dir().to_owned(),
        roster,
        admin_key_sha256: admin_key_sha256.to_owned(),
    };

    let identify = axum::middleware::from_fn_with_state(state.clone(), auth::identify_operator);
    routes::bind_all().router.route_layer(identify).with_state(state)
}
