//! Ends the gRPC request for a batch of forwarded writes in the same HTTP/2 frame that carries the batch.
//!
//! tonic ends every request with an empty frame of its own. After a message of 256 bytes or more, that frame takes
//! another write to the socket, and the leader does not begin to process the request before it has read that frame.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Request;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

const FORWARD: &str = "/quilt.peer.v1.Data/Forward";

/// Makes a `Forward` request end with its first frame. Leaves all other requests as they are.
pub(crate) fn end_forward_early(request: Request<Body>) -> Request<Body> {
    if request.uri().path() == FORWARD { request.map(|body| Body::new(OneFrame(Some(body)))) } else { request }
}

/// The body of a unary request. tonic encodes a message as one frame, whatever its size.
struct OneFrame(Option<Body>);

impl http_body::Body for OneFrame {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        self.0 = None;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body::Body as _;
    use prost::Message;
    use quilt_proto::Txn;

    use super::*;
    use crate::base::peer::ForwardRequest;
    use crate::base::peer::data_client::DataClient;

    /// The first frame has the whole message, however large, and ends the request.
    #[tokio::test]
    async fn a_forwarded_batch_is_one_frame() {
        for txns in [1, 100_000] {
            let batch = ForwardRequest { txns: vec![Txn::default(); txns], ..ForwardRequest::default() };
            let leader = tower::service_fn(|request: Request<Body>| async move {
                let mut body = end_forward_early(request).into_body();
                let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.expect("a frame").expect("encoded");
                let seen = format!("{} {}", frame.into_data().expect("data").len(), body.is_end_stream());
                Ok::<_, Status>(Status::aborted(seen).into_http::<Body>())
            });

            // gRPC puts five bytes before a message.
            let whole = format!("{} true", batch.encoded_len() + 5);
            assert_eq!(DataClient::new(leader).forward(batch).await.expect_err("aborted").message(), whole);
        }
    }
}
