//! Tests of HorizontalPodAutoscalers, with nodes that report the CPU and memory usage of their Pods. A *world* is a
//! cluster in memory with its controllers, and an *adapter* is a server of custom or external metrics.

use std::sync::Arc;

use futures::FutureExt;
use futures::channel::oneshot;
use parking_lot::Mutex;
use quilt_proto::Key;
use quilt_proto::leader_service::{HeartbeatsRequest, NodeName};
use quilt_proto::usage::{ContainerUsage, NodeUsage, PodUsage, ReportedUsage};
use quilt_values::status::Status;
use serde_json::{Value, json};

use super::{condition, deployment, status};
use crate::memory::adapters::Times;
use crate::memory::scaling::ScalingHistory;
use crate::view::work::Controller;
use crate::world::World;

const SECOND: u64 = 1_000_000_000;

fn scaler(world: &mut World, target: &Value, spec: &Value) -> Key {
    let key = World::key("autoscaling", "horizontalpodautoscalers", "default", "web");
    let resource = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let mut object = json!({"metadata": {}, "spec": {"scaleTargetRef": target, "minReplicas": 1, "maxReplicas": 10,
        "metrics": [{"type": "Resource", "resource": resource}]}});
    for (field, value) in spec.as_object().expect("an object") {
        object["spec"][field] = value.clone();
    }
    world.put(&key, object);
    key
}

fn web() -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"})
}

/// Returns a world with a Deployment whose Pods request one CPU each, and have run for long.
fn start(replicas: i64) -> (World, Key) {
    let mut world = World::new();
    world.node("n1");
    let key = deployment(&mut world, replicas, "a", &json!({"maxUnavailable": 0, "maxSurge": 1}));
    world.change(&key, |object| {
        let container = &mut object["spec"]["template"]["spec"]["containers"][0];
        container["resources"] = json!({"requests": {"cpu": "1", "memory": "64Mi"}});
    });

    world.settle();
    run(&mut world);
    (world, key)
}

/// Starts the pending Pods, as if that was an hour ago.
fn run(world: &mut World) {
    world.run_pods("n1");
    for (key, _) in world.all("", "pods") {
        world.change(&key, |pod| {
            pod["status"]["startTime"] = json!("2026-01-08T09:00:00Z");
            pod["status"]["conditions"][0]["lastTransitionTime"] = json!("2026-01-08T09:00:01Z");
        });
    }
    world.settle();
}

/// Lets 15 seconds pass, and reports that every Pod uses `cpu_nano` billionths of a CPU.
fn pass(world: &mut World, cpu_nano: u64) {
    world.now = world.now.plus_secs(15);
    world.cluster_ms += 15_000;

    let pods = world.all("", "pods").into_iter().map(|(_, pod)| PodUsage {
        uid: pod["metadata"]["uid"].as_str().expect("a uid").to_owned(),
        containers: vec![ContainerUsage { name: "main".into(), cpu_nano, memory_kib: 1024 }],
    });
    let usage = NodeUsage { window_ms: 15_000, pods: pods.collect(), ..NodeUsage::default() };
    let node = NodeName { cluster: "c".into(), node: "n1".into() };
    let usage = vec![ReportedUsage { cluster: "c".into(), node: "n1".into(), usage }];
    let report = HeartbeatsRequest { beat: vec![node], usage, ..HeartbeatsRequest::default() };

    world.heartbeats.answer(&report, world.cluster_ms, world.now.0).expect("leads");
    world.settle();
}

fn replicas(world: &World, key: &Key) -> i64 {
    world.get(key).expect("present")["spec"]["replicas"].as_i64().expect("a number")
}

/// Scaling up happens at once; here it doubles the replicas. Scaling down happens only when no evaluation of the last
/// five minutes has asked for more replicas.
#[test]
fn a_deployment_follows_its_cpu_usage() {
    let (mut world, web_key) = start(2);
    let key = scaler(&mut world, &web(), &json!({}));

    pass(&mut world, SECOND);
    assert_eq!(replicas(&world, &web_key), 4);

    let seen = status(&world, &key);
    let conditions = ["AbleToScale", "ScalingActive", "ScalingLimited"];
    assert_eq!(seen["currentReplicas"], 2);
    assert_eq!(seen["desiredReplicas"], 4);
    let current = json!({"averageUtilization": 100, "averageValue": "1"});
    assert_eq!(seen["currentMetrics"][0]["resource"], json!({"name": "cpu", "current": current}));
    assert!(seen["lastScaleTime"].is_string());
    let reasons = conditions.map(|kind| condition(&world, &key, kind).1);
    assert_eq!(reasons, ["SucceededRescale", "ValidMetricFound", "DesiredWithinRange"]);
    assert_eq!(world.get(&web_key).expect("present")["metadata"]["generation"], 2);

    run(&mut world);
    pass(&mut world, SECOND / 2);
    assert_eq!(replicas(&world, &web_key), 4);
    assert_eq!(condition(&world, &key, "AbleToScale").1, "ReadyForNewScale");

    pass(&mut world, SECOND / 10);
    assert_eq!(replicas(&world, &web_key), 4);
    assert_eq!(condition(&world, &key, "AbleToScale").1, "ScaleDownStabilized");

    for _ in 0..21 {
        pass(&mut world, SECOND / 10);
    }
    assert_eq!(replicas(&world, &web_key), 1);
}

/// An autoscaler evaluates its metrics at most once in 15 seconds, unless its spec changes.
#[test]
fn metrics_are_looked_at_every_15_seconds() {
    let (mut world, web_key) = start(2);
    let key = scaler(&mut world, &web(), &json!({}));
    pass(&mut world, SECOND);
    assert_eq!(replicas(&world, &web_key), 4);

    world.change(&web_key, |object| object["spec"]["replicas"] = json!(3));
    world.change(&key, |object| object["metadata"]["labels"] = json!({"a": "b"}));
    assert!(world.plan(Controller::Autoscaler, &key).writes.is_empty());

    world.change(&key, |object| object["spec"]["minReplicas"] = json!(5));
    world.settle();
    assert_eq!(replicas(&world, &web_key), 5, "a new spec counts at once");
}

/// The conditions say why nothing is scaled.
#[test]
fn reasons_for_not_scaling() {
    let (mut world, web_key) = start(2);
    let key = scaler(&mut world, &web(), &json!({}));
    world.settle();
    assert_eq!(condition(&world, &key, "ScalingActive"), ("False".into(), "FailedGetResourceMetric".into()));

    let events = |world: &mut World, spec: Value| {
        world.change(&key, |object| {
            for (field, value) in spec.as_object().expect("an object") {
                object["spec"][field] = value.clone();
            }
        });
        let plan = world.plan(Controller::Autoscaler, &key);
        plan.events.iter().map(|event| format!("{}: {}", event.reason, event.message)).collect::<Vec<_>>()
    };

    let pods = json!([{"type": "Pods", "pods": {"metric": {"name": "rps"}, "target": {"averageValue": "1"}}}]);
    let unserved = "unable to get metric rps: unable to fetch metrics from custom metrics API: \
                    no custom metrics API (custom.metrics.k8s.io) registered";
    let both = events(&mut world, json!({ "metrics": pods }));
    assert_eq!(both[0], format!("FailedGetPodsMetric: {unserved}"));
    assert!(both[1].starts_with("FailedComputeMetricsReplicas: invalid metrics (1 invalid out of 1)"), "{both:?}");

    let none = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"});
    let found = events(&mut world, json!({ "scaleTargetRef": none }));
    assert_eq!(found, ["FailedGetScale: deployments.apps \"none\" not found"]);

    let found = events(&mut world, json!({"scaleTargetRef": {"apiVersion": "v1", "kind": "Thing", "name": "x"}}));
    assert_eq!(found, ["FailedGetScale: no matches for kind \"Thing\" in group \"\""]);

    world.change(&web_key, |object| object["spec"]["replicas"] = json!(0));
    world.change(&key, |object| object["spec"]["scaleTargetRef"] = web());
    world.settle();
    assert_eq!(condition(&world, &key, "ScalingActive"), ("False".into(), "ScalingDisabled".into()));
    assert_eq!(replicas(&world, &web_key), 0);
}

/// Custom resources with the subresource `scale` are scaled at the path that their definition names.
#[test]
fn custom_resources_are_scaled() {
    let mut world = World::new();
    let names = json!({"plural": "shops", "singular": "shop", "kind": "Shop", "listKind": "ShopList"});
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    world.put(
        &World::key("apiextensions.k8s.io", "customresourcedefinitions", "", "shops.example.com"),
        json!({"metadata": {"generation": 1}, "spec": {"group": "example.com", "scope": "Namespaced", "names": names,
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema,
                "subresources": {"status": {}, "scale": scale}}]}}),
    );
    world.settle();

    let shop = World::key("example.com", "shops", "default", "s");
    world.put(&shop, json!({"apiVersion": "example.com/v1", "kind": "Shop", "metadata": {}, "spec": {"size": 20}}));
    scaler(&mut world, &json!({"apiVersion": "example.com/v1", "kind": "Shop", "name": "s"}), &json!({}));
    world.settle();

    assert_eq!(world.get(&shop).expect("present")["spec"]["size"], 10);
}

/// Each type of metric is requested from its own URL path of the adapter, and leads to the expected number of replicas.
/// There are two replicas at first.
#[test]
fn adapters_provide_metrics() {
    let metric = json!({"name": "rps", "selector": {"matchLabels": {"verb": "GET"}}});
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "front"});
    let average = json!({"type": "AverageValue", "averageValue": "20"});
    let value = json!({"type": "Value", "value": "40"});
    for (kind, target, path, current, expected) in [
        ("Pods", &average, "custom/pods/*/rps?labelSelector=app", json!({"averageValue": "30"}), 3),
        ("Object", &value, "custom/ingresses.networking.k8s.io/front/rps?metricLabel", json!({"value": "30"}), 2),
        ("External", &value, "external/rps?labelSelector=verb%3DGET", json!({"value": "60"}), 3),
        ("External", &average, "external/rps?", json!({"averageValue": "30"}), 3),
    ] {
        let (mut world, web_key) = start(2);
        let item = |(key, _): (Key, Value)| json!({"describedObject": {"name": key.parts().name}, "value": "30"});
        let count = if kind == "Object" { 1 } else { 2 };
        let list = json!({"items": world.all("", "pods").into_iter().take(count).map(item).collect::<Vec<_>>()});
        let (answer, answered) = oneshot::channel::<Value>();
        let answered = answered.shared();
        world.scaling = ScalingHistory::new(Some(Arc::new(move |_: &str, group: &'static str, asked: String| {
            let asked = format!("{group}{asked}").replace(".metrics.k8s.io/namespaces/default", "");
            assert!(asked.starts_with(path), "{asked}");
            answered.clone().map(|list| list.map_err(|error| error.to_string())).boxed()
        })));

        let field = kind.to_lowercase();
        let source = json!({"metric": metric, "target": target, "describedObject": ingress});
        let key = scaler(&mut world, &web(), &json!({"metrics": [{"type": kind, (&field): source}]}));
        assert!(world.plan(Controller::Autoscaler, &key).writes.is_empty(), "nothing is reported without the answer");

        answer.send(list).expect("awaited");
        world.settle();
        assert_eq!(status(&world, &key)["currentMetrics"][0][&field]["current"], current, "{kind}");
        assert_eq!(replicas(&world, &web_key), expected, "{kind}");
    }
}

#[test]
fn two_autoscalers_of_the_same_pods_do_nothing() {
    let (mut world, web_key) = start(2);
    let key = scaler(&mut world, &web(), &json!({}));
    let other = World::key("autoscaling", "horizontalpodautoscalers", "default", "other");
    let spec = world.get(&key).expect("present")["spec"].clone();
    world.put(&other, json!({"metadata": {}, "spec": spec}));
    world.settle();

    pass(&mut world, SECOND);
    for key in [&key, &other] {
        assert_eq!(condition(&world, key, "ScalingActive"), ("False".into(), "AmbiguousSelector".into()));
    }
    assert_eq!(replicas(&world, &web_key), 2);
}

#[test]
fn only_the_first_metrics_are_evaluated() {
    let (mut world, _) = start(2);
    let resource = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let key =
        scaler(&mut world, &web(), &json!({"metrics": vec![json!({"type": "Resource", "resource": resource}); 100]}));

    let plan = world.plan(Controller::Autoscaler, &key);
    let count = |reason| plan.events.iter().filter(|event| event.reason == reason).count();
    assert_eq!(count("FailedGetResourceMetric"), 32);
    assert_eq!(count("TooManyMetrics"), 1);
}

#[test]
fn a_plan_that_is_not_carried_out_leaves_no_trace() {
    let (mut world, web_key) = start(1);
    let key = scaler(&mut world, &web(), &json!({"minReplicas": 3}));
    world.plan(Controller::Autoscaler, &key);

    world.settle();
    assert_eq!(replicas(&world, &web_key), 3);
}

#[test]
fn the_version_of_the_target_is_ignored() {
    let (mut world, web_key) = start(1);
    let target = json!({"apiVersion": "apps/v1beta1", "kind": "Deployment", "name": "web"});
    scaler(&mut world, &target, &json!({"minReplicas": 3}));

    world.settle();
    assert_eq!(replicas(&world, &web_key), 3);
}

#[test]
fn a_refused_scale_is_reported_and_tried_again() {
    let (mut world, web_key) = start(1);
    world.review(|_, question| if question.subresource == "scale" { Err(Status::bad_request("no")) } else { Ok(None) });
    let key = scaler(&mut world, &web(), &json!({"minReplicas": 3}));
    world.settle();
    assert_eq!(condition(&world, &key, "AbleToScale"), ("False".into(), "FailedUpdateScale".into()));
    assert_eq!(status(&world, &key)["lastScaleTime"], Value::Null);

    world.stop_reviewing();
    pass(&mut world, SECOND);
    assert_eq!(replicas(&world, &web_key), 3);
}

#[test]
fn a_failed_metric_keeps_its_place_in_the_status() {
    let (mut world, _) = start(2);
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "rps"}, "target": {"averageValue": "1"}}});
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}});
    let key = scaler(&mut world, &web(), &json!({"metrics": [pods, cpu]}));

    pass(&mut world, SECOND);
    assert_eq!(status(&world, &key)["currentMetrics"][1]["type"], "Resource");
}

/// If the adapter never answers, the condition `ScalingActive` reports the failed metric after a timeout, and the CPU
/// metric can still add replicas.
#[test]
fn an_adapter_is_awaited_for_a_limited_time() {
    let (mut world, web_key) = start(2);
    world.scaling = ScalingHistory::new(Some(Arc::new(|_: &str, _, _| futures::future::pending().boxed())));
    let target = json!({"type": "Value", "value": "1"});
    let external = json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": target}});
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
    let key = scaler(&mut world, &web(), &json!({"metrics": [external, cpu]}));

    pass(&mut world, SECOND / 10);
    assert_eq!(status(&world, &key)["conditions"], Value::Null, "it still waits");
    pass(&mut world, SECOND / 10);
    assert_eq!(condition(&world, &key, "ScalingActive"), ("False".into(), "FailedGetExternalMetric".into()));

    pass(&mut world, SECOND);
    pass(&mut world, SECOND);
    assert_eq!(replicas(&world, &web_key), 4);
}

/// A metrics adapter that answers only when the test calls [`Adapter::answer`].
#[derive(Clone, Default)]
struct Adapter {
    requests: Arc<Mutex<Vec<oneshot::Sender<Value>>>>,
}

impl Adapter {
    fn install(world: &mut World) -> Self {
        let adapter = Self::default();
        let requests = Arc::clone(&adapter.requests);
        world.scaling = ScalingHistory::new(Some(Arc::new(move |_: &str, _, _| {
            let (answer, answered) = oneshot::channel();
            requests.lock().push(answer);
            answered.map(|list| list.map_err(|error| error.to_string())).boxed()
        })));
        adapter
    }

    /// Answers the one open request.
    fn answer(&self, values: &[&str]) {
        let items: Vec<Value> = values.iter().map(|value| json!({"value": value})).collect();
        let request = self.requests.lock().pop().expect("a request");
        request.send(json!({"items": items})).expect("awaited");
    }
}

/// Returns the spec of an autoscaler that follows CPU and an external metric without delay.
fn follow_cpu_and_queue() -> Value {
    let target = json!({"type": "Value", "value": "1m"});
    let external = json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": target}});
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
    json!({"metrics": [external, cpu], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}})
}

/// An adapter's answer describes the replicas that existed when it was requested, so it is ignored if the Deployment
/// was scaled meanwhile.
#[test]
fn a_late_answer_counts_unless_the_target_was_scaled_meanwhile() {
    for (cpu_nano, scaled, expected) in [(SECOND / 10, 2, 4), (SECOND * 3 / 4, 3, 3)] {
        let (mut world, web_key) = start(2);
        let adapter = Adapter::install(&mut world);
        let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
        pass(&mut world, cpu_nano);
        pass(&mut world, cpu_nano);
        assert_eq!(replicas(&world, &web_key), scaled);
        run(&mut world);

        // Answer the open request. Then edit the autoscaler's spec, so that the next evaluation begins at once, before
        // that answer expires.
        adapter.answer(&["2m"]);
        world.cluster_ms += 1_000;
        world.change(&key, |autoscaler| autoscaler["spec"]["maxReplicas"] = json!(9));
        world.settle();
        assert_eq!(replicas(&world, &web_key), expected);
    }
}

#[test]
fn metrics_are_requested_again_after_a_user_has_scaled_the_target() {
    let (mut world, web_key) = start(2);
    let adapter = Adapter::install(&mut world);
    scaler(&mut world, &web(), &follow_cpu_and_queue());
    pass(&mut world, SECOND / 10);

    world.change(&web_key, |deployment| deployment["spec"]["replicas"] = json!(4));
    world.suspend(1);
    world.settle();
    run(&mut world);

    // The answer is twice the target value, but was requested when there were two replicas. It must not double the
    // current four.
    adapter.answer(&["2m"]);
    world.suspend(1);
    world.settle();
    assert_eq!(replicas(&world, &web_key), 4);
    assert_eq!(adapter.requests.lock().len(), 1);
}

#[test]
fn a_late_answer_does_not_count_after_a_rescale_that_a_user_has_undone() {
    let (mut world, web_key) = start(2);
    let adapter = Adapter::install(&mut world);
    let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
    pass(&mut world, SECOND * 3 / 4);
    pass(&mut world, SECOND * 3 / 4);
    assert_eq!(replicas(&world, &web_key), 3);

    world.change(&web_key, |deployment| deployment["spec"]["replicas"] = json!(2));
    adapter.answer(&["2m"]);
    world.suspend(1);
    world.change(&key, |autoscaler| autoscaler["spec"]["maxReplicas"] = json!(9));
    world.settle();
    assert_eq!(replicas(&world, &web_key), 2);
    assert_eq!(adapter.requests.lock().len(), 1);
}

#[test]
fn a_wait_ends_although_the_replicas_keep_changing() {
    let (mut world, web_key) = start(2);
    let adapter = Adapter::install(&mut world);
    let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
    pass(&mut world, SECOND / 10);

    for count in [3, 2, 3] {
        world.change(&web_key, |deployment| deployment["spec"]["replicas"] = json!(count));
        adapter.answer(&["2m"]);
        world.suspend(5);
        world.settle();
    }

    let conditions = status(&world, &key)["conditions"].to_string();
    assert!(conditions.contains("the replicas of the target have changed before"), "{conditions}");
}

/// Queues more requests for the external metrics API than are sent to it at a time.
fn congest_adapter(world: &World) {
    let now_ms = world.cluster_ms;
    let times = Times { now_ms, begun_ms: now_ms, timed_out_ms: None, scaled_ms: 0 };
    for number in 0..100 {
        world.scaling.adapters.read("c", "external.metrics.k8s.io", &number.to_string(), times);
    }
}

#[test]
fn a_full_queue_is_named_although_the_replicas_have_changed() {
    let (mut world, web_key) = start(2);
    Adapter::install(&mut world);
    congest_adapter(&world);
    let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
    pass(&mut world, SECOND / 10);

    world.change(&web_key, |deployment| deployment["spec"]["replicas"] = json!(3));
    world.suspend(15);
    world.settle();

    let conditions = status(&world, &key)["conditions"].to_string();
    assert!(conditions.contains("too many requests are waiting"), "{conditions}");
}

#[test]
fn the_queue_is_emptied_with_the_last_autoscaler() {
    let (mut world, _) = start(2);
    let adapter = Adapter::install(&mut world);
    congest_adapter(&world);
    let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
    world.settle();
    world.delete(&key);
    world.settle();

    adapter.requests.lock().clear();
    scaler(&mut world, &web(), &follow_cpu_and_queue());
    pass(&mut world, SECOND / 10);
    assert_eq!(adapter.requests.lock().len(), 1);
}

#[test]
fn a_sum_beyond_the_range_of_numbers_keeps_its_sign() {
    for (value, shown, expected) in [("9e18", "9223372036854775807m", 6), ("-9e18", "-9223372036854775808m", 1)] {
        let (mut world, web_key) = start(2);
        let adapter = Adapter::install(&mut world);
        let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
        pass(&mut world, SECOND / 10);

        adapter.answer(&[value; 3]);
        pass(&mut world, SECOND / 10);
        assert_eq!(status(&world, &key)["currentMetrics"][0]["external"]["current"]["value"], shown);
        assert_eq!(replicas(&world, &web_key), expected);
    }
}

#[test]
fn answers_are_freed_after_the_last_autoscaler_is_deleted() {
    let (mut world, _) = start(2);
    let adapter = Adapter::install(&mut world);
    let key = scaler(&mut world, &web(), &follow_cpu_and_queue());
    world.settle();
    world.delete(&key);
    assert!(world.plan(Controller::Autoscaler, &key).requeue_at.is_some());

    adapter.answer(&["1m"]);
    world.cluster_ms += 30_000;
    assert!(world.plan(Controller::Autoscaler, &key).requeue_at.is_none());
    assert!(world.scaling.adapters.is_empty());
}
