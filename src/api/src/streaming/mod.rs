//! `pods/{name}/exec`, `attach` and `portforward`: the replica that received the request opens a connection to the Pod's
//! node, and then passes on the bytes of both. Their protocol is up to the client and the node.

mod relay;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use quilt_objects::place;
use quilt_objects::status::Status;
use reqwest::Url;
use serde_json::Value;

use crate::authz::Attributes;
use crate::pod_location;
use crate::problem::Problem;
use crate::query::ReadAt;
use crate::request::KubeRequest;
use crate::streaming::relay::Relay;

/// Open connections of one tenant, and of all of them, on this replica.
const OF_TENANT_MAX: u32 = 256;
const OF_ALL_MAX: u32 = 1_024;
/// Longest text of a refusal by a node.
const REFUSAL_BYTES_MAX: usize = 64 << 10;

/// The flags of `exec` and `attach`, and their names on a node.
const FLAGS: [(&str, &str); 4] = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];

/// Headers that clients and nodes agree on the protocol with. Nothing else is passed on: the others have credentials.
fn is_of_protocol(name: &HeaderName) -> bool {
    *name == UPGRADE || name.as_str().starts_with("sec-websocket-") || *name == "x-stream-protocol-version"
}

/// Browsers cannot set headers for a WebSocket, so that a client can also send its token as the name of a protocol.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// The header `Authorization` for a token that was sent as the name of a protocol.
pub(crate) fn token_of_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    if headers.contains_key(AUTHORIZATION) || !headers.contains_key(UPGRADE) {
        return None;
    }
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|list| list.to_str().ok());
    let encoded = lists.flat_map(|list| list.split(',')).find_map(|name| name.trim().strip_prefix(TOKEN_PROTOCOL))?;
    let token = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let mut value = HeaderValue::from_bytes(&[&b"Bearer "[..], &token].concat()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

pub(crate) async fn connect(
    request: &KubeRequest,
    subresource: &str,
    method: &Method,
) -> Result<Response<Body>, Problem> {
    let mut request = request.clone();
    if *method == Method::GET {
        request.view(ReadAt::Latest).await?;
        // As in upstream: a WebSocket begins with GET, but who may only read must not run commands.
        request.attributes = Attributes { verb: "create".into(), ..(*request.attributes).clone() }.into();
    }
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let pod = pod_location::pod(&request, &view)?;
    let target = target(&request, subresource, &pod)?;
    let node = pod_location::node(&request, &view, &pod)?;
    let at = view.revision();
    drop(view);
    let Some(client) = request.upgrade.take() else {
        return Err(Problem::bad_request("Upgrade request required"));
    };
    let streams = &request.api.streams;
    let (tenant, all) = (authorized.cluster.tenant_id.as_str().into(), "".into());
    let open = streams.open(&tenant, OF_TENANT_MAX).zip(streams.open(&all, OF_ALL_MAX));
    let open = open.ok_or_else(|| {
        let message = "too many connections to Pods are open on this replica: close some, or use another replica";
        Problem::from(Status::too_many_requests(message, 10))
    })?;
    let mut ask = Request::builder().method(method).uri(target).header(CONNECTION, "Upgrade");
    for (name, value) in &passed_on(&request.headers) {
        ask = ask.header(name, value);
    }
    let answer = node.send(&request.api, ask).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return refused(node.name(), answer).await;
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().extend(passed_on(answer.headers()));
    tokio::spawn(Relay::new(request, authorized, at, open).run(client, hyper::upgrade::on(answer)));
    Ok(response)
}

/// Path and query of the request to the node, as kubelets know them. With the uid, no other Pod of the same name can be
/// meant, whatever node the Node object leads to.
fn target(request: &KubeRequest, subresource: &str, pod: &Value) -> Result<String, Problem> {
    let place = format!("{}/{}/{}", request.namespace, request.name, place::text_or_empty(pod, &["metadata", "uid"]));
    let mut query: Vec<(&str, String)> = Vec::new();
    let path = if subresource == "portforward" {
        let ports: Vec<&str> = request.query.all("ports").collect();
        if !ports.is_empty() {
            query.push(("port", ports.join(",")));
        }
        format!("/portForward/{place}")
    } else {
        let container = pod_location::container(request, pod)?;
        for (name, on_node) in FLAGS {
            if request.query.flag(name)? {
                query.push((on_node, "1".into()));
            }
        }
        if subresource == "exec" {
            query.extend(request.query.all("command").map(|argument| ("command", argument.to_owned())));
        }
        format!("/{subresource}/{place}/{container}")
    };
    // The host is not used.
    let url = Url::parse_with_params(&format!("https://node{path}"), query);
    let url = url.map_err(|error| Problem::bad_request(error.to_string()))?;
    let query = url.query().filter(|query| !query.is_empty());
    Ok(query.map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}

fn passed_on(headers: &HeaderMap) -> HeaderMap {
    let of_protocol = headers.iter().filter(|(name, _)| is_of_protocol(name));
    let passed = of_protocol.filter_map(|(name, value)| Some((name.clone(), without_token(value)?)));
    let mut all = HeaderMap::new();
    for (name, value) in passed {
        all.append(name, value);
    }
    all
}

/// The protocols that a header lists, without tokens; `None` if there are no others.
fn without_token(value: &HeaderValue) -> Option<HeaderValue> {
    let Some(text) = value.to_str().ok().filter(|text| text.contains(TOKEN_PROTOCOL)) else {
        return Some(value.clone());
    };
    let kept: Vec<&str> = text.split(',').map(str::trim).filter(|name| !name.starts_with(TOKEN_PROTOCOL)).collect();
    if kept.is_empty() { None } else { HeaderValue::from_str(&kept.join(", ")).ok() }
}

/// The refusal of a node: clients show its text.
async fn refused(node: &str, answer: Response<hyper::body::Incoming>) -> Result<Response<Body>, Problem> {
    let (parts, body) = answer.into_parts();
    let text = axum::body::to_bytes(Body::new(body), REFUSAL_BYTES_MAX).await.unwrap_or_default();
    if matches!(parts.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) || parts.status.as_u16() < 400 {
        let text = String::from_utf8_lossy(&text);
        return Err(Problem::unavailable(format!("node {node:?} answered {}: {}", parts.status, text.trim())));
    }
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = parts.status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Credentials stay here, also the one in the list of protocols.
    #[test]
    fn only_headers_of_the_protocol_are_passed_on() {
        let sent = [
            ("authorization", "Bearer secret"),
            ("cookie", "secret"),
            ("x-api-key", "secret"),
            ("impersonate-user", "ann"),
            ("upgrade", "websocket"),
            ("sec-websocket-key", "k"),
            ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.c2VjcmV0, v5.channel.k8s.io"),
            ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.c2VjcmV0"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
            ("x-stream-protocol-version", "v3.channel.k8s.io"),
        ];
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(name, HeaderValue::from_static(value));
        }
        assert_eq!(token_of_protocol(&headers), None, "there is a header for it");
        headers.remove("authorization");
        assert_eq!(token_of_protocol(&headers).expect("a token"), "Bearer secret");
        let passed = passed_on(&headers);
        let passed: Vec<(&str, &str)> =
            passed.iter().map(|(name, value)| (name.as_str(), value.to_str().expect("text"))).collect();
        let protocols: Vec<&str> = passed.iter().map(|(_, value)| *value).collect();
        assert_eq!(passed.len(), 5, "{passed:?}");
        for value in ["websocket", "k", "v5.channel.k8s.io", "v4.channel.k8s.io", "v3.channel.k8s.io"] {
            assert!(protocols.contains(&value), "{value}: {passed:?}");
        }
    }
}
