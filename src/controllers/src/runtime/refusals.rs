//! [`Refusals`]: handles plans that are refused as a whole, because they are too large, or exceed the tenant's storage
//! budget or the control plane's memory or disk. Such a plan is made again with half as many new objects, down to one,
//! so that the remaining space is used up. If a single object is refused too, a *pause* begins: the controller is told
//! why, and creates nothing for that key until the pause has ended.
//!
//! A *plan* is the transaction that one reconcile has decided on, and *work* is a controller with a key to reconcile. A
//! plan's *admitted* objects are the new objects in it, which have passed admission.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::view::work::Work;
use crate::view::{Allowance, WRITES_MAX};

/// The pause doubles with every refusal.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Refusals(HashMap<Work, Refused>);

#[derive(Debug)]
enum Refused {
    /// The next plan creates at most this many objects.
    Smaller(usize),
    Paused(Pause),
}

#[derive(Debug)]
pub(super) struct Pause {
    /// Why the first plan was refused. The messages of later refusals differ only in the numbers that they quote.
    pub(super) why: String,
    pub(super) until: Instant,
    pub(super) count: u32,
}

impl Refusals {
    /// Returns the pause that the work is in.
    pub(super) fn pause(&self, work: &Work, now: Instant) -> Option<&Pause> {
        match self.0.get(work) {
            Some(Refused::Paused(pause)) if now < pause.until => Some(pause),
            _ => None,
        }
    }

    /// Whether the work's plans are limited after a refusal.
    pub(super) fn limits(&self, work: &Work) -> bool {
        self.0.contains_key(work)
    }

    pub(super) fn allowance(&self, work: &Work, now: Instant) -> Allowance<'_> {
        match self.0.get(work) {
            None => Allowance::default(),
            Some(Refused::Smaller(objects)) => Allowance::Objects(*objects),
            Some(Refused::Paused(pause)) if now < pause.until => Allowance::Refused(&pause.why),
            Some(Refused::Paused(_)) => Allowance::Objects(1),
        }
    }

    /// Notes that a plan with this many admitted objects, which was made outside a pause, was refused. Returns the
    /// pause that begins, if any.
    pub(super) fn refuse(&mut self, work: &Work, admitted: usize, why: String, now: Instant) -> Option<&Pause> {
        let next = match self.0.remove(work) {
            _ if admitted > 1 => Refused::Smaller(admitted / 2),
            Some(Refused::Paused(Pause { why, count, .. })) => {
                let until = now + (PAUSE_MIN * (1 << count.min(8))).min(PAUSE_MAX);
                Refused::Paused(Pause { why, until, count: count.saturating_add(1) })
            }
            _ => Refused::Paused(Pause { why, until: now + PAUSE_MIN, count: 1 }),
        };

        self.0.insert(work.clone(), next);
        self.pause(work, now)
    }

    /// Notes that a plan with this many admitted objects, which was made outside a pause, was applied or had no writes.
    pub(super) fn accept(&mut self, work: &Work, admitted: usize) {
        let was_refused = self.0.remove(work).is_some();
        if was_refused && (1..WRITES_MAX / 2).contains(&admitted) {
            self.0.insert(work.clone(), Refused::Smaller(admitted * 2));
        }
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::Key;

    use super::*;
    use crate::view::work::Controller;

    /// However many objects fit, exactly that many are created, with few plans. After that the pauses grow, and keep
    /// the message of the first refusal.
    #[test]
    fn the_room_is_filled_before_the_pauses_begin() {
        let work = (Controller::ReplicaSet, Key::new("c", "apps", "replicasets", "n", "web").expect("valid"));
        for room in [0, 1, 7, 199, 200, 333] {
            let mut refusals = Refusals::default();
            let mut now = Instant::now();
            let mut created = 0;
            let mut plans = 0;

            while let Allowance::Objects(objects) = refusals.allowance(&work, now) {
                plans += 1;
                if created + objects <= room {
                    created += objects;
                    refusals.accept(&work, objects);
                } else {
                    refusals.refuse(&work, objects, "first".into(), now);
                }
            }

            assert!(created == room, "{created} of {room} with {plans} plans");
            assert!(plans < 30, "{created} of {room} with {plans} plans");

            let pauses = [0; 7].map(|_| {
                now = refusals.pause(&work, now).expect("paused").until;
                assert_eq!(refusals.allowance(&work, now), Allowance::Objects(1));
                (refusals.refuse(&work, 1, "later".into(), now).expect("paused").until - now).as_secs()
            });
            assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
            assert_eq!(refusals.allowance(&work, now), Allowance::Refused("first"));

            refusals.accept(&work, 0);
            assert!(refusals.0.is_empty());
        }
    }
}
