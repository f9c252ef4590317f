//! Groups the writes of each author into *commands*, such as one run of kubectl or one Helm upgrade. An *author* is a
//! user together with the program that the user ran, and its session id.
//!
//! A program that sends a session id, as kubectl does, has one command for each session. Helm's commands are recognised
//! by the records that it keeps of its releases. The command of any other program ends when that program pauses, or
//! writes the same object again. Decision 66 in `docs/decisions/` gives the reasons.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;

use quilt_proto::state::Change;
use quilt_proto::{Key, Revision};
use quilt_raft::{ReadError, View};
use quilt_shares::allowance;
use serde::Deserialize;

use super::restore::is_side_effect;
use crate::access::author::Author;

/// A pause of this length ends the command of a program that sends no session id, unless Helm is still at work on a
/// release in that command.
const PAUSE_MS: u64 = 5_000;
/// A pause of this length ends any command.
const PAUSE_MAX_MS: u64 = 1_800_000;
const ROWS_PER_READ: usize = 4_096;
/// The prefix of the names of the Secrets or ConfigMaps in which Helm records the versions of a release.
const HELM_RECORD: &str = "sh.helm.release.v1.";

/// One write of a command.
pub(super) struct CommandWrite {
    /// The first revision of the command.
    pub(super) command: Revision,
    /// Whether earlier writes of the command may have been compacted away.
    pub(super) is_cut: bool,
    pub(super) revision: Revision,
    pub(super) key: Key,
    pub(super) change: Change,
}

/// Calls `each` with the writes after the revision `floor`, the oldest first, of the authors that `is_wanted` accepts.
/// Writes of the control plane, its controllers and nodes are skipped.
pub(super) fn visit(
    view: &View,
    cluster: &str,
    floor: Revision,
    is_wanted: impl Fn(&str) -> bool,
    mut each: impl FnMut(CommandWrite) -> ControlFlow<()>,
) -> Result<(), ReadError> {
    let floor_ms = view.floor_time_ms(cluster)?;
    let mut runs = HashMap::<String, CurrentCommand>::new();
    let mut after = floor;

    loop {
        let rows = view.history(cluster, after, ROWS_PER_READ)?;
        let Some((last, newest)) = rows.last() else { return Ok(()) };
        let now_ms = newest.wall_ms;
        after = *last;

        for (revision, change) in rows {
            allowance::charge_step()?;
            if Author::parse(&change.user).is_system() || !is_wanted(&change.user) {
                continue;
            }
            let Some(key) = Key::from_bytes(change.key.clone()).ok().filter(|key| !is_side_effect(key)) else {
                continue;
            };

            let has_session = !Author::parse(&change.user).session.is_empty();
            let release = if has_session { None } else { HelmRelease::read(view, &key, revision, &change, floor)? };
            let write = ObservedWrite { key: &key, change: &change, has_session, release };

            let run = runs.entry(change.user.clone()).or_default();
            if run.ends_before(&write) {
                let is_cut = floor_ms.is_some_and(|floor_ms| change.wall_ms < floor_ms + PAUSE_MS);
                *run = CurrentCommand { first: Some(revision), is_cut, ..CurrentCommand::default() };
            }
            run.add(write);

            let command = run.first.unwrap_or(revision);
            let is_cut = run.is_cut;
            if each(CommandWrite { command, is_cut, revision, key, change }).is_break() {
                return Ok(());
            }
        }

        runs.retain(|_, run| now_ms <= run.last_ms + PAUSE_MAX_MS);
    }
}

/// The one label that is needed from Helm's record of a release. The rest is not parsed.
#[derive(Deserialize)]
struct HelmRecord {
    metadata: HelmMetadata,
}

#[derive(Deserialize)]
struct HelmMetadata {
    labels: HelmLabels,
}

#[derive(Deserialize)]
struct HelmLabels {
    status: String,
}

/// What a write says about a Helm release. Helm may wait for minutes in the middle of a command, so pauses cannot
/// delimit its commands.
struct HelmRelease {
    /// The namespace and the name of the release.
    name: (String, String),
    was_open: bool,
    /// Whether the release is *open* after the write: Helm is installing, upgrading, rolling back or uninstalling it.
    is_open: bool,
    /// Whether the write is the last one of Helm's command.
    is_last: bool,
    /// Whether the release was opened before the history begins.
    is_cut: bool,
}

impl HelmRelease {
    fn read(
        view: &View,
        key: &Key,
        revision: Revision,
        change: &Change,
        floor: Revision,
    ) -> Result<Option<Self>, ReadError> {
        let parts = key.parts();
        let Some((name, _)) = parts.name.strip_prefix(HELM_RECORD).and_then(|rest| rest.rsplit_once(".v")) else {
            return Ok(None);
        };
        if !matches!((parts.group, parts.resource), ("", "secrets" | "configmaps")) {
            return Ok(None);
        }

        let read_status = |at: u64| {
            let record = view.at(at.into())?.get(key)?;
            let object = record.and_then(|record| serde_json::from_slice::<HelmRecord>(&record.value).ok());
            Ok::<_, ReadError>(object.map(|object| object.metadata.labels.status).unwrap_or_default())
        };
        let old = read_status(revision.get() - 1)?;
        let new = read_status(revision.get())?;
        let [was_open, is_open] = [&old, &new].map(|status| status.starts_with("pending-") || status == "uninstalling");
        let is_last = was_open && matches!(new.as_str(), "deployed" | "failed");
        let is_cut = is_last && change.previous_revision <= floor.get();
        Ok(Some(Self { name: (parts.namespace.to_owned(), name.to_owned()), was_open, is_open, is_last, is_cut }))
    }

    const fn opens(&self) -> bool {
        self.is_open && !self.was_open
    }
}

/// A write, with the facts that decide to which command it belongs.
struct ObservedWrite<'a> {
    key: &'a Key,
    change: &'a Change,
    has_session: bool,
    release: Option<HelmRelease>,
}

/// The latest command of an author.
#[derive(Default)]
struct CurrentCommand {
    first: Option<Revision>,
    is_cut: bool,
    last_ms: u64,
    /// The last revision of the command's latest transaction.
    txn_end: u64,
    /// The first object of each of the command's transactions. Further objects of a transaction are left out, because
    /// they are side effects, such as a ResourceQuota whose usage is raised.
    written: HashSet<Key>,
    /// The Helm releases that the command has opened, and whether each is still open.
    releases: BTreeMap<(String, String), bool>,
    has_ended: bool,
}

impl CurrentCommand {
    fn has_open_release(&self) -> bool {
        self.releases.values().any(|is_open| *is_open)
    }

    /// Whether this command is over, so that the write begins a new one.
    fn ends_before(&self, write: &ObservedWrite<'_>) -> bool {
        if write.change.txn_end == self.txn_end {
            return false;
        }

        let pause_ms = write.change.wall_ms.saturating_sub(self.last_ms);
        if self.first.is_none() || self.has_ended || pause_ms > PAUSE_MAX_MS {
            return true;
        }

        let opened = write.release.as_ref().filter(|release| release.opens());
        if write.has_session {
            false
        } else if self.has_open_release() {
            // A release is open. The command ends only if Helm was killed and is started again, possibly for another
            // release.
            opened.is_some_and(|release| self.releases.contains_key(&release.name) || pause_ms > PAUSE_MS)
        } else if self.releases.is_empty() {
            pause_ms > PAUSE_MS || self.written.contains(write.key)
        } else {
            pause_ms > PAUSE_MS || opened.is_some()
        }
    }

    fn add(&mut self, write: ObservedWrite<'_>) {
        if write.change.txn_end != self.txn_end && !write.has_session {
            self.written.insert(write.key.clone());
        }
        self.last_ms = write.change.wall_ms;
        self.txn_end = write.change.txn_end;

        let Some(release) = write.release else { return };
        if release.is_open || release.was_open {
            self.releases.insert(release.name, release.is_open);
        }
        self.has_ended = release.is_last && !self.has_open_release();
        self.is_cut |= release.is_cut;
    }
}
