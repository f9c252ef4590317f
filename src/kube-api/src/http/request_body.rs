//! Receives request bodies within a time limit, a size limit, and their tenant's share of the memory pool for bodies.
//! Also discards the part of a body that a handler does not read, so that the connection stays usable.
//!
//! The *pool* limits the memory of all bodies on this replica. Each tenant has a *share* of it for itself, and beyond
//! that draws on a *common part* that all tenants use.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use quilt_raft::Stage;
use quilt_shares::{Claim, Full, Holder, Pool, PoolSpec, Pools, Size, Unit};
use tokio::time::Instant;

use crate::http::observed_body::{ObservedBody, Observer, Polled};

/// Most bytes of an unread body that are received and discarded. Many clients only read the response after they have
/// sent the whole body, and closing the connection earlier would reset it before they see the response.
const DISCARDED_BYTES_MAX: u64 = 64 << 20;

/// The time limit of a body grows by a second whenever this many bytes have arrived, so that a large body can cross a
/// slow link.
const BYTES_PER_SECOND: usize = 128 << 10;

/// A body that announces at most this length takes less memory than its request, and is not counted. So large bodies
/// cannot keep out Leases and heartbeats.
const SHORT_BYTES: u64 = 4 << 10;

/// A body up to this length takes its room before it arrives. Announcing a length costs a client nothing, so the
/// reservation ends after [`RESERVATION_LASTS`], and anonymous clients get none.
const RESERVED_BYTES_MAX: usize = 3 << 20;
const RESERVATION_LASTS: Duration = Duration::from_secs(5);

pub(crate) const BODIES: PoolSpec = PoolSpec {
    name: "bodies",
    holds: "request bodies above 4 KiB, and headers above 16 KiB",
    unit: Unit::Bytes,
    size: Size { total: 136 << 20, share: 8 << 20, common: 64 << 20, reserve: 8 << 20 },
    beyond: "429",
};

#[derive(Clone, Copy, Debug)]
pub struct BodyLimits {
    /// Longest time between two parts of a body.
    pub pause: Duration,
    /// Longest time for the whole body. A second is added for each 128 KiB that have arrived.
    pub whole: Duration,
    /// The size of the common part of the pool of bodies, which tenants use beyond their own shares. The other parts of
    /// the pool are scaled with it.
    pub total_bytes: usize,
}

impl Default for BodyLimits {
    fn default() -> Self {
        // kube-apiserver also gives a request 60 s.
        Self { pause: Duration::from_secs(10), whole: Duration::from_secs(60), total_bytes: BODIES.size.common }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum BodyError {
    #[error("the request body is larger than the limit of {bytes_max} bytes")]
    TooLarge { bytes_max: usize },
    #[error("the request body did not arrive in time: at most {} s between its parts and {} s for all of it, with a second more for each 128 KiB", .0.pause.as_secs(), .0.whole.as_secs())]
    TimedOut(BodyLimits),
    #[error(transparent)]
    Busy(#[from] Full),
    /// The connection failed, or the body is malformed.
    #[error("the request body was not received: {0}")]
    Broken(String),
}

pub(crate) struct BodyReader {
    limits: BodyLimits,
    pub(crate) pool: Arc<Pool>,
}

impl BodyReader {
    pub(crate) fn new(limits: BodyLimits, pools: &Pools) -> Self {
        let size = BODIES.size.scale(limits.total_bytes, BODIES.size.common);
        Self { limits, pool: pools.open(PoolSpec { size, ..BODIES }) }
    }

    /// Receives a body of at most `bytes_max`. Its memory counts against `holder`, usually the sender's tenant, until
    /// the last clone of the result is dropped.
    pub(crate) async fn read(&self, mut body: Body, bytes_max: usize, holder: &Holder) -> Result<Bytes, BodyError> {
        let _stage = Stage::Receive.enter();
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > bytes_max {
            return Err(BodyError::TooLarge { bytes_max });
        }

        let expected = if announced > 0 { announced } else { bytes_max };
        let is_counted = body.size_hint().exact().is_none_or(|length| length > SHORT_BYTES);
        let mut received = Received { bytes: Vec::new(), claim: self.pool.begin_claim(holder) };

        // Without a reservation, any number of bodies would arrive side by side, and none of them in time.
        if is_counted && (1..=RESERVED_BYTES_MAX).contains(&announced) && *holder != Holder::anonymous() {
            received.claim.grow(announced)?;
        }

        let began = Instant::now();
        loop {
            let extra_time = Duration::from_secs((received.bytes.len() / BYTES_PER_SECOND) as u64);
            let until = began + self.limits.whole + extra_time;
            let next = until.min(Instant::now() + self.limits.pause);
            let frame = tokio::select! {
                biased;
                frame = tokio::time::timeout_at(next, body.frame()) => frame,
                never = received.end_reservation_at(began + RESERVATION_LASTS) => match never {},
            };
            let Some(frame) = frame.map_err(|_| BodyError::TimedOut(self.limits))? else { break };
            let frame = frame.map_err(|error| BodyError::Broken(error.to_string()))?;
            let Ok(data) = frame.into_data() else { continue };

            let length = received.bytes.len() + data.len();
            if length > bytes_max {
                return Err(BodyError::TooLarge { bytes_max });
            }
            if length > received.bytes.capacity() {
                // Announcing a length costs a client nothing, so the buffer grows only with the bytes that have
                // arrived.
                let grown = length.max(expected.min(length + length / 2));
                if is_counted && grown > received.claim.amount() {
                    received.claim.grow(grown - received.claim.amount())?;
                }
                received.bytes.reserve_exact(grown - received.bytes.len());
            }
            received.bytes.extend_from_slice(&data);
        }

        Ok(Bytes::from_owner(received))
    }
}

/// A received body, with the claim that counts its memory in the pool.
struct Received {
    bytes: Vec<u8>,
    claim: Claim,
}

impl Received {
    /// From `at` on, keeps only the room for what has arrived.
    async fn end_reservation_at(&mut self, at: Instant) -> Infallible {
        tokio::time::sleep_until(at).await;
        self.claim.shrink_to(self.bytes.capacity());
        std::future::pending().await
    }
}

impl AsRef<[u8]> for Received {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Holds the unread rest of a body after its handler dropped it.
#[derive(Clone, Default)]
pub(crate) struct UnreadBody(Arc<Mutex<Option<Body>>>);

impl UnreadBody {
    /// Wraps `body` so that its unread rest is stored here when it is dropped. After `Expect: 100-continue` the client
    /// sends the body only once the server reads it, so a body that no handler started to read has no rest.
    pub(crate) fn capture(&self, body: Body, expects_continue: bool) -> Body {
        if body.is_end_stream() {
            return body;
        }
        ObservedBody::wrap(body, RestCapture { ended: expects_continue, unread: self.clone() })
    }

    pub(crate) fn take(&self) -> Option<Body> {
        self.0.lock().take()
    }
}

/// How long the unread rest of a body is waited for.
#[derive(Clone, Copy)]
struct DiscardTimeouts {
    /// The longest pause of the client.
    pause: Duration,
    /// The longest time for the whole rest.
    whole: Duration,
}

/// The timeouts while the response is held back.
const BEFORE_RESPONSE: DiscardTimeouts =
    DiscardTimeouts { pause: Duration::from_millis(50), whole: Duration::from_secs(1) };
/// The timeouts once the response is being sent.
const AFTER_RESPONSE: DiscardTimeouts =
    DiscardTimeouts { pause: Duration::from_secs(2), whole: Duration::from_secs(10) };

/// Receives and discards what a handler did not read, so that the client gets its response and can reuse the
/// connection. Returns true when the rest is too long for that: the connection has to be closed after the response.
///
/// Most clients send the whole body before they read, so the response is held back for a moment. A slower client gets
/// the response while it is still sending.
pub(crate) async fn discard(mut body: Body) -> bool {
    let mut left = DISCARDED_BYTES_MAX;
    let must_close = body.size_hint().lower() > left;

    let has_ended = !must_close && discard_within(&mut body, &mut left, BEFORE_RESPONSE).await;
    if !has_ended {
        tokio::spawn(async move { discard_within(&mut body, &mut left, AFTER_RESPONSE).await });
    }

    must_close
}

/// Discards at most `left` bytes of the body, and counts `left` down. Returns whether the body has ended.
async fn discard_within(body: &mut Body, left: &mut u64, timeouts: DiscardTimeouts) -> bool {
    let DiscardTimeouts { pause, whole } = timeouts;
    let until = Instant::now() + whole;

    while *left > 0 {
        match tokio::time::timeout_at(until.min(Instant::now() + pause), body.frame()).await {
            Ok(Some(Ok(frame))) => {
                let length = frame.data_ref().map_or(0, Bytes::len);
                *left = left.saturating_sub(u64::try_from(length).unwrap_or(u64::MAX));
            }
            Ok(None | Some(Err(_))) => return true,
            Err(_) => return false,
        }
    }
    false
}

/// An observer that puts the rest of a dropped body into `unread`.
struct RestCapture {
    /// Whether there is no rest to discard.
    ended: bool,
    unread: UnreadBody,
}

impl Observer for RestCapture {
    fn polled(&mut self, polled: &Polled) {
        self.ended = matches!(polled, Poll::Ready(None | Some(Err(_))));
    }

    fn dropped(&mut self, rest: &mut Body) {
        if !self.ended && !rest.is_end_stream() {
            *self.unread.0.lock() = Some(std::mem::take(rest));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use futures::stream;

    use super::*;

    fn reader(total_bytes: usize) -> BodyReader {
        let pause = Duration::from_millis(20);
        BodyReader::new(BodyLimits { pause, whole: 5 * pause, total_bytes }, &Pools::default())
    }

    fn rude() -> Holder {
        Holder::tenant("rude")
    }

    fn part(bytes: usize) -> Result<Bytes, std::io::Error> {
        Ok(Bytes::from(vec![b'x'; bytes]))
    }

    /// A body that stalls is refused after the longest pause, and a body that trickles in is refused after the time
    /// limit for the whole body.
    #[tokio::test]
    async fn slow_bodies_time_out() {
        let stalled = Body::from_stream(stream::iter([part(100)]).chain(stream::pending()));
        assert!(matches!(reader(1 << 20).read(stalled, 1000, &rude()).await, Err(BodyError::TimedOut(_))));

        let trickle = stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_millis(2)).await;
            Some((part(1), ()))
        });
        let refusal = reader(1 << 20).read(Body::from_stream(trickle), 1 << 20, &rude()).await.expect_err("too slow");
        assert!(matches!(refusal, BodyError::TimedOut(_)), "{refusal}");
    }

    /// All bodies in memory count against the pool until they are dropped, whether their length was announced or not.
    #[tokio::test]
    async fn bodies_share_a_pool() {
        let reader = reader(10 << 10);
        let held = reader.read(Body::from(vec![0; 6 << 10]), 8 << 10, &rude()).await.expect("room");

        let unannounced = || Body::from_stream(stream::iter((0..6).map(|_| part(1 << 10))));
        for second in [Body::from(vec![0; 6 << 10]), unannounced()] {
            let refusal = reader.read(second, 8 << 10, &rude()).await.expect_err("no room");
            assert!(refusal.to_string().contains("the pool 'bodies'"), "{refusal}");
        }

        let rest = reader.pool.try_take(&rude(), reader.pool.spec().size.most() - held.len()).expect("room");
        let small = reader.read(Body::from("small"), 8 << 10, &rude()).await.expect("it needs no room");
        assert_eq!(small, "small");
        drop(rest);

        drop(held);
        assert_eq!(reader.read(unannounced(), 8 << 10, &rude()).await.expect("room again").len(), 6 << 10);

        let refusal = reader.read(unannounced(), 5 << 10, &rude()).await.expect_err("over its own limit");
        assert!(matches!(refusal, BodyError::TooLarge { bytes_max: 5120 }));

        drop(small);
        assert_eq!(reader.pool.measure().used, 0, "refused bodies hold nothing");
    }

    /// A body that announces a length, and sends one byte.
    struct Announced(Option<Bytes>, usize);

    impl http_body::Body for Announced {
        type Data = Bytes;
        type Error = axum::Error;

        fn poll_frame(mut self: std::pin::Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Polled {
            self.0.take().map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(http_body::Frame::data(bytes)))))
        }

        fn size_hint(&self) -> http_body::SizeHint {
            http_body::SizeHint::with_exact(self.1 as u64)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_holds_at_most_the_room_for_an_object() {
        let cases = [(rude(), BODIES.size.common, 1), (rude(), 1 << 20, 1 << 20), (Holder::anonymous(), 1 << 20, 1)];
        for (holder, announced, held) in cases {
            let reader = BodyReader::new(BodyLimits::default(), &Pools::default());
            let body = Body::new(Announced(Some("{".into()), announced));
            let mut reading = Box::pin(reader.read(body, usize::MAX, &holder));

            assert!(futures::poll!(&mut reading).is_pending());
            assert_eq!(reader.pool.held_by(&holder), held);

            assert!(tokio::time::timeout(RESERVATION_LASTS + Duration::from_secs(1), &mut reading).await.is_err());
            assert_eq!(reader.pool.held_by(&holder), 1, "the reservation has ended");
        }
    }
}
