//! [`ObservedBody`]: wraps an HTTP body, so that an [`Observer`] sees each frame and gets the unread rest when the body
//! is dropped.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};

/// The result of polling a body for its next frame.
pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

pub(crate) trait Observer: Send + Unpin + 'static {
    /// Called after each attempt to read.
    fn polled(&mut self, polled: &Polled);

    /// Called when the body is dropped. `rest` is the unread part, which may be empty.
    fn dropped(&mut self, rest: &mut Body);
}

pub(crate) struct ObservedBody<O: Observer> {
    body: Body,
    observer: O,
}

impl<O: Observer> ObservedBody<O> {
    pub(crate) fn wrap(body: Body, observer: O) -> Body {
        Body::new(Self { body, observer })
    }
}

impl<O: Observer> http_body::Body for ObservedBody<O> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        self.observer.polled(&polled);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<O: Observer> Drop for ObservedBody<O> {
    fn drop(&mut self) {
        self.observer.dropped(&mut self.body);
    }
}
