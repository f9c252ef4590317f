//! [`Refusal`]: the error responses of the operator routes, in the same format as all errors of the Quilt API.

use axum::Json;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use quilt_api_types::service::ErrorBody;
use quilt_kube_api::BodyError;
use quilt_kube_api::authn::AdminKey;
use quilt_kube_api::control_plane::{HostConflict, RosterError};
use quilt_kube_api::http::headers::current_request_id;
use quilt_raft::{AdminError, ProposeError, ReadError};

#[derive(Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    code: &'static str,
    error: String,
    hint: String,
}

const RETRY: &str = "retry, or use another replica; quiltd status shows their health";

impl Refusal {
    fn new(status: StatusCode, code: &'static str, error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { status, code, error: error.into(), hint: hint.into() }
    }

    pub(super) fn unauthorized() -> Self {
        let hint = "send it as X-Quilt-Admin-Key or as a bearer token";
        Self::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "a valid admin key is required", hint)
    }

    pub(super) fn read_only() -> Self {
        let (error, hint) = AdminKey::READ_ONLY;
        Self::new(StatusCode::FORBIDDEN, "FORBIDDEN", error, hint)
    }

    pub(super) fn no_authorities() -> Self {
        let hint = "copy ca.key and peer-ca.key, which quiltd init wrote, to tls/ of a replica and restart it";
        Self::conflict("this control plane has no keys for its CA certificates", hint)
    }

    /// The refusal for a key that may be valid: this replica does not know it, and there is no leader to ask.
    pub(super) fn unknown_key() -> Self {
        let error = "no leader: this replica does not know the admin key and cannot verify it";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", error, RETRY)
    }

    pub(super) fn unavailable(error: &dyn std::fmt::Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", error.to_string(), RETRY)
    }

    /// The refusal for a change whose outcome is unknown. It is a 504, because a 503 promises that nothing was applied.
    fn may_be_applied(error: String) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, "TIMEOUT", error, "retrying is safe")
    }

    pub(super) fn invalid(error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "INVALID_REQUEST", error, hint)
    }

    pub(super) fn not_found(error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", error, hint)
    }

    /// The refusal for a request that the current state of the control plane does not allow.
    pub(super) fn conflict(error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "CONFLICT", error, hint)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        if self.status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::error!(cause = self.error, "internal error");
        }

        let retry_after = (self.status == StatusCode::TOO_MANY_REQUESTS).then_some(1);
        let body = ErrorBody {
            error: self.error,
            error_code: self.code.to_owned(),
            request_id: current_request_id(),
            details: None,
            retry_after,
            hint: Some(self.hint),
        };

        let mut response = (self.status, Json(body)).into_response();
        if let Some(seconds) = retry_after {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

impl From<BodyError> for Refusal {
    fn from(error: BodyError) -> Self {
        let (status, code, hint) = match error {
            BodyError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "PAYLOAD_TOO_LARGE", "send a smaller body"),
            BodyError::TimedOut(_) => (StatusCode::REQUEST_TIMEOUT, "BODY_TIMEOUT", "retry the request"),
            BodyError::Busy(_) => (StatusCode::TOO_MANY_REQUESTS, "RATE_LIMITED", "retry the request"),
            BodyError::Broken(_) => (StatusCode::BAD_REQUEST, "INVALID_REQUEST", "send the whole body"),
        };
        Self::new(status, code, error.to_string(), hint)
    }
}

impl From<ReadError> for Refusal {
    fn from(error: ReadError) -> Self {
        Self::unavailable(&error)
    }
}

impl From<AdminError> for Refusal {
    fn from(error: AdminError) -> Self {
        let text = error.to_string();
        match error {
            AdminError::UnknownMember { .. } => {
                Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", text, "quiltd operator raft list-peers shows them")
            }
            AdminError::Unsafe(change) => {
                let silent: Vec<String> = change.silent.iter().map(|voter| voter.id.to_string()).collect();
                let hint = match change.silent.first() {
                    Some(voter) => format!(
                        "bring replica {} back, or remove it first: quiltd operator raft remove {}",
                        silent.join(", "),
                        voter.id
                    ),
                    None => "add another replica first".to_owned(),
                };
                Self::new(StatusCode::CONFLICT, "UNSAFE_MEMBERSHIP", text, hint)
            }
            AdminError::FullDisk { .. } => {
                let hint = "free disk space there, or transfer anyway: quiltd operator raft transfer-leadership --yes";
                Self::conflict(text, hint)
            }
            AdminError::Refused(why) => Self::conflict(why, "quiltd operator raft list-peers shows the members"),
            AdminError::Timeout(why) => {
                let hint = "retrying is safe; quiltd operator raft list-peers shows the progress";
                Self::new(StatusCode::GATEWAY_TIMEOUT, "TIMEOUT", why, hint)
            }
            AdminError::Propose(ProposeError::Unknown | ProposeError::Stopped) | AdminError::Stopped => {
                Self::may_be_applied(text)
            }
            AdminError::NotLeader { .. } | AdminError::Propose(_) => Self::unavailable(&text),
        }
    }
}

fn advise_on_host(conflict: &HostConflict) -> String {
    match conflict {
        HostConflict::Name(host) => {
            format!(
                "if that host is gone, run on another machine: quiltd host remove {host}; else choose another --node-name"
            )
        }
        HostConflict::Address { host, .. } => {
            format!("if that host is gone, run on another machine: quiltd host remove {host}")
        }
        HostConflict::NodeName(node) => {
            format!("choose another --node-name; or, if that node is gone, run: kubectl delete node {node}")
        }
        HostConflict::RemovedReplica(_) => {
            "run quiltd setup server --remove, move its data directory away, and repeat this command".to_owned()
        }
        HostConflict::LostReplica(id) => format!("remove it first: quiltd operator raft remove {id}"),
        HostConflict::NoSubnet { .. } => {
            "delete a node, or make this host only a replica, with quiltd setup server".to_owned()
        }
        HostConflict::ReadOnlyToken => "create another one: quiltd setup token host".to_owned(),
        HostConflict::UsedKey => "repeat the command, which generates another key".to_owned(),
    }
}

impl From<RosterError> for Refusal {
    fn from(error: RosterError) -> Self {
        let text = error.to_string();
        match error {
            RosterError::NumberUsed { next, .. } => Self::conflict(text, format!("use ID {next}")),
            RosterError::AddressTaken { id, .. } => {
                let hint = format!("if that replica no longer exists, remove it: quiltd operator raft remove {id}");
                Self::conflict(text, hint)
            }
            RosterError::Token => {
                let hint = "create a new one: quiltd token create";
                Self::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", text, hint)
            }
            RosterError::Host(conflict) => Self::conflict(text, advise_on_host(&conflict)),
            RosterError::AdminKey => Self::unauthorized(),
            RosterError::LoginToken => {
                Self::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", text, "create a new one: quiltd setup token login")
            }
            RosterError::NoAdminKey(_) => {
                Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", text, "quiltd operator keys list shows them")
            }
            RosterError::LastAdminKey => {
                Self::conflict(text, "create another one first: quiltd operator keys create NAME")
            }
            RosterError::Generations => {
                Self::new(StatusCode::FORBIDDEN, "FORBIDDEN", text, "use a key that does not expire")
            }
            RosterError::NoToken(_) => {
                Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", text, "quiltd token list shows them")
            }
            RosterError::NoCluster(_) => {
                let hint = "give its ID, not its name; quiltd cluster list shows both with the key of its tenant";
                Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", text, hint)
            }
            RosterError::Propose(ProposeError::Unknown | ProposeError::Stopped) => Self::may_be_applied(text),
            RosterError::Read(_) | RosterError::Propose(_) | RosterError::Deadline => Self::unavailable(&text),
            RosterError::Stored(_) => {
                let hint = "root.key in this replica's data directory must be the one of this control plane";
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL", text, hint)
            }
        }
    }
}
