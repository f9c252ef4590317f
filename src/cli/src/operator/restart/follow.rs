//! Prints the progress of a *roll*, which is one rolling restart, until the roll is complete or has stopped.
//!
//! The replicas carry out the roll by themselves. This command and each replica keep a copy of the roll's state, and
//! merge the copies.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use quilt_api_types::restart::{Hold, RestartState, Roll, Stop};
use quilt_api_types::status::Status;
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::output;
use quilt_host::restart::plan::{self, Gate};

use super::plane::{POLL_INTERVAL, RestartClient};
use super::{Restart, join_names};
use crate::status::{count_restarted, version};

/// After a step has taken this long, the command says what it is waiting for.
const QUIET_TIME: Duration = Duration::from_secs(10);

struct RollProgress<'a> {
    command: &'a Restart,
    roll: Roll,
    hold: Hold,
    gate: Gate,
    /// The replicas whose restart was printed.
    announced: BTreeSet<u64>,
    /// The lines that were printed, so that each appears only once.
    printed: BTreeSet<String>,
    /// When the last line was printed. `--wait-timeout` counts from then.
    last_step: Instant,
}

/// Hands the roll to the replicas, and prints its progress until it is complete.
pub(super) fn follow_roll(command: &Restart, roll: Roll, hold: Hold) -> anyhow::Result<RestartState> {
    let announced = roll.replicas.iter().filter(|step| step.is_done).map(|step| step.id).collect();
    let gate = Gate::default();
    let printed = BTreeSet::new();
    let last_step = Instant::now();
    let mut progress = RollProgress { command, roll, hold, gate, announced, printed, last_step };

    let mut noted = String::new();
    loop {
        let obstacle = match progress.advance() {
            Ok(None) => return Ok(progress.state()),
            Ok(Some(obstacle)) => obstacle,
            Err(error) if exit::is_temporary(&error) => exit::first_line(&error),
            Err(error) => return Err(error),
        };

        let waited = progress.last_step.elapsed();
        if waited >= command.wait_timeout {
            let error = Failure::TimedOut(format!("still waiting after {:?}: {obstacle}", command.wait_timeout));
            return Err(hinted(error, "see quiltd status; then quiltd operator restart --resume, or --cancel"));
        }
        if waited >= QUIET_TIME && obstacle != noted {
            output::note(&format!("waiting: {obstacle}"));
            noted = obstacle;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl RollProgress<'_> {
    fn state(&self) -> RestartState {
        RestartState { roll: Some(self.roll.clone()), hold: self.hold }
    }

    fn print_step(&mut self, line: &str) {
        if self.printed.insert(line.to_owned()) {
            self.command.print_line(line);
            self.last_step = Instant::now();
        }
    }

    /// Exchanges the state of the roll with the replicas once. Returns what the roll waits for, or `None` if it is
    /// complete.
    fn advance(&mut self) -> anyhow::Result<Option<String>> {
        let plane = RestartClient(&self.command.connection);
        let status = plane.leader_status()?;
        self.observe_roll(&status)?;
        plane.submit_state(&self.state(), &status)?;

        if let Some(obstacle) = self.gate.find_obstacle(&self.roll, &status) {
            return Ok(Some(obstacle));
        }
        if let Some(step) = plan::next_replica(&self.roll) {
            let id = step.id;
            if plan::needs_backup(&self.roll) {
                return Ok(Some(format!("replica {id} takes the backup")));
            }
            return Ok(Some(format!("replica {id} has not restarted yet")));
        }
        if !plan::collect_state(&status).roll.as_ref().is_some_and(plan::is_complete) {
            return Ok(Some("agents restart after their next heartbeat".to_owned()));
        }

        let agents_left = self.command.list_agents_left(&self.roll, &status)?.unwrap_or_default();
        self.command.print_skipped(&self.roll, &agents_left);
        self.print_step(&format!("restarted {}", count_restarted(&self.roll)));
        if self.hold.is_held {
            self.print_step("the feature level is held until quiltd operator finalize");
        }
        Ok(None)
    }

    /// Merges the replicas' state of the roll into ours, and prints what has happened. Fails if the roll has stopped.
    fn observe_roll(&mut self, status: &Status) -> anyhow::Result<()> {
        let mut state = self.state();
        plan::merge_state(&mut state, &plan::collect_state(status));
        let Some(roll) = state.roll.filter(|roll| roll.id == self.roll.id) else {
            return Err(hinted(anyhow!("another restart has replaced this one"), "quiltd operator restart --resume"));
        };
        self.roll = roll;
        self.hold = state.hold;
        plan::mark_restarted(&mut self.roll, status);

        let roll = self.roll.clone();
        if let Some(backup) = &roll.backup {
            self.print_step(&format!("backup: {backup}"));
        }
        let done = roll.replicas.iter().filter(|step| step.is_done);
        for member in done.filter_map(|step| plan::find_member(status, step.id)) {
            if member.about.is_some() && self.announced.insert(member.id) {
                self.print_step(&format!("replica {} runs {}", member.id, version(member)));
            }
        }
        if let Some(steps) = roll.agents.filter(|steps| !steps.batch.is_empty()) {
            self.print_step(&format!("restarting agents: {}", join_names(steps.batch.into_values().collect())));
        }

        match roll.stopped {
            None => Ok(()),
            Some(Stop::Cancelled) => bail!("the restart was cancelled after {}", count_restarted(&self.roll)),
            Some(Stop::Failed(reason)) => {
                let error = anyhow!("the restart has stopped: {}", output::printable(&reason));
                Err(hinted(error, "correct that, then quiltd operator restart --resume"))
            }
        }
    }
}
