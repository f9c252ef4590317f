//! Checks the simulation's liveness rule: while a majority of the voters run and can connect to each other, a write and
//! a read through each of them succeed within a time limit, whatever happens to the other replicas.
//!
//! A set of replicas is *well* if it is such a majority and none of them has a fault.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_raft_simulated::model::{Host, sleep};

use crate::node::{Node, run_on};
use crate::plan::Plan;
use crate::probe::write_and_read;
use crate::world::Simulation;

pub(crate) const RULE: &str = "a majority serves";
/// The time limit. It covers the longest lease of a leader, the timeout of broken connections, and an election.
const BOUND: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(100);

/// A replica that runs, and the voters that it knows.
#[derive(Clone)]
struct Voter {
    node: Arc<Node>,
    host: Host,
    voters: BTreeSet<u64>,
}

/// Checks the rule about as often as faults begin.
pub(crate) async fn watch(sim: Arc<Simulation>) {
    let mut rng = sim.rng.child(3_002);
    while sim.injects_faults() {
        sleep(Plan::around(&mut rng, sim.plan.fault_every_ms)).await;
        check(&sim).await;
    }
}

/// Writes and reads through a majority of replicas that have no fault now, until that succeeds or one of them gets a
/// fault. Records a failure if the time limit passes first.
pub(crate) async fn check(sim: &Arc<Simulation>) {
    let Some(majority) = find_majority(sim).await else { return };
    if !sim.injects_faults() {
        return;
    }
    let ids: BTreeSet<u64> = majority.iter().map(|voter| voter.node.id).collect();
    let voters = &majority[0].voters;

    let probes = Arc::new(Probes::default());
    for node in sim.nodes().into_iter().filter(|node| voters.contains(&node.id)) {
        drop(sim.spawn(probe_until_served(Arc::clone(sim), node, Arc::clone(&probes))));
    }

    let mut waited = Duration::ZERO;
    while is_well(sim, &majority) && have_same_voters(&majority).await {
        let served = probes.served.lock().clone();
        // Broken links can leave several majorities that overlap, and only the one with the leader can serve. So with a
        // broken link it is enough that as many replicas serve as the chosen majority has.
        let has_broken_link = voters.iter().any(|from| voters.iter().any(|to| !sim.net.can_dial(*from, *to)));
        if served.is_superset(&ids) || has_broken_link && served.len() >= ids.len() {
            break;
        }
        if waited >= BOUND {
            sim.checker.fail(RULE, format!("replicas {ids:?} are well, and only {served:?} served in {BOUND:?}"));
            break;
        }

        sleep(STEP).await;
        waited += STEP;
    }
    probes.is_over.store(true, Ordering::Relaxed);
}

#[derive(Default)]
struct Probes {
    served: Mutex<BTreeSet<u64>>,
    is_over: AtomicBool,
}

async fn probe_until_served(sim: Arc<Simulation>, node: Arc<Node>, probes: Arc<Probes>) {
    while !probes.is_over.load(Ordering::Relaxed) {
        if write_and_read(&sim, &node, 0).await {
            probes.served.lock().insert(node.id);
            return;
        }
        sleep(STEP * 5).await;
    }
}

/// Returns the voters that a replica knows. `None` during a change of the membership.
async fn read_voters(node: &Node) -> Option<BTreeSet<u64>> {
    let (host, replica) = node.replica()?;
    let status = run_on(&host, async move { replica.status() }).await.filter(|status| !status.membership_changing)?;
    Some(status.members.iter().filter(|member| member.voter).map(|member| member.id.0).collect())
}

async fn have_same_voters(set: &[Voter]) -> bool {
    let now = futures::future::join_all(set.iter().map(|voter| read_voters(&voter.node))).await;
    set.iter().zip(now).all(|(voter, now)| now.as_ref() == Some(&voter.voters))
}

/// Finds a largest majority of replicas that run without a fault and can connect to each other.
async fn find_majority(sim: &Simulation) -> Option<Vec<Voter>> {
    let mut sound = Vec::new();
    for node in sim.nodes() {
        if let Some(host) = node.host().filter(|host| node.is_sound(host, sim))
            && let Some(voters) = read_voters(&node).await
        {
            sound.push(Voter { node, host, voters });
        }
    }

    // Try all subsets, as bit masks, the largest first.
    let mut choices: Vec<u32> = (1..1 << sound.len()).collect();
    choices.sort_by_key(|choice| choice.count_zeros());
    let chosen = |choice: u32| sound.iter().enumerate().filter(move |(at, _)| choice >> at & 1 == 1);
    let mut sets = choices.into_iter().map(|choice| chosen(choice).map(|(_, voter)| voter.clone()).collect::<Vec<_>>());
    sets.find(|set| is_well(sim, set))
}

/// Whether these replicas still run without a fault, can dial each other, and are a majority of the voters that each
/// of them knows.
fn is_well(sim: &Simulation, set: &[Voter]) -> bool {
    let ids: BTreeSet<u64> = set.iter().map(|voter| voter.node.id).collect();
    let is_well = |Voter { node, host, voters }: &Voter| {
        let is_majority = ids.is_subset(voters) && ids.len() > voters.len() / 2;
        is_majority && node.is_sound(host, sim) && ids.iter().all(|to| sim.net.can_dial(node.id, *to))
    };
    set.iter().all(is_well)
}
