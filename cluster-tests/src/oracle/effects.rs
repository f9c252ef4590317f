//! Compares writes with their effects. The *replay* is the sequence of all changes, reconstructed from what watches
//! showed. An *effect* is a change in the replay that gives an object a new value. Every write has a unique value, so
//! the value identifies the write.
//!
//! A write has at most one effect, and none if it was refused. An acknowledged write has one. An effect without a write
//! is a *phantom*.

use std::collections::BTreeMap;

use super::order::describe;
use super::replay::{Life, Replay};
use super::{Findings, OracleBug, Promise, Violation};
use crate::history::{History, Object, Operation, Outcome, Request, Revision, Writers};

/// The only error status after which a write may still have taken effect: 504 Gateway Timeout.
const GATEWAY_TIMEOUT: u16 = 504;

pub(super) fn check(history: &History, replay: &Replay, bug: OracleBug, findings: &mut Findings) {
    let writers = group_writes_by_value(history, bug);
    let effects = collect_effects(history, replay, findings);

    for (value, made) in &effects {
        match writers.get(value) {
            Some(writers) => check_effects_of_value(value, made, writers, findings),
            None => {
                for (object, revision) in made {
                    let explanation =
                        format!("{} became \"{value}\" at revision {revision}, which nobody has written", object.name);
                    findings.add(Violation::new(Promise::G1, "Phantom", explanation).at(*revision));
                }
            }
        }
    }

    for (value, writers) in &writers {
        if !effects.contains_key(value) {
            check_lost_writes(history, replay, writers, findings);
        }
    }

    check_idempotency_keys(history, findings);
    check_deletions(history, replay, findings);
}

/// Whether a write with this outcome took effect or may have, which is so unless it was definitely refused.
pub(super) fn may_have_effect(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Refused { code, .. } => *code == GATEWAY_TIMEOUT,
        _ => true,
    }
}

/// Returns the requests that wrote each value. There are several only if they repeat one idempotency key.
fn group_writes_by_value(history: &History, bug: OracleBug) -> BTreeMap<&str, Vec<&Operation>> {
    let mut writers: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        if bug == OracleBug::UnknownIsAbsent && matches!(operation.outcome, Outcome::Unknown { .. }) {
            continue;
        }
        if let Some(value) = operation.request.value() {
            writers.entry(value).or_default().push(operation);
        }
    }

    writers
}

/// Returns the objects and revisions at which each value was written. In collections that only the test's clients
/// write, a change that keeps the value is reported as a phantom.
fn collect_effects<'a>(
    history: &History,
    replay: &'a Replay,
    findings: &mut Findings,
) -> BTreeMap<&'a str, Vec<(Object, Revision)>> {
    let mut effects: BTreeMap<&str, Vec<(Object, Revision)>> = BTreeMap::new();
    for (id, collection) in (0_u16..).zip(&history.collections) {
        let timeline = replay.timeline(id);
        for (revision, name) in &timeline.changes {
            let Some((_, version)) = timeline.change(*revision) else { continue };
            if version.life == Life::Gone {
                continue;
            }

            let before = timeline.before(name, *revision).filter(|before| before.life == Life::There);
            let keeps_value = before.is_some_and(|before| before.value == version.value);
            if keeps_value && collection.writers == Writers::Ours {
                let explanation = format!("nobody made the change of {name} at revision {revision}");
                findings.add(Violation::new(Promise::G1, "Phantom", explanation).at(*revision));
            }
            if !keeps_value && !version.value.is_empty() {
                let object = Object { collection: id, name: name.clone() };
                effects.entry(version.value.as_str()).or_default().push((object, *revision));
            }
        }
    }

    effects
}

/// Compares the effects `made` of a value with the answers to the requests that wrote it.
fn check_effects_of_value(value: &str, made: &[(Object, Revision)], writers: &[&Operation], findings: &mut Findings) {
    let Some(first) = writers.first() else { return };

    if let [(object, one), (other, two), ..] = made {
        let explanation = format!(
            "operation {} ({}) took effect {} times: \"{value}\" was written to {} at revision {one} and to {} at revision {two}",
            first.id,
            describe(first),
            made.len(),
            object.name,
            other.name
        );
        findings.add(violation(Promise::G21, "OneEffect", explanation, first, *two));
    }

    for (object, revision) in made {
        if first.request.object() != Some(object) {
            let explanation = format!(
                "operation {} ({}) took effect on {} at revision {revision}",
                first.id,
                describe(first),
                object.name
            );
            findings.add(violation(Promise::G1, "Phantom", explanation, first, *revision));
        }
    }

    if !writers.iter().any(|writer| may_have_effect(&writer.outcome))
        && let Some((_, revision)) = made.first()
    {
        let (code, reason) = match &first.outcome {
            Outcome::Refused { code, reason } => (*code, reason.as_str()),
            _ => (0, ""),
        };
        let promise = if code >= 500 { Promise::G21 } else { Promise::G1 };
        let explanation = format!(
            "operation {} ({}) was refused with {code} {reason} and took effect at revision {revision}",
            first.id,
            describe(first)
        );
        findings.add(violation(promise, "RefusedHasEffect", explanation, first, *revision));
    }

    if writers.iter().all(|writer| matches!(writer.outcome, Outcome::Unknown { .. })) {
        findings.counts().unknown_happened += 1;
    }
}

fn violation(
    promise: Promise,
    check: &str,
    explanation: String,
    operation: &Operation,
    revision: Revision,
) -> Violation {
    Violation::new(promise, check, explanation).of(operation.id).through(operation.replica).at(revision)
}

/// Reports acknowledged writes that had no effect, if their answers have no revision. Writes whose answers have a
/// revision are checked in the module `replay`.
fn check_lost_writes(history: &History, replay: &Replay, writers: &[&Operation], findings: &mut Findings) {
    for operation in writers {
        let (Outcome::Object(seen), Some(object)) = (&operation.outcome, operation.request.object()) else { continue };
        if seen.revision > 0 {
            continue;
        }

        let timeline = replay.timeline(object.collection);
        if operation.invoked < timeline.base_read {
            // The write may be older than the list with which the replay begins, where single changes are unknown.
            if timeline.at(&object.name, timeline.base).is_none_or(|version| version.value != seen.value) {
                findings.unjudged("an acknowledged write from before the first watched revision");
            }
            continue;
        }

        // The write's revision is unknown, so the watches may not have reached it yet. Report it as lost only if they
        // have reached the revision of a list that began after the write was answered.
        if operation.returned < replay.known_until(history, object.collection) {
            let explanation = format!(
                "operation {} ({}) was acknowledged with \"{}\", which no watch and no list has ever shown",
                operation.id,
                describe(operation),
                seen.value
            );
            let violation = Violation::new(Promise::G3, "Acknowledged", explanation);
            findings.add(violation.of(operation.id).through(operation.replica));
        } else {
            findings.unjudged("an acknowledged write after the last watched revision");
        }
    }
}

/// Checks that all creates with the same idempotency key return the same object.
fn check_idempotency_keys(history: &History, findings: &mut Findings) {
    let mut answers: BTreeMap<&str, (&Operation, &str)> = BTreeMap::new();
    for operation in &history.operations {
        let (Request::Create { key: Some(key), .. }, Outcome::Object(seen)) = (&operation.request, &operation.outcome)
        else {
            continue;
        };

        let (first, uid) = *answers.entry(key).or_insert((operation, &seen.uid));
        if uid != seen.uid {
            let explanation = format!(
                "operations {} and {} were sent with one Idempotency-Key and answered with {uid} and {}",
                first.id, operation.id, seen.uid
            );
            let violation = Violation::new(Promise::G21, "OneEffect", explanation);
            findings.add(violation.of(first.id).of(operation.id).through(operation.replica));
        }
    }
}

/// Checks that no object was deleted more often than clients asked for it.
fn check_deletions(history: &History, replay: &Replay, findings: &mut Findings) {
    let mut asked: BTreeMap<&Object, usize> = BTreeMap::new();
    for operation in &history.operations {
        let Request::Delete { object, .. } = &operation.request else { continue };
        *asked.entry(object).or_default() += usize::from(may_have_effect(&operation.outcome));
    }

    for (id, collection) in (0_u16..).zip(&history.collections) {
        if collection.writers == Writers::Shared {
            continue;
        }
        for (name, track) in &replay.timeline(id).tracks {
            let gone = track.iter().filter(|version| version.life == Life::Gone);
            let object = Object { collection: id, name: name.clone() };
            let asked = asked.get(&object).copied().unwrap_or_default();
            if let Some(version) = gone.clone().nth(asked) {
                let explanation = format!(
                    "{name} was deleted {} times, lastly at revision {}, and {asked} requests could have done so",
                    gone.count(),
                    version.revision
                );
                findings.add(Violation::new(Promise::G1, "Phantom", explanation).at(version.revision));
            }
        }
    }
}
