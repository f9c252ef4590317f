//! Tests what users can do while the disks of real replicas have no free space. The shim makes a replica measure none.

use anyhow::{Context, Result, ensure};
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::{Cluster, Shape, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::tenant::Tenant;
use cluster_tests::wait::until;
use cluster_tests::{binary, transcript};
use serde_json::{Value, json};

/// Three Pods behind a Service, which are ready until the file `SICK` exists, and an object with a finalizer.
const APPLICATION: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: 'web:1'
        command: [sleep, '1000']
        readinessProbe: {exec: {command: [test, '!', -e, SICK]}, periodSeconds: 1, failureThreshold: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: alone}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: 'web:1', command: [sleep, '1000']}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: held, finalizers: [example.com/keep]}
";

const WITH_ROOM: &str = r"
$ kubectl apply -f - < application
...created
$ until kubectl get endpointslices -l kubernetes.io/service-name=web -o jsonpath={..conditions.ready}
true true true
";

const FREEING: &str = r#"
$ kubectl create configmap more
...(limit DISK_RESERVE)...
$ kubectl delete pod alone
pod "alone" deleted...
$ kubectl delete configmap held --wait=false
configmap "held" deleted...
$ kubectl patch configmap held --type=merge -p {"metadata":{"finalizers":null}}
configmap/held patched
$ kubectl scale deployment web --replicas=2
deployment.apps/web scaled
$ until kubectl get endpointslices -l kubernetes.io/service-name=web -o jsonpath={..conditions.ready}
true true
"#;

const OUT_OF_SERVICE: &str = r"
$ until kubectl get endpointslices -l kubernetes.io/service-name=web -o jsonpath={..conditions.ready}
false false
$ kubectl taint node node-1 broken=yes:NoSchedule
node/node-1 tainted
$ kubectl drain node-1 --timeout=60s
...node/node-1 drained...
$ until kubectl get pods
No resources found in default namespace.
$ until kubectl get deployment web --no-headers
web 0/2 0 0 ...
";

/// Restarts a replica under the shim.
async fn attach_shim(cluster: &mut Cluster, id: u16) -> Result<()> {
    cluster.kill(id).await?;
    cluster.attach_shim(id, &binary::shim()?)?;
    cluster.recover(&[id]).await
}

fn refuses_writes(status: &Value) -> bool {
    text(&status["summary"]).contains("new objects are refused")
}

async fn fill_the_only_disk(cluster: &Cluster) -> Result<()> {
    cluster.loaded_shim(1)?.use_up_reserve()?;
    cluster.wait_for_status(1, "new objects are refused", refuses_writes).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_follower_serves_nothing_and_stops_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let (leader, full) = cluster.leader_and_follower().await?;
    attach_shim(&mut cluster, full).await?;

    cluster.loaded_shim(full)?.use_up_reserve()?;
    let is_known = |status: &Value| status["unready_voters"] == json!([full]) && !refuses_writes(status);
    let status = cluster.wait_for_status(leader, "the follower has stepped aside", is_known).await?;
    let summary = text(&status["summary"]);
    ensure!(summary.starts_with("degraded") && summary.ends_with("0 failures tolerated"), "{summary}");
    cluster.tenant(leader)?.create_config_map("meanwhile").await?;

    let readiness = cluster.admin(full)?.get("/readyz").await?.expect(500)?;
    ensure!(text(&readiness).contains("its disk is full"), "{readiness}");
    for path in [CONFIG_MAPS, &format!("{CONFIG_MAPS}?resourceVersion=0"), "/api/clusters/default/nodes"] {
        cluster.tenant(full)?.get(path).await?.expect(503)?;
    }
    cluster.admin(full)?.get("/metrics").await?.expect(200)?;

    cluster.shim(full)?.heal()?;
    cluster.wait_for_status(leader, "all serve", |status| text(&status["summary"]).starts_with("healthy")).await?;
    cluster.tenant(full)?.get(&format!("{CONFIG_MAPS}/meanwhile")).await?.expect(200)?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_frees_and_drains_without_any_room() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    attach_shim(&mut cluster, 1).await?;
    let kubectl = Kubectl::new(&cluster)?;
    let sick = cluster.directory().join("sick");
    let application = APPLICATION.replace("SICK", &sick.display().to_string());
    transcript::replay(&cluster, &kubectl, WITH_ROOM, &[("application", &application)]).await?;

    fill_the_only_disk(&cluster).await?;
    transcript::replay(&cluster, &kubectl, FREEING, &[]).await?;
    std::fs::write(sick, "")?;
    transcript::replay(&cluster, &kubectl, OUT_OF_SERVICE, &[]).await?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quilt_api_frees_and_drains_without_any_room() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    attach_shim(&mut cluster, 1).await?;
    let tenant = Tenant::create(cluster.tenants(&[1])?, &json!({"name": "shop", "node_timeout_secs": 6})).await?;
    let node = tenant.register("a").await?;
    node.beat().await?;
    let workload = tenant.run("web", 2).await?;
    let wait_for_placements = async |count: usize| {
        until("the placements are as wanted", || async {
            node.beat().await?;
            let assigned = node.assigned().await?;
            ensure!(assigned.len() == count, "{assigned:?}");
            Ok(assigned)
        })
        .await
    };
    wait_for_placements(2).await?;

    fill_the_only_disk(&cluster).await?;
    let spec = json!({"name": "web", "replicas": 1, "command": ["x"]});
    tenant.next().put(&tenant.path(&format!("/workloads/{workload}")), &spec).await?.expect(200)?;
    let left = wait_for_placements(1).await?;
    ensure!(node.report(left.first().context("one is left")?).await? == 200, "the report is refused");

    until("the silent node is lost", || async {
        ensure!(node.state().await? == "not_ready", "it is still ready");
        Ok(())
    })
    .await?;
    tenant.post(&format!("/nodes/{}/drain", node.id), &json!({}), 200).await?;
    tenant.delete(&format!("/workloads/{workload}")).await?;
    tenant.delete(&format!("/nodes/{}", node.id)).await?;

    cluster.passed();
    Ok(())
}
