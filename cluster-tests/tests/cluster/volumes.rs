//! Tests local volumes, which are directories on a node: a StatefulSet keeps its data while its Pods come and go, and
//! the data is deleted with its volume.

mod agents;
mod model;
mod recovery;

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Shape, items, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::wait::until;
use serde_json::json;

/// Each run of the container adds a line to a file in the volume, and prints how many there are.
const DATABASE: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - name: main
        image: none
        command: [sh, -c, 'cd "$QUILT_ROOT/data" && echo run >> runs && wc -l < runs; exec sleep 3600']
        volumeMounts: [{name: data, mountPath: /data, subPath: db}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"#;

/// Waits until the StatefulSet's Pod has printed this number of runs.
async fn wait_for_runs(kubectl: &Kubectl, times: &str) -> Result<()> {
    until(&format!("run {times}"), || async {
        let output = kubectl.run(&["logs", "db-0"]).await?;
        ensure!(output.trim() == times, "{output:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_stateful_set_keeps_its_data() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 2 }).await?;
    let kubectl = Kubectl::new(&cluster)?;

    kubectl.run_with(&["apply", "--filename=-"], DATABASE).await?;
    wait_for_runs(&kubectl, "1").await?;

    let claim = kubectl.json(&["get", "persistentvolumeclaim", "data-db-0"]).await?;
    ensure!(claim["status"]["phase"] == "Bound", "{claim}");
    ensure!(claim["spec"]["storageClassName"] == "local-path", "{claim}");

    let node = text(&kubectl.json(&["get", "pod", "db-0"]).await?["spec"]["nodeName"]);
    let volumes = cluster.directory().join("dev/agents").join(&node).join("volumes");
    let data = volumes.join(text(&claim["spec"]["volumeName"]));
    ensure!(data.join("db/runs").is_file(), "{} has no data", data.display());

    // A second Pod takes CPU on this node, so that only the volume keeps `db-0` from moving to the other node.
    let container = json!({"name": "main", "image": "none", "command": ["sleep", "3600"],
        "resources": {"requests": {"cpu": "1"}}});
    let load = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "load"},
        "spec": {"containers": [container], "nodeSelector": {"kubernetes.io/hostname": node}}});
    kubectl.run_with(&["apply", "--filename=-"], &load.to_string()).await?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/load", "--timeout=60s"]).await?;

    kubectl.run(&["delete", "pod", "db-0"]).await?;
    wait_for_runs(&kubectl, "2").await?;

    kubectl.run(&["delete", "statefulset/db", "persistentvolumeclaim/data-db-0", "--timeout=60s"]).await?;
    let volume = format!("persistentvolume/{}", text(&claim["spec"]["volumeName"]));
    kubectl.run(&["wait", "--for=jsonpath={.status.phase}=Released", &volume, "--timeout=60s"]).await?;
    ensure!(data.join("db/runs").is_file(), "the data of a deleted claim is not kept");

    kubectl.run(&["delete", &volume, "--wait=false"]).await?;
    until("the end of the volume and its data", || async {
        let left = kubectl.json(&["get", "persistentvolumes"]).await?;
        ensure!(items(&left).next().is_none(), "{left}");
        ensure!(!data.exists(), "{left}");
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}
