//! Constructors for the errors of the Quilt API. Each returns a `Problem` whose *envelope* is the JSON body of the
//! error response: a code, a message, and optional details and a hint.

use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::{Code, Envelope, Problem};
pub(crate) use quilt_kube_api::store::leader::leader_failed;
use serde_json::Value;

/// An error with only a code and a message.
pub(crate) fn with(code: Code, message: impl Into<String>) -> Problem {
    from_envelope(Envelope::new(code, message))
}

fn from_envelope(envelope: Envelope) -> Problem {
    Problem::from(envelope.status()).with_envelope(envelope)
}

/// An error that was recorded for an earlier request with the same idempotency key.
pub(crate) fn replayed(envelope: Envelope) -> Problem {
    from_envelope(envelope)
}

/// The 401 for every missing or invalid credential. It is always the same, so that it reveals nothing. The server adds
/// a hint that depends only on the route.
pub(crate) fn unauthorized() -> Problem {
    with(Code::Unauthorized, "a valid credential is required")
}

/// The 403 for a key whose role is lower than the route needs.
pub(crate) fn role(own: Role, needed: Role) -> Problem {
    let message = format!("this key has the role {}, and this needs the role {}", own.name(), needed.name());
    with(Code::Forbidden, message).hint("use a key with that role; an owner of the tenant can make one")
}

/// Turns a 403 from the cluster's RBAC into the Quilt API's `FORBIDDEN`. Other errors pass unchanged.
pub(crate) fn by_roles(problem: Problem) -> Problem {
    if problem.code() == 403 { with(Code::Forbidden, problem.to_string()) } else { problem }
}

/// The 404 for an object that is absent, deleted or another tenant's. It is always the same, so that it reveals
/// nothing.
pub(crate) fn not_found(what: &str) -> Problem {
    from_envelope(Envelope::not_found(what))
}

/// The 400 for a field whose value is out of range.
pub(crate) fn invalid(
    field: &str,
    message: impl Into<String>,
    expected: &[&str],
    received: impl Into<Value>,
) -> Problem {
    with(Code::ValidationFailed, message).details(ErrorDetails::new(field, expected).received(received))
}

/// The 400 for a field whose value is none of the allowed `words`.
pub(crate) fn unknown_word(field: &str, words: &[&str], received: &str) -> Problem {
    invalid(field, format!("{field} must be one of {}", words.join(", ")), words, clip(received))
}

pub(crate) fn name_taken(what: &str, name: &str, hint: &str) -> Problem {
    with(Code::NameTaken, format!("{what} name '{name}' is already in use"))
        .details(ErrorDetails::new("name", &["an unused name"]).received(name))
        .hint(hint)
}

pub(crate) fn method_not_allowed(method: &str, allow: String) -> Problem {
    let details = Some(ErrorDetails::new("method", &allow.split(", ").collect::<Vec<_>>()).received(method));
    let message = format!("method {method} is not allowed; allowed methods: {allow}");
    from_envelope(Envelope { details, allow: Some(allow), ..Envelope::new(Code::MethodNotAllowed, message) })
}

/// The 500 for a bug or a failure of the server. `cause` is logged, not returned.
pub(crate) fn internal(cause: impl std::fmt::Display) -> Problem {
    Problem::internal(&cause.to_string())
}

/// The 503 for a write that lost against concurrent writes until its deadline. Nothing was applied.
pub(crate) fn contended() -> Problem {
    Problem::unavailable("other writes kept changing the same objects; nothing was changed")
}

pub(crate) fn too_large(what: &str, field: &str, bytes_max: usize, received: Value) -> Problem {
    let details = ErrorDetails::new(field, &[&format!("at most {bytes_max} bytes")]).received(received);
    with(Code::PayloadTooLarge, format!("{what} is larger than {bytes_max} bytes")).details(details)
}

/// Truncates a value for an error message.
pub(crate) fn clip(text: &str) -> String {
    if text.chars().count() <= 200 { text.into() } else { text.chars().take(200).chain(['…']).collect() }
}
