//! [`Lease`]: how long this replica votes for no replica but the leader that it follows, and when it may start an
//! election itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Delays, Instant};
use crate::base::types::{TypeConfig, Vote};
use crate::election::loading::Loading;

/// A leadership that lasts less than this is short-lived. On a busy host, each such leadership lengthens later leases.
const LASTS: Duration = Duration::from_secs(10);
/// For this long, a replica that has stepped down counts as a bad leader.
const STEPPED_DOWN_FOR: Duration = Duration::from_secs(60);

pub(crate) struct Lease {
    delays: Arc<Delays>,
    state: Mutex<LeaseState>,
    /// Signals that the next election may be due sooner.
    pub(super) sooner: Notify,
    /// Set while this replica leads but no quorum follows.
    is_silent: AtomicBool,
    pub(crate) loading: Loading,
}

struct LeaseState {
    /// The vote of the leader that is followed, or of this replica's own leadership.
    vote: Option<Vote>,
    /// When this replica began to follow or to lead by that vote.
    since: Instant,
    /// Arrival of the last heartbeat.
    heartbeat: Instant,
    /// Arrival of the last heartbeat or append.
    received: Instant,
    /// The end of the lease. Until then this replica votes for no other replica.
    until: Instant,
    /// Whether the leader's process has ended or the leader has transferred leadership. The leadership then does not
    /// count as short-lived, because it was not ended by delayed messages.
    is_over: bool,
    /// The time of the last event that postpones an election: this replica gave a vote, began an election, or started.
    postponed: Instant,
    /// Another replica has a more complete log and should start an election first.
    lacks_entries: bool,
    /// Until this time, this replica stands for election because the leader's process has ended.
    stands_until: Instant,
    /// Whether this replica may start an election. False while it lets better voters go first.
    may_campaign: bool,
    /// Whether this replica refuses to vote, because its log may lack entries that it has acknowledged.
    abstains: bool,
    /// The last term whose leader has announced a transfer of leadership.
    transferred_term: Option<u64>,
    /// When this replica last stepped down because it made no progress as leader.
    stepped_down: Option<Instant>,
}

impl Lease {
    pub(crate) fn new(delays: Arc<Delays>) -> Self {
        let now = TypeConfig::now();
        let state = LeaseState {
            vote: None,
            since: now,
            heartbeat: now,
            received: now,
            until: now,
            is_over: false,
            postponed: now,
            lacks_entries: false,
            stands_until: now,
            may_campaign: true,
            abstains: false,
            transferred_term: None,
            stepped_down: None,
        };
        let is_silent = AtomicBool::new(false);
        Self { delays, state: Mutex::new(state), sooner: Notify::new(), is_silent, loading: Loading::default() }
    }

    pub(crate) fn with_loading(self, loading: Loading) -> Self {
        Self { loading, ..self }
    }

    /// The shortest lease, which is the configured one. It applies on a host where timers and heartbeats are not
    /// delayed.
    pub(crate) fn shortest(&self) -> Duration {
        self.delays.shortest_lease()
    }

    /// Renews the lease for a heartbeat that arrived at `now` from the leader that this replica follows. Returns the
    /// length of the lease.
    pub(crate) fn renew(&self, vote: Vote, now: Instant, round_trip: Duration) -> Duration {
        let mut state = self.state.lock();
        if state.vote == Some(vote) {
            let gap = now.saturating_duration_since(state.heartbeat);
            self.delays.note(gap.saturating_sub(self.delays.heartbeat().max(round_trip)), now);
        } else {
            self.follow(&mut state, vote, now);
        }

        let lease = Delays::cover_round_trip(self.delays.lease(now), round_trip);
        state.heartbeat = now;
        state.received = state.received.max(now);
        state.until = state.until.max(now + lease);
        state.is_over = false;
        state.lacks_entries = false;

        lease
    }

    fn follow(&self, state: &mut LeaseState, vote: Vote, now: Instant) {
        if state.vote.is_some() && !state.is_over && now < state.since + LASTS {
            self.delays.note_short_leadership(now);
        }
        state.vote = Some(vote);
        state.since = now;
        state.until = now;
    }

    /// Extends the lease for an append from a leader. Has no effect unless this replica already follows that leader.
    pub(crate) fn appended(&self, vote: Vote, now: Instant) {
        let mut state = self.state.lock();
        if state.vote == Some(vote) && !state.is_over {
            state.received = state.received.max(now);
            state.until = state.until.max(now + self.delays.shortest_lease());
        }
    }

    /// Records that this replica leads, and that a quorum follows until `until`.
    pub(super) fn lead(&self, vote: Vote, now: Instant, until: Instant) {
        let mut state = self.state.lock();
        if state.vote != Some(vote) {
            self.follow(&mut state, vote, now);
            state.is_over = false;
        }

        state.heartbeat = now;
        state.received = now;
        state.until = until;
    }

    /// Suppresses all heartbeats of this leader, including those that openraft sends for each read.
    pub(super) fn be_silent(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }

    /// Whether this replica must not send heartbeats.
    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Relaxed)
    }

    /// Shortens the lease because the connection to the leader was reset, so its process may have ended. The leader's
    /// last message then counts for the shortest lease only, whatever the delays are here.
    pub(super) fn connection_ended(&self, leader: u64) {
        self.shorten(leader, |state| state.received + self.delays.shortest_lease());
    }

    /// Ends the lease because the leader's process has ended.
    pub(super) fn process_ended(&self, leader: u64) {
        self.shorten(leader, |_| TypeConfig::now());
    }

    fn shorten(&self, leader: u64, until: impl FnOnce(&LeaseState) -> Instant) {
        let mut state = self.state.lock();
        if state.vote.is_some_and(|vote| vote.leader_id.voted_for == leader) {
            state.is_over = true;
            state.until = state.until.min(until(&state));
            self.sooner.notify_one();
        }
    }

    /// Ends the lease because the leader has asked another replica to take over.
    pub(crate) fn transferred(&self, vote: Vote) {
        let mut state = self.state.lock();
        state.transferred_term = state.transferred_term.max(Some(vote.leader_id.term));
        if state.vote == Some(vote) {
            let now = TypeConfig::now();
            state.is_over = true;
            state.until = now;
            state.postponed = state.postponed.max(now);
            self.sooner.notify_one();
        }
    }

    /// Whether the election of `term` was caused by a transfer of leadership.
    pub(crate) fn follows_transfer(&self, term: u64) -> bool {
        self.state.lock().transferred_term.is_some_and(|transferred| transferred + 1 == term)
    }

    /// Records that this replica steps down because it makes no progress as leader.
    pub(crate) fn note_stepped_down(&self) {
        self.state.lock().stepped_down = Some(TypeConfig::now());
    }

    /// Whether this replica has stepped down lately.
    pub(crate) fn has_stepped_down(&self) -> bool {
        self.state.lock().stepped_down.is_some_and(|at| TypeConfig::now() < at + STEPPED_DOWN_FOR)
    }

    /// Whether the lease still runs, so that this replica votes for no other replica.
    pub(crate) fn holds(&self) -> bool {
        TypeConfig::now() < self.state.lock().until
    }

    /// Postpones the next election: this replica has voted, has started an election, or cannot know whether the leader
    /// was silent.
    pub(crate) fn postpone_election(&self) {
        let mut state = self.state.lock();
        state.postponed = state.postponed.max(TypeConfig::now());
    }

    /// Records that a voter has a more complete log.
    pub(crate) fn note_incomplete_log(&self) {
        self.state.lock().lacks_entries = true;
    }

    /// Records that this replica stands for election until `until`. Other followers may do so at the same moment.
    pub(super) fn stand(&self, until: Instant) {
        self.state.lock().stands_until = until;
    }

    /// Whether this replica stands for election now. It then refuses the pre-vote of a candidate with the same log and
    /// a higher id, so that two candidates do not grant each other's pre-vote and split the vote.
    pub(crate) fn stands(&self) -> bool {
        TypeConfig::now() < self.state.lock().stands_until
    }

    /// Sets whether this replica may start an election.
    pub(crate) fn allow_campaign(&self, may_campaign: bool) {
        self.state.lock().may_campaign = may_campaign;
        self.sooner.notify_one();
    }

    /// Keeps this replica from voting, for itself too, until [`Lease::resume_voting`].
    pub(crate) fn abstain(&self) {
        self.state.lock().abstains = true;
    }

    pub(crate) fn resume_voting(&self) {
        self.state.lock().abstains = false;
        // Postpone the election, or replicas that have started together would stand for election at the same moment.
        self.postpone_election();
        self.sooner.notify_one();
    }

    pub(crate) fn abstains(&self) -> bool {
        self.state.lock().abstains
    }

    /// When this replica starts an election if it receives nothing until then; `None` while it may not start elections.
    pub(super) fn campaign_at(&self, timeout: Duration) -> Option<Instant> {
        let state = self.state.lock();
        if !state.may_campaign || state.abstains {
            return None;
        }

        // If another replica has a more complete log, wait longer so that the other replica goes first. That replica
        // starts its election within one lease and one timeout.
        let others_first = if state.lacks_entries { self.delays.shortest_lease() * 2 } else { Duration::ZERO };
        Some(state.until.max(state.postponed) + timeout + others_first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::settings::Timing;

    const MS: Duration = Duration::from_millis(1);

    fn lease() -> (Lease, Instant) {
        let lease = Lease::new(Arc::new(Delays::new(Timing::default())));
        (lease, TypeConfig::now())
    }

    fn until(lease: &Lease) -> Instant {
        lease.state.lock().until
    }

    /// A follower whose heartbeats arrive late has a longer lease and reports it. When the connection ends, only the
    /// shortest lease still counts, and none when the leader's process ends.
    #[test]
    fn the_lease_shrinks_when_the_leaders_process_ends() {
        let (lease, began) = lease();
        let leader = Vote::new_committed(1, 2);
        assert_eq!(lease.renew(leader, began, MS), MS * 250);

        let mut now = began;
        for _ in 0..3 {
            now += MS * 1_060;
            lease.renew(leader, now, MS);
        }
        assert_eq!(lease.renew(leader, now + MS * 60, MS), MS * 4_000);
        assert_eq!(until(&lease), now + MS * 4_060);

        lease.connection_ended(3);
        lease.process_ended(3);
        assert_eq!(until(&lease), now + MS * 4_060, "it did not lead");

        lease.connection_ended(2);
        assert_eq!(until(&lease), now + MS * 310);

        lease.renew(leader, now + MS * 400, MS);
        assert_eq!(until(&lease), now + MS * 4_400, "only the connection was lost");

        lease.process_ended(2);
        assert!(!lease.holds());
    }

    /// A leader that is replaced soon makes the next lease longer, unless its process had ended or it had transferred
    /// leadership.
    #[test]
    fn only_unexplained_short_leaderships_lengthen_the_lease() {
        let (lease, began) = lease();
        // Record delays, so that the host counts as busy. Otherwise a short-lived leadership would not lengthen the
        // lease.
        (0..10).rev().for_each(|second| lease.delays.note(MS * 63, began - MS * 1_000 * second));

        let vote = |term| Vote::new_committed(term, 1 + term % 3);
        lease.renew(vote(1), began, MS);
        lease.process_ended(2);
        assert_eq!(lease.renew(vote(2), began + MS * 500, MS), MS * 252);

        lease.transferred(vote(2));
        assert!(!lease.holds());
        assert_eq!(lease.renew(vote(3), began + MS * 900, MS), MS * 252);

        assert_eq!(lease.renew(vote(4), began + MS * 1_500, MS), MS * 504);
        assert_eq!(lease.renew(vote(5), began + MS * 21_500, MS), MS * 504, "the previous leadership had lasted");
    }

    /// A replica with an incomplete log starts an election later, and one that may not start any does not.
    #[test]
    fn better_candidates_go_first() {
        let (lease, began) = lease();
        lease.renew(Vote::new_committed(1, 2), began, MS);
        let usual = lease.campaign_at(MS * 200).expect("it may");
        assert_eq!(usual, began + MS * 450);

        lease.note_incomplete_log();
        assert_eq!(lease.campaign_at(MS * 200), Some(usual + MS * 500));

        lease.allow_campaign(false);
        assert_eq!(lease.campaign_at(MS * 200), None);
    }
}
