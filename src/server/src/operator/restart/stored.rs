//! [`StateFile`] keeps a replica's copy of the restart state in its data directory: the current *roll* (rolling
//! restart), and the *hold*. A hold keeps the replicas from raising their *feature level*, that is, from writing data
//! that the previous release cannot read.

use std::path::PathBuf;

use anyhow::Context;
use quilt_api_types::restart::{Hold, RestartState};
use quilt_storage::Home;
use serde::{Deserialize, Serialize};

/// An operator creates this file to hold the feature level from the first start of a new release.
const HOLD_FILE: &str = "hold-feature-level";

#[derive(Clone)]
pub(super) struct StateFile {
    path: PathBuf,
    /// The epoch of the control plane, which changes with each restore from a backup.
    epoch: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    epoch: u64,
    state: RestartState,
}

impl StateFile {
    pub(super) fn new(home: &Home) -> Self {
        Self { path: home.dir().join("restart.json"), epoch: home.epoch() }
    }

    /// Reads the state, and turns an operator's [`HOLD_FILE`] into a stored hold. If the state cannot be read, the
    /// result has a hold too.
    pub(super) fn load(&self) -> RestartState {
        let mut state = self.read().unwrap_or_else(|error| {
            tracing::warn!(file = %self.path.display(), %error, "cannot read the file: holding the feature level");
            RestartState { roll: None, hold: Hold { id: 0, is_held: true } }
        });

        let hold_file = self.path.with_file_name(HOLD_FILE);
        if hold_file.exists() {
            state.hold = Hold { id: state.hold.id.saturating_add(1), is_held: true };
            let stored = self.save(&state).and_then(|()| Ok(std::fs::remove_file(&hold_file)?));
            if let Err(error) = stored {
                tracing::warn!(file = %hold_file.display(), %error, "the file stays, and holds the level at every start");
            }
        }

        state
    }

    fn read(&self) -> anyhow::Result<RestartState> {
        let Some(bytes) = quilt_durable::read_optional(&self.path)? else { return Ok(RestartState::default()) };
        let Stored { epoch, state } = serde_json::from_slice(&bytes)?;

        // A restore from a backup ends the roll, but not the hold.
        let roll = if epoch == self.epoch { state.roll } else { None };
        Ok(RestartState { roll, hold: state.hold })
    }

    pub(super) fn save(&self, state: &RestartState) -> anyhow::Result<()> {
        let bytes = serde_json::to_vec(&Stored { epoch: self.epoch, state: state.clone() })?;
        quilt_durable::replace(&self.path, &bytes).with_context(|| format!("cannot write '{}'", self.path.display()))
    }
}
