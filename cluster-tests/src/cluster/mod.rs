//! [`Cluster`]: replicas and agents (quiltd's counterpart of the kubelet) as real processes, which can be killed,
//! paused and restarted.
//!
//! `quiltd dev` starts them, unless the [`Plan`] asks for fault proxies, which are TCP proxies that let a test break
//! the network. [`Standalone`] is a single replica that a test starts beside a cluster.

mod dev;
mod proxied;
mod standalone;
mod wait;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{Client, Credential};
use crate::fault::shim::Shim;
use crate::process::{Process, ProcessState};
use crate::{binary, panics};
use proxied::Proxies;
pub use proxied::{Build, ProxyPlan, RemovedData};
pub use standalone::{Standalone, free_address};

/// The longest time for agents to stop their containers, and for `quiltd dev` to stop all its processes.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses and credentials of a cluster, in the format of the file `dev.json` that `quiltd dev` writes.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Manifest {
    pub replicas: Vec<Replica>,
    /// The agents that `quiltd dev` started. Agents that the harness starts are not listed.
    pub agents: Vec<Agent>,
    /// The path of a kubeconfig for the first replica. Only `quiltd dev` writes one.
    pub kubeconfig: String,
    /// The path of the CA certificate. The file `admin.key` is in the same directory.
    pub ca: String,
    pub admin_token: String,
    /// The API key of tenant `default`.
    pub api_key: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Replica {
    pub id: u16,
    /// The replica's own HTTPS URL, which bypasses any proxy.
    pub api: String,
    /// The URL for plain HTTP. It is empty unless `quiltd dev` started the replica.
    pub http: String,
    pub data_dir: PathBuf,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Agent {
    pub name: String,
    pub pid: u32,
}

/// How many replicas and agents a cluster has.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub replicas: u16,
    pub agents: u16,
}

/// How to start a cluster. The default is three replicas of the `quiltd` under test in a temporary directory.
#[derive(Debug, Clone)]
pub struct Plan {
    pub shape: Shape,
    /// More arguments for `quiltd dev` or, with proxies, for `quiltd server`.
    pub arguments: Vec<String>,
    /// Another `quiltd` than the one under test.
    pub program: Option<PathBuf>,
    /// The directory for all files of the cluster, instead of a temporary one.
    pub directory: Option<PathBuf>,
    /// Fills the directory of `quiltd dev` with data of an earlier cluster.
    pub fill: Option<fn(&Path) -> Result<()>>,
    pub proxies: Option<ProxyPlan>,
}

impl Default for Plan {
    fn default() -> Self {
        let shape = Shape { replicas: 3, agents: 0 };
        Self { shape, arguments: Vec::new(), program: None, directory: None, fill: None, proxies: None }
    }
}

/// A running cluster. Dropping it ends all its processes. Its directory is kept unless the test has
/// [`passed`](Cluster::passed).
#[derive(Debug)]
pub struct Cluster {
    plan: Plan,
    program: PathBuf,
    directory: PathBuf,
    manifest: Manifest,
    ca_pem: String,
    replicas: BTreeMap<u16, Process>,
    /// `quiltd dev`, or the agents. They get SIGTERM and time to stop, since a killed agent leaves its containers
    /// running.
    supervisors: Vec<Process>,
    /// The libraries that inject disk and clock faults, keyed by replica id.
    shims: BTreeMap<u16, Shim>,
    proxies: Option<Proxies>,
    has_passed: bool,
}

impl Cluster {
    /// Starts a cluster and waits until all replicas and the agents' nodes are ready.
    pub async fn start(shape: Shape) -> Result<Self> {
        Self::launch(Plan { shape, ..Plan::default() }).await
    }

    /// Starts a cluster according to `plan`, and waits like [`Cluster::start`].
    pub async fn launch(plan: Plan) -> Result<Self> {
        let program = match &plan.program {
            Some(program) => program.clone(),
            None => binary::quiltd()?,
        };
        let directory = match &plan.directory {
            Some(directory) => directory.clone(),
            None => tempfile::Builder::new().prefix("quiltd-test-").tempdir()?.keep(),
        };
        std::fs::create_dir_all(&directory)?;

        let mut cluster = Self {
            plan,
            program,
            directory,
            manifest: Manifest::default(),
            ca_pem: String::new(),
            replicas: BTreeMap::new(),
            supervisors: Vec::new(),
            shims: BTreeMap::new(),
            proxies: None,
            has_passed: false,
        };

        match cluster.plan.proxies.clone() {
            Some(proxies) => cluster.start_behind_proxies(proxies).await?,
            None => cluster.start_with_dev().await?,
        }
        if cluster.plan.shape.agents > 0 {
            cluster.wait_nodes_ready(usize::from(cluster.plan.shape.agents)).await?;
        }

        cluster.lift_limits().await?;
        Ok(cluster)
    }

    /// Turns off quiltd's limits on requests, since tests send more requests than people do. The change is sent to
    /// every replica, so that each has applied it when this returns.
    async fn lift_limits(&self) -> Result<()> {
        for id in self.ids() {
            let answer = self.admin(id)?.patch("/api/admin/limits", &json!({"enabled": false})).await?;
            // Earlier releases of quiltd have no request limits, and answer 404.
            ensure!(matches!(answer.status.as_u16(), 200 | 404), "the limits cannot be lifted: {}", answer.body);
        }
        Ok(())
    }

    /// Starts one more agent with these further flags, and returns its process ID. `id` names its directory and its
    /// log.
    pub fn start_agent(&mut self, id: &str, flags: Vec<String>) -> Result<u32> {
        let data = self.directory.join(format!("agent-{id}"));
        let mut arguments = ["agent", "--address=127.0.0.1", "--on-shutdown=stop"].map(str::to_owned).to_vec();
        arguments.extend(self.manifest.replicas.iter().map(|replica| format!("--server={}", replica.api)));
        arguments.extend([format!("--ca={}", self.manifest.ca), format!("--data-dir={}", data.display())]);
        arguments.extend(flags);

        let mut agent = Process::new(self.program.clone(), arguments, data.with_extension("log"));
        let pid = agent.start()?;
        self.supervisors.push(agent);
        Ok(pid)
    }

    /// Ends a successful test, and deletes the cluster's directory. The test still fails if a process has panicked.
    pub fn passed(mut self) {
        self.has_passed = true;
    }

    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The CA certificate (PEM) of the cluster.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the ids of all replicas that have not been removed.
    #[must_use]
    pub fn ids(&self) -> Vec<u16> {
        self.replicas.keys().copied().collect()
    }

    /// Returns the ids of all replicas except `id`.
    #[must_use]
    pub fn others(&self, id: u16) -> Vec<u16> {
        self.ids().into_iter().filter(|other| *other != id).collect()
    }

    /// Returns the ids of the replicas that are neither killed nor paused.
    #[must_use]
    pub fn running(&self) -> Vec<u16> {
        self.ids().into_iter().filter(|id| self.replicas[id].state() == ProcessState::Running).collect()
    }

    /// Returns the pids of the replicas that are running or paused.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.replicas.values().filter_map(|process| process.pid().ok()).collect()
    }

    pub fn replica(&self, id: u16) -> Result<&Replica> {
        let mut replicas = self.manifest.replicas.iter();
        replicas.find(|replica| replica.id == id).with_context(|| format!("there is no replica {id}"))
    }

    pub fn process(&self, id: u16) -> Result<&Process> {
        self.replicas.get(&id).with_context(|| format!("there is no replica {id}"))
    }

    pub fn process_mut(&mut self, id: u16) -> Result<&mut Process> {
        self.replicas.get_mut(&id).with_context(|| format!("there is no replica {id}"))
    }

    /// Returns the value of the flag `--name=…` in a replica's command line.
    pub fn flag(&self, id: u16, name: &str) -> Result<String> {
        let prefix = format!("--{name}=");
        let value = self.process(id)?.arguments.iter().find_map(|argument| argument.strip_prefix(&prefix));
        Ok(value.with_context(|| format!("replica {id} was started without --{name}"))?.to_owned())
    }

    /// Returns the whole log of a replica.
    pub fn log(&self, id: u16) -> Result<String> {
        self.process(id)?.output()
    }

    /// Returns a client of a replica that uses the admin key.
    pub fn admin(&self, id: u16) -> Result<Client> {
        Client::new(&self.replica(id)?.api, &self.ca_pem, Credential::Bearer(self.manifest.admin_token.clone()))
    }

    /// Returns a client of a replica that uses the API key of tenant `default`.
    pub fn tenant(&self, id: u16) -> Result<Client> {
        Ok(self.admin(id)?.with(Credential::ApiKey(self.manifest.api_key.clone())))
    }

    /// Returns a [`Cluster::tenant`] client for each of these replicas.
    pub fn tenants(&self, ids: &[u16]) -> Result<Vec<Client>> {
        ids.iter().map(|id| self.tenant(*id)).collect()
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub async fn kill(&mut self, id: u16) -> Result<()> {
        self.kill_all(&[id]).await
    }

    /// Kills these replicas at the same moment: all get SIGKILL before the first is waited for.
    pub async fn kill_all(&mut self, ids: &[u16]) -> Result<()> {
        for id in ids {
            self.process_mut(*id)?.signal(Signal::KILL)?;
        }

        for id in ids {
            let killed = self.process_mut(*id)?.wait_until_killed().await;
            self.update_owner(*id);
            killed?;
        }
        Ok(())
    }

    /// Stops a replica gracefully with SIGTERM, and waits until it has ended.
    pub async fn stop(&mut self, id: u16, limit: Duration) -> Result<ExitStatus> {
        let status = self.process_mut(id)?.stop(limit).await?;
        self.update_owner(id);
        Ok(status)
    }

    /// Sends SIGSTOP. The replica's connections stay open.
    pub fn pause(&mut self, id: u16) -> Result<()> {
        self.process_mut(id)?.signal(Signal::STOP)
    }

    pub fn resume(&mut self, id: u16) -> Result<()> {
        self.process_mut(id)?.signal(Signal::CONT)
    }

    /// Starts a replica that does not run.
    pub fn restart(&mut self, id: u16) -> Result<()> {
        self.process_mut(id)?.start()?;
        self.update_owner(id);
        Ok(())
    }

    /// Starts replicas that do not run, and waits until they are ready.
    pub async fn recover(&mut self, ids: &[u16]) -> Result<()> {
        for id in ids {
            self.restart(*id)?;
        }

        for id in ids {
            self.wait_ready(*id).await?;
        }
        Ok(())
    }

    /// Makes a replica preload the shim `library` from its next start on. The shim injects disk and clock faults.
    pub fn attach_shim(&mut self, id: u16, library: &Path) -> Result<()> {
        let shim = Shim::new(library, &self.directory.join(format!("shim-{id}")), &self.replica(id)?.data_dir)?;
        let variables = shim.environment().map(|(name, value)| (name.to_owned(), value.into()));
        self.process_mut(id)?.environment.extend(variables);
        self.shims.insert(id, shim);
        Ok(())
    }

    pub fn shim(&self, id: u16) -> Result<&Shim> {
        self.shims.get(&id).context("there is no shim between replicas and their disks here")
    }

    /// Returns the shim of a replica, after checking that the replica's process has loaded it.
    pub fn loaded_shim(&self, id: u16) -> Result<&Shim> {
        self.shim(id)?.check_loaded(self.process(id)?.pid()?)?;
        self.shim(id)
    }
}

impl Drop for Cluster {
    #[expect(clippy::print_stderr, reason = "whoever reads a failed test needs this directory")]
    fn drop(&mut self) {
        for supervisor in &mut self.supervisors {
            let _gone = supervisor.signal(Signal::TERM);
        }
        let begun = Instant::now();
        while self.supervisors.iter().any(Process::is_alive) && begun.elapsed() < STOP_TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
        }

        self.supervisors.clear();
        self.replicas.clear();

        if self.has_passed {
            panics::assert_none(&self.directory);
            let _left_behind = std::fs::remove_dir_all(&self.directory);
        } else if self.plan.directory.is_none() {
            eprintln!("the cluster's directory is kept: {}", self.directory.display());
        }
    }
}

/// Iterates over a JSON array. Any other value counts as empty.
pub fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Iterates over the items of a Kubernetes list.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    elements(&list["items"])
}

/// Whether the object's status condition of type `kind` is `True`.
#[must_use]
pub fn condition(object: &Value, kind: &str) -> bool {
    elements(&object["status"]["conditions"])
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Returns the ids of the Raft voters in the admin status of a replica.
#[must_use]
pub fn voters(status: &Value) -> Vec<u64> {
    let voters = elements(&status["members"]).filter(|member| member["voter"] == true);
    voters.filter_map(|member| member["id"].as_u64()).collect()
}

/// Returns the text of a JSON string, or an empty string for any other value.
#[must_use]
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
