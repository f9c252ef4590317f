//! Frames of WebSocket connections (RFC 6455), on the side of the server.
//!
//! Messages are read in parts, so that a long one needs no memory.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The longest part of a message that is read at once.
const PART_BYTES_MAX: usize = 16 << 10;
/// The longest payload of a control frame.
const CONTROL_BYTES_MAX: u64 = 125;

/// The kinds of frames that a server sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// A part of a message, never empty.
    Part {
        /// Whether it is the first part.
        begins: bool,
        bytes: Vec<u8>,
    },
    /// The client wants these bytes back in a pong.
    Ping(Vec<u8>),
    /// The client closes the connection.
    Close,
}

/// Reads the frames of a client. It loses its place if a read is cancelled.
#[derive(Debug)]
pub(crate) struct FrameReader<R> {
    from: R,
    /// Bytes of the current data frame that were not read yet.
    left: u64,
    mask: [u8; 4],
    /// Position in the mask.
    at: usize,
    /// Whether the next part is the first one of its message.
    begins: bool,
    /// Whether a continuation has to follow.
    is_open: bool,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) const fn new(from: R) -> Self {
        Self { from, left: 0, mask: [0; 4], at: 0, begins: true, is_open: false }
    }

    /// # Errors
    /// The connection has failed or ended, or the client broke the protocol.
    pub(crate) async fn next(&mut self) -> io::Result<Event> {
        loop {
            if self.left > 0 {
                let length = PART_BYTES_MAX.min(usize::try_from(self.left).unwrap_or(usize::MAX));
                let bytes = self.payload(length).await?;
                self.left -= bytes.len() as u64;
                return Ok(Event::Part { begins: std::mem::take(&mut self.begins), bytes });
            }
            if let Some(event) = self.header().await? {
                return Ok(event);
            }
        }
    }

    /// Reads the header of the next frame, and the payload of a control frame.
    async fn header(&mut self) -> io::Result<Option<Event>> {
        let [first, second] = [self.from.read_u8().await?, self.from.read_u8().await?];
        let (is_last, opcode) = (first & 0x80 != 0, first & 0x0f);
        if first & 0x70 != 0 {
            return Err(broken("an extension was not agreed on"));
        }
        if second & 0x80 == 0 {
            return Err(broken("frames of a client must be masked"));
        }
        let length = match second & 0x7f {
            126 => u64::from(self.from.read_u16().await?),
            127 => self.from.read_u64().await?,
            short => u64::from(short),
        };
        self.from.read_exact(&mut self.mask).await?;
        self.at = 0;
        if opcode >= 8 {
            if length > CONTROL_BYTES_MAX || !is_last {
                return Err(broken("a control frame is too long"));
            }
            let payload = self.payload(usize::try_from(length).unwrap_or(0)).await?;
            return match opcode {
                8 => Ok(Some(Event::Close)),
                9 => Ok(Some(Event::Ping(payload))),
                10 => Ok(None),
                _ => Err(broken("unknown kind of frame")),
            };
        }
        match (opcode, self.is_open) {
            (0, true) => {}
            (1 | 2, false) => self.begins = true,
            _ => return Err(broken("a message began within another one, or without a beginning")),
        }
        self.is_open = !is_last;
        self.left = length;
        Ok(None)
    }

    async fn payload(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.from.read_exact(&mut bytes).await?;
        for (byte, mask) in bytes.iter_mut().zip(self.mask.iter().cycle().skip(self.at)) {
            *byte ^= mask;
        }
        self.at = (self.at + length) % self.mask.len();
        Ok(bytes)
    }
}

fn broken(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Sends a frame whose payload consists of two parts.
pub(crate) async fn write_frame(
    to: &mut (impl AsyncWrite + Unpin),
    kind: Kind,
    (first, rest): (&[u8], &[u8]),
) -> io::Result<()> {
    let length = first.len() + rest.len();
    let mut frame = Vec::with_capacity(length + 10);
    frame.push(0x80 | kind as u8);
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(short), _) if short < 126 => frame.push(short),
        (_, Ok(medium)) => {
            frame.push(126);
            frame.extend(medium.to_be_bytes());
        }
        _ => {
            frame.push(127);
            frame.extend((length as u64).to_be_bytes());
        }
    }
    frame.extend_from_slice(first);
    frame.extend_from_slice(rest);
    to.write_all(&frame).await?;
    to.flush().await
}

/// Says that nothing follows, and ends this side of the connection.
pub(crate) async fn write_end(mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let normal_end = 1000_u16.to_be_bytes();
    write_frame(&mut to, Kind::Close, (&normal_end, &[])).await?;
    to.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame as a client sends it.
    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let mut frame = vec![first];
        match payload.len() {
            short @ 0..126 => frame.push(0x80 | u8::try_from(short).expect("short")),
            medium => {
                frame.push(0x80 | 126);
                frame.extend(u16::try_from(medium).expect("medium").to_be_bytes());
            }
        }
        frame.extend(mask);
        frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        frame
    }

    async fn events(bytes: &[u8]) -> (Vec<Event>, io::ErrorKind) {
        let mut reader = FrameReader::new(bytes);
        let mut events = Vec::new();
        loop {
            match reader.next().await {
                Ok(event) => events.push(event),
                Err(error) => return (events, error.kind()),
            }
        }
    }

    fn part(begins: bool, bytes: &[u8]) -> Event {
        Event::Part { begins, bytes: bytes.to_vec() }
    }

    /// Messages arrive whole, in fragments with a ping between them, and in parts if they are long. Empty ones have no
    /// part.
    #[tokio::test]
    async fn messages_and_control_frames() {
        let long = vec![7; PART_BYTES_MAX + 5];
        let sent = [
            masked(0x82, b"whole"),
            masked(0x82, b""),
            masked(0x02, b""),
            masked(0x00, b"frag"),
            masked(0x89, b"are you there"),
            masked(0x80, b"ment"),
            masked(0x8a, b""),
            masked(0x82, &long),
            masked(0x88, &[3, 232]),
        ];
        let (events, end) = events(&sent.concat()).await;
        let expected = [
            part(true, b"whole"),
            part(true, b"frag"),
            Event::Ping(b"are you there".to_vec()),
            part(false, b"ment"),
            part(true, &long[..PART_BYTES_MAX]),
            part(false, &long[PART_BYTES_MAX..]),
            Event::Close,
        ];
        assert_eq!((events.as_slice(), end), (&expected[..], io::ErrorKind::UnexpectedEof));
    }

    #[tokio::test]
    async fn broken_frames_end_the_connection() {
        let long_ping = masked(0x89, &[0; 126]);
        for (what, sent) in [
            ("not masked", vec![0x82, 1, b'a']),
            ("an extension", masked(0xc2, b"a")),
            ("a continuation of nothing", masked(0x80, b"a")),
            ("a message within another", [masked(0x02, b""), masked(0x82, b"a")].concat()),
            ("a long ping", long_ping),
            ("an unknown control frame", masked(0x8b, b"")),
        ] {
            let (events, end) = events(&sent).await;
            assert_eq!((events.len(), end), (0, io::ErrorKind::InvalidData), "{what}");
        }
        // However long a frame claims to be, only what arrives takes memory.
        let huge = [&[0x82, 0xff][..], &u64::MAX.to_be_bytes(), &[0; 4], b"few"].concat();
        assert_eq!(events(&huge).await, (Vec::new(), io::ErrorKind::UnexpectedEof));
    }

    #[tokio::test]
    async fn lengths_of_sent_frames() {
        for (length, header) in [(0, 2), (125, 2), (126, 4), (65_535, 4), (65_536, 10)] {
            let mut sent = Vec::new();
            write_frame(&mut sent, Kind::Binary, (&[], &vec![1; length])).await.expect("sent");
            assert_eq!(sent.len(), header + length);
        }
    }
}
