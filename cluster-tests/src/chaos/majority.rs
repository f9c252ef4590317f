//! Checks that a majority of replicas that can reach each other serves reads and writes through each of its members.
//! The harness ends no fault before they have done so. Under a long-lasting fault, no request to a member may fail once
//! the replicas have had time to adapt.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::member::Access;
use super::observer::{Answer, Observer, Record};
use crate::cluster::Cluster;
use crate::fault::{Active, Failure, Obligation, find_largest_majorities};
use crate::oracle::Promise;

/// The time that replicas have to adapt to a fault.
pub(super) const SERVES_WITHIN: Duration = Duration::from_secs(15);
pub(super) const EACH_SERVES: &str = "each member of a majority serves";
pub(super) const KEEPS_SERVING: &str = "each member of a majority keeps serving";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The replicas that have to serve under some faults.
#[derive(Debug)]
pub(super) struct Majority {
    members: Vec<u16>,
    /// How many members must serve. That is all of them, unless a partition leaves several majorities, of which any may
    /// have the leader.
    needed: usize,
}

impl Majority {
    /// Returns `None` if no majority of the `candidates` is free of these faults.
    pub(super) fn find(cluster: &Cluster, mut candidates: Vec<u16>, faults: &[&Active]) -> Option<Self> {
        candidates.retain(|id| !faults.iter().any(|fault| fault.impairs(cluster, *id)));
        let cuts: Vec<(u16, u16)> = faults.iter().flat_map(|fault| fault.list_cuts()).collect();
        let quorum = cluster.ids().len() / 2 + 1;

        match find_largest_majorities(&candidates, quorum, &cuts).as_slice() {
            [] => None,
            [only] => Some(Self { members: only.clone(), needed: only.len() }),
            _several => Some(Self { members: candidates, needed: quorum }),
        }
    }

    /// Whether this replica has to serve, whichever replica leads.
    pub(super) fn needs(&self, id: u16) -> bool {
        self.needed == self.members.len() && self.members.contains(&id)
    }

    /// Waits until each member has answered a new read and a new write.
    pub(super) async fn wait_for_service(&self, cluster: &Cluster, observer: &Observer) -> Result<()> {
        let obligation = Obligation::start(cluster, SERVES_WITHIN, Promise::G20, EACH_SERVES)?.allow_no_excuse();
        let try_member = async |id: u16| {
            let member = observer.member(id).context("it is not observed")?;
            tokio::try_join!(member.request(Access::Read), member.request(Access::Write)).map(|_| id)
        };

        let mut waiting = self.members.clone();
        let mut last_error = "no answer".to_owned();
        let mut under_way = FuturesUnordered::new();
        let mut retry = tokio::time::interval(RETRY_INTERVAL);
        while self.members.len() - waiting.len() < self.needed {
            tokio::select! {
                Some(answer) = under_way.next() => match answer {
                    Ok(served) => waiting.retain(|id| *id != served),
                    Err(error) => last_error = format!("{error:#}"),
                },
                _ = retry.tick() => {
                    if let Some(error) = obligation.overdue_error(&format!("replicas {waiting:?} do not serve: {last_error}")) {
                        return Err(error);
                    }
                    under_way.extend(waiting.iter().map(|id| try_member(*id)));
                }
            }
        }

        Ok(())
    }

    /// Fails if too many members have failed a request that began after `since`. If all members have answered every
    /// readiness check meanwhile, an overloaded host cannot be the cause, and the error is a [`Failure`], which blames
    /// quiltd.
    pub(super) fn check_requests(&self, record: &Record, since: Instant) -> Result<()> {
        let mut failing = Vec::new();
        let mut was_silent = false;
        for (id, conduct) in record.iter().filter(|(id, _)| self.members.contains(id)) {
            was_silent |= conduct.health.iter().any(|health| health.asked >= since && health.is_ready.is_none());

            let answers: Vec<&Answer> = conduct.answers.iter().filter(|answer| answer.began >= since).collect();
            let errors: Vec<_> =
                answers.iter().filter_map(|answer| Some((answer.access, answer.error.as_ref()?))).collect();
            if let Some((access, error)) = errors.first() {
                let counts = format!("{} of {} requests", errors.len(), answers.len());
                failing.push(format!("replica {id} failed {counts}, first a {}: {error}", access.name()));
            }
        }

        if self.members.len() - failing.len() >= self.needed {
            return Ok(());
        }
        let explanation = failing.join("; ");
        Err(if was_silent {
            anyhow!(explanation)
        } else {
            Failure::new(Promise::G20, KEEPS_SERVING, explanation).into()
        })
    }
}

#[cfg(test)]
mod tests {
    // In the strings of these tests, each letter is one second of a replica. The replica serves both reads and writes
    // (`b`), only reads (`r`) or nothing (`n`). With a capital letter it says that it is ready.
    use super::super::observer::make_record;
    use super::*;

    #[test]
    fn a_late_failure_of_a_needed_member_counts() {
        let begun = Instant::now();
        let record = make_record(begun, &["nnBBB", "BBBBB", "BBBRB"]);

        for (members, needed, second, passes) in [
            (vec![1, 2], 2, 2, true),
            (vec![1, 2], 2, 1, false),
            (vec![1, 2, 3], 3, 2, false),
            (vec![1, 2, 3], 2, 2, true),
            (vec![1, 2, 3], 2, 0, false),
        ] {
            let majority = Majority { members, needed };
            let checked = majority.check_requests(&record, begun + Duration::from_secs(second));
            assert_eq!(checked.is_ok(), passes, "{majority:?} from second {second}");
        }
    }
}
