//! Tests of Jobs in random histories: Pods end or are deleted, admission refuses writes, leaders change, and *plans*
//! (the transactions that reconciles return) of former leaders are committed late.

use std::collections::BTreeSet;

use quilt_objects::admission::review::Operation;
use serde_json::json;

use super::hindered_owners::refuse;
use super::job::{end, job, running};
use super::status;
use crate::view::entropy::Entropy;
use crate::view::work::Controller;
use crate::world::World;

const SEEDS: u64 = 60;

/// After every transaction, a Job has no more running Pods than its `parallelism` and `completions` allow. When it has
/// finished, it has counted every Pod that it ever had.
#[test]
fn every_pod_is_counted_once() {
    for seed in 0..SEEDS {
        let mut entropy = Entropy::new(u128::from(seed));
        let mut draw = |below: u64| u64::from_str_radix(&entropy.hex(), 16).expect("a number") % below;
        let mut world = World::new();
        world.node("n1");

        let parallelism = 1 + draw(4);
        let completions = 1 + draw(8);
        let is_indexed = draw(2) == 0;
        let mut spec = json!({"parallelism": parallelism, "completions": completions, "backoffLimit": draw(12)});
        if is_indexed {
            spec["completionMode"] = json!("Indexed");
            if draw(2) == 0 {
                spec["backoffLimitPerIndex"] = json!(draw(3));
            }
        }
        if draw(2) == 0 {
            spec["podReplacementPolicy"] = json!("Failed");
        }
        let key = job(&mut world, &spec);

        let most = usize::try_from(parallelism.min(completions)).expect("small");
        let mut created = BTreeSet::new();
        let mut check = |world: &World| {
            assert!(running(world).len() <= most, "seed {seed}, {spec}: {:?}", running(world));
            created.extend(world.cluster.resource("", "pods", "").map(|pod| pod.uid.clone()));
        };

        let mut finished = false;
        for _ in 0..1_000 {
            match draw(12) {
                _ if seed % 2 == 0 => {}
                0 => refuse(&mut world, Operation::Update, "pods"),
                1 => refuse(&mut world, Operation::Update, "jobs"),
                2 => refuse(&mut world, Operation::Delete, "pods"),
                3 => refuse(&mut world, Operation::Create, "pods"),
                4..=7 => world.stop_reviewing(),
                _ => {}
            }

            let stale = world.plan(Controller::Job, &key);
            let pods = running(&world);
            let pod = pods.get(usize::try_from(draw(8)).expect("small"));
            match (draw(8), pod) {
                (0..=2, Some(pod)) => end(&mut world, pod, 0),
                (3, Some(pod)) => end(&mut world, pod, 1),
                (4, Some(pod)) => {
                    let until = world.now.plus_secs(5).rfc3339();
                    world.change(pod, |pod| {
                        pod["metadata"]["deletionTimestamp"] = json!(until);
                        pod["metadata"]["deletionGracePeriodSeconds"] = json!(5);
                    });
                }
                (5, _) => world.restart(),
                (6, _) => world.run_new_pods("n1"),
                _ => {
                    world.now = world.now.plus_secs(20);
                    world.cluster_ms += 20_000;
                    world.heartbeats.beat("c", "n1", world.cluster_ms, world.now.0).expect("leads");
                }
            }

            // Run only a random number of steps, because the controller may be interrupted after any of its
            // transactions.
            for _ in 0..draw(12) {
                if world.step() == Some(true) {
                    check(&world);
                }
            }
            world.commit(&stale);
            check(&world);

            let conditions = status(&world, &key)["conditions"].clone();
            let is_final =
                |condition: &serde_json::Value| condition["type"] == "Complete" || condition["type"] == "Failed";
            if conditions.as_array().is_some_and(|conditions| conditions.iter().any(is_final)) {
                finished = true;
                break;
            }
        }

        assert!(finished, "seed {seed}, {spec}: {}", status(&world, &key));
        world.settle_with(&mut check);
        let status = status(&world, &key);
        let counted = status["succeeded"].as_u64().unwrap_or(0) + status["failed"].as_u64().unwrap_or(0);
        assert_eq!(counted, created.len() as u64, "seed {seed}, {spec}: {status}");
    }
}
