//! The operator routes that change the Raft membership (`/api/admin/replicas`) and transfer leadership
//! (`/api/admin/leader`). The *roster* is the replicated list of all replicas that are joining, are members or were
//! removed.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use quilt_api_types::operators::{ChangedReplica, NewReplica, Promotion, Transfer, Transferred};
use quilt_api_types::service::{SUCCESS, Success};
use quilt_host::join::{LEAVE_SECRET_PREFIX, derive_leave_secret};
use quilt_host::machine::parse_peer_address;
use quilt_host::secret::sha256_hex;
use quilt_kube_api::authn::credential::bearer;
use quilt_kube_api::control_plane::{Roster, Standing};
use quilt_proto::ReplicaId;
use quilt_raft::AdminError;

use super::Operator;
use super::body::AdminBody;
use super::refusal::Refusal;

/// How long a promotion waits for a learner to catch up, by default and at most.
const PROMOTION_TIMEOUT_SECS: u64 = 60;
const PROMOTION_TIMEOUT_SECS_MAX: u64 = 3600;

/// Adds a replica as a Raft learner.
pub(super) async fn add(
    State(operator): State<Operator>,
    AdminBody(NewReplica { id, address }): AdminBody<NewReplica>,
) -> Result<(StatusCode, Json<ChangedReplica>), Refusal> {
    if id == 0 {
        return Err(Refusal::invalid("invalid id: 0", "use an id greater than 0"));
    }
    parse_peer_address(&address).map_err(|why| Refusal::invalid(format!("invalid address {address:?}"), why))?;

    let id = ReplicaId(id);
    operator.roster.add_member(id, &address).await?;
    operator.api.replica.admin().add_learner(id, address.clone()).await?;
    Ok((StatusCode::CREATED, Json(ChangedReplica { id: id.0, address: Some(address), voter: false })))
}

pub(super) async fn promote(
    State(operator): State<Operator>,
    Path(id): Path<u64>,
    AdminBody(Promotion { timeout_secs }): AdminBody<Promotion>,
) -> Result<Json<ChangedReplica>, Refusal> {
    let timeout = timeout_secs.unwrap_or(PROMOTION_TIMEOUT_SECS);
    if !(1..=PROMOTION_TIMEOUT_SECS_MAX).contains(&timeout) {
        let hint = format!("use a value from 1 to {PROMOTION_TIMEOUT_SECS_MAX}");
        return Err(Refusal::invalid(format!("invalid timeout_secs: {timeout}"), hint));
    }

    operator.api.replica.admin().promote(ReplicaId(id), Duration::from_secs(timeout)).await?;
    Ok(Json(ChangedReplica { id, address: None, voter: true }))
}

pub(super) async fn demote(
    State(operator): State<Operator>,
    Path(id): Path<u64>,
    headers: HeaderMap,
) -> Result<Json<ChangedReplica>, Refusal> {
    operator.admin(&headers).await?;
    operator.api.replica.admin().demote(ReplicaId(id)).await?;
    Ok(Json(ChangedReplica { id, address: None, voter: false }))
}

pub(super) async fn remove(
    State(operator): State<Operator>,
    Path(id): Path<u64>,
    headers: HeaderMap,
) -> Result<Json<Success>, Refusal> {
    if id == operator.api.replica.id().0 && has_leave_secret(&operator, &headers) {
        return leave(&operator).await;
    }
    let view = operator.admin(&headers).await?;

    let replica = &operator.api.replica;
    let members: Vec<ReplicaId> = replica.status().members.iter().map(|member| member.id).collect();
    let standing = Roster::entries(&view)?.into_iter().find(|entry| entry.id == id).map(|entry| entry.standing);
    let id = ReplicaId(id);
    if standing.is_none() && !members.contains(&id) {
        return Err(AdminError::UnknownMember { id, members }.into());
    }

    if standing == Some(Standing::Joining) {
        // Take the replica out of the queue of joining replicas first, or the leader would add it again.
        operator.roster.set_standing(id, Standing::Removed).await?;
    }
    replica.admin().remove(id).await?;
    // The roster changes last, so that a removal that Raft refuses has no effect. From here on the roster's entry keeps
    // the ID from being used again, as Raft's membership did before.
    operator.roster.set_standing(id, Standing::Removed).await?;

    Ok(Json(SUCCESS))
}

/// Whether the sender can read this replica's private key, as root on its host can.
pub(super) fn has_leave_secret(operator: &Operator, headers: &HeaderMap) -> bool {
    let Some(presented) = bearer(headers).filter(|text| text.starts_with(LEAVE_SECRET_PREFIX)) else { return false };
    // Digests are compared, so that the time of the comparison says nothing about the secret.
    derive_leave_secret(&operator.data_dir).is_ok_and(|own| sha256_hex(&own) == sha256_hex(presented))
}

/// Removes this replica itself.
async fn leave(operator: &Operator) -> Result<Json<Success>, Refusal> {
    let replica = &operator.api.replica;
    if replica.status().removed {
        return Ok(Json(SUCCESS));
    }

    // A removed replica cannot write, so the roster changes while it is a learner. The demotion comes first, because
    // it is the step that Raft may refuse.
    let id = replica.id();
    replica.admin().demote(id).await?;
    operator.roster.set_standing(id, Standing::Removed).await?;
    replica.admin().remove(id).await?;

    tracing::info!("left the control plane at the request of this host");
    Ok(Json(SUCCESS))
}

pub(super) async fn transfer_leadership(
    State(operator): State<Operator>,
    AdminBody(Transfer { to, force }): AdminBody<Transfer>,
) -> Result<Json<Transferred>, Refusal> {
    let admin = operator.api.replica.admin();
    let to = to.map(ReplicaId);
    let leader =
        if force { admin.transfer_leadership_anyway(to).await? } else { admin.transfer_leadership(to).await? };
    Ok(Json(Transferred { leader: leader.0 }))
}
