//! Prints the progress of a roll, and takes the turns of replicas that cannot restart on request.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use quilt_api_types::restart::{Hold, RestartState, Roll, Stop};
use quilt_api_types::status::{Member, Status};
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::output;
use quilt_host::restart::plan::{self, Gate};

use super::plane::{POLL_INTERVAL, Plane, takes_requests};
use super::{Restart, join_names};
use crate::status::{count_restarted, version};

/// A step that takes longer says what it waits for.
const QUIET_TIME: Duration = Duration::from_secs(10);

struct Progress<'a> {
    command: &'a Restart,
    roll: Roll,
    hold: Hold,
    gate: Gate,
    /// The replicas whose restart was printed.
    announced: BTreeSet<u64>,
    /// The last replica that this command has restarted, or asked the operator to.
    handled: Option<u64>,
    printed: BTreeSet<String>,
    last_step: Instant,
}

/// Returns when the roll is complete.
pub(super) fn follow_roll(command: &Restart, roll: Roll, hold: Hold) -> anyhow::Result<RestartState> {
    let announced = roll.replicas.iter().filter(|step| step.is_done).map(|step| step.id).collect();
    let gate = Gate::default();
    let printed = BTreeSet::new();
    let last_step = Instant::now();
    let mut progress = Progress { command, roll, hold, gate, announced, handled: None, printed, last_step };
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

impl Progress<'_> {
    fn state(&self) -> RestartState {
        RestartState { roll: Some(self.roll.clone()), hold: self.hold }
    }

    fn print_step(&mut self, line: &str) {
        if self.printed.insert(line.to_owned()) {
            self.command.print_line(line);
            self.last_step = Instant::now();
        }
    }

    /// Returns what the roll waits for.
    fn advance(&mut self) -> anyhow::Result<Option<String>> {
        let plane = Plane(&self.command.connection);
        let status = plane.leader_status()?;
        self.observe_roll(&status)?;
        plane.submit_state(&self.state(), &status)?;
        if let Some(obstacle) = self.gate.find_obstacle(&self.roll, &status) {
            return Ok(Some(obstacle));
        }
        if let Some(step) = plan::next_replica(&self.roll) {
            let id = step.id;
            return Ok(Some(match plan::find_member(&status, id) {
                Some(member) if step.instance.is_none() => {
                    self.take_turn(member)?;
                    format!(
                        "replica {id} still runs {}: install the new release there, and restart it",
                        version(member)
                    )
                }
                _ if plan::needs_backup(&self.roll) => format!("replica {id} takes the backup"),
                _ => format!("replica {id} has not restarted yet"),
            }));
        }
        if !takes_requests(&status) {
            self.print_step("the replicas now run a release that restarts no agents");
        } else if !plan::collect_state(&status).roll.as_ref().is_some_and(plan::is_complete) {
            return Ok(Some("agents restart after their next heartbeat".to_owned()));
        }
        self.command
            .print_skipped(&self.roll, &self.command.list_agents_left(&self.roll, &status)?.unwrap_or_default());
        self.print_step(&format!("restarted {}", count_restarted(&self.roll)));
        if self.hold.is_held && takes_requests(&status) {
            self.print_step("the feature level is held until quiltd operator finalize");
        }
        Ok(None)
    }

    /// Takes over and prints what has happened. Fails if the roll has stopped.
    fn observe_roll(&mut self, status: &Status) -> anyhow::Result<()> {
        let mut state = self.state();
        plan::merge_state(&mut state, &plan::collect_state(status));
        let Some(roll) = state.roll.filter(|roll| roll.id == self.roll.id) else {
            return Err(hinted(anyhow!("another restart has replaced this one"), "quiltd operator restart --resume"));
        };
        (self.roll, self.hold) = (roll, state.hold);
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

    fn take_turn(&mut self, member: &Member) -> anyhow::Result<()> {
        if plan::needs_backup(&self.roll) {
            let file = std::path::absolute(format!("before-restart-{}.quilt", self.roll.id))?;
            self.command.connection.download("/api/admin/snapshot", &file).context("cannot take a backup")?;
            self.roll.backup = Some(file.display().to_string());
            self.last_step = Instant::now();
            return Ok(());
        }
        let id = member.id;
        let host = host_of(&member.address)?;
        if self.handled.replace(id) == Some(id) {
            return Ok(());
        }
        let Some(template) = &self.command.restart_command else {
            self.print_step(&format!("restart replica {id} now: ssh root@{host} systemctl restart quiltd"));
            return Ok(());
        };
        let line = template.replace("{host}", host).replace("{id}", &id.to_string());
        self.print_step(&format!("restarting replica {id}: {line}"));
        let ended =
            Command::new("sh").args(["-c", &line]).stdout(std::io::stderr()).status().context("cannot run sh")?;
        if ended.success() {
            return Ok(());
        }
        let hint = if self.announced.is_empty() {
            "correct that, then repeat this command"
        } else {
            "correct that, then quiltd operator restart --resume --restart-command COMMAND"
        };
        Err(hinted(anyhow!("--restart-command has failed for replica {id}: {ended}"), hint))
    }
}

/// The host of a peer address, if it is safe in a shell command.
fn host_of(address: &str) -> anyhow::Result<&str> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || ".:-_%".contains(letter);
    ensure!(host.chars().all(is_plain) && !host.starts_with('-'), "the address {address:?} of a replica names no host");
    Ok(host)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_host_names_get_into_a_command() {
        let hosts =
            ["cp-1.example:7443", "[fd00::1]:7443", "a b:1", "-v:1"].map(|address| super::host_of(address).ok());
        assert_eq!(hosts, [Some("cp-1.example"), Some("fd00::1"), None, None]);
    }
}
