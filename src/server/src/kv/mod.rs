//! The key-value API (`quilt.kv.v1`), a gRPC service that keeps plain keys and values in the replicated store. It is
//! off unless `--kv-api` is given, and every call needs an administrator's credential, an *admin key*.
//!
//! The API's keys have their own key range, which belongs to no cluster. So this API cannot access any Kubernetes
//! object, and the other APIs cannot access its keys.

mod codec;
mod credentials;
mod keyspace;
mod service;
#[cfg(test)]
mod tests;
mod watch;

#[allow(
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::nursery,
    unused_qualifications,
    elided_lifetimes_in_paths
)]
mod wire {
    tonic::include_proto!("quilt.kv.v1");
}

use axum::BoxError;
use axum::body::Body;
use axum::http::{Request, Response};
use futures::FutureExt;
use futures::future::Either;
use quilt_raft::Replica;
use tower::Service as _;

pub(crate) use credentials::Credentials;
pub(crate) use keyspace::GROUP;
use service::Service;
use wire::kv_server::KvServer;

const PATH_PREFIX: &str = "/quilt.kv.v1.Kv/";

/// The gRPC service with its check of credentials. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Kv {
    server: KvServer<Service>,
    credentials: Credentials,
}

impl Kv {
    pub(crate) fn new(replica: Replica, credentials: Credentials) -> Self {
        Self { server: KvServer::new(Service::new(replica)), credentials }
    }

    pub(crate) fn serves(path: &str) -> bool {
        path.starts_with(PATH_PREFIX)
    }

    /// Handles a request. The credentials are checked once, before the message is received.
    pub(crate) fn handle<B>(&self, request: Request<B>) -> impl Future<Output = Response<Body>> + Send + use<B>
    where
        B: http_body::Body + Send + 'static,
        B::Error: Into<BoxError> + Send + 'static,
    {
        let mut server = self.server.clone();
        if self.credentials.is_cached(request.headers()) {
            return Either::Left(server.call(request).map(|Ok(response)| response.map(Body::new)));
        }

        let credentials = self.credentials.clone();
        let checked = async move {
            if let Err(status) = credentials.check(request.headers()).await {
                return status.into_http();
            }
            let Ok(response) = server.call(request).await;
            response.map(Body::new)
        };
        Either::Right(checked.boxed())
    }
}
