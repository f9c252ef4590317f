//! Checks the *admin key*, an administrator's credential, of a request to the operator routes below `/api/admin`. A key
//! has either all rights or read-only rights.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use quilt_api_types::admin_keys::AdminRole;
use quilt_host::secret;
use quilt_kube_api::authn::credential::{ADMIN_KEY_HEADER, bearer};
use quilt_kube_api::authn::{AdminKey, PresentedKeys};
use quilt_kube_api::directory;
use quilt_kube_api::gate::{self, TenantState};
use quilt_proto::ClusterId;
use quilt_raft::{Consistency, ReadError, View};
use quilt_shares::Holder;

use super::refusal::Refusal;
use super::{LINEARIZABLE_READ_TIMEOUT, Operator};

/// How long to wait for the leader to check a key that this replica does not know. It is short because the status is
/// needed most when there is no leader.
const UNKNOWN_KEY_TIMEOUT: Duration = Duration::from_secs(2);

/// Middleware that counts a request with a known admin key against the resource limits of operators. Any other request
/// counts against the limits of anonymous clients. This grants no rights: each route checks the key itself, in a state
/// that is recent enough for that route.
pub(super) async fn identify_operator(State(operator): State<Operator>, request: Request, next: Next) -> Response {
    let key = operator.presented_keys(request.headers()).authenticate_admin(&operator.api.replica.own_view());
    if matches!(key, Ok(Some(_))) {
        let identified = gate::identify(&Holder::operators(), TenantState::Active).await;
        if let Err(full) = identified {
            return Refusal::from(ReadError::Exceeded(full.into())).into_response();
        }
    }

    next.run(request).await
}

impl Operator {
    pub(super) fn presented_keys(&self, headers: &HeaderMap) -> PresentedKeys {
        PresentedKeys::for_admin(headers, self.api.replica.cluster_time_ms())
    }

    /// Requires an admin key with all rights. Returns the linearizable view of the state in which the key was checked.
    pub(super) async fn admin(&self, headers: &HeaderMap) -> Result<View, Refusal> {
        let (view, key) = self.viewer(headers).await?;
        if key.role == AdminRole::Admin { Ok(view) } else { Err(Refusal::read_only()) }
    }

    /// Requires an admin key of any role. Returns the key, and the linearizable view in which it was checked.
    pub(super) async fn viewer(&self, headers: &HeaderMap) -> Result<(View, AdminKey), Refusal> {
        if self.presented_keys(headers).is_empty() {
            return Err(Refusal::unauthorized());
        }

        let view = self.api.replica.read(Consistency::Linearizable, LINEARIZABLE_READ_TIMEOUT).await?;
        match self.presented_keys(headers).authenticate_admin(&view)? {
            Some((key, _)) => Ok((view, key)),
            None => Err(self.refuse_key(headers, &view)),
        }
    }

    /// Builds the response to an unknown key: 401, or 503 for the first admin key while a new control plane has not
    /// stored that key yet. Clients retry after a 503.
    fn refuse_key(&self, headers: &HeaderMap, view: &View) -> Refusal {
        let presented = [headers.get(ADMIN_KEY_HEADER).and_then(|key| key.to_str().ok()), bearer(headers)];
        let is_first = presented.into_iter().flatten().any(|key| secret::sha256_hex(key) == self.admin_key_sha256);
        if is_first && matches!(directory::find(view, ClusterId::built_in().as_str()), Ok(None)) {
            return Refusal::unavailable(&"the control plane is starting: its first keys are not stored yet");
        }

        Refusal::unauthorized()
    }

    /// Checks the admin key against this replica's own state, for routes such as the status, the metrics and the list
    /// of backups: they are needed most when there is no quorum.
    ///
    /// The state may be stale, and the key may have been revoked since. This is acceptable only here: the client was an
    /// administrator before, the response contains no object and no secret, and the request changes nothing.
    pub(super) async fn check_observer(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let presented = self.presented_keys(headers);
        if presented.is_empty() {
            return Err(Refusal::unauthorized());
        }

        if presented.authenticate_admin(&self.api.replica.own_view())?.is_some() {
            return Ok(());
        }

        // Check an unknown key again in the latest state, because it may be newer than this replica's own state.
        match self.api.replica.read(Consistency::Linearizable, UNKNOWN_KEY_TIMEOUT).await {
            Ok(view) if presented.authenticate_admin(&view)?.is_some() => Ok(()),
            Ok(view) => Err(self.refuse_key(headers, &view)),
            Err(ReadError::NoLeader) => Err(Refusal::unknown_key()),
            Err(error) => Err(error.into()),
        }
    }
}
