//! The rules by which agents restart: in batches that double, each after the one before is back.

use quilt_types::restart::{Agent, AgentSteps, Roll, Stop};

/// Every replica reports the batch to the others once a second.
const BATCH_MAX: u64 = 64;

pub(crate) fn is_selected(steps: &AgentSteps, agent: &Agent) -> bool {
    steps.clusters.is_empty() || steps.clusters.contains(&agent.cluster)
}

pub(crate) fn full_name(agent: &Agent) -> String {
    format!("{}/{}", agent.cluster, agent.name)
}

/// Whether an agent has restarted in any attempt of a roll.
pub(crate) fn has_restarted(roll_id: u64, agent: &Agent) -> bool {
    agent.report.as_ref().is_some_and(|report| report.starts_with(&format!("{roll_id}.")) && !report.contains(' '))
}

/// Stops the roll if an agent of the batch has failed, and chooses the next batch once all are back.
pub(crate) fn advance_batch(roll: &mut Roll, agents: &[Agent]) {
    let (id, refusal) = (roll.id, format!("{} ", roll.request()));
    let Some(steps) = &mut roll.agents else { return };
    let mut is_back = true;
    for agent in agents.iter().filter(|agent| steps.batch.contains_key(&agent.id)) {
        let name = full_name(agent);
        if let Some(reason) = agent.report.as_ref().and_then(|report| report.strip_prefix(&refusal)) {
            roll.stopped = Some(Stop::Failed(format!("agent {name} keeps running as before: {reason}")));
        } else if !agent.is_ready {
            roll.stopped = Some(Stop::Failed(format!("node {name} is not ready after its agent was asked to restart")));
        }
        is_back &= has_restarted(id, agent) || agent.report.is_none();
    }
    if !is_back || roll.stopped.is_some() {
        return;
    }
    let selected = agents.iter().filter(|agent| is_selected(steps, agent));
    let (restarted, left): (Vec<&Agent>, Vec<&Agent>) = selected.partition(|agent| has_restarted(id, agent));
    steps.restarted = restarted.len() as u64;
    let able = left.into_iter().filter(|agent| agent.is_ready && agent.report.is_some());
    let batch = able.take((steps.restarted + 1).min(BATCH_MAX) as usize);
    steps.batch = batch.map(|agent| (agent.id.clone(), full_name(agent))).collect();
    steps.round = steps.round.saturating_add(1);
    steps.is_done = steps.batch.is_empty();
}
