//! [`Credit`]: makes sure that openraft credits a peer's answer to the append that it answers.
//!
//! When a peer accepts an append, openraft *credits* the answer to a request: it concludes that the peer still followed
//! this leader when that request was sent. Linearizable reads and the leader's lease rely on that time. A request
//! without entries, which only carries a new commit index, ends at the same entry as the previous request. If a late
//! answer to the previous request counted as an answer to the later one, a leader that was replaced long ago would seem
//! to be followed now. openraft avoids this mistake by crediting the earliest request that ends at an entry, even when
//! the answer belongs to a later request.
//!
//! This module holds back an answer while a later request that ends at the same entry is under way. The answer to that
//! later request replaces the held answer, and also shows that the peer followed at the later time. After passing on an
//! answer, the module sends no request until openraft has processed the answer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use futures::stream::{Stream, StreamExt, poll_fn};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;

use crate::base::types::{LogId, TypeConfig};

/// The requests and answers of one append stream.
#[derive(Default)]
pub(super) struct Credit {
    state: Mutex<CreditState>,
}

#[derive(Default)]
struct CreditState {
    /// Where each unanswered request ends, in order of sending.
    sent: VecDeque<Option<LogId>>,
    /// A request is being taken from openraft, possibly on another thread.
    taking: bool,
    /// An answer was passed on, and openraft has not asked for the next answer yet.
    given: bool,
    /// The task that waits to take a request.
    taker: Option<Waker>,
    /// The task that waits to pass on an answer.
    giver: Option<Waker>,
}

/// The id of a request's last entry; for a request without entries, its `prev_log_id`.
fn end(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl Credit {
    /// The requests to send; `first` was already taken from openraft.
    pub(super) fn requests<S>(
        self: &Arc<Self>,
        first: AppendEntriesRequest<TypeConfig>,
        mut input: S,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + use<S>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin,
    {
        self.state.lock().sent.push_back(end(&first));

        let credit = Arc::clone(self);
        let rest = poll_fn(move |cx| {
            {
                let mut state = credit.state.lock();
                if state.given {
                    state.taker = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                state.taking = true;
            }

            let next = input.poll_next_unpin(cx);
            let giver = {
                let mut state = credit.state.lock();
                state.taking = false;
                if let Poll::Ready(Some(request)) = &next {
                    state.sent.push_back(end(request));
                }
                state.giver.take()
            };
            if let Some(giver) = giver {
                giver.wake();
            }

            next
        });
        futures::stream::once(std::future::ready(first)).chain(rest)
    }

    /// The answers to pass on to openraft.
    pub(super) fn answers<S, E>(
        self: &Arc<Self>,
        mut answers: S,
    ) -> impl Stream<Item = Result<AppendResult<TypeConfig>, E>> + Send + use<S, E>
    where
        S: Stream<Item = Result<AppendResult<TypeConfig>, E>> + Send + Unpin,
        E: Send,
    {
        let credit = Arc::clone(self);
        let mut held = None;
        poll_fn(move |cx| {
            let taker = {
                let mut state = credit.state.lock();
                state.given = false;
                state.taker.take()
            };
            if let Some(taker) = taker {
                taker.wake();
            }

            loop {
                let answer = match held.take() {
                    Some(answer) => answer,
                    None => match answers.poll_next_unpin(cx) {
                        Poll::Ready(Some(answer)) => answer,
                        other => return other,
                    },
                };

                let mut state = credit.state.lock();
                if state.taking {
                    state.giver = Some(cx.waker().clone());
                    held = Some(answer);
                    return Poll::Pending;
                }

                state.sent.pop_front();
                let next = state.sent.front();
                if let Ok(Ok(matching)) = &answer
                    && next.is_some_and(|next| next <= matching)
                {
                    continue;
                }

                state.given = true;
                return Poll::Ready(Some(answer));
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::raft::AppendError;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::base::types::{Entry, Vote, log_id};

    fn request(from: u64, to: u64) -> AppendEntriesRequest<TypeConfig> {
        use openraft::entry::RaftEntry;

        let entries = (from + 1..=to).map(|index| Entry::new_blank(log_id(1, index))).collect();
        let vote = Vote::new_committed(1, 1);
        let prev_log_id = Some(log_id(1, from));
        AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None }
    }

    /// An answer is held back while a later request is under way that ends at the same entry, and is replaced by the
    /// answer to that request. Other answers are passed on at once, and no request is sent until openraft has processed
    /// them.
    #[tokio::test]
    async fn an_answer_counts_for_its_own_request_only() {
        let (ask, asked) = mpsc::unbounded_channel();
        let (answer, answered) = mpsc::unbounded_channel::<Result<AppendResult<TypeConfig>, ()>>();
        let credit = Arc::new(Credit::default());
        let mut requests = credit.requests(request(1, 3), UnboundedReceiverStream::new(asked));
        let mut answers = credit.answers(UnboundedReceiverStream::new(answered));

        assert!(requests.next().await.is_some());
        ask.send(request(3, 3)).expect("accepted");
        assert!(requests.next().await.is_some());
        answer.send(Ok(Ok(Some(log_id(1, 3))))).expect("received");
        assert!(answers.next().now_or_never().is_none(), "the later request would be credited");

        let higher = AppendError::HigherVote(Vote::new_committed(2, 2));
        answer.send(Ok(Err(higher.clone()))).expect("received");
        assert_eq!(answers.next().await, Some(Ok(Err(higher))));

        ask.send(request(3, 4)).expect("accepted");
        assert!(requests.next().now_or_never().is_none(), "the answer is not processed yet");
        assert!(answers.next().now_or_never().is_none());
        assert!(requests.next().await.is_some());

        ask.send(request(4, 6)).expect("accepted");
        assert!(requests.next().await.is_some());
        answer.send(Ok(Ok(Some(log_id(1, 4))))).expect("received");
        assert_eq!(answers.next().await, Some(Ok(Ok(Some(log_id(1, 4))))), "the later request ends further");
    }
}
