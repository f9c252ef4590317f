//! gRPC calls over the modelled network, in the place of tonic's channel and server over HTTP/2. Messages, frames and
//! trailers are tonic's; this module only transfers them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{AbortHandle, BoxFuture, Either, abortable, poll_fn, select};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use openraft::type_config::TypeConfigExt;
use tonic::Status;

use super::conn::{self, End, Item, Reader, Writer};
use super::{PeerId, Tls};
use crate::base::types::TypeConfig;
use crate::transport::SILENCE_MAX;
use crate::transport::dials::Dials;

/// A server's response.
pub(crate) type Response = http::Response<tonic::body::Body>;

/// Makes calls to one address.
#[derive(Clone)]
pub(crate) struct Channel {
    address: String,
    tls: Arc<Tls>,
    dials: Dials,
}

impl Channel {
    pub(crate) const fn new(address: String, tls: Arc<Tls>, dials: Dials) -> Self {
        Self { address, tls, dials }
    }
}

/// Aborts the tasks that transfer a call when the caller stops waiting.
#[derive(Default)]
struct Transfers(Vec<AbortHandle>);

impl Drop for Transfers {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

impl tower::Service<http::Request<tonic::body::Body>> for Channel {
    type Response = http::Response<Incoming>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let Self { address, tls, dials } = self.clone();
        Box::pin(async move {
            let connected = TypeConfig::timeout(SILENCE_MAX, dials.attempt(tls.net.reach(&tls.host, &address))).await;
            let there = connected.map_err(|_| Status::unavailable("connecting timed out"))?;
            let there = there.map_err(|error| Status::unavailable(error.to_string()))?;

            let (ours, theirs) = conn::connect(&tls.net, &tls.host, &there.host);
            let (parts, body) = request.into_parts();
            let End { reader: mut replies, writer } = ours;
            let End { reader: incoming, writer: answering } = theirs;

            let (sending, stop_sending) = abortable(transfer(body, writer));
            drop(tls.host.spawn(sending));

            let incoming =
                tonic::body::Body::new(Incoming { reader: Some(incoming), _transfers: Transfers::default() });
            let mut remote = http::Request::from_parts(parts, incoming);
            remote.extensions_mut().insert(PeerId(tls.host.id()));

            let delay = tls.net.next_delivery().0 + tls.net.limits(tls.host.id(), there.host.id()).delay;
            let accepts = Arc::clone(&there.accepts);
            let (serving, stop_serving) = abortable(async move {
                crate::base::host::modelled::sleep(delay).await;
                let (parts, body) = accepts.call(remote).await.into_parts();
                if answering.send(Item::Head(Box::new(parts))).is_ok() {
                    transfer(body, answering).await;
                }
            });
            drop(there.host.spawn(serving));

            let transfers = Transfers(vec![stop_sending, stop_serving]);
            let head = poll_fn(|cx| replies.poll_next(cx)).await;
            match head {
                Ok(Item::Head(parts)) => {
                    Ok(http::Response::from_parts(*parts, Incoming { reader: Some(replies), _transfers: transfers }))
                }
                Ok(_) => Err(Status::unavailable("the call was ended")),
                Err(broken) => Err(Status::unavailable(broken.to_string())),
            }
        })
    }
}

/// Sends a body, frame by frame, until it ends or the reader is dropped.
async fn transfer(mut body: tonic::body::Body, writer: Writer) {
    loop {
        let next = match select(body.frame(), poll_fn(|cx| writer.poll_closed(cx))).await {
            Either::Left((next, _)) => next,
            Either::Right(((), _)) => return,
        };

        let item = match next {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => Item::Data(data),
                Err(frame) => match frame.into_trailers() {
                    Ok(trailers) => Item::Trailers(Box::new(trailers)),
                    Err(_) => continue,
                },
            },
            // Dropping the writer sends the end.
            Some(Err(_)) | None => return,
        };
        if writer.send(item).is_err() {
            return;
        }
    }
}

/// A body that is being received; by default an empty one.
#[derive(Default)]
pub(crate) struct Incoming {
    reader: Option<Reader>,
    _transfers: Transfers,
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(reader) = &mut self.reader else { return Poll::Ready(None) };
        reader.poll_next(cx).map(|item| match item {
            Ok(Item::Data(data)) => Some(Ok(Frame::data(data))),
            Ok(Item::Trailers(trailers)) => Some(Ok(Frame::trailers(*trailers))),
            Ok(Item::End) => None,
            Ok(Item::Head(_)) => Some(Err(Status::internal("the response started twice"))),
            Err(broken) => Some(Err(Status::unavailable(broken.to_string()))),
        })
    }
}
