//! Consistency checks over the whole state. Tests run them after every apply; backups are verified with them. They hold
//! no more than a page of rows in memory.
//!
//! The *live rows* are the newest version of each existing key, and the rows of `Sessions`, which hold the outcomes of
//! recent requests. The state stores a hash of them.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use quilt_proto::Record;
use quilt_proto::state::{Change, MachineState};

use crate::hash::StateHash;
use crate::machine::ApplyError;
use crate::row;
use crate::store::{Family, Store, for_each_row};

/// The maximum number of violations that are reported.
const VIOLATIONS_MAX: usize = 100;

/// Checks that the rows are consistent with each other. Returns a sentence for each violation, up to a hundred.
///
/// # Errors
/// The store cannot be read, or a row cannot be decoded.
pub fn violations<S: Store + ?Sized>(store: &S) -> Result<Vec<String>, ApplyError> {
    let mut found = Vec::new();
    let machine = match store.get(Family::Meta, row::MACHINE)? {
        Some(bytes) => MachineState::decode(bytes)?,
        None => MachineState::default(),
    };

    let hash = check_versions(store, &machine, &mut found)?;
    if hash != StateHash::from_halves(machine.hash_high, machine.hash_low) {
        found.push("the hash of the live rows differs from the stored hash".into());
    }
    check_changes(store, &mut found)?;

    found.truncate(VIOLATIONS_MAX);
    Ok(found)
}

/// Checks versions against expiry rows. Returns the hash of all live rows.
fn check_versions<S: Store + ?Sized>(
    store: &S,
    machine: &MachineState,
    found: &mut Vec<String>,
) -> Result<StateHash, ApplyError> {
    let mut hash = StateHash::default();
    let mut newest: Option<Bytes> = None;
    let mut live_keys = 0_u64;
    let mut expiring = 0_u64;
    let mut expiry_rows = 0_u64;

    for_each_row(store, Family::Versions, |row_key, value| {
        let Some((key, revision)) = row::split_version(row_key) else {
            return report(found, "a version row has a malformed key".into());
        };
        if revision.get() > machine.revision {
            report(found, format!("version {revision} is newer than the latest revision {}", machine.revision))?;
        }

        // Only the newest version of a key is live. It comes first, and is empty if the key was deleted.
        if newest.as_deref() == Some(key) {
            return Ok(());
        }
        newest = Some(Bytes::copy_from_slice(key));
        if value.is_empty() {
            return Ok(());
        }

        hash.add(Family::Versions, key, &value);
        live_keys += 1;
        let record = Record::decode(value)?;
        if record.mod_revision != revision.get() {
            report(found, format!("the record at revision {revision} has mod revision {}", record.mod_revision))?;
        }

        if record.expires_at_ms != 0 {
            expiring += 1;
            if store.get(Family::Expiry, &row::expiry(record.expires_at_ms, key))?.is_none() {
                report(found, format!("the key changed at revision {revision} expires, but has no expiry row"))?;
            }
        }
        Ok::<_, ApplyError>(())
    })?;

    for_each_row(store, Family::Expiry, |_, _| {
        expiry_rows += 1;
        Ok::<_, ApplyError>(())
    })?;
    if expiry_rows != expiring {
        found.push(format!("there are {expiry_rows} expiry rows for {expiring} keys that expire"));
    }
    if live_keys != machine.live_keys {
        found.push(format!("there are {live_keys} live keys, but the stored count is {}", machine.live_keys));
    }

    for_each_row(store, Family::Sessions, |key, value| {
        hash.add(Family::Sessions, key, &value);
        Ok::<_, ApplyError>(())
    })?;
    Ok(hash)
}

/// Checks that the versions named by history exist. Deleted clusters are skipped, since their versions are being
/// removed in the background.
fn check_changes<S: Store + ?Sized>(store: &S, found: &mut Vec<String>) -> Result<(), ApplyError> {
    let mut dropped = BTreeSet::new();
    for_each_row(store, Family::Meta, |key, _| {
        if let Some(cluster) = row::split_dropped(key) {
            dropped.insert(cluster.to_owned());
        }
        Ok::<_, ApplyError>(())
    })?;

    for_each_row(store, Family::Changes, |row_key, value| {
        let Some((cluster, revision)) = row::split_change(row_key) else {
            return report(found, "a change row has a malformed key".into());
        };
        if std::str::from_utf8(cluster).is_ok_and(|cluster| dropped.contains(cluster)) {
            return Ok(());
        }

        let change = Change::decode(value)?;
        let revisions = [revision.get(), change.previous_revision];
        for named in revisions.into_iter().filter(|revision| *revision != 0) {
            if store.get(Family::Versions, &row::version(&change.key, named.into()))?.is_none() {
                report(found, format!("the change at revision {revision} names version {named}, which is missing"))?;
            }
        }
        Ok::<_, ApplyError>(())
    })
}

/// Adds a violation to the list, up to the limit.
#[allow(clippy::unnecessary_wraps, reason = "visitors return it")]
fn report(found: &mut Vec<String>, violation: String) -> Result<(), ApplyError> {
    if found.len() < VIOLATIONS_MAX {
        found.push(violation);
    }
    Ok(())
}
