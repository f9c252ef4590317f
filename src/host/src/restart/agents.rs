//! The rules by which agents restart. Each tenant has batches that double, each after the one before is back. So its nodes
//! hold up no others.

use std::collections::BTreeMap;

use quilt_api_types::restart::{Agent, AgentSteps, Roll, Stop};

/// Of all tenants together. Every replica reports the batch to the others once a second.
const BATCH_MAX: usize = 64;
/// An agent that is ready and has not restarted by then is skipped.
const RESTART_TIMEOUT_MS: u64 = 120_000;
/// With more skipped agents, a tenant counts as failed.
const SKIPPED_MAX: usize = 3;
/// If so many tenants have failed, the cause is not theirs, and the roll stops for all.
const FAILURES_MAX: usize = 8;

pub fn is_selected(steps: &AgentSteps, agent: &Agent) -> bool {
    steps.clusters.is_empty() || steps.clusters.contains(&agent.cluster)
}

pub fn full_name(agent: &Agent) -> String {
    format!("{}/{}", agent.cluster, agent.name)
}

/// Whether an agent has restarted in any attempt of a roll.
pub fn has_restarted(roll_id: u64, agent: &Agent) -> bool {
    agent.report.as_ref().is_some_and(|report| report.starts_with(&format!("{roll_id}.")) && !report.contains(' '))
}

/// Advances the batch of each tenant. If one has failed, the roll stops once the others are done.
pub fn advance_batch(roll: &mut Roll, agents: &[Agent], now_ms: u64) {
    let Some(before) = &roll.agents else { return };
    let mut steps = before.clone();
    let mut tenants = BTreeMap::<&str, Vec<&Agent>>::new();
    for agent in agents.iter().filter(|agent| is_selected(before, agent)) {
        tenants.entry(&agent.tenant).or_default().push(agent);
    }
    // Nodes that were deleted leave the batch.
    steps.batch.retain(|id, _| agents.iter().any(|agent| agent.id == *id));
    steps.asked_ms.retain(|tenant, _| tenants.contains_key(tenant.as_str()));
    for (tenant, own) in &tenants {
        if steps.failures.len() < FAILURES_MAX && !steps.failures.contains_key(*tenant) {
            advance_tenant(roll, &mut steps, tenant, own, now_ms);
        }
    }
    if steps.batch.is_empty() && !steps.failures.is_empty() || steps.failures.len() >= FAILURES_MAX {
        roll.stopped = Some(Stop::Failed(steps.failures.values().cloned().collect::<Vec<_>>().join("; ")));
    }
    steps.is_done = steps.batch.is_empty() && steps.failures.is_empty();
    if steps != *before {
        steps.restarted = tenants.values().flatten().filter(|agent| has_restarted(roll.id, agent)).count() as u64;
        steps.round = steps.round.saturating_add(1);
        roll.agents = Some(steps);
    }
}

/// Records a failure of one tenant's `agents`, or chooses their next batch once the last one is back.
fn advance_tenant(roll: &Roll, steps: &mut AgentSteps, tenant: &str, agents: &[&Agent], now_ms: u64) {
    let is_due = |agent: &&&Agent| !has_restarted(roll.id, agent) && agent.report.is_some();
    let asked: Vec<&Agent> = agents.iter().copied().filter(|agent| steps.batch.contains_key(&agent.id)).collect();
    let mut failure = asked.iter().find_map(|agent| find_failure(roll, agent));
    if failure.is_none() && asked.iter().any(|agent| is_due(&agent)) {
        if now_ms.saturating_sub(*steps.asked_ms.entry(tenant.to_owned()).or_insert(now_ms)) < RESTART_TIMEOUT_MS {
            return;
        }
        steps.skipped.extend(asked.iter().filter(is_due).map(|agent| agent.id.clone()));
        let skipped: Vec<_> = agents.iter().filter(|agent| steps.skipped.contains(&agent.id)).collect();
        failure = skipped.get(SKIPPED_MAX).map(|agent| {
            format!(
                "agent {} and {} others of its tenant have not restarted in time",
                full_name(agent),
                skipped.len() - 1
            )
        });
    }
    steps.batch.retain(|id, _| asked.iter().all(|agent| agent.id != *id));
    steps.asked_ms.remove(tenant);
    if let Some(reason) = failure {
        steps.failures.insert(tenant.to_owned(), reason);
        return;
    }
    let restarted = agents.iter().filter(|agent| has_restarted(roll.id, agent)).count();
    let able = agents.iter().filter(is_due).filter(|agent| agent.is_ready && !steps.skipped.contains(&agent.id));
    for agent in able.take((restarted + 1).min(BATCH_MAX.saturating_sub(steps.batch.len()))) {
        steps.batch.insert(agent.id.clone(), full_name(agent));
        steps.asked_ms.insert(tenant.to_owned(), now_ms);
    }
}

fn find_failure(roll: &Roll, agent: &Agent) -> Option<String> {
    let refusal = agent.report.as_ref().and_then(|report| report.strip_prefix(&format!("{} ", roll.request())));
    match refusal {
        Some(reason) => Some(format!("agent {} keeps running as before: {reason}", full_name(agent))),
        None if agent.is_ready => None,
        None => Some(format!("node {} is not ready after its agent was asked to restart", full_name(agent))),
    }
}
