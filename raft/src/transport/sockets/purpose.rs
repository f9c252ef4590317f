//! [`Purpose`]: what a connection is used for.

/// What a connection is used for. The client sends the purpose in one byte before TLS. That byte only selects the
/// runtime that serves the connection: TLS authenticates the peer and confirms the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Votes, heartbeats, read index: small frames.
    Control,
    /// The log, and writes forwarded to the leader.
    Data,
    Snapshots,
}

impl Purpose {
    /// The byte on the wire. No TLS record starts with any of these bytes.
    pub(crate) const fn byte(self) -> u8 {
        match self {
            Self::Control => b'C',
            Self::Data => b'D',
            Self::Snapshots => b'S',
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Control, Self::Data, Self::Snapshots].into_iter().find(|purpose| purpose.byte() == byte)
    }
}
