//! Data of an earlier release, and replicas of an earlier release beside those of this one.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::binary;
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Launch, Shape};
use cluster_tests::rig::{Build, Plan, RemovedData, Rig};
use cluster_tests::wait::until;
use prost::Message;
use quilt_proto::state::MachineState;
use quilt_state::{Batch, Family, Store, row};
use quilt_storage::Home;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEVEL: u64 = 1;

fn fixture(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/873ac71").join(file)
}

/// Unpacks the data of release 873ac71, for replicas on free ports and with new certificates.
fn fill(dir: &Path) -> Result<()> {
    let parent = dir.parent().context("it is in a directory")?;
    let unpacked = Command::new("tar").arg("xzf").arg(fixture("data.tgz")).arg("-C").arg(parent).status()?;
    ensure!(unpacked.success(), "tar failed: {unpacked}");
    std::fs::rename(parent.join("d"), dir)?;
    let path = dir.join("ports.json");
    let mut ports: BTreeMap<String, Vec<u16>> = serde_json::from_slice(&std::fs::read(&path)?)?;
    let before = ports.get("peer").context("replicas know each other by ports")?.clone();
    let listeners: Vec<TcpListener> = (0..9).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let free: Vec<u16> = listeners.iter().map(|free| Ok(free.local_addr()?.port())).collect::<Result<_>>()?;
    for (taken, free) in ports.values_mut().zip(free.chunks(3)) {
        *taken = free.to_vec();
    }
    std::fs::write(&path, serde_json::to_vec(&ports)?)?;
    let now = ports.get("peer").context("as before")?;
    let moved: Vec<(String, String)> =
        before.iter().zip(now).map(|(old, new)| (format!("127.0.0.1:{old}"), format!("127.0.0.1:{new}"))).collect();
    for id in 1..=3 {
        let data = dir.join(format!("replica-{id}"));
        readdress(&data, &moved)?;
        // `quiltd dev` issues missing certificates.
        std::fs::remove_file(data.join("bootstrap.json"))?;
        std::fs::remove_dir_all(data.join("tls"))?;
    }
    Ok(())
}

/// Changes the members' addresses, whose ports may be in use now.
fn readdress(data: &Path, moved: &[(String, String)]) -> Result<()> {
    let identity = Home::identity_of(data)?.context("it holds a replica")?;
    let home = Home::open(data, identity)?;
    let machine = home.state.get(Family::Meta, row::MACHINE)?.context("it has a state")?;
    let mut machine = MachineState::decode(machine)?;
    let mut members = machine.membership.to_vec();
    for (old, new) in moved {
        // The record contains lengths, so both must be equal.
        ensure!(old.len() == new.len(), "{old} cannot become {new}");
        let at = members.windows(old.len()).position(|text| text == old.as_bytes());
        let at = at.with_context(|| format!("{old} is no member's address"))?;
        members.splice(at..at + old.len(), new.bytes());
    }
    machine.membership = Bytes::from(members);
    let mut batch = Batch::default();
    batch.put(Family::Meta, row::MACHINE, machine.encode_to_vec());
    home.state.write(&batch)?;
    home.state.flush()?;
    let lines = moved.iter().zip(1..).map(|((_, new), id)| format!("{id} {new}\n"));
    Ok(std::fs::write(data.join("members"), lines.collect::<String>())?)
}

/// The API path of an object.
fn path(kind: &str, namespace: &str, name: &str) -> Result<String> {
    let (group, plural) = match kind {
        "ClusterRole" => ("apis/rbac.authorization.k8s.io/v1", "clusterroles"),
        "ConfigMap" => ("api/v1", "configmaps"),
        "Deployment" => ("apis/apps/v1", "deployments"),
        "Ingress" => ("apis/networking.k8s.io/v1", "ingresses"),
        "Job" => ("apis/batch/v1", "jobs"),
        "Namespace" => ("api/v1", "namespaces"),
        "Node" => ("api/v1", "nodes"),
        "PodDisruptionBudget" => ("apis/policy/v1", "poddisruptionbudgets"),
        "ReplicaSet" => ("apis/apps/v1", "replicasets"),
        "ResourceQuota" => ("api/v1", "resourcequotas"),
        "RoleBinding" => ("apis/rbac.authorization.k8s.io/v1", "rolebindings"),
        "Secret" => ("api/v1", "secrets"),
        "Service" => ("api/v1", "services"),
        "ServiceAccount" => ("api/v1", "serviceaccounts"),
        other => anyhow::bail!("{other} is not in the table"),
    };
    Ok(match namespace {
        "" => format!("/{group}/{plural}/{name}"),
        namespace => format!("/{group}/namespaces/{namespace}/{plural}/{name}"),
    })
}

/// All objects of release 873ac71 are served by three replicas of this release from its data. Writes work, and the
/// feature level rises, and the default roles get their rules. Quotas without an effect in that
/// release apply now.
#[tokio::test]
async fn data_of_an_earlier_release_is_served() -> Result<()> {
    let expected: BTreeMap<String, Value> = serde_json::from_slice(&std::fs::read(fixture("expected.json"))?)?;
    ensure!(expected.len() == 67, "{} objects are expected", expected.len());
    let shape = Shape { replicas: 3, agents: 0 };
    let cluster =
        Cluster::launch(Launch { shape, arguments: &[], under: None, program: None, fill: Some(fill) }).await?;
    for id in cluster.ids() {
        let client = cluster.admin(id)?;
        for (name, was) in &expected {
            let [kind, namespace, object] = name.splitn(3, '/').collect::<Vec<_>>()[..] else {
                anyhow::bail!("{name} is no kind, namespace and name")
            };
            let found = client.get(&path(kind, namespace, object)?).await?.expect(200).context(name.clone())?;
            ensure!(found["metadata"]["uid"] == was["uid"], "{name} is another object: {found}");
            // Only for objects that no controller changes.
            if !was["rv"].is_null() {
                ensure!(found["metadata"]["resourceVersion"] == was["rv"], "{name} has changed: {found}");
                ensure!(found["data"] == was["data"], "{name} holds something else: {found}");
            }
        }
        let made = client.post(MAPS, &json!({"metadata": {"name": format!("by-{id}")}})).await?.expect(201)?;
        ensure!(made["metadata"]["uid"].is_string(), "{made}");
    }
    for id in cluster.ids() {
        until(&format!("replica {id} is at the feature level of this release"), || async {
            let status = cluster.status(id).await?;
            ensure!(status["feature_level"]["in_force"] == LEVEL, "{}", status["feature_level"]);
            Ok(())
        })
        .await?;
    }
    let admin = cluster.admin(1)?;
    until("the default roles have rules", || async {
        let role = admin.get("/apis/rbac.authorization.k8s.io/v1/clusterroles/view").await?.expect(200)?;
        ensure!(role["rules"].as_array().is_some_and(|rules| !rules.is_empty()), "{role}");
        Ok(())
    })
    .await?;
    let status = admin.get("/api/admin/status?inactive=true").await?.expect(200)?;
    let kinds = status["inactive"]["kinds"].as_array().context("it was asked for")?;
    ensure!(kinds.iter().all(|counted| counted["kind"] != "ResourceQuota"), "{}", status["inactive"]);
    until("the usage of a quota is counted", || async {
        let quota = admin.get(&path("ResourceQuota", "team-a", "q")?).await?.expect(200)?;
        ensure!(quota["status"]["used"].is_object(), "{quota}");
        Ok(())
    })
    .await?;
    cluster.passed();
    Ok(())
}

/// How long an orderly stop may take.
const STOPS: Duration = Duration::from_secs(20);

struct Mixed {
    rig: Rig,
    upgraded: Vec<u16>,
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
                ensure!(level["in_force"] == 0, "the level rose with older replicas there: {level}");
                ensure!(level["held_back_by"] == older, "{level}, and older ones are {older}");
                Ok(())
            })
            .await?;
        }
        for id in self.rig.ids() {
            let identity = self.identity(id)?;
            ensure!(identity.starts_with("format = 3\n"), "the earlier release cannot read replica {id}: {identity}");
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
        agents: 0,
        arguments: Vec::new(),
        seed: 1,
        removed_data: RemovedData::Kept,
    };
    let mut mixed = Mixed { rig: Rig::start(plan).await?, upgraded: Vec::new(), written: BTreeMap::new() };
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
    new_pods_have_tokens(&mixed.rig.admin(1)?).await?;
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
    ensure!(!refused.status.success() && output.contains("newer quiltd"), "{}: {output}", refused.status);
    Ok(())
}
