//! [`change`]: stores an operator's change of the request limits.

use std::time::Duration;

use quilt_proto::Compare;
use quilt_raft::{ProposeError, ReadError, View};
use serde_json::json;
use tokio::time::Instant;

use super::Limits;
use super::settings::Settings;
use crate::http::problem::Refusal;
use crate::http::query::DryRun;
use crate::store::Store;
use crate::store::commit::{WritePlan, plan_and_commit};
use crate::store::put_record;

/// Why limits were not changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the limits were not stored: {0:?}")]
    Propose(ProposeError),
    #[error("other changes of the limits kept coming first")]
    Deadline,
}

impl From<ProposeError> for ChangeError {
    fn from(error: ProposeError) -> Self {
        Self::Propose(error)
    }
}

impl Refusal for ChangeError {}

/// Changes the settings with `edit`, which may run several times, and applies them on this replica. The other replicas
/// apply them within a second.
///
/// # Errors
/// See [`ChangeError`].
pub async fn change(
    store: &Store,
    limits: &Limits,
    deadline: Duration,
    edit: impl Fn(&mut Settings) -> Result<(), String>,
) -> Result<Settings, ChangeError> {
    let plan = |view: &View| {
        let Some(key) = Settings::key() else { return Err(ChangeError::Deadline) };
        let mut settings = Settings::read(view)?;
        edit(&mut settings).map_err(ChangeError::Invalid)?;
        settings.check().map_err(ChangeError::Invalid)?;

        let unchanged = match view.revision_of(&key)? {
            Some(revision) => Compare::at(&key, revision),
            None => Compare::absent(&key),
        };
        Ok(WritePlan::commit(vec![unchanged], vec![put_record(&key, &json!(settings))], settings))
    };

    let until = Instant::now() + deadline;
    let changed = plan_and_commit(&store.replica, until, DryRun::Off, plan, || ChangeError::Deadline).await?;
    limits.reload();
    Ok(changed.answer)
}
