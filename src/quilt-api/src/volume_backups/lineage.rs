//! [`Lineage`]: the epochs that the replicated state has been in. The *epoch* of a control plane is a number that
//! changes each time the control plane is restored from a backup of its state. A restored state inherits the lineage of
//! the state that was backed up.
//!
//! Each volume backup in the S3 bucket records the epoch that made it. A backup with an epoch outside the lineage was
//! made by a *copy*: another control plane that was restored from the same history, or a continuation of that history
//! which a restore has abandoned.

use std::collections::BTreeSet;
use std::time::Duration;

use quilt_kube_api::Api;
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::http::problem::Problem;
use quilt_raft::View;

use super::catalog::Snapshots;
use crate::response::refuse;

/// The name of the stored setting that lists the epochs. The list lacks the epoch 0, with which every control plane
/// begins.
const EPOCHS: &str = "backupepochs";
const DEADLINE: Duration = Duration::from_secs(10);

pub(super) struct Lineage(BTreeSet<u64>);

impl Lineage {
    pub(super) fn read(view: &View, own_epoch: u64) -> Result<Self, Problem> {
        let mut epochs: BTreeSet<u64> = Roster::setting(view, EPOCHS).map_err(refuse::internal)?.unwrap_or_default();
        epochs.extend([0, own_epoch]);
        Ok(Self(epochs))
    }

    /// Adds the current epoch to the stored list, so that control planes which are restored from this state inherit it.
    pub(super) async fn record(api: &Api, own_epoch: u64) -> Result<(), Problem> {
        if Self::read(&api.replica.own_view(), 0)?.0.contains(&own_epoch) {
            return Ok(());
        }

        let add = |stored: Option<BTreeSet<u64>>| stored.into_iter().flatten().chain([own_epoch]).collect();
        let changed = Roster::new(api.replica.clone(), DEADLINE).change_setting(EPOCHS, add).await;
        changed.map(drop).map_err(|error| Problem::unavailable(error.to_string()))
    }

    /// Returns the IDs of the backups that were made in epochs outside this lineage.
    pub(super) fn find_backups_of_copies(&self, snapshots: &Snapshots) -> Vec<String> {
        let is_of_copy = |epoch: u64| !self.0.contains(&epoch);
        let found = snapshots.iter().filter(|(_, it)| it.entry.as_ref().is_some_and(|entry| is_of_copy(entry.epoch)));
        found.map(|(id, _)| id.clone()).collect()
    }
}
