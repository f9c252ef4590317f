//! [`Plane`]: the processes of a control plane of quiltd or of upstream Kubernetes, on free ports, with TLS, and
//! without limits on requests. A *host* is one of three groups of processes that are killed together.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;

use super::instructions::{Counter, write_wrapper};
use crate::bench::etcd::{Etcd, version};
use crate::bench::servers::{raise_budget, stop_backups};
use crate::binary;
use crate::client::{Client, Credential, generate_key};
use crate::cluster::{Cluster, Plan, Shape, elements, free_address, text};
use crate::process::{Process, ProcessState, ignore_host_settings};
use crate::wait::{until, within};

/// How long Nodes stay ready without a heartbeat. No real kubelet runs, so the timeout is the longest that quiltd
/// allows.
const NODE_TIMEOUT_SECS: u64 = 3_600;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Programs {
    /// A build of quiltd, by default the one under test.
    Quiltd(Option<PathBuf>),
    /// A single replica of the build under test, whose instructions are counted.
    Counted,
    Upstream {
        /// A directory with kube-apiserver, kube-controller-manager and kube-scheduler.
        programs: PathBuf,
        etcd: PathBuf,
    },
}

/// How the host that leads is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// Its processes get SIGKILL, so their connections close.
    Killed,
    /// Its processes get SIGSTOP, so their connections stay open, as when the host fails.
    Silent,
}

impl Programs {
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Quiltd(None) | Self::Counted => "quiltd",
            Self::Quiltd(Some(_)) => "other build",
            Self::Upstream { .. } => "upstream",
        }
    }

    /// Returns the versions of the programs. Fails if a program does not run.
    pub fn describe(&self) -> Result<String> {
        match self {
            Self::Quiltd(program) => version(&program.clone().map_or_else(binary::quiltd, Ok)?),
            Self::Counted => version(&binary::quiltd()?),
            Self::Upstream { programs, etcd } => {
                Ok(format!("{} on etcd {}", version(&programs.join("kube-apiserver"))?, version(etcd)?))
            }
        }
    }
}

/// A running control plane. Dropping it ends its processes and deletes their data.
pub(super) struct Plane {
    /// An administrator's client of each API server.
    pub(super) clients: Vec<Client>,
    pub(super) counter: Option<Counter>,
    cluster: Option<Cluster>,
    /// Upstream's processes: the members of etcd, the API servers, and then controller manager and scheduler of each
    /// host that has them.
    processes: Vec<Process>,
    /// The host that is killed or silent.
    lost: Option<usize>,
    directory: TempDir,
}

const HOSTS: usize = 3;
/// The index of the first controller manager among upstream's processes.
const CONTROLLERS: usize = 2 * HOSTS;
/// The longest time that a server may need to start with a large state.
const RESTART_LIMIT: Duration = Duration::from_secs(600);

impl Plane {
    /// Starts a control plane, and waits until all servers are ready and a controller has done its first work.
    pub(super) async fn start(programs: &Programs, under: &Path) -> Result<Self> {
        let directory = tempfile::tempdir_in(under)?;
        let plan = Plan { directory: Some(directory.path().to_owned()), ..Plan::default() };
        match programs {
            Programs::Quiltd(program) => {
                // The program is named explicitly, since otherwise `Cluster::launch` would also wait until every
                // replica knows the addresses of all, and that wait would count as part of the start.
                let program = Some(program.clone().map_or_else(binary::quiltd, Ok)?);
                Box::pin(Self::start_quiltd(Plan { program, ..plan }, directory)).await
            }
            Programs::Counted => {
                let program = Some(write_wrapper(&binary::quiltd()?, directory.path())?);
                let plan = Plan { program, shape: Shape { replicas: 1, agents: 0 }, ..plan };
                let plane = Box::pin(Self::start_quiltd(plan, directory)).await?;
                Ok(Self { counter: plane.pids().pop().map(|pid| Counter::new(pid, plane.directory.path())), ..plane })
            }
            Programs::Upstream { programs, etcd } => Box::pin(Self::start_upstream(programs, etcd, directory)).await,
        }
    }

    /// Returns the pids of the processes that run.
    pub(super) fn pids(&self) -> Vec<u32> {
        let upstream = self.processes.iter().filter_map(|process| process.pid().ok());
        self.cluster.iter().flat_map(Cluster::pids).chain(upstream).collect()
    }

    /// Returns a client that may create clusters, or `None` for upstream. `number` selects the server, round robin.
    pub(super) fn find_tenant(&self, number: usize) -> Option<Client> {
        let key = Credential::Bearer(self.cluster.as_ref()?.manifest().api_key.clone());
        Some(self.clients[number % self.clients.len()].with(key))
    }

    pub(super) const fn is_upstream(&self) -> bool {
        self.cluster.is_none()
    }

    /// Whether upstream has a second controller manager and scheduler.
    pub(super) const fn has_standby(&self) -> bool {
        self.processes.len() > CONTROLLERS + 2
    }

    /// Ends upstream's controller manager and scheduler.
    pub(super) async fn stop_controllers(&mut self) -> Result<()> {
        for process in self.processes.iter_mut().skip(CONTROLLERS) {
            process.kill().await?;
        }
        Ok(())
    }

    /// Starts upstream's controller manager and scheduler again, now with leader election. They run without election
    /// until then, because they would lose their lease and exit while all CPUs are busy.
    pub(super) fn start_with_election(&mut self) -> Result<()> {
        for process in self.processes.iter_mut().skip(CONTROLLERS) {
            process.arguments.retain(|flag| flag != "--leader-elect=false");
            process.start()?;
        }
        Ok(())
    }

    /// Starts a second controller manager and scheduler, with the API server of the second host.
    pub(super) fn start_standby(&mut self) -> Result<()> {
        for index in CONTROLLERS..self.processes.len() {
            let Process { program, arguments, log, .. } = &self.processes[index];
            let arguments = arguments.iter().map(|flag| flag.replace("kubeconfig-0", "kubeconfig-1")).collect();
            let mut standby = Process::new(program.clone(), arguments, log.with_extension("standby.log"));
            standby.start()?;
            self.processes.push(standby);
        }
        Ok(())
    }

    /// Starts those of upstream's controller managers and schedulers again that have lost their lease and exited, as
    /// their kubelet would.
    pub(super) fn revive_controllers(&mut self) -> Result<()> {
        for (index, process) in self.processes.iter_mut().skip(CONTROLLERS).enumerate() {
            if self.lost != Some(index / 2) && process.ended()?.is_some() {
                process.start()?;
            }
        }
        Ok(())
    }

    /// Waits until the control plane is healthy, and returns the index of the host that runs the controllers. For quiltd
    /// it runs `quiltd status --wait`, as an operator would.
    pub(super) async fn wait_for_leader(&self) -> Result<usize> {
        let Some(cluster) = &self.cluster else {
            return until("an active controller manager", || async { self.find_active() }).await;
        };

        let manifest = cluster.manifest();
        let addresses: Vec<&str> = manifest.replicas.iter().map(|replica| replica.api.as_str()).collect();
        let mut status = Command::new(&cluster.dev()?.program);
        ignore_host_settings(&mut status);
        status.args(["status", &format!("--wait={}s", RESTART_LIMIT.as_secs()), "--output=jsonpath={.leader}"]);
        status.env("QUILTD_ADDRESS", addresses.join(",")).env("QUILTD_CA", &manifest.ca);
        status.env("QUILTD_TOKEN_FILE", Path::new(&manifest.ca).with_file_name("admin.key"));
        status.env("QUILTD_STATE_DIR", self.directory.path().join("client-state"));

        let output = tokio::process::Command::from(status).output().await.context("quiltd cannot be started")?;
        ensure!(output.status.success(), "quiltd status --wait: {}", String::from_utf8_lossy(&output.stderr));
        let leader: u16 = String::from_utf8_lossy(&output.stdout).trim().parse().context("the status has no leader")?;
        cluster.ids().iter().position(|id| *id == leader).context("a leader among the replicas")
    }

    /// Returns the host of upstream's controller manager that holds the lease. The lease itself names only the machine,
    /// which is the same for both, so the logs have to tell.
    fn find_active(&self) -> Result<usize> {
        if !self.has_standby() {
            return Ok(0);
        }

        for (host, manager) in self.processes[CONTROLLERS..].iter().step_by(2).enumerate() {
            let log = manager.output()?.to_lowercase();
            let since_start = log.rsplit("attempting to acquire leader lease").next().unwrap_or_default();
            if manager.is_alive() && since_start.contains("successfully acquired lease") {
                return Ok(host);
            }
        }
        bail!("no controller manager holds the lease")
    }

    /// Returns the servers of a host, and then its controller manager and scheduler if it has them.
    fn processes_of(&mut self, host: usize) -> Result<Vec<&mut Process>> {
        if let Some(cluster) = &mut self.cluster {
            return Ok(vec![cluster.process_mut(cluster.ids()[host])?]);
        }

        let own = [host, HOSTS + host, CONTROLLERS + 2 * host, CONTROLLERS + 2 * host + 1];
        Ok(self.processes.iter_mut().enumerate().filter(|(index, _)| own.contains(index)).map(|(_, own)| own).collect())
    }

    /// Signals all processes of a host. It does not wait for their end, which takes longer the more memory they have.
    pub(super) fn lose(&mut self, host: usize, loss: Loss) -> Result<()> {
        self.lost = Some(host);
        for process in self.processes_of(host)? {
            process.signal(if loss == Loss::Killed { Signal::KILL } else { Signal::STOP })?;
        }
        Ok(())
    }

    /// Starts the killed processes of the lost host, or lets the silent ones continue. Returns when that began. It does
    /// not wait until a replica of quiltd is ready.
    pub(super) async fn bring_back(&mut self) -> Result<Instant> {
        let host = self.lost.take().context("no host is lost")?;
        let client = self.clients[host].clone();
        let mut servers = self.processes_of(host)?;
        let mut controllers = servers.split_off(servers.len().min(2));

        // A silent controller has lost its lease, and would exit as soon as it continued.
        for process in &mut controllers {
            process.kill().await?;
        }
        for process in servers.iter_mut().filter(|process| process.state() != ProcessState::Paused) {
            process.wait_until_killed().await?;
        }

        let begun = Instant::now();
        for process in servers {
            if process.state() == ProcessState::Paused {
                process.signal(Signal::CONT)?;
            } else {
                process.start()?;
            }
        }
        for process in controllers {
            // The controller manager exits if it has to wait long for its API server.
            wait_ready(&client).await?;
            process.start()?;
        }
        Ok(begun)
    }

    async fn start_quiltd(plan: Plan, directory: TempDir) -> Result<Self> {
        let cluster = Cluster::launch(plan).await?;
        raise_budget(&cluster, "default").await?;
        stop_backups(&cluster).await?;

        let clusters = cluster.tenant(1)?.get("/api/clusters").await?.expect(200)?;
        for id in elements(&clusters["clusters"]).map(|cluster| text(&cluster["id"])) {
            let timeout = json!({"node_timeout_secs": NODE_TIMEOUT_SECS});
            cluster.admin(1)?.patch(&format!("/api/admin/clusters/{id}"), &timeout).await?.expect(200)?;
        }

        let clients = cluster.ids().into_iter().map(|id| cluster.admin(id)).collect::<Result<Vec<_>>>()?;
        wait_for_path(&clients, "/readyz", &[]).await?;
        wait_for_path(&clients, DEFAULT_ACCOUNT, &[]).await?;
        Ok(Self { clients, counter: None, cluster: Some(cluster), processes: Vec::new(), lost: None, directory })
    }

    async fn start_upstream(programs: &Path, etcd: &Path, directory: TempDir) -> Result<Self> {
        // etcd's certificate is for 127.0.0.1, so the other servers use it too.
        let Etcd { dial, members: mut processes } = Etcd::start(etcd, directory.path())?;
        let files = directory.path().display().to_string();
        let start = |program: &str, number: usize, flags: &str| {
            let flags = flags.split_whitespace().map(|flag| flag.replace("FILES", &files)).collect();
            let log = directory.path().join(format!("{program}-{number}.log"));
            let mut process = Process::new(programs.join(program), flags, log);
            process.start().map(|_pid| process)
        };

        let secret = generate_key()?.serialize_der();
        let token = format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&secret));
        std::fs::write(directory.path().join("tokens.csv"), format!("{token},admin,admin,system:masters\n"))?;

        let members: Vec<String> = dial.servers.iter().map(|member| format!("https://{member}")).collect();
        let addresses = members.iter().map(|_| free_address(1)).collect::<Result<Vec<_>>>()?;
        let mut clients = Vec::new();
        for (number, address) in addresses.iter().enumerate() {
            let port = address.rsplit(':').next().context("an address has a port")?;
            let flags = format!("{API_SERVER} --secure-port={port} --etcd-servers={}", members.join(","));
            processes.push(start("kube-apiserver", number, &flags)?);
            clients.push(Client::new(&format!("https://{address}"), &dial.ca_pem, Credential::Bearer(token.clone()))?);
        }
        wait_for_path(&clients, "/readyz", &processes).await?;

        for (host, address) in addresses.iter().enumerate() {
            let server = json!({"server": format!("https://{address}"), "certificate-authority": "ca.crt"});
            let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "clusters": [{"name": "bench", "cluster": server}], "users": [{"name": "bench", "user": {"token": token}}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}]});
            std::fs::write(directory.path().join(format!("kubeconfig-{host}")), kubeconfig.to_string())?;
        }

        let flags = format!(
            "{UNTHROTTLED} --root-ca-file=FILES/ca.crt --service-account-private-key-file=FILES/member.key \
             --node-monitor-grace-period={NODE_TIMEOUT_SECS}s"
        );
        processes.push(start("kube-controller-manager", 0, &flags)?);
        processes.push(start("kube-scheduler", 0, UNTHROTTLED)?);
        wait_for_path(&clients, DEFAULT_ACCOUNT, &processes).await?;
        Ok(Self { clients, counter: None, cluster: None, processes, lost: None, directory })
    }
}

const DEFAULT_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

/// The flags of kube-apiserver. It refuses to advertise a loopback address, so it advertises one from the range for
/// documentation, to which nothing connects.
const API_SERVER: &str = "--bind-address=127.0.0.1 --advertise-address=192.0.2.1 --endpoint-reconciler-type=none
    --etcd-cafile=FILES/ca.crt --etcd-certfile=FILES/member.crt --etcd-keyfile=FILES/member.key
    --tls-cert-file=FILES/member.crt --tls-private-key-file=FILES/member.key --client-ca-file=FILES/ca.crt
    --token-auth-file=FILES/tokens.csv --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction
    --service-account-key-file=FILES/member.crt --service-account-signing-key-file=FILES/member.key
    --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/16";

/// The flags that the controller manager and the scheduler share, which lift their client-side rate limits.
const UNTHROTTLED: &str =
    "--kubeconfig=FILES/kubeconfig-0 --secure-port=0 --leader-elect=false --kube-api-qps=5000 --kube-api-burst=5000";

pub(super) async fn wait_ready(client: &Client) -> Result<()> {
    within(RESTART_LIMIT, "a restarted server is ready", || async {
        client.get("/readyz").await?.expect(200).map(drop)
    })
    .await
}

/// Waits until each server has `path`. Fails at once if one of the processes ends.
async fn wait_for_path(clients: &[Client], path: &str, processes: &[Process]) -> Result<()> {
    let find_ended = || processes.iter().find(|process| !process.is_alive());
    for client in clients {
        until(path, || async {
            if find_ended().is_some() { Ok(()) } else { client.get(path).await?.expect(200).map(drop) }
        })
        .await?;
    }

    let ended = find_ended().map(|process| format!("{}: {}", process.program.display(), process.last_words()));
    ensure!(ended.is_none(), "a server has ended: {}", ended.unwrap_or_default());
    Ok(())
}
