//! Tests the main use of the product: kubectl and clients of the Quilt API (quiltd's own REST API) run real workloads
//! on agents, even when the leader dies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{CONFIG_MAPS, Credential, PODS};
use cluster_tests::cluster::{Cluster, Shape, condition, elements, items, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::tenant::{Tenant, registration, with_fields};
use cluster_tests::wait::until;
use cluster_tests::watch::{Event, Watch};
use cluster_tests::writers::{self, Writers};
use serde_json::{Value, json};

/// A Deployment and its Service. A shell that prints a greeting and then waits stands in for a web server.
const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 5
  selector: {matchLabels: {app: web}}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 2, maxUnavailable: 1}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 10
      containers:
      - name: main
        image: none
        command: ["/bin/sh", "-c"]
        args: ["trap 'exit 0' TERM; echo hello from $NAME version $VERSION; while :; do sleep 0.2; done"]
        env:
        - {name: VERSION, value: "1"}
        - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
"#;

fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready") && pod["metadata"]["deletionTimestamp"].is_null()
}

async fn web_pods(kubectl: &Kubectl) -> Result<Vec<Value>> {
    let list = kubectl.json(&["get", "pods", "-l", "app=web"]).await?;
    Ok(items(&list).cloned().collect())
}

/// Waits until the Service's endpoints are exactly these pods.
async fn wait_for_endpoints(kubectl: &Kubectl, names: &BTreeSet<String>) -> Result<()> {
    until("endpoints of the ready pods", || async {
        let slices = kubectl.json(&["get", "endpointslices", "-l", "kubernetes.io/service-name=web"]).await?;
        let named: BTreeSet<String> = items(&slices)
            .flat_map(|slice| elements(&slice["endpoints"]))
            .filter(|endpoint| endpoint["conditions"]["ready"] != json!(false))
            .map(|endpoint| text(&endpoint["targetRef"]["name"]))
            .collect();
        ensure!(&named == names, "endpoints name {named:?}, ready are {names:?}");
        Ok(())
    })
    .await
}

async fn wait_for_rollout(kubectl: &Kubectl) -> Result<()> {
    kubectl.run(&["rollout", "status", "deployment/web", "--timeout=120s"]).await.map(drop)
}

fn names(pods: &[Value]) -> BTreeSet<String> {
    pods.iter().map(|pod| text(&pod["metadata"]["name"])).collect()
}

/// Replays a watch of pods and checks the bounds of a rolling update after every event: never more than `most` pods
/// that are not terminating, and never fewer than `least` that are available.
fn check_surge(before: &[Value], events: &[Event], most: usize, least: usize) -> Result<()> {
    let mut pods: BTreeMap<String, Value> =
        before.iter().map(|pod| (text(&pod["metadata"]["uid"]), pod.clone())).collect();

    for event in events {
        let uid = text(&event.object["metadata"]["uid"]);
        if event.kind == "DELETED" {
            pods.remove(&uid);
        } else {
            pods.insert(uid, event.object.clone());
        }

        let going = pods.values().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).count();
        let available = pods.values().filter(|pod| is_ready(pod)).count();
        let at = event.revision();
        ensure!(going <= most, "{going} pods at revision {at}, at most {most} are allowed");
        ensure!(available >= least, "{available} pods are available at revision {at}, at least {least} must be");
    }
    Ok(())
}

/// kubectl applies, waits, reads logs, scales, updates, cordons, drains and deletes, each time through another replica.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_runs_a_deployment() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 2 }).await?;
    let kubectl = Kubectl::new(&cluster)?;
    let replicas = &cluster.manifest().replicas;
    let one = kubectl.through(&replicas[0]);
    let two = kubectl.through(&replicas[1]);
    let three = kubectl.through(&replicas[2]);

    one.run_with(&["apply", "-f", "-"], MANIFEST).await?;
    wait_for_rollout(&two).await?;
    let pods = web_pods(&three).await?;
    ensure!(pods.len() == 5, "five ready pods: {pods:#?}");
    ensure!(pods.iter().all(is_ready), "five ready pods: {pods:#?}");
    let nodes: BTreeSet<String> = pods.iter().map(|pod| text(&pod["spec"]["nodeName"])).collect();
    ensure!(nodes.len() == 2, "both nodes are used: {nodes:?}");

    let service = one.json(&["get", "service", "web"]).await?;
    ensure!(text(&service["spec"]["clusterIP"]).starts_with("10."), "the service has an address: {service}");
    wait_for_endpoints(&two, &names(&pods)).await?;

    // The pod is ready as soon as its process has started, so its first line may take a moment.
    for (pod, through) in names(&pods).iter().zip([&one, &two, &three].into_iter().cycle()) {
        until("a pod's output", || async {
            let output = through.run(&["logs", pod, "--tail=1"]).await?;
            ensure!(output == format!("hello from {pod} version 1\n"), "{output:?}");
            Ok(())
        })
        .await?;
    }

    // Wait for the Events, because they are written with low priority and may lag behind the Pods.
    until("the Events about scheduling and starting each pod", || async {
        for pod in names(&pods) {
            let about = format!("involvedObject.name={pod}");
            let events = two.json(&["get", "events", "--field-selector", &about]).await?;
            let reasons: BTreeSet<String> = items(&events).map(|event| text(&event["reason"])).collect();
            let wanted = ["Scheduled", "Created", "Started"];
            ensure!(wanted.iter().all(|reason| reasons.contains(*reason)), "{pod} has {reasons:?}");
        }
        Ok(())
    })
    .await?;

    three.run(&["label", "pods", "--selector=app=web", "tier=front"]).await?;

    let explained = one.run(&["explain", "deployment.spec.strategy"]).await?;
    ensure!(explained.contains("FIELD: strategy <DeploymentStrategy>"), "{explained}");

    one.run(&["create", "configmap", "tried", "--from-literal=a=b", "--dry-run=server"]).await?;
    let stored = three.run(&["get", "configmaps", "--output=name"]).await?;
    ensure!(!stored.contains("tried"), "a dry run was stored: {stored}");

    two.run(&["scale", "deployment/web", "--replicas=8"]).await?;
    wait_for_rollout(&three).await?;
    let pods = web_pods(&one).await?;
    ensure!(pods.len() == 8, "eight ready pods: {pods:#?}");
    ensure!(pods.iter().all(is_ready), "eight ready pods: {pods:#?}");

    let admin = cluster.admin(replicas[1].id)?;
    let list = admin.get(&format!("{PODS}?labelSelector=app%3Dweb")).await?.expect(200)?;
    let before: Vec<Value> = items(&list).cloned().collect();
    let revision = text(&list["metadata"]["resourceVersion"]);
    let mut watch = Watch::open(&admin.separate()?, &format!("{PODS}?labelSelector=app%3Dweb"), &revision).await?;

    three.run(&["set", "env", "deployment/web", "VERSION=2"]).await?;
    wait_for_rollout(&one).await?;

    let old = names(&before);
    watch
        .until("the end of all old pods", |events| {
            let gone: BTreeSet<String> = events
                .iter()
                .filter(|event| event.kind == "DELETED")
                .map(|event| text(&event.object["metadata"]["name"]))
                .collect();
            old.is_subset(&gone).then_some(())
        })
        .await?;

    watch.check_order()?;
    check_surge(&before, &watch.events(), 8 + 2, 8 - 1)?;

    let pods = web_pods(&two).await?;
    ensure!(pods.len() == 8, "eight ready pods of the new version: {pods:#?}");
    ensure!(pods.iter().all(is_ready), "eight ready pods of the new version: {pods:#?}");

    let pod = names(&pods).pop_first().context("a pod")?;
    until("the new version's output", || async {
        let output = three.run(&["logs", &pod]).await?;
        ensure!(output == format!("hello from {pod} version 2\n"), "{output:?}");
        Ok(())
    })
    .await?;

    let node = cluster.manifest().agents[0].name.clone();
    one.run(&["cordon", &node]).await?;
    two.run(&["drain", &node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=120s"]).await?;
    wait_for_rollout(&three).await?;

    let pods = web_pods(&one).await?;
    let left: Vec<&Value> = pods.iter().filter(|pod| pod["spec"]["nodeName"] == node.as_str()).collect();
    ensure!(left.is_empty(), "a drained node keeps {left:#?}");
    ensure!(pods.iter().filter(|pod| is_ready(pod)).count() == 8, "eight ready pods elsewhere: {pods:#?}");
    wait_for_endpoints(&two, &names(&pods)).await?;
    three.run(&["uncordon", &node]).await?;

    one.run_with(&["delete", "-f", "-", "--timeout=60s"], MANIFEST).await?;
    two.run(&["wait", "--for=delete", "pods", "-l", "app=web", "--timeout=120s"]).await?;
    until("nothing of the deployment is left", || async {
        let left = three.json(&["get", "deployments,replicasets,pods,services,endpointslices"]).await?;
        let count = items(&left).filter(|object| text(&object["metadata"]["name"]).starts_with("web")).count();
        ensure!(count == 0, "{count} objects are left");
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}

/// Takes the main steps of the Quilt API, each through another replica.
///
/// The test creates a cluster, a join token, nodes and a workload. Acting as the nodes, it reports that the workload's
/// *placements* (its Pods) run. It then drains a node and deletes everything.
#[tokio::test]
async fn quilt_runs_a_workload() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let clients = cluster.tenants(&cluster.ids())?;
    for client in &clients {
        let health = client.with(Credential::None).get("/health").await?.expect(200)?;
        ensure!(health["status"] == "ok", "{health}");
    }

    // Set a long node timeout, because these nodes send only a single heartbeat.
    let wanted = json!({"name": "prod", "pod_cidr": "10.42.0.0/16", "node_cidr_prefix": 24, "node_timeout_secs": 3600});
    let tenant = Tenant::create(clients, &wanted).await?;
    tenant.get("").await?;

    let taken = tenant.next().post("/api/clusters", &wanted).await?.expect(409)?;
    ensure!(taken["error_code"] == "NAME_TAKEN", "{taken}");
    let token = tenant.create_join_token(&json!({"max_uses": 2})).await?;

    let mut nodes = Vec::new();
    for name in ["node-a", "node-b"] {
        let node = tenant.register_with(&token, &with_fields(registration(name), &json!({"pod_agent": true}))).await?;
        node.beat().await?;
        nodes.push(node);
    }

    let late = tenant.next().with(token).post(&tenant.register_path(), &registration("node-c")).await?;
    late.expect(401).context("a spent token")?;
    let list = tenant.list("nodes").await?;
    ensure!(list.len() == 2, "{list:?}");
    ensure!(list.iter().all(|node| node["state"] == "ready"), "{list:?}");

    let spec = json!({"name": "web", "replicas": 4, "command": ["/bin/web"], "image": "web:1"});
    let workload = format!("/workloads/{}", text(&tenant.post("/workloads", &spec, 201).await?["id"]));

    let mut reported = 0;
    for node in &nodes {
        let assigned = node.get("placements").await?;
        for entry in elements(&assigned["assignments"]) {
            ensure!(entry["pod"]["kind"] == "Pod", "an agent that can run pods gets them: {entry}");
            let running = json!({"state": "running", "container_id": format!("ctr-{reported}")});
            node.post(&format!("placements/{}/report", text(&entry["placement"]["id"])), &running, 200).await?;
            reported += 1;
        }
    }
    ensure!(reported == 4, "{reported} placements were on the nodes");

    let placed = tenant.list("placements").await?;
    ensure!(placed.iter().all(|placement| placement["state"] == "running"), "{placed:#?}");
    let spread = |node: &str| placed.iter().filter(|placement| placement["node_id"] == node).count();
    ensure!(nodes.iter().all(|node| spread(&node.id) == 2), "two on each: {placed:#?}");

    let shown = tenant.get(&workload).await?;
    ensure!(shown["status"]["running"] == 4, "{shown}");
    let pods = tenant.next().get(&tenant.kubernetes_path(PODS)).await?.expect(200)?;
    ensure!(items(&pods).count() == 4, "Kubernetes shows {pods}");

    tenant.next().put(&tenant.path(&workload), &with_fields(spec, &json!({"replicas": 2}))).await?.expect(200)?;
    until("two placements", || async {
        let placed = tenant.list("placements").await?;
        let mut indexes: Vec<u64> = placed.iter().filter_map(|one| one["replica_index"].as_u64()).collect();
        indexes.sort_unstable();
        ensure!(indexes == [0, 1], "{placed:?}");
        Ok(())
    })
    .await?;

    let drained = format!("/nodes/{}", nodes[0].id);
    tenant.post(&format!("{drained}/drain"), &json!({}), 200).await?;
    tenant.post("/reconcile", &json!({}), 200).await?;
    let have_left = |list: &Value| elements(&list["placements"]).all(|one| one["node_id"] == nodes[1].id);
    tenant
        .next()
        .wait_until("all placements have left the drained node", &tenant.path("/placements"), have_left)
        .await?;

    tenant.delete(&drained).await?;
    nodes[0].next().get(&nodes[0].path("allocation")).await?.expect(401).context("a removed node's token")?;
    tenant.delete(&workload).await?;
    tenant.delete("").await?;

    cluster.passed();
    Ok(())
}

/// Returns the container ID and restart count of each Pod, keyed by its name. Both change with a restart.
fn list_container_runs(pods: &[Value]) -> BTreeMap<String, (String, u64)> {
    pods.iter()
        .map(|pod| {
            let status = &pod["status"]["containerStatuses"][0];
            let run = (text(&status["containerID"]), status["restartCount"].as_u64().unwrap_or(0));
            (text(&pod["metadata"]["name"]), run)
        })
        .collect()
}

/// The leader is killed while a deployment runs and clients write through all replicas. No acknowledged write is lost
/// or applied twice, and clients of running replicas see no error. Pods continue to run, the new leader's controllers
/// work, a watch on a follower misses nothing, and the killed replica returns.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn work_continues_when_the_leader_dies() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 2 }).await?;
    let kubectl = Kubectl::new(&cluster)?;
    kubectl.run_with(&["apply", "-f", "-"], MANIFEST).await?;
    wait_for_rollout(&kubectl).await?;

    let leader = cluster.leader().await?;
    let live = cluster.others(leader);
    let survivor = kubectl.through(cluster.replica(live[1])?);
    let before = web_pods(&survivor).await?;

    let follower = cluster.admin(live[0])?;
    let mut watch = Watch::from_now(&follower.separate()?, CONFIG_MAPS).await?;
    let writers = Writers::start(&cluster, &cluster.ids())?;
    writers.progress(&cluster.ids(), 30).await?;

    let killed_at = Instant::now();
    cluster.kill(leader).await?;
    // Scaling needs the controllers, so it shows that the new leader runs them.
    let scaled = json!({"spec": {"replicas": 7}});
    follower.patch("/apis/apps/v1/namespaces/default/deployments/web/scale", &scaled).await?.expect(200)?;
    wait_for_rollout(&survivor).await?;
    println!("seven pods ready {:?} after the kill", killed_at.elapsed());
    writers.progress(&live, 30).await?;

    let after = web_pods(&survivor).await?;
    ensure!(after.len() == 7, "seven ready pods: {after:#?}");
    ensure!(after.iter().all(is_ready), "seven ready pods: {after:#?}");
    let runs_after = list_container_runs(&after);
    for (name, run) in list_container_runs(&before) {
        ensure!(runs_after.get(&name) == Some(&run), "pod {name} did not go on as it was: {run:?}, {runs_after:?}");
    }

    let some = runs_after.keys().next().context("a pod")?;
    let output = survivor.run(&["logs", some]).await?;
    ensure!(output == format!("hello from {some} version 1\n"), "{output:?}");

    cluster.recover(&[leader]).await?;
    writers.progress(&cluster.ids(), 10).await?;

    let records = writers.stop().await?;
    print!("{}", writers::check_unharmed(&records, &live)?);
    writers::check(&records, &cluster).await?;
    for path in [PODS, "/api/v1/nodes"] {
        cluster.wait_converged(path).await?;
    }
    writers::check_watch(&records, &mut watch).await?;

    kubectl.run_with(&["delete", "-f", "-", "--timeout=60s"], MANIFEST).await?;
    kubectl.run(&["wait", "--for=delete", "pods", "-l", "app=web", "--timeout=120s"]).await?;

    cluster.passed();
    Ok(())
}
