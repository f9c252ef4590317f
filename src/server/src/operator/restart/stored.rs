//! [`StateFile`]: a replica's copy of the roll and the hold, in its data directory.

use std::path::PathBuf;

use anyhow::Context;
use quilt_api_types::restart::{Hold, RestartState};
use quilt_storage::Home;
use serde::{Deserialize, Serialize};

/// An operator creates it to hold the level from the first start of a release on.
const HOLD_FILE: &str = "hold-feature-level";

#[derive(Clone)]
pub(super) struct StateFile {
    path: PathBuf,
    epoch: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    epoch: u64,
    state: RestartState,
}

impl StateFile {
    pub(super) fn of(home: &Home) -> Self {
        Self { path: home.dir().join("restart.json"), epoch: home.epoch() }
    }

    pub(super) fn load(&self) -> RestartState {
        let mut state = self.read().unwrap_or_else(|error| {
            tracing::warn!(file = %self.path.display(), %error, "cannot read the file: holding the feature level");
            RestartState { roll: None, hold: Hold { id: 0, is_held: true } }
        });
        let asked = self.path.with_file_name(HOLD_FILE);
        if asked.exists() {
            state.hold = Hold { id: state.hold.id.saturating_add(1), is_held: true };
            if let Err(error) = self.save(&state).and_then(|()| Ok(std::fs::remove_file(&asked)?)) {
                tracing::warn!(file = %asked.display(), %error, "the file stays, and holds the level at every start");
            }
        }
        state
    }

    fn read(&self) -> anyhow::Result<RestartState> {
        let Some(bytes) = quilt_durable::read_optional(&self.path)? else { return Ok(RestartState::default()) };
        let Stored { epoch, state } = serde_json::from_slice(&bytes)?;
        // A restore ends a roll.
        Ok(RestartState { roll: state.roll.filter(|_| epoch == self.epoch), hold: state.hold })
    }

    pub(super) fn save(&self, state: &RestartState) -> anyhow::Result<()> {
        let bytes = serde_json::to_vec(&Stored { epoch: self.epoch, state: state.clone() })?;
        quilt_durable::replace(&self.path, &bytes).with_context(|| format!("cannot write '{}'", self.path.display()))
    }
}
