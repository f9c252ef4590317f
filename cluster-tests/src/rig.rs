//! [`Rig`]: a control plane of real processes whose connections all go through proxies. Each replica runs with the
//! fault shim between it and its disk and clock, if the binary allows it.
//!
//! Replicas are set up as an operator would, with `quiltd init` and `quiltd server`. Each has a loopback address of its
//! own, but peers and clients only know that of its proxy. The rig injects no faults itself: that is what
//! [`fault`](crate::fault) does.

mod instance;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::client::{Client, Credential};
use crate::fault::shim::Shim;
use crate::proxy::{Dialling, Network, Place};
use crate::wait::within;
pub use instance::{Ended, Instance, State};

/// The API port on every address.
const API_PORT: u16 = 6443;
/// The peer port on every address.
const PEER_PORT: u16 = 7443;
/// The port of the first client's proxy. Each client has its own.
const CLIENT_PORT: u16 = 10_000;
/// The last byte of a proxy's address is the replica's id plus this.
const PROXY_HOSTS: u16 = 100;

/// A replica that does not answer the harness within this counts as unavailable.
const ANSWER: Duration = Duration::from_secs(2);
/// The longest wait for `/readyz`. On a host that is too slow for the load, every request takes longer than [`ANSWER`],
/// however often it is repeated. Callers have their own limits, which account for such a host.
const READY: Duration = Duration::from_secs(30);
/// The longest time for a control plane of this size to start, on a busy host.
const START: Duration = Duration::from_secs(60);

/// The longest time for agents to stop their containers.
const AGENTS_STOP: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
pub struct Plan {
    /// The number of initial replicas.
    pub replicas: u16,
    pub binary: PathBuf,
    /// The previous build. If there is one, replicas start with it.
    pub previous: Option<PathBuf>,
    /// The library that injects faults of disks and clocks.
    pub shim: Option<PathBuf>,
    /// A new directory for everything.
    pub directory: PathBuf,
    /// Each is a node.
    pub agents: u16,
    /// More arguments for `quiltd server`.
    pub arguments: Vec<String>,
    /// For everything random.
    pub seed: u64,
    pub removed_data: RemovedData,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
    Current,
    Previous,
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Current => "the build under test",
            Self::Previous => "the build before",
        })
    }
}

impl Plan {
    /// The build that replicas start with.
    fn first(&self) -> &Path {
        self.previous.as_deref().unwrap_or(&self.binary)
    }
}

/// What happens to the directory of a removed replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovedData {
    /// It stays, for an investigation.
    Kept,
    /// Its content is deleted, since a long run would fill the disk.
    Removed,
}

/// A running control plane. Dropping it ends all its processes, and its directory stays.
#[derive(Debug)]
pub struct Rig {
    plan: Plan,
    addresses: Addresses,
    network: Network,
    instances: BTreeMap<u16, Instance>,
    authority: String,
    admin_key: String,
    api_key: String,
    clients: u16,
    agents: Vec<Child>,
}

/// Loopback addresses that only this rig uses.
#[derive(Debug, Clone, Copy)]
struct Addresses {
    network: [u8; 2],
}

impl Addresses {
    fn at(self, host: u16, port: u16) -> SocketAddr {
        let [high, low] = self.network;
        SocketAddr::from((Ipv4Addr::new(127, high, low, u8::try_from(host).unwrap_or(u8::MAX)), port))
    }
}

impl Rig {
    /// Creates the directories, starts all replicas and waits until they serve.
    pub async fn start(plan: Plan) -> Result<Self> {
        let addresses = Addresses { network: crate::loopback::reserve_network()? };
        std::fs::create_dir_all(&plan.directory)?;
        let cp = plan.directory.join("cp");
        let ids: Vec<u16> = (1..=plan.replicas).collect();
        let members: Vec<String> =
            ids.iter().map(|id| format!("{id}={}", addresses.at(PROXY_HOSTS + id, PEER_PORT))).collect();
        let mut init = Command::new(plan.first());
        init.arg("init").arg("--initial-cluster").arg(members.join(",")).arg("--out").arg(&cp);
        for id in &ids {
            for host in [*id, PROXY_HOSTS + id] {
                init.arg("--name").arg(addresses.at(host, 0).ip().to_string());
            }
        }
        let made = init.output().with_context(|| format!("{} cannot be run", plan.first().display()))?;
        ensure!(made.status.success(), "quiltd init failed: {}", String::from_utf8_lossy(&made.stderr));
        let authority = std::fs::read_to_string(cp.join("ca.crt"))?;
        let admin_key = std::fs::read_to_string(cp.join("admin.key"))?.trim().to_owned();
        let network = Network::new(plan.seed);
        let (instances, agents, api_key) = (BTreeMap::new(), Vec::new(), String::new());
        let mut rig = Self { plan, addresses, network, instances, authority, admin_key, api_key, clients: 0, agents };
        for id in &ids {
            let mut arguments = rig.arguments(*id, &cp.join(format!("replica-{id}")));
            arguments.extend([format!("--id={id}"), format!("--initial-cluster={}", members.join(","))]);
            rig.prepare(*id, cp.join(format!("replica-{id}")), arguments).await?;
        }
        for id in &ids {
            rig.launch(*id)?;
        }
        rig.serving(START).await.with_context(|| format!("see {}", rig.plan.directory.display()))?;
        rig.api_key = rig.make_key().await?;
        for id in &ids {
            crate::cluster::lift_limits(&rig.admin(*id)?).await?;
        }
        rig.start_agents().await?;
        Ok(rig)
    }

    /// Creates a key of the tenant that owns cluster `default`.
    async fn make_key(&self) -> Result<String> {
        let admin = self.admin(1)?;
        within(START, "a key of tenant default", || async {
            let made = admin.post("/api/admin/tenants/default/keys", &json!({})).await?.expect(201)?;
            Ok(made["api_key"].as_str().context("a key has a text")?.to_owned())
        })
        .await
    }

    /// Agents connect without proxies, since no fault is about their connections.
    async fn start_agents(&mut self) -> Result<()> {
        if self.plan.agents == 0 {
            return Ok(());
        }
        let tenant = self.admin(1)?.with(Credential::ApiKey(self.api_key.clone()));
        let wanted = json!({ "max_uses": self.plan.agents, "ttl_secs": 3600 });
        let token = tenant.post("/api/clusters/default/join-tokens", &wanted).await?.expect(201)?;
        let token_file = self.plan.directory.join("agents.token");
        write_private(&token_file, token["join_token"].as_str().context("a token has a text")?)?;
        for number in 1..=self.plan.agents {
            let output = std::fs::File::create(self.plan.directory.join(format!("agent-{number}.log")))?;
            let mut agent = Command::new(self.plan.first());
            agent.arg("agent").arg("--cluster=default").arg("--address=127.0.0.1").arg("--on-shutdown=stop");
            for id in self.ids() {
                agent.arg(format!("--server=https://{}", self.addresses.at(id, API_PORT)));
            }
            agent.arg(format!("--join-token-file={}", token_file.display()));
            agent.arg(format!("--ca={}", self.plan.directory.join("cp/ca.crt").display()));
            agent.arg(format!("--name=node-{number}"));
            agent.arg(format!("--data-dir={}", self.plan.directory.join(format!("agent-{number}")).display()));
            agent.env(instance::FOLLOW_STDIN, "1").stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
            self.agents.push(agent.spawn().context("an agent cannot be started")?);
        }
        let admin = self.admin(1)?;
        within(START, "nodes are ready", || async {
            let list = admin.get("/api/v1/nodes").await?.expect(200)?;
            let ready = crate::cluster::items(&list).filter(|node| crate::cluster::condition(node, "Ready")).count();
            ensure!(ready >= usize::from(self.plan.agents), "{ready} nodes are ready");
            Ok(())
        })
        .await
    }

    /// The key of the tenant that owns cluster `default`.
    #[must_use]
    pub fn api_key(&self) -> &str {
        &self.api_key
    }

    fn arguments(&self, id: u16, data: &Path) -> Vec<String> {
        let mut arguments = vec![
            "server".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen={}", self.addresses.at(id, API_PORT)),
            format!("--advertise={}", self.addresses.at(PROXY_HOSTS + id, API_PORT)),
            format!("--peer-listen={}", self.addresses.at(id, PEER_PORT)),
        ];
        arguments.extend(self.plan.arguments.iter().cloned());
        arguments
    }

    /// Prepares a replica: its proxies and its shim.
    async fn prepare(&mut self, id: u16, data: PathBuf, arguments: Vec<String>) -> Result<()> {
        let peers = self.addresses.at(PROXY_HOSTS + id, PEER_PORT);
        let target = self.addresses.at(id, PEER_PORT);
        self.network.proxy(peers, Dialling::Replicas, Place::Replica(id), target).await?;
        for client in 0..self.clients {
            self.client_proxy(client, id).await?;
        }
        let shim = match &self.plan.shim {
            Some(shim) => Some(Shim::new(shim, &self.plan.directory.join(format!("shim-{id}")), &data)?),
            None => None,
        };
        let log = self.plan.directory.join(format!("replica-{id}.log"));
        self.instances.insert(id, Instance::new(self.plan.first().to_owned(), arguments, data, log, shim));
        Ok(())
    }

    async fn client_proxy(&self, client: u16, id: u16) -> Result<()> {
        let at = self.addresses.at(PROXY_HOSTS + id, CLIENT_PORT + client);
        let target = self.addresses.at(id, API_PORT);
        self.network.proxy(at, Dialling::From(Place::Client(client)), Place::Replica(id), target).await.map(drop)
    }

    /// Creates proxies for this many clients to every replica. Must be called before [`Rig::routes`].
    pub async fn add_clients(&mut self, clients: u16) -> Result<()> {
        for client in self.clients..clients {
            for id in self.ids() {
                self.client_proxy(client, id).await?;
            }
        }
        self.clients = self.clients.max(clients);
        Ok(())
    }

    /// The URLs at which a client reaches each replica.
    #[must_use]
    pub fn routes(&self, client: u16) -> Vec<(u16, String)> {
        let way = |id: &u16| (*id, format!("https://{}", self.addresses.at(PROXY_HOSTS + id, CLIENT_PORT + client)));
        self.instances.keys().map(way).collect()
    }

    #[must_use]
    pub fn clients(&self) -> u16 {
        self.clients
    }

    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// All replicas with their peer addresses, in the format of `--initial-cluster`.
    #[must_use]
    pub fn members(&self) -> String {
        let member = |id: &u16| format!("{id}={}", self.addresses.at(PROXY_HOSTS + id, PEER_PORT));
        self.instances.keys().map(member).collect::<Vec<_>>().join(",")
    }

    /// Runs `quiltd operator` as the admin and returns its output.
    pub async fn operator(&self, arguments: &[&str]) -> Result<String> {
        let cp = self.plan.directory.join("cp");
        let through = self.ids().first().copied().context("there is no replica")?;
        let mut command = tokio::process::Command::new(&self.plan.binary);
        command.arg("operator").args(arguments).stdin(Stdio::null());
        command.env("QUILTD_ADDRESS", format!("https://{}", self.addresses.at(through, API_PORT)));
        command.env("QUILTD_CA", cp.join("ca.crt")).env("QUILTD_TOKEN_FILE", cp.join("admin.key"));
        let output = command.output().await.context("quiltd cannot be started")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "quiltd operator {}: {}: {stderr}", arguments.join(" "), output.status);
        Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.plan.directory
    }

    /// The CA certificate (PEM).
    #[must_use]
    pub fn authority(&self) -> &str {
        &self.authority
    }

    #[must_use]
    pub fn admin_key(&self) -> &str {
        &self.admin_key
    }

    /// All replicas that have not been removed.
    #[must_use]
    pub fn ids(&self) -> Vec<u16> {
        self.instances.keys().copied().collect()
    }

    #[must_use]
    pub fn running(&self) -> Vec<u16> {
        self.instances.iter().filter(|(_, instance)| instance.state() == State::Running).map(|(id, _)| *id).collect()
    }

    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.instances.values().filter_map(|instance| instance.pid().ok()).collect()
    }

    pub fn instance(&self, id: u16) -> Result<&Instance> {
        self.instances.get(&id).with_context(|| format!("there is no replica {id}"))
    }

    pub fn instance_mut(&mut self, id: u16) -> Result<&mut Instance> {
        self.instances.get_mut(&id).with_context(|| format!("there is no replica {id}"))
    }

    /// The fault shim of a replica.
    pub fn shim(&self, id: u16) -> Result<&Shim> {
        self.instance(id)?.shim().context("there is no shim between replicas and their disks here")
    }

    /// Whether there is a previous build.
    #[must_use]
    pub fn has_previous(&self) -> bool {
        self.plan.previous.is_some()
    }

    /// Sets the build for the next start of a replica.
    pub fn change_build(&mut self, id: u16, build: Build) -> Result<()> {
        let binary = match build {
            Build::Current => self.plan.binary.clone(),
            Build::Previous => self.plan.previous.clone().context("there is no previous build")?,
        };
        self.instance_mut(id)?.set_binary(binary);
        Ok(())
    }

    pub fn launch(&mut self, id: u16) -> Result<()> {
        let pid = self.instance_mut(id)?.launch()?;
        self.network.owners().set(id, pid);
        Ok(())
    }

    /// Stops a replica in order and waits until it has ended.
    pub async fn stop(&mut self, id: u16, limit: Duration) -> Result<ExitStatus> {
        let status = self.instance_mut(id)?.stop(limit).await?;
        self.network.owners().remove(id);
        Ok(status)
    }

    /// Sends SIGKILL to all of them before it waits for the first.
    pub fn kill(&mut self, ids: &[u16]) -> Result<()> {
        for id in ids {
            self.instance_mut(*id)?.signal(Signal::KILL)?;
        }
        for id in ids {
            let status = self.instance_mut(*id)?.wait()?;
            self.network.owners().remove(*id);
            ensure!(status.signal() == Some(9), "replica {id} was not killed but ended: {status}");
        }
        Ok(())
    }

    /// A client with the admin key and without a proxy, since the harness's own requests are not part of the test.
    pub fn admin(&self, id: u16) -> Result<Client> {
        self.instance(id)?;
        let base = format!("https://{}", self.addresses.at(id, API_PORT));
        Client::new(&base, &self.authority, Credential::Bearer(self.admin_key.clone()))
    }

    /// The admin status of a replica.
    pub async fn status(&self, id: u16) -> Result<Value> {
        let client = self.admin(id)?;
        let asked = tokio::time::timeout(ANSWER, client.get("/api/admin/status")).await;
        asked.with_context(|| format!("replica {id} does not answer"))??.expect(200)
    }

    /// The leader according to most of the replicas that answer.
    pub async fn leader(&self) -> Option<u16> {
        let ids = self.running();
        let asked = ids.iter().map(|id| async { self.status(*id).await.ok() });
        let answers: Vec<Value> = futures::future::join_all(asked).await.into_iter().flatten().collect();
        let mut named: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
        for status in &answers {
            if let Some(leader) = status["leader"].as_u64() {
                let entry = named.entry(leader).or_default();
                entry.0 = entry.0.max(status["term"].as_u64().unwrap_or(0));
                entry.1 += 1;
            }
        }
        let most = named.into_iter().max_by_key(|(_, (term, voices))| (*voices, *term))?;
        u16::try_from(most.0).ok()
    }

    /// Fails unless a replica is ready.
    pub async fn serves(&self, id: u16) -> Result<()> {
        let client = self.admin(id)?;
        let asked = tokio::time::timeout(READY, client.get("/readyz")).await;
        let reply = asked.with_context(|| format!("replica {id} does not answer"))??;
        reply.expect(200).with_context(|| format!("replica {id} is not ready")).map(drop)
    }

    /// Waits until all running replicas are ready.
    pub async fn serving(&self, limit: Duration) -> Result<()> {
        for id in self.running() {
            within(limit, &format!("replica {id} is ready"), || self.serves(id)).await?;
        }
        Ok(())
    }

    /// Lets a new replica join with a token. It is a voter when this returns. If it replaces a removed replica, that
    /// one's clients are redirected to it.
    pub async fn join(&mut self, through: u16, replaces: Option<u16>, limit: Duration) -> Result<u16> {
        let id = self.next_id()?;
        let admin = self.admin(through)?;
        let wanted = json!({ "ttl_secs": 600, "max_uses": 1 });
        let token = admin.post("/api/admin/replica-tokens", &wanted).await?.expect(201)?;
        let token = token["token"].as_str().context("a token has a text")?.to_owned();
        let data = self.plan.directory.join("cp").join(format!("replica-{id}"));
        private_directory(&data)?;
        let token_file = self.plan.directory.join(format!("replica-{id}.token"));
        write_private(&token_file, &token)?;
        let mut arguments = self.arguments(id, &data);
        arguments.extend([
            format!("--peer-advertise={}", self.addresses.at(PROXY_HOSTS + id, PEER_PORT)),
            format!("--join=https://{}", self.addresses.at(through, API_PORT)),
            format!("--token-file={}", token_file.display()),
        ]);
        // Clients of the replaced replica keep using its address.
        for host in [Some(id), replaces].into_iter().flatten().flat_map(|id| [id, PROXY_HOSTS + id]) {
            arguments.push(format!("--name={}", self.addresses.at(host, 0).ip()));
        }
        self.prepare(id, data, arguments).await?;
        self.launch(id)?;
        within(limit, &format!("replica {id} is a voter"), || async {
            let status = self.status(through).await?;
            let members = status["members"].as_array().cloned().unwrap_or_default();
            let member = members.iter().find(|member| member["id"] == id);
            let member = member.with_context(|| format!("replica {id} is no member: {status}"))?;
            ensure!(member["voter"] == true, "replica {id} is still a learner");
            Ok(())
        })
        .await?;
        if let Some(dead) = replaces {
            let target = self.addresses.at(id, API_PORT);
            self.network.redirect(Place::Replica(dead), Place::Replica(id), target);
        }
        Ok(id)
    }

    /// The control plane gives the next replica the id after the highest it ever gave. Directories are never removed,
    /// so they show it.
    fn next_id(&self) -> Result<u16> {
        let places = std::fs::read_dir(self.plan.directory.join("cp"))?.flatten();
        let numbers =
            places.filter_map(|place| place.file_name().to_str()?.strip_prefix("replica-")?.parse::<u16>().ok());
        Ok(numbers.max().unwrap_or(0) + 1)
    }

    /// Whether there are addresses for one more replica, and for a replacement of each running one.
    #[must_use]
    pub fn has_numbers_left(&self) -> bool {
        let most = u16::from(u8::MAX) - PROXY_HOSTS;
        self.next_id().is_ok_and(|next| next + 2 * self.plan.replicas < most)
    }

    /// Removes a replica that the control plane has removed, and ends its process.
    pub fn forget(&mut self, id: u16) -> Result<()> {
        if let Some(mut instance) = self.instances.remove(&id) {
            self.network.owners().remove(id);
            if instance.state() != State::Absent {
                instance.signal(Signal::KILL)?;
                instance.wait()?;
            }
            if self.plan.removed_data == RemovedData::Removed {
                // The empty directory stays, since its id must not be reused.
                std::fs::remove_dir_all(instance.data())?;
                private_directory(instance.data())?;
            }
        }
        Ok(())
    }
}

impl Drop for Rig {
    /// Agents are stopped in order, since a killed agent leaves its containers running.
    fn drop(&mut self) {
        for agent in &self.agents {
            if let Some(pid) = i32::try_from(agent.id()).ok().and_then(Pid::from_raw) {
                let _gone = kill_process(pid, Signal::TERM);
            }
        }
        let begun = Instant::now();
        for agent in &mut self.agents {
            while matches!(agent.try_wait(), Ok(None)) && begun.elapsed() < AGENTS_STOP {
                std::thread::sleep(Duration::from_millis(20));
            }
            let _gone = agent.kill();
            let _collected = agent.wait();
        }
    }
}

fn private_directory(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    Ok(std::fs::DirBuilder::new().mode(0o700).create(path)?)
}

fn write_private(path: &Path, text: &str) -> Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    Ok(file.write_all(text.as_bytes())?)
}
