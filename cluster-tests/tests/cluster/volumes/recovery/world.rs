//! [`World`]: the real cluster that the model-based test of volume recovery acts on, with the requests and commands of
//! its user. It has one replica whose clock can jump, two nodes, and a mock S3 bucket.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::bucket::Mock;
use cluster_tests::cli::Cli;
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Shape, condition, text};
use cluster_tests::fault::shim::Clock;
use reqwest::Method;
use serde_json::{Value, json};

use super::ledger::{App, Place};
use super::node::Node;
use crate::volumes::agents::NODES;

/// How long deleted data is kept: the default of `--history-window`.
pub(super) const WINDOW: Duration = Duration::from_secs(3_600);
pub(super) const CLAIM: &str = "data-db-0";
/// The application's script, which writes its process ID to a file. Kubernetes turns `$$` into `$`.
const APPLICATION: &str = r#"cd -P "$QUILT_ROOT/data" && echo $$$$ > "$0/$POD_UID" && exec sleep 3600"#;

/// The process of an application.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RunningPod {
    uid: String,
    pid: u32,
    pub(super) place: Place,
}

impl RunningPod {
    /// Returns the path that leads to the files which the process sees.
    pub(super) fn locate_data(&self) -> PathBuf {
        format!("/proc/{}/cwd", self.pid).into()
    }
}

pub(super) struct World {
    /// The nodes come first, so that they are dropped before the cluster.
    pub(super) nodes: Vec<Node>,
    pub(super) api: Client,
    pub(super) cli: Cli,
    pub(super) bucket: Mock,
    cluster: Cluster,
    started_at: Instant,
    /// How far the clock of the control plane is ahead.
    skipped: Duration,
    /// The number of names that have been generated.
    names: u32,
}

impl World {
    pub(super) async fn start() -> Result<Self> {
        let mut cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
        cluster.wait_for_features().await?;
        cluster.kill(1).await?;
        cluster.attach_shim(1, &binary::shim()?)?;
        cluster.recover(&[1]).await?;
        fs::create_dir(cluster.directory().join("pids"))?;

        let bucket = Mock::start().await?;
        let keys = cluster.directory().join("s3.keys");
        fs::write(&keys, "aws_access_key_id = id\naws_secret_access_key = secret\n")?;
        let cli = Cli::of(&cluster, 1)?;
        let store = format!("--endpoint {} --credentials-file {}", bucket.endpoint, keys.display());
        cli.run(&format!("backup schedule --to s3://b/prod {store}")).await?;

        let mut nodes = Vec::new();
        for name in NODES {
            nodes.push(Node::start(&cluster, name).await?);
        }

        let api = cluster.admin(1)?;
        for name in NODES {
            api.wait_until("a ready node", &format!("/api/v1/nodes/{name}"), |node| condition(node, "Ready")).await?;
        }
        Ok(Self { nodes, api, cli, bucket, cluster, started_at: Instant::now(), skipped: Duration::ZERO, names: 0 })
    }

    pub(super) fn finish(self) {
        drop(self.nodes);
        self.cluster.passed();
    }

    /// Returns the time since the start of the test, by the control plane's clock, which includes the jumps.
    pub(super) fn now(&self) -> Duration {
        self.started_at.elapsed() + self.skipped
    }

    fn make_name(&mut self, kind: &str) -> String {
        self.names += 1;
        format!("{kind}-{}", self.names)
    }

    pub(super) fn locate(&self, place: &Place) -> PathBuf {
        self.nodes[place.node].locate(&place.handle)
    }

    /// Moves the replica's clock forward by [`WINDOW`]. The replica is down meanwhile, because its timers do not follow
    /// a jump of the clock.
    pub(super) async fn pass_window(&mut self) -> Result<()> {
        self.cluster.kill(1).await?;
        self.skipped += WINDOW;
        self.cluster.shim(1)?.set_clock(Some(Clock::Jump(self.skipped.as_secs().try_into()?)))?;
        self.restart_replica().await
    }

    async fn restart_replica(&mut self) -> Result<()> {
        self.cluster.recover(&[1]).await?;
        self.cluster.loaded_shim(1)?;
        self.api = self.api.separate()?;
        Ok(())
    }

    pub(super) async fn save_control_plane(&mut self) -> Result<PathBuf> {
        let name = self.make_name("state");
        let file = self.cluster.directory().join(name).with_extension("quilt");
        self.cli.run(&format!("backup save {}", file.display())).await?;
        Ok(file)
    }

    pub(super) async fn restore_control_plane(&mut self, file: &Path) -> Result<()> {
        self.cluster.kill(1).await?;

        // Run the command with the replica's shifted clock, because a restore identifies the new generation of the
        // control plane (its epoch) by the time of the command.
        let clock = self.cluster.shim(1)?.environment().map(|(name, value)| format!("{name}='{}'", value.display()));
        let line = format!(
            "{} quiltd backup restore '{}' --yes --data-dir '{}' --initial-cluster 1={}",
            clock.join(" "),
            file.display(),
            self.cluster.replica(1)?.data_dir.display(),
            self.cluster.flag(1, "peer-listen")?,
        );
        let output = self.cli.shell(&line).await?;
        ensure!(output.status.success(), "{output:?}");

        self.restart_replica().await
    }

    pub(super) async fn deploy(&self, app: App) -> Result<()> {
        self.api.post("/api/v1/namespaces", &json!({"metadata": {"name": app.to_string()}})).await?.expect(201)?;
        self.api.wait_for(&format!("/api/v1/namespaces/{app}/serviceaccounts/default"), 200).await?;

        let container = json!({
            "name": "main", "image": "none", "command": ["sh", "-c", APPLICATION, self.cluster.directory().join("pids")],
            "env": [{"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        });
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
        let labels = json!({"app": "db"});
        let set = json!({"metadata": {"name": "db"}, "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        }});
        self.api.post(&format!("/apis/apps/v1/namespaces/{app}/statefulsets"), &set).await?.expect(201).map(drop)
    }

    /// Deletes objects with the headers of one run of kubectl, so that `quiltd undo` treats the deletions as one
    /// command.
    pub(super) async fn delete_together(&mut self, paths: &[String]) -> Result<()> {
        let session = self.make_name("session");
        for path in paths {
            let request = self.api.request(Method::DELETE, path).header("kubectl-command", "kubectl delete");
            self.api.send(request.header("kubectl-session", &session)).await?.expect(200)?;
        }
        Ok(())
    }

    /// Runs a command of the user, which must end with this exit code.
    #[expect(clippy::print_stdout, reason = "whoever reads a failed test needs its commands")]
    pub(super) async fn run_command(&self, line: &str, code: i32) -> Result<()> {
        let (out, err) = self.cli.exits(line, code).await?;
        println!("$ quiltd {line}\n{out}{err}");
        Ok(())
    }

    pub(super) async fn find_last_command(&self, app: App) -> Result<String> {
        self.cli.run(&format!("undo --namespace {app} -o jsonpath={{.commands[0].id}}")).await
    }

    /// Returns what `quiltd backup volume VERB` prints.
    pub(super) async fn list(&self, verb: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.cli.run(&format!("backup volume {verb} -o json")).await?)?)
    }

    /// Returns the Pod of an application. Fails unless it is ready, and its process runs in the directory of its claim.
    pub(super) async fn find_pod(&self, app: App) -> Result<RunningPod> {
        let pod = self.api.get(&format!("/api/v1/namespaces/{app}/pods/db-0")).await?.expect(200)?;
        ensure!(condition(&pod, "Ready"), "not ready: {pod}");
        ensure!(pod["metadata"]["deletionTimestamp"].is_null(), "not ready: {pod}");

        let uid = text(&pod["metadata"]["uid"]);
        let pid = fs::read_to_string(self.cluster.directory().join("pids").join(&uid))?.trim().parse()?;
        let directory = fs::read_link(format!("/proc/{pid}/cwd")).context("the process of the Pod has ended")?;

        let claim =
            self.api.get(&format!("/api/v1/namespaces/{app}/persistentvolumeclaims/{CLAIM}")).await?.expect(200)?;
        let handle = text(&claim["spec"]["volumeName"]);
        let node = NODES.iter().position(|name| pod["spec"]["nodeName"] == *name).context("the Pod has no node")?;
        let is_in_claim = directory.ends_with(format!("{}/volumes/{handle}", NODES[node]));
        ensure!(is_in_claim, "the Pod runs in {}, but its claim is {claim}", directory.display());

        Ok(RunningPod { uid, pid, place: Place { node, handle } })
    }
}
