//! Tests of StatefulSets: order, identity, updates, history, and one Pod for each ordinal at any time.

use quilt_proto::Key;
use serde_json::{Value, json};

use super::{revision_numbers, set_image, status};
use crate::view::work::Controller;
use crate::world::World;

/// Creates a StatefulSet of `replicas` Pods. The fields in `changes` replace those of the default spec.
pub(super) fn stateful_set(world: &mut World, replicas: i64, changes: &Value) -> Key {
    let key = World::key("apps", "statefulsets", "default", "db");
    let mut spec = json!({
        "replicas": replicas, "serviceName": "peers", "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "main", "image": "db:1"}]}},
    });
    for (field, value) in changes.as_object().expect("fields") {
        spec[field] = value.clone();
    }
    world.put(&key, json!({"metadata": {"generation": 1}, "spec": spec}));
    key
}

/// Returns the names of the Pods. The name of a Pod that is being deleted ends with `-`.
fn pods(world: &World) -> Vec<String> {
    let mark = |pod: &Value| if pod["metadata"]["deletionTimestamp"].is_null() { "" } else { "-" };
    world.all("", "pods").iter().map(|(key, pod)| format!("{}{}", key.parts().name, mark(pod))).collect()
}

fn images(world: &World) -> Vec<String> {
    let image = |pod: &Value| pod["spec"]["containers"][0]["image"].as_str().expect("text").to_owned();
    world.all("", "pods").iter().map(|(_, pod)| image(pod)).collect()
}

/// Lets the controllers, the scheduler and the node `n1` work for enough rounds to complete a rollout.
fn roll_out(world: &mut World) {
    for _ in 0..30 {
        world.settle();
        world.run_pods("n1");
    }
    world.settle();
}

fn scale(world: &mut World, key: &Key, replicas: i64) {
    world.change(key, |set| set["spec"]["replicas"] = json!(replicas));
}

/// Each Pod is created only when the Pod before it is available. Each has its own name, labels, host name and
/// subdomain.
#[test]
fn pods_are_created_in_order() {
    let mut world = World::new();
    world.node("n1");
    let key = stateful_set(&mut world, 3, &json!({"minReadySeconds": 10}));
    world.settle();
    assert_eq!(pods(&world), ["db-0"]);

    world.run_pods("n1");
    world.pass(9, &["n1"]);
    assert_eq!(pods(&world), ["db-0"], "it is ready, but not available yet");
    world.pass(1, &["n1"]);
    assert_eq!(pods(&world), ["db-0", "db-1"]);

    for _ in 0..2 {
        world.run_pods("n1");
        world.pass(10, &["n1"]);
    }
    let all = world.all("", "pods");
    let pod = &all[2].1;
    assert_eq!(pod["metadata"]["generation"], 1);
    let labels = &pod["metadata"]["labels"];
    assert_eq!(labels["statefulset.kubernetes.io/pod-name"], "db-2");
    assert_eq!(labels["apps.kubernetes.io/pod-index"], "2");
    assert_eq!(pod["spec"]["hostname"], "db-2");
    assert_eq!(pod["spec"]["subdomain"], "peers");

    let status = status(&world, &key);
    for field in ["replicas", "readyReplicas", "availableReplicas", "currentReplicas", "updatedReplicas"] {
        assert_eq!(status[field], 3, "{field}");
    }
    assert_eq!(status["observedGeneration"], 1);
    assert_eq!(status["currentRevision"], status["updateRevision"]);
    assert_eq!(labels["controller-revision-hash"], status["updateRevision"]);
    assert!(world.plan(Controller::StatefulSet, &key).writes.is_empty(), "nothing more to do");
}

/// Scaling down deletes Pods from the highest ordinal, each after the previous Pod has ended. With the policy
/// `Parallel`, no Pod waits for another.
#[test]
fn scaling_follows_the_policy() {
    let mut world = World::new();
    world.node("n1");
    let key = stateful_set(&mut world, 3, &json!({}));
    roll_out(&mut world);

    scale(&mut world, &key, 1);
    world.settle();
    assert_eq!(pods(&world), ["db-0", "db-1", "db-2-"]);
    world.run_pods("n1");
    world.settle();
    assert_eq!(pods(&world), ["db-0", "db-1-"]);
    roll_out(&mut world);
    assert_eq!(pods(&world), ["db-0"]);

    let mut world = World::new();
    world.node("n1");
    let key = stateful_set(&mut world, 3, &json!({"podManagementPolicy": "Parallel", "ordinals": {"start": 5}}));
    world.settle();
    assert_eq!(pods(&world), ["db-5", "db-6", "db-7"]);
    roll_out(&mut world);
    scale(&mut world, &key, 1);
    world.settle();
    assert_eq!(pods(&world), ["db-5", "db-6-", "db-7-"]);
}

/// A rolling update replaces one Pod after the other, from the highest ordinal down to the partition. The update is
/// complete once it has reached all Pods. A Pod below the partition is replaced by a Pod of the same revision.
#[test]
fn a_rolling_update_stops_at_the_partition() {
    let mut world = World::new();
    world.node("n1");
    let strategy = |partition: i64| json!({"type": "RollingUpdate", "rollingUpdate": {"partition": partition}});
    let key = stateful_set(&mut world, 3, &json!({"updateStrategy": strategy(1)}));
    roll_out(&mut world);

    set_image(&mut world, &key, "db:2");
    world.settle();
    assert_eq!(pods(&world), ["db-0", "db-1", "db-2-"]);
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:1", "db:2", "db:2"]);
    let partial = status(&world, &key);
    assert_ne!(partial["currentRevision"], partial["updateRevision"]);
    assert_eq!(partial["currentReplicas"], 1);
    assert_eq!(partial["updatedReplicas"], 2);

    world.delete(&World::key("", "pods", "default", "db-0"));
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:1", "db:2", "db:2"]);

    world.change(&key, |set| set["spec"]["updateStrategy"] = strategy(0));
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:2"; 3]);
    let complete = status(&world, &key);
    assert_eq!(complete["currentRevision"], partial["updateRevision"]);
    assert_eq!(complete["currentReplicas"], 3);
}

/// `maxUnavailable` Pods are replaced at a time. With `OnDelete`, a Pod is replaced only after a user has deleted it.
#[test]
fn updates_follow_the_strategy() {
    let mut world = World::new();
    world.node("n1");
    let rolling = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "50%"}});
    let key = stateful_set(&mut world, 4, &json!({"updateStrategy": rolling, "podManagementPolicy": "Parallel"}));
    roll_out(&mut world);

    set_image(&mut world, &key, "db:2");
    world.settle();
    assert_eq!(pods(&world), ["db-0", "db-1", "db-2-", "db-3-"]);
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:2"; 4]);

    world.change(&key, |set| set["spec"]["updateStrategy"] = json!({"type": "OnDelete"}));
    set_image(&mut world, &key, "db:3");
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:2"; 4]);

    world.delete(&World::key("", "pods", "default", "db-1"));
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:2", "db:3", "db:2", "db:2"]);
}

/// Pods that never become ready are replaced when the template is corrected, if the set is managed in parallel.
#[test]
fn a_failed_update_can_be_corrected() {
    let mut world = World::new();
    world.node("n1");
    let key = stateful_set(&mut world, 2, &json!({"podManagementPolicy": "Parallel"}));
    world.settle();
    assert_eq!(pods(&world).len(), 2, "none of them starts");

    set_image(&mut world, &key, "db:2");
    roll_out(&mut world);
    assert_eq!(images(&world), ["db:2"; 2]);
}

/// A Pod that has ended is replaced, whatever its exit code. Pods that keep ending before they have run are replaced
/// with exponential backoff.
#[test]
fn an_ended_pod_is_replaced() {
    for phase in ["Succeeded", "Failed"] {
        let mut world = World::new();
        world.node("n1");
        stateful_set(&mut world, 2, &json!({}));
        roll_out(&mut world);
        let pod = World::key("", "pods", "default", "db-0");

        let end_pod = |world: &mut World| {
            world.change(&pod, |pod| pod["status"] = json!({"phase": phase}));
            world.settle();
        };
        for _ in 0..5 {
            end_pod(&mut world);
            assert_eq!(world.get(&pod).expect("a new one")["status"]["phase"], "Pending");
        }

        for pause in [1, 2, 4, 8] {
            end_pod(&mut world);
            for _ in 0..pause {
                assert_eq!(pods(&world), ["db-1"], "{phase} {pause}");
                world.pass(1, &["n1"]);
            }
        }
        roll_out(&mut world);
        assert_eq!(pods(&world), ["db-0", "db-1"]);
    }
}

/// ControllerRevisions are kept up to `revisionHistoryLimit`. Going back to an earlier template gives its revision the
/// highest number, and the data of a revision is a patch that restores its template.
#[test]
fn revisions_are_the_history_of_the_template() {
    let mut world = World::new();
    world.node("n1");
    let key = stateful_set(&mut world, 1, &json!({"revisionHistoryLimit": 1}));
    world.change(&key, |set| set["metadata"]["annotations"] = json!({"kubernetes.io/change-cause": "first"}));
    roll_out(&mut world);
    let first = status(&world, &key)["updateRevision"].clone();

    for image in ["db:2", "db:1"] {
        set_image(&mut world, &key, image);
        roll_out(&mut world);
    }
    assert_eq!(status(&world, &key)["updateRevision"], first);

    let revision = World::key("apps", "controllerrevisions", "default", first.as_str().expect("text"));
    let revision = world.get(&revision).expect("kept");
    assert_eq!(revision["revision"], 3);
    assert_eq!(revision["data"]["spec"]["template"]["$patch"], "replace");
    assert_eq!(revision["data"]["spec"]["template"]["spec"]["containers"][0]["image"], "db:1");
    assert_eq!(revision["metadata"]["annotations"]["kubernetes.io/change-cause"], "first");
    assert_eq!(revision["metadata"]["ownerReferences"][0]["name"], "db");

    set_image(&mut world, &key, "db:3");
    roll_out(&mut world);
    assert_eq!(revision_numbers(&world), [3, 4]);
}

/// A Pod on a node that sends no heartbeats stays Terminating, and no other Pod takes its ordinal, until the node
/// returns or is deleted. Neither the end of the Pod's grace period changes that, nor `Urgency::Now`, with which a
/// client asks the controllers not to wait.
#[test]
fn a_pod_on_a_silent_node_keeps_its_ordinal() {
    for returns in [true, false] {
        let mut world = World::new();
        let node = world.node("n1");
        world.node("n2");
        stateful_set(&mut world, 1, &json!({}));
        world.settle();
        world.run_pods("n1");
        world.settle();
        let pod = World::key("", "pods", "default", "db-0");
        let uid = world.get(&pod).expect("present")["metadata"]["uid"].clone();

        for _ in 0..20 {
            world.pass(60, &["n2"]);
        }
        world.urgency = crate::view::Urgency::Now;
        world.restart();
        world.settle();
        assert_eq!(pods(&world), ["db-0-"]);
        assert_eq!(world.get(&pod).expect("present")["metadata"]["uid"], uid);

        if returns {
            let ready = json!([{"type": "Ready", "status": "True", "lastHeartbeatTime": world.now.rfc3339()}]);
            world.change(&node, |node| node["status"]["conditions"] = ready);
        } else {
            world.delete(&node);
        }
        world.settle();
        assert_eq!(pods(&world), ["db-0"], "returns: {returns}");
        assert_ne!(world.get(&pod).expect("present")["metadata"]["uid"], uid);
    }
}

/// Mixes random changes, Pods that start, fail and end, changes of the leader, and transactions of the controller that
/// are committed late. After every transaction the StatefulSet has created Pods for its own ordinals only, and a Pod is
/// replaced only after its end. In the end the StatefulSet is complete and up to date.
#[test]
fn random_histories_keep_one_pod_for_each_ordinal() {
    for seed in 0..16_u128 {
        let mut random = crate::view::entropy::Entropy::new(seed);
        let mut below = |limit: u64| u64::from_str_radix(&random.hex(), 16).expect("hex") % limit;
        let mut world = World::new();
        world.node("n1");
        let policy = if seed % 2 == 0 { "OrderedReady" } else { "Parallel" };
        let key = stateful_set(&mut world, 3, &json!({"podManagementPolicy": policy}));

        let mut late = Vec::new();
        for step in 0..80 {
            let pods = world.all("", "pods");
            let count = u64::try_from(pods.len()).expect("small");
            let pod = (count > 0).then(|| pods[usize::try_from(below(count)).expect("small")].clone());
            match (below(8), pod) {
                (0, _) => scale(&mut world, &key, i64::try_from(below(5)).expect("small")),
                (1, _) => set_image(&mut world, &key, &format!("db:{}", below(3))),
                (2, _) => late.push(world.plan(Controller::StatefulSet, &key)),
                (3, _) => world.restart(),
                (4, Some((pod, _))) => world.change(&pod, |pod| pod["status"] = json!({"phase": "Failed"})),
                (_, Some((key, pod))) if pod["metadata"]["deletionTimestamp"].is_null() => world.run_pod(&key, "n1"),
                (_, Some((key, _))) => world.delete(&key),
                (_, None) => {}
            }

            for _ in 0..below(6) {
                let before = world.all("", "pods");
                world.step();
                check_step(&world, &key, &before, &format!("seed {seed}, step {step}"));
            }

            if below(4) == 0
                && let Some(plan) = late.pop()
            {
                let before = world.all("", "pods");
                world.commit(&plan);
                check_step(&world, &key, &before, &format!("seed {seed}, step {step}, late"));
            }
        }

        scale(&mut world, &key, 3);
        set_image(&mut world, &key, "db:last");
        world.pass(10, &["n1"]);
        roll_out(&mut world);
        assert_eq!(pods(&world), ["db-0", "db-1", "db-2"], "seed {seed}");
        assert_eq!(images(&world), ["db:last"; 3], "seed {seed}");
    }
}

/// Asserts that the last step neither removed nor replaced a running Pod, and created no Pod outside the ordinals of
/// the StatefulSet at `key`. `before` lists the Pods before the step.
fn check_step(world: &World, key: &Key, before: &[(Key, Value)], at: &str) {
    let replicas = world.get(key).expect("present")["spec"]["replicas"].as_u64().expect("a number");
    let after = world.all("", "pods");

    for (key, pod) in &after {
        let known = before.iter().find(|(known, _)| known == key);
        let ordinal: u64 = key.parts().name.strip_prefix("db-").expect("its name").parse().expect("a number");
        assert!(known.is_some() || ordinal < replicas, "{at}: {key:?} was created for {replicas} replicas");
        assert!(known.is_none_or(|(_, known)| known["metadata"]["uid"] == pod["metadata"]["uid"]), "{at}: {key:?}");
    }

    for (key, pod) in before {
        let runs = pod["spec"]["nodeName"].is_string() && pod["status"]["phase"] == "Running";
        let is_there = after.iter().any(|(after, _)| after == key);
        // A deleted Pod whose grace period is over counts as ended, because the node in this test leaves the removal of
        // such a Pod to the control plane.
        let ended =
            pod["metadata"]["deletionTimestamp"].as_str().is_some_and(|end| end <= world.now.rfc3339().as_str());
        assert!(is_there || !runs || ended, "{at}: {key:?} was removed while it runs");
    }
}

#[test]
fn an_orphan_that_has_ended_is_adopted_and_replaced() {
    let mut world = World::new();
    let pod = World::key("", "pods", "default", "db-0");
    world.put(&pod, json!({"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "main", "image": "db:0"}]}, "status": {"phase": "Failed"}}));
    stateful_set(&mut world, 1, &json!({}));

    world.settle();
    assert_eq!(images(&world), ["db:1"]);
}

#[test]
fn a_revision_that_is_being_deleted_replaces_no_pod() {
    let mut world = World::new();
    world.node("n1");
    stateful_set(&mut world, 1, &json!({}));
    roll_out(&mut world);

    let now = world.now;
    world.change(&world.all("apps", "controllerrevisions")[0].0, |revision| {
        revision["metadata"]["finalizers"] = json!(["a.example/keep"]);
        revision["metadata"]["deletionTimestamp"] = json!(now);
    });
    world.settle();
    assert_eq!(pods(&world), ["db-0"]);
}

#[test]
fn the_successor_of_a_deleted_revision_stays_the_newest() {
    let mut world = World::new();
    world.node("n1");
    stateful_set(&mut world, 1, &json!({}));
    roll_out(&mut world);

    let (_, successor) = world.all("apps", "controllerrevisions").remove(0);
    let metadata = json!({"ownerReferences": successor["metadata"]["ownerReferences"],
        "finalizers": ["a.example/keep"], "deletionTimestamp": world.now});
    let key = World::key("apps", "controllerrevisions", "default", "db-deleted");
    world.put(&key, json!({"metadata": metadata, "data": successor["data"], "revision": 5}));
    world.settle();
    assert_eq!(pods(&world), ["db-0"]);
}

#[test]
fn an_outage_does_not_release_an_update_that_waits_for_a_lower_pod() {
    let mut world = World::new();
    world.node("n1");
    let rolling = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "partition": 1}});
    let key = stateful_set(&mut world, 3, &json!({"updateStrategy": rolling, "podManagementPolicy": "Parallel"}));
    roll_out(&mut world);

    let lowest = World::key("", "pods", "default", "db-0");
    world.change(&lowest, |pod| pod["status"]["conditions"][0]["status"] = json!("False"));
    set_image(&mut world, &key, "db:2");
    world.settle();

    world.pass(100, &[]);
    assert_eq!(pods(&world), ["db-0", "db-1", "db-2"]);
}
