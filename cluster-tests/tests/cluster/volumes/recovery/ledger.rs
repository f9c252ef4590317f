//! [`Ledger`]: the expected state in the model-based test of the recovery of volumes.
//!
//! It records which data has to be in which directory, derived only from the users' actions and never from the state of
//! the control plane.
//!
//! An application's data is a set of numbered files (*rows*). Each restore of the control plane begins a new *epoch*,
//! which *descends from* the epoch in which the restored backup was taken, and from all ancestors of that epoch.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::rows::Rows;

/// A StatefulSet with one Pod and one claim, alone in the namespace of this name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct App(&'static str);

impl App {
    pub(super) const ALL: [Self; 2] = [Self("shop"), Self("wiki")];
}

impl fmt::Display for App {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0)
    }
}

/// The directory of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) node: usize,
    pub(super) handle: String,
}

/// The expected content of one volume's directory.
#[derive(Debug)]
pub(super) struct Data {
    pub(super) place: Place,
    pub(super) rows: Rows,
    /// When a user deleted or replaced the data, unless that has been undone.
    pub(super) deleted_at: Option<Duration>,
}

/// A backup of an application's volume.
#[derive(Debug, Clone)]
pub(super) struct Backup {
    pub(super) app: App,
    pub(super) id: String,
    pub(super) repository: String,
    pub(super) epoch: u32,
    pub(super) rows: Rows,
    /// Whether the backup's restic repository was damaged after the backup was taken. Only then may a restore fail
    /// because of damage.
    pub(super) is_suspect: bool,
    /// Whether the backup's restic repository was already damaged when the backup was taken.
    pub(super) follows_damage: bool,
}

/// A user's command that has deleted or replaced an application's data, which is at `former`. `id` names the command
/// for `quiltd undo`.
#[derive(Debug, Clone)]
pub(super) struct Command {
    pub(super) id: String,
    pub(super) former: Place,
}

/// A backup of the control plane.
#[derive(Debug, Clone)]
pub(super) struct SavedState {
    pub(super) file: PathBuf,
    pub(super) bindings: BTreeMap<App, Place>,
    pub(super) deletions: Vec<(Place, Duration)>,
    /// The epochs that the saved state descends from, followed by the epoch in which the backup was taken.
    lineage: Vec<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The directory of each application that exists. After a restore of the control plane, the data in such a
    /// directory may be gone for good.
    pub(super) bindings: BTreeMap<App, Place>,
    /// All directories, the oldest first.
    pub(super) data: Vec<Data>,
    pub(super) backups: Vec<Backup>,
    pub(super) last_commands: BTreeMap<App, Command>,
    pub(super) saved_states: Vec<SavedState>,
    rows_written: u64,
    /// How often the control plane was restored.
    pub(super) epoch: u32,
    /// The earlier epochs that the present one descends from.
    ancestors: Vec<u32>,
}

impl Ledger {
    pub(super) fn find_data(&self, place: &Place) -> Option<&Data> {
        self.data.iter().find(|data| data.place == *place)
    }

    /// Returns the data that an application runs on.
    pub(super) fn find_data_of(&self, app: App) -> Option<&Data> {
        self.find_data(self.bindings.get(&app)?)
    }

    pub(super) fn is_bound(&self, place: &Place) -> bool {
        self.bindings.values().any(|bound| bound == place)
    }

    pub(super) fn descends_from(&self, epoch: u32) -> bool {
        epoch == self.epoch || self.ancestors.contains(&epoch)
    }

    /// Adds a new row to the data at `place`, and returns the row's number.
    pub(super) fn add_row(&mut self, place: &Place) -> u64 {
        self.rows_written += 1;
        for data in self.data.iter_mut().filter(|data| data.place == *place) {
            data.rows.insert(self.rows_written);
        }
        self.rows_written
    }

    /// Notes that a user has deleted or replaced an application's data. Returns the directory of that data.
    pub(super) fn release(&mut self, app: App, now: Duration) -> Option<Place> {
        let place = self.bindings.remove(&app)?;
        self.set_deletion(&place, Some(now));
        Some(place)
    }

    pub(super) fn bind(&mut self, app: App, place: Place) {
        self.set_deletion(&place, None);
        self.last_commands.retain(|_, command| command.former != place);
        self.bindings.insert(app, place);
    }

    pub(super) fn set_deletion(&mut self, place: &Place, deleted_at: Option<Duration>) {
        for data in self.data.iter_mut().filter(|data| data.place == *place) {
            data.deleted_at = deleted_at;
        }
    }

    pub(super) fn build_saved_state(&self, file: PathBuf) -> SavedState {
        let deletions = self.data.iter().filter_map(|data| Some((data.place.clone(), data.deleted_at?)));
        let lineage = [&self.ancestors[..], &[self.epoch]].concat();
        SavedState { file, bindings: self.bindings.clone(), deletions: deletions.collect(), lineage }
    }

    /// Notes a restore of the control plane, which cancels all pending deletions and discards the commands that could
    /// be undone.
    pub(super) fn return_to(&mut self, state: &SavedState) {
        self.epoch += 1;
        self.ancestors.clone_from(&state.lineage);
        self.bindings.clone_from(&state.bindings);
        self.last_commands.clear();
        for data in &mut self.data {
            data.deleted_at = None;
        }
    }
}
