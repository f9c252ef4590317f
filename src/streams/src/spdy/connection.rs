//! [`Connection`] multiplexes the streams of one SPDY connection, on the side of the client or of the server. Only
//! clients open streams. A background task reads and writes the frames.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval_at, timeout};
use tracing::debug;

use crate::progress::{IDLE_TIMEOUT, LINGER, closed};
use crate::spdy::frame::{Decoder, FrameError, Received, ResetStatus, Sent, encode};
use crate::spdy::headers::Headers;

/// The maximum number of open streams. Each forwarded connection has two, and browsers and load generators open
/// hundreds of connections.
const STREAMS_MAX: usize = 2_048;
/// How much received data of a connection may wait for the readers of its streams. With more, the other side has to
/// wait.
const UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// The memory that a `Piece`, a received part of a DATA frame, takes in addition to its bytes.
const PIECE_OVERHEAD: usize = 128;
/// The maximum number of frames that wait to be sent.
const UNSENT_FRAMES_MAX: usize = 8;
/// Queued frames are collected into one write until it has at least this many bytes.
const WRITE_BYTES: usize = 64 * 1024;
/// How often pings are sent. That the other side is gone is only noticed when something is sent to it.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a server waits, after the last stream, for the client to close the connection, before it sends a GOAWAY
/// frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Error)]
enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// The connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the SPDY connection is closed")]
pub struct Closed;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Server,
}

/// One SPDY connection. Dropping it ends the connection.
#[derive(Debug)]
pub struct Connection {
    opened: mpsc::Receiver<Stream>,
    last_stream: u32,
    frames: mpsc::Sender<Sent>,
    task: JoinHandle<()>,
}

/// A stream that the client has opened. On a server it waits for [`StreamWriter::accept`] or [`StreamWriter::reset`].
#[derive(Debug)]
pub struct Stream {
    pub headers: Headers,
    pub reader: StreamReader,
    pub writer: StreamWriter,
    pub gone: Gone,
}

#[derive(Debug)]
pub struct StreamReader {
    /// The channel is unbounded, but the semaphore permits that the pieces hold limit its size.
    pieces: mpsc::UnboundedReceiver<Piece>,
    _gone: Gone,
}

#[derive(Debug, Clone)]
pub struct StreamWriter {
    id: u32,
    frames: mpsc::Sender<Sent>,
}

/// Detects that the other side has reset the stream, or that the connection has ended. While any `Gone` of a stream
/// exists, the stream counts as open.
#[derive(Debug, Clone)]
pub struct Gone(pub(super) watch::Receiver<()>);

#[derive(Debug)]
struct Piece {
    data: Bytes,
    _memory: OwnedSemaphorePermit,
}

/// The connection's side of an open stream.
struct OpenStream {
    /// `None` once the other side has ended its direction of the stream.
    pieces: Option<mpsc::UnboundedSender<Piece>>,
    /// Dropped when the other side resets the stream.
    present: watch::Sender<()>,
}

impl Connection {
    /// Starts the server's side of a connection.
    pub fn start(io: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        Self::new(io, Side::Server, Vec::new())
    }

    /// Starts the client's side of a connection, and opens one stream for each set of headers.
    pub(super) fn connect(io: impl AsyncRead + AsyncWrite + Send + 'static, streams: Vec<Headers>) -> Self {
        Self::new(io, Side::Client, streams)
    }

    fn new(io: impl AsyncRead + AsyncWrite + Send + 'static, side: Side, own: Vec<Headers>) -> Self {
        let (frames, unsent) = mpsc::channel(UNSENT_FRAMES_MAX);
        let (sender, opened) = mpsc::channel(1);
        let streams = StreamTable {
            side,
            open: HashMap::new(),
            unanswered: HashMap::new(),
            last: 0,
            refuses: side == Side::Client,
            memory: Arc::new(Semaphore::new(UNREAD_BYTES_MAX)),
            replies: frames.clone(),
            opened: sender,
        };

        let task = tokio::spawn(async move {
            let (reader, writer) = tokio::io::split(io);
            let mut read = pin!(read(reader, streams, own));
            let ended = tokio::select! {
                ended = &mut read => ended,
                // Writing has ended or failed. Keep reading instead of closing the socket: frames from the other side
                // may still be unread here, and the other side may not yet have read all that this side has written.
                _ = write(writer, unsent, side) => read.await,
            };
            if let Err(error) = ended {
                debug!(%error, "a SPDY connection has failed");
            }
        });
        Self { opened, last_stream: 0, frames, task }
    }

    /// On a server, returns the next stream that the client opens. On a client, returns the next of its own streams
    /// that the server has accepted or reset. `None` after the end of the connection.
    pub async fn next(&mut self) -> Option<Stream> {
        let stream = self.opened.recv().await?;
        self.last_stream = stream.writer.id;
        Some(stream)
    }

    /// Ends the connection once all of its streams have ended. Usually the client closes the connection first.
    pub async fn close(mut self) {
        self.opened.close();
        let _still_open = timeout(CLOSE_TIMEOUT, self.frames.closed()).await;
        self.end(self.last_stream).await;
    }

    /// Ends a client's connection once the frames that it has queued are sent.
    pub(super) async fn leave(mut self) {
        self.opened.close();
        let _stuck = timeout(IDLE_TIMEOUT, self.end(0)).await;
    }

    /// Sends a GOAWAY frame, and waits until the other side closes the connection or has been silent for [`LINGER`].
    /// Closing the socket earlier could discard data that the other side has not read yet.
    async fn end(&mut self, last_stream: u32) {
        let _closed = self.frames.send(Sent::GoAway { last_stream }).await;
        let _aborted = (&mut self.task).await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl StreamReader {
    /// The next data. `None` once all data that the other side has sent is read, and that side has ended the stream or
    /// is gone.
    pub async fn read(&mut self) -> Option<Bytes> {
        poll_fn(|context| self.poll_read(context)).await
    }

    pub(super) fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.pieces.poll_recv(context).map(|piece| piece.map(|piece| piece.data))
    }
}

impl StreamWriter {
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Accepts the stream. The client waits for this reply.
    pub async fn accept(&self) -> Result<(), Closed> {
        self.send(Sent::Reply { stream: self.id }).await
    }

    pub async fn write(&self, data: Bytes) -> Result<(), Closed> {
        if data.is_empty() {
            return Ok(());
        }
        self.send(self.data(data)).await
    }

    pub(super) const fn data(&self, data: Bytes) -> Sent {
        Sent::Data { stream: self.id, data, fin: false }
    }

    /// Waits for a place in the queue of the connection.
    pub(super) async fn reserve(self) -> Result<mpsc::OwnedPermit<Sent>, Closed> {
        self.frames.reserve_owned().await.map_err(|_closed| Closed)
    }

    /// Ends this side's direction of the stream. The other side may still send.
    pub async fn finish(&self) -> Result<(), Closed> {
        self.send(Sent::Data { stream: self.id, data: Bytes::new(), fin: true }).await
    }

    /// Ends the stream in both directions, or refuses a new one.
    pub async fn reset(&self) -> Result<(), Closed> {
        self.send(Sent::Reset { stream: self.id, status: ResetStatus::Cancel }).await
    }

    async fn send(&self, frame: Sent) -> Result<(), Closed> {
        self.frames.send(frame).await.map_err(|_unsent| Closed)
    }
}

impl Gone {
    pub async fn wait(&self) {
        closed(self.0.clone()).await;
    }
}

/// Opens a stream for each set of headers in `own`, and reads frames until the other side closes the connection.
async fn read(
    mut reader: impl AsyncRead + Unpin,
    mut streams: StreamTable,
    own: Vec<Headers>,
) -> Result<(), ConnectionError> {
    for (id, headers) in (1..).step_by(2).zip(own) {
        let stream = streams.insert(id, headers.clone(), false);
        streams.unanswered.insert(id, stream);
        streams.reply(Sent::Open { stream: id, headers }).await;
    }

    let mut decoder = Decoder::new();
    let mut silence = Duration::ZERO;
    while silence < LINGER {
        while let Some(frame) = decoder.next()? {
            streams.receive(frame).await;
        }
        match timeout(PING_INTERVAL, reader.read_buf(decoder.space())).await {
            Ok(Ok(0)) => return Ok(()),
            Ok(Ok(_)) => silence = Duration::ZERO,
            Ok(Err(error)) => return Err(error.into()),
            Err(_silence) if streams.replies.is_closed() => silence += PING_INTERVAL,
            // A client pings only after silence, when no output is on its way. If it pinged earlier, a server that has
            // already closed its socket would answer with a TCP reset, which discards the output that a slow client has
            // not read yet.
            Err(_silence) if streams.side == Side::Client => drop(streams.replies.try_send(Sent::Ping(1))),
            Err(_silence) => {}
        }
    }
    Ok(())
}

/// The streams of a connection, as the task that reads its frames knows them.
struct StreamTable {
    side: Side,
    open: HashMap<u32, OpenStream>,
    /// Streams of this side that wait for the reply of the server.
    unanswered: HashMap<u32, Stream>,
    /// The id of the newest stream. The ids of a client are odd and increase.
    last: u32,
    /// Whether new streams are ignored, because the other side is the server or has announced the end of the
    /// connection.
    refuses: bool,
    memory: Arc<Semaphore>,
    replies: mpsc::Sender<Sent>,
    opened: mpsc::Sender<Stream>,
}

impl StreamTable {
    async fn receive(&mut self, frame: Received) {
        match frame {
            Received::Open { stream, headers, fin } => self.open(stream, headers, fin).await,
            Received::Reply { stream, fin } => {
                self.data(stream, Bytes::new(), fin).await;
                self.answered(stream).await;
            }
            Received::Data { stream, data, fin } => self.data(stream, data, fin).await,
            Received::Reset { stream } => {
                self.open.remove(&stream);
                self.answered(stream).await;
            }
            Received::Ping(id) if id.is_multiple_of(2) == (self.side == Side::Client) => {
                self.reply(Sent::Ping(id)).await;
            }
            Received::Ping(_answer) => {}
            Received::GoAway => self.refuses = true,
        }
    }

    async fn open(&mut self, id: u32, headers: Headers, fin: bool) {
        if self.refuses {
            return;
        }
        if id.is_multiple_of(2) || id <= self.last {
            return self.reply(Sent::Reset { stream: id, status: ResetStatus::ProtocolError }).await;
        }

        self.last = id;
        self.open.retain(|_id, open| !open.present.is_closed());
        if self.open.len() >= STREAMS_MAX {
            return self.reply(Sent::Reset { stream: id, status: ResetStatus::RefusedStream }).await;
        }

        let stream = self.insert(id, headers, fin);
        if self.opened.send(stream).await.is_err() {
            self.reply(Sent::Reset { stream: id, status: ResetStatus::RefusedStream }).await;
        }
    }

    fn insert(&mut self, id: u32, headers: Headers, fin: bool) -> Stream {
        let (sender, pieces) = mpsc::unbounded_channel();
        let (present, gone) = watch::channel(());
        self.open.insert(id, OpenStream { pieces: (!fin).then_some(sender), present });
        let writer = StreamWriter { id, frames: self.replies.clone() };
        let gone = Gone(gone);
        Stream { headers, reader: StreamReader { pieces, _gone: gone.clone() }, writer, gone }
    }

    async fn answered(&mut self, id: u32) {
        if let Some(stream) = self.unanswered.remove(&id) {
            let _leaving = self.opened.send(stream).await;
        }
    }

    async fn data(&mut self, id: u32, data: Bytes, fin: bool) {
        // Ignore data for an unknown stream: the stream may have ended here before the other side learned of that.
        let Some(open) = self.open.get_mut(&id) else { return };
        if !data.is_empty()
            && let Some(pieces) = &open.pieces
            && !pieces.is_closed()
            && let Ok(size) = u32::try_from(data.len() + PIECE_OVERHEAD)
            && let Ok(memory) = self.memory.clone().acquire_many_owned(size).await
        {
            let _no_reader = pieces.send(Piece { data, _memory: memory });
        }

        if fin {
            open.pieces = None;
        }
    }

    async fn reply(&self, frame: Sent) {
        let _ending = self.replies.send(frame).await;
    }
}

/// Sends the queued frames, several at once, until the last one is sent. A server also sends pings.
async fn write(mut writer: impl AsyncWrite + Unpin, mut unsent: mpsc::Receiver<Sent>, side: Side) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    let mut has_begun = false;
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    // The ping ids of a server are even.
    let mut ping = 0;

    loop {
        let mut next = tokio::select! {
            frame = unsent.recv() => frame,
            _due = pings.tick(), if side == Side::Server => {
                ping = if ping < 1 << 30 { ping + 2 } else { 2 };
                Some(Sent::Ping(ping))
            }
        };

        let mut is_last = next.is_none();
        while let Some(frame) = next {
            encode(&frame, &mut has_begun, &mut buffer);
            is_last = matches!(frame, Sent::GoAway { .. });
            next = if is_last || buffer.len() >= WRITE_BYTES { None } else { unsent.try_recv().ok() };
        }

        writer.write_all_buf(&mut buffer).await?;
        writer.flush().await?;
        if is_last {
            return writer.shutdown().await;
        }
    }
}
