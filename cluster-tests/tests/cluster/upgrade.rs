//! Replicas and agents of an earlier release beside those of this one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{CONFIG_MAPS, Client, PODS};
use cluster_tests::cluster::{Build, Cluster, Plan, ProxyPlan, Shape, condition, items};
use cluster_tests::wait::{LIMIT, until};
use serde_json::{Value, json};

use crate::budgets;
use crate::stored_data::wait_for_level;

/// How long an orderly stop may take.
const STOPS: Duration = Duration::from_secs(20);

struct Mixed {
    cluster: Cluster,
    upgraded: Vec<u16>,
    /// The feature level of the earlier release.
    level: u64,
    /// The created objects and their content.
    written: BTreeMap<String, String>,
}

impl Mixed {
    fn older(&self) -> Vec<u16> {
        self.cluster.ids().into_iter().filter(|id| !self.upgraded.contains(id)).collect()
    }

    async fn become_of(&mut self, id: u16, build: Build) -> Result<()> {
        self.cluster.stop(id, STOPS).await?;
        self.cluster.restart_as(id, build)?;
        self.cluster.wait_ready(id).await.with_context(|| format!("as {build}"))?;
        self.upgraded.retain(|upgraded| *upgraded != id);
        if build == Build::Current {
            self.upgraded.push(id);
        }
        Ok(())
    }

    async fn write(&mut self, when: &str) -> Result<()> {
        for id in self.cluster.ids() {
            let name = format!("{when}-through-{id}");
            let through = id.to_string();
            let object = json!({"metadata": {"name": name}, "data": {"through": through}});
            let admin = self.cluster.admin(id)?;
            admin.post(CONFIG_MAPS, &object).await?.expect(201).with_context(|| format!("{name} was not written"))?;
            self.written.insert(name, through);
        }
        Ok(())
    }

    /// Transfers leadership to a replica.
    async fn lead(&self, id: u16) -> Result<()> {
        let admin = self.cluster.admin(id)?;
        until(&format!("replica {id} leads"), || async {
            if self.cluster.presumed_leader().await.ok() == Some(id) {
                return Ok(());
            }
            admin.post("/api/admin/leader", &json!({ "to": id })).await?.expect(200)?;
            anyhow::bail!("it was asked to")
        })
        .await
    }

    /// All replicas have the same state. A replica that met an unknown command would have stopped or have another hash.
    async fn agree(&self) -> Result<()> {
        until("all replicas hold the same state", || self.cluster.check_same_state()).await
    }

    fn identity(&self, id: u16) -> Result<String> {
        Ok(std::fs::read_to_string(self.cluster.replica(id)?.data_dir.join("identity"))?)
    }

    /// No replica has raised its feature level, and those of this release report who holds it back.
    async fn is_held_back(&self) -> Result<()> {
        let older = json!(self.older());
        for id in &self.upgraded {
            let is_held_back = |status: &Value| {
                status["feature_level"]["in_force"] == self.level && status["feature_level"]["held_back_by"] == older
            };
            self.cluster
                .wait_for_status(*id, &format!("{older} hold the level at {}", self.level), is_held_back)
                .await?;
        }
        for id in self.cluster.ids() {
            let identity = self.identity(id)?;
            let format = if self.level == 0 { "format = 3\n" } else { "format = 4\n" };
            ensure!(identity.starts_with(format), "the earlier release cannot read replica {id}: {identity}");
        }
        if let Some(id) = self.upgraded.first() {
            self.cluster.admin(*id)?.patch("/api/admin/budgets", &json!({"enforced": true})).await?.expect(503)?;
        }
        Ok(())
    }

    async fn holds_all(&self, through: &Client) -> Result<()> {
        for (name, by) in &self.written {
            let found = through.get(&format!("{CONFIG_MAPS}/{name}")).await?.expect(200)?;
            ensure!(found["data"]["through"] == *by, "{name}: {found}");
        }
        Ok(())
    }
}

/// Pods that controllers create after the upgrade can use the API, also if the leader has led since before it.
async fn new_pods_have_tokens(admin: &Client) -> Result<()> {
    let labels = json!({"app": "late"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "web:1"}]}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template});
    let set = json!({"metadata": {"name": "late"}, "spec": spec});
    admin.post("/apis/apps/v1/namespaces/default/replicasets", &set).await?.expect(201)?;
    let has_token = |pods: &Value| pods["items"][0]["spec"]["volumes"][0]["projected"].is_object();
    admin.wait_until("a new Pod has a token", &format!("{PODS}?labelSelector=app%3Dlate"), has_token).await.map(drop)
}

/// Creates a Pod, and returns it when it runs.
async fn run_pod(admin: &Client, name: &str) -> Result<Value> {
    let container = json!({"name": "main", "image": "none", "command": ["sleep", "600"]});
    admin.post(PODS, &json!({"metadata": {"name": name}, "spec": {"containers": [container]}})).await?.expect(201)?;
    admin.wait_until("the Pod is ready", &format!("{PODS}/{name}"), |pod| condition(pod, "Ready")).await
}

/// A rolling upgrade from an earlier release. After each step both releases lead in turn under writes through every
/// replica, and one replica is downgraded and upgraded again. Nothing that the earlier release does not know is written
/// before its last replica is replaced. Then the feature level rises, all data is there, and the earlier release
/// refuses it.
#[tokio::test]
#[ignore = "needs a build of an earlier release: cargo xtask upgrade makes one and runs this"]
async fn replicas_are_upgraded_one_by_one() -> Result<()> {
    let previous = std::env::var_os("QUILTD_PREVIOUS").context("QUILTD_PREVIOUS names the earlier release's quiltd")?;
    let proxies = Some(ProxyPlan { previous: Some(previous.into()), ..ProxyPlan::default() });
    let cluster = Cluster::launch(Plan { shape: Shape { replicas: 3, agents: 1 }, proxies, ..Plan::default() }).await?;
    cluster.wait_for_features().await?;
    // The first release reports none.
    let level = cluster.status(1).await?["feature_level"]["in_force"].as_u64().unwrap_or(0);
    let mut mixed = Mixed { cluster, upgraded: Vec::new(), level, written: BTreeMap::new() };
    let pod = run_pod(&mixed.cluster.admin(1)?, "before").await?;
    mixed.write("before").await?;
    for (step, id) in mixed.cluster.ids().into_iter().enumerate() {
        mixed.become_of(id, Build::Current).await?;
        mixed.write(&format!("upgraded-{id}")).await?;
        let Some(older) = mixed.older().first().copied() else { break };
        if step == 0 {
            mixed.become_of(id, Build::Previous).await.context("the way back")?;
            mixed.write(&format!("back-{id}")).await?;
            mixed.become_of(id, Build::Current).await?;
        }
        for leader in [id, older, id] {
            mixed.lead(leader).await?;
            mixed.write(&format!("step-{id}-led-by-{leader}-{}", mixed.written.len())).await?;
        }
        mixed.agree().await?;
        mixed.is_held_back().await?;
    }
    wait_for_level(&mixed.cluster).await?;
    for id in mixed.cluster.ids() {
        mixed.holds_all(&mixed.cluster.admin(id)?).await?;
    }
    let admin = mixed.cluster.admin(1)?;
    new_pods_have_tokens(&admin).await?;
    budgets::are_enforced_on_request(&admin).await?;
    // The agent is still of the earlier release.
    let now = admin.get(&format!("{PODS}/before")).await?.expect(200)?;
    ensure!(now["status"]["containerStatuses"] == pod["status"]["containerStatuses"], "{pod} became {now}");
    run_pod(&admin, "after").await?;
    let nodes = admin.get("/api/v1/nodes").await?.expect(200)?;
    ensure!(items(&nodes).filter(|node| condition(node, "Ready")).count() == 1, "{nodes}");
    mixed.agree().await?;

    mixed.cluster.stop(1, STOPS).await?;
    mixed.cluster.restart_as(1, Build::Previous)?;
    let refused = mixed.cluster.process_mut(1)?.wait_for_exit(LIMIT).await?;
    let output = refused.last_words;
    let remedy = if level == 0 { "newer quiltd" } else { concat!("start quiltd ", env!("CARGO_PKG_VERSION")) };
    ensure!(!refused.status.success() && output.contains(remedy), "{}: {output}", refused.status);
    mixed.cluster.passed();
    Ok(())
}
