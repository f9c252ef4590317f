//! [`Pacing`]: decides how long a small batch of writes waits for the entries that are in flight.
//!
//! An entry costs each replica a sync and two messages, however few writes it has. If entries commit quickly, the next
//! one is proposed at once. If they do not, the CPUs, the disks or the links are busy, and further small entries would
//! mostly queue behind the first.

use std::time::Duration;

use openraft::alias::InstantOf;

use crate::base::types::TypeConfig;

/// Batches wait only if the last entry took at least this long from its proposal until it was applied.
const SLOW_ENTRY: Duration = Duration::from_millis(2);
/// A batch waits at most this long after the previous proposal, so a slow link still carries several entries at once.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// A batch of this many commands or bytes does not wait, because the cost of its entry is small beside its own.
const LARGE_COMMANDS: usize = 32;
const LARGE_BYTES: usize = 256 << 10;

type Instant = InstantOf<TypeConfig>;

#[derive(Default)]
pub(super) struct Pacing {
    last_proposed: Option<Instant>,
    is_slow: bool,
}

impl Pacing {
    pub(super) fn note_proposal(&mut self, now: Instant) {
        self.last_proposed = Some(now);
    }

    /// Records how long an entry was in flight.
    pub(super) fn note_outcome(&mut self, took: Duration) {
        self.is_slow = took >= SLOW_ENTRY;
    }

    /// Returns until when a batch of this size waits for the entries in flight, if it does.
    pub(super) fn find_wait(&self, in_flight: usize, commands: usize, bytes: usize, now: Instant) -> Option<Instant> {
        let is_small = (1..LARGE_COMMANDS).contains(&commands) && bytes < LARGE_BYTES;
        let until = self.last_proposed? + WAIT_MAX;

        (self.is_slow && in_flight > 0 && is_small && now < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt;

    use super::*;

    #[tokio::test]
    async fn only_a_small_batch_waits_and_only_behind_slow_entries() {
        let start = TypeConfig::now();
        let at = |ms| start + Duration::from_millis(ms);

        for (took_ms, in_flight, commands, bytes, now_ms, waits) in [
            (2, 1, 1, 100, 0, true),
            (500, 2, 31, 100, 9, true),
            (1, 1, 1, 100, 0, false),
            (2, 0, 1, 100, 0, false),
            (2, 1, 0, 0, 0, false),
            (2, 1, 32, 100, 0, false),
            (2, 1, 1, 256 << 10, 0, false),
            (2, 1, 1, 100, 10, false),
        ] {
            let mut pacing = Pacing::default();
            pacing.note_outcome(Duration::from_millis(took_ms));
            pacing.note_proposal(start);

            assert_eq!(
                pacing.find_wait(in_flight, commands, bytes, at(now_ms)),
                waits.then(|| at(10)),
                "after {took_ms} ms, {in_flight} in flight, {commands} commands, {bytes} bytes, at {now_ms} ms"
            );
        }
    }
}
