//! Starts a cluster whose connections all go through fault proxies, which are TCP proxies that let a test break the
//! network.
//!
//! Replicas are set up as an operator would, with `quiltd init` and `quiltd server`. Each has a loopback address of its
//! own, but peers and clients only know the address of its proxy. The harness's own requests use no proxy, since they
//! are not part of the test. This file only sets the proxies up; [`fault`](crate::fault) injects the faults.

use std::fmt;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Cluster, Replica, text, voters};
use crate::process::{Process, ignore_host_settings};
use crate::proxy::{Dialling, Network, Place};
use crate::wait::{until, within};

/// The API port on every address.
const API_PORT: u16 = 6443;
/// The peer port on every address.
const PEER_PORT: u16 = 7443;
/// The port at which client 0 reaches a replica's proxy. Client `n` uses this port plus `n`.
const CLIENT_PORT: u16 = 10_000;
/// The last byte of a proxy's address is its replica's id plus this offset.
const PROXY_HOST_OFFSET: u16 = 100;

/// The settings of a cluster behind fault proxies.
#[derive(Debug, Clone, Default)]
pub struct ProxyPlan {
    /// The number of clients. Each has its own proxies to all replicas.
    pub clients: u16,
    /// An earlier build of `quiltd`, for tests of upgrades. If there is one, replicas and agents start with it.
    pub previous: Option<PathBuf>,
    /// The library that injects faults of disks and clocks.
    pub shim: Option<PathBuf>,
    /// The seed for the jitter of connections.
    pub seed: u64,
    pub removed_data: RemovedData,
}

/// What happens to the directory of a removed replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RemovedData {
    /// The directory stays, for an investigation.
    #[default]
    Kept,
    /// The directory is emptied, since a long run would fill the disk.
    Removed,
}

/// Which build of `quiltd` a replica runs.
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

#[derive(Debug)]
pub(super) struct Proxies {
    plan: ProxyPlan,
    /// The second and third byte of the loopback addresses that only this cluster uses.
    addresses: [u8; 2],
    network: Network,
}

impl Cluster {
    pub(super) async fn start_behind_proxies(&mut self, plan: ProxyPlan) -> Result<()> {
        let addresses = crate::loopback::reserve_network()?;
        let network = Network::new(plan.seed);
        self.proxies = Some(Proxies { plan, addresses, network });

        let control_plane_dir = self.directory.join("cp");
        let ids: Vec<u16> = (1..=self.plan.shape.replicas).collect();
        let members = format!("--initial-cluster={}", self.members(&ids));
        let mut init = Command::new(self.first_program());
        ignore_host_settings(init.as_std_mut());
        run(init.arg("init").arg(&members).arg("--out").arg(&control_plane_dir).args(self.name_flags(&ids))).await?;

        self.manifest.ca = control_plane_dir.join("ca.crt").display().to_string();
        self.manifest.admin_token = fs::read_to_string(control_plane_dir.join("admin.key"))?.trim().into();
        self.ca_pem = fs::read_to_string(&self.manifest.ca)?;

        for id in &ids {
            self.add_replica(*id, vec![format!("--id={id}"), members.clone()]).await?;
        }
        self.recover(&ids).await.with_context(|| format!("see {}", self.directory.display()))?;

        let admin = self.admin(1)?;
        let create_key = || async { admin.post("/api/admin/tenants/default/keys", &json!({})).await?.expect(201) };
        self.manifest.api_key = text(&until("a key of tenant default", create_key).await?["api_key"]);

        self.start_agents().await
    }

    fn proxies(&self) -> &Proxies {
        self.proxies.as_ref().expect("the plan of the cluster asks for proxies")
    }

    /// Returns an address in this cluster's network on loopback. `host` is its last byte.
    fn address(&self, host: u16, port: u16) -> SocketAddr {
        let [high, low] = self.proxies().addresses;
        SocketAddr::from((Ipv4Addr::new(127, high, low, u8::try_from(host).unwrap_or(u8::MAX)), port))
    }

    /// Returns the build that replicas and agents start with.
    fn first_program(&self) -> PathBuf {
        self.proxies().plan.previous.as_ref().unwrap_or(&self.program).clone()
    }

    fn data_dir(&self, id: u16) -> PathBuf {
        self.directory.join(format!("cp/replica-{id}"))
    }

    /// Returns the `--name` flags that put the addresses of these replicas and of their proxies into a certificate.
    fn name_flags(&self, ids: &[u16]) -> Vec<String> {
        let hosts = ids.iter().flat_map(|id| [*id, PROXY_HOST_OFFSET + id]);
        hosts.map(|host| format!("--name={}", self.address(host, 0).ip())).collect()
    }

    /// Saves a token in a file that only its owner can read, and returns the path.
    fn save_token(&self, name: &str, token: &Value) -> Result<String> {
        let path = self.directory.join(name);
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        file.write_all(token.as_str().context("a token has a text")?.as_bytes())?;
        Ok(path.display().to_string())
    }

    /// Starts the agents. They connect without proxies, since no fault concerns their connections.
    async fn start_agents(&mut self) -> Result<()> {
        let agents = self.plan.shape.agents;
        if agents == 0 {
            return Ok(());
        }

        let wanted = json!({ "max_uses": agents, "ttl_secs": 3600 });
        let token = self.tenant(1)?.post("/api/clusters/default/join-tokens", &wanted).await?.expect(201)?;
        let token_file = self.save_token("agents.token", &token["join_token"])?;

        for number in 1..=agents {
            let data = self.directory.join(format!("agent-{number}"));
            let fixed = ["agent", "--cluster=default", "--address=127.0.0.1", "--on-shutdown=stop"];
            let mut arguments = fixed.map(str::to_owned).to_vec();
            arguments.extend(self.manifest.replicas.iter().map(|replica| format!("--server={}", replica.api)));
            arguments.extend([format!("--join-token-file={token_file}"), format!("--ca={}", self.manifest.ca)]);
            arguments.extend([format!("--name=node-{number}"), format!("--data-dir={}", data.display())]);

            let mut agent = Process::new(self.first_program(), arguments, data.with_extension("log"));
            agent.start()?;
            self.supervisors.push(agent);
        }
        Ok(())
    }

    /// Sets up the proxies, the command line and the shim (the library that injects disk and clock faults) of a
    /// replica, without starting it. `flags` are added to the command line.
    async fn add_replica(&mut self, id: u16, flags: Vec<String>) -> Result<()> {
        let api = self.address(id, API_PORT);
        let peer = self.address(id, PEER_PORT);
        let data_dir = self.data_dir(id);

        let to = Place::Replica(id);
        let proxy = PROXY_HOST_OFFSET + id;
        self.network().proxy(self.address(proxy, PEER_PORT), Dialling::Replicas, to, peer).await?;
        for client in 0..self.proxies().plan.clients {
            let from = Dialling::From(Place::Client(client));
            self.network().proxy(self.address(proxy, CLIENT_PORT + client), from, to, api).await?;
        }

        let mut arguments = vec![
            "server".to_owned(),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen={api}"),
            format!("--advertise={}", self.address(proxy, API_PORT)),
            format!("--peer-listen={peer}"),
        ];
        arguments.extend(self.plan.arguments.iter().cloned().chain(flags));

        let log = self.directory.join(format!("replica-{id}.log"));
        self.replicas.insert(id, Process::new(self.first_program(), arguments, log));
        self.manifest.replicas.push(Replica { id, api: format!("https://{api}"), http: String::new(), data_dir });
        if let Some(library) = self.proxies().plan.shim.clone() {
            self.attach_shim(id, &library)?;
        }
        Ok(())
    }

    /// Gives the proxies the present pid of a replica, by which they recognise its connections.
    pub(crate) fn update_owner(&self, id: u16) {
        let Some(proxies) = &self.proxies else { return };
        match self.process(id).and_then(Process::pid) {
            Ok(pid) => proxies.network.owners().set(id, pid),
            Err(_absent) => proxies.network.owners().remove(id),
        }
    }

    #[must_use]
    pub fn network(&self) -> &Network {
        &self.proxies().network
    }

    /// Returns the id of each replica with the URL at which `client` reaches it through a proxy.
    #[must_use]
    pub fn routes(&self, client: u16) -> Vec<(u16, String)> {
        let route = |id| (id, format!("https://{}", self.address(PROXY_HOST_OFFSET + id, CLIENT_PORT + client)));
        self.ids().into_iter().map(route).collect()
    }

    #[must_use]
    pub fn clients(&self) -> u16 {
        self.proxies().plan.clients
    }

    /// Returns these replicas with their peer addresses, in the format of `--initial-cluster`.
    #[must_use]
    pub fn members(&self, ids: &[u16]) -> String {
        let member = |id: &u16| format!("{id}={}", self.address(PROXY_HOST_OFFSET + id, PEER_PORT));
        ids.iter().map(member).collect::<Vec<_>>().join(",")
    }

    /// Holds back all traffic between a replica and the others.
    pub fn isolate(&self, id: u16) {
        for other in self.others(id) {
            self.network().link(Place::Replica(id), Place::Replica(other)).stall();
            self.network().link(Place::Replica(other), Place::Replica(id)).stall();
        }
    }

    /// Runs `quiltd operator` as the admin and returns its output.
    pub async fn operator(&self, arguments: &[&str]) -> Result<String> {
        let through = self.manifest.replicas.first().context("there is no replica")?;
        let ca = &self.manifest.ca;
        let mut command = Command::new(&self.program);
        ignore_host_settings(command.as_std_mut());
        command.env("QUILTD_ADDRESS", &through.api).env("QUILTD_CA", ca);
        command.env("QUILTD_TOKEN_FILE", Path::new(ca).with_file_name("admin.key"));
        run(command.arg("operator").args(arguments)).await
    }

    #[must_use]
    pub fn has_previous(&self) -> bool {
        self.proxies().plan.previous.is_some()
    }

    /// Starts a stopped replica with another build.
    pub fn restart_as(&mut self, id: u16, build: Build) -> Result<()> {
        self.process_mut(id)?.program = match build {
            Build::Current => self.program.clone(),
            Build::Previous => self.proxies().plan.previous.clone().context("there is no previous build")?,
        };
        self.restart(id)
    }

    /// Prepares a new replica that will join through replica `through`, and returns its id. Does not start it.
    pub async fn prepare_join(&mut self, through: u16, replaces: Option<u16>) -> Result<u16> {
        let id = self.next_id()?;
        let wanted = json!({ "ttl_secs": 600, "max_uses": 1 });
        let token = self.admin(through)?.post("/api/admin/replica-tokens", &wanted).await?.expect(201)?;
        DirBuilder::new().mode(0o700).create(self.data_dir(id))?;

        // Clients of the replaced replica keep using its address, so the certificate must name that address too.
        let mut flags = self.name_flags(&[&[id], replaces.as_slice()].concat());
        flags.extend([
            format!("--peer-advertise={}", self.address(PROXY_HOST_OFFSET + id, PEER_PORT)),
            format!("--join={}", self.replica(through)?.api),
            format!("--token-file={}", self.save_token(&format!("replica-{id}.token"), &token["token"])?),
        ]);

        self.add_replica(id, flags).await?;
        Ok(id)
    }

    /// Starts a new replica, waits until it is a voter, and returns its id. If it replaces a removed replica, the
    /// clients of the removed one are redirected to it.
    pub async fn join(&mut self, through: u16, replaces: Option<u16>, limit: Duration) -> Result<u16> {
        let id = self.prepare_join(through, replaces).await?;
        self.restart(id)?;

        within(limit, &format!("replica {id} is a voter"), || async {
            let status = self.status(through).await?;
            ensure!(voters(&status).contains(&id.into()), "{status}");
            Ok(())
        })
        .await?;

        if let Some(dead) = replaces {
            self.network().redirect(Place::Replica(dead), Place::Replica(id), self.address(id, API_PORT));
        }

        Ok(id)
    }

    /// Predicts the id of the next replica. The control plane never reuses an id, and the harness never removes a
    /// replica's directory, so the next id follows the highest in the directories' names.
    fn next_id(&self) -> Result<u16> {
        let entries = fs::read_dir(self.directory.join("cp"))?.flatten();
        let numbers =
            entries.filter_map(|entry| entry.file_name().to_str()?.strip_prefix("replica-")?.parse::<u16>().ok());
        Ok(numbers.max().unwrap_or(0) + 1)
    }

    /// Whether enough ids are left for new replicas: more than twice as many as the cluster started with. An id must
    /// fit into the last byte of its proxy's address.
    #[must_use]
    pub fn has_numbers_left(&self) -> bool {
        let id_max = u16::from(u8::MAX) - PROXY_HOST_OFFSET;
        self.next_id().is_ok_and(|next| next + 2 * self.plan.shape.replicas < id_max)
    }

    /// Kills and forgets a replica that has been removed from the control plane.
    pub fn forget(&mut self, id: u16) -> Result<()> {
        if self.replicas.remove(&id).is_none() {
            return Ok(());
        }

        self.shims.remove(&id);
        self.manifest.replicas.retain(|replica| replica.id != id);
        self.update_owner(id);

        if self.proxies().plan.removed_data == RemovedData::Removed {
            // Leave an empty directory, so that `next_id` still counts this id as used.
            fs::remove_dir_all(self.data_dir(id))?;
            fs::create_dir(self.data_dir(id))?;
        }
        Ok(())
    }
}

/// Runs a command that must succeed, and returns its output.
async fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().await;
    let output = output.with_context(|| format!("{} cannot be run", command.as_std().get_program().display()))?;

    let arguments: Vec<_> = command.as_std().get_args().map(|argument| argument.to_string_lossy()).collect();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "quiltd {}: {}: {stderr}", arguments.join(" "), output.status);
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}
