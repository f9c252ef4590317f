//! [`Service`]: checks that the replicas which a fault does not affect keep serving clients while it lasts. Clients may
//! have to wait for a new leader, but for nothing else.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::probe::{Probe, Seen};
use super::{Blame, Proof};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::starvation::{Canary, Withheld};

/// Clients that write while a fault lasts.
#[derive(Debug)]
pub struct Service {
    /// The documented guarantee (promise) at stake, and the time within which the first write under the fault must be
    /// acknowledged.
    promise: (Promise, Duration),
    unaffected: Vec<u16>,
    since: Instant,
    canary: Canary,
    probe: Probe,
}

impl Service {
    /// Starts to write through these replicas, right after the fault has begun.
    pub fn begin(cluster: &Cluster, unaffected: &[u16], promise: (Promise, Duration)) -> Result<Self> {
        let canary = Canary::start(cluster.directory(), &cluster.pids())?;
        let since = Instant::now();
        let probe = Probe::start(cluster, unaffected)?;
        Ok(Self { promise, unaffected: unaffected.to_vec(), since, canary, probe })
    }

    /// Stops writing and judges the writes. Must be called before the fault ends.
    pub async fn end(self, cluster: &Cluster) -> Proof {
        let Self { promise: (promise, limit), unaffected, since, canary, probe } = self;
        let lasted = since.elapsed();
        let withheld = canary.withheld(&cluster.pids());
        let seen = probe.stop();

        let proof = check_first_write(&seen, promise, limit, since, lasted, withheld);
        let mut proof = seen.add_failures(proof, promise, "a majority serves under the fault", withheld, lasted);

        if let Err(error) = super::probe::clear(cluster, &unaffected).await {
            match Blame::of("the probe's objects could not be deleted", &error) {
                Blame::Product(violation) => proof.broken.push(violation),
                Blame::Harness(void) => proof.void.push(void),
            }
        }
        proof
    }
}

/// Checks that the first write under the fault was acknowledged within `limit`, unless the fault was shorter than that.
fn check_first_write(
    seen: &Seen,
    promise: Promise,
    limit: Duration,
    since: Instant,
    lasted: Duration,
    withheld: Withheld,
) -> Proof {
    let first = seen.took.iter().map(|(began, took)| *began + *took).min();
    let gap = first.map_or(lasted, |first| first.saturating_duration_since(since));
    let proof = match first {
        Some(_) => Proof::took(format!("the majority took a write after {} ms", gap.as_millis())),
        None => Proof::default(),
    };

    if withheld.discount_part(gap, lasted) <= limit {
        return proof;
    }

    let explanation = match first {
        Some(_) => format!("the first write took {gap:?}; the host withheld {withheld}"),
        None => format!("no write was acknowledged in {lasted:?}; the host withheld {withheld}"),
    };
    proof.broken(promise, "a majority takes writes soon", explanation)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A majority that acknowledges its first write too late breaks the promise, and so does a majority that
    /// acknowledges no write. A fault that is shorter than the limit proves nothing, and a host that starved the
    /// replicas of CPU or disk time excuses them.
    #[test]
    fn a_majority_must_serve_soon() {
        let since = Instant::now();
        let seconds = Duration::from_secs;
        let after = |took| Seen { took: vec![(since, seconds(took)), (since, seconds(9))], ..Seen::default() };
        let judged = |seen: &Seen, lasted, withheld| {
            check_first_write(seen, Promise::G17, seconds(2), since, seconds(lasted), withheld)
        };

        let idle = Withheld::default();
        assert!(judged(&after(1), 10, idle).broken.is_empty());
        assert_eq!(judged(&after(1), 10, idle).took, ["the majority took a write after 1000 ms"]);
        assert_eq!(judged(&after(3), 10, idle).broken.len(), 1);
        assert_eq!(judged(&Seen::default(), 3, idle).broken.len(), 1);
        assert!(judged(&Seen::default(), 1, idle).broken.is_empty());

        let busy = Withheld { ran: seconds(1), waited: seconds(3), disk: Duration::ZERO };
        assert!(judged(&after(3), 10, busy).broken.is_empty());
        assert_eq!(judged(&after(9), 10, busy).broken.len(), 1);
    }
}
