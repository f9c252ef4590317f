//! A cluster of real processes, started by `quiltd dev` and described by its `dev.json`. Replicas can be killed and
//! restarted.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::binary;
use crate::client::{Client, Credential};
use crate::wait::until;

/// `dev.json`, as far as tests need it.
#[derive(Debug, Clone, Deserialize)]
pub struct Manifest {
    pub replicas: Vec<Replica>,
    pub agents: Vec<Agent>,
    /// For the first replica.
    pub kubeconfig: String,
    pub ca: String,
    pub admin_token: String,
    /// Of tenant `default`.
    pub api_key: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Replica {
    pub id: u16,
    /// `None` if it does not run.
    pub pid: Option<i32>,
    /// The command line that starts it.
    pub argv: Vec<String>,
    /// In addition to the inherited environment.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    pub api: String,
    pub http: String,
    #[serde(default)]
    pub log: Option<PathBuf>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Agent {
    pub name: String,
    /// `None` if it does not run.
    pub pid: Option<i32>,
}

#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub replicas: u16,
    pub agents: u16,
}

#[derive(Debug, Clone, Copy)]
pub struct Launch<'a> {
    pub shape: Shape,
    /// More arguments for `quiltd dev`.
    pub arguments: &'a [&'a str],
    /// Where the cluster's directory is created. The system's temporary directory by default.
    pub under: Option<&'a Path>,
    /// Another quiltd than the one under test.
    pub program: Option<&'a Path>,
    /// Fills the new directory with data of an earlier cluster.
    pub fill: Option<fn(&Path) -> Result<()>>,
}

/// A running cluster. Dropping it ends all its processes. Its directory is kept unless the test has
/// [`passed`](Cluster::passed).
#[derive(Debug)]
pub struct Cluster {
    directory: Option<TempDir>,
    dev: Child,
    manifest: Manifest,
    ca_pem: String,
    /// The process of each replica. `quiltd dev` starts the first ones, and this starts those that replace them.
    processes: BTreeMap<u16, Process>,
    verdict: Verdict,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// Unless the test says otherwise.
    Failed,
    Passed,
}

#[derive(Debug)]
enum Process {
    StartedByDev(i32),
    StartedHere(Child),
    Killed,
}

/// Lets users send as many requests as they like. Tests of everything else send more than people do. Asking every replica
/// makes each of them apply it at once.
pub(crate) async fn lift_limits(admin: &Client) -> Result<()> {
    let answer = admin.patch("/api/admin/limits", &json!({"enabled": false})).await?;
    // Earlier releases have no limits.
    ensure!(matches!(answer.status.as_u16(), 200 | 404), "the limits cannot be lifted: {}", answer.body);
    Ok(())
}

impl Cluster {
    /// Starts a cluster and waits until all replicas and the agents' nodes are ready.
    pub async fn start(shape: Shape) -> Result<Self> {
        Self::launch(Launch { shape, arguments: &[], under: None, program: None, fill: None }).await
    }

    pub async fn launch(Launch { shape, arguments, under, program, fill }: Launch<'_>) -> Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("quiltd-test-");
        let directory = under.map_or_else(|| builder.tempdir(), |under| builder.tempdir_in(under))?;
        let data = directory.path().join("dev");
        if let Some(fill) = fill {
            fill(&data)?;
        }
        let log = directory.path().join("dev.log");
        let output = File::create(&log)?;
        let program = program.map_or_else(binary::quiltd, |program| Ok(program.to_owned()))?;
        let dev = Command::new(program)
            .arg("dev")
            .args(["--api-port", "0", "--http-port", "0", "--peer-port", "0"])
            .args(["--replicas", &shape.replicas.to_string(), "--agents", &shape.agents.to_string()])
            .arg("--dir")
            .arg(&data)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .context("quiltd dev cannot be started")?;
        let mut starting = Starting { remains: Some((dev, directory)) };
        let started = Instant::now();
        loop {
            let text = std::fs::read_to_string(&log)?;
            if text.lines().any(|line| line.trim() == "ready") {
                break;
            }
            ensure!(!starting.has_ended(), "quiltd dev ended before it was ready:\n{text}");
            ensure!(started.elapsed() < crate::wait::LIMIT, "quiltd dev was not ready in time:\n{text}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let manifest = read_manifest(&data)?;
        let ca_pem = std::fs::read_to_string(&manifest.ca)?;
        let processes = manifest
            .replicas
            .iter()
            .map(|replica| {
                let pid = replica.pid.with_context(|| format!("dev.json names no pid of replica {}", replica.id))?;
                Ok((replica.id, Process::StartedByDev(pid)))
            })
            .collect::<Result<_>>()?;
        let (dev, directory) = starting.remains.take().context("dev was started")?;
        let cluster = Self { directory: Some(directory), dev, manifest, ca_pem, processes, verdict: Verdict::Failed };
        if shape.agents > 0 {
            cluster.wait_nodes_ready(usize::from(shape.agents)).await?;
        }
        for id in cluster.ids() {
            lift_limits(&cluster.admin(id)?).await?;
        }
        Ok(cluster)
    }

    /// Ends the test. Nothing of the cluster is kept.
    pub fn passed(mut self) {
        self.verdict = Verdict::Passed;
    }

    /// `dev.json` as it was when the cluster became ready.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The CA certificate (PEM) of the cluster.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// The pids of the running replicas.
    #[must_use]
    pub fn pids(&self) -> Vec<i32> {
        let pid = |process: &Process| match process {
            Process::StartedByDev(pid) => Some(*pid),
            Process::StartedHere(child) => i32::try_from(child.id()).ok(),
            Process::Killed => None,
        };
        self.processes.values().filter_map(pid).collect()
    }

    /// The pid of `quiltd dev`.
    pub fn dev_pid(&self) -> Result<i32> {
        Ok(i32::try_from(self.dev.id())?)
    }

    /// A directory that exists as long as the cluster.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.as_ref().expect("the directory lives as long as the cluster").path()
    }

    pub fn replica(&self, id: u16) -> Result<&Replica> {
        let mut replicas = self.manifest.replicas.iter();
        replicas.find(|replica| replica.id == id).with_context(|| format!("there is no replica {id}"))
    }

    #[must_use]
    pub fn ids(&self) -> Vec<u16> {
        self.manifest.replicas.iter().map(|replica| replica.id).collect()
    }

    /// A client of a replica with the admin key.
    pub fn admin(&self, id: u16) -> Result<Client> {
        let credential = Credential::Bearer(self.manifest.admin_token.clone());
        Client::new(&self.replica(id)?.api, &self.ca_pem, credential)
    }

    /// A client of a replica with the API key of tenant `default`.
    pub fn tenant(&self, id: u16) -> Result<Client> {
        let credential = Credential::ApiKey(self.manifest.api_key.clone());
        Client::new(&self.replica(id)?.api, &self.ca_pem, credential)
    }

    /// The admin status of a replica.
    pub async fn status(&self, id: u16) -> Result<Value> {
        self.admin(id)?.get("/api/admin/status").await?.expect(200)
    }

    /// Waits until all running replicas name the same running leader.
    pub async fn leader(&self) -> Result<u16> {
        until("one leader, named by all living replicas", || async {
            let mut named = None;
            for id in self.running() {
                let status = self.status(id).await?;
                let leader = status["leader"].as_u64().and_then(|leader| u16::try_from(leader).ok());
                let leader = leader.with_context(|| format!("replica {id} knows no leader"))?;
                ensure!(*named.get_or_insert(leader) == leader, "replicas name different leaders");
            }
            let leader = named.context("no replica lives")?;
            ensure!(self.running().contains(&leader), "leader {leader} does not run");
            Ok(leader)
        })
        .await
    }

    /// The replicas that have not been killed.
    #[must_use]
    pub fn running(&self) -> Vec<u16> {
        let running = self.processes.iter().filter(|(_, process)| !matches!(process, Process::Killed));
        running.map(|(id, _)| *id).collect()
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub async fn kill(&mut self, id: u16) -> Result<()> {
        self.send_kill(id)?;
        self.wait_for_exit(id).await
    }

    /// Sends SIGKILL to all of them before it waits for the first.
    pub async fn kill_all(&mut self, ids: &[u16]) -> Result<()> {
        for id in ids {
            self.send_kill(*id)?;
        }
        for id in ids {
            self.wait_for_exit(*id).await?;
        }
        Ok(())
    }

    fn send_kill(&mut self, id: u16) -> Result<()> {
        match self.processes.get_mut(&id) {
            Some(Process::StartedByDev(pid)) => {
                let pid = Pid::from_raw(*pid).context("a pid is positive")?;
                kill_process(pid, Signal::KILL).with_context(|| format!("replica {id} cannot be killed"))
            }
            Some(Process::StartedHere(child)) => child.kill().with_context(|| format!("replica {id} cannot be killed")),
            Some(Process::Killed) | None => bail!("replica {id} does not run"),
        }
    }

    /// Sends SIGSTOP. The replica's connections stay open.
    pub fn pause(&self, id: u16) -> Result<()> {
        self.signal(id, Signal::STOP)
    }

    /// Sends SIGCONT.
    pub fn resume(&self, id: u16) -> Result<()> {
        self.signal(id, Signal::CONT)
    }

    fn signal(&self, id: u16, signal: Signal) -> Result<()> {
        let pid = match self.processes.get(&id) {
            Some(Process::StartedByDev(pid)) => *pid,
            Some(Process::StartedHere(child)) => i32::try_from(child.id())?,
            Some(Process::Killed) | None => bail!("replica {id} does not run"),
        };
        let pid = Pid::from_raw(pid).context("a pid is positive")?;
        kill_process(pid, signal).with_context(|| format!("replica {id} cannot be sent {signal:?}"))
    }

    async fn wait_for_exit(&mut self, id: u16) -> Result<()> {
        match self.processes.insert(id, Process::Killed) {
            // `quiltd dev` is its parent and reaps it.
            Some(Process::StartedByDev(pid)) => {
                let pid = Pid::from_raw(pid).context("a pid is positive")?;
                until("the end of a killed replica", || async {
                    ensure!(test_kill_process(pid).is_err(), "process {pid:?} is still there");
                    Ok(())
                })
                .await
            }
            Some(Process::StartedHere(mut child)) => Ok(child.wait().map(drop)?),
            Some(Process::Killed) | None => Ok(()),
        }
    }

    /// Starts a killed replica again with the same command line.
    pub fn restart(&mut self, id: u16) -> Result<()> {
        ensure!(matches!(self.processes.get(&id), Some(Process::Killed)), "replica {id} was not killed");
        let replica = self.replica(id)?;
        let (program, arguments) = replica.argv.split_first().context("dev.json names no program")?;
        let output = OpenOptions::new().append(true).create(true).open(self.log_path(replica))?;
        let child = Command::new(program)
            .args(arguments)
            .envs(&replica.env)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("replica {id} cannot be started again"))?;
        self.processes.insert(id, Process::StartedHere(child));
        Ok(())
    }

    fn log_path(&self, replica: &Replica) -> PathBuf {
        replica.log.clone().unwrap_or_else(|| self.directory().join(format!("replica-{}.log", replica.id)))
    }

    /// The log of a replica.
    pub fn log(&self, id: u16) -> Result<String> {
        let path = self.log_path(self.replica(id)?);
        std::fs::read_to_string(&path).with_context(|| path.display().to_string())
    }

    pub async fn wait_ready(&self, id: u16) -> Result<()> {
        let client = self.admin(id)?;
        until(&format!("replica {id} is ready"), || async { client.get("/readyz").await?.expect(200).map(drop) }).await
    }

    /// Waits until all features are in force. The feature level only rises while all replicas run.
    pub async fn wait_for_features(&self) -> Result<()> {
        until("the feature level is raised", || async {
            let level = &self.status(1).await?["feature_level"];
            ensure!(level["in_force"] == level["highest_supported"], "{level}");
            Ok(())
        })
        .await
    }

    /// Waits until at least `count` nodes are ready.
    pub async fn wait_nodes_ready(&self, count: usize) -> Result<()> {
        let client = self.admin(self.running().first().copied().context("no replica lives")?)?;
        until(&format!("{count} ready nodes"), || async {
            let list = client.get("/api/v1/nodes").await?.expect(200)?;
            let ready = items(&list).filter(|node| condition(node, "Ready")).count();
            ensure!(ready >= count, "{ready} nodes are ready");
            Ok(())
        })
        .await
    }

    /// Waits until all running replicas have the same objects at `path`, in the same versions.
    pub async fn wait_converged(&self, path: &str) -> Result<()> {
        let ids = self.running();
        until(&format!("all replicas show the same {path}"), || async {
            let mut first = None;
            for id in &ids {
                let client = self.admin(*id)?;
                let list = client.get(&format!("{path}?resourceVersion=0")).await?.expect(200)?;
                let mut objects: Vec<(String, String)> = items(&list)
                    .map(|object| (text(&object["metadata"]["uid"]), text(&object["metadata"]["resourceVersion"])))
                    .collect();
                objects.sort();
                let same = first.get_or_insert_with(|| objects.clone()) == &objects;
                ensure!(
                    same,
                    "replica {id} shows {} objects, another {}",
                    objects.len(),
                    first.map_or(0, |first| first.len())
                );
            }
            Ok(())
        })
        .await
    }
}

/// The items of a Kubernetes list.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

/// Whether a condition of an object is `True`.
#[must_use]
pub fn condition(object: &Value, kind: &str) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// A string value, or an empty string.
#[must_use]
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn read_manifest(data: &Path) -> Result<Manifest> {
    let path = data.join("dev.json");
    let bytes = std::fs::read(&path).with_context(|| format!("{} cannot be read", path.display()))?;
    serde_json::from_slice(&bytes).with_context(|| format!("{} has an unexpected format", path.display()))
}

/// A `quiltd dev` that is not ready yet. If it never is, its directory is kept.
struct Starting {
    remains: Option<(Child, TempDir)>,
}

impl Starting {
    fn has_ended(&mut self) -> bool {
        self.remains.as_mut().is_some_and(|(dev, _)| !matches!(dev.try_wait(), Ok(None)))
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        if let Some((mut dev, directory)) = self.remains.take() {
            end(&mut dev);
            keep(directory);
        }
    }
}

#[expect(clippy::print_stderr, reason = "whoever reads a failed test needs this directory")]
fn keep(directory: TempDir) {
    eprintln!("the cluster's directory is kept: {}", directory.keep().display());
}

/// Asks `quiltd dev` to stop all its processes, and waits until it has ended.
fn end(dev: &mut Child) {
    if let Some(pid) = i32::try_from(dev.id()).ok().and_then(Pid::from_raw) {
        let _gone = kill_process(pid, Signal::TERM);
    }
    let started = Instant::now();
    while matches!(dev.try_wait(), Ok(None)) {
        if started.elapsed() > Duration::from_secs(30) {
            let _gone = dev.kill();
            let _collected = dev.wait();
            return;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        end(&mut self.dev);
        for process in self.processes.values_mut() {
            if let Process::StartedHere(child) = process {
                let _gone = child.kill();
                let _collected = child.wait();
            }
        }
        if self.verdict == Verdict::Failed
            && let Some(directory) = self.directory.take()
        {
            keep(directory);
        }
    }
}
