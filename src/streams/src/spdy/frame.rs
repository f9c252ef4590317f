//! Reads and writes the frames of SPDY/3.1, with [`Decoder`] and [`encode`]. Neither does IO.
//!
//! The content of a DATA frame is handed on in pieces as it arrives, so its length costs no memory.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::spdy::headers::{HeaderReader, Headers};

/// The maximum size of the content of a control frame. Only frames with headers are longer than a few bytes.
const CONTROL_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of a piece of a DATA frame that is handed on at once.
pub(super) const PIECE_BYTES_MAX: usize = 32 * 1024;

const VERSION: u16 = 3;
const CONTROL_BIT: u16 = 0x8000;
const FIN: u8 = 1;

const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const SETTINGS: u16 = 4;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;
const WINDOW_UPDATE: u16 = 9;

/// Why a stream was reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResetStatus {
    ProtocolError = 1,
    RefusedStream = 3,
    Cancel = 5,
}

/// Why a frame is invalid. The connection cannot be read after such an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum FrameError {
    #[error("invalid SPDY frame of type {0}")]
    Invalid(u16),
    #[error("SPDY version {0} is not supported")]
    Version(u16),
    #[error("invalid headers in a SPDY frame")]
    Headers,
    #[error("a SPDY frame is too large")]
    TooLarge,
}

/// A frame from the other side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Received {
    /// The client opens a stream.
    Open {
        stream: u32,
        headers: Headers,
        fin: bool,
    },
    /// The server accepts a stream.
    Reply {
        stream: u32,
        fin: bool,
    },
    Data {
        stream: u32,
        data: Bytes,
        fin: bool,
    },
    Reset {
        stream: u32,
    },
    Ping(u32),
    /// The other side opens no further streams.
    GoAway,
}

/// A frame to the other side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Sent {
    Open {
        stream: u32,
        headers: Headers,
    },
    /// Accepts a stream.
    Reply {
        stream: u32,
    },
    Data {
        stream: u32,
        data: Bytes,
        fin: bool,
    },
    Reset {
        stream: u32,
        status: ResetStatus,
    },
    Ping(u32),
    GoAway {
        last_stream: u32,
    },
}

/// A DATA frame of which a part has not arrived yet.
struct PartialFrame {
    stream: u32,
    bytes: usize,
    fin: bool,
}

pub(crate) struct Decoder {
    buffer: BytesMut,
    rest: Option<PartialFrame>,
    headers: HeaderReader,
}

impl Decoder {
    pub(crate) fn new() -> Self {
        Self { buffer: BytesMut::new(), rest: None, headers: HeaderReader::new() }
    }

    /// Returns the buffer to which received bytes are appended. Call it only after [`Self::next`] has returned `None`.
    pub(crate) fn space(&mut self) -> &mut BytesMut {
        self.buffer.reserve(PIECE_BYTES_MAX);
        &mut self.buffer
    }

    /// The next frame, or `None` if more bytes are needed.
    pub(crate) fn next(&mut self) -> Result<Option<Received>, FrameError> {
        loop {
            if let Some(rest) = self.rest.take() {
                return Ok(self.data(rest));
            }

            let Some([a, b, c, d, flags, length @ ..]) = self.buffer.first_chunk::<8>().copied() else {
                return Ok(None);
            };
            let length = length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
            let first = u16::from_be_bytes([a, b]);
            let second = u16::from_be_bytes([c, d]);

            if first & CONTROL_BIT == 0 {
                let stream = u32::from_be_bytes([a, b, c, d]);
                if stream == 0 {
                    return Err(FrameError::Invalid(0));
                }
                self.buffer.advance(8);
                self.rest = Some(PartialFrame { stream, bytes: length, fin: flags & FIN != 0 });
                continue;
            }

            if first & !CONTROL_BIT != VERSION {
                return Err(FrameError::Version(first & !CONTROL_BIT));
            }
            if length > CONTROL_BYTES_MAX {
                return Err(FrameError::TooLarge);
            }
            if self.buffer.len() < 8 + length {
                return Ok(None);
            }

            self.buffer.advance(8);
            let content = self.buffer.split_to(length);
            if let Some(frame) = self.control(second, flags, &content)? {
                return Ok(Some(frame));
            }
        }
    }

    /// Returns the next piece of a DATA frame, and remembers how much of the frame remains.
    fn data(&mut self, rest: PartialFrame) -> Option<Received> {
        let PartialFrame { stream, bytes, fin } = rest;
        let size = bytes.min(self.buffer.len()).min(PIECE_BYTES_MAX);
        if size == 0 && bytes > 0 {
            self.rest = Some(rest);
            return None;
        }

        // Copy the data, since a small slice would keep the whole buffer in memory.
        let data = Bytes::copy_from_slice(&self.buffer[..size]);
        self.buffer.advance(size);

        if size == bytes {
            return Some(Received::Data { stream, data, fin });
        }
        self.rest = Some(PartialFrame { bytes: bytes - size, ..rest });
        Some(Received::Data { stream, data, fin: false })
    }

    /// Reads a control frame. `None` if it has no meaning here.
    fn control(&mut self, kind: u16, flags: u8, mut content: &[u8]) -> Result<Option<Received>, FrameError> {
        let invalid = || FrameError::Invalid(kind);
        let mut number = || content.try_get_u32().map_err(|_short| invalid());
        match kind {
            SYN_STREAM => {
                let stream = number()? & !(1 << 31);
                let _associated = number()?;
                // Priority and slot.
                content.try_get_u16().map_err(|_short| invalid())?;
                let headers = self.headers.read(content)?;
                if stream == 0 {
                    return Err(invalid());
                }
                Ok(Some(Received::Open { stream, headers, fin: flags & FIN != 0 }))
            }
            SYN_REPLY | HEADERS => {
                let stream = number()? & !(1 << 31);
                // The headers are unused, but must be decompressed: later headers of the connection depend on them.
                self.headers.read(content)?;
                Ok((kind == SYN_REPLY).then_some(Received::Reply { stream, fin: flags & FIN != 0 }))
            }
            RST_STREAM => Ok(Some(Received::Reset { stream: number()? })),
            PING => Ok(Some(Received::Ping(number()?))),
            GOAWAY => Ok(Some(Received::GoAway)),
            // Kubernetes' SPDY library has no flow-control window, and sends no settings.
            SETTINGS | WINDOW_UPDATE => Ok(None),
            _ => Err(invalid()),
        }
    }
}

/// The zlib header. All header blocks of a connection form one zlib stream, so only the first block begins with it.
const ZLIB_START: [u8; 2] = [0x78, 0x01];

/// Encodes headers without compressing them, since they are short: as a stored block of deflate, followed by an empty
/// block that flushes the reader.
fn deflate(headers: &Headers, has_begun: &mut bool) -> Vec<u8> {
    let mut bytes = if *has_begun { Vec::new() } else { ZLIB_START.to_vec() };
    *has_begun = true;

    for block in [&headers.block()[..], &[]] {
        let length = u16::try_from(block.len()).unwrap_or_default();
        bytes.put_u8(0);
        bytes.put_u16_le(length);
        bytes.put_u16_le(!length);
        bytes.put_slice(block);
    }
    bytes
}

/// Appends a frame. `has_begun` says whether the connection has sent headers before.
pub(crate) fn encode(frame: &Sent, has_begun: &mut bool, buffer: &mut BytesMut) {
    let mut control = |kind: u16, numbers: &[u32], rest: &[u8]| {
        buffer.put_u16(CONTROL_BIT | VERSION);
        buffer.put_u16(kind);
        buffer.put_u32(u32::try_from(numbers.len() * 4 + rest.len()).unwrap_or_default());
        numbers.iter().for_each(|number| buffer.put_u32(*number));
        buffer.put_slice(rest);
    };

    match frame {
        Sent::Open { stream, headers } => {
            // No associated stream, priority or slot.
            control(SYN_STREAM, &[*stream, 0], &[&[0, 0][..], &deflate(headers, has_begun)].concat());
        }
        Sent::Reply { stream } => control(SYN_REPLY, &[*stream], &deflate(&Headers::default(), has_begun)),
        Sent::Data { stream, data, fin } => {
            // Long data is split into several frames, of which only the last may have the FIN flag.
            let mut data = data.clone();
            loop {
                let piece = data.split_to(data.len().min(PIECE_BYTES_MAX));
                buffer.put_u32(*stream);
                let flags = if *fin && data.is_empty() { u32::from(FIN) << 24 } else { 0 };
                buffer.put_u32(flags | u32::try_from(piece.len()).unwrap_or_default());
                buffer.put_slice(&piece);
                if data.is_empty() {
                    break;
                }
            }
        }
        Sent::Reset { stream, status } => control(RST_STREAM, &[*stream, *status as u32], &[]),
        Sent::Ping(id) => control(PING, &[*id], &[]),
        Sent::GoAway { last_stream } => control(GOAWAY, &[*last_stream, 0], &[]),
    }
}
