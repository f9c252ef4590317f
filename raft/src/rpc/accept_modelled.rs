//! Accepts connections from peers on the simulation's network. In the simulation this module replaces the module
//! `accept`, which uses real sockets.

use std::sync::Arc;

use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use openraft::type_config::TypeConfigExt;
use tower::Service as _;

use super::{Service, control_server};
use crate::base::host::Handle;
use crate::base::peer::data_server::DataServer;
use crate::base::peer::snapshot_transfer_server::SnapshotTransferServer;
use crate::base::types::TypeConfig;
use crate::transport::connection::PEER_MESSAGE_BYTES_MAX;
use crate::transport::modelled::net::Accepts;
use crate::transport::modelled::{Listener, PeerId, PeerStream, Tls, call};

/// Adds the bytes of a request's body to the count of bytes received from the request's sender. Outside the simulation
/// these bytes are counted on the socket.
fn count_received(service: &Service, request: http::Request<tonic::body::Body>) -> http::Request<tonic::body::Body> {
    let link = service.peers.link(request.extensions().get::<PeerId>().map_or(0, |peer| peer.0));
    request.map(|body| {
        tonic::body::Body::new(body.map_frame(move |frame| {
            link.note_received(frame.data_ref().map_or(0, bytes::Bytes::len), TypeConfig::now());
            frame
        }))
    })
}

struct Serving(Arc<Service>);

impl Accepts for Serving {
    fn control(&self, stream: PeerStream) -> BoxFuture<'static, ()> {
        Box::pin(control_server::serve(Arc::clone(&self.0), stream))
    }

    fn call(&self, request: http::Request<tonic::body::Body>) -> BoxFuture<'static, call::Response> {
        let service = Arc::clone(&self.0);
        Box::pin(async move {
            let answered = if request.uri().path().starts_with("/quilt.peer.v1.Data/") {
                let request = count_received(&service, request);
                let mut server = DataServer::from_arc(service)
                    .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
                server.call(request).await
            } else {
                let mut server = SnapshotTransferServer::from_arc(service)
                    .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
                server.call(request).await
            };
            match answered {
                Ok(answer) => answer,
                Err(never) => match never {},
            }
        })
    }
}

/// Serves peers until the host stops.
pub(crate) async fn listen(
    listener: Listener,
    tls: Arc<Tls>,
    service: Arc<Service>,
    _apart: Handle,
) -> Result<(), String> {
    listener.net.listen(listener.address, tls.host.clone(), Arc::new(Serving(service)));
    std::future::pending().await
}
