//! [`Heartbeats`]: the leader sends heartbeats while a quorum follows it, and falls silent when none does.
//!
//! A follower answers a heartbeat with a *promise* not to vote for another replica for the length of its lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::Select2;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use openraft::{Instant as _, ServerState};

use super::{Delays, Instant, Lease};
use crate::apply::state_machine::Raft;
use crate::base::host::watch;
use crate::base::types::{Metrics, TypeConfig, Vote};
use crate::election::role::Role;
use crate::transport::Peers;
use crate::transport::promise::Promise;

/// The time until which a quorum votes for no other replica, by the followers' promises and by what openraft has seen
/// acknowledged; `None` when no quorum has answered. In a joint configuration each part needs its own quorum.
///
/// `shortest` is the shortest lease, for which an acknowledgement counts as a promise.
pub(crate) fn promised_until(
    metrics: &Metrics,
    shortest: Duration,
    promise: impl Fn(u64) -> Option<Promise>,
) -> Option<Instant> {
    let acknowledged = metrics.last_quorum_acked.as_ref().map(|at| **at + shortest);

    let mut promised: Option<Instant> = None;
    for voters in metrics.membership_config.get_joint_config() {
        // Where this replica is the only voter, its own vote is enough.
        if voters.iter().all(|id| *id == metrics.id) {
            continue;
        }
        let Some(until) = quorum_promised_until(metrics, voters, &promise) else { return acknowledged };
        promised = Some(promised.map_or(until, |earliest| earliest.min(until)));
    }

    acknowledged.max(promised)
}

/// The time until which enough of `voters` have promised to form a quorum, together with this replica if it is one
/// of them.
fn quorum_promised_until(
    metrics: &Metrics,
    voters: &BTreeSet<u64>,
    promise: impl Fn(u64) -> Option<Promise>,
) -> Option<Instant> {
    let others = voters.iter().filter(|id| **id != metrics.id);
    let promises = others.filter_map(|id| promise(*id).filter(|promise| promise.term == metrics.current_term));
    let mut latest_first: Vec<Instant> = promises.map(|promise| promise.until()).collect();
    latest_first.sort_unstable_by(|one, other| other.cmp(one));

    let needed = voters.len() / 2 + usize::from(!voters.contains(&metrics.id));
    latest_first.get(needed.checked_sub(1)?).copied()
}

/// Sends heartbeats while this replica leads.
pub(crate) struct Heartbeats {
    pub(crate) raft: Raft,
    pub(crate) role: Role,
    pub(crate) peers: Arc<Peers>,
    pub(crate) delays: Arc<Delays>,
    pub(crate) lease: Arc<Lease>,
    /// The latest term whose leadership this replica has transferred.
    pub(crate) transferred_term: watch::Receiver<u64>,
}

/// What the task that sends heartbeats does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Send,
    Silence,
    /// There is no other member to send heartbeats to.
    Alone,
    /// This replica does not lead.
    Follow,
}

impl Heartbeats {
    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        let mut role = self.role.clone();
        let mut leads = None;
        let mut due = TypeConfig::now();
        // How late the timer was. Recorded delays lengthen the lease, so this delay is recorded only once a quorum is
        // seen to follow still. If another replica leads by then, this process may have been suspended, and no lease
        // should cover a suspension.
        let mut late = Duration::ZERO;

        loop {
            drop(role.borrow_and_update());
            let next = self.next(&mut leads);
            self.lease.be_silent(next == Next::Silence);
            if matches!(next, Next::Follow | Next::Alone) {
                if role.changed().await.is_err() {
                    return;
                }
                due = TypeConfig::now();
                late = Duration::ZERO;
                continue;
            }

            if self.lease.holds() {
                self.delays.note(std::mem::take(&mut late), TypeConfig::now());
            }
            if next == Next::Send && self.raft.trigger().heartbeat().await.is_err() {
                return;
            }

            // Missed heartbeats are not made up for.
            due = (due + self.delays.heartbeat()).max(TypeConfig::now());
            match TypeConfig::select2(std::pin::pin!(role.changed()), std::pin::pin!(TypeConfig::sleep_until(due)))
                .await
            {
                Select2::First(Err(_)) => return,
                Select2::First(Ok(())) => {}
                Select2::Second(()) => {
                    late = late.max(TypeConfig::now().saturating_duration_since(due));
                }
            }
        }
    }

    /// Decides what to do next, and updates the lease. `leads` holds the vote by which this replica leads, and since
    /// when it has led.
    fn next(&self, leads: &mut Option<(Vote, Instant)>) -> Next {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            *leads = None;
            return Next::Follow;
        }

        let now = TypeConfig::now();
        let since = match *leads {
            Some((vote, since)) if vote == metrics.vote => since,
            _ => now,
        };
        *leads = Some((metrics.vote, since));

        if metrics.current_term <= *self.transferred_term.borrow() {
            self.lease.transferred(metrics.vote);
            return Next::Silence;
        }

        let shortest = self.delays.shortest_lease();
        if metrics.membership_config.nodes().all(|(id, _)| *id == metrics.id) {
            self.lease.lead(metrics.vote, now, now);
            return Next::Alone;
        }

        // Until a quorum has answered a heartbeat, the leader assumes the shortest lease, counted from its election.
        let first_answers = || since + Delays::cover_round_trip(shortest, self.peers.majority_round_trip(&metrics));
        let until = promised_until(&metrics, shortest, |id| self.peers.promise(id)).unwrap_or_else(first_answers);
        self.lease.lead(metrics.vote, now, until);

        // Without a quorum, stay silent for twice the longest lease that a follower has promised: long enough for every
        // follower's lease to expire and for one of the followers to be elected.
        let leases = metrics.membership_config.voter_ids().filter_map(|id| self.peers.promise(id));
        let silence = leases.map(|promise| promise.lease).fold(shortest, Duration::max) * 2;
        if sends_heartbeats(now, until, silence) { Next::Send } else { Next::Silence }
    }
}

/// Whether a leader sends heartbeats, given that a quorum has promised to follow until `until`. After that time the
/// leader falls silent: if its heartbeats arrive but the answers are lost, the heartbeats would keep the followers from
/// electing another leader. The leader then alternates between silence and sending, each for `silence`, because a
/// quorum may be back and have elected no leader.
fn sends_heartbeats(now: Instant, until: Instant, silence: Duration) -> bool {
    let over = now.saturating_duration_since(until);
    over.is_zero() || (over.as_micros() / silence.as_micros().max(1)) % 2 == 1
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::{Membership, StoredMembership};

    use super::*;
    use crate::base::types::Node;

    const MS: Duration = Duration::from_millis(1);

    fn metrics(configs: &[&[u64]]) -> Metrics {
        let mut metrics = Metrics::new_initial(1);
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, Node> = configs.iter().flatten().map(|id| (*id, Node::default())).collect();
        let membership = Membership::new(configs, nodes).expect("every voter is a node");
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics.current_term = 3;
        metrics
    }

    /// A leader counts on what a quorum has promised, not on its own lease or on the longest promise. In a joint
    /// configuration the quorum whose promises end first counts. Promises from another term do not count.
    #[test]
    fn a_quorum_of_promises_counts() {
        let sent = TypeConfig::now();
        let lasts = |id: u64| Some(Promise { term: 3, sent, lease: MS * 1_000 * u32::try_from(id).ok()? });
        let until = |metrics: &Metrics, promise: &dyn Fn(u64) -> Option<Promise>| {
            promised_until(metrics, MS * 250, promise).map(|until| until - sent)
        };

        assert_eq!(until(&metrics(&[&[1, 2, 3]]), &lasts), Some(MS * 3_000));
        assert_eq!(until(&metrics(&[&[1, 2, 3, 4, 5]]), &lasts), Some(MS * 4_000));
        assert_eq!(until(&metrics(&[&[1, 2, 3], &[2, 3, 4]]), &lasts), Some(MS * 3_000));
        assert_eq!(until(&metrics(&[&[1, 2, 3], &[1, 4, 5]]), &|id| lasts(id).filter(|_| id < 4)), None);
        assert_eq!(until(&metrics(&[&[1, 2, 3]]), &|id| lasts(id).map(|it| Promise { term: 2, ..it })), None);

        let mut acknowledged = metrics(&[&[1, 2, 3]]);
        acknowledged.last_quorum_acked = Some((sent + MS * 10).into());
        assert_eq!(
            until(&acknowledged, &|_| None),
            Some(MS * 260),
            "followers of an earlier release promise the shortest lease"
        );
    }

    /// Without a quorum the leader is silent first, and then retries at intervals.
    #[test]
    fn a_leader_without_a_quorum_falls_silent() {
        let until = TypeConfig::now();
        let at = |ms| sends_heartbeats(until + MS * ms, until, MS * 500);
        assert_eq!(
            [0, 1, 499, 500, 999, 1_000, 1_499, 1_500].map(at),
            [true, false, false, true, true, false, false, true]
        );
    }
}
