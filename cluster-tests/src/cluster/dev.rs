//! Starts a cluster with `quiltd dev`, and takes control of the replicas that it lists in `dev.json`.
//!
//! `quiltd dev` runs replicas and node agents as local processes, and describes them in that file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::{Cluster, Shape};
use crate::process::Process;
use crate::wait::until;

/// The part of `dev.json` that is about processes.
#[derive(Deserialize)]
struct Processes {
    replicas: Vec<StartedReplica>,
}

/// How `quiltd dev` started a replica, which is enough to start it again.
#[derive(Deserialize)]
struct StartedReplica {
    id: u16,
    pid: u32,
    argv: Vec<String>,
    env: BTreeMap<String, String>,
    log: PathBuf,
}

impl Cluster {
    pub(super) async fn start_with_dev(&mut self) -> Result<()> {
        let data = self.directory.join("dev");
        if let Some(fill) = self.plan.fill {
            fill(&data)?;
        }

        let Shape { replicas, agents } = self.plan.shape;
        let mut arguments = ["dev", "--api-port=0", "--http-port=0", "--peer-port=0"].map(str::to_owned).to_vec();
        arguments.extend([format!("--replicas={replicas}"), format!("--agents={agents}")]);
        arguments.push(format!("--dir={}", data.display()));
        arguments.extend(self.plan.arguments.iter().cloned());

        let mut dev = Process::new(self.program.clone(), arguments, self.directory.join("dev.log"));
        dev.start()?;
        self.supervisors.push(dev);

        let dev = self.dev()?;
        until("quiltd dev is ready", || async {
            let output = dev.output()?;
            let is_ready = output.lines().any(|line| line.trim() == "ready");
            ensure!(is_ready || !dev.is_alive(), "\n{output}");
            Ok(())
        })
        .await?;
        ensure!(dev.is_alive(), "quiltd dev ended before it was ready:\n{}", dev.output()?);

        let file = std::fs::read_to_string(data.join("dev.json")).context("dev.json cannot be read")?;
        self.manifest = serde_json::from_str(&file).context("dev.json has an unexpected format")?;
        self.ca_pem = std::fs::read_to_string(&self.manifest.ca)?;

        for StartedReplica { id, pid, argv, env, log } in serde_json::from_str::<Processes>(&file)?.replicas {
            let (program, arguments) = argv.split_first().context("dev.json names no program")?;
            let mut replica = Process::new(program.into(), arguments.to_vec(), log);
            replica.environment.extend(env.into_iter().map(|(name, value)| (name, value.into())));
            replica.adopt(pid);
            self.replicas.insert(id, replica);
        }

        if replicas > 1 && self.plan.fill.is_none() && self.plan.program.is_none() {
            self.wait_for_addresses().await?;
        }

        Ok(())
    }

    /// Returns the process of `quiltd dev` itself.
    pub fn dev(&self) -> Result<&Process> {
        // A cluster whose connections go through proxies that inject faults is not started by `quiltd dev`, and
        // `supervisors` then holds its agents.
        let dev = if self.proxies.is_none() { self.supervisors.first() } else { None };
        dev.context("quiltd dev did not start this cluster")
    }
}
