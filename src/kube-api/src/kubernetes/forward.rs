//! [`Forward`]: passes a request on to a server in the cluster, for the subresource `proxy` and for aggregated APIs.
//! Responses are streamed, and connections can switch their protocol. The client's credentials are never passed on.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use quilt_proto::Revision;
use quilt_shares::{Claim, PoolSpec, Size, Unit};
use quilt_streams::{IDLE_TIMEOUT, relay};
use quilt_values::status::{Reason, Status};
use tokio::time::timeout;

use crate::access::Authorized;
use crate::access::authn::credential::{ADMIN_KEY_HEADER, API_KEY_HEADER};
use crate::access::authz::IMPERSONATE;
use crate::gate;
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::permission;
use crate::kubernetes::streaming::without_token;
use crate::outbound::aggregation::REMOTE_PREFIX;
use crate::outbound::unreachable;

pub(crate) const PROXIED: PoolSpec = PoolSpec {
    name: "proxied_requests",
    holds: "requests to servers in a cluster: `proxy` and aggregated APIs",
    unit: Unit::Count,
    size: Size { total: 4_608, share: 256, common: 256, reserve: 256 },
    beyond: "429",
};

/// How long a server may take to start its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The headers that apply to a single connection, which no proxy passes on.
const HOP_BY_HOP_HEADERS: [&str; 8] =
    ["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade", "expect"];
/// The client's credentials, and the headers that the replica sets itself.
const WITHHELD_HEADERS: [&str; 6] =
    ["authorization", "proxy-authorization", API_KEY_HEADER, ADMIN_KEY_HEADER, "host", "content-length"];

/// A request that is authorized and within the limits of its sender.
pub(crate) struct Forward {
    pub request: ClusterRequest,
    pub authorized: Authorized,
    /// The revision at which the request was authorized.
    at: Revision,
    method: Method,
    body: Bytes,
    /// Counts the request against the limit on open proxied requests, [`PROXIED`].
    open: Claim,
}

/// Authorizes a request, receives its body, and passes it to `answer`. The request does not count against the replica's
/// limit on concurrent requests, because a slow server would then keep the tenant's other requests waiting.
pub(crate) async fn serve<F: Future<Output = Result<Response<Body>, Problem>>>(
    request: ClusterRequest,
    method: &Method,
    body: Body,
    answer: impl FnOnce(Forward) -> F,
) -> Result<Response<Body>, Problem> {
    let forward = Box::pin(Forward::accept(request, method, body)).await?;
    if !method.is_safe() {
        gate::note_effect();
    }
    Box::pin(answer(forward)).await
}

/// Returns the path and the query exactly as the client has written them, without the prefix `/clusters/{id}` if there
/// is one, and without the next `count` segments of the path.
pub(crate) fn rest_of(request: &ClusterRequest, uri: &Uri, count: usize) -> String {
    let mut rest = uri.path();
    for _ in 0..count + request.cluster.prefix().matches('/').count() {
        rest = rest.trim_start_matches('/').trim_start_matches(|letter| letter != '/');
    }
    uri.query().map_or_else(|| rest.to_owned(), |query| format!("{rest}?{query}"))
}

impl Forward {
    async fn accept(request: ClusterRequest, method: &Method, body: Body) -> Result<Self, Problem> {
        let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
        let at = view.revision();
        drop(view);

        let open = request.api.proxied.try_take(&gate::holder(), 1)?;
        let body = request.read_body(body).await?;
        Ok(Self { request, authorized, at, method: method.clone(), body, open })
    }

    /// Builds the request for the server, with `target` as its path and query. It has no header `Host` yet.
    pub(crate) fn outgoing(&mut self, target: &str) -> Result<Request<Bytes>, Problem> {
        let outgoing = Request::builder().method(&self.method).uri(target).body(std::mem::take(&mut self.body));
        let mut outgoing = outgoing.map_err(|error| Problem::bad_request(error.to_string()))?;

        let headers = end_to_end(&self.request.headers, self.request.upgrade.is_some());
        for (name, value) in &headers {
            let text = name.as_str();
            let is_withheld =
                WITHHELD_HEADERS.contains(&text) || text.starts_with(REMOTE_PREFIX) || text.starts_with(IMPERSONATE);
            if !is_withheld && let Some(value) = without_token(value) {
                outgoing.headers_mut().append(name, value);
            }
        }
        Ok(outgoing)
    }

    /// Passes on the answer of a server, until the client loses its permission. A watch also ends when this replica
    /// shuts down or loses contact with the majority.
    pub(crate) fn respond(self, mut answer: Response<Incoming>) -> Result<Response<Body>, Problem> {
        let Self { mut request, authorized, at, open, .. } = self;
        let client = request.upgrade.take();
        let unavailable = request.api.unavailable();
        let is_watch = request.attributes.verb == "watch";

        let end = Box::pin(async move {
            let _open = open;
            tokio::select! {
                _refusal = permission::lost(request, authorized, at) => {}
                () = unavailable, if is_watch => {}
            }
        });

        let status = answer.status();
        let headers = end_to_end(answer.headers(), status == StatusCode::SWITCHING_PROTOCOLS);
        let body = if status == StatusCode::SWITCHING_PROTOCOLS {
            let client = client.ok_or_else(|| unreachable("the server has switched its protocol unasked".into()))?;
            let both = futures::future::try_join(client, hyper::upgrade::on(&mut answer));
            tokio::spawn(async move {
                let Ok(Ok((client, server))) = timeout(RESPONSE_TIMEOUT, both).await else { return };
                tokio::select! {
                    () = relay(TokioIo::new(client), TokioIo::new(server), IDLE_TIMEOUT, |_| ()) => {}
                    () = end => {}
                }
            });
            Body::empty()
        } else {
            Body::from_stream(Body::new(answer.into_body()).into_data_stream().take_until(end))
        };

        let mut response = Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Ok(response)
    }
}

/// Waits for the start of a server's response.
pub(crate) async fn answer_of(
    sent: impl Future<Output = Result<Response<Incoming>, String>>,
) -> Result<Response<Incoming>, Problem> {
    match timeout(RESPONSE_TIMEOUT, Box::pin(sent)).await {
        Ok(answer) => answer.map_err(|why| unreachable(format!("error trying to reach service: {why}"))),
        Err(_) => Err(Status::new(Reason::Timeout, "the server did not start its response in time").into()),
    }
}

/// Returns the end-to-end headers, which a proxy passes on.
fn end_to_end(headers: &HeaderMap, is_upgrade: bool) -> HeaderMap {
    let mut passed = headers.clone();
    let named = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    for name in named.flat_map(|names| names.split(',')).map(str::trim).chain(HOP_BY_HOP_HEADERS) {
        passed.remove(name);
    }

    if is_upgrade && let Some(protocol) = headers.get(UPGRADE) {
        passed.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        passed.insert(UPGRADE, protocol.clone());
    }
    passed
}
