//! The fuzz target for SPDY, the protocol of `kubectl exec`. The input is what a client sends to a server.

use std::io::Cursor;

use quilt_streams::spdy::{Connection, Headers, Stream};
use tokio::io::AsyncReadExt;

/// Checks that the server sees the same streams whether the bytes arrive at once or in two parts.
pub(crate) fn check(input: &[u8]) -> Option<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let whole = runtime.block_on(receive(input, 0));
    assert_eq!(runtime.block_on(receive(input, input.len() / 2)), whole);
    (!whole.is_empty()).then_some(())
}

/// Feeds the input to a server in two parts, and returns the headers and the data of each stream.
async fn receive(input: &[u8], split: usize) -> Vec<(Headers, Vec<u8>)> {
    let sent = Cursor::new(input[..split].to_vec()).chain(Cursor::new(input[split..].to_vec()));
    let mut connection = Connection::start(tokio::io::join(sent, tokio::io::sink()));

    let mut readers = Vec::new();
    while let Some(stream) = connection.next().await {
        readers.push(tokio::spawn(read_to_end(stream)));
    }

    let mut streams = Vec::new();
    for reader in readers {
        streams.push(reader.await.expect("no panic"));
    }
    streams
}

async fn read_to_end(mut stream: Stream) -> (Headers, Vec<u8>) {
    let _closed = stream.writer.accept().await;
    let mut data = Vec::new();
    while let Some(piece) = stream.reader.read().await {
        data.extend(piece);
    }
    (stream.headers, data)
}

/// The seeds have their headers in uncompressed blocks of zlib, so that mutations reach the text.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let open = b"\x80\x03\0\x01\0\0\0\x2c\0\0\0\x01\0\0\0\0\0\0\x78\x01\0\x1b\0\xe4\xff\
        \0\0\0\x01\0\0\0\x0astreamtype\0\0\0\x05stdin";
    let after: [&[u8]; 4] = [
        b"\0\0\0\x01\0\0\0\x02hi\0\0\0\x01\x01\0\0\0",
        // A second stream, and a reset of the first.
        b"\x80\x03\0\x01\x01\0\0\x13\0\0\0\x03\0\0\0\0\0\0\0\x04\0\xfb\xff\0\0\0\0\x80\x03\0\x03\0\0\0\x08\0\0\0\x01\0\0\0\x05",
        // A ping, and settings.
        b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x01\x80\x03\0\x04\0\0\0\x04\0\0\0\0",
        // The client goes away.
        b"\x80\x03\0\x07\0\0\0\x08\0\0\0\0\0\0\0\0",
    ];
    after.map(|after| [open, after].concat()).into()
}
