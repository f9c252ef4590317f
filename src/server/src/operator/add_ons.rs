//! The operator route `/api/admin/addons`, which lists what has become of the add-ons of each replica.

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use quilt_api_types::add_ons::AddOnStates;

use super::Operator;
use super::refusal::Refusal;

pub(super) async fn list(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<AddOnStates>, Refusal> {
    // The read of the key also brings this replica's state up to date. Messages can quote parts of a manifest, so a
    // key that may have been revoked is not enough.
    operator.viewer(&headers).await?;
    Ok(Json(operator.workers.add_ons.list_all(&operator.api.replica)?))
}
