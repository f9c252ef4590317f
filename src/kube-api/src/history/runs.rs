//! Divides the writes of each author into commands (decision 66).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;

use quilt_proto::state::Change;
use quilt_proto::{Key, Revision};
use quilt_raft::{ReadError, View};
use quilt_shares::allowance;
use serde::Deserialize;

use super::restore::is_side_effect;
use crate::access::author::Author;

/// Ends the command of a program that does not name its runs.
const PAUSE_MS: u64 = 5_000;
/// Ends any command.
const PAUSE_MAX_MS: u64 = 1_800_000;
const ROWS_PER_READ: usize = 4_096;
/// Begins the names of the objects in which Helm records the versions of a release.
const HELM_RECORD: &str = "sh.helm.release.v1.";

/// One write of a command.
pub(super) struct Write {
    /// The first revision of the command.
    pub(super) command: Revision,
    /// Whether earlier writes of the command may have left the history.
    pub(super) is_cut: bool,
    pub(super) revision: Revision,
    pub(super) key: Key,
    pub(super) change: Change,
}

/// Calls `each` with the writes after `floor` of the users that are `wanted`, the oldest first.
pub(super) fn visit(
    view: &View,
    cluster: &str,
    floor: Revision,
    is_wanted: impl Fn(&str) -> bool,
    mut each: impl FnMut(Write) -> ControlFlow<()>,
) -> Result<(), ReadError> {
    let floor_ms = view.floor_time_ms(cluster)?;
    let mut runs = HashMap::<String, Run>::new();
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
            let release = if has_session { None } else { Release::read(view, &key, revision, &change, floor)? };
            let step = Step { key: &key, change: &change, has_session, release };
            let run = runs.entry(change.user.clone()).or_default();
            if run.ends_before(&step) {
                let is_cut = floor_ms.is_some_and(|floor_ms| change.wall_ms < floor_ms + PAUSE_MS);
                *run = Run { first: Some(revision), is_cut, ..Run::default() };
            }
            run.add(step);
            let command = run.first.unwrap_or(revision);
            let is_cut = run.is_cut;
            if each(Write { command, is_cut, revision, key, change }).is_break() {
                return Ok(());
            }
        }
        runs.retain(|_, run| now_ms <= run.last_ms + PAUSE_MAX_MS);
    }
}

/// The one label that is needed of a record of Helm. The rest is skipped.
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

/// What a write says about a release of Helm, which waits for minutes in the middle of a command.
struct Release {
    name: (String, String),
    was_open: bool,
    /// Whether Helm is installing, upgrading, rolling back or uninstalling it.
    is_open: bool,
    /// Whether the write is the last one of Helm's command.
    is_last: bool,
    /// Whether it was opened before the history begins.
    is_cut: bool,
}

impl Release {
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

struct Step<'a> {
    key: &'a Key,
    change: &'a Change,
    has_session: bool,
    release: Option<Release>,
}

/// The latest command of an author.
#[derive(Default)]
struct Run {
    first: Option<Revision>,
    is_cut: bool,
    last_ms: u64,
    /// The last revision of its latest transaction.
    txn_end: u64,
    /// The first object of each transaction. The others are such as the quota that it is charged to.
    written: HashSet<Key>,
    /// The releases that it has opened, and whether they still are open.
    releases: BTreeMap<(String, String), bool>,
    has_ended: bool,
}

impl Run {
    fn has_open_release(&self) -> bool {
        self.releases.values().any(|is_open| *is_open)
    }

    fn ends_before(&self, step: &Step<'_>) -> bool {
        if step.change.txn_end == self.txn_end {
            return false;
        }
        let pause_ms = step.change.wall_ms.saturating_sub(self.last_ms);
        if self.first.is_none() || self.has_ended || pause_ms > PAUSE_MAX_MS {
            return true;
        }
        let opened = step.release.as_ref().filter(|release| release.opens());
        if step.has_session {
            false
        } else if self.has_open_release() {
            // Helm was killed, and is started again, maybe for another release.
            opened.is_some_and(|release| self.releases.contains_key(&release.name) || pause_ms > PAUSE_MS)
        } else if self.releases.is_empty() {
            pause_ms > PAUSE_MS || self.written.contains(step.key)
        } else {
            pause_ms > PAUSE_MS || opened.is_some()
        }
    }

    fn add(&mut self, step: Step<'_>) {
        if step.change.txn_end != self.txn_end && !step.has_session {
            self.written.insert(step.key.clone());
        }
        (self.last_ms, self.txn_end) = (step.change.wall_ms, step.change.txn_end);
        let Some(release) = step.release else { return };
        if release.is_open || release.was_open {
            self.releases.insert(release.name, release.is_open);
        }
        self.has_ended = release.is_last && !self.has_open_release();
        self.is_cut |= release.is_cut;
    }
}
