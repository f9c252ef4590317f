//! `quiltd operator finalize`: ends an upgrade by letting the feature level rise.
//!
//! The *feature level* decides which features the replicas may write to their data. A *hold* keeps the level from
//! rising, so that the earlier release can still read the data.

use std::time::Duration;

use quilt_api_types::restart::{Hold, RestartState};
use quilt_api_types::status::{FeatureLevels, Status};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_host::restart::plan;

use super::plane::RestartClient;
use super::refuse_running;
use crate::client::{Connection, duration};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::status::feature_level;

/// Finish an upgrade that was made with quiltd operator restart --hold.
///
/// The leader takes a backup and raises the feature level, the version of the data format. From then on the earlier
/// release cannot read the data.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator finalize --dry-run\n  quiltd operator finalize --yes")]
pub(crate) struct Finalize {
    /// Only print what would change.
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for the backup and for the feature level to rise.
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
    wait_timeout: Duration,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

fn levels_of(status: &Status) -> FeatureLevels {
    status.feature_level.as_deref().cloned().unwrap_or_default()
}

/// Describes a replica that keeps the feature level from rising, if there is one.
fn find_laggard(status: &Status) -> Option<String> {
    let FeatureLevels { highest_supported, held_back_by, .. } = levels_of(status);
    held_back_by
        .first()
        .map(|id| format!("replica {id} is down, or does not support feature level {highest_supported}"))
}

impl Finalize {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let plane = RestartClient(&self.connection);
        let status = plane.settled_status(find_laggard)?;

        let RestartState { roll, hold } = plan::collect_state(&status);
        refuse_running(roll.as_ref())?;
        if let Some(laggard) = find_laggard(&status) {
            let hint = "install the new release on its host, then quiltd operator restart";
            return Err(hinted(Failure::Refused(laggard), hint));
        }

        let mut levels = levels_of(&status);
        let from = levels.in_force;
        let to = levels.highest_supported;
        let change = match (from < to, hold.is_held) {
            (true, _) => format!("take a backup, and raise the feature level from {from} to {to}"),
            (false, true) => format!("end the hold; no replica supports more than feature level {from}"),
            (false, false) => "nothing to do: the feature level is not held".to_owned(),
        };

        if self.dry_run {
            return self.output.show(&levels, |_| output::line(&change));
        }

        output::note(&change);
        if hold.is_held {
            if from < to {
                self.confirm.ask("The earlier release cannot read the data afterwards. Raise the level?")?;
            }
            let hold = Hold { id: plan::next_id(&status, hold.id), is_held: false };
            plane.spread_state(&RestartState { roll: None, hold }, self.wait_timeout)?;
        }

        let mut noted = None;
        plane.wait_for(self.wait_timeout, |status| {
            levels = levels_of(status);
            let obstacle = if levels.in_force < to { feature_level(status) } else { None };
            if obstacle != noted
                && let Some(new) = &obstacle
            {
                output::note(&format!("waiting: {new}"));
            }
            noted.clone_from(&obstacle);
            Ok(obstacle)
        })?;

        self.output.show(&levels, |levels| output::line(&format!("feature level: {}", levels.in_force)))
    }
}
