//! [`Gathering`]: lets the small writes of an overloaded replica go to the leader together (decision 97 in
//! `docs/decisions`).
//!
//! A busy API plans its writes one by one. Sent at once, they would make a call and an entry for every few of them, and
//! these would take the CPU time that the API lacks. A write that has waited long in a queue is *patient*: it loses
//! little by waiting for others.

use std::time::Duration;

use crate::base::stopwatch::{Stage, Stopwatch};
use crate::base::types::TypeConfig;

/// A write is patient if its request has waited this long for its turn.
const QUEUED_MIN: Duration = Duration::from_secs(1);
/// A larger write is never patient, because its call and its entry cost little beside itself.
const BYTES_MAX: usize = 8 << 10;
/// This many writes go at once.
const WRITES_MAX: usize = 32;
const WAIT_MAX: Duration = Duration::from_millis(100);

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Whether a write of the request with this stopwatch is patient. Only its first is: a retry would conflict again, and the
/// waits of many writes would add up.
pub(crate) fn is_patient(stopwatch: &Stopwatch, bytes: usize) -> bool {
    bytes <= BYTES_MAX && stopwatch.spent(Stage::Queue) >= QUEUED_MIN && stopwatch.spent(Stage::Sync).is_zero()
}

#[derive(Default)]
pub(super) struct Gathering {
    /// Until when the writes that are due are held back.
    until: Option<Instant>,
}

impl Gathering {
    /// Notes a write, with which `due` writes are to be sent. Returns whether it waits beside earlier ones.
    pub(super) fn join(&mut self, is_patient: bool, due: usize, now: Instant) -> bool {
        if !is_patient || due >= WRITES_MAX {
            self.until = None;
        } else if due == 1 {
            self.until = Some(now + WAIT_MAX);
        }
        due > 1 && self.is_holding(now)
    }

    pub(super) fn is_holding(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Lets the writes go. Returns whether there were any.
    pub(super) fn end(&mut self) -> bool {
        self.until.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_first_small_write_of_a_request_that_has_queued_long_is_patient() {
        let stopwatch = Stopwatch::start();
        let spend = async |stage, time| {
            let _stage = stopwatch.clone().enter(stage);
            tokio::time::advance(time).await;
        };

        spend(Stage::Queue, QUEUED_MIN / 2).await;
        assert!(!is_patient(&stopwatch, 100));

        spend(Stage::Queue, QUEUED_MIN / 2).await;
        assert!(is_patient(&stopwatch, BYTES_MAX));
        assert!(!is_patient(&stopwatch, BYTES_MAX + 1));

        spend(Stage::Sync, Duration::from_millis(1)).await;
        assert!(!is_patient(&stopwatch, 100));
    }

    #[tokio::test]
    async fn writes_wait_while_all_are_patient_and_few_and_recent() {
        let start = TypeConfig::now();
        let table: [(&[bool], u32, bool); 8] = [
            (&[true], 0, true),
            (&[true; WRITES_MAX - 1], 3, true),
            (&[true; WRITES_MAX], 0, false),
            (&[true; 3], 50, false),
            (&[false], 0, false),
            (&[true, false], 0, false),
            (&[false, true], 0, false),
            (&[true, false, true], 0, false),
        ];

        for (writes, apart_ms, are_held) in table {
            let mut gathering = Gathering::default();
            let mut now = start;
            for (earlier, is_patient) in writes.iter().enumerate() {
                gathering.join(*is_patient, earlier + 1, now);
                now += Duration::from_millis(apart_ms.into());
            }
            assert_eq!(gathering.is_holding(now), are_held, "{writes:?}, {apart_ms} ms apart");
        }
    }
}
