//! [`Problem`]: an error that a client gets. The Kubernetes API renders it as a `metav1.Status`, and the Quilt API,
//! quiltd's own REST API, as an [`Envelope`].

mod envelope;

use std::time::Instant;

use axum::body::Body;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use parking_lot::Mutex;
use quilt_api_types::service::ErrorDetails;
use quilt_objects::admission::review::Unanswered;
use quilt_objects::codec::convert::Unconverted;
use quilt_objects::kinds::Kind;
use quilt_raft::{DISK_RESERVE, DISK_RESERVE_BYTES, OverBudget, ProposeError, ReadError};
use quilt_shares::Full;
use quilt_shares::allowance::Exceeded;
use quilt_values::document::TOO_MANY_VALUES;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Reason, Resource, Status};

use crate::http::request_body::BodyError;
use crate::http::request_metrics::{admit_line, clip};

pub use envelope::{Code, Envelope, REPLAYED};

/// An error with which a write can end, while its transaction is built or while it is committed.
pub trait Refusal: From<ReadError> + From<ProposeError> {
    /// Whether a newer state could lead to another answer. The state of a replica may lag, so such a refusal is only
    /// sent after the check was repeated on a linearizable view.
    fn rests_on_state(&self) -> bool {
        true
    }
}

#[derive(Clone, Debug)]
pub struct Problem {
    status: Box<Status>,
    answerable: Answerable,
    /// The error body for the Quilt API. It is set only if it says more than can be derived from the Status.
    envelope: Option<Box<Envelope>>,
    /// Whether the field in the first cause of the Status is valid, but names an address or a port that is already
    /// taken.
    pub(crate) is_not_free: bool,
    is_disk_full: bool,
}

/// Whether the client may get a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answerable {
    Yes,
    /// The write may or may not take effect, so any response could be wrong. The connection is closed instead.
    No,
    /// The server first handles the request again from the start. The client gets the response only if the request
    /// still fails.
    AfterRetries,
}

/// Response extension: close the connection, or reset the HTTP/2 stream, instead of sending this response. The outcome
/// of the write is unknown.
#[derive(Clone, Copy, Debug)]
pub struct Abandon;

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.status.message)
    }
}

impl std::error::Error for Problem {}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        Self {
            status: Box::new(status),
            answerable: Answerable::Yes,
            envelope: None,
            is_not_free: false,
            is_disk_full: false,
        }
    }
}

impl Refusal for Problem {
    fn rests_on_state(&self) -> bool {
        match &self.envelope {
            // A webhook or an admission policy has refused the request. In a newer state, that webhook or policy may
            // have been deleted.
            None if self.status.decided.is_some() => true,
            // On a Quilt route even a 400 can depend on the state, because the route checks that values are in range
            // only after it has looked up the objects in the path.
            Some(envelope) => envelope.code.rests_on_state(),
            None => matches!(self.code(), 401 | 403 | 404 | 409 | 410 | 422 | 429),
        }
    }
}

impl Problem {
    pub fn code(&self) -> u16 {
        self.status.code()
    }

    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Whether the client may get a response at all.
    pub fn is_answerable(&self) -> bool {
        self.answerable != Answerable::No
    }

    /// Whether to start the request again instead of sending this error.
    pub fn is_retried(&self) -> bool {
        self.answerable == Answerable::AfterRetries
    }

    /// Whether a write was refused because the disk of a replica is nearly full.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Returns the error body for the Quilt API.
    pub fn envelope(&self) -> Envelope {
        self.envelope.as_deref().cloned().unwrap_or_else(|| Envelope::from_status(&self.status))
    }

    /// Sets the error body for the Quilt API.
    pub fn with_envelope(mut self, envelope: Envelope) -> Self {
        self.envelope = Some(Box::new(envelope));
        self
    }

    pub(crate) fn with_cause(mut self, reason: &str, message: &str, field: &str) -> Self {
        *self.status = self.status.clone().with_cause(reason, message, field);
        self
    }

    /// 400 Bad Request.
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Status::bad_request(message).into()
    }

    /// 401 Unauthorized.
    pub fn unauthorized() -> Self {
        Status::unauthorized().into()
    }

    /// 403 Forbidden.
    pub(crate) fn forbidden(kind: &Kind, name: &str, why: &str) -> Self {
        Status::forbidden(kind.into(), name, why).into()
    }

    /// 404 for an object.
    pub fn not_found(kind: &Kind, name: &str) -> Self {
        Status::not_found(kind.into(), name).into()
    }

    /// 404 for a path, resource or version that does not exist, and for another tenant's cluster. All these cases have
    /// the same message.
    pub(crate) fn no_such_path() -> Self {
        Status::no_resource().into()
    }

    /// 405 Method Not Allowed.
    pub fn method_not_allowed(kind: Option<&Kind>, verb: &str) -> Self {
        let resource = kind.map_or(Resource { group: "", plural: "", kind: "" }, Resource::from);
        Status::method_not_allowed(resource, verb).into()
    }

    /// 409 Conflict.
    pub(crate) fn conflict(kind: &Kind, name: &str, why: &str) -> Self {
        Status::conflict(kind.into(), name, why).into()
    }

    /// 409 for a custom resource whose definition changed while the request was served.
    pub(crate) fn definition_changed() -> Self {
        let status = Status::new(Reason::Conflict, "the definition of the resource keeps changing; please try again");
        Self { answerable: Answerable::AfterRetries, ..status.into() }
    }

    /// 409 for a resourceVersion that is not the current one.
    pub(crate) fn modified(kind: &Kind, name: &str) -> Self {
        Status::modified(kind.into(), name).into()
    }

    /// 410 for a resourceVersion that was compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Status::expired(message).into()
    }

    /// 413 for content that exceeds a size limit.
    pub fn too_large(what: &str, bytes_max: usize) -> Self {
        Status::too_large(&format!("{what} is larger than the limit of {bytes_max} bytes")).into()
    }

    /// 431 for a request header that exceeds the size limit.
    pub(crate) fn header_too_large(bytes_max: usize) -> Self {
        let message = format!("the header of the request is larger than the limit of {bytes_max} bytes");
        Status::new(Reason::HeaderTooLarge, message).into()
    }

    /// 415 Unsupported Media Type.
    pub(crate) fn unsupported_media_type(accepted: &[&str]) -> Self {
        Status::unsupported_media_type(accepted).into()
    }

    /// 422 for fields of an object.
    pub fn invalid(kind: &Kind, name: &str, errors: &[FieldError]) -> Self {
        Status::invalid(kind.into(), name, errors).into()
    }

    /// 422 for a query parameter.
    pub(crate) fn invalid_option(parameter: &str, why: &str) -> Self {
        let options = Resource { group: "meta.k8s.io", plural: "listoptions", kind: "ListOptions" };
        let path = Path::new(parameter);
        Status::invalid(options, "", &[FieldError::forbidden(&path, why)]).into()
    }

    /// 500: a bug, or corrupt data.
    pub fn internal(why: &str) -> Self {
        Status::internal(why).into()
    }

    /// 500: a webhook of the user failed.
    pub fn webhook(message: String) -> Self {
        Status::new(Reason::WebhookFailed, message).into()
    }

    /// 429: the queue of reads or writes is full.
    fn busy(limit: &str) -> Self {
        Status::too_many_requests(format!("the control plane is busy: limit {limit} is reached"), 1).into()
    }

    /// 429 for a nearly full disk. The Kubernetes API sends no `Retry-After`, because kubectl would then try ten times
    /// before it shows the cause.
    fn disk_full() -> Self {
        let message = format!(
            "the disk of a replica is nearly full: its last {} MiB, or two thirds of a small disk, are kept for deletions \
             and recovery; until a majority of the replicas has room again, new objects are refused and changes are \
             rationed (limit {DISK_RESERVE})",
            DISK_RESERVE_BYTES >> 20
        );

        let status = Status::new(Reason::TooManyRequests, message);
        let envelope = Envelope { retry_after: Some(30), ..Envelope::from_status(&status) };
        Self { is_disk_full: true, ..status.into() }.with_envelope(envelope)
    }

    /// The error for a write that exceeds its tenant's *budget*, the limits that an operator has set for the tenant:
    /// 429 if waiting helps, otherwise 403, as for a quota.
    fn over_budget(refusal: OverBudget) -> Self {
        let OverBudget { message, retry_after_secs } = refusal;
        if let Some(seconds) = retry_after_secs {
            return Status::too_many_requests(message, seconds).into();
        }

        let envelope = Envelope::new(Code::BudgetExceeded, message);
        Self::from(envelope.status()).with_envelope(envelope)
    }

    /// 503 Service Unavailable.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Status::unavailable(message).into()
    }

    /// 504 for a resourceVersion that this replica did not reach in time.
    pub(crate) fn version_ahead(asked: u64, current: u64) -> Self {
        Status::version_ahead(asked, current).into()
    }

    /// The error for a write that may or may not take effect. The client gets no response.
    pub fn unknown_outcome() -> Self {
        let status = Status::new(Reason::ServiceUnavailable, "the outcome of the write is unknown");
        Self {
            status: Box::new(status),
            answerable: Answerable::No,
            envelope: None,
            is_not_free: false,
            is_disk_full: false,
        }
    }

    /// Returns the `metav1.Status` as JSON.
    pub fn to_json(&self) -> String {
        self.status.to_json()
    }

    /// Returns a response with only the message, as plain text.
    pub(crate) fn as_text(&self) -> Response<Body> {
        let mut response = self.response();
        *response.body_mut() = Body::from(format!("{}\n", self.status.message));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    }

    /// Returns the response of the Kubernetes API. Also logs the cause of a 500.
    pub fn response(&self) -> Response<Body> {
        if self.code() == StatusCode::INTERNAL_SERVER_ERROR {
            log_shown_cause(&self.status);
        }

        let mut response = Response::new(Body::from(self.to_json()));
        *response.status_mut() = StatusCode::from_u16(self.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(seconds) = self.status.retry_after_seconds() {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }

        if !self.is_answerable() {
            response.extensions_mut().insert(Abandon);
        }
        response
    }
}

/// Logs the cause of a 500 that is also shown to the client. A tenant can provoke such errors at will, so the lines per
/// second are limited.
fn log_shown_cause(status: &Status) {
    static LOGGED: Mutex<Option<(Instant, u32)>> = Mutex::new(None);

    if admit_line(&LOGGED, Instant::now()) {
        log_cause(status);
    }
}

/// Logs why a request gets a 500. The span of the request adds its id.
fn log_cause(status: &Status) {
    // Log nothing if the request has exceeded its limit of memory or CPU time, because this error is then only a
    // consequence. The client gets the error about that limit instead.
    if quilt_shares::allowance::charge().is_err() {
        return;
    }

    if status.reason == Some(Reason::WebhookFailed) {
        // Log only the first part of the message, which names the webhook. The rest has its URL and its response, which
        // may quote a Secret.
        let cause = status.message.trim_start_matches("Internal error occurred: ");
        let cause = cause.split(": ").next().unwrap_or_default();
        tracing::warn!(cause = clip(cause), "a webhook failed");
    } else if status.decided.is_some() {
        // Do not log the message: the webhook has chosen it, and it may quote the values of a Secret.
        tracing::info!("a webhook denied the request with the code 500");
    } else {
        tracing::error!(cause = clip(&status.message), "internal error");
    }
}

/// The error means that a conversion webhook has not been called yet. Reads and writes call the webhook before they
/// need its result, so clients never see this error.
impl From<Unanswered> for Problem {
    fn from(error: Unanswered) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl From<Unconverted> for Problem {
    fn from(error: Unconverted) -> Self {
        Self::webhook(error.to_string())
    }
}

impl From<ProposeError> for Problem {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotApplied | ProposeError::NotLeader => {
                Self::unavailable("no leader within the deadline; the write was not applied and never will be")
            }
            // This replica stops before it knows whether the write was committed.
            ProposeError::Unknown | ProposeError::Stopped => Self::unknown_outcome(),
            ProposeError::Overloaded { limit } if limit == DISK_RESERVE => Self::disk_full(),
            ProposeError::Overloaded { limit } => Self::busy(limit),
            ProposeError::OverBudget(refusal) => Self::over_budget(*refusal),
            ProposeError::Exceeded(exceeded) => exceeded.into(),
            ProposeError::Invalid(message) => Status::too_large(&message).into(),
        }
    }
}

impl From<Exceeded> for Problem {
    fn from(exceeded: Exceeded) -> Self {
        Status::from(exceeded).into()
    }
}

impl From<Full> for Problem {
    fn from(full: Full) -> Self {
        Exceeded::Busy(full).into()
    }
}

impl From<BodyError> for Problem {
    fn from(error: BodyError) -> Self {
        let text = error.to_string();
        match error {
            BodyError::TooLarge { .. } => Status::too_large(&text),
            BodyError::TimedOut(_) => Status::new(Reason::BodyTimeout, text),
            BodyError::Busy(_) => Status::too_many_requests(text, 1),
            BodyError::Broken(_) => Status::bad_request(text),
        }
        .into()
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader => Self::unavailable("no leader within the deadline"),
            ReadError::Aside => Self::unavailable(error.to_string()),
            ReadError::Overloaded { limit: TOO_MANY_VALUES } => Status::too_large(TOO_MANY_VALUES).into(),
            ReadError::Overloaded { limit } => Self::busy(limit),
            ReadError::Exceeded(exceeded) => exceeded.into(),
            ReadError::Compacted { floor } => {
                Self::expired(format!("The resourceVersion is too old: history begins after {floor}"))
            }
            ReadError::Ahead { current } => {
                Status::timeout(&format!("this replica is at resourceVersion {current} and did not catch up")).into()
            }
            ReadError::Dropped => Self::no_such_path().with_envelope(Envelope::not_found("cluster")),
            ReadError::Storage(message) => Self::internal(&message),
            ReadError::Stopped => Self::unavailable("this replica is stopping"),
        }
    }
}

impl From<crate::http::negotiate::NotAcceptable> for Problem {
    fn from(_: crate::http::negotiate::NotAcceptable) -> Self {
        const SERVED: [&str; 3] =
            ["application/json", "application/yaml", "application/json;as=Table;v=v1;g=meta.k8s.io"];
        Status::not_acceptable(&SERVED).into()
    }
}

impl Problem {
    /// Sets the details in the error body of the Quilt API.
    pub fn details(self, details: ErrorDetails) -> Self {
        let envelope = Envelope { details: Some(details), ..self.envelope() };
        self.with_envelope(envelope)
    }

    /// Sets the hint in the error body of the Quilt API.
    pub fn hint(self, hint: impl Into<String>) -> Self {
        let envelope = Envelope { hint: Some(hint.into()), ..self.envelope() };
        self.with_envelope(envelope)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A write that was certainly not applied gets an error on which the client can retry. A write that may have been
    /// applied gets no response.
    #[test]
    fn writes_that_were_not_committed() {
        let lost = Problem::from(ProposeError::NotApplied).response();
        assert_eq!(lost.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(lost.extensions().get::<Abandon>().is_none());

        let busy = Problem::from(ProposeError::Overloaded { limit: "requests" }).response();
        assert_eq!(busy.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(busy.headers()[RETRY_AFTER], HeaderValue::from(1));

        let full = Problem::from(ProposeError::Overloaded { limit: DISK_RESERVE });
        assert!(full.is_disk_full());
        assert_eq!(full.code(), 429);
        assert_eq!(full.envelope().retry_after, Some(30));
        assert!(!full.response().headers().contains_key(RETRY_AFTER), "kubectl would wait in silence");

        let large = Problem::from(ProposeError::Invalid("the transaction is too large".into())).response();
        assert_eq!(large.status(), StatusCode::PAYLOAD_TOO_LARGE);

        for unknown in [ProposeError::Unknown, ProposeError::Stopped] {
            assert!(Problem::from(unknown).response().extensions().get::<Abandon>().is_some());
        }
    }

    /// When too many reads are waiting, the next one gets the same 429 as a write, with the name of the limit, and not
    /// the 503 that says there is no leader.
    #[test]
    fn too_many_reads_get_the_same_error_as_too_many_writes() {
        let read = Problem::from(ReadError::Overloaded { limit: "READS_MAX" });
        let write = Problem::from(ProposeError::Overloaded { limit: "READS_MAX" });
        assert_eq!(read.to_json(), write.to_json());
        assert_eq!(read.envelope(), write.envelope());

        let response = read.response();
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[RETRY_AFTER], HeaderValue::from(1));
        assert!(read.to_string().contains("limit READS_MAX"), "{read}");
        assert_eq!(Problem::from(ReadError::NoLeader).code(), 503);
    }
}
