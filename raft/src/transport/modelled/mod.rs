//! The simulation's transport, in the place of `sockets`, over a modelled network.
//!
//! A control connection is a stream of bytes; data and snapshots are gRPC calls whose frames are delivered one by one.
//! Everything above a socket is the product's code. There is no TLS: the network knows both ends.

mod call;
mod conn;
mod net;
mod stream;

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use openraft::type_config::TypeConfigExt;
use quilt_proto::ReplicaId;
use tower::Service as _;

pub(super) use call::Channel;
pub use net::{LinkLimits, Net, Weather};
pub(super) use stream::PeerStream;

use crate::error::OpenError;
use crate::host::Handle;
use crate::host::modelled::{Host, sleep};
use crate::peer::data_server::DataServer;
use crate::peer::snapshot_transfer_server::SnapshotTransferServer;
use crate::transport::connection::PEER_MESSAGE_BYTES_MAX;
use crate::transport::dials::Dials;
use crate::transport::{Link, Service, control as served};
use crate::types::TypeConfig;
use net::Accepts;

/// The replica at the other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerId(pub(super) u64);

/// An address of the modelled network.
#[derive(Clone, Debug)]
pub struct Listener {
    pub net: Arc<Net>,
    pub address: String,
}

/// The identity of a replica, which here the network knows.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    pub net: Arc<Net>,
}

pub(crate) struct Tls {
    net: Arc<Net>,
    host: Host,
}

impl Tls {
    pub(crate) fn new(_id: ReplicaId, identity: PeerIdentity) -> Result<Self, OpenError> {
        let host = Host::current().ok_or_else(|| OpenError::Tls("a replica must be started on a host".into()))?;
        Ok(Self { net: identity.net, host })
    }

    #[allow(clippy::unused_self)]
    pub(crate) fn renew(&self, _id: ReplicaId, _identity: PeerIdentity) -> Result<(), OpenError> {
        Ok(())
    }
}

#[allow(clippy::unnecessary_wraps)]
pub(crate) fn make_ready(_: &Listener) -> io::Result<()> {
    Ok(())
}

/// Opens a control connection.
pub(super) async fn control(tls: &Tls, address: &str, id: u64) -> io::Result<PeerStream> {
    // The handshakes of TCP and TLS take a round trip each.
    let round_trip = tls.net.limits(tls.host.id(), id).delay + tls.net.limits(id, tls.host.id()).delay;
    sleep(round_trip * 2).await;

    let there = tls.net.reach(&tls.host, address).await?;
    if there.host.id() != id {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "another replica answers at this address"));
    }
    let (ours, theirs) = conn::connect(&tls.net, &tls.host, &there.host);
    let peer = tls.host.id();
    drop(there.host.spawn(there.accepts.control(PeerStream::new(theirs, peer))));
    Ok(PeerStream::new(ours, id))
}

#[allow(clippy::unnecessary_wraps)]
pub(super) fn data(_id: u64, address: &str, tls: Arc<Tls>, dials: Dials, _link: Arc<Link>) -> Result<Channel, String> {
    Ok(Channel::new(address.to_owned(), tls, dials))
}

pub(super) fn snapshots(id: u64, address: &str, tls: Arc<Tls>, _on: &Handle) -> Result<Channel, String> {
    data(id, address, tls, Dials::default(), Arc::default())
}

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
        Box::pin(served::serve(Arc::clone(&self.0), stream))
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
