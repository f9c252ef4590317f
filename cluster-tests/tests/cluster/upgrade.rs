//! Replicas and agents of an earlier release beside those of this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::client::Client;
use cluster_tests::cluster::{condition, items};
use cluster_tests::rig::{Build, Plan, RemovedData, Rig};
use cluster_tests::wait::until;
use quilt_state::feature::SUPPORTED as LEVEL;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// How long an orderly stop may take.
const STOPS: Duration = Duration::from_secs(20);

struct Mixed {
    rig: Rig,
    upgraded: Vec<u16>,
    /// The feature level of the earlier release.
    level: u64,
    /// The created objects and their content.
    written: BTreeMap<String, String>,
}

impl Mixed {
    fn older(&self) -> Vec<u16> {
        self.rig.ids().into_iter().filter(|id| !self.upgraded.contains(id)).collect()
    }

    async fn become_of(&mut self, id: u16, build: Build) -> Result<()> {
        self.rig.stop(id, STOPS).await?;
        self.rig.change_build(id, build)?;
        self.rig.launch(id)?;
        until(&format!("replica {id} serves as {build}"), || self.rig.serves(id)).await?;
        self.upgraded.retain(|upgraded| *upgraded != id);
        if build == Build::Current {
            self.upgraded.push(id);
        }
        Ok(())
    }

    async fn write(&mut self, when: &str) -> Result<()> {
        for id in self.rig.ids() {
            let name = format!("{when}-through-{id}");
            let through = id.to_string();
            let object = json!({"metadata": {"name": name}, "data": {"through": through}});
            let admin = self.rig.admin(id)?;
            admin.post(MAPS, &object).await?.expect(201).with_context(|| format!("{name} was not written"))?;
            self.written.insert(name, through);
        }
        Ok(())
    }

    /// Transfers leadership to a replica.
    async fn lead(&self, id: u16) -> Result<()> {
        let admin = self.rig.admin(id)?;
        until(&format!("replica {id} leads"), || async {
            if self.rig.leader().await == Some(id) {
                return Ok(());
            }
            admin.post("/api/admin/leader", &json!({ "to": id })).await?.expect(200)?;
            anyhow::bail!("it was asked to")
        })
        .await
    }

    /// All replicas have the same state. A replica that met an unknown command would have stopped or have another hash.
    async fn agree(&self) -> Result<()> {
        until("all replicas hold the same state", || async {
            let mut states = Vec::new();
            for id in self.rig.ids() {
                let status = self.rig.status(id).await?;
                states.push((status["applied_index"].clone(), status["state_hash"].clone()));
            }
            ensure!(states.windows(2).all(|pair| pair[0] == pair[1]), "{states:?}");
            Ok(())
        })
        .await
    }

    fn identity(&self, id: u16) -> Result<String> {
        Ok(std::fs::read_to_string(self.rig.instance(id)?.data().join("identity"))?)
    }

    /// No replica has raised its feature level, and those of this release report who holds it back.
    async fn is_held_back(&self) -> Result<()> {
        let older = json!(self.older());
        for id in &self.upgraded {
            until(&format!("replica {id} knows who holds the level back"), || async {
                let level = self.rig.status(*id).await?["feature_level"].clone();
                ensure!(level["in_force"] == self.level, "the level rose with older replicas there: {level}");
                ensure!(level["held_back_by"] == older, "{level}, and older ones are {older}");
                Ok(())
            })
            .await?;
        }
        for id in self.rig.ids() {
            let identity = self.identity(id)?;
            let format = if self.level == 0 { "format = 3\n" } else { "format = 4\n" };
            ensure!(identity.starts_with(format), "the earlier release cannot read replica {id}: {identity}");
        }
        Ok(())
    }

    async fn holds_all(&self, through: &Client) -> Result<()> {
        for (name, by) in &self.written {
            let found = through.get(&format!("{MAPS}/{name}")).await?.expect(200)?;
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
    until("a new Pod has a token", || async {
        let pods = admin.get("/api/v1/namespaces/default/pods?labelSelector=app%3Dlate").await?.expect(200)?;
        ensure!(pods["items"][0]["spec"]["volumes"][0]["projected"].is_object(), "{pods}");
        Ok(())
    })
    .await
}

/// Creates a Pod, and returns it when it runs.
async fn run_pod(admin: &Client, name: &str) -> Result<Value> {
    let container = json!({"name": "main", "image": "none", "command": ["sleep", "600"]});
    admin.post(PODS, &json!({"metadata": {"name": name}, "spec": {"containers": [container]}})).await?.expect(201)?;
    until(&format!("Pod {name} is ready"), || async {
        let pod = admin.get(&format!("{PODS}/{name}")).await?.expect(200)?;
        ensure!(condition(&pod, "Ready"), "{pod}");
        Ok(pod)
    })
    .await
}

/// A rolling upgrade from an earlier release. After each step both releases lead in turn under writes through every
/// replica, and one replica is downgraded and upgraded again. Nothing that the earlier release does not know is written
/// before its last replica is replaced. Then the feature level rises, all data is there, and the earlier release
/// refuses it.
#[tokio::test]
#[ignore = "needs a build of an earlier release: cargo xtask upgrade makes one and runs this"]
async fn replicas_are_upgraded_one_by_one() -> Result<()> {
    let previous = std::env::var_os("QUILTD_PREVIOUS").context("QUILTD_PREVIOUS names the earlier release's quiltd")?;
    let directory = tempfile::Builder::new().prefix("quiltd-upgrade-").tempdir()?;
    let plan = Plan {
        replicas: 3,
        binary: binary::quiltd()?,
        previous: Some(previous.into()),
        shim: None,
        directory: directory.path().join("rig"),
        agents: 1,
        arguments: Vec::new(),
        seed: 1,
        removed_data: RemovedData::Kept,
    };
    let rig = Rig::start(plan).await?;
    let level = until("the earlier release is at its feature level", || async {
        let level = rig.status(1).await?["feature_level"].clone();
        ensure!(level["in_force"] == level["highest_supported"], "{level}");
        // The first release reports none.
        Ok(level["in_force"].as_u64().unwrap_or(0))
    })
    .await?;
    let mut mixed = Mixed { rig, upgraded: Vec::new(), level, written: BTreeMap::new() };
    let pod = run_pod(&mixed.rig.admin(1)?, "before").await?;
    mixed.write("before").await?;
    for (step, id) in mixed.rig.ids().into_iter().enumerate() {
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
    for id in mixed.rig.ids() {
        until(&format!("replica {id} is at the feature level of this release"), || async {
            let level = mixed.rig.status(id).await?["feature_level"].clone();
            ensure!(level["in_force"] == LEVEL, "{level}");
            Ok(())
        })
        .await?;
        mixed.holds_all(&mixed.rig.admin(id)?).await?;
    }
    let admin = mixed.rig.admin(1)?;
    new_pods_have_tokens(&admin).await?;
    // The agent is still of the earlier release.
    let now = admin.get(&format!("{PODS}/before")).await?.expect(200)?;
    ensure!(now["status"]["containerStatuses"] == pod["status"]["containerStatuses"], "{pod} became {now}");
    run_pod(&admin, "after").await?;
    let nodes = admin.get("/api/v1/nodes").await?.expect(200)?;
    ensure!(items(&nodes).filter(|node| condition(node, "Ready")).count() == 1, "{nodes}");
    mixed.agree().await?;

    mixed.rig.stop(1, STOPS).await?;
    mixed.rig.change_build(1, Build::Previous)?;
    mixed.rig.launch(1)?;
    let rig = Arc::new(tokio::sync::Mutex::new(mixed.rig));
    let refused = until("the earlier release refuses the data", || async {
        rig.lock().await.instance_mut(1)?.ended()?.context("it runs")
    })
    .await?;
    let output = refused.last_words;
    let remedy = if level == 0 { "newer quiltd" } else { concat!("start quiltd ", env!("CARGO_PKG_VERSION")) };
    ensure!(!refused.status.success() && output.contains(remedy), "{}: {output}", refused.status);
    Ok(())
}
