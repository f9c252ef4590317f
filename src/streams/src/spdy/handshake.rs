//! The HTTP upgrade to SPDY, which also negotiates the protocol that the streams carry.

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;

use crate::{Answer, refusal};

/// The value of the header `Upgrade`.
pub const SPDY: &str = "SPDY/3.1";
/// Clients list the protocols that they know, the best one first. The answer names one of them.
pub const PROTOCOL_HEADER: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// Returns the response to a request for SPDY, and the first of the client's protocols that is among `known`. A client
/// that lists no protocol gets the last of `known`.
///
/// # Errors
/// The response that refuses the upgrade.
pub fn handshake<'a>(headers: &HeaderMap, known: &[&'a str]) -> Result<(Answer, &'a str), Answer> {
    let is_spdy = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(SPDY.as_bytes());
    if !headers.get(UPGRADE).is_some_and(is_spdy) {
        let text = format!("unable to upgrade: only {SPDY} and websocket are supported");
        return Err(refusal(StatusCode::BAD_REQUEST, &text));
    }

    let lists = headers.get_all(PROTOCOL_HEADER).iter().filter_map(|value| value.to_str().ok());
    let asked: Vec<&str> = lists.flat_map(|list| list.split(',')).map(str::trim).collect();
    let Some(protocol) = choose(&asked, known) else {
        let asked = asked.join(" ");
        let known = known.join(" ");
        let text = format!(
            "unable to upgrade: unable to negotiate protocol: client supports [{asked}], server accepts [{known}]"
        );
        return Err(refusal(StatusCode::FORBIDDEN, &text));
    };

    let mut answer = Response::new(Full::default());
    *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in [(CONNECTION, "Upgrade"), (UPGRADE, SPDY), (PROTOCOL_HEADER, protocol)] {
        let value = HeaderValue::from_str(value);
        let value = value.map_err(|_invalid| refusal(StatusCode::BAD_REQUEST, "invalid header"))?;
        answer.headers_mut().insert(name, value);
    }
    Ok((answer, protocol))
}

fn choose<'a>(asked: &[&str], known: &[&'a str]) -> Option<&'a str> {
    if asked.is_empty() {
        return known.last().copied();
    }
    asked.iter().find_map(|asked| known.iter().find(|known| *known == asked)).copied()
}

#[cfg(test)]
mod tests {
    use super::choose;

    #[test]
    fn the_client_prefers_and_the_server_knows() {
        let known = ["v4", "v3", "v1"];
        for (asked, expected) in
            [(&["v5", "v3", "v4"][..], Some("v3")), (&["v4", "v3"], Some("v4")), (&["v5"], None), (&[], Some("v1"))]
        {
            assert_eq!(choose(asked, &known), expected, "{asked:?}");
        }
    }
}
