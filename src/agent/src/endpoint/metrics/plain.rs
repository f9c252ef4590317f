//! The server for `--metrics-listen`: it serves `/metrics` over plain HTTP, without credentials.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{encode, refuse, respond};

/// The limit of open connections. Further ones wait, so that they take no file descriptors from the rest of the
/// process.
const CONNECTIONS_MAX: usize = 32;
/// The time limit for a connection, which serves one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves the metrics that `collect` returns, until the future is dropped.
pub async fn serve_plain(listener: TcpListener, collect: impl Fn() -> Registry + Send + Sync + 'static) {
    let collect = Arc::new(collect);
    let mut connections = JoinSet::new();

    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }

        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };

        let collect = Arc::clone(&collect);
        let service = service_fn(move |request| std::future::ready(Ok::<_, Infallible>(answer(&request, &*collect))));
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
    }
}

fn answer(request: &Request<Incoming>, collect: &dyn Fn() -> Registry) -> Response<String> {
    if request.uri().path() != "/metrics" {
        return refuse(StatusCode::NOT_FOUND, "only /metrics is served on this port");
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut response = refuse(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed");
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return response;
    }

    respond(StatusCode::OK, prometheus_text::CONTENT_TYPE, encode(&collect()))
}
