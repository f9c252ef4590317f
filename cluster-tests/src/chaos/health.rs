//! Checks that health agrees with service: a replica that serves must say so, and a replica that cannot serve must not
//! claim to. What `/readyz` and the status of each replica say is compared with the reads and writes that the replicas
//! have answered at the same time.
//!
//! The *status* is a replica's answer to `/api/admin/status`. A replica *serves* if it has recently answered both a
//! read and a write.

use std::time::{Duration, Instant};

use super::member::{Access, Health, StatusClaims};
use super::observer::{Conduct, RECENT, Record};
use crate::oracle::{Promise, Violation};

/// The longest time for which health and service may disagree.
pub(super) const AGREES_WITHIN: Duration = Duration::from_secs(15);
/// The longest time for which a replica that cannot read may claim to be healthy. A replica checks its contact with the
/// leader once a second, and considers the contact lost after five seconds.
const NOTICED_WITHIN: Duration = Duration::from_secs(8);

/// Extracts one claim from what a replica says about itself. Returns `None` if the replica has not answered.
type Claim = fn(&Health) -> Option<bool>;

const CLAIMS: [(&str, Claim); 2] = [
    ("is ready", |health| health.is_ready),
    ("has contact with a leader", |health| health.status.as_ref().map(|status| status.has_contact)),
];

/// Returns the disagreements that have lasted too long. The `impaired` replicas are under faults that might leave them
/// unable to lead, so a status may report them as unavailable even while they serve.
pub(super) fn find_disagreements(record: &Record, impaired: &[u16]) -> Vec<Violation> {
    let mut found = Vec::new();
    for (id, conduct) in record {
        for (check, what) in judge_own_claims(conduct).into_iter().chain(judge_status(conduct, record, impaired)) {
            found.push(Violation::new(Promise::G22, check, format!("replica {id} {what}")).through(*id));
        }
    }
    found
}

/// Returns a violation for each replica that served without answering questions about its health. Such a replica makes
/// no claims, so it would pass all other checks.
pub(super) fn find_silences(record: &Record) -> Vec<Violation> {
    let is_unanswered = |health: &Health| health.is_ready.is_none() || health.status.is_none();

    let mut found = Vec::new();
    for (id, conduct) in record {
        let time = find_longest(conduct, |health, _| is_unanswered(health) && conduct.serves(health.asked));
        if time > AGREES_WITHIN {
            let what = format!("replica {id} served for {time:.1?} without reporting its readiness or its status");
            found.push(Violation::new(Promise::G22, "a replica that serves reports its health", what).through(*id));
        }
    }
    found
}

/// Returns the checks that fail on what a replica says about itself, each with its explanation.
fn judge_own_claims(conduct: &Conduct) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    for (words, claim) in CLAIMS {
        for (access, limit) in [(Access::Read, NOTICED_WITHIN), (Access::Write, AGREES_WITHIN)] {
            let time = find_longest(conduct, |health, since| {
                claim(health) == Some(true) && !conduct.has_served(access, health.asked, health.asked - since)
            });
            if time > limit {
                let what = format!("said for {time:.1?} that it {words}, and served no {} in that time", access.name());
                found.push(("a replica that cannot serve says so", what));
            }
        }

        let time = find_longest(conduct, |health, _| claim(health) == Some(false) && conduct.serves(health.asked));
        if time > AGREES_WITHIN {
            let what = format!("denied for {time:.1?} that it {words}, and served reads and writes");
            found.push(("a replica that serves says so", what));
        }
    }
    found
}

/// Returns the checks that fail on what a replica's status says about all voters, each with its explanation.
fn judge_status(conduct: &Conduct, record: &Record, impaired: &[u16]) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    let mut judge = |check, what: &str, limit, left_out: &[u16], is_wrong: fn(&StatusClaims, usize) -> bool| {
        let time = find_longest(conduct, |health, _| {
            let Some(status) = &health.status else { return false };
            let counts = |id: u16| status.voters.contains(&id.into()) && !left_out.contains(&id);
            is_wrong(status, record.iter().filter(|(id, voter)| counts(**id) && voter.serves(health.asked)).count())
        });
        if time > limit {
            found.push((check, format!("reported for {time:.1?} {what}")));
        }
    };

    // Shorten the limit by `RECENT`, because a voter still counts as serving for that long after its last answer.
    let remaining = AGREES_WITHIN - RECENT;
    judge(
        "healthy means that every voter serves",
        "`healthy`, while a voter did not serve",
        remaining,
        &[],
        |status, serving| status.is_healthy && serving < status.voters.len(),
    );
    judge("only voters that serve are counted", "too many failures tolerated", remaining, &[], |status, serving| {
        status.failures_tolerated > count_spare_voters(status, serving)
    });

    judge(
        "every voter that serves is counted",
        "too few failures tolerated",
        AGREES_WITHIN,
        impaired,
        |status, serving| status.leads && status.failures_tolerated < count_spare_voters(status, serving),
    );
    judge("full service is healthy", "`degraded` without an alarm", AGREES_WITHIN, impaired, |status, serving| {
        status.leads && !status.is_healthy && status.alarms.is_empty() && serving == status.voters.len()
    });

    found
}

/// Returns by how many the serving voters exceed a majority.
fn count_spare_voters(status: &StatusClaims, serving: usize) -> u64 {
    serving.saturating_sub(status.voters.len() / 2 + 1) as u64
}

/// Returns the longest period in which every answer about health was wrong. `is_wrong` also gets the start of that
/// period.
fn find_longest(conduct: &Conduct, is_wrong: impl Fn(&Health, Instant) -> bool) -> Duration {
    let mut longest = Duration::ZERO;
    let mut wrong_since = None;
    for health in &conduct.health {
        // The answer continues the present period, or begins a new one, or is right.
        wrong_since = match wrong_since {
            Some(since) if is_wrong(health, since) => Some(since),
            _ if is_wrong(health, health.asked) => Some(health.asked),
            _ => None,
        };
        longest = longest.max(wrong_since.map_or(Duration::ZERO, |since| health.asked - since));
    }
    longest
}

#[cfg(test)]
mod tests {
    // In the strings of these tests, each letter is one second of a replica. The replica serves both reads and writes
    // (`b`), only reads (`r`) or nothing (`n`). With a capital letter it says that it is ready.
    use super::super::observer::make_record;
    use super::*;

    fn list_checks(record: &Record, impaired: &[u16]) -> Vec<String> {
        find_disagreements(record, impaired).into_iter().map(|violation| violation.check).collect()
    }

    #[test]
    fn readiness_may_disagree_with_service_only_briefly() {
        for (seconds, expected) in [
            ("BNNNNNNnnnnnn", None),
            ("NNNNNNNBNNNNNNN", None),
            ("NNNNNNnNNNNNN", None),
            ("BNNNNNNNNNNB", Some("a replica that cannot serve says so")),
            ("BRRRRRRRRRRRRRRrrrr", None),
            ("BRRRRRRRRRRRRRRRRRR", Some("a replica that cannot serve says so")),
            ("nbbbbbbbbbbbbbbBBBB", None),
            ("nbbbbbbbbbbbbbbbbbb", Some("a replica that serves says so")),
        ] {
            let record = make_record(Instant::now(), &[seconds]);
            assert_eq!(list_checks(&record, &[]), expected.as_slice(), "{seconds}");
        }
    }

    #[test]
    fn only_a_replica_that_serves_owes_a_status() {
        for (letter, seconds, expected) in [("B", 20, 1), ("B", 10, 0), ("n", 20, 0)] {
            let record = make_record(Instant::now(), &[&letter.repeat(seconds)]);
            assert_eq!(find_silences(&record).len(), expected, "{letter} for {seconds} s");
        }
    }

    #[test]
    fn contact_without_reads_is_a_violation() {
        let mut record = make_record(Instant::now(), &["nnnnnnnnnn"]);
        for health in &mut record.get_mut(&1).unwrap().health {
            health.status = Some(StatusClaims { has_contact: true, ..StatusClaims::default() });
        }

        assert_eq!(list_checks(&record, &[]), ["a replica that cannot serve says so"]);
    }

    #[test]
    fn the_status_counts_the_voters_that_serve() {
        for (third, is_healthy, failures_tolerated, impaired, expected) in [
            ("B", true, 1, None, None),
            ("r", false, 0, None, None),
            ("r", true, 0, Some(3), Some("healthy means that every voter serves")),
            ("n", false, 1, Some(3), Some("only voters that serve are counted")),
            ("B", true, 0, None, Some("every voter that serves is counted")),
            ("B", false, 1, None, Some("full service is healthy")),
            ("B", false, 0, Some(3), None),
        ] {
            let mut record = make_record(Instant::now(), &[&"B".repeat(20), &"B".repeat(20), &third.repeat(20)]);
            let leader = StatusClaims { has_contact: true, leads: true, voters: vec![1, 2, 3], ..Default::default() };
            for health in &mut record.get_mut(&1).unwrap().health {
                health.status = Some(StatusClaims { is_healthy, failures_tolerated, ..leader.clone() });
            }

            assert_eq!(list_checks(&record, impaired.as_slice()), expected.as_slice());
        }
    }
}
