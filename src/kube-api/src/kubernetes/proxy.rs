//! The subresource `proxy` of Pods, Services and Nodes: passes any HTTP request on to the target that the path names as
//! `[scheme:]name[:port]`.

use std::sync::Arc;

use axum::body::Body;
use http::header::{HOST, LOCATION};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use quilt_api_types::nodes::NodeEndpoint;
use quilt_objects::admission::review::Operation;
use quilt_objects::kinds::Kind;
use quilt_values::field;
use quilt_values::status::{Reason, Status};
use serde_json::{Value, json};

use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::http::route::ResourcePath;
use crate::kubernetes::forward::{self, Forward, answer_of, rest_of};
use crate::kubernetes::links;
use crate::kubernetes::request::KubeRequest;
use crate::outbound::allow::{HTTPS, authority};
use crate::outbound::{Delivery, Destination, KubeletEndpoint, Place, ServicePort, Tls, unreachable};
use crate::store::records;

const HTTP: u16 = 80;

pub(crate) fn is_asked(kind: &Kind, path: &ResourcePath) -> bool {
    path.subresource.as_deref() == Some("proxy") && !path.watch && kind.subresource("proxy").is_some()
}

/// The `[scheme:]name[:port]` in the path.
struct ProxyTarget<'a> {
    is_https: bool,
    name: &'a str,
    /// A number, or the name of a Service's port. Empty if the path names no port.
    port: &'a str,
}

impl<'a> ProxyTarget<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, name, port) = match text.split(':').collect::<Vec<_>>()[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme @ ("" | "http" | "https"), name, port] => (scheme, name, port),
            _ => return None,
        };
        (!name.is_empty()).then_some(Self { is_https: scheme == "https", name, port })
    }
}

pub(crate) async fn serve(
    mut request: KubeRequest,
    method: &Method,
    uri: &Uri,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let text = std::mem::take(&mut request.name);
    let rest = rest_of(&request, uri, if request.namespace.is_empty() { 5 } else { 7 });

    // The path up to `proxy`, as the client has written it.
    let whole = uri.path_and_query().map_or("", |whole| whole.as_str());
    let prefix = whole.strip_suffix(&rest).unwrap_or_default();

    let kind = &request.kind;
    let text = text.as_str();
    let rest = rest.as_str();
    let answer = |forward: Forward| async move {
        let mut response = pass_on(forward, kind, text, prefix, rest, method).await?;
        // A redirect to a path on the same server has to lead through the proxy too.
        let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
        let own = location.filter(|location| location.starts_with('/') && !location.starts_with("//"));
        if let Some(Ok(location)) = own.map(|location| HeaderValue::try_from(format!("{prefix}{location}"))) {
            response.headers_mut().insert(LOCATION, location);
        }

        Ok(links::rewrite(response, prefix).await)
    };
    forward::serve(request.common, method, body, answer).await
}

/// Sends the request to its target. `text` is the target as the path names it, `prefix` the path up to `proxy`, and
/// `rest` what follows, with the query.
async fn pass_on(
    mut forward: Forward,
    kind: &Arc<Kind>,
    text: &str,
    prefix: &str,
    rest: &str,
    method: &Method,
) -> Result<Response<Body>, Problem> {
    let invalid = || Problem::bad_request(format!("invalid {} request {text:?}", kind.singular));
    let named = ProxyTarget::parse(text).ok_or_else(invalid)?;

    let path = rest.split('?').next().unwrap_or_default();
    forward.request.name = named.name.to_owned();
    let options = json!({"kind": format!("{}ProxyOptions", kind.kind), "apiVersion": "v1", "path": path});
    let request = forward.request.clone().with_kind(Arc::clone(kind));
    request.review(Operation::Connect, DryRun::Off, options).await?;

    let api = forward.request.api.clone();
    let view = api.replica.own_view();
    let record = view.get(&request.key(named.name)?)?.ok_or_else(|| Problem::not_found(kind, named.name))?;
    let object = records::parse(&api.options.root_key, kind, &record)?;

    let target = if rest.starts_with('/') { rest.to_owned() } else { format!("/{rest}") };
    // A request without a slash after `proxy` is redirected, because the relative links of a page need that slash.
    if target != rest && matches!(*method, Method::GET | Method::HEAD) && forward.request.upgrade.is_none() {
        let moved = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(LOCATION, target.as_bytes());
        return moved.body(Body::empty()).map_err(|_| invalid());
    }

    let mut outgoing = forward.outgoing(&target)?;
    let header = |text: &str| HeaderValue::from_bytes(text.as_bytes()).map_err(|_| invalid());
    outgoing.headers_mut().insert("x-forwarded-uri", header(&format!("{prefix}{path}"))?);

    if kind.kind == "Node" {
        let node = KubeletEndpoint::for_node(&view, &forward.request.cluster.id, &object)?;
        drop(view);
        if let Some(path) = check_node(&node, &named, forward.request.cluster.id.as_str(), path)? {
            *outgoing.uri_mut() = path.parse().map_err(|_| invalid())?;
        }
        let (parts, body) = outgoing.into_parts();
        let mut request = Request::builder().method(parts.method).uri(parts.uri);
        request.headers_mut().ok_or_else(invalid)?.extend(parts.headers);
        return forward.respond(answer_of(node.exchange(&api.writer.outbound, request, body)).await?);
    }

    drop(view);
    let namespace = forward.request.namespace.clone();
    let (place, host) = if kind.kind == "Pod" {
        let port = pod_port(&object, &named).ok_or_else(invalid)?;
        let host = authority(field::text_or_empty(&object, &["status", "podIP"]), port);
        (Place::Pod { namespace, name: named.name.to_owned(), port }, host)
    } else {
        let service = ServicePort { port: service_port(&object, &named)?, name: named.name.to_owned(), namespace };
        let host = format!("{}.{}.svc:{}", service.name, service.namespace, service.port);
        (Place::Service(service), host)
    };

    outgoing.headers_mut().insert(HOST, header(&host)?);
    // As in upstream, the server's certificate is not verified, since nothing says which one it should have.
    let tls = named.is_https.then(|| Tls { name: "localhost".to_owned(), authorities: None, identity: None });
    let destination = Destination { cluster: forward.request.cluster.id.as_str(), place: &place, tls: tls.as_ref() };
    let delivery = Delivery::for_request(&outgoing);
    let answer = answer_of(destination.send(&api.writer.outbound, outgoing, delivery)).await?;
    forward.respond(answer)
}

/// Checks that a request to a node may be passed on. Returns the path to use instead, if it has to change.
///
/// Only a certificate from the cluster's CA proves that a node belongs to the cluster. An *agent*, this project's
/// alternative to the kubelet, has no such certificate: its Node names the hash of its certificate instead. Any tenant
/// can put the address of another tenant's agent into a Node, and could ask that agent for the logs of a Pod. So only a
/// few paths are passed on to a node without such a certificate. Except for `/healthz`, these paths get the prefix
/// `/clusters/ID` with this cluster's id, so that the agents of other clusters refuse them.
fn check_node(
    node: &KubeletEndpoint,
    named: &ProxyTarget<'_>,
    cluster: &str,
    path: &str,
) -> Result<Option<String>, Problem> {
    // Port 10250, the usual port of kubelets, always stands for the node's port, because clients name it without
    // reading the Node.
    if !["", "10250"].contains(&named.port) && named.port.parse() != Ok(node.port()) {
        return Err(Problem::bad_request(format!("only port {} of node {:?} is served", node.port(), named.name)));
    }

    if !node.is_pinned() || path == "/healthz" {
        return Ok(None);
    }
    if node.is_kubelet() || NodeEndpoint::at(path).is_none() {
        let message = "the proxy serves only /healthz, /configz, /pods, /stats/summary and the metrics of \
            agents, and only /healthz of kubelets without a certificate of their cluster";
        return Err(Status::new(Reason::NotFound, message).into());
    }

    Ok(Some(format!("/clusters/{cluster}{path}")))
}

/// Returns the port that the path names, or else the first port of the containers, or else the default port of the
/// scheme.
fn pod_port(pod: &Value, named: &ProxyTarget<'_>) -> Option<u16> {
    if !named.port.is_empty() {
        return named.port.parse().ok().filter(|port| *port > 0);
    }

    let containers = field::items(pod, &["spec", "containers"]);
    match containers.iter().find_map(|container| field::items(container, &["ports"]).first()) {
        Some(first) => field::int(first, &["containerPort"])?.try_into().ok(),
        None => Some(if named.is_https { HTTPS } else { HTTP }),
    }
}

fn service_port(service: &Value, named: &ProxyTarget<'_>) -> Result<u16, Problem> {
    let no_endpoints = || unreachable(format!("no endpoints available for service {:?}", named.name));
    // Refuse Services of type ExternalName. The control plane may be configured to allow calls of webhooks at the
    // external host, but arbitrary requests must not reach that host.
    if field::text(service, &["spec", "type"]) == Some("ExternalName") {
        return Err(no_endpoints());
    }

    let by_name = || {
        let mut ports = field::items(service, &["spec", "ports"]).iter();
        let port = ports.find(|port| field::text_or_empty(port, &["name"]) == named.port)?;
        field::int(port, &["port"])?.try_into().ok()
    };
    named.port.parse().ok().or_else(by_name).ok_or_else(no_endpoints)
}
