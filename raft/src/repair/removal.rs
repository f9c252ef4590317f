//! [`Removal`]: how a replica learns that it was removed from the membership. A removed replica no longer receives the
//! log, so its peers report the removal in their ping replies.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crate::base::peer::PingReply;
use crate::base::types::Metrics;

/// Consecutive rounds of pings, one a second, before the replica accepts its removal: a new replica is reported as
/// unknown until every peer has applied the membership change that adds it.
const ROUNDS: u32 = 5;

/// Returns the log index of this replica's newest membership, and whether the peer `asker` is a member of it. Returns
/// `(0, false)` if there is none, or if its index is above `applied`.
pub(crate) fn find_membership(metrics: &Metrics, applied: u64, asker: u64) -> (u64, bool) {
    let membership = &metrics.membership_config;
    match membership.log_id().as_ref().map(|id| id.index).filter(|index| *index <= applied) {
        Some(index) => (index, membership.get_node(&asker).is_some()),
        None => (0, false),
    }
}

/// Whether this replica was removed, according to its peers.
#[derive(Debug, Default)]
pub(crate) struct Removal {
    rounds: AtomicU32,
    confirmed: AtomicBool,
}

impl Removal {
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Relaxed)
    }

    /// Evaluates the replies to one round of pings. `own` is the log index of this replica's membership; replies of
    /// peers with an older membership do not count.
    pub(crate) fn record_round(&self, own: u64, replies: &[PingReply]) {
        let informed = replies.iter().filter(|reply| reply.membership_index > 0 && reply.membership_index >= own);
        let members: Vec<bool> = informed.map(|reply| reply.asker_is_member).collect();

        if members.contains(&true) {
            self.rounds.store(0, Ordering::Relaxed);
            self.confirmed.store(false, Ordering::Relaxed);
        } else if !members.is_empty() {
            let rounds = self.rounds.fetch_add(1, Ordering::Relaxed) + 1;
            if rounds >= ROUNDS {
                self.confirm();
            }
        }
    }

    fn confirm(&self) {
        let was_confirmed = self.confirmed.swap(true, Ordering::Relaxed);
        if !was_confirmed {
            tracing::error!("{ALARM}");
        }
    }
}

/// The alarm of a removed replica.
pub(crate) const ALARM: &str = "this replica was removed from the control plane: stop it; to use its host again, \
                                empty the data directory and join with a new replica token";

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(membership_index: u64, asker_is_member: bool) -> PingReply {
        PingReply { membership_index, asker_is_member, ..PingReply::default() }
    }

    fn after(rounds: u32, replies: &[PingReply]) -> bool {
        let removal = Removal::default();
        (0..rounds).for_each(|_| removal.record_round(7, replies));
        removal.is_confirmed()
    }

    /// Only peers with a membership at least as new as this replica's count. All of them must agree, for several
    /// rounds.
    #[test]
    fn removal_is_confirmed_when_all_informed_peers_report_it() {
        assert!(after(ROUNDS, &[reply(8, false), reply(9, false)]));
        assert!(after(ROUNDS, &[reply(8, false), reply(3, true)]), "the second one's membership is older");
        assert!(!after(ROUNDS - 1, &[reply(8, false)]));
        assert!(!after(ROUNDS, &[reply(8, false), reply(9, true)]));
        assert!(!after(ROUNDS, &[reply(6, false)]), "the peer lags");
        assert!(!after(ROUNDS, &[reply(0, false)]), "an earlier release reports nothing");
        assert!(!after(ROUNDS, &[]));
    }

    /// The replica stays removed until a peer with a newer membership reports it as a member.
    #[test]
    fn silence_does_not_undo_removal() {
        let removal = Removal::default();
        (0..ROUNDS).for_each(|_| removal.record_round(7, &[reply(8, false)]));

        removal.record_round(7, &[]);
        removal.record_round(7, &[reply(6, true)]);
        assert!(removal.is_confirmed());

        removal.record_round(7, &[reply(9, true)]);
        assert!(!removal.is_confirmed());
    }
}
