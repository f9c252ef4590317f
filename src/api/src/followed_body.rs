//! [`FollowedBody`]: a body with somebody who sees all that passes, and what is left when nobody reads on.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};

pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

pub(crate) trait Follower: Send + Unpin + 'static {
    /// Called after each attempt to read on.
    fn polled(&mut self, polled: &Polled);

    /// Called when nobody reads on. `rest` may have ended.
    fn left(&mut self, rest: &mut Body);
}

pub(crate) struct FollowedBody<F: Follower> {
    body: Body,
    follower: F,
}

impl<F: Follower> FollowedBody<F> {
    pub(crate) fn wrap(body: Body, follower: F) -> Body {
        Body::new(Self { body, follower })
    }
}

impl<F: Follower> http_body::Body for FollowedBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        self.follower.polled(&polled);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<F: Follower> Drop for FollowedBody<F> {
    fn drop(&mut self) {
        self.follower.left(&mut self.body);
    }
}
