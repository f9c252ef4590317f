//! The subresources `exec`, `attach` and `portforward` of Pods.
//!
//! The replica that received the request opens a connection to the Pod's node, and then relays the bytes in both
//! directions. The client and the node negotiate their protocol themselves, unless the client uses one of the two
//! WebSocket subprotocols of `kubectl` and the node runs a kubelet. Then [`Bridge`] translates to SPDY.

mod bridge;
pub(super) mod feed;

use std::time::Duration;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use quilt_objects::admission::review::Operation;
use quilt_shares::{PoolSpec, Size, Unit};
use quilt_streams::{Wanted, spdy, websocket};
use quilt_values::field;
use quilt_values::status::Status;
use reqwest::Url;
use serde_json::{Value, json};

use crate::access::authz::Attributes;
use crate::gate;
use crate::http::problem::Problem;
use crate::http::query::{DryRun, ReadAt};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::streaming::bridge::Bridge;
use crate::kubernetes::{permission, pod_location};
use crate::outbound::KubeletEndpoint;

pub(crate) const STREAMS: PoolSpec = PoolSpec {
    name: "streams",
    holds: "connections to containers: `exec`, `attach` and port forwarding",
    unit: Unit::Count,
    size: Size { total: 1_920, share: 64, common: 768, reserve: 128 },
    beyond: "429",
};

/// The most bytes that are read of a node's refusal.
const REFUSAL_BYTES_MAX: usize = 64 << 10;
/// How long the client and the node may take to switch to their protocol.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether clients and nodes negotiate their protocol with this header. No other header is passed on, since others may
/// hold credentials.
fn is_protocol_header(name: &HeaderName) -> bool {
    *name == UPGRADE || name.as_str().starts_with("sec-websocket-") || *name == spdy::PROTOCOL_HEADER
}

/// Browsers cannot set headers for a WebSocket, so a client can also send its token as the name of a subprotocol with
/// this prefix.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// Returns the header `Authorization` for a token that was sent as the name of a subprotocol.
pub(crate) fn token_of_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    if headers.contains_key(AUTHORIZATION) || !headers.contains_key(UPGRADE) {
        return None;
    }

    let encoded = websocket::offered(headers).find_map(|name| name.strip_prefix(TOKEN_PROTOCOL))?;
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
        // Require the verb `create` as well, as upstream does: a WebSocket begins with GET, but a client who may only
        // read must not run commands.
        request.attributes = Attributes { verb: "create".into(), ..(*request.attributes).clone() }.into();
    }
    request.review(Operation::Connect, DryRun::Off, build_review_options(&request, subresource)?).await?;

    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let pod = pod_location::pod(&request, &view)?;
    let wanted = if subresource == "portforward" { None } else { Some(read_wanted_streams(&request)?) };
    let target = build_node_path(&request, subresource, wanted, &pod)?;
    let node = pod_location::node(&request, &view, &pod)?;
    let at = view.revision();
    drop(view);

    let Some(client) = request.upgrade.take() else {
        return Err(Problem::bad_request("Upgrade request required"));
    };
    let refuse = |full| Status::too_many_requests(format!("{full}: close some connections to Pods"), 10);
    let open = request.api.streams.try_take(&gate::holder(), 1).map_err(refuse)?;

    let bridge = if node.is_kubelet() { Bridge::to_kubelet(&request.headers, wanted) } else { Bridge::Bytes };
    let mut ask = Request::builder().uri(target).header(CONNECTION, "Upgrade");
    let mut own_answer = None;
    if let Some((client_protocol, node_protocol)) = bridge.protocols() {
        match websocket::handshake(method, &request.headers, &[client_protocol]) {
            Ok(answer) => own_answer = Some(answer.map(Body::new)),
            Err(refusal) => return Ok(refusal.map(Body::new)),
        }
        ask = ask.method(Method::POST).header(UPGRADE, spdy::SPDY).header(spdy::PROTOCOL_HEADER, node_protocol);
    } else {
        ask = ask.method(method);
        for (name, value) in &copy_protocol_headers(&request.headers) {
            ask = ask.header(name, value);
        }
    }

    let answer = node.send(&request.api.writer.outbound, ask).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return relay_refusal(&node, answer).await;
    }
    if let Some((_, node_protocol)) = bridge.protocols()
        && answer.headers().get(spdy::PROTOCOL_HEADER).is_none_or(|chosen| chosen != node_protocol)
    {
        return Err(node.refusal(answer.status(), &format!("its container runtime does not speak {node_protocol}")));
    }

    let response = own_answer.unwrap_or_else(|| build_switch_response(answer.headers()));
    // `lost` completes when the client loses its permission. Until it is dropped, it also keeps the request's entry in
    // the audit log open.
    let lost = Box::pin(permission::lost(request.common, authorized, at));
    tokio::spawn(async move {
        let _open = open;
        let both = futures::future::try_join(client, hyper::upgrade::on(answer));
        let Ok(Ok((client, node))) = tokio::time::timeout(SWITCH_TIMEOUT, both).await else { return };
        tokio::select! {
            () = bridge.run(TokioIo::new(client), TokioIo::new(node)) => {}
            _refusal = lost => {}
        }
    });

    Ok(response)
}

/// Returns the query as the options object that admission webhooks and policies get, such as `PodExecOptions`.
fn build_review_options(request: &KubeRequest, subresource: &str) -> Result<Value, Problem> {
    let kind = request.kind.subresource(subresource).map(|subresource| &subresource.kind.kind);
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    if subresource == "portforward" {
        let ports = request.query.all("ports").flat_map(|ports| ports.split(','));
        for port in ports.filter_map(|port| port.parse::<u16>().ok()) {
            field::push(&mut options, &["ports"], port);
        }
        return Ok(options);
    }

    for flag in ["stdin", "stdout", "stderr", "tty"] {
        if request.query.flag(flag)? {
            field::set(&mut options, &[flag], true);
        }
    }

    field::set_or_remove(&mut options, &["container"], request.query.get("container").map(Value::from));
    if subresource == "exec" {
        field::set(&mut options, &["command"], request.query.all("command").collect::<Vec<_>>());
    }
    Ok(options)
}

/// Returns the 101 for a client whose protocol the node has accepted with these headers.
fn build_switch_response(node_headers: &HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().extend(copy_protocol_headers(node_headers));
    response
}

/// Returns the streams that `exec` or `attach` asks for.
fn read_wanted_streams(request: &KubeRequest) -> Result<Wanted, Problem> {
    let flag = |name| request.query.flag(name);
    let terminal = flag("tty")?;
    Ok(Wanted { stdin: flag("stdin")?, stdout: flag("stdout")?, stderr: flag("stderr")? && !terminal, terminal })
}

/// Returns the path and query of the request to the node, in the format of kubelets.
///
/// The path has the Pod's uid, because the Node object may point to a host of another cluster. A Quilt agent (this
/// project's alternative to the kubelet) on that host then does not serve its own Pod of the same name.
fn build_node_path(
    request: &KubeRequest,
    subresource: &str,
    wanted: Option<Wanted>,
    pod: &Value,
) -> Result<String, Problem> {
    let place = format!("{}/{}/{}", request.namespace, request.name, field::text_or_empty(pod, &["metadata", "uid"]));
    let mut query: Vec<(&str, String)> = Vec::new();
    let path = if let Some(Wanted { stdin, stdout, stderr, terminal }) = wanted {
        let container = pod_location::container(request, pod)?;
        let flags = [("input", stdin), ("output", stdout), ("error", stderr), ("tty", terminal)];
        query.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| (name, "1".to_owned())));
        if subresource == "exec" {
            query.extend(request.query.all("command").map(|argument| ("command", argument.to_owned())));
        }
        format!("/{subresource}/{place}/{container}")
    } else {
        let ports: Vec<&str> = request.query.all("ports").collect();
        if !ports.is_empty() {
            query.push(("port", ports.join(",")));
        }
        format!("/portForward/{place}")
    };

    // The URL only serves to encode the query. Its host is not used.
    let url = Url::parse_with_params(&format!("https://node{path}"), query);
    let url = url.map_err(|error| Problem::bad_request(error.to_string()))?;
    let query = url.query().filter(|query| !query.is_empty());
    Ok(query.map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}

fn copy_protocol_headers(headers: &HeaderMap) -> HeaderMap {
    let protocol_headers = headers.iter().filter(|(name, _)| is_protocol_header(name));
    let passed = protocol_headers.filter_map(|(name, value)| Some((name.clone(), without_token(value)?)));
    let mut all = HeaderMap::new();
    for (name, value) in passed {
        all.append(name, value);
    }
    all
}

/// Removes tokens from a header that lists subprotocols. Returns `None` if nothing else is left.
pub(super) fn without_token(value: &HeaderValue) -> Option<HeaderValue> {
    let Some(text) = value.to_str().ok().filter(|text| text.contains(TOKEN_PROTOCOL)) else {
        return Some(value.clone());
    };

    let kept: Vec<&str> = text.split(',').map(str::trim).filter(|name| !name.starts_with(TOKEN_PROTOCOL)).collect();
    if kept.is_empty() { None } else { HeaderValue::from_str(&kept.join(", ")).ok() }
}

/// Turns a node's refusal into the response. Its text is kept, because clients show it.
async fn relay_refusal(
    node: &KubeletEndpoint,
    answer: Response<hyper::body::Incoming>,
) -> Result<Response<Body>, Problem> {
    let (parts, body) = answer.into_parts();
    let text = axum::body::to_bytes(Body::new(body), REFUSAL_BYTES_MAX).await.unwrap_or_default();
    if matches!(parts.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) || parts.status.as_u16() < 400 {
        return Err(node.refusal(parts.status, &String::from_utf8_lossy(&text)));
    }

    let mut response = Response::new(Body::from(text));
    *response.status_mut() = parts.status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No credential is passed on, not even the one in the list of subprotocols.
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

        let passed = copy_protocol_headers(&headers);
        let passed: Vec<(&str, &str)> =
            passed.iter().map(|(name, value)| (name.as_str(), value.to_str().expect("text"))).collect();
        let protocols: Vec<&str> = passed.iter().map(|(_, value)| *value).collect();
        assert_eq!(passed.len(), 5, "{passed:?}");
        for value in ["websocket", "k", "v5.channel.k8s.io", "v4.channel.k8s.io", "v3.channel.k8s.io"] {
            assert!(protocols.contains(&value), "{value}: {passed:?}");
        }
    }
}
