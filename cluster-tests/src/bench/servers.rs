//! The servers of a benchmark. [`Servers`] are the three processes of one side, which is quiltd or etcd. [`Sides`] are
//! the servers of the quiltd under test and those of the [`Peer`] that it is compared with.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::client::{Dial, EtcdStatus, Freshness, Side};
use super::etcd::Etcd;
use crate::cluster::{Cluster, Plan};
use crate::process::Process;
use crate::wait::until;

/// The longest wait for the status of a member that is starting.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The program that quiltd is compared with.
#[derive(Clone, Debug)]
pub enum Peer {
    Etcd(PathBuf),
    /// Another build of quiltd, to measure a change.
    Quiltd(PathBuf),
}

impl Peer {
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Etcd(_) => "etcd",
            Self::Quiltd(_) => "other build",
        }
    }

    async fn start(&self, under: &Path) -> Result<Servers> {
        match self {
            Self::Etcd(program) => Servers::etcd(program, under).await,
            Self::Quiltd(program) => Servers::quiltd(Some(program), under).await,
        }
    }
}

pub(super) struct Sides {
    pub(super) ours: Servers,
    pub(super) peer: Option<Servers>,
}

impl Sides {
    pub(super) async fn start(peer: Option<&Peer>, under: &Path, say: &mut dyn FnMut(&str)) -> Result<Self> {
        say("starting three replicas of quiltd");
        let ours = Servers::quiltd(None, under).await?;
        let peer = match peer {
            Some(peer) => {
                say(&format!("starting what it is compared with: {}", peer.name()));
                Some(peer.start(under).await?)
            }
            None => None,
        };

        let sides = Self { ours, peer };
        for servers in sides.each() {
            servers.settled().await?;
        }
        Ok(sides)
    }

    pub(super) fn each(&self) -> impl Iterator<Item = &Servers> {
        std::iter::once(&self.ours).chain(&self.peer)
    }

    /// Ends a successful run and deletes its data.
    pub(super) fn passed(self) {
        self.ours.passed();
        if let Some(peer) = self.peer {
            peer.passed();
        }
    }
}

/// Raises a tenant's resource quota so far that its writes are still checked against the quota, but never reach it.
pub(crate) async fn raise_budget(cluster: &Cluster, tenant: &str) -> Result<()> {
    let unlimited = 1_u64 << 50;
    let budget =
        json!({"bytes": unlimited, "objects": unlimited, "pods": unlimited, "clusters": unlimited, "requests": -1});
    change_if_known(cluster, &format!("/api/admin/tenants/{tenant}/budget"), &budget).await
}

/// Turns off scheduled backups. Each replica would take its first backup five minutes after its start, and distort
/// whichever measurement runs then. Backups are measured separately.
pub(crate) async fn stop_backups(cluster: &Cluster) -> Result<()> {
    change_if_known(cluster, "/api/admin/backups/schedule", &json!({"every_seconds": 0})).await
}

/// Patches a setting. A 404 is accepted, since earlier releases of quiltd do not have the route.
async fn change_if_known(cluster: &Cluster, path: &str, change: &Value) -> Result<()> {
    until(path, || async {
        let reply = cluster.admin(1)?.patch(path, change).await?;
        ensure!([200, 404].contains(&reply.status.as_u16()), "{}", reply.body);
        Ok(())
    })
    .await
}

#[derive(Debug)]
pub enum Servers {
    Quiltd(Box<Cluster>),
    Etcd(Etcd),
}

impl Servers {
    /// Starts three replicas of quiltd with their key-value service, by default of the build under test.
    pub async fn quiltd(program: Option<&Path>, under: &Path) -> Result<Self> {
        let program = program.map(Path::to_owned);
        let directory = Some(tempfile::tempdir_in(under)?.keep());
        let plan = Plan { arguments: vec!["--kv-api".to_owned()], program, directory, ..Plan::default() };
        let cluster = Cluster::launch(plan).await?;

        raise_budget(&cluster, "default").await?;
        stop_backups(&cluster).await?;
        Ok(Self::Quiltd(Box::new(cluster)))
    }

    pub async fn etcd(program: &Path, under: &Path) -> Result<Self> {
        let servers = Self::Etcd(Etcd::start(program, &under.join("etcd"))?);
        servers.settled().await?;
        Ok(servers)
    }

    /// Returns how to connect to the servers, with the admin key for quiltd.
    pub fn dial(&self) -> Result<Dial> {
        match self {
            Self::Quiltd(cluster) => {
                let replicas = cluster.manifest().replicas.iter();
                let servers = replicas
                    .map(|replica| replica.api.strip_prefix("https://").map(str::to_owned).context("an https address"))
                    .collect::<Result<_>>()?;
                Ok(Dial {
                    side: Side::Quiltd,
                    servers,
                    ca_pem: cluster.ca_pem().to_owned(),
                    token: Some(cluster.manifest().admin_token.clone()),
                })
            }
            Self::Etcd(etcd) => Ok(etcd.dial.clone()),
        }
    }

    /// Returns how to connect with the key of a tenant, whose permissions are checked in its clusters.
    pub fn dial_tenant(&self) -> Result<Dial> {
        let token = Some(self.cluster()?.manifest().api_key.clone());
        Ok(Dial { token, ..self.dial()? })
    }

    /// Returns the cluster of quiltd. Fails for etcd, which does not serve the Kubernetes API.
    pub fn cluster(&self) -> Result<&Cluster> {
        match self {
            Self::Quiltd(cluster) => Ok(cluster),
            Self::Etcd(_) => bail!("etcd does not serve the Kubernetes API"),
        }
    }

    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        match self {
            Self::Quiltd(cluster) => cluster.pids(),
            Self::Etcd(etcd) => etcd.members.iter().filter_map(|member| member.pid().ok()).collect(),
        }
    }

    /// Waits until all three run and one leads. Returns the leader's index.
    pub async fn settled(&self) -> Result<usize> {
        match self {
            Self::Quiltd(cluster) => {
                cluster.wait_all_ready().await?;
                let leader = cluster.leader().await?;
                cluster.ids().iter().position(|id| *id == leader).context("a leader among the replicas")
            }
            Self::Etcd(etcd) => {
                let members = etcd.members.len();
                until("a leader of etcd and three members that know it", || async {
                    let mut leader = None;
                    for member in 0..members {
                        if etcd_status(etcd, member).await?.leads {
                            leader = Some(member);
                        }
                    }
                    ensure!(self.pids().len() == members, "a member has ended");
                    leader.context("none leads")
                })
                .await
            }
        }
    }

    /// Waits until a restarted server answers.
    pub async fn serving(&self, server: usize) -> Result<()> {
        match self {
            Self::Quiltd(cluster) => cluster.wait_ready(id(cluster, server)?).await,
            Self::Etcd(etcd) => {
                until("a member that serves", || async {
                    // The leader has to confirm a linearizable read. A replica of quiltd is likewise ready only once
                    // the leader confirms its reads.
                    let reading = async {
                        let mut client = etcd.dial.connect(server).await?;
                        Ok(client.get("bench/ready".to_owned(), Freshness::Linear).await.map(drop)?)
                    };
                    let read: Result<()> = tokio::time::timeout(STATUS_TIMEOUT, reading).await?;
                    read
                })
                .await
            }
        }
    }

    pub async fn term(&self) -> Result<u64> {
        let leader = self.settled().await?;
        match self {
            Self::Quiltd(cluster) => {
                cluster.status(id(cluster, leader)?).await?["term"].as_u64().context("a term in the status")
            }
            Self::Etcd(etcd) => Ok(etcd_status(etcd, leader).await?.term),
        }
    }

    pub fn process(&mut self, server: usize) -> Result<&mut Process> {
        match self {
            Self::Quiltd(cluster) => cluster.process_mut(id(cluster, server)?),
            Self::Etcd(etcd) => etcd.members.get_mut(server).context("such a member"),
        }
    }

    /// Transfers leadership to the next server, as an operator would.
    pub async fn transfer(&self, leader: usize) -> Result<()> {
        let next = (leader + 1) % self.pids().len();
        match self {
            Self::Quiltd(cluster) => {
                let to = json!({ "to": id(cluster, next)? });
                cluster.admin(id(cluster, leader)?)?.post("/api/admin/leader", &to).await?.expect(200).map(drop)
            }
            Self::Etcd(etcd) => {
                let to = etcd_status(etcd, next).await?.id;
                Ok(etcd.dial.connect(leader).await?.etcd_move_leader(to).await?)
            }
        }
    }

    /// Ends a successful run and deletes its data.
    pub fn passed(self) {
        if let Self::Quiltd(cluster) = self {
            cluster.passed();
        }
    }
}

/// Returns the id of the replica with this index.
fn id(cluster: &Cluster, server: usize) -> Result<u16> {
    cluster.ids().get(server).copied().context("such a replica")
}

/// Returns the status of an etcd member. Fails unless it answers soon.
async fn etcd_status(etcd: &Etcd, member: usize) -> Result<EtcdStatus> {
    let status = async { Ok(etcd.dial.connect(member).await?.etcd_status().await?) };
    tokio::time::timeout(STATUS_TIMEOUT, status).await?
}
