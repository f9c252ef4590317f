//! The simulation's transport, in the place of `sockets`, over a modelled network.
//!
//! A control connection, which carries votes, heartbeats and pings, is a stream of bytes; data and snapshots are gRPC
//! calls whose frames are delivered one by one. Everything above the level of a socket is the same code as in
//! production. There is no TLS: the network knows both ends.

pub(crate) mod call;
mod conn;
pub(crate) mod net;
mod stream;

use std::io;
use std::sync::Arc;

use quilt_proto::ReplicaId;

pub(crate) use call::Channel;
pub use net::{LinkLimits, Net, Weather};
pub(crate) use stream::PeerStream;

use crate::base::error::OpenError;
use crate::base::host::Handle;
use crate::base::host::modelled::{Host, sleep};
use crate::transport::Link;
use crate::transport::dials::Dials;

/// The replica at the other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerId(pub(crate) u64);

/// An address of the modelled network.
#[derive(Clone, Debug)]
pub struct Listener {
    pub net: Arc<Net>,
    pub address: String,
}

/// The identity of a replica. It needs no certificate, because the modelled network knows every host.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    pub net: Arc<Net>,
}

/// Stands in for the TLS configuration: the host that dials, and its network.
pub(crate) struct Tls {
    net: Arc<Net>,
    pub(crate) host: Host,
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
pub(crate) async fn control(tls: &Tls, address: &str, id: u64) -> io::Result<PeerStream> {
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
pub(crate) fn data(_id: u64, address: &str, tls: Arc<Tls>, dials: Dials, _link: Arc<Link>) -> Result<Channel, String> {
    Ok(Channel::new(address.to_owned(), tls, dials))
}

pub(crate) fn snapshots(id: u64, address: &str, tls: Arc<Tls>, _on: &Handle) -> Result<Channel, String> {
    data(id, address, tls, Dials::default(), Arc::default())
}
