//! Checks join tokens. A token with k uses admits at most k nodes, however many join at once and through whichever
//! replicas.
//!
//! A token expires by *cluster time*, the replicated clock of the control plane, and not by a host's wall clock.

use std::collections::{BTreeMap, BTreeSet};

use super::effects::may_have_effect;
use super::replay::{Life, Replay};
use super::{Findings, Promise, Violation};
use crate::history::{History, Micros, Operation, Outcome, Request};

/// The end of the path of Node collections.
const NODES: &str = "/nodes";

/// The shortest real duration of one second of cluster time, in milliseconds. Cluster time follows the leader's
/// monotonic clock, which may be 10 % too fast, and passes another 5 % faster while a wall clock is ahead.
const SECOND_MILLIS_MIN: u64 = 865;
/// The longest real duration of one second of cluster time, in milliseconds. The leader's clock may be 10 % too slow.
const SECOND_MILLIS_MAX: u64 = 1_112;
/// The largest difference between the replicas' estimates of cluster time.
const CLOCK_SKEW_MAX: Micros = 5_000_000;
/// If no write is acknowledged for longer than this, there may have been no leader. Cluster time may then have stood
/// still, since a new leader continues from the time of the last log entry.
const SILENCE_MIN: Micros = 500_000;
/// A join counts as a test that its token does not expire too early only if the token is older than this.
const AGED: Micros = 1_000_000;

/// The earliest and the latest time at which a token expires.
#[derive(Debug, Clone, Copy)]
struct Expiry {
    /// A time by which the token had been issued.
    issued: Micros,
    earliest: Micros,
    latest: Micros,
}

/// Returns the start and the end of each period longer than `SILENCE_MIN` in which no write was acknowledged.
fn find_silences(history: &History) -> Vec<(Micros, Micros)> {
    let answered =
        history.operations.iter().filter(|operation| operation.outcome.succeeded() && operation.request.writes());
    let mut answered: Vec<Micros> = answered.map(|operation| operation.returned).collect();
    answered.sort_unstable();
    answered.windows(2).filter(|pair| pair[1] - pair[0] > SILENCE_MIN).map(|pair| (pair[0], pair[1])).collect()
}

/// Returns when each token expires. Tokens that outlast the run are left out.
fn find_expiries(history: &History) -> BTreeMap<&str, Expiry> {
    // For each token: the start of the first attempt to issue it, the end of the last, and its lifetime.
    let mut asked: BTreeMap<&str, (Micros, Micros, u64)> = BTreeMap::new();
    for operation in &history.operations {
        let Request::IssueToken { token, ttl_secs: Some(ttl_secs), .. } = &operation.request else { continue };
        let (invoked, returned, _) = asked.entry(token).or_insert((operation.invoked, 0, *ttl_secs));
        *invoked = operation.invoked.min(*invoked);
        *returned = operation.returned.max(*returned);
    }

    let silences = find_silences(history);
    let expiry = asked.into_iter().map(|(token, (invoked, returned, ttl_secs))| {
        // The factor 1,000 turns milliseconds into microseconds.
        let earliest = invoked.saturating_add(ttl_secs * SECOND_MILLIS_MIN * 1_000).saturating_sub(CLOCK_SKEW_MAX);
        let mut latest = returned.saturating_add(ttl_secs * SECOND_MILLIS_MAX * 1_000).saturating_add(CLOCK_SKEW_MAX);

        for (from, until) in &silences {
            if *from < latest && *until > invoked {
                latest += until - invoked.max(*from);
            }
        }
        (token, Expiry { issued: returned, earliest, latest })
    });
    expiry.collect()
}

pub(super) fn check(history: &History, replay: &Replay, findings: &mut Findings) {
    let mut uses: BTreeMap<&str, u64> = BTreeMap::new();
    let mut joins: BTreeMap<&str, Vec<(&Operation, &str)>> = BTreeMap::new();
    for operation in &history.operations {
        match &operation.request {
            Request::IssueToken { token, uses: count, .. } => drop(uses.insert(token, *count)),
            Request::Join { token, node } => joins.entry(token).or_default().push((operation, node)),
            _ => {}
        }
    }

    let watched = history.collections.iter().any(|collection| collection.path.ends_with(NODES));
    let mut seen_nodes: BTreeSet<&str> = BTreeSet::new();
    for (collection, timeline) in history.collections.iter().zip(replay.timelines()) {
        if collection.path.ends_with(NODES) {
            let tracks = timeline.tracks.iter();
            let there = tracks.filter(|(_, track)| track.iter().any(|version| version.life == Life::There));
            seen_nodes.extend(there.map(|(name, _)| name.as_str()));
        }
    }

    let expiry = find_expiries(history);
    for (token, joins) in joins {
        let Some(uses) = uses.get(token).copied() else { continue };
        findings.counts().joins += joins.len() as u64;

        let acknowledged: Vec<&(&Operation, &str)> =
            joins.iter().filter(|(operation, _)| operation.outcome.succeeded()).collect();
        let admitted: BTreeSet<&str> = joins
            .iter()
            .filter(|(operation, node)| operation.outcome.succeeded() || seen_nodes.contains(node))
            .map(|(_, node)| *node)
            .collect();
        if admitted.len() as u64 > uses {
            let explanation = format!("token {token} of {uses} uses admitted {} nodes: {admitted:?}", admitted.len());
            let mut violation = Violation::new(Promise::G6, "Token", explanation);
            for (operation, _) in &acknowledged {
                violation = violation.of(operation.id);
            }
            findings.add(violation);
        }

        for (operation, node) in &joins {
            check_join(operation, node, uses, &joins, expiry.get(token).copied(), findings);
            let refused = !may_have_effect(&operation.outcome);
            let retried = joins.iter().any(|(other, same)| other.id != operation.id && same == node);
            if refused && !retried && seen_nodes.contains(node) {
                let explanation =
                    format!("operation {} was refused to join as {node}, and {node} is there", operation.id);
                findings.add(Violation::new(Promise::G21, "RefusedHasEffect", explanation).of(operation.id));
            }

            if operation.outcome.succeeded() && watched && !seen_nodes.contains(node) {
                let explanation =
                    format!("operation {} joined as {node}, which no watch or list has shown", operation.id);
                findings.add(Violation::new(Promise::G3, "Acknowledged", explanation).of(operation.id));
            }
        }
    }
}

/// Checks the answer to one join. A refusal is only correct if enough other nodes may have used the token, or if the
/// token may have expired. An expired token must admit no node.
fn check_join(
    operation: &Operation,
    node: &str,
    uses: u64,
    joins: &[(&Operation, &str)],
    expiry: Option<Expiry>,
    findings: &mut Findings,
) {
    let aged =
        expiry.is_some_and(|expiry| operation.invoked > expiry.issued + AGED && operation.returned < expiry.earliest);
    let outlived = expiry.is_some_and(|expiry| operation.invoked > expiry.latest);
    findings.counts().lent += u64::from(aged);
    findings.counts().outlived += u64::from(outlived);

    let violation = |promise, check, explanation: String| {
        Violation::new(promise, check, explanation).of(operation.id).through(operation.replica)
    };
    if let Some(expiry) = expiry
        && outlived
        && operation.outcome.succeeded()
    {
        let explanation = format!(
            "operation {} joined as {node} through replica {} at {} us, by a token that had ended at {} us at the latest",
            operation.id, operation.replica, operation.invoked, expiry.latest
        );
        findings.add(violation(Promise::G15, "TokenTime", explanation));
    }

    let Outcome::Refused { code: 401, .. } = operation.outcome else { return };
    if expiry.is_some_and(|expiry| operation.returned >= expiry.earliest) {
        return;
    }

    let may_have_joined =
        joins.iter().filter(|(other, _)| may_have_effect(&other.outcome) && other.invoked <= operation.returned);
    let may_have_joined = may_have_joined.count() as u64;

    if may_have_joined < uses {
        let explanation = format!(
            "operation {} to join as {node} through replica {} was refused with 401, though its token of {uses} uses can \
             have been used {may_have_joined} times at most",
            operation.id, operation.replica
        );
        findings.add(match (aged, expiry) {
            (true, Some(expiry)) => {
                let explanation = format!(
                    "{explanation}, at {} us, and ends at {} us at the earliest",
                    operation.returned, expiry.earliest
                );
                violation(Promise::G15, "TokenTime", explanation)
            }
            _ => violation(Promise::G6, "Token", explanation),
        });
    }
}
