//! Tests of SPDY: frames as real clients send and read them, byte for byte, and whole connections over a pipe.

use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{oneshot, watch};
use zlib_rs::{Deflate, DeflateFlush};

use super::connection::Connection;
use super::frame::{Decoder, FrameError, Received, ResetStatus, Sent, encode};
use super::headers::{DICTIONARY, Headers};
use crate::{Streams, TerminalSize, Wanted};

/// Writes the frames of a client.
struct ClientFrames {
    deflate: Deflate,
}

impl ClientFrames {
    fn new() -> Self {
        let mut deflate = Deflate::new(9, true, 15);
        deflate.set_dictionary(&DICTIONARY).expect("a new stream");
        Self { deflate }
    }

    fn open(&mut self, stream: u32, headers: &[(&str, &str)], fin: bool) -> Vec<u8> {
        let mut block = BytesMut::new();
        block.put_u32(u32::try_from(headers.len()).expect("few"));
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            block.put_u32(u32::try_from(text.len()).expect("short"));
            block.put_slice(text.as_bytes());
        }

        let mut compressed = vec![0; 64 * 1024];
        let before = self.deflate.total_out();
        self.deflate.compress(&block, &mut compressed, DeflateFlush::SyncFlush).expect("compresses");
        compressed.truncate(usize::try_from(self.deflate.total_out() - before).expect("short"));

        let mut content = BytesMut::new();
        content.put_u32(stream);
        content.put_slice(&[0; 6]);
        content.put_slice(&compressed);
        control(1, u8::from(fin), &content)
    }
}

fn control(kind: u16, flags: u8, content: &[u8]) -> Vec<u8> {
    let mut frame = BytesMut::new();
    frame.put_u16(0x8003);
    frame.put_u16(kind);
    frame.put_u32(u32::from(flags) << 24 | u32::try_from(content.len()).expect("short"));
    frame.put_slice(content);
    frame.to_vec()
}

fn data(stream: u32, content: &[u8], fin: bool) -> Vec<u8> {
    let mut frame = BytesMut::new();
    frame.put_u32(stream);
    frame.put_u32(u32::from(fin) << 24 | u32::try_from(content.len()).expect("short"));
    frame.put_slice(content);
    frame.to_vec()
}

/// Decodes bytes that arrive in pieces whose sizes cycle through `sizes`. Joins the pieces of each DATA frame.
fn decode(bytes: &[u8], sizes: &[usize]) -> Result<Vec<Received>, FrameError> {
    let mut decoder = Decoder::new();
    let mut frames = Vec::<Received>::new();
    let mut rest = bytes;
    let mut sizes = sizes.iter().cycle();
    loop {
        while let Some(frame) = decoder.next()? {
            let joined = match (frames.last_mut(), &frame) {
                (
                    Some(Received::Data { stream, data, fin: fin @ false }),
                    Received::Data { stream: next, data: more, fin: end },
                ) if *stream == *next => {
                    *data = [&data[..], &more[..]].concat().into();
                    *fin = *end;
                    true
                }
                _ => false,
            };
            if !joined {
                frames.push(frame);
            }
        }

        if rest.is_empty() {
            return Ok(frames);
        }
        let (now, later) = rest.split_at((*sizes.next().expect("cycles")).min(rest.len()));
        let space = decoder.space();
        assert!(space.len() < 100 * 1024, "unread: {}", space.len());
        space.put_slice(now);
        rest = later;
    }
}

/// Frames of `kubectl port-forward`, as client-go's library writes them.
#[test]
fn frames_of_a_client_are_read() {
    let sent = [
        "800300010100003e0000000100000000000078f9e3c6a7c202253a703a2b294a4dcc851625aca9a0808614cb45e01c60616061c0c0c0c05\
         90489c64c50f2663400000000ffff",
        "800300010000001800000003000000000000c2aa19540e2512d60b000000ffff",
        "000000030000000568656c6c6f",
        "0000000301000000",
        "800300060000000400000001",
        "80030003000000080000000300000005",
        "80030007000000080000000000000000",
    ];
    let bytes = hex::decode(sent.concat()).expect("hexadecimal");

    for size in [1, 7, 1000] {
        let frames = decode(&bytes, &[size]).expect("valid frames");
        let [
            Received::Open { stream: 1, headers: error, fin: true },
            Received::Open { stream: 3, headers, fin: false },
            rest @ ..,
        ] = &frames[..]
        else {
            panic!("{frames:?}")
        };
        assert_eq!(error.get("streamtype"), Some("error"));
        assert_eq!(error.get("port"), Some("8080"));
        assert_eq!(error.get("requestid"), Some("0"));
        assert_eq!(headers.get("streamtype"), Some("data"));
        let hello = Received::Data { stream: 3, data: "hello".into(), fin: true };
        assert_eq!(rest, [hello, Received::Ping(1), Received::Reset { stream: 3 }, Received::GoAway]);
    }
}

/// client-go's library was seen to read exactly these bytes.
#[test]
fn frames_to_a_client_are_written() {
    let mut replied = false;
    let mut written = BytesMut::new();
    for frame in [
        Sent::Reply { stream: 1 },
        Sent::Reply { stream: 3 },
        Sent::Data { stream: 3, data: "hello".into(), fin: false },
        Sent::Data { stream: 3, data: Bytes::new(), fin: true },
        Sent::Reset { stream: 3, status: ResetStatus::Cancel },
        Sent::Ping(2),
        Sent::GoAway { last_stream: 3 },
    ] {
        encode(&frame, &mut replied, &mut written);
    }

    let expected = [
        "8003000200000014000000017801000400fbff00000000000000ffff",
        "800300020000001200000003000400fbff00000000000000ffff",
        "000000030000000568656c6c6f",
        "0000000301000000",
        "80030003000000080000000300000005",
        "800300060000000400000002",
        "80030007000000080000000300000000",
    ];
    assert_eq!(hex::encode(&written), expected.concat());
}

/// As a client, this side writes headers without compression, and reads the replies of a server.
#[test]
fn own_frames_are_read() {
    let headers = |name: &str| Headers(vec![("streamtype".to_owned(), name.to_owned())]);
    let mut has_begun = false;
    let mut written = BytesMut::new();
    for frame in [
        Sent::Open { stream: 1, headers: headers("error") },
        Sent::Open { stream: 3, headers: headers("stdin") },
        Sent::Reply { stream: 3 },
    ] {
        encode(&frame, &mut has_begun, &mut written);
    }

    let expected = vec![
        Received::Open { stream: 1, headers: headers("error"), fin: false },
        Received::Open { stream: 3, headers: headers("stdin"), fin: false },
        Received::Reply { stream: 3, fin: false },
    ];
    assert_eq!(decode(&written, &[5]), Ok(expected));
}

#[test]
fn invalid_frames_are_refused() {
    let refused = |bytes: &[u8]| decode(bytes, &[1000]).expect_err("invalid");
    assert_eq!(refused(&[0x80, 2, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1]), FrameError::Version(2));
    assert_eq!(refused(&control(5, 0, &[])), FrameError::Invalid(5));
    assert_eq!(refused(&control(6, 0, &[1])), FrameError::Invalid(6));
    assert_eq!(refused(&data(0, b"x", false)), FrameError::Invalid(0));
    assert_eq!(refused(&[0x80, 3, 0, 1, 0, 0xff, 0xff, 0xff]), FrameError::TooLarge);
    assert_eq!(refused(&control(1, 0, &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 2, 3])), FrameError::Headers);

    // A decompression bomb: 10 MB of zeros in some kilobytes.
    let mut frames = ClientFrames::new();
    let bomb = "\0".repeat(10_000_000);
    assert_eq!(refused(&frames.open(1, &[("a", &bomb)], false)), FrameError::TooLarge);
}

fn any_frame() -> impl Strategy<Value = Received> {
    let stream = 1_u32..1_000;
    let content = (any::<u8>(), prop_oneof![0_usize..40, 30_000_usize..70_000]);
    let headers = prop::collection::btree_map("[a-z-]{1,12}", "[ -~]{0,40}", 0..5);
    prop_oneof![
        (stream.clone(), headers, any::<bool>()).prop_map(|(stream, headers, fin)| {
            Received::Open { stream, headers: Headers(headers.into_iter().collect()), fin }
        }),
        (stream.clone(), content).prop_map(|(stream, (byte, length))| {
            Received::Data { stream, data: vec![byte; length].into(), fin: true }
        }),
        stream.clone().prop_map(|stream| Received::Reset { stream }),
        stream.prop_map(Received::Ping),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Frames are read as they were written, however the bytes arrive.
    #[test]
    fn frames_survive_any_split(
        frames in prop::collection::vec(any_frame(), 0..12),
        sizes in prop::collection::vec(1_usize..20_000, 1..5),
    ) {
        let mut client = ClientFrames::new();
        let mut bytes = Vec::new();
        for frame in &frames {
            bytes.extend(match frame {
                Received::Open { stream, headers, fin } => {
                    let headers: Vec<(&str, &str)> = headers.0.iter().map(|(name, value)| (&name[..], &value[..])).collect();
                    client.open(*stream, &headers, *fin)
                }
                Received::Reply { .. } => unreachable!("clients send none"),
                Received::Data { stream, data: content, fin } => data(*stream, content, *fin),
                Received::Reset { stream } => control(3, 0, &[stream.to_be_bytes(), [0, 0, 0, 5]].concat()),
                Received::Ping(id) => control(6, 0, &id.to_be_bytes()),
                Received::GoAway => control(7, 0, &[0; 8]),
            });
        }
        prop_assert_eq!(decode(&bytes, &sizes), Ok(frames));
    }

    /// No input causes a panic or is kept without limit: damaged frames, and bytes that never were frames.
    #[test]
    fn any_bytes_are_read_or_refused(
        noise in prop::collection::vec(any::<u8>(), 0..2_000),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        sizes in prop::collection::vec(1_usize..500, 1..5),
    ) {
        let _refused = decode(&noise, &sizes);
        let mut frames = ClientFrames::new();
        let mut bytes = frames.open(1, &[("port", "80"), ("streamtype", "data")], false);
        bytes.extend(frames.open(3, &[("port", "80"), ("streamtype", "error")], true));
        bytes.extend(data(1, &noise, true));
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        let _refused = decode(&bytes, &sizes);
    }
}

struct Client {
    frames: ClientFrames,
    pipe: DuplexStream,
}

impl Client {
    fn connect() -> (Self, Connection) {
        let (pipe, server) = duplex(1024);
        (Self { frames: ClientFrames::new(), pipe }, Connection::start(server))
    }

    async fn open(&mut self, stream: u32) {
        let frame = self.frames.open(stream, &[("streamtype", "data")], false);
        self.send(&frame).await;
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.pipe.write_all(bytes).await.expect("the connection reads");
    }

    async fn expect(&mut self, frame: Sent, replied: bool) {
        let mut expected = BytesMut::new();
        encode(&frame, &mut { replied }, &mut expected);
        let mut bytes = vec![0; expected.len()];
        self.pipe.read_exact(&mut bytes).await.expect("the connection answers");
        assert_eq!(hex::encode(bytes), hex::encode(expected), "{frame:?}");
    }
}

/// Runs `work` and all other tasks for many more turns than `work` needs. Returns `None` if it is still blocked then.
/// Turns are counted instead of time, so the runtime must have a single thread.
async fn finish_unless_blocked<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    for _ in 0..1_000 {
        if let Some(output) = work.as_mut().now_or_never() {
            return Some(output);
        }
        tokio::task::yield_now().await;
    }

    None
}

/// Data goes both ways, and each side ends its own direction.
#[tokio::test]
async fn a_stream_carries_data_both_ways() {
    let (mut client, mut connection) = Client::connect();
    client.open(1).await;
    let mut stream = connection.next().await.expect("a stream");
    assert_eq!(stream.headers.get("streamtype"), Some("data"));
    assert_eq!(stream.writer.id(), 1);

    stream.writer.accept().await.expect("open");
    client.expect(Sent::Reply { stream: 1 }, false).await;

    client.send(&data(1, b"ping", true)).await;
    assert_eq!(stream.reader.read().await, Some("ping".into()));
    assert_eq!(stream.reader.read().await, None);
    stream.writer.write("pong".into()).await.expect("open");
    stream.writer.finish().await.expect("open");
    client.expect(Sent::Data { stream: 1, data: "pong".into(), fin: false }, true).await;
    client.expect(Sent::Data { stream: 1, data: Bytes::new(), fin: true }, true).await;

    let gone = finish_unless_blocked(stream.gone.wait()).await;
    assert!(gone.is_none(), "only the client's direction has ended");
    drop(client);
    stream.gone.wait().await;
    assert!(connection.next().await.is_none());
    connection.close().await;
}

/// A reset reaches the stream. Pings are answered, and streams with an invalid id refused.
#[tokio::test]
async fn control_frames_are_answered() {
    let (mut client, mut connection) = Client::connect();
    client.open(3).await;
    let mut stream = connection.next().await.expect("a stream");
    client.send(&control(3, 0, &[0, 0, 0, 3, 0, 0, 0, 5])).await;
    stream.gone.wait().await;
    assert_eq!(stream.reader.read().await, None);

    client.send(&control(6, 0, &[0, 0, 0, 7])).await;
    client.expect(Sent::Ping(7), true).await;

    for invalid in [1, 3, 4] {
        client.open(invalid).await;
        client.expect(Sent::Reset { stream: invalid, status: ResetStatus::ProtocolError }, true).await;
    }

    drop(connection);
    assert_eq!(client.pipe.read(&mut [0]).await.expect("closed"), 0);
}

/// A stream that is not read blocks the client after a megabyte, until the stream is read.
#[tokio::test]
async fn unread_data_is_bounded() {
    let (mut client, mut connection) = Client::connect();
    client.open(1).await;
    let mut stream = connection.next().await.expect("a stream");

    let frame = data(1, &[7; 16 * 1024], false);
    let mut sent = 0;
    while finish_unless_blocked(client.pipe.write_all(&frame)).await.is_some() {
        sent += frame.len();
        assert!(sent < 2 * 1024 * 1024, "no limit");
    }
    assert!(sent > 512 * 1024, "{sent}");

    while stream.reader.read().now_or_never().flatten().is_some() {}
    assert!(stream.reader.read().await.is_some(), "the rest follows");
}

/// A container runtime sends the rest of the output and the status, resets all streams and closes its connection. The
/// user's client reads slowly, and still sends input that cannot be delivered. It receives all output and the status
/// anyway.
#[tokio::test]
async fn output_outlasts_the_connection_of_a_node() {
    let output: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_be_bytes).collect();
    let mut has_begun = false;
    let mut sent = BytesMut::new();
    let replies = [1, 3, 5].map(|stream| Sent::Reply { stream });
    let data = [(5, output.clone()), (1, br#"{"status":"Success"}"#.to_vec())];
    let data = data.map(|(stream, data)| Sent::Data { stream, data: data.into(), fin: false });
    let resets = [1, 3, 5].map(|stream| Sent::Reset { stream, status: ResetStatus::Cancel });
    for frame in replies.iter().chain(&data).chain(&resets) {
        encode(frame, &mut has_begun, &mut sent);
    }

    let (mut node, connection) = duplex(sent.len());
    node.write_all(&sent).await.expect("fits");
    drop(node);

    let (stdout, mut from_stdout) = duplex(4096);
    let (_size, size) = watch::channel(TerminalSize::default());
    let streams =
        Streams { stdin: Some(Box::new(tokio::io::repeat(7))), stdout: Some(Box::new(stdout)), stderr: None, size };
    let (finish, status) = oneshot::channel();
    let wanted = Wanted { stdin: true, stdout: true, ..Wanted::default() };

    let mut received = Vec::new();
    let ((), read) =
        tokio::join!(super::run(connection, wanted, streams, finish), from_stdout.read_to_end(&mut received));

    assert!(read.is_ok(), "{} of {} bytes", received.len(), output.len());
    assert!(received == output, "{} of {} bytes", received.len(), output.len());
    assert_eq!(status.await.expect("a status")["status"], "Success");
}
