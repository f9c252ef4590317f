//! What the API asks the kubelet-compatible endpoints of nodes for.

mod metrics;
mod scrape;
mod usage;

use bytes::Bytes;
use http::Response;
use http::request::Builder;
use hyper::body::Incoming;

use crate::http::problem::Problem;
use crate::kubernetes::context::Api;
pub(crate) use crate::write::reach::{KubeletEndpoint, unreachable};

impl KubeletEndpoint {
    /// Sends a request without a body. The body of the response streams, and after a 101 the response has the connection.
    pub(crate) async fn send(&self, api: &Api, request: Builder) -> Result<Response<Incoming>, Problem> {
        self.exchange(&api.writer, request, Bytes::new()).await.map_err(unreachable)
    }
}
