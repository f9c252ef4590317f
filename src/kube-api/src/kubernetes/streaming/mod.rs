//! `pods/{name}/exec`, `attach` and `portforward`: the replica that received the request opens a connection to the Pod's
//! node, and then passes on the bytes of both. Their protocol is up to the client and the node, with the two
//! exceptions of [`Bridge`].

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

/// Longest text of a refusal by a node.
const REFUSAL_BYTES_MAX: usize = 64 << 10;
/// How long the client and the node may take to switch to their protocol.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Headers that clients and nodes agree on the protocol with. Nothing else is passed on: the others have credentials.
fn is_of_protocol(name: &HeaderName) -> bool {
    *name == UPGRADE || name.as_str().starts_with("sec-websocket-") || *name == spdy::PROTOCOL_HEADER
}

/// Browsers cannot set headers for a WebSocket, so that a client can also send its token as the name of a protocol.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// The header `Authorization` for a token that was sent as the name of a protocol.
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
        // As in upstream: a WebSocket begins with GET, but who may only read must not run commands.
        request.attributes = Attributes { verb: "create".into(), ..(*request.attributes).clone() }.into();
    }
    request.review(Operation::Connect, DryRun::Off, options(&request, subresource)?).await?;
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let pod = pod_location::pod(&request, &view)?;
    let wanted = if subresource == "portforward" { None } else { Some(wanted(&request)?) };
    let target = target(&request, subresource, wanted, &pod)?;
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
    if let Some((of_client, of_node)) = bridge.protocols() {
        match websocket::handshake(method, &request.headers, &[of_client]) {
            Ok(answer) => own_answer = Some(answer.map(Body::new)),
            Err(refusal) => return Ok(refusal.map(Body::new)),
        }
        ask = ask.method(Method::POST).header(UPGRADE, spdy::SPDY).header(spdy::PROTOCOL_HEADER, of_node);
    } else {
        ask = ask.method(method);
        for (name, value) in &passed_on(&request.headers) {
            ask = ask.header(name, value);
        }
    }
    let answer = node.send(&request.api.writer.outbound, ask).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return refused(&node, answer).await;
    }
    if let Some((_, of_node)) = bridge.protocols()
        && answer.headers().get(spdy::PROTOCOL_HEADER).is_none_or(|chosen| chosen != of_node)
    {
        return Err(node.refusal(answer.status(), &format!("its container runtime does not speak {of_node}")));
    }
    let response = own_answer.unwrap_or_else(|| switched(answer.headers()));
    // It also keeps the entry of the audit log open.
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

/// The query as the object that webhooks and policies get.
fn options(request: &KubeRequest, subresource: &str) -> Result<Value, Problem> {
    let kind = request.kind.subresource(subresource).map(|subresource| &subresource.kind.kind);
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    if subresource == "portforward" {
        let ports = request.query.all("ports").flat_map(|ports| ports.split(','));
        ports.filter_map(|port| port.parse::<u16>().ok()).for_each(|port| field::push(&mut options, &["ports"], port));
        return Ok(options);
    }
    for flag in ["stdin", "stdout", "stderr", "tty"] {
        field::set_or_remove(&mut options, &[flag], request.query.flag(flag)?.then_some(Value::Bool(true)));
    }
    field::set_or_remove(&mut options, &["container"], request.query.get("container").map(Value::from));
    if subresource == "exec" {
        field::set(&mut options, &["command"], request.query.all("command").collect::<Vec<_>>());
    }
    Ok(options)
}

/// The response for a client whose protocol the node has accepted with these headers.
fn switched(of_node: &HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().extend(passed_on(of_node));
    response
}

/// The streams that `exec` or `attach` asks for.
fn wanted(request: &KubeRequest) -> Result<Wanted, Problem> {
    let flag = |name| request.query.flag(name);
    let terminal = flag("tty")?;
    Ok(Wanted { stdin: flag("stdin")?, stdout: flag("stdout")?, stderr: flag("stderr")? && !terminal, terminal })
}

/// Path and query of the request to the node, as kubelets know them. With the uid, no other Pod of the same name can be
/// meant, whatever node the Node object leads to.
fn target(request: &KubeRequest, subresource: &str, wanted: Option<Wanted>, pod: &Value) -> Result<String, Problem> {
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
pub(super) fn without_token(value: &HeaderValue) -> Option<HeaderValue> {
    let Some(text) = value.to_str().ok().filter(|text| text.contains(TOKEN_PROTOCOL)) else {
        return Some(value.clone());
    };
    let kept: Vec<&str> = text.split(',').map(str::trim).filter(|name| !name.starts_with(TOKEN_PROTOCOL)).collect();
    if kept.is_empty() { None } else { HeaderValue::from_str(&kept.join(", ")).ok() }
}

/// The refusal of a node: clients show its text.
async fn refused(node: &KubeletEndpoint, answer: Response<hyper::body::Incoming>) -> Result<Response<Body>, Problem> {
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
