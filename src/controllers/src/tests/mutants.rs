//! Tests with a planted bug: the writes of a controller are committed although they were based on outdated state. The
//! number of Pods reveals the bug.
//!
//! A *plan* is the one transaction that a reconcile returns. Its *compares* are its preconditions: they reject the plan
//! if the objects that it was based on have changed.

use serde_json::json;

use super::{active, deployment, workload};
use crate::plan::Plan;
use crate::view::work::Controller;
use crate::world::World;

/// The number of scenarios. They differ in the controller, the number of replicas, and whether the Pods already run
/// when the stale plan is committed.
const SEEDS: u64 = 12;

/// Commits a plan. Returns whether it was applied.
type Commit = fn(&mut World, &Plan) -> bool;

/// The planted bug: the plan's compares are ignored.
fn commit_stale(world: &mut World, plan: &Plan) -> bool {
    world.write(&plan.txn());
    true
}

/// A controller makes a plan, and is suspended before committing it. The next leader's controller does all there is to
/// do, and then the first plan is committed. Returns how many Pods there are and how many are wanted, if there are too
/// many.
fn too_many(seed: u64, commit: Commit) -> Option<(usize, i64)> {
    let mut world = World::new();
    world.node("n1");
    let replicas = 1 + i64::try_from(seed % 5).expect("small");
    let (controller, key) = if seed.is_multiple_of(2) {
        (Controller::Workload, workload(&mut world, replicas))
    } else {
        // Without surge a rollout never has more Pods than wanted.
        let rolling = json!({"maxSurge": 0, "maxUnavailable": 1});
        let key = deployment(&mut world, replicas, "v1", &rolling);
        let plan = world.plan(Controller::Deployment, &key);
        world.apply(&plan);
        let (set, _) = world.all("apps", "replicasets").pop().expect("the deployment's");
        (Controller::ReplicaSet, set)
    };

    let decided = world.plan(controller, &key);
    let mut most = 0;
    world.settle_with(|world| most = most.max(active(world)));
    if seed.is_multiple_of(3) {
        world.run_pods("n1");
        world.settle();
    }

    if commit(&mut world, &decided) {
        most = most.max(active(&world));
    }
    (most > usize::try_from(replicas).expect("small")).then_some((most, replicas))
}

/// A plan that was made on an old state is rejected as a whole, so no Pod is created twice.
#[test]
fn a_paused_controller_creates_nothing_twice() {
    for seed in 0..SEEDS {
        assert_eq!(too_many(seed, World::commit), None, "seed {seed}");
    }
}

/// Without its compares the plan creates again the Pods that the next leader's controller has created.
#[test]
fn a_stale_view_is_caught() {
    const NAME: &str = "controller acting on a stale view";
    let (seed, (pods, replicas)) = (0..SEEDS)
        .find_map(|seed| Some((seed, too_many(seed, commit_stale)?)))
        .unwrap_or_else(|| panic!("{NAME} survived"));
    println!("caught    {:<14} {NAME:<50} by seed {seed}: {pods} Pods where {replicas} are wanted", "product");
}
