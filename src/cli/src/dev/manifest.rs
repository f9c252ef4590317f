//! Writes `dev.json`, which tells other programs the addresses, processes and keys of a development control plane.
//! Fields may be added, but never changed or removed.

use std::path::Path;

use quilt_host::tls::files;
use serde::Serialize;

use crate::dev::layout::Layout;
use crate::dev::supervise::{Child, Supervisor};

#[derive(Serialize)]
pub(crate) struct Manifest {
    replicas: Vec<Replica>,
    agents: Vec<Agent>,
    cluster: &'static str,
    kubeconfig: String,
    ca: String,
    admin_token: String,
    tenant: &'static str,
    api_key: String,
    /// Always null. The field is meant for the address of a web UI, and `quiltd dev` starts none.
    ui: Option<String>,
    runtime: &'static str,
}

#[derive(Serialize)]
struct Replica {
    id: u16,
    pid: Option<u32>,
    argv: Vec<String>,
    env: std::collections::BTreeMap<String, String>,
    api: String,
    http: String,
    data_dir: String,
    peer: String,
    log: String,
}

#[derive(Serialize)]
struct Agent {
    name: String,
    pid: Option<u32>,
    argv: Vec<String>,
    log: String,
    data_dir: String,
    address: String,
    /// The file to pass to `nsenter --net=`. It is null unless the agent runs containers.
    network_namespace: Option<String>,
}

impl Manifest {
    pub(crate) fn new(layout: &Layout, supervisor: &Supervisor) -> Self {
        let child = |name: &str| supervisor.child(name);
        let argv = |name: &str| child(name).map(Child::argv).unwrap_or_default();
        let log = |name: &str| layout.log_file(name).display().to_string();

        let replicas = layout.replicas.iter().map(|replica| {
            let name = format!("replica-{}", replica.id);
            Replica {
                id: replica.id,
                pid: child(&name).and_then(Child::pid),
                argv: argv(&name),
                env: child(&name).map(Child::env).unwrap_or_default(),
                api: replica.api.clone(),
                http: format!("http://127.0.0.1:{}", replica.http_port),
                data_dir: replica.data_dir.display().to_string(),
                peer: format!("127.0.0.1:{}", replica.peer_port),
                log: log(&name),
            }
        });

        let agents = layout.agents.iter().map(|agent| Agent {
            name: agent.name.clone(),
            pid: child(&agent.name).and_then(Child::pid),
            argv: argv(&agent.name),
            log: log(&agent.name),
            data_dir: agent.data_dir.display().to_string(),
            address: agent.address.to_string(),
            network_namespace: agent.namespace.as_ref().map(|file| file.display().to_string()),
        });

        Self {
            replicas: replicas.collect(),
            agents: agents.collect(),
            cluster: "default",
            kubeconfig: layout.kubeconfig.display().to_string(),
            ca: layout.ca.display().to_string(),
            admin_token: layout.keys.admin_token.clone(),
            tenant: "default",
            api_key: layout.keys.api_key.clone(),
            ui: None,
            runtime: layout.runtime,
        }
    }

    /// Replaces `dev.json` atomically.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        files::write_private(&dir.join("dev.json"), &serde_json::to_vec_pretty(self)?)
    }
}
