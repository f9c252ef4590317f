//! [`LargePlans`]: a waiting line for the owners of one cluster, such as ReplicaSets, that want to create large
//! objects. After each plan that creates such objects there is a pause, and then the next owner in the line has its
//! *turn*. Other reconciles go on meanwhile.
//!
//! A *plan* is the transaction that one reconcile has decided on, and *work* is a controller with a key to reconcile.
//! An object is *large* if it exceeds 8 KiB, with some extra bytes counted for each field. `plan/pace.rs` decides that,
//! and the length of the pause.

use std::collections::{HashMap, VecDeque};

use quilt_proto::Revision;
use tokio::time::Instant;

use crate::view::work::Work;

#[derive(Debug, Default)]
pub(super) struct LargePlans {
    paused_until: Option<Instant>,
    line: VecDeque<Work>,
    /// The revision at which each work in the line was last known to need large objects.
    planned_at: HashMap<Work, Revision>,
    /// The work that has left the line and has not made its plan yet.
    turn: Option<Work>,
}

impl LargePlans {
    pub(super) const fn pause_until(&mut self, until: Instant) {
        self.paused_until = Some(until);
    }

    /// Whether the work may create large objects now.
    pub(super) fn may_write(&self, work: &Work, now: Instant) -> bool {
        self.turn.as_ref().map_or_else(|| self.next_due(now).is_none(), |turn| turn == work)
    }

    /// Puts the work at the end of the line, unless it has a place already.
    pub(super) fn defer_work(&mut self, work: Work, planned_at: Revision) {
        if self.planned_at.insert(work.clone(), planned_at).is_none() {
            self.line.push_back(work);
        }
    }

    /// Whether the work is in the line, and need not be reconciled before its turn. `owner` returns the revision of the
    /// owner's last change. An owner that has changed since it was last reconciled is not deferred, because it may no
    /// longer need large objects.
    pub(super) fn is_deferred(&self, work: &Work, owner: impl FnOnce() -> Option<Revision>) -> bool {
        self.planned_at.get(work).is_some_and(|planned_at| owner().is_some_and(|changed_at| changed_at <= *planned_at))
    }

    /// Returns the work whose turn has come. The caller then calls [`LargePlans::end_turn`].
    pub(super) fn begin_turn(&mut self, now: Instant) -> Option<Work> {
        if self.next_due(now)? > now {
            return None;
        }

        let work = self.line.pop_front()?;
        self.planned_at.remove(&work);
        self.turn = Some(work.clone());
        Some(work)
    }

    pub(super) fn end_turn(&mut self, work: &Work) {
        self.turn.take_if(|turn| turn == work);
    }

    /// Returns when the pause ends or the next turn begins.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        let is_turn_due = self.turn.is_none() && !self.line.is_empty();
        self.paused_until.filter(|until| *until > now).or_else(|| is_turn_due.then_some(now))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.turn.is_none() && self.line.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::view::work::Controller;
    use crate::world::World;

    fn make_work(name: &str) -> Work {
        (Controller::ReplicaSet, World::key("apps", "replicasets", "default", name))
    }

    #[test]
    fn owners_take_turns_after_the_pause() {
        let [first, second, newcomer] = ["a", "b", "c"].map(make_work);
        let start = Instant::now();
        let end = start + Duration::from_secs(1);
        let mut plans = LargePlans::default();
        assert!(plans.may_write(&first, start));

        plans.pause_until(end);
        assert!(!plans.may_write(&first, start));
        for work in [&first, &second, &first] {
            plans.defer_work(work.clone(), Revision::ZERO);
        }
        assert_eq!(plans.begin_turn(start), None);

        for work in [&first, &second] {
            assert!(!plans.may_write(&newcomer, end));
            assert_eq!(plans.begin_turn(end).as_ref(), Some(work));
            assert_eq!(plans.begin_turn(end), None);
            assert!(!plans.may_write(&newcomer, end));
            assert!(plans.may_write(work, end));
            plans.end_turn(work);
        }
        assert!(plans.is_empty());
    }

    #[test]
    fn a_waiting_owner_is_planned_again_only_if_it_has_changed() {
        let work = make_work("a");
        let mut plans = LargePlans::default();
        plans.defer_work(work.clone(), Revision::new(5));

        let deferred = [Some(5), Some(6), None].map(|owner| plans.is_deferred(&work, || owner.map(Revision::new)));
        assert_eq!(deferred, [true, false, false]);
    }
}
