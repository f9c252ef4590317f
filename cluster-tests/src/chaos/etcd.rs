//! Injects the lasting link faults of a chaos scenario (those that outlast every timeout) into etcd, for comparison
//! with quiltd.
//!
//! etcd runs with its default timing, behind the same *fault proxies*, which relay the traffic between members and
//! inject the faults. Its answers are recorded in the same way. Its behaviour is only described, never judged.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quilt_test_support::Rng;
use serde_json::json;
use tokio::task::JoinSet;

use super::member::{Access, Member};
use super::observer::Observer;
use super::run::Setting;
use super::scenario::Scenario;
use super::table::Symptoms;
use crate::bench::etcd::{Etcd, PeerAddress};
use crate::client::{Client, Credential};
use crate::cluster::free_address;
use crate::fault::{Fault, LOST_WRITE_TIMEOUT, LinkSet, Order, Target, draw_text};
use crate::process::Process;
use crate::proxy::{Dialling, Network, Place, Shape};
use crate::wait::until;

/// An etcd cluster behind fault proxies. The id of a member is its index in `processes` and `clients`.
struct ProxiedEtcd {
    network: Network,
    processes: Vec<Process>,
    clients: Vec<Client>,
}

/// Runs the faults of a scenario's first phase against etcd, in a new directory below `out`, and returns what clients
/// saw. Returns `None` unless the scenario begins with a link fault.
pub(super) async fn measure_symptoms(
    program: &Path,
    scenario: &Scenario,
    setting: &Setting,
    seed: u64,
    out: &Path,
) -> Result<Option<Symptoms>> {
    let Some(phase) = scenario.phases.first().filter(|phase| matches!(phase.faults, [Fault::Links(..), ..])) else {
        return Ok(None);
    };

    let directory = tempfile::tempdir_in(out)?;
    let count = scenario.replicas.unwrap_or(setting.replicas);
    let mut etcd = ProxiedEtcd::start(program, directory.path(), count, seed).await?;
    let mut observer = Observer::default();
    let mut load = JoinSet::new();
    for (id, client) in (0..).zip(&etcd.clients) {
        observer.add_member(id, Member::Etcd(client.clone()));
        load.spawn(send_load(Member::Etcd(client.clone()), setting.rate / f64::from(count)));
    }

    let mut since = Instant::now();
    let mut large_write = None;
    for fault in phase.faults {
        let leader = until("every member of etcd serves", || etcd.find_leader()).await?;
        since = Instant::now();
        match *fault {
            Fault::Links(over, trouble) => etcd.shape_links(over, leader, trouble.shape().context("it is constant")?),
            Fault::Kill(Target::Leader) => etcd.kill_member(leader).await?,
            Fault::Restart(Order::Together) => etcd.restart_members().await?,
            Fault::LargeWrite(through, bytes) => {
                let write = etcd.write_large_value(through, leader, bytes, seed);
                if etcd.network.carries_packet(bytes) {
                    large_write = Some(write.await.ok());
                } else {
                    let _any_outcome = tokio::time::timeout(LOST_WRITE_TIMEOUT, write).await;
                }
            }
            other => bail!("this fault cannot be injected into etcd: {other}"),
        }
    }
    tokio::time::sleep(Duration::from_millis(phase.hold_ms.start * setting.stretch)).await;

    let mut symptoms = Symptoms::describe(&observer.record(), &(since..Instant::now()));
    if let Some(took) = large_write {
        symptoms.add_large_write(took);
    }
    Ok(Some(symptoms))
}

/// Sends reads and writes in turn, at this rate per second.
async fn send_load(member: Member, rate: f64) {
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
    let mut under_way = JoinSet::new();
    for access in Access::BOTH.into_iter().cycle() {
        ticks.tick().await;
        let member = member.clone();
        under_way.spawn(async move { member.request(access).await });
        while under_way.try_join_next().is_some() {}
    }
}

impl ProxiedEtcd {
    async fn start(program: &Path, directory: &Path, count: u16, seed: u64) -> Result<Self> {
        let network = Network::new(seed);
        let mut peers = Vec::new();
        for id in 0..count {
            let listen = free_address(1)?;
            let any_port = "127.0.0.1:0".parse()?;
            let proxy = network.proxy(any_port, Dialling::Replicas, Place::Replica(id), listen.parse()?).await?;
            peers.push(PeerAddress { listen, advertise: proxy.to_string() });
        }

        let Etcd { dial, members: processes } = Etcd::start_at(program, directory, &peers)?;
        for (id, process) in (0..).zip(&processes) {
            network.owners().set(id, process.pid()?);
        }

        let connect = |server| Client::new(&format!("https://{server}"), &dial.ca_pem, Credential::None);
        let clients = dial.servers.iter().map(connect).collect::<Result<_>>()?;
        Ok(Self { network, processes, clients })
    }

    fn list_running(&self) -> Vec<u16> {
        self.network.owners().processes().into_keys().collect()
    }

    /// Returns the id of the leader. Fails unless every running member serves a read.
    async fn find_leader(&self) -> Result<u16> {
        let mut leader = None;
        for id in self.list_running() {
            let client = &self.clients[usize::from(id)];
            Member::Etcd(client.clone()).request(Access::Read).await?;

            let status = client.post("/v3/maintenance/status", &json!({})).await?.expect(200)?;
            if status["leader"] == status["header"]["member_id"] {
                leader = Some(id);
            }
        }
        leader.context("no member leads")
    }

    fn shape_links(&self, over: LinkSet, leader: u16, shape: Shape) {
        for from in self.list_running() {
            for to in self.list_running() {
                if over == LinkSet::Peers || [from, to].contains(&leader) {
                    self.network.link(Place::Replica(from), Place::Replica(to)).set(shape);
                }
            }
        }
    }

    async fn kill_member(&mut self, id: u16) -> Result<()> {
        self.network.owners().remove(id);
        self.processes[usize::from(id)].kill().await
    }

    async fn restart_members(&mut self) -> Result<()> {
        let ids = self.list_running();
        for id in &ids {
            self.kill_member(*id).await?;
        }
        for id in ids {
            self.network.owners().set(id, self.processes[usize::from(id)].start()?);
        }
        Ok(())
    }

    /// Writes a value of `bytes` through the leader or a follower, and returns how long that took.
    async fn write_large_value(&self, through: Target, leader: u16, bytes: usize, seed: u64) -> Result<Duration> {
        let fits = |id: &u16| (*id == leader) == (through == Target::Leader);
        let id = self.list_running().into_iter().find(fits).context("no such member runs")?;
        // etcd expects base64, in which any four letters are three bytes.
        let body = json!({"key": "bGFyZ2U=", "value": draw_text(&mut Rng::new(seed), bytes / 3 * 4)});

        let begun = Instant::now();
        self.clients[usize::from(id)].post("/v3/kv/put", &body).await?.expect(200)?;
        Ok(begun.elapsed())
    }
}
