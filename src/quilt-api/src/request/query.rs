//! Reads the query parameters that several routes share.

use http::request::Parts;
use quilt_api_types::agents::{PROXIED_WAIT_SECS_MAX, TIMEOUT_SECS_MAX, WAIT_SECS_MAX};
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::http::headers::is_proxied;
use quilt_kube_api::http::problem::{Code, Problem};

use crate::response::refuse::{self, clip};

/// Returns the value of a query parameter, without percent-decoding: no valid value needs escapes.
pub(crate) fn query_value<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| match pair.split_once('=') {
        Some((key, value)) => (key == name).then_some(value),
        None => (pair == name).then_some(""),
    })
}

/// Returns how long a long poll may wait for a change. `timeout_secs` overrides `wait_secs`.
///
/// Behind a reverse proxy the poll ends early, because the proxy would count its timeout as a failure of the replica.
pub(crate) fn wait_secs(request: &Parts) -> Result<u64, Problem> {
    let query = request.uri.query().unwrap_or_default();
    let wait = read_seconds(query, "wait_secs", WAIT_SECS_MAX)?;
    let timeout = read_seconds(query, "timeout_secs", TIMEOUT_SECS_MAX)?;

    let most = if is_proxied(request.version, &request.headers) { PROXIED_WAIT_SECS_MAX } else { TIMEOUT_SECS_MAX };
    Ok(timeout.or(wait).unwrap_or(0).min(most))
}

fn read_seconds(query: &str, name: &'static str, most: u64) -> Result<Option<u64>, Problem> {
    let Some(text) = query_value(query, name) else { return Ok(None) };

    let range = format!("an integer from 0 to {most}");
    match text.parse::<i64>() {
        Ok(secs) if secs >= 0 && secs.unsigned_abs() <= most => Ok(Some(secs.unsigned_abs())),
        Ok(secs) => Err(refuse::invalid(name, format!("{name} must be {range}"), &[&range], secs)),
        Err(_) => Err(refuse::with(Code::UnprocessableEntity, format!("{name} must be {range}"))
            .details(ErrorDetails::new(name, &[&range]).received(clip(text)))),
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Version};

    use super::*;

    #[test]
    fn polls_end_before_a_proxy_gives_up() {
        for (version, header, secs) in [
            (Version::HTTP_2, "accept", 300),
            (Version::HTTP_2, "x-forwarded-for", 45),
            (Version::HTTP_11, "accept", 45),
            (Version::HTTP_10, "accept", 45),
        ] {
            let request = Request::get("/?wait_secs=30&timeout_secs=300").version(version).header(header, "a");
            let (parts, ()) = request.body(()).expect("a request").into_parts();
            assert_eq!(wait_secs(&parts).ok(), Some(secs), "{version:?} {header}");
        }
    }
}
