//! Sends one HTTP request to a webhook, without a proxy or redirects, and with a limit on the size of the response.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;

use super::target::Target;
use crate::outbound::connect::read_message;
use crate::outbound::{Delivery, Destination, Outbound, Tls};

/// A response may have this many bytes, plus [`GROWTH`] times the length of the request.
const ANSWER_BYTES: usize = 64 << 10;
const GROWTH: usize = 4;

pub(super) enum Answer {
    Body(Vec<u8>),
    /// The webhook is busy, and names the time for the next attempt.
    Later {
        wait: Duration,
        why: String,
    },
}

pub(super) async fn post(outbound: &Outbound, cluster: &str, target: &Target, body: &Bytes) -> Result<Answer, String> {
    let request = Request::post(target.path_and_query())
        .header(HOST, target.authority())
        .header(USER_AGENT, concat!("quiltd/", env!("CARGO_PKG_VERSION")))
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, "application/json, */*")
        .body(body.clone())
        .map_err(|error| error.to_string())?;

    let tls = Tls { name: target.host(), authorities: Some(target.authorities.clone()), identity: None };
    let destination = Destination { cluster, place: &target.place, tls: Some(&tls) };
    let response = destination.send(outbound, request, Delivery::Repeatable).await?;

    let status = response.status();
    let retry_after = retry_after(&response);
    let bytes_max = ANSWER_BYTES + GROWTH * body.len();
    if status.is_success() {
        let body = Limited::new(response.into_body(), bytes_max).collect().await;
        let body =
            body.map_err(|error| format!("the response was not received, or exceeds {bytes_max} bytes: {error}"))?;
        return Ok(Answer::Body(body.to_bytes().to_vec()));
    }

    let message = read_message(response.into_body()).await;
    let why = refusal(status, &message);
    let is_busy = status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error();
    match retry_after {
        Some(wait) if is_busy => Ok(Answer::Later { wait, why }),
        _ => Err(why),
    }
}

fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

/// Returns the message that Kubernetes gives for an error response.
fn refusal(status: StatusCode, message: &str) -> String {
    match status {
        StatusCode::NOT_FOUND => "the server could not find the requested resource".to_owned(),
        StatusCode::TOO_MANY_REQUESTS => {
            "the server has received too many requests and has asked us to try again later".to_owned()
        }
        StatusCode::SERVICE_UNAVAILABLE => "the server is currently unable to handle the request".to_owned(),
        _ if status.is_server_error() => {
            format!("an error on the server ({:?}) has prevented the request from succeeding", message.trim())
        }
        _ if status.is_redirection() => format!("the server responded with {status}, but redirects are not followed"),
        _ => {
            format!("the server responded with the status code {} but did not return more information", status.as_u16())
        }
    }
}
