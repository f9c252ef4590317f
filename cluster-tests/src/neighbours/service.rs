//! [`Service`]: the control plane of the noisy-neighbour test, with capped memory and a bucket for backups. Tenants are
//! set up on it, among them the noisy ones (*offenders*).

use std::path::PathBuf;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::CertificateParams;
use serde_json::json;

use super::caller::Caller;
use super::operator::Operator;
use super::routes::Routes;
use super::table::{Case, DIRECTORY, Setup};
use crate::bench::usage;
use crate::bucket::Mock;
use crate::client::generate_key;
use crate::cluster::{Cluster, Plan, Shape, text};

/// The number of connections that the test may have open at once.
const CONNECTIONS: usize = 3_000;

pub(super) struct Service {
    pub(super) cluster: Cluster,
    /// The operator's client. It connects to the leader, as all tenants do.
    pub(super) operator: Operator,
}

impl Service {
    pub(super) async fn start(run: super::Plan, directory: Option<PathBuf>) -> Result<Self> {
        usage::allow_connections(CONNECTIONS)?;
        let plan = Plan { shape: Shape { replicas: run.replicas, agents: 0 }, directory, ..Plan::default() };
        let cluster = Cluster::launch(plan).await?;
        cluster.wait_for_features().await?;
        for pid in cluster.pids() {
            usage::cap_memory(pid, run.address_space_mib << 20)?;
        }

        // Turn the request limits on, so that requests are queued as usual, but raise the rates so far that the
        // offenders still reach the handlers.
        let admin = cluster.admin(cluster.leader().await?)?;
        let limits = json!({"enabled": true, "controllers": u32::MAX, "nodes": u32::MAX});
        admin.patch("/api/admin/limits", &limits).await?.expect(200)?;

        let bucket = Mock::start().await?;
        let schedule = json!({
            "every_seconds": 0,
            "target": {"url": "s3://b/backups", "endpoint": bucket.endpoint},
            "credentials": {"access_key_id": "id", "secret_access_key": "secret"},
        });
        admin.patch("/api/admin/backups/schedule", &schedule).await?.expect(200)?;

        Ok(Self { cluster, operator: Operator(admin) })
    }

    /// Creates a tenant with the default resource limits, a cluster, objects and a node agent. Returns the tenant's
    /// client and the agent's process ID.
    pub(super) async fn add_tenant(&mut self, name: &str, setup: &Setup) -> Result<(Caller, u32)> {
        let admin = &self.operator.0;
        let tenant = admin.post("/api/admin/tenants", &json!({"name": name})).await?.expect(201)?;
        let variables = [
            ("tenant", text(&tenant["tenant_id"])),
            ("api_key", text(&tenant["api_key"])),
            ("signing_request", create_signing_request()?),
        ];
        let mut caller = Caller::connect(admin, variables.map(|(name, value)| (name.to_owned(), value)).into())?;
        caller.variables.extend(setup.variables.clone());
        caller.run_steps(&setup.cluster).await?;

        let token_file = self.cluster.directory().join(format!("{name}.token"));
        std::fs::write(&token_file, caller.expand("{join_token}")?)?;
        // The taint keeps the Pods that the test's requests create off this node.
        let mut flags = ["--name=sample", "--node-taint=reserved:NoSchedule"].map(str::to_owned).to_vec();
        flags.extend([caller.expand("--cluster={cluster}")?, format!("--join-token-file={}", token_file.display())]);
        let agent = self.cluster.start_agent(name, flags)?;

        caller.run_steps(&setup.objects).await?;
        Ok((caller, agent))
    }

    /// Adds a tenant like [`Service::add_tenant`], whose nodes stay ready for an hour without heartbeats. `setup`
    /// registers a second node, which has no agent that would send them.
    pub(super) async fn add_offender(&mut self, name: &str, setup: &Setup) -> Result<(Caller, u32)> {
        let (caller, agent) = self.add_tenant(name, setup).await?;
        let path = caller.expand("/api/admin/clusters/{cluster}")?;
        self.operator.0.patch(&path, &json!({"node_timeout_secs": 3600})).await?.expect(200)?;
        Ok((caller, agent))
    }

    pub(super) async fn check_routes_have_cases(&self, caller: &Caller, cases: &[Case]) -> Result<()> {
        let routes = Routes::fetch(&self.operator.0, &caller.expand("{cluster}")?).await?;
        let uncovered = routes.find_uncovered(cases);
        ensure!(uncovered.is_empty(), "these routes have no case in {DIRECTORY}/:\n{}", uncovered.join("\n"));
        Ok(())
    }

    /// Fails if a replica has exited, with the end of its log.
    pub(super) fn check_replicas_run(&self) -> Result<()> {
        for id in self.cluster.ids() {
            let replica = self.cluster.process(id)?;
            ensure!(replica.is_alive(), "replica {id} has ended: {}", replica.last_words());
        }
        Ok(())
    }
}

/// Returns the field `request` of a CertificateSigningRequest.
fn create_signing_request() -> Result<String> {
    Ok(STANDARD.encode(CertificateParams::default().serialize_request(&generate_key()?)?.pem()?))
}
