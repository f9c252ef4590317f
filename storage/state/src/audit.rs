//! [`Audit`] detects damage to the stored state. It recomputes the hash of the live rows (the latest version of each
//! key, and the sessions, which hold the outcomes of recent requests) in steps while entries are applied, and compares
//! the result with the hash that apply maintains.
//!
//! The hash is a sum, so the rows need not be read at one moment: when apply changes a row that the audit has already
//! read, it updates the audit's sum as well. A step runs between two applies, never during one.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use prost::Message;
use quilt_proto::Revision;
use quilt_proto::state::MachineState;

use crate::hash::StateHash;
use crate::machine::ApplyError;
use crate::row;
use crate::store::{END, Family, Step, Store};

/// Progress of one audit. Shared by the machine, which reports its changes, and the task that reads the rows.
#[derive(Debug, Default)]
pub struct Audit {
    progress: Mutex<AuditProgress>,
}

/// The position and the partial sum of the running audit.
#[derive(Debug, Default)]
pub(crate) struct AuditProgress {
    /// The last row of `Versions` that was read; `None` while no audit is running.
    at: Option<Bytes>,
    /// The hash of the rows read so far.
    sum: StateHash,
    rows: u64,
    /// Number of the machine's current state. Installing a snapshot increments it, and invalidates a running audit.
    current_state: u64,
    /// Number of the state that is being audited.
    audited_state: u64,
}

/// The result of an audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditReport {
    /// Hashed rows that were read.
    pub rows: u64,
    /// Revision of the state when the audit ended.
    pub revision: Revision,
    /// Last log entry applied when the audit ended.
    pub applied_index: u64,
    /// The hash that apply maintains.
    pub expected: StateHash,
    /// The hash of the rows that were read.
    pub found: StateHash,
}

/// The result of one step of an audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditStep {
    /// There are more rows to read.
    More,
    /// All rows were read.
    Done(AuditReport),
    /// The state was replaced while it was read. The next step begins a new audit.
    Replaced,
}

impl Audit {
    pub(crate) fn progress(&self) -> MutexGuard<'_, AuditProgress> {
        // Ignore poisoning: a panic while the lock was held has stopped the state machine anyway.
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports that the machine now has another state.
    pub(crate) fn state_replaced(&self) {
        self.progress().current_state += 1;
    }

    /// Reads about `bytes_max` more bytes of rows. Begins a new audit when none is running.
    ///
    /// # Errors
    /// The store cannot be read, or a row is malformed.
    pub fn step<S: Store + ?Sized>(&self, store: &S, bytes_max: usize) -> Result<AuditStep, ApplyError> {
        let mut progress = self.progress();
        if progress.at.is_some() && progress.audited_state != progress.current_state {
            progress.reset();
            return Ok(AuditStep::Replaced);
        }

        if progress.at.is_none() {
            progress.reset();
            progress.at = Some(Bytes::new());
        }

        if progress.read_versions(store, bytes_max)? {
            return Ok(AuditStep::More);
        }

        let report = progress.finish(store)?;
        progress.reset();
        Ok(AuditStep::Done(report))
    }
}

impl AuditProgress {
    /// Resets the progress, so that the next step begins a new audit of the current state.
    fn reset(&mut self) {
        let current_state = self.current_state;
        *self = Self { current_state, audited_state: current_state, ..Self::default() };
    }

    /// Whether an audit is running, so that apply has to report its changes.
    pub(crate) const fn is_reading(&self) -> bool {
        self.at.is_some()
    }

    /// Updates the sum after apply changed the latest version of a key that has been read already.
    pub(crate) fn record_change(&mut self, key: &[u8], old: StateHash, new: StateHash) {
        let was_read = self.at.as_ref().and_then(|at| row::split_version(at)).is_some_and(|(at, _)| key <= at);
        if was_read {
            self.sum.replace(Some(old), new);
        }
    }

    /// Reads the next rows of `Versions`. Returns whether there are more.
    fn read_versions<S: Store + ?Sized>(&mut self, store: &S, bytes_max: usize) -> Result<bool, ApplyError> {
        let last = self.at.take().unwrap_or_default();
        let mut from = last.to_vec();
        from.push(0);
        let from = if last.is_empty() { &[][..] } else { &from[..] };

        let mut current = row::split_version(&last).map(|(key, _)| Bytes::copy_from_slice(key));
        let mut at = last;
        let mut bytes = 0;
        let mut more = false;
        let mut malformed = false;
        store.scan_uncached(Family::Versions, from, &END, &mut |row_key, value| {
            let Some((key, _)) = row::split_version(row_key) else {
                malformed = true;
                return Step::Stop;
            };

            at = Bytes::copy_from_slice(row_key);
            // The newest version of a key comes first. It is empty if the key was deleted.
            if current.as_deref() != Some(key) {
                current = Some(Bytes::copy_from_slice(key));
                if !value.is_empty() {
                    self.sum.add(Family::Versions, key, value);
                    self.rows += 1;
                }
            }

            bytes += row_key.len() + value.len();
            more = bytes >= bytes_max;
            if more { Step::Stop } else { Step::Next }
        })?;

        if malformed {
            return Err(ApplyError::Broken("a version row has a malformed key"));
        }
        self.at = Some(at);
        Ok(more)
    }

    /// Reads the rows of `Sessions` last, together with the expected hash: they are few and change with nearly every
    /// entry.
    fn finish<S: Store + ?Sized>(&mut self, store: &S) -> Result<AuditReport, ApplyError> {
        store.scan_uncached(Family::Sessions, &[], &END, &mut |key, value| {
            self.sum.add(Family::Sessions, key, value);
            self.rows += 1;
            Step::Next
        })?;

        let machine = match store.get(Family::Meta, row::MACHINE)? {
            Some(bytes) => MachineState::decode(bytes)?,
            None => MachineState::default(),
        };
        Ok(AuditReport {
            rows: self.rows,
            revision: Revision::new(machine.revision),
            applied_index: machine.applied_index,
            expected: StateHash::from_halves(machine.hash_high, machine.hash_low),
            found: self.sum,
        })
    }
}

/// Audits a store that is not being written to. Reads all rows, including those of families that are not hashed.
///
/// # Errors
/// The store cannot be read, or a row is malformed.
pub fn audit<S: Store + ?Sized>(store: &S) -> Result<AuditReport, ApplyError> {
    for family in [Family::Changes, Family::Expiry, Family::Meta] {
        store.scan_uncached(family, &[], &END, &mut |_, _| Step::Next)?;
    }

    let audit = Audit::default();
    loop {
        match audit.step(store, usize::MAX)? {
            AuditStep::Done(report) => return Ok(report),
            AuditStep::More | AuditStep::Replaced => {}
        }
    }
}

impl AuditReport {
    /// Whether the rows have the hash that apply maintains.
    #[must_use]
    pub fn matches(&self) -> bool {
        self.expected == self.found
    }
}
