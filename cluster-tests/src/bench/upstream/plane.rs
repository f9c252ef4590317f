//! [`Plane`]: the processes of a control plane, on free ports, with TLS, and without limits on requests.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tempfile::TempDir;

use crate::bench::etcd::{Etcd, version};
use crate::bench::servers::raise_budget;
use crate::binary;
use crate::client::{Client, Credential};
use crate::cluster::{Cluster, Plan, elements, free_address, text};
use crate::process::Process;
use crate::wait::until;

/// Nothing runs the nodes. They stay ready for this long, which is the most that quiltd allows.
const NODE_TIMEOUT_SECS: u64 = 3_600;

#[derive(Clone, Debug)]
pub enum Programs {
    /// By default the build under test.
    Quiltd(Option<PathBuf>),
    /// A directory with etcd, kube-apiserver, kube-controller-manager and kube-scheduler.
    Upstream(PathBuf),
}

impl Programs {
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Quiltd(None) => "quiltd",
            Self::Quiltd(Some(_)) => "other build",
            Self::Upstream(_) => "upstream",
        }
    }

    /// Its versions. Fails if a program does not run.
    pub fn describe(&self) -> Result<String> {
        match self {
            Self::Quiltd(program) => version(&program.clone().map_or_else(binary::quiltd, Ok)?),
            Self::Upstream(programs) => {
                Ok(format!("{}, etcd {}", version(&programs.join("kube-apiserver"))?, version(&programs.join("etcd"))?))
            }
        }
    }
}

/// Dropping it ends its processes and deletes their data.
pub(super) struct Plane {
    /// An administrator's, of each server of the API.
    pub(super) clients: Vec<Client>,
    pub(super) pids: Vec<u32>,
    _cluster: Option<Cluster>,
    _processes: Vec<Process>,
    _directory: TempDir,
}

impl Plane {
    /// Returns when all servers are ready and a controller has done its first work.
    pub(super) async fn start(programs: &Programs, under: &Path) -> Result<Self> {
        let directory = tempfile::tempdir_in(under)?;
        match programs {
            Programs::Quiltd(program) => Box::pin(Self::start_quiltd(program.clone(), directory)).await,
            Programs::Upstream(programs) => Box::pin(Self::start_upstream(programs, directory)).await,
        }
    }

    async fn start_quiltd(program: Option<PathBuf>, directory: TempDir) -> Result<Self> {
        let plan = Plan { program, directory: Some(directory.path().to_owned()), ..Plan::default() };
        let cluster = Cluster::launch(plan).await?;
        raise_budget(&cluster, "default").await?;
        let clusters = cluster.tenant(1)?.get("/api/clusters").await?.expect(200)?;
        for id in elements(&clusters["clusters"]).map(|cluster| text(&cluster["id"])) {
            let timeout = json!({"node_timeout_secs": NODE_TIMEOUT_SECS});
            cluster.admin(1)?.patch(&format!("/api/admin/clusters/{id}"), &timeout).await?.expect(200)?;
        }
        let clients = cluster.ids().into_iter().map(|id| cluster.admin(id)).collect::<Result<Vec<_>>>()?;
        wait_for(&clients, "/readyz", &[]).await?;
        wait_for(&clients, DEFAULT_ACCOUNT, &[]).await?;
        let pids = cluster.pids();
        Ok(Self { clients, pids, _cluster: Some(cluster), _processes: Vec::new(), _directory: directory })
    }

    async fn start_upstream(programs: &Path, directory: TempDir) -> Result<Self> {
        // Its certificate is for 127.0.0.1, so the other servers use it too.
        let Etcd { dial, members: mut processes } = Etcd::start(&programs.join("etcd"), directory.path())?;
        let files = directory.path().display().to_string();
        let start = |program: &str, number: usize, flags: &str| {
            let flags = flags.split_whitespace().map(|flag| flag.replace("FILES", &files)).collect();
            let log = directory.path().join(format!("{program}-{number}.log"));
            let mut process = Process::new(programs.join(program), flags, log);
            process.start().map(|_pid| process)
        };
        let secret = rcgen::KeyPair::generate()?.serialize_der();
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
        wait_for(&clients, "/readyz", &processes).await?;

        let server = json!({"server": format!("https://{}", addresses[0]), "certificate-authority": "ca.crt"});
        let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "clusters": [{"name": "bench", "cluster": server}], "users": [{"name": "bench", "user": {"token": token}}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}]});
        std::fs::write(directory.path().join("kubeconfig"), kubeconfig.to_string())?;
        let flags = format!(
            "{UNTHROTTLED} --root-ca-file=FILES/ca.crt --service-account-private-key-file=FILES/member.key \
             --node-monitor-grace-period={NODE_TIMEOUT_SECS}s"
        );
        processes.push(start("kube-controller-manager", 0, &flags)?);
        processes.push(start("kube-scheduler", 0, UNTHROTTLED)?);
        wait_for(&clients, DEFAULT_ACCOUNT, &processes).await?;
        let pids = processes.iter().map(Process::pid).collect::<Result<_>>()?;
        Ok(Self { clients, pids, _cluster: None, _processes: processes, _directory: directory })
    }
}

const DEFAULT_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

/// Loopback is refused as the advertised address. Nothing connects to this one.
const API_SERVER: &str = "--bind-address=127.0.0.1 --advertise-address=192.0.2.1 --endpoint-reconciler-type=none
    --etcd-cafile=FILES/ca.crt --etcd-certfile=FILES/member.crt --etcd-keyfile=FILES/member.key
    --tls-cert-file=FILES/member.crt --tls-private-key-file=FILES/member.key --client-ca-file=FILES/ca.crt
    --token-auth-file=FILES/tokens.csv --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction
    --service-account-key-file=FILES/member.crt --service-account-signing-key-file=FILES/member.key
    --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/16";

const UNTHROTTLED: &str =
    "--kubeconfig=FILES/kubeconfig --secure-port=0 --leader-elect=false --kube-api-qps=5000 --kube-api-burst=5000";

/// Waits until each server has `path`. Fails at once if one of the processes ends.
async fn wait_for(clients: &[Client], path: &str, processes: &[Process]) -> Result<()> {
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
