//! Reads the query parameters that several routes share.

use quilt_api_types::agents::{TIMEOUT_SECS_MAX, WAIT_SECS_MAX};
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::http::problem::{Code, Problem};

use crate::response::refuse::{self, clip};

/// The value of a query parameter, without decoding: no valid value needs escapes.
pub(crate) fn query_value<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| match pair.split_once('=') {
        Some((key, value)) => (key == name).then_some(value),
        None => (pair == name).then_some(""),
    })
}

/// For how long a poll may wait for a change.
pub(crate) fn wait_secs(query: &str) -> Result<u64, Problem> {
    let wait = read_seconds(query, "wait_secs", WAIT_SECS_MAX)?;
    Ok(read_seconds(query, "timeout_secs", TIMEOUT_SECS_MAX)?.or(wait).unwrap_or(0))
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
