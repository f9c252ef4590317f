//! [`RequestForwarder`]: forwards this replica's writes to the leader, and resends them until they are answered. It
//! also registers in the log the *session* in which the writes are numbered. A session stands for one process lifetime
//! of this replica.
//!
//! A request keeps its id however often it is sent; the state machine applies each id once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::Select4;
use openraft::type_config::TypeConfigExt;
use quilt_proto::state::RegisterSession;
use quilt_proto::{Txn, command};

use crate::apply::requests::{Outgoing, Requests};
use crate::base::error::OverBudget;
use crate::base::host::watch;
use crate::base::leader_id::LeaderId;
use crate::base::peer::{BudgetRefusal, ForwardRequest};
use crate::base::types::TypeConfig;
use crate::election::leadership::Leadership;
use crate::request::contact::{Contact, Health};
use crate::request::destination::Destination;
use crate::request::proposer::{BATCH_BYTES_MAX, ENTRY_COMMANDS_MAX, Proposer, Shed, limit_named};
use crate::state::clock::Clock;
use crate::transport::{PeerError, Peers};

/// How often open requests are checked for resends, deadlines and expiry.
const TICK: Duration = Duration::from_millis(50);
/// How often the task wakes while no request is open.
const IDLE_TICK: Duration = Duration::from_secs(5);
/// An unanswered session registration is resent after this time.
const REGISTER_AGAIN: Duration = Duration::from_millis(200);
/// A call that fails after this long has met a stalled connection, not a closed one.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Batches under way to the leader at once; further requests are batched meanwhile.
const FORWARDS_MAX: usize = 4;

pub(crate) struct RequestForwarder {
    pub(crate) id: u64,
    pub(crate) requests: Arc<Requests>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) health: Arc<Health>,
    pub(crate) destination: watch::Receiver<Destination>,
    pub(crate) leadership: watch::Receiver<Leadership>,
}

impl RequestForwarder {
    pub(crate) async fn run(mut self) {
        let mut under_way = FuturesUnordered::new();
        // The one call that registers the session, or asks the leader to stamp a new time into the log so that overdue
        // requests expire.
        let mut reminder = FuturesUnordered::new();
        let mut generation = 0;
        let mut registered_at = None;
        let mut settle_at = TypeConfig::now();

        loop {
            let to = *self.destination.borrow_and_update();
            if to.generation != generation {
                generation = to.generation;
                // The leadership has changed, so drop the calls to the old leader; their requests will be resent. If
                // the old leader has committed a request, its outcome still arrives when this replica applies the
                // entry.
                under_way.clear();
                reminder.clear();
                self.health.forwarding_fails.store(false, Ordering::Relaxed);
                registered_at = None;
            }

            let now = TypeConfig::now();
            let mut advance_time = false;
            if now >= settle_at {
                advance_time = self.requests.settle(self.clock.now_ms());
                settle_at = now + TICK;
            }

            // A replica that has stepped aside would not see its registration in the log, and repeat it for ever.
            let mut register = None;
            if let Some(session) = self.requests.to_register()
                && *self.health.contact.borrow() != Contact::Aside
                && registered_at.is_none_or(|at| TypeConfig::now() >= at + REGISTER_AGAIN)
            {
                registered_at = Some(TypeConfig::now());
                register = Some(session);
            }

            if let Some(leader) = to.leader {
                if (register.is_some() || advance_time) && reminder.is_empty() {
                    reminder.push(self.send(leader, register, advance_time, None));
                }
                while under_way.len() < FORWARDS_MAX
                    && let Some(batch) = self.requests.take_due(generation, ENTRY_COMMANDS_MAX, BATCH_BYTES_MAX)
                {
                    under_way.push(self.send(leader, None, false, Some(batch)));
                }
            }

            let waiting = self.requests.any() || self.requests.to_register().is_some();
            let tick = if waiting { TICK } else { IDLE_TICK };
            let finished = async {
                if futures::stream::select(&mut reminder, &mut under_way).next().await.is_none() {
                    std::future::pending::<()>().await;
                }
            };
            let woken = async { self.requests.wake.notified().await };
            let changed = self.destination.changed();

            let finished = std::pin::pin!(finished);
            let woken = std::pin::pin!(woken);
            let changed = std::pin::pin!(changed);
            if let Select4::Second(Err(_)) =
                TypeConfig::select4(finished, changed, woken, std::pin::pin!(TypeConfig::sleep(tick))).await
            {
                return;
            }
        }
    }

    /// Sends one batch and records the answers. The future owns what it needs, so that it can outlive an iteration of
    /// the loop in `run`.
    fn send(
        &self,
        leader: u64,
        register: Option<u64>,
        advance_time: bool,
        batch: Option<Outgoing>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let local = leader == self.id;
        let requests = Arc::clone(&self.requests);
        let proposer = Arc::clone(&self.proposer);
        let peers = Arc::clone(&self.peers);
        let id = self.id;
        let held = self.leadership.borrow().held();
        let health = Arc::clone(&self.health);
        let ids: Vec<_> = batch.iter().flat_map(|batch| &batch.txns).filter_map(|(txn, _)| txn.request_id).collect();

        async move {
            if local {
                send_here(id, &requests, &proposer, register, advance_time, batch);
                return requests.end_attempt(&ids);
            }

            let (session, request) = to_request(id, held, &requests, register, advance_time, batch);
            let sent = TypeConfig::now();
            let reply = peers.forward(leader, request).await;
            requests.end_attempt(&ids);

            if reply.is_err() && TypeConfig::now() >= sent + STALLED_AFTER {
                requests.note_stalled_connection();
            }
            if !ids.is_empty() {
                health.forwarding_fails.store(matches!(reply, Err(PeerError::Failed { .. })), Ordering::Relaxed);
            }

            match reply {
                Ok(reply) => {
                    for answer in reply.answers {
                        if let Some(outcome) = answer.outcome {
                            requests.leader_answered(session, answer.sequence, outcome);
                        }
                    }

                    let limit = limit_named(&reply.limit);
                    for sequence in reply.overloaded {
                        requests.shed(session, sequence, limit);
                    }
                    for BudgetRefusal { sequence, message, retry_after_secs } in reply.over_budget {
                        requests.over_budget(session, sequence, OverBudget { message, retry_after_secs });
                    }
                    requests.wake.notify_one();
                }
                Err(error) => tracing::debug!(%error, leader, "forwarding failed; the requests will be resent"),
            }
        }
    }
}

/// Hands a batch to this replica's own proposer, which appends writes to the log, because this replica leads.
fn send_here(
    id: u64,
    requests: &Requests,
    proposer: &Proposer,
    register: Option<u64>,
    advance_time: bool,
    batch: Option<Outgoing>,
) {
    // Errors of the proposer are ignored: what it has not accepted is resent, or the client of the request has already
    // received an error.
    if let Some(session) = register {
        let _ = proposer.command(command::Kind::RegisterSession(RegisterSession { session, replica: id }));
    }
    if advance_time {
        let _ = proposer.advance_time();
    }

    if let Some(batch) = batch {
        let txns = batch.txns.iter().map(|(txn, fence)| (Txn::clone(txn), *fence));
        if let Ok(Some(Shed { sequences, limit, over_budget })) =
            proposer.submit(batch.session, batch.answered_below, txns)
        {
            for sequence in sequences {
                requests.shed(batch.session, sequence, limit);
            }
            for (sequence, refusal) in over_budget {
                requests.over_budget(batch.session, sequence, refusal);
            }
        }
    }
}

/// Builds the message for the leader. Also returns the session that the message belongs to.
fn to_request(
    id: u64,
    held: Option<LeaderId>,
    requests: &Requests,
    register: Option<u64>,
    advance_time: bool,
    batch: Option<Outgoing>,
) -> (u64, ForwardRequest) {
    let mut request = ForwardRequest { advance_time, ..ForwardRequest::default() };
    if let Some(session) = register {
        request.session = session;
        request.register_for = id;
    }

    if let Some(batch) = batch {
        request.session = batch.session;
        request.answered_below = batch.answered_below;
        request.trace_ids = batch.trace_ids.into_iter().map(String::from).collect();
        for (txn, fence) in batch.txns {
            match (fence, txn.request_id) {
                // A request's `fence` names the term in which this replica led when the request was made. The request
                // is valid only in that term, so it is never sent to another leader.
                (Some(fence), Some(id)) if held != Some(fence) => requests.refused(id.session, id.sequence),
                (Some(_), _) => {}
                (None, _) => request.txns.push(Txn::clone(&txn)),
            }
        }
    }

    (request.session, request)
}
