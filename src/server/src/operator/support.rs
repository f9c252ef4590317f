//! The operator routes for troubleshooting one replica: `/api/admin/debug` shows its configuration and recent log, and
//! `/api/admin/log-level` changes its log level for a limited time. They need no leader.

use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use quilt_api_types::admin_keys::AdminRole;
use quilt_api_types::support::{LogLevel, NewLogLevel};
use quilt_host::{config, log};
use quilt_raft::Consistency;

use super::Operator;
use super::refusal::Refusal;

/// After this time without an answer from a leader, the request's admin key is checked against this replica's own
/// state, which may be stale.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const BODY_BYTES_MAX: usize = 4 << 10;

/// An extractor that requires an admin key (an operator's credential) with all rights. It looks the key up with a
/// linearizable read, or in this replica's own state if that read fails.
pub(super) struct LocalAdmin;

impl FromRequestParts<Operator> for LocalAdmin {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, operator: &Operator) -> Result<Self, Refusal> {
        operator.check_observer(&parts.headers).await?;

        let replica = &operator.api.replica;
        let view = replica.read(Consistency::Linearizable, LEADER_TIMEOUT).await.unwrap_or_else(|_| replica.own_view());
        match operator.presented_keys(&parts.headers).authenticate_admin(&view)? {
            Some((key, _)) if key.role == AdminRole::Admin => Ok(Self),
            Some(_) => Err(Refusal::read_only()),
            None => Err(Refusal::unauthorized()),
        }
    }
}

pub(super) async fn show_configuration(_: LocalAdmin) -> String {
    config::describe_running()
}

pub(super) async fn show_log(_: LocalAdmin) -> String {
    log::recent::text()
}

pub(super) async fn show(State(operator): State<Operator>, parts: Parts) -> Result<Json<LogLevel>, Refusal> {
    operator.check_observer(&parts.headers).await?;
    Ok(describe_log_level(&operator))
}

pub(super) async fn set(
    State(operator): State<Operator>,
    _: LocalAdmin,
    body: Body,
) -> Result<Json<LogLevel>, Refusal> {
    let invalid = |error: String| Refusal::invalid(error, r#"send, for example, {"level": "debug", "ttl_secs": 600}"#);
    let NewLogLevel { level, ttl_secs } =
        super::body::decode_json(&operator.api.read_body(body, BODY_BYTES_MAX).await?)?;
    let directives = log::parse_temporary(&level).map_err(|why| invalid(format!("invalid level: {why}")))?;
    if !(1..=NewLogLevel::TTL_SECS_MAX).contains(&ttl_secs) {
        return Err(invalid(format!("ttl_secs must be from 1 to {}", NewLogLevel::TTL_SECS_MAX)));
    }

    log::set_temporary(directives, Duration::from_secs(ttl_secs)).map_err(|error| Refusal::unavailable(&error))?;
    Ok(describe_log_level(&operator))
}

pub(super) async fn reset(State(operator): State<Operator>, _: LocalAdmin) -> Result<Json<LogLevel>, Refusal> {
    log::end_temporary().map_err(|error| Refusal::unavailable(&error))?;
    Ok(describe_log_level(&operator))
}

fn describe_log_level(operator: &Operator) -> Json<LogLevel> {
    let log::Levels { configured, temporary } = log::levels();
    let (temporary, until) = temporary.unzip();
    let remaining_secs = until.map(|until| until.saturating_duration_since(Instant::now()).as_secs() + 1);
    Json(LogLevel { replica: operator.api.replica.id().0, configured, temporary, remaining_secs })
}
