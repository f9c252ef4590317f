//! [`ResponseBody`] passes a large response to the connection in chunks, and marks the connection as busy until the
//! last chunk.
//!
//! hyper buffers everything that it is given. Chunks limit the memory for a slow client, and that client's connection
//! counts as busy until the client has received nearly everything.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};

use crate::connections::InRequest;

const CHUNK_BYTES: usize = 64 << 10;

pub(crate) struct ResponseBody {
    body: Body,
    /// The part of the current frame of `body` that has not been passed on yet.
    rest: Bytes,
    /// The guard that marks the connection as busy. `None` for a short body, which ends the request at once.
    _request: Option<InRequest>,
}

impl ResponseBody {
    pub(crate) fn new(body: Body, request: InRequest) -> Self {
        let short = body.size_hint().upper().is_some_and(|bytes| bytes <= CHUNK_BYTES as u64);
        Self { body, rest: Bytes::new(), _request: (!short).then_some(request) }
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.rest.is_empty() {
            let frame = match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => frame,
                other => return other,
            };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }

        let length = self.rest.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.len() as u64;
        let mut hint = self.body.size_hint();
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(hint.lower() + rest);
        hint
    }
}
