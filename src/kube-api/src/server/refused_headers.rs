//! Refuses requests with unsupported headers that must not be ignored, because the request would then do more than the
//! client asked for.
//!
//! Both APIs refuse headers that make a change conditional, such as `If-Match`. The Quilt API, this project's own REST
//! API, also refuses headers that impersonate another user.
//!
//! Other unsupported headers are ignored, as in upstream: `X-HTTP-Method-Override`, and the headers of an
//! authenticating proxy such as `X-Remote-User`, which are not trusted.

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use quilt_values::status::{Reason, Status};

use crate::access::authz::IMPERSONATE;
use crate::http::headers::{REQUEST_ID, request_id};
use crate::http::problem::{Code, Envelope, Problem};
use crate::kubernetes::accepts_aggregated_discovery;

const CONDITIONS: [&str; 3] = ["if-match", "if-none-match", "if-unmodified-since"];

/// Returns the error response to a request with such a header, or `None` for all other requests.
pub(super) fn refusal(request: &Request<Body>, is_kubernetes: bool) -> Option<Response<Body>> {
    let problem = check(request.method(), request.headers(), is_kubernetes)?;
    Some(if !is_kubernetes {
        refusal_of(&problem, request.headers())
    } else if accepts_aggregated_discovery(request.headers()) {
        problem.as_text()
    } else {
        problem.response()
    })
}

fn check(method: &Method, headers: &HeaderMap, is_kubernetes: bool) -> Option<Problem> {
    let impersonates = |name: &&HeaderName| !is_kubernetes && name.as_str().starts_with(IMPERSONATE);
    if let Some(name) = headers.keys().find(impersonates) {
        let message = format!(
            "the Quilt API does not support impersonation, nothing was done: use the credentials of that user, or the \
             Kubernetes API (header {name})"
        );
        let envelope = Envelope::new(Code::Forbidden, message.as_str());
        return Some(Problem::from(Status::new(Reason::Forbidden, message)).with_envelope(envelope));
    }

    if method.is_safe() {
        return None;
    }
    let condition = CONDITIONS.into_iter().find(|name| headers.contains_key(*name))?;
    Some(Problem::bad_request(format!(
        "the header {condition} is not supported on changes, so nothing was done: name the version in \
         metadata.resourceVersion, or for a deletion in preconditions.resourceVersion"
    )))
}

/// Returns the error response of the Quilt API for a request that was refused before it reached its route.
pub(super) fn refusal_of(problem: &Problem, headers: &HeaderMap) -> Response<Body> {
    let request_id = request_id(headers);
    let mut response = problem.envelope().into_response(&request_id);
    if let Ok(value) = HeaderValue::from_str(&request_id) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_codes_on_reads_and_on_changes() {
        let cases = [
            ("Impersonate-User", Some(403), Some(403)),
            ("impersonate-user", Some(403), Some(403)),
            ("IMPERSONATE-GROUP", Some(403), Some(403)),
            ("Impersonate-Uid", Some(403), Some(403)),
            ("Impersonate-Extra-scopes", Some(403), Some(403)),
            ("If-Match", None, Some(400)),
            ("If-None-Match", None, Some(400)),
            ("If-Unmodified-Since", None, Some(400)),
            ("X-Remote-User", None, None),
            ("X-Remote-Group", None, None),
            ("X-HTTP-Method-Override", None, None),
            ("If-Modified-Since", None, None),
        ];

        for (name, read, change) in cases {
            let headers = HeaderMap::from_iter([(
                name.parse::<HeaderName>().expect("a name"),
                HeaderValue::from_static("nobody"),
            )]);
            let code = |method| check(&method, &headers, false).map(|problem| problem.code());
            assert_eq!(code(Method::GET), read, "GET with {name}");
            let on_kubernetes = check(&Method::GET, &headers, true).map(|problem| problem.code());
            assert_eq!(on_kubernetes, None, "the Kubernetes API supports {name}, or ignores it");
            for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
                assert_eq!(code(method.clone()), change, "{method} with {name}");
            }
        }
    }
}
