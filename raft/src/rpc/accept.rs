//! Accepts connections from peers: TLS, the peer's identity, and the choice of the tokio runtime that serves the
//! connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

use super::{Service, control_server};
use crate::base::peer::data_server::DataServer;
use crate::base::peer::snapshot_transfer_server::SnapshotTransferServer;
use crate::transport::connection::PEER_MESSAGE_BYTES_MAX;
use crate::transport::sockets::dial::{
    CONNECTION_WINDOW_BYTES, DATA_PING_TIMEOUT, KEEP_ALIVE, SNAPSHOT_PING_TIMEOUT, STREAM_WINDOW_BYTES,
};
use crate::transport::sockets::purpose::Purpose;
use crate::transport::sockets::relay;
use crate::transport::sockets::stream::PeerStream;
use crate::transport::sockets::tls::{self, Tls};

/// Maximum number of TLS handshakes at once.
const HANDSHAKES_MAX: usize = 64;
/// The same for relay connections. Tenants cause them, so they must not take the places of Raft's. Further ones are refused.
const RELAY_HANDSHAKES_MAX: usize = 512;
/// Maximum number of accepted connections that wait for a gRPC server to take them.
const ACCEPTED_MAX: usize = 16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

async fn handshake(acceptor: TlsAcceptor, socket: TcpStream) -> io::Result<PeerStream> {
    let accepting = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket));
    let stream = accepting.await.map_err(|_| io::Error::other("the TLS handshake timed out"))??;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let peer = leaf.and_then(tls::replica_of);
    let peer = peer.ok_or_else(|| io::Error::other("the peer's certificate names no replica"))?;
    Ok(PeerStream::new(stream, peer))
}

/// Accepts peers until the replica stops. The runtime `apart` serves snapshots, and the current runtime serves
/// everything else.
pub(crate) async fn listen(
    listener: std::net::TcpListener,
    tls: Arc<Tls>,
    service: Arc<Service>,
    apart: tokio::runtime::Handle,
) -> Result<(), String> {
    let listener = TcpListener::from_std(listener).map_err(|error| error.to_string())?;
    let (data, data_streams) = mpsc::channel(ACCEPTED_MAX);
    let (snapshots, snapshot_streams) = mpsc::channel(ACCEPTED_MAX);

    let data_server = server(DATA_PING_TIMEOUT)
        .add_service(
            DataServer::from_arc(Arc::clone(&service))
                .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX),
        )
        .serve_with_incoming(ReceiverStream::new(data_streams));

    let snapshot_server = server(SNAPSHOT_PING_TIMEOUT)
        .add_service(
            SnapshotTransferServer::from_arc(Arc::clone(&service))
                .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX),
        )
        .serve_with_incoming(ReceiverStream::new(snapshot_streams));
    let snapshot_server = apart.spawn(snapshot_server);

    let relay_handshakes = Arc::new(tokio::sync::Semaphore::new(RELAY_HANDSHAKES_MAX));
    let accepting = accept(listener, Acceptor { tls, service, data, snapshots, apart, relay_handshakes });
    let accepting = std::pin::pin!(accepting);
    let data_server = std::pin::pin!(data_server);
    match select(accepting, select(data_server, snapshot_server)).await {
        Either::Left(((), _)) => Err("the listener has stopped".into()),
        Either::Right((Either::Left((ended, _)), _)) => ended.map_err(|error| error.to_string()),
        Either::Right((Either::Right((ended, _)), _)) => outcome(ended),
    }
}

fn server(ping_timeout: Duration) -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(ping_timeout))
}

/// The result of a server task. A task is cancelled only when its runtime ends, which is the replica's own shutdown.
fn outcome<E: std::fmt::Display>(ended: Result<Result<(), E>, JoinError>) -> Result<(), String> {
    match ended {
        Ok(served) => served.map_err(|error| error.to_string()),
        Err(ended) if ended.is_cancelled() => Ok(()),
        Err(panicked) => Err(panicked.to_string()),
    }
}

#[derive(Clone)]
struct Acceptor {
    tls: Arc<Tls>,
    service: Arc<Service>,
    data: mpsc::Sender<io::Result<PeerStream>>,
    snapshots: mpsc::Sender<io::Result<PeerStream>>,
    apart: tokio::runtime::Handle,
    relay_handshakes: Arc<tokio::sync::Semaphore>,
}

async fn accept(listener: TcpListener, acceptor: Acceptor) {
    let permits = Arc::new(tokio::sync::Semaphore::new(HANDSHAKES_MAX));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let socket = match listener.accept().await {
            Ok((socket, _)) => socket,
            Err(error) => {
                // The process is most likely out of file descriptors: wait until some are closed.
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        tokio::spawn(acceptor.clone().run(socket, permit));
    }
}

impl Acceptor {
    async fn run(self, socket: TcpStream, permit: tokio::sync::OwnedSemaphorePermit) {
        match self.dispatch(socket, permit).await {
            // The peer gave up waiting, which is common while replicas start.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                tracing::debug!(%error, "a peer closed its connection before it was accepted");
            }
            Err(error) => tracing::info!(%error, "refused a peer connection"),
            Ok(()) => {}
        }
    }

    /// Reads the first byte, which names the connection's `Purpose`, and passes the connection to the runtime that
    /// serves that purpose.
    async fn dispatch(self, mut socket: TcpStream, permit: tokio::sync::OwnedSemaphorePermit) -> io::Result<()> {
        socket.set_nodelay(true)?;

        let mut first = [0];
        let read = tokio::time::timeout(HANDSHAKE_TIMEOUT, socket.read(&mut first));
        let read_bytes = read.await.map_err(|_| io::Error::other("the peer sent nothing"))??;
        if read_bytes == 0 {
            // A client that only checks whether the port is open closes the connection without sending anything.
            return Ok(());
        }

        let [first] = first;
        match Purpose::from_byte(first) {
            Some(Purpose::Control) => {
                let stream = handshake(self.tls.control_acceptor(), socket).await?;
                drop(permit);
                control_server::serve(self.service, stream).await;
                Ok(())
            }
            Some(Purpose::Data) => {
                let mut stream = handshake(self.tls.data_acceptor(), socket).await?;
                stream.count_received(self.service.peers.link(stream.peer()));
                // The server may have stopped with the replica.
                let _ = self.data.send(Ok(stream)).await;
                Ok(())
            }
            Some(Purpose::Snapshots) => {
                let socket = socket.into_std()?;
                let Self { tls, snapshots, apart, .. } = self;
                let handshaking = apart.spawn(async move {
                    let stream = handshake(tls.data_acceptor(), TcpStream::from_std(socket)?).await?;
                    drop(permit);
                    let _ = snapshots.send(Ok(stream)).await;
                    Ok(())
                });
                handshaking.await.map_err(io::Error::other)?
            }
            Some(Purpose::Relay) => {
                drop(permit);
                self.accept_relay(socket).await
            }
            None => Err(io::Error::other(format!("unknown connection purpose {first:#04x}"))),
        }
    }

    /// Passes a relay connection to the runtime of its server, if it comes from a member.
    async fn accept_relay(self, socket: TcpStream) -> io::Result<()> {
        let permit = Arc::clone(&self.relay_handshakes).try_acquire_owned();
        let permit = permit.map_err(|_| io::Error::other("too many relay connections are being opened"))?;
        let server = self.service.peers.relay_server.read().clone();
        let server = server.ok_or_else(|| io::Error::other("this replica serves no relay connections yet"))?;
        relay::keep_alive(&socket)?;
        let socket = socket.into_std()?;

        let accepting = server.runtime.spawn(async move {
            let stream = handshake(self.tls.relay_acceptor(), TcpStream::from_std(socket)?).await?;
            drop(permit);
            // A removed replica still has a valid certificate.
            self.service.peers.get(stream.peer()).map_err(io::Error::other)?;

            tokio::spawn((server.serve)(stream.into_tls()));
            Ok::<_, io::Error>(())
        });

        // A replica asks all others at once, and drops the other connections when one has the tunnel. So a failure is
        // usual.
        if let Ok(Err(error)) = accepting.await {
            tracing::debug!(%error, "a relay connection has failed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The end of the runtime is not reported as a failure of the server; an error or a panic is.
    #[test]
    fn an_orderly_shutdown_is_not_a_failure() {
        let ours = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let threads = tokio::runtime::Runtime::new().expect("a runtime");

        let failing = threads.spawn(async { Err("no descriptor is left") });
        assert_eq!(outcome(ours.block_on(failing)), Err("no descriptor is left".into()));

        // `resume_unwind` panics without printing a panic message, which would fail the test.
        let panicking = threads.spawn(async { std::panic::resume_unwind(Box::new("a bug")) as Result<(), String> });
        assert!(outcome(ours.block_on(panicking)).is_err());

        let serving = threads.spawn(std::future::pending::<Result<(), String>>());
        threads.shutdown_background();
        assert_eq!(outcome(ours.block_on(serving)), Ok(()));
    }
}
