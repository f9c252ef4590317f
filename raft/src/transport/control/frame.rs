//! Frames of the control connection, which carries votes, heartbeats and pings between replicas: a length of four bytes
//! in big-endian order, then one message.

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::base::peer::ControlFrame;

/// Maximum size of a frame. No log entry is sent on this connection.
const FRAME_BYTES_MAX: usize = 256 << 10;
const LENGTH_BYTES: usize = 4;
const READ_BYTES: usize = 4 << 10;

/// Appends a frame to a buffer.
pub(crate) fn put(into: &mut BytesMut, frame: &ControlFrame) {
    let length = frame.encoded_len();
    into.reserve(LENGTH_BYTES + length);
    into.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    frame.encode(into).expect("the buffer has room for it");
}

/// Reads frames from a stream. Cancelling a read loses no data.
pub(crate) struct Reader<R> {
    stream: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(crate) fn new(stream: R) -> Self {
        Self { stream, buffer: BytesMut::new() }
    }

    pub(crate) async fn next(&mut self) -> io::Result<ControlFrame> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }

            self.buffer.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns a frame that is already complete in the buffer.
    pub(crate) fn buffered(&mut self) -> io::Result<Option<ControlFrame>> {
        let Some(length) = self.buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if length > FRAME_BYTES_MAX {
            let text = format!("a frame of {length} bytes exceeds the limit of {FRAME_BYTES_MAX} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if self.buffer.len() < LENGTH_BYTES + length {
            return Ok(None);
        }

        self.buffer.advance(LENGTH_BYTES);
        let frame = ControlFrame::decode(self.buffer.split_to(length).freeze());
        frame.map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt;
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::base::peer::{PingRequest, control_frame::Body};
    use crate::base::types::TypeConfig;

    /// Frames are read back as written, however the bytes are split; a frame that is too large is an error.
    #[tokio::test]
    async fn frames_survive_any_split() {
        let frames: Vec<_> = (1..4).map(|id| ControlFrame { id, body: Some(Body::Ping(PingRequest {})) }).collect();
        let mut bytes = BytesMut::new();
        frames.iter().for_each(|frame| put(&mut bytes, frame));

        let (mut there, here) = tokio::io::duplex(3);
        let mut reader = Reader::new(here);
        let writing = async { there.write_all(&bytes).await.expect("read in time") };
        let reading = async {
            for frame in &frames {
                assert_eq!(&reader.next().await.expect("whole"), frame);
            }
        };
        futures::future::join(writing, reading).await;

        let large = TypeConfig::spawn(async move { there.write_all(&[0x7f, 0, 0, 0]).await });
        assert_eq!(reader.next().await.expect_err("too large").kind(), io::ErrorKind::InvalidData);
        large.await.expect("no panic").expect("written");
    }
}
