//! Chooses which node agents restart next during a *roll* (a rolling restart).
//!
//! Each tenant's agents restart in batches that double in size, and a batch starts when the agents of the previous
//! batch run again. Tenants advance independently: one tenant's batch does not wait for another's, except that all
//! share the limit `BATCH_MAX`. A roll that has stopped can be resumed, and each run of it is an *attempt*.

use std::collections::BTreeMap;

use quilt_api_types::restart::{Agent, AgentSteps, Roll, Stop};

/// The most agents that restart at once, over all tenants. The limit keeps the list of restarting agents small, because
/// every replica sends that list to its peers once a second.
const BATCH_MAX: usize = 64;
/// An agent that stays ready but has not restarted this long after the request is skipped.
const RESTART_TIMEOUT_MS: u64 = 120_000;
/// A tenant with more skipped agents than this counts as failed.
const SKIPPED_MAX: usize = 3;
/// If this many tenants have failed, the cause is a common one, and the roll stops for all tenants.
const FAILURES_MAX: usize = 8;

/// Whether the roll includes the agent's cluster.
pub fn is_selected(steps: &AgentSteps, agent: &Agent) -> bool {
    steps.clusters.is_empty() || steps.clusters.contains(&agent.cluster)
}

pub fn full_name(agent: &Agent) -> String {
    format!("{}/{}", agent.cluster, agent.name)
}

/// Whether an agent has restarted in any attempt of a roll.
pub fn has_restarted(roll_id: u64, agent: &Agent) -> bool {
    // After a restart, an agent's heartbeats report the roll's ID and attempt as `ROLL.ATTEMPT`. If it has refused to
    // restart, a space and the reason follow.
    agent.report.as_ref().is_some_and(|report| report.starts_with(&format!("{roll_id}.")) && !report.contains(' '))
}

/// Advances the batch of each tenant. If a tenant has failed, the roll stops once the other tenants are done.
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

    let has_ended_with_failures = steps.batch.is_empty() && !steps.failures.is_empty();
    if has_ended_with_failures || steps.failures.len() >= FAILURES_MAX {
        roll.stopped = Some(Stop::Failed(steps.failures.values().cloned().collect::<Vec<_>>().join("; ")));
    }
    steps.is_done = steps.batch.is_empty() && steps.failures.is_empty();

    if steps != *before {
        steps.restarted = tenants.values().flatten().filter(|agent| has_restarted(roll.id, agent)).count() as u64;
        steps.round = steps.round.saturating_add(1);
        roll.agents = Some(steps);
    }
}

/// Records a failure of one tenant's `agents`, or chooses their next batch once each agent of the previous batch has
/// restarted or was skipped.
fn advance_tenant(roll: &Roll, steps: &mut AgentSteps, tenant: &str, agents: &[&Agent], now_ms: u64) {
    let is_due = |agent: &&&Agent| !has_restarted(roll.id, agent) && agent.report.is_some();
    let asked: Vec<&Agent> = agents.iter().copied().filter(|agent| steps.batch.contains_key(&agent.id)).collect();

    let mut failure = asked.iter().find_map(|agent| find_failure(roll, agent));
    if failure.is_none() && asked.iter().any(|agent| is_due(&agent)) {
        let asked_ms = *steps.asked_ms.entry(tenant.to_owned()).or_insert(now_ms);
        if now_ms.saturating_sub(asked_ms) < RESTART_TIMEOUT_MS {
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
    let candidates = agents.iter().filter(is_due).filter(|agent| agent.is_ready && !steps.skipped.contains(&agent.id));
    // Each batch has one more agent than have restarted so far, which gives batches of 1, 2, 4 and so on.
    let batch_size = (restarted + 1).min(BATCH_MAX.saturating_sub(steps.batch.len()));
    for agent in candidates.take(batch_size) {
        steps.batch.insert(agent.id.clone(), full_name(agent));
        steps.asked_ms.insert(tenant.to_owned(), now_ms);
    }
}

/// Returns an error message if an agent that was asked to restart has refused, or if its node is no longer ready.
fn find_failure(roll: &Roll, agent: &Agent) -> Option<String> {
    let refusal = agent.report.as_ref().and_then(|report| report.strip_prefix(&format!("{} ", roll.request())));
    match refusal {
        Some(reason) => Some(format!("agent {} keeps running as before: {reason}", full_name(agent))),
        None if agent.is_ready => None,
        None => Some(format!("node {} is not ready after its agent was asked to restart", full_name(agent))),
    }
}
