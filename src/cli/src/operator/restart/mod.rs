//! `quiltd operator restart`: a rolling restart, or *roll*, of all replicas and optionally all agents.
//!
//! The command shows the plan, hands it to the replicas, and follows their progress. The replicas carry out the plan by
//! themselves. The *feature level* decides which features the replicas may write to their data. A *hold* keeps it from
//! rising after the roll, so that the earlier release can still read the data.

pub(super) mod finalize;
mod follow;
mod plane;

use std::time::Duration;

use quilt_api_types::restart::{Agent, AgentSteps, Hold, RestartState, Roll, Stop};
use quilt_api_types::status::Status;
use quilt_host::exit::{Failure, hinted};
use quilt_host::output::{self, counted};
use quilt_host::restart::{agents, plan};

use crate::client::{Connection, duration};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::status::{count_restarted, role, version};
use plane::RestartClient;

/// How many agents a line names.
const NAMED_MAX: usize = 20;

/// Restart all replicas, one after the other, for an upgrade or a changed configuration.
///
/// After a backup, each replica checks its configuration and the quiltd that is now installed on its host, and executes
/// the installed program. Followers restart first, and each replica waits until all others serve again and have loaded
/// their indexes. A failed check stops the restart, and the replica that failed it keeps running. The replicas go on by
/// themselves if this command ends.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator restart --dry-run\n  quiltd operator restart --agents --hold --yes\n  quiltd operator restart --resume\n  quiltd operator restart --cancel"
)]
pub(crate) struct Restart {
    /// Afterwards restart the agents too, in growing batches. Their Pods keep running.
    #[arg(long)]
    agents: bool,
    /// Restart only the agents of the clusters with these IDs, separated by commas; by default the agents of all
    /// clusters.
    #[arg(long, requires = "agents", value_delimiter = ',', value_name = "ID")]
    cluster: Vec<String>,
    /// Do not raise the feature level (the version of the data format) until quiltd operator finalize, so that the
    /// earlier release can still read the data.
    #[arg(long)]
    hold: bool,
    /// Take no backup before the first replica restarts.
    #[arg(long)]
    no_backup: bool,
    /// Has no effect. It is accepted so that existing scripts still run.
    #[arg(long, hide = true, value_name = "COMMAND")]
    restart_command: Option<String>,
    /// Follow the running restart, or continue one that has failed or was cancelled.
    #[arg(long, conflicts_with_all = ["agents", "hold", "no_backup"])]
    resume: bool,
    /// Restart no further replica or agent. An earlier --hold stays in effect.
    #[arg(long, conflicts_with_all = ["agents", "hold", "no_backup", "restart_command", "resume", "dry_run"])]
    cancel: bool,
    /// Only print the plan.
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for each step. The exit code is 6 if the time is up, and the restart is not cancelled.
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
    wait_timeout: Duration,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

impl Restart {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.restart_command.is_some() {
            output::note("warning: --restart-command has no effect: replicas restart on request");
        }

        let plane = RestartClient(&self.connection);
        let is_new = !self.cancel && !self.resume;
        let is_idle = |status: &Status| !plan::collect_state(status).roll.as_ref().is_some_and(plan::is_running);
        let status = plane
            .settled_status(|status| if is_new && is_idle(status) { plan::find_weakness(status) } else { None })?;
        let RestartState { roll: last, mut hold } = plan::collect_state(&status);

        if self.cancel {
            let roll = Roll { stopped: Some(Stop::Cancelled), ..require_unfinished(last, "cancel")? };
            let line = format!("cancelled after {}", count_restarted(&roll));
            let state = RestartState { roll: Some(roll), hold };
            plane.spread_state(&state, self.wait_timeout)?;
            return self.output.show(&state, |_| output::line(&line));
        }

        let was_running = last.as_ref().is_some_and(plan::is_running);
        let roll = if is_new { self.plan_roll(last.as_ref(), &status)? } else { resume_roll(last, &status)? };
        refuse_outdated_replica(&roll, &status)?;
        if self.hold {
            hold = Hold { id: plan::next_id(&status, hold.id), is_held: true };
        }

        self.print_plan(&roll, hold, &status)?;
        if self.dry_run {
            return self.output.show(&RestartState { roll: Some(roll), hold }, |_| {});
        }

        if !was_running {
            self.confirm.ask("Restart them?")?;
        }
        let state = follow::follow_roll(self, roll, hold)?;
        self.output.show(&state, |_| {})
    }

    fn plan_roll(&self, last: Option<&Roll>, status: &Status) -> anyhow::Result<Roll> {
        refuse_running(last)?;
        if let Some(weakness) = plan::find_weakness(status) {
            let refusal = Failure::Refused(format!("a restart needs all replicas, and {weakness}"));
            return Err(hinted(
                refusal,
                "start it, or remove it with quiltd operator raft remove ID; see quiltd status",
            ));
        }

        Ok(Roll {
            id: plan::next_id(status, last.map_or(0, |last| last.id)),
            skips_backup: self.no_backup,
            replicas: plan::order_replicas(status),
            agents: self.agents.then(|| AgentSteps { clusters: self.cluster.clone(), ..AgentSteps::default() }),
            ..Roll::default()
        })
    }

    /// Prints a line of the plan or the progress. If `-o` selects a format other than a table, the line goes to
    /// standard error, so that standard output has only the result.
    fn print_line(&self, text: &str) {
        let print = if self.output.detail().is_some() { output::line } else { output::note };
        print(&output::printable(text));
    }

    fn print_plan(&self, roll: &Roll, hold: Hold, status: &Status) -> anyhow::Result<()> {
        let mut steps = Vec::new();
        if plan::needs_backup(roll) {
            steps.push("take a backup".to_owned());
        }
        if hold.is_held {
            steps.push("hold the feature level".to_owned());
        }
        for step in roll.replicas.iter().filter(|step| !step.is_done) {
            let Some(member) = plan::find_member(status, step.id) else { continue };
            let role = role(status, member);
            let version = version(member);
            steps.push(format!("restart replica {} ({role}, {}, {version})", step.id, member.address));
        }

        let left = self.list_agents_left(roll, status)?;
        if let Some(left) = &left {
            if let Some(id) = self.cluster.iter().find(|id| !left.iter().any(|agent| agent.cluster == **id)) {
                let error = Failure::NotFound(format!("--cluster: no agent is in a cluster with the ID '{id}'"));
                return Err(hinted(error, "quiltd cluster list shows the IDs"));
            }
            let able = left.iter().map(|agent| u64::from(agent.is_ready && agent.report.is_some())).sum();
            steps.push(format!("restart {}", counted(able, "agent", "agents")));
        }

        for (number, step) in (1..).zip(steps) {
            self.print_line(&format!("{number}. {step}"));
        }
        self.print_skipped(roll, &left.unwrap_or_default());
        if status.members.iter().filter(|member| member.voter).count() < 3 {
            output::note("warning: with fewer than 3 voters, the API is unavailable while one of them restarts");
        }
        Ok(())
    }

    /// Returns the agents that a roll has not restarted yet, or `None` if the roll does not include agents.
    fn list_agents_left(&self, roll: &Roll, status: &Status) -> anyhow::Result<Option<Vec<Agent>>> {
        let Some(steps) = &roll.agents else { return Ok(None) };
        let mut left = RestartClient(&self.connection).list_agents(status)?;
        left.retain(|agent| agents::is_selected(steps, agent) && !agents::has_restarted(roll.id, agent));
        Ok(Some(left))
    }

    /// Names the agents in `left` that the roll does not restart, grouped by the reason.
    fn print_skipped(&self, roll: &Roll, left: &[Agent]) {
        let skipped = left.iter().filter(|agent| !agent.is_ready || agent.report.is_none());
        let (unable, down): (Vec<_>, Vec<_>) = skipped.partition(|agent| agent.is_ready);
        let by_hand = "cannot restart on request; run systemctl restart quiltd-agent on";
        let is_late = |agent: &&Agent| roll.agents.as_ref().is_some_and(|steps| steps.skipped.contains(&agent.id));
        let late = left.iter().filter(is_late).collect();

        for (skipped, why) in [(unable, by_hand), (down, "left out as not ready"), (late, "skipped after two minutes")]
        {
            if !skipped.is_empty() {
                let names = join_names(skipped.iter().copied().map(agents::full_name).collect());
                self.print_line(&format!("{} {why}: {names}", counted(skipped.len() as u64, "agent", "agents")));
            }
        }
    }
}

fn join_names(mut names: Vec<String>) -> String {
    names.sort();
    match names.split_at_checked(NAMED_MAX) {
        Some((named, more @ [_, ..])) => format!("{} and {} more", named.join(", "), more.len()),
        _ => names.join(", "),
    }
}

fn refuse_running(roll: Option<&Roll>) -> anyhow::Result<()> {
    let Some(roll) = roll.filter(|roll| plan::is_running(roll)) else { return Ok(()) };
    let refusal = Failure::Refused(format!("a restart is running, and has done {}", count_restarted(roll)));
    Err(hinted(
        refusal,
        "follow it with quiltd operator restart --resume, or end it with quiltd operator restart --cancel",
    ))
}

/// Fails if a replica that has yet to restart runs a release that cannot restart on request.
fn refuse_outdated_replica(roll: &Roll, status: &Status) -> anyhow::Result<()> {
    // Every release that can restart on request reports an `instance`, which identifies its running process.
    let outdated = roll.replicas.iter().find(|step| !step.is_done && step.instance.is_none());
    let Some(member) = outdated.and_then(|step| plan::find_member(status, step.id)) else { return Ok(()) };

    let message = format!("replica {} runs {}, which is too old to restart on request", member.id, version(member));
    let hint = "upgrade one release at a time, each with the quiltd of that release";
    Err(hinted(Failure::Refused(message), hint))
}

fn require_unfinished(roll: Option<Roll>, verb: &str) -> anyhow::Result<Roll> {
    roll.filter(|roll| !plan::is_complete(roll)).ok_or_else(|| {
        let error = Failure::NotFound(format!("there is no unfinished restart to {verb}"));
        hinted(error, "start one with quiltd operator restart")
    })
}

/// Returns the unfinished roll. If the roll has stopped, this begins a new attempt, without the record of which agents
/// were being restarted.
fn resume_roll(last: Option<Roll>, status: &Status) -> anyhow::Result<Roll> {
    let mut roll = require_unfinished(last, "resume")?;
    if roll.stopped.take().is_some() {
        roll.attempt = roll.attempt.saturating_add(1);
        for steps in roll.agents.iter_mut() {
            *steps = AgentSteps {
                clusters: std::mem::take(&mut steps.clusters),
                restarted: steps.restarted,
                ..AgentSteps::default()
            };
        }
    }

    plan::mark_restarted(&mut roll, status);
    Ok(roll)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn a_replica_that_cannot_restart_on_request_is_refused() {
        let status: Status = typed(json!({"members": [{"id": 2, "about": {"version": "0.2.0"}}]}));
        let mut roll = Roll { replicas: plan::order_replicas(&status), ..Roll::default() };

        let error = refuse_outdated_replica(&roll, &status).expect_err("the replica is too old");
        let text = quilt_host::exit::text(&error);
        assert!(text.contains("replica 2 runs 0.2.0"), "{text}");
        assert!(text.contains("one release at a time"), "{text}");

        roll.replicas[0].instance = Some("first".to_owned());
        refuse_outdated_replica(&roll, &status).expect("the replica restarts on request");
    }
}
