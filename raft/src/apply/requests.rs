//! [`Requests`]: the writes that this replica has accepted from its clients and not yet answered.
//!
//! A request is answered when its entry is applied here, which also gives read-your-writes on this replica, or by the
//! leader's answer when this replica lags. A request that was sent is reported as *not applied* only on proof from the
//! log: all entries in which it could have taken effect have been applied, and it was in none.
//!
//! Requests are numbered within a *session*, one process lifetime of this replica, so that the state machine applies a
//! resent request only once. A session is *registered* through the log before its first request, and is *closed* when
//! another process registers with the same replica id. A *leadership* is the period in which one replica leads in one
//! term. A *fenced* request may be appended only under one leadership, which is called its *fence*.
//!
//! The leader's *meter* checks each write against the budget of its tenant. *Cluster time* is the clock that leaders
//! stamp on log entries; a request expires by it.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use prost::Message;
use quilt_proto::{Outcome, RequestId, Txn, outcome};
use quilt_state::{Machine, RequestOutcome, Store};
use tokio::sync::{Notify, oneshot};

use crate::apply::gathering::Gathering;
use crate::apply::queue_pools::WriteClaims;
use crate::base::error::{OverBudget, ProposeError};
use crate::base::host::{self, watch};
use crate::base::leader_id::LeaderId;
use crate::base::stopwatch::{Stage, Stopwatch};
use crate::base::trace_id::TraceId;
use crate::base::types::TypeConfig;
use crate::state::applied::Mark;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Maximum encoded size of one transaction: the limit of a raft entry, less room for framing.
pub(crate) const TXN_ENCODED_BYTES_MAX: usize = 15 << 20;
/// A request whose last attempt has ended without an answer is resent, but no sooner than this after that attempt
/// began.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// How often open requests are checked for whether they must be resent.
const RESEND_CHECK: Duration = Duration::from_millis(50);
/// For this long after a connection has stalled, requests are sent one by one, the smallest first. On a path that drops
/// large packets, a batch of all waiting requests would otherwise stall each new connection.
const ONE_BY_ONE_FOR: Duration = Duration::from_secs(1);
/// How long an outcome from the leader waits for the local apply.
const LOCAL_APPLY_WAIT: Duration = Duration::from_millis(250);
/// How long the outcome of a request is still sought in the log after its deadline has passed.
const RESOLVE_FOR: Duration = Duration::from_secs(20);

/// How a request ended.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RequestResult {
    /// It was applied with this outcome.
    Outcome(Outcome),
    /// It had no effect and never will; this is proven.
    NotApplied,
    /// It had no effect because it was fenced, and that leadership ended first; this is proven.
    NotLeader,
    /// The leader rejected it because the limit with this name was reached, and it had not been sent before: it had no
    /// effect and never will.
    Overloaded(&'static str),
    /// The leader's meter refused it: it had no effect and never will.
    OverBudget(Box<OverBudget>),
    /// Its outcome cannot be determined.
    Unknown,
}

/// A transaction together with the capacity that it has reserved under the limits on open writes.
#[derive(Default)]
pub(crate) struct AdmittedTxn {
    pub(crate) txn: Txn,
    pub(crate) claims: WriteClaims,
    /// Whether it may wait for others, until [`Requests::end_gathering`] is called.
    pub(crate) is_patient: bool,
}

struct OpenRequest {
    txn: Arc<Txn>,
    bytes: usize,
    claims: WriteClaims,
    reply: oneshot::Sender<RequestResult>,
    fence: Option<LeaderId>,
    deadline: Instant,
    /// When the request was last sent.
    sent: Option<Instant>,
    /// Whether the request is in the queue of requests to send.
    due: bool,
    /// Whether a call to the leader still carries the request.
    is_under_way: bool,
    /// How often the request was sent, less the attempts that a meter refused.
    sends: u32,
    /// Set once a meter has refused the request. It is not sent again, but an earlier attempt may still be applied.
    refusal: Option<Box<OverBudget>>,
    /// The outcome that the leader sent, and when it arrived.
    leader_outcome: Option<(Outcome, Instant)>,
    stopwatch: Option<Stopwatch>,
    trace_id: Option<TraceId>,
}

impl OpenRequest {
    const fn is_unanswered(&self) -> bool {
        self.leader_outcome.is_none() && self.refusal.is_none()
    }
}

struct Table {
    /// The session that numbers the requests; `None` before it is registered and after it was closed.
    session: Option<u64>,
    /// The session that this replica is trying to register.
    candidate: u64,
    /// The sequence number of the next request.
    next: u64,
    /// The open requests by sequence number.
    open: BTreeMap<u64, OpenRequest>,
    /// Requests to send, in order, so that sending does not search all open ones.
    due: VecDeque<u64>,
    gathering: Gathering,
    /// The leadership that requests were last sent to.
    sent_to: u64,
    /// When the first request was sent to that leadership.
    led_since: Instant,
    /// When to check open requests for resends again.
    check_at: Instant,
    one_by_one_until: Option<Instant>,
    /// How far the log has been searched for this replica's requests.
    seen: Mark,
    stopped: bool,
}

/// A batch of requests for the leader.
pub(crate) struct Outgoing {
    pub(crate) session: u64,
    /// Every request of the session with a lower sequence number has been answered.
    pub(crate) answered_below: u64,
    pub(crate) txns: Vec<(Arc<Txn>, Option<LeaderId>)>,
    pub(crate) trace_ids: Vec<TraceId>,
}

pub(crate) struct Requests {
    table: Mutex<Table>,
    /// Signals that there may be something to send, or that no request is open any more.
    pub(crate) wake: Notify,
    session: watch::Sender<Option<u64>>,
}

fn new_session() -> u64 {
    // A session id is random and never zero, because zero means "none" in messages.
    host::random_u64().max(1)
}

impl Requests {
    pub(crate) fn new(seen: Mark) -> Self {
        let table = Table {
            session: None,
            candidate: new_session(),
            next: 1,
            open: BTreeMap::new(),
            due: VecDeque::new(),
            gathering: Gathering::default(),
            sent_to: 0,
            led_since: TypeConfig::now(),
            check_at: TypeConfig::now(),
            one_by_one_until: None,
            seen,
            stopped: false,
        };
        Self { table: Mutex::new(table), wake: Notify::new(), session: watch::Sender::new(None) }
    }

    /// The registered session, which may change.
    pub(crate) fn session(&self) -> watch::Receiver<Option<u64>> {
        self.session.subscribe()
    }

    /// The session to register, unless one is registered.
    pub(crate) fn to_register(&self) -> Option<u64> {
        let table = self.table.lock();
        (table.session.is_none() && !table.stopped).then_some(table.candidate)
    }

    /// Whether any request is open.
    pub(crate) fn any(&self) -> bool {
        !self.table.lock().open.is_empty()
    }

    /// Number of open requests.
    #[cfg(all(test, not(simulated)))]
    pub(crate) fn open(&self) -> usize {
        self.table.lock().open.len()
    }

    /// Accepts a request. `session` is the registered session that the caller has seen.
    pub(crate) fn begin(
        &self,
        session: u64,
        AdmittedTxn { mut txn, claims, is_patient }: AdmittedTxn,
        expires_at_ms: u64,
        deadline: Duration,
        fence: Option<LeaderId>,
        stopwatch: Option<Stopwatch>,
    ) -> Result<oneshot::Receiver<RequestResult>, ProposeError> {
        let mut table = self.table.lock();
        if table.stopped {
            return Err(ProposeError::Stopped);
        }
        if table.session != Some(session) {
            // The session was closed since the caller saw it; nothing was sent.
            return Err(ProposeError::NotApplied);
        }

        let sequence = table.next;
        txn.request_id = Some(RequestId { session, sequence });
        txn.expires_at_ms = expires_at_ms;
        let bytes = txn.encoded_len();
        table.next += 1;

        let (reply, answer) = oneshot::channel();
        let now = TypeConfig::now();
        let deadline = now + deadline;
        let open = OpenRequest {
            txn: Arc::new(txn),
            bytes,
            claims,
            reply,
            fence,
            deadline,
            sent: None,
            due: true,
            is_under_way: false,
            sends: 0,
            refusal: None,
            leader_outcome: None,
            stopwatch,
            trace_id: TraceId::current(),
        };

        table.open.insert(sequence, open);
        table.due.push_back(sequence);
        let due = table.due.len();
        let has_joined = table.gathering.join(is_patient, due, now);
        drop(table);

        // The first write of a gathering wakes the forwarder too, whose timer then ends the gathering in time.
        if !has_joined {
            self.wake.notify_one();
        }
        Ok(answer)
    }

    /// Lets the patient requests go, because no further ones are being planned.
    pub(crate) fn end_gathering(&self) {
        if self.table.lock().gathering.end() {
            self.wake.notify_one();
        }
    }

    /// Returns requests to send to the current leadership: requests that were never sent, were sent to an earlier
    /// leadership, or were left unanswered by their last attempt.
    pub(crate) fn take_due(&self, leadership: u64, count_max: usize, bytes_max: usize) -> Option<Outgoing> {
        let mut table = self.table.lock();
        let session = table.session?;

        let now = TypeConfig::now();
        let table = &mut *table;

        let is_new_leadership = leadership != table.sent_to;
        if !is_new_leadership && table.gathering.is_holding(now) {
            return None;
        }
        table.gathering.end();

        if is_new_leadership {
            table.led_since = now;
            table.one_by_one_until = None;
        }

        let is_one_by_one = table.one_by_one_until.is_some_and(|until| now < until);
        if is_new_leadership || is_one_by_one || now >= table.check_at {
            table.queue_resends(now, is_new_leadership);
            table.sent_to = leadership;
            table.check_at = now + RESEND_CHECK;
        }

        if is_one_by_one {
            if table.open.values().any(|open| open.is_under_way) {
                return None;
            }
            table.due.make_contiguous().sort_by_key(|sequence| table.open.get(sequence).map(|open| open.bytes));
        }

        let count_max = if is_one_by_one { 1 } else { count_max };
        let answered_below = table.open.keys().next().copied().unwrap_or(table.next);
        let mut txns = Vec::new();
        let mut trace_ids = Vec::new();
        let mut bytes = 0;

        while let Some(sequence) = table.due.front() {
            // Skip a request that was answered while it was queued.
            let Some(open) = table.open.get_mut(sequence).filter(|open| open.is_unanswered()) else {
                table.due.pop_front();
                continue;
            };
            if !txns.is_empty() && (txns.len() >= count_max || bytes + open.bytes > bytes_max) {
                break;
            }

            bytes += open.bytes;
            let is_first_to_this_leader = open.sent.is_none_or(|at| at < table.led_since);
            if is_first_to_this_leader && let Some(stopwatch) = &open.stopwatch {
                // The time in which the request has waited for an earlier leader counts as forwarding too.
                stopwatch.correct(Stage::Forward);
                stopwatch.switch(Stage::Sync, now);
            }

            open.sent = Some(now);
            open.due = false;
            open.is_under_way = true;
            open.sends = open.sends.saturating_add(1);
            txns.push((Arc::clone(&open.txn), open.fence));
            if let Some(trace_id) = &open.trace_id {
                trace_ids.push(trace_id.clone());
            }
            table.due.pop_front();
        }

        (!txns.is_empty()).then_some(Outgoing { session, answered_below, txns, trace_ids })
    }

    /// Records that the call that carried these requests has ended. The requests that it has not answered will be
    /// resent.
    pub(crate) fn end_attempt(&self, ids: &[RequestId]) {
        let mut table = self.table.lock();
        for id in ids {
            if let Some(open) = table.open.get_mut(&id.sequence) {
                open.is_under_way = false;
            }
        }
    }

    pub(crate) fn note_stalled_connection(&self) {
        self.table.lock().one_by_one_until = Some(TypeConfig::now() + ONE_BY_ONE_FOR);
    }

    /// Records the outcome that the leader sent. Local apply will confirm it, or already has.
    pub(crate) fn leader_answered(&self, session: u64, sequence: u64, outcome: Outcome) {
        // The outcome `Invalid` can mean that the request is invalid or that its session is closed. Only the local log
        // shows which, so wait for the local apply.
        if matches!(outcome.result, None | Some(outcome::Result::Invalid(_))) {
            return;
        }

        let mut table = self.table.lock();
        if table.session == Some(session)
            && let Some(open) = table.open.get_mut(&sequence)
        {
            open.leader_outcome.get_or_insert_with(|| (outcome, TypeConfig::now()));
        }
    }

    /// Answers a fenced request that the leader dropped before appending it.
    pub(crate) fn refused(&self, session: u64, sequence: u64) {
        let mut table = self.table.lock();
        if table.session == Some(session) {
            table.answer(sequence, RequestResult::NotLeader);
        }
    }

    /// Records that the leader rejected a request at a limit. A request that was sent only once is answered as
    /// overloaded. Any other request stays open and is resent, because an earlier attempt may have put it into the log.
    pub(crate) fn shed(&self, session: u64, sequence: u64, limit: &'static str) {
        let mut table = self.table.lock();
        if table.session == Some(session) && table.open.get(&sequence).is_some_and(|open| open.sends == 1) {
            table.answer(sequence, RequestResult::Overloaded(limit));
        }
    }

    /// Records that the leader's meter refused one attempt of a request. The request is answered once every attempt was
    /// refused.
    pub(crate) fn over_budget(&self, session: u64, sequence: u64, refusal: OverBudget) {
        let mut table = self.table.lock();
        if table.session == Some(session)
            && let Some(open) = table.open.get_mut(&sequence)
        {
            open.sends = open.sends.saturating_sub(1);
            if open.sends == 0 {
                table.answer(sequence, RequestResult::OverBudget(refusal.into()));
            } else {
                open.refusal = Some(refusal.into());
            }
        }
    }

    /// Answers the requests whose entries were applied here, in an apply that started at `began`. Called in log order,
    /// after the rows that the entries wrote became readable.
    pub(crate) fn applied<S: Store + ?Sized>(
        &self,
        outcomes: &[RequestOutcome],
        mark: Mark,
        machine: &Machine<S>,
        began: Instant,
    ) {
        let mut table = self.table.lock();
        let had_open = !table.open.is_empty();
        if let Some(session) = table.session {
            for RequestOutcome { request_id, outcome, .. } in outcomes {
                let Some(id) = request_id.filter(|id| id.session == session) else { continue };
                let invalid = matches!(outcome.result, None | Some(outcome::Result::Invalid(_)));
                if invalid && !machine.session_is_open(session) {
                    // The request was refused because the session is closed. `settle_session` answers all such
                    // requests.
                    continue;
                }

                if let Some(stopwatch) = table.open.get(&id.sequence).and_then(|open| open.stopwatch.as_ref()) {
                    stopwatch.switch(Stage::Apply, began);
                }
                table.answer(id.sequence, RequestResult::Outcome(outcome.clone()));
            }
        }

        table.seen = mark;
        self.settle_session(&mut table, machine, &RequestResult::NotApplied);

        // The forwarder then stops its timer, which would wake this thread for nothing.
        if had_open && table.open.is_empty() {
            self.wake.notify_one();
        }
    }

    /// Answers requests from a snapshot that has replaced the state. The snapshot stores the outcomes of each session's
    /// requests, including those in entries that were never applied here.
    pub(crate) fn installed<S: Store + ?Sized>(&self, mark: Mark, machine: &Machine<S>) {
        let mut table = self.table.lock();
        if let Some(session) = table.session {
            let open: Vec<u64> = table.open.keys().copied().collect();
            for sequence in open {
                if let Some(outcome) = machine.outcome(RequestId { session, sequence }) {
                    table.answer(sequence, RequestResult::Outcome(outcome));
                }
            }
        }

        table.seen = mark;
        // If the session was closed before the snapshot was taken, the snapshot lacks the session's outcomes, so they
        // are unknown.
        self.settle_session(&mut table, machine, &RequestResult::Unknown);
    }

    /// Updates the session if it was registered or closed. The open requests of a closed session are answered with
    /// `rest`.
    fn settle_session<S: Store + ?Sized>(&self, table: &mut Table, machine: &Machine<S>, rest: &RequestResult) {
        match table.session {
            None if machine.session_is_open(table.candidate) => {
                table.session = Some(table.candidate);
                table.next = 1;
                self.session.send_replace(table.session);
                self.wake.notify_one();
            }
            Some(session) if !machine.session_is_open(session) => {
                // Another process has registered with this replica's id. No request of the old session can be applied
                // any more, and the caller has already answered those that are known to have been applied.
                tracing::error!(session, "another process with this replica's id has closed its session");
                table.session = None;
                table.due.clear();
                table.candidate = new_session();
                self.session.send_replace(None);

                let open: Vec<u64> = table.open.keys().copied().collect();
                for sequence in open {
                    table.answer(sequence, rest.clone());
                }
                self.wake.notify_one();
            }
            _ => {}
        }
    }

    /// Answers requests that the log or a deadline has decided. Returns whether a request past its deadline needs
    /// cluster time to advance before its outcome is proven.
    pub(crate) fn settle(&self, cluster_time_ms: u64) -> bool {
        let mut table = self.table.lock();
        let now = TypeConfig::now();
        let seen = table.seen;
        let mut answers = Vec::new();
        let mut needs_later_entry = false;

        for (sequence, open) in &table.open {
            if let Some((outcome, at)) = &open.leader_outcome {
                if now >= *at + LOCAL_APPLY_WAIT {
                    answers.push((*sequence, RequestResult::Outcome(outcome.clone())));
                }
                continue;
            }

            if let Some(fence) = open.fence
                && seen.term > fence.term
            {
                // An entry of a later term has been applied, so no entry of the fenced term can follow.
                answers.push((*sequence, RequestResult::NotLeader));
            } else if open.sent.is_some() && seen.cluster_time_ms >= open.txn.expires_at_ms {
                // Every later entry is applied at or after the request's expiry, and the request was in no earlier
                // entry.
                let answer = open.refusal.clone().map_or(RequestResult::NotApplied, RequestResult::OverBudget);
                answers.push((*sequence, answer));
            } else if now >= open.deadline {
                if open.sent.is_none() {
                    answers.push((*sequence, RequestResult::NotApplied));
                } else if now >= open.deadline + RESOLVE_FOR {
                    answers.push((*sequence, RequestResult::Unknown));
                } else {
                    needs_later_entry |= cluster_time_ms >= open.txn.expires_at_ms;
                }
            }
        }

        for (sequence, answer) in answers {
            table.answer(sequence, answer);
        }
        needs_later_entry
    }

    /// Answers all open requests because the replica stops: nothing more can be learned here.
    pub(crate) fn stop(&self) {
        let mut table = self.table.lock();
        table.stopped = true;

        for (_, open) in std::mem::take(&mut table.open) {
            let answer = if open.sent.is_none() { RequestResult::NotApplied } else { RequestResult::Unknown };
            // The caller may have given up.
            let _ = open.reply.send(answer);
        }
    }
}

impl Table {
    /// Queues requests to be resent: all of them to a new leadership, otherwise those whose attempt has ended.
    fn queue_resends(&mut self, now: Instant, all: bool) {
        for (sequence, open) in &mut self.open {
            let must_resend = match open.sent {
                None => false,
                // A fenced request is sent once: its leadership either has appended it or never will.
                Some(_) if open.fence.is_some() => false,
                // Do not resend to the same leadership after the deadline: a write that the link cannot carry would
                // keep blocking the connection.
                Some(at) => all || !open.is_under_way && now >= at + RESEND_AFTER && now < open.deadline,
            };

            open.is_under_way &= !all;
            if must_resend && !open.due && open.is_unanswered() {
                open.due = true;
                self.due.push_back(*sequence);
            }
        }
    }

    fn answer(&mut self, sequence: u64, answer: RequestResult) {
        if let Some(open) = self.open.remove(&sequence) {
            drop(open.claims);
            // The caller may have given up.
            let _ = open.reply.send(answer);
        }
    }
}

#[cfg(all(test, not(simulated)))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn after_a_stalled_connection_the_smallest_request_goes_alone() {
        let requests = Requests::new(Mark::default());
        requests.table.lock().session = Some(7);
        requests.table.lock().one_by_one_until = Some(TypeConfig::now() + Duration::from_secs(3_600));
        let key = quilt_proto::Key::new("c", "", "things", "default", "a").expect("valid");
        let _answers = [9_000, 20, 10].map(|bytes| {
            let txn = Txn::new(Vec::new(), vec![quilt_proto::Op::put(&key, vec![b'x'; bytes])]);
            let admitted = AdmittedTxn { txn, ..AdmittedTxn::default() };
            requests.begin(7, admitted, 1_000, Duration::from_secs(60), None, None).expect("accepted")
        });

        for sequence in [3, 2, 1] {
            let batch = requests.take_due(0, 9, usize::MAX).expect("one is due");
            let ids: Vec<_> = batch.txns.iter().filter_map(|(txn, _)| txn.request_id).collect();
            assert_eq!(ids, [RequestId { session: 7, sequence }]);
            assert!(requests.take_due(0, 9, usize::MAX).is_none(), "the next waits for the answer");
            requests.refused(7, sequence);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn patient_requests_go_together_with_whatever_ends_their_wait() {
        let requests = Requests::new(Mark::default());
        requests.table.lock().session = Some(7);
        let begin = |is_patient| {
            let admitted = AdmittedTxn { is_patient, ..AdmittedTxn::default() };
            requests.begin(7, admitted, 1_000, Duration::from_secs(60), None, None).expect("accepted")
        };
        let send_to = |leadership| requests.take_due(leadership, 99, usize::MAX).map_or(0, |batch| batch.txns.len());
        let gather = || {
            let answers = [begin(true), begin(true)];
            assert_eq!(send_to(0), 0);
            answers
        };

        let _answers = (gather(), begin(false));
        assert_eq!(send_to(0), 3, "a write that is not patient");

        let _answers = gather();
        requests.end_gathering();
        assert_eq!(send_to(0), 2, "an idle API");

        let _answers = gather();
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(send_to(0), 2, "time");

        let _answers = gather();
        assert_eq!(send_to(1), 9, "a new leader gets all that are open");
    }

    /// While one attempt may still be applied, the refusal of another attempt does not answer the request.
    #[tokio::test]
    async fn a_request_is_over_budget_once_every_attempt_was_refused() {
        let requests = Requests::new(Mark::default());
        requests.table.lock().session = Some(7);
        let begin =
            || requests.begin(7, AdmittedTxn::default(), 1_000, Duration::from_secs(60), None, None).expect("accepted");
        let mut refused_twice = begin();
        let mut lost_once = begin();
        let send_to = |leadership| requests.take_due(leadership, 9, usize::MAX).map_or(0, |batch| batch.txns.len());
        assert_eq!([send_to(1), send_to(2)], [2, 2]);

        requests.over_budget(7, 1, OverBudget::default());
        requests.over_budget(7, 2, OverBudget::default());
        assert!(refused_twice.try_recv().is_err());
        assert!(lost_once.try_recv().is_err());
        assert_eq!(send_to(3), 0, "neither is sent again");

        let refusal = Ok(RequestResult::OverBudget(Box::default()));
        requests.over_budget(7, 1, OverBudget::default());
        assert_eq!(refused_twice.try_recv(), refusal);

        requests.table.lock().seen.cluster_time_ms = 1_000;
        requests.settle(1_000);
        assert_eq!(lost_once.try_recv(), refusal, "it has expired, so the lost attempt can have no effect");
    }
}
