//! Opens the three connections to a peer, over TCP and TLS: for control (votes, heartbeats and pings), for data (the
//! log and forwarded writes), and for snapshots.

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
use crate::base::host::Handle;
use crate::transport::dials::Dials;
use crate::transport::{Link, SILENCE_MAX};

type Request = http::Request<tonic::body::Body>;

/// A connection for gRPC.
pub(crate) type Channel = MapRequest<tonic::transport::Channel, fn(Request) -> Request>;

/// HTTP/2 sends a ping on a connection on which nothing has arrived for this long.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// How long the keep-alive ping of a data connection may wait behind data. It can be this long because the dialling
/// side has a timer of its own, which closes a silent connection much sooner.
pub(crate) const DATA_PING_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the keep-alive ping of a snapshot connection may wait behind data. That data is at most
/// `STREAM_WINDOW_BYTES`, which passes in this time even at 3 Mbit/s, the lowest bandwidth that is supported between
/// replicas. If the ping does time out, the interrupted snapshot continues where it stopped.
pub(crate) const SNAPSHOT_PING_TIMEOUT: Duration = Duration::from_secs(15);
/// HTTP/2 windows that are large enough for one big entry without window updates.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Opens a control connection.
pub(crate) async fn control(tls: &Tls, address: &str, id: u64) -> io::Result<PeerStream> {
    let socket = connect(address, Purpose::Control).await?;
    let stream = tls.control_connector().connect(tls::server_name(id), socket).await?;
    Ok(PeerStream::new(stream, id))
}

/// Prepares a connection for the log. The current runtime opens it on first use and reopens it when it is lost.
pub(crate) fn data(id: u64, address: &str, tls: Arc<Tls>, dials: Dials, link: Arc<Link>) -> Result<Channel, String> {
    channel(id, address, tls, dials, Some(link))
}

/// Prepares a connection for snapshots, like [`data`] but on the runtime `on`.
pub(crate) fn snapshots(id: u64, address: &str, tls: Arc<Tls>, on: &Handle) -> Result<Channel, String> {
    let _on = on.enter();
    channel(id, address, tls, Dials::default(), None)
}

pub(super) async fn connect(address: &str, purpose: Purpose) -> io::Result<TcpStream> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    socket.write_all(&[purpose.byte()]).await?;
    Ok(socket)
}

/// Prepares a gRPC connection: for data if `link` is given, otherwise for snapshots.
fn channel(id: u64, address: &str, tls: Arc<Tls>, dials: Dials, link: Option<Arc<Link>>) -> Result<Channel, String> {
    let (purpose, ping_timeout) = match link {
        Some(_) => (Purpose::Data, DATA_PING_TIMEOUT),
        None => (Purpose::Snapshots, SNAPSHOT_PING_TIMEOUT),
    };

    // The scheme only keeps tonic from adding its own TLS: the connector below adds ours.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| format!("address {address:?} of replica {id}: {error}"))?;
    let endpoint = endpoint
        .connect_timeout(SILENCE_MAX)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(ping_timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);

    let address = address.to_owned();
    let connector = tower::service_fn(move |_: http::Uri| {
        let address = address.clone();
        let tls = Arc::clone(&tls);
        let dials = dials.clone();
        let link = link.clone();
        let dial = async move {
            let socket = connect(&address, purpose).await?;
            let stream = tls.data_connector().connect(tls::server_name(id), socket).await?;
            let mut stream = PeerStream::new(stream, id);
            if let Some(link) = link {
                stream.fail_on_silence(link);
            }
            Ok::<_, io::Error>(TokioIo::new(stream))
        };
        async move { dials.attempt(dial).await }
    });

    Ok(Channel::new(endpoint.connect_with_connector_lazy(connector), end_forward_early))
}
