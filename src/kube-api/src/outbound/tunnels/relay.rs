//! How one replica asks another for a stream to a node.
//!
//! The request is the id of the cluster and the uid of the node, each after one byte with its length. The answer is one
//! byte. After [`OPEN`], the connection carries the bytes of the stream.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use quilt_proto::ReplicaId;
use quilt_raft::{RelayStream, Replica};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{NoStream, NodeId, Transport, Tunnels};

const OPEN: u8 = 0;
const NO_TUNNEL: u8 = 1;
const TOO_MANY: u8 = 2;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The buffer of each direction. It has room for two records of TLS.
const BUFFER_BYTES: usize = 32 << 10;

/// Asks `peer` for a stream. A peer that cannot be asked, such as one of an earlier release, has no tunnel.
pub(super) async fn request(replica: &Replica, peer: ReplicaId, node: &NodeId) -> Result<RelayStream, NoStream> {
    match exchange(replica, peer, node).await {
        Ok((OPEN, stream)) => Ok(stream),
        Ok((TOO_MANY, _)) => Err(NoStream::TooMany),
        Ok(_) => Err(NoStream::NoTunnel),
        Err(error) => {
            tracing::debug!(%peer, %error, "cannot ask a replica for a tunnel");
            Err(NoStream::NoTunnel)
        }
    }
}

async fn exchange(replica: &Replica, peer: ReplicaId, node: &NodeId) -> io::Result<(u8, RelayStream)> {
    let mut request = Vec::new();
    for text in [&node.cluster, &node.uid] {
        request.push(u8::try_from(text.len()).map_err(io::Error::other)?);
        request.extend_from_slice(text.as_bytes());
    }

    let mut stream = replica.open_relay(peer).await?;
    stream.write_all(&request).await?;
    stream.flush().await?;
    Ok((stream.read_u8().await?, stream))
}

/// Serves one relay connection of another replica.
pub(super) async fn serve(tunnels: Arc<Tunnels>, peer: RelayStream) {
    if let Err(error) = answer(&tunnels, peer).await {
        tracing::debug!(%error, "a relay connection has ended");
    }
}

async fn answer(tunnels: &Tunnels, mut peer: RelayStream) -> io::Result<()> {
    let cluster = timeout(REQUEST_TIMEOUT, read_text(&mut peer)).await??;
    let uid = timeout(REQUEST_TIMEOUT, read_text(&mut peer)).await??;
    let node = NodeId { cluster, uid };

    let opened = tokio::select! {
        opened = tunnels.open_here(&node) => opened,
        // The peer sends nothing before the answer. It closes the connection if another replica has answered.
        _closed = peer.read_u8() => return Ok(()),
    };

    let answer = match opened {
        Ok(_) => OPEN,
        Err(NoStream::NoTunnel) => NO_TUNNEL,
        Err(NoStream::TooMany) => TOO_MANY,
    };
    peer.write_u8(answer).await?;
    peer.flush().await?;

    let Ok(stream) = opened else { return Ok(()) };
    let socket = peer.get_ref().0.as_fd().try_clone_to_owned()?;
    carry(peer, socket, stream).await
}

/// Copies in both directions, until both have ended or the `socket` of the peer has failed. Copying alone does not notice
/// that the peer is gone while it waits for the node, and a node need neither read nor close a stream.
async fn carry(mut peer: impl Transport, socket: OwnedFd, mut stream: impl Transport) -> io::Result<()> {
    let socket = TcpStream::from_std(socket.into())?;
    tokio::select! {
        biased;
        copied = copy_bidirectional_with_sizes(&mut peer, &mut stream, BUFFER_BYTES, BUFFER_BYTES) => copied.map(drop),
        _failed = socket.ready(Interest::ERROR) => Err(io::ErrorKind::ConnectionReset.into()),
    }
}

async fn read_text(peer: &mut RelayStream) -> io::Result<String> {
    let mut bytes = vec![0; peer.read_u8().await?.into()];
    peer.read_exact(&mut bytes).await?;
    String::from_utf8(bytes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_node_cannot_keep_the_stream_of_a_peer_that_is_gone() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut peer = TcpStream::connect(listener.local_addr()?).await?;
        let (accepted, _) = listener.accept().await?;
        let socket = accepted.as_fd().try_clone_to_owned()?;
        let (stream, mut node) = duplex(64);
        let carried = tokio::spawn(carry(accepted, socket, stream));

        // After the end of one direction, the other still works.
        peer.shutdown().await?;
        assert_eq!(node.read(&mut [0]).await?, 0);
        node.write_u8(7).await?;
        assert_eq!(peer.peek(&mut [0]).await?, 1);

        // With its unread byte, the peer resets the connection at once. Otherwise it would at a keep-alive probe.
        drop(peer);
        assert!(timeout(Duration::from_secs(30), carried).await??.is_err());
        Ok(())
    }
}
