//! [`Envelope`]: the error body of the Quilt API, quiltd's own REST API, and its conversion from and to the
//! `metav1.Status` of Kubernetes.

use axum::body::Body;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use quilt_api_types::service::{ErrorBody, ErrorDetails};
use quilt_values::status::{Cause, Reason, Status};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The header that marks a response as the stored answer to an earlier request with the same idempotency key.
pub const REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");

/// The error codes of the Quilt API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The body or a header cannot be parsed.
    BadRequest,
    /// The type is right, but the value is out of range.
    ValidationFailed,
    Unauthorized,
    /// The role of the request's API key is too low, or no role allows the action.
    Forbidden,
    /// The write would exceed the tenant's *budget*, the limits that an operator has set for the tenant.
    BudgetExceeded,
    /// The object does not exist, or belongs to another tenant.
    NotFound,
    MethodNotAllowed,
    /// The body did not arrive in time.
    BodyTimeout,
    NameTaken,
    /// The request of a node's agent is not allowed in the current state of that node, or of the volume that the
    /// request is about.
    Conflict,
    /// No subnet is left for another node.
    PodCidrExhausted,
    /// The idempotency key was used for another request.
    IdempotencyKeyReused,
    /// The object is managed by a Kubernetes object, and can only be changed by changing that one.
    ManagedByKubernetes,
    /// The request would delete the built-in cluster or the built-in tenant, which every control plane has.
    BuiltIn,
    PayloadTooLarge,
    /// A field is missing or has the wrong JSON type.
    UnprocessableEntity,
    HeaderTooLarge,
    /// A limit of this server is reached; a later request can succeed.
    RateLimited,
    Internal,
    /// There was no leader in time, so nothing was applied.
    NoLeader,
}

impl Code {
    /// Whether a newer state could lead to another answer, so that the check that refused the request has to be
    /// repeated on a linearizable view.
    pub const fn rests_on_state(self) -> bool {
        // `IdempotencyKeyReused` does not depend on a newer state, because a used idempotency key stays used.
        !matches!(
            self,
            Self::Internal
                | Self::NoLeader
                | Self::RateLimited
                | Self::IdempotencyKeyReused
                | Self::BodyTimeout
                | Self::HeaderTooLarge
        )
    }

    /// Refusals that are stored with the idempotency key, so that a repeated request gets them again.
    const RECORDED: [Self; 5] =
        [Self::NotFound, Self::NameTaken, Self::PodCidrExhausted, Self::ManagedByKubernetes, Self::BuiltIn];

    pub fn is_recorded(self) -> bool {
        Self::RECORDED.contains(&self)
    }

    pub const fn status(self) -> StatusCode {
        self.parts().0
    }

    /// Returns the value of `error_code` in the error body.
    pub const fn word(self) -> &'static str {
        self.parts().1
    }

    const fn parts(self) -> (StatusCode, &'static str) {
        match self {
            Self::BadRequest => (StatusCode::BAD_REQUEST, "BAD_REQUEST"),
            Self::ValidationFailed => (StatusCode::BAD_REQUEST, "VALIDATION_FAILED"),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Self::Forbidden => (StatusCode::FORBIDDEN, "FORBIDDEN"),
            Self::BudgetExceeded => (StatusCode::FORBIDDEN, "BUDGET_EXCEEDED"),
            Self::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND"),
            Self::MethodNotAllowed => (StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED"),
            Self::BodyTimeout => (StatusCode::REQUEST_TIMEOUT, "BODY_TIMEOUT"),
            Self::NameTaken => (StatusCode::CONFLICT, "NAME_TAKEN"),
            Self::Conflict => (StatusCode::CONFLICT, "CONFLICT"),
            Self::PodCidrExhausted => (StatusCode::CONFLICT, "POD_CIDR_EXHAUSTED"),
            Self::IdempotencyKeyReused => (StatusCode::CONFLICT, "IDEMPOTENCY_KEY_REUSED"),
            Self::ManagedByKubernetes => (StatusCode::CONFLICT, "MANAGED_BY_KUBERNETES"),
            Self::BuiltIn => (StatusCode::CONFLICT, "BUILT_IN"),
            Self::PayloadTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "PAYLOAD_TOO_LARGE"),
            Self::UnprocessableEntity => (StatusCode::UNPROCESSABLE_ENTITY, "UNPROCESSABLE_ENTITY"),
            Self::HeaderTooLarge => (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "HEADER_TOO_LARGE"),
            Self::RateLimited => (StatusCode::TOO_MANY_REQUESTS, "RATE_LIMITED"),
            Self::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL"),
            Self::NoLeader => (StatusCode::SERVICE_UNAVAILABLE, "NO_LEADER"),
        }
    }
}

/// An error of the Quilt API, with all that its response needs.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    pub code: Code,
    pub message: String,
    pub details: Option<ErrorDetails>,
    /// The seconds after which the client should try again.
    pub retry_after: Option<u64>,
    /// Advice on what the client can do about the error.
    pub hint: Option<String>,
    /// The methods that the route allows, for a 405.
    pub allow: Option<String>,
    /// Whether this error is the stored answer to an earlier request with the same idempotency key.
    pub replayed: bool,
}

impl Envelope {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            details: None,
            retry_after: None,
            hint: None,
            allow: None,
            replayed: false,
        }
    }

    /// Returns the error for a missing object. It does not reveal whether the object never existed, was deleted or
    /// belongs to another tenant.
    pub fn not_found(what: &str) -> Self {
        Self::new(Code::NotFound, format!("{what} not found"))
    }

    /// Returns the JSON that is stored with an idempotency key. [`Envelope::recorded`] reads it.
    pub fn record(&self) -> Value {
        json!({"code": self.code.word(), "message": self.message, "details": self.details, "hint": self.hint})
    }

    /// Restores an error from the JSON that [`Envelope::record`] has made.
    pub fn recorded(kept: &Map<String, Value>) -> Option<Self> {
        let word = kept.get("code")?.as_str()?;
        let code = Code::RECORDED.into_iter().find(|code| code.word() == word)?;

        let hint = kept.get("hint").and_then(Value::as_str).map(str::to_owned);
        let details = kept.get("details").and_then(|details| ErrorDetails::deserialize(details).ok());
        Some(Self { details, hint, replayed: true, ..Self::new(code, kept.get("message")?.as_str()?) })
    }

    /// Translates a Status of Kubernetes into an error of the Quilt API. The cause of an internal error is logged.
    pub fn from_status(status: &Status) -> Self {
        if status.reason == Some(Reason::WebhookFailed) {
            super::log_shown_cause(status);
            // Unlike other internal errors, this one is shown to the user, who owns the webhook.
            return Self::new(Code::Internal, status.message.clone());
        }

        let cause = status.details.as_ref().and_then(|details| details.causes.first());
        let code = match status.reason {
            // `Forbidden` here means that admission has refused a Kubernetes object. The client of a Quilt route did
            // not send that object, only values from which the route has built it. So the client gets a validation
            // error.
            Some(Reason::Invalid | Reason::Forbidden) => Code::ValidationFailed,
            Some(Reason::Unauthorized) => Code::Unauthorized,
            Some(Reason::NotFound | Reason::Gone | Reason::Expired) => Code::NotFound,
            Some(Reason::MethodNotAllowed) => Code::MethodNotAllowed,
            Some(Reason::AlreadyExists) => Code::NameTaken,
            Some(Reason::RequestEntityTooLarge) => Code::PayloadTooLarge,
            Some(Reason::BodyTimeout) => Code::BodyTimeout,
            Some(Reason::HeaderTooLarge) => Code::HeaderTooLarge,
            Some(Reason::TooManyRequests | Reason::Conflict) => Code::RateLimited,
            Some(Reason::ServiceUnavailable | Reason::Timeout | Reason::ServerTimeout) => Code::NoLeader,
            Some(Reason::InternalError | Reason::WebhookFailed) | None => Code::Internal,
            Some(Reason::BadRequest | Reason::NotAcceptable | Reason::UnsupportedMediaType) => Code::BadRequest,
        };
        if code == Code::Internal {
            // The cause is only for the log.
            super::log_cause(status);
            return Self::new(code, "internal error; the server's log has the cause under this request id");
        }

        let message = match &status.details {
            Some(details) if status.reason == Some(Reason::Invalid) && !details.causes.is_empty() => {
                details.causes.iter().map(describe_cause).collect::<Vec<_>>().join("; ")
            }
            _ => status.message.clone(),
        };
        let is_retryable = matches!(code, Code::NoLeader | Code::RateLimited);

        Self {
            details: cause.and_then(to_details),
            retry_after: is_retryable.then(|| status.retry_after_seconds().map_or(1, u64::from)),
            hint: is_retryable.then(|| "send the request again".to_owned()),
            ..Self::new(code, message)
        }
    }

    /// Returns a Status of Kubernetes with the same meaning.
    pub fn status(&self) -> Status {
        let reason = match self.code {
            Code::BadRequest => Reason::BadRequest,
            Code::ValidationFailed | Code::UnprocessableEntity => Reason::Invalid,
            Code::Unauthorized => Reason::Unauthorized,
            Code::Forbidden | Code::BudgetExceeded => Reason::Forbidden,
            Code::NotFound => Reason::NotFound,
            Code::MethodNotAllowed => Reason::MethodNotAllowed,
            Code::NameTaken => Reason::AlreadyExists,
            Code::Conflict
            | Code::PodCidrExhausted
            | Code::IdempotencyKeyReused
            | Code::ManagedByKubernetes
            | Code::BuiltIn => Reason::Conflict,
            Code::PayloadTooLarge => Reason::RequestEntityTooLarge,
            Code::BodyTimeout => Reason::BodyTimeout,
            Code::HeaderTooLarge => Reason::HeaderTooLarge,
            Code::RateLimited => Reason::TooManyRequests,
            Code::Internal => Reason::InternalError,
            Code::NoLeader => Reason::ServiceUnavailable,
        };
        Status::new(reason, self.message.clone())
    }

    #[must_use]
    pub fn into_response(self, request_id: &str) -> Response<Body> {
        let (status, code) = self.code.parts();
        let envelope = json!(ErrorBody {
            error: self.message,
            error_code: code.to_owned(),
            request_id: request_id.to_owned(),
            details: self.details,
            retry_after: self.retry_after,
            hint: self.hint,
        });

        let mut response = Response::new(Body::from(envelope.to_string()));
        *response.status_mut() = status;

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(seconds) = self.retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.replayed {
            headers.insert(REPLAYED, HeaderValue::from_static("true"));
        }
        if let Some(Ok(allow)) = self.allow.map(|allow| HeaderValue::from_str(&allow)) {
            headers.insert(header::ALLOW, allow);
        }

        response
    }
}

/// Returns the field that a cause names, without `spec.`: the fields of a request body of the Quilt API are stored
/// under `spec`.
fn body_field(cause: &Cause) -> &str {
    cause.field.strip_prefix("spec.").unwrap_or(&cause.field)
}

fn describe_cause(cause: &Cause) -> String {
    if cause.field.is_empty() { cause.message.clone() } else { format!("{}: {}", body_field(cause), cause.message) }
}

/// Converts a cause into `details`, which name only the top-level field of the request body.
fn to_details(cause: &Cause) -> Option<ErrorDetails> {
    let path = body_field(cause);
    let field = path.split_once('[').map_or(path, |(field, _index)| field);
    (!field.is_empty()).then(|| ErrorDetails::new(field, &[&cause.message]))
}

#[cfg(test)]
mod tests {
    use quilt_objects::kinds::registry::registry;
    use quilt_values::field_error::{FieldError, Path};

    use super::*;
    use crate::http::problem::Problem;

    /// Errors about Kubernetes objects get the codes of the Quilt API and name the field. The cause of an internal
    /// error is not sent.
    #[test]
    fn envelopes_of_statuses() {
        let kind = registry().resource("quilt.sh", "v1", "workloads").expect("served");
        let replicas = Path::new("spec.replicas");
        let cases = [
            (Problem::invalid(kind, "w", &[FieldError::required(&replicas, "")]), "VALIDATION_FAILED", "replicas"),
            (Problem::invalid(kind, "w", &[FieldError::too_long(&replicas, 3)]), "VALIDATION_FAILED", "replicas"),
            (Problem::forbidden(kind, "w", "no"), "VALIDATION_FAILED", ""),
            (Problem::not_found(kind, "w"), "NOT_FOUND", ""),
            (Problem::too_large("the object", 3), "PAYLOAD_TOO_LARGE", ""),
            (Problem::unavailable("no leader"), "NO_LEADER", ""),
            (Problem::conflict(kind, "w", "busy"), "RATE_LIMITED", ""),
        ];

        for (problem, code, field) in cases {
            let envelope = problem.envelope();
            assert_eq!(envelope.code.word(), code, "{problem}");
            assert_eq!(envelope.details.unwrap_or_default().field, field, "{problem}");
            assert_eq!(envelope.retry_after.is_some(), envelope.hint.is_some());
        }

        let internal = Problem::internal("the secret cause").envelope();
        assert_eq!(internal.code, Code::Internal);
        assert!(!internal.message.contains("secret"));
    }
}
