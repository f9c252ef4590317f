//! Compression of large responses, for clients that accept gzip.

use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{Stream, StreamExt};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, VARY};
use http::{HeaderMap, HeaderValue, Response};
use http_body::Body as _;

/// Smaller responses are not compressed, as in kube-apiserver.
pub(crate) const LARGE_BYTES: usize = 128 << 10;
/// The size of the pieces that are compressed at a time. Between two pieces the thread serves other requests.
const PIECE_BYTES: usize = 128 << 10;
/// About the memory of an encoder, with its input.
const ENCODER_BYTES: usize = 512 << 10;

/// A response extension that marks a response of unknown length as large enough to compress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Large;

/// Whether the client accepts gzip.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(allows_gzip)
}

/// Whether one entry of an `Accept-Encoding` header names gzip and does not refuse it with `q=0`.
fn allows_gzip(entry: &str) -> bool {
    let mut parts = entry.split(';').map(str::trim);
    let is_gzip = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
    is_gzip && !parts.any(is_zero_quality)
}

fn is_zero_quality(parameter: &str) -> bool {
    let quality = parameter.strip_prefix("q=").and_then(|quality| quality.parse::<f32>().ok());
    quality.is_some_and(|quality| quality <= 0.0)
}

/// Compresses a response if it is large and not compressed already, and if `take_memory` grants the bytes that the
/// encoder keeps. The client can decompress each piece as soon as it arrives.
pub(crate) fn compress<M: Send + 'static>(
    response: Response<Body>,
    take_memory: impl FnOnce(usize) -> Option<M>,
) -> Response<Body> {
    let length = response.body().size_hint().exact();
    let is_large = length.is_some_and(|length| length > LARGE_BYTES as u64);
    let is_marked = response.extensions().get::<Large>().is_some();
    if !(is_large || is_marked) || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    let Some(memory) = take_memory(ENCODER_BYTES) else { return response };

    let keep_memory = move |piece| {
        let _kept = &memory;
        piece
    };
    let mut response = response.map(|body| Body::from_stream(gzip(body.into_data_stream()).map(keep_memory)));
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));

    response
}

fn gzip(
    chunks: impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static,
) -> impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static {
    let pieces = chunks.flat_map(|chunk| {
        let pieces = match chunk {
            Ok(bytes) => split_into_pieces(bytes).into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        };
        futures::stream::iter(pieces)
    });

    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    futures::stream::unfold(Some((Box::pin(pieces), encoder)), |state| async move {
        let (mut pieces, mut encoder) = state?;
        Some(match pieces.next().await {
            Some(Ok(piece)) => match compress_piece(&mut encoder, &piece) {
                Ok(bytes) => (Ok(bytes), Some((pieces, encoder))),
                Err(error) => (Err(axum::Error::new(error)), None),
            },
            Some(Err(error)) => (Err(error), None),
            None => (encoder.finish().map(Bytes::from).map_err(axum::Error::new), None),
        })
    })
}

fn split_into_pieces(mut bytes: Bytes) -> Vec<Bytes> {
    let mut pieces = Vec::with_capacity(bytes.len() / PIECE_BYTES + 1);
    while bytes.len() > PIECE_BYTES {
        pieces.push(bytes.split_to(PIECE_BYTES));
    }

    pieces.push(bytes);
    pieces
}

/// Compresses a piece so that it can be decompressed without the next one.
fn compress_piece(encoder: &mut GzEncoder<Vec<u8>>, piece: &[u8]) -> std::io::Result<Bytes> {
    use std::io::Write;

    encoder.write_all(piece)?;
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()).into())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use http_body_util::BodyExt;

    use super::*;

    #[test]
    fn accepted_encodings() {
        for (value, expected) in [
            ("gzip", true),
            ("deflate, gzip;q=1.0, *;q=0.5", true),
            ("GZIP", true),
            ("gzip;q=0", false),
            ("gzip; q=0.0", false),
            ("identity", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(value))]);
            assert_eq!(accepts_gzip(&headers), expected, "{value}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }

    /// Responses that are small or already compressed are not changed.
    #[tokio::test]
    async fn large_responses_are_compressed() {
        let text = "Kubernetes ".repeat(LARGE_BYTES);
        let small = compress(Response::new(Body::from("small")), Some);
        assert!(!small.headers().contains_key(CONTENT_ENCODING));

        let mut ready = Response::new(Body::from(text.clone()));
        ready.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("br"));
        assert_eq!(compress(ready, Some).headers()[CONTENT_ENCODING], "br");

        let without_memory = compress(Response::new(Body::from(text.clone())), |_| None::<()>);
        assert!(!without_memory.headers().contains_key(CONTENT_ENCODING));

        let large = compress(Response::new(Body::from(text.clone())), Some);
        assert_eq!(large.headers()[CONTENT_ENCODING], "gzip");
        assert_eq!(large.headers()[VARY], "Accept-Encoding");

        let sent = large.into_body().collect().await.expect("a body").to_bytes();
        let mut read = String::new();
        flate2::read::GzDecoder::new(&*sent).read_to_string(&mut read).expect("gzip");
        assert!(read == text);
    }

    /// The client can read the first piece of a stream before the second one exists.
    #[tokio::test]
    async fn streams_are_sent_piece_by_piece() {
        let (sender, receiver) = tokio::sync::mpsc::channel::<Result<Bytes, std::io::Error>>(1);
        let mut response = Response::new(Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(receiver)));
        response.extensions_mut().insert(Large);
        let mut body = compress(response, Some).into_body().into_data_stream();

        sender.send(Ok(Bytes::from_static(b"first"))).await.expect("open");
        let sent = body.next().await.expect("a piece").expect("compressed");

        let mut read = [0; 5];
        flate2::read::GzDecoder::new(&*sent).read_exact(&mut read).expect("complete");
        assert_eq!(&read, b"first");
    }
}
