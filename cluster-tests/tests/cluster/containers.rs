//! Tests `kubectl exec`, `cp` and `attach` through a replica that is not the leader.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::kubectl::Kubectl;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_runs_commands_and_copies_files() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 1 }).await?;
    let (_, follower) = cluster.leader_and_follower().await?;
    let kubectl = Kubectl::new(&cluster)?.through(cluster.replica(follower)?);

    let container = json!({"name": "main", "image": "none", "command": ["sleep", "1000"],
        "env": [{"name": "GREETING", "value": "good day"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 1}});
    kubectl.run_with(&["create", "-f", "-"], &pod.to_string()).await?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/web", "--timeout=60s"]).await?;

    let script = "echo \"$GREETING\"; echo bad >&2; exit 3";
    let printed = kubectl.prints(&["exec", "web", "--", "sh", "-c", script], "").await?;
    ensure!(printed == "good day\nbad\ncommand terminated with exit code 3\nexit status: 3\n", "{printed}");

    let input = "line\n".repeat(100_000);
    let counted = kubectl.run_with(&["exec", "-i", "web", "--", "wc", "-l"], &input).await?;
    ensure!(counted.trim() == "100000", "{counted}");

    let directory = cluster.directory().join("copied");
    std::fs::create_dir_all(&directory)?;
    let path = |name: &str| directory.join(name).to_string_lossy().into_owned();
    std::fs::write(path("here"), &input)?;
    kubectl.run(&["cp", &path("here"), &format!("web:{}", path("there"))]).await?;
    ensure!(std::fs::read_to_string(path("there"))? == input, "the copy in the container differs");
    kubectl.run(&["cp", &format!("web:{}", path("there")), &path("back")]).await?;
    ensure!(std::fs::read_to_string(path("back"))? == input, "the copy from the container differs");

    let reader = ["run", "reader", "--image=none", "--stdin", "--attach=false", "--command", "--", "head", "-n", "1"];
    kubectl.run(&reader).await?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/reader", "--timeout=60s"]).await?;
    let printed = kubectl.run_with(&["attach", "--stdin", "reader"], "typed\n").await?;
    ensure!(printed == "typed\n", "{printed}");

    cluster.passed();
    Ok(())
}
