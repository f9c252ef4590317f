//! Opens connections to peers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tower::util::MapRequest;

use super::one_frame::end_forward_early;
use super::purpose::Purpose;
use super::stream::PeerStream;
use super::tls::{self, Tls};
use crate::host::Handle;
use crate::transport::dials::Dials;

type Request = http::Request<tonic::body::Body>;

/// A connection for gRPC.
pub(in crate::transport) type Channel = MapRequest<tonic::transport::Channel, fn(Request) -> Request>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection that does not answer a ping for this long is closed, which detects silent network failures.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// HTTP/2 windows that are large enough for one big entry without window updates.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Opens a control connection.
pub(in crate::transport) async fn control(tls: &Tls, address: &str, id: u64) -> io::Result<PeerStream> {
    let socket = connect(address, Purpose::Control).await?;
    let stream = tls.control_connector().connect(tls::server_name(id), socket).await?;
    Ok(PeerStream::new(stream, id))
}

/// Prepares a connection for the log. The current runtime opens it on first use and reopens it when it is lost.
pub(in crate::transport) fn data(id: u64, address: &str, tls: Arc<Tls>, dials: Dials) -> Result<Channel, String> {
    channel(id, address, tls, Purpose::Data, dials)
}

/// Prepares a connection for snapshots, like [`data`] but on the runtime `on`.
pub(in crate::transport) fn snapshots(id: u64, address: &str, tls: Arc<Tls>, on: &Handle) -> Result<Channel, String> {
    let _on = on.enter();
    channel(id, address, tls, Purpose::Snapshots, Dials::default())
}

async fn connect(address: &str, purpose: Purpose) -> io::Result<TcpStream> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    socket.write_all(&[purpose.byte()]).await?;
    Ok(socket)
}

fn channel(id: u64, address: &str, tls: Arc<Tls>, purpose: Purpose, dials: Dials) -> Result<Channel, String> {
    let bad = |error: &dyn std::fmt::Display| format!("address {address:?} of replica {id}: {error}");
    // The scheme only keeps tonic from adding its own TLS: the connector below adds ours.
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| bad(&error))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let address = address.to_owned();
    let connector = tower::service_fn(move |_: http::Uri| {
        let (address, tls, dials) = (address.clone(), Arc::clone(&tls), dials.clone());
        let dial = async move {
            let socket = connect(&address, purpose).await?;
            let stream = tls.data_connector().connect(tls::server_name(id), socket).await?;
            Ok::<_, io::Error>(TokioIo::new(PeerStream::new(stream, id)))
        };
        async move { dials.attempt(dial).await }
    });
    Ok(Channel::new(endpoint.connect_with_connector_lazy(connector), end_forward_early))
}
