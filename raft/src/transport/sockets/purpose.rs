//! [`Purpose`]: what a connection between two replicas is used for. All kinds of connection go to the same port.

/// What a connection is used for. The client sends the purpose in one byte before TLS.
///
/// The accepting replica needs the byte before the TLS handshake, because it serves snapshots and relay connections
/// on other tokio runtimes, and the other connections on the runtime of its Raft thread. The byte is not authenticated: TLS then
/// authenticates the peer and confirms the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Votes, heartbeats, read index requests and pings, in small frames.
    Control,
    /// The log, and writes forwarded to the leader.
    Data,
    Snapshots,
    /// The bytes of a stream to a node.
    Relay,
}

impl Purpose {
    /// The byte on the wire. No TLS record starts with any of these bytes.
    pub(crate) const fn byte(self) -> u8 {
        match self {
            Self::Control => b'C',
            Self::Data => b'D',
            Self::Snapshots => b'S',
            Self::Relay => b'R',
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Control, Self::Data, Self::Snapshots, Self::Relay].into_iter().find(|purpose| purpose.byte() == byte)
    }
}
