//! A model-based test of local volumes, which are directories on a node.
//!
//! It takes random steps on PersistentVolumeClaims, volumes and the agents that run the nodes, and checks that no Pod
//! starts on a directory other than the one with its claim's data, and that no bound or retained volume loses data.
//!
//! A volume's data is one file, `token`, which contains the volume's handle (the name of its directory). Only
//! [`Step::Await`] waits for an agent, so the other steps interrupt the agents in the middle of their work.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Shape, items, text};
use cluster_tests::process::Process;
use cluster_tests::wait::{LIMIT, until};
use quilt_test_support::Rng;
use serde_json::{Value, json};

use super::agents::{NODES, prepare_agent};

const PODS: &str = "/api/v1/namespaces/default/pods";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes";
/// The maximum number of volumes at a time. With more, consecutive steps would rarely act on the same volume.
const DATA_MAX: usize = 4;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Creates a claim, and a Pod that writes the file `token` into the claim's volume.
    Create,
    /// Starts an agent that is not running.
    Start,
    /// Stops an agent gracefully.
    Stop,
    /// Kills an agent.
    Kill,
    /// Gives a stopped agent an empty data directory, as a new disk would, and lets it join again under its name.
    ReplaceDisk,
    /// Creates a Pod that reads the token.
    Read,
    /// Waits until the agent has run a Pod or deleted a volume, and checks the result.
    Await,
    /// Switches the reclaim policy between `Retain` and `Delete`.
    ChangePolicy,
    DeleteClaim,
    /// Saves the volume of a deleted claim: sets `Retain`, removes `claimRef`, and binds a new claim.
    Rescue,
    /// Binds a new claim to a new volume with the same handle.
    Attach,
    /// Removes a volume's directory from the disk.
    Lose,
    /// Recreates a lost directory with its token.
    PutBack,
}

/// Each step with its weight in the random choice.
const STEPS: [(Step, usize); 13] = [
    (Step::Create, 4),
    (Step::Start, 3),
    (Step::Stop, 1),
    (Step::Kill, 2),
    (Step::ReplaceDisk, 1),
    (Step::Read, 12),
    (Step::Await, 16),
    (Step::ChangePolicy, 6),
    (Step::DeleteClaim, 12),
    (Step::Rescue, 10),
    (Step::Attach, 10),
    (Step::Lose, 2),
    (Step::PutBack, 6),
];

/// What a volume's directory should contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    /// The first Pod, which writes the token, may not have run yet.
    Unknown,
    Token,
    Lost,
}

/// The model's knowledge of one volume's directory.
#[derive(Debug)]
struct VolumeData {
    node: usize,
    handle: String,
    volume: String,
    claim: Option<String>,
    /// The Pod whose result has not been checked yet.
    pod: Option<String>,
    is_retained: bool,
    content: Content,
}

impl VolumeData {
    const fn is_to_be_deleted(&self) -> bool {
        self.claim.is_none() && !self.is_retained
    }

    fn path(&self) -> String {
        format!("{VOLUMES}/{}", self.volume)
    }
}

struct Model {
    api: Client,
    directory: PathBuf,
    agents: Vec<Process>,
    data: Vec<VolumeData>,
    rng: Rng,
    /// The number of names that have been generated.
    names: u32,
}

impl Model {
    async fn new(cluster: &Cluster, seed: u64) -> Result<Self> {
        let api = cluster.admin(1)?;
        let directory = cluster.directory().to_owned();
        api.wait_for("/api/v1/namespaces/default/serviceaccounts/default", 200).await?;

        let mut model = Self { api, directory, agents: Vec::new(), data: Vec::new(), rng: Rng::new(seed), names: 0 };
        for (node, name) in NODES.into_iter().enumerate() {
            model.agents.push(prepare_agent(cluster, name).await?);
            model.join(node).await?;
        }
        Ok(model)
    }

    async fn join(&mut self, node: usize) -> Result<()> {
        self.agents[node].start()?;
        self.api.wait_for(&format!("/api/v1/nodes/{}", NODES[node]), 200).await.map(drop)
    }

    fn is_running(&self, node: usize) -> bool {
        self.agents[node].pid().is_ok()
    }

    fn new_name(&mut self, kind: &str) -> String {
        self.names += 1;
        format!("{kind}-{}", self.names)
    }

    fn directory_of(&self, data: &VolumeData) -> PathBuf {
        self.directory.join(NODES[data.node]).join("volumes").join(&data.handle)
    }

    async fn delete(&self, path: &str) -> Result<()> {
        self.api.delete(&format!("{path}?gracePeriodSeconds=0")).await?;
        self.api.wait_for(path, 404).await.map(drop)
    }

    async fn create_claim(&mut self, volume: Option<&str>) -> Result<String> {
        let name = self.new_name("claim");
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}},
            "storageClassName": "local-path", "volumeName": volume});
        self.api.post(CLAIMS, &json!({"metadata": {"name": name}, "spec": spec})).await?.expect(201)?;
        Ok(name)
    }

    /// Waits until a claim is bound, and returns the name of its volume.
    async fn wait_until_bound(&self, claim: &str) -> Result<String> {
        let is_bound = |claim: &Value| claim["status"]["phase"] == "Bound";
        let bound = self.api.wait_until("a bound claim", &format!("{CLAIMS}/{claim}"), is_bound).await?;
        Ok(text(&bound["spec"]["volumeName"]))
    }

    /// Creates a Pod that runs the command `first`, and then copies the token to a file with the Pod's name. That file
    /// is empty if there is no token.
    async fn create_pod(&mut self, node: usize, claim: &str, first: &str) -> Result<String> {
        let name = self.new_name("pod");
        let script = format!(r#"cd -P "$QUILT_ROOT/data" || exit; {first}; cat token > "$0.new"; mv "$0.new" "$0""#);
        let container = json!({"name": "main", "image": "none", "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            "command": ["sh", "-c", script, self.directory.join(&name)]});
        let spec = json!({"nodeName": NODES[node], "restartPolicy": "OnFailure", "automountServiceAccountToken": false,
            "tolerations": [{"operator": "Exists"}], "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]});

        self.api.post(PODS, &json!({"metadata": {"name": name}, "spec": spec})).await?.expect(201)?;
        Ok(name)
    }

    async fn delete_pod(&self, data: &mut VolumeData) -> Result<()> {
        let Some(pod) = data.pod.take() else { return Ok(()) };
        self.delete(&format!("{PODS}/{pod}")).await
    }

    /// Takes a step on a random node or volume, and returns whether the step was possible.
    async fn step(&mut self, step: Step) -> Result<bool> {
        let node = self.rng.index(NODES.len());
        match step {
            Step::Create if self.data.len() < DATA_MAX => {
                let claim = self.create_claim(None).await?;
                let write = r#"test -s token || printf %s "${PWD##*/}" > token"#;
                let pod = Some(self.create_pod(node, &claim, write).await?);
                let volume = self.wait_until_bound(&claim).await?;
                let handle = volume.clone();
                let claim = Some(claim);
                self.data.push(VolumeData {
                    node,
                    handle,
                    volume,
                    claim,
                    pod,
                    is_retained: false,
                    content: Content::Unknown,
                });
            }
            Step::Start if !self.is_running(node) => drop(self.agents[node].start()?),
            Step::Stop if self.is_running(node) => drop(self.agents[node].stop(LIMIT).await?),
            Step::Kill if self.is_running(node) => self.agents[node].kill().await?,
            Step::ReplaceDisk if !self.is_running(node) => self.replace_disk(node).await?,
            _ if self.data.is_empty() => return Ok(false),
            _ => {
                let data = self.data.swap_remove(self.rng.index(self.data.len()));
                return self.step_on(step, data).await;
            }
        }

        Ok(true)
    }

    async fn replace_disk(&mut self, node: usize) -> Result<()> {
        let mut all = std::mem::take(&mut self.data);
        for data in all.iter_mut().filter(|data| data.node == node) {
            self.delete_pod(data).await?;
            data.content = Content::Lost;
        }
        self.data = all;

        let old = self.new_name("disk");
        fs::rename(self.directory.join(NODES[node]), self.directory.join(old))?;
        self.delete(&format!("/api/v1/nodes/{}", NODES[node])).await?;
        self.join(node).await
    }

    /// Takes a step on one volume, and returns whether the step was possible. `data` goes back into the model, unless
    /// the volume has rightly been deleted.
    async fn step_on(&mut self, step: Step, mut data: VolumeData) -> Result<bool> {
        let place = self.directory_of(&data);
        let is_running = self.is_running(data.node);
        let mut is_possible = true;
        match (step, data.claim.clone()) {
            (Step::Read, Some(claim)) if data.pod.is_none() => {
                data.pod = Some(self.create_pod(data.node, &claim, "true").await?);
            }
            (Step::Await, _) if is_running && data.pod.is_some() => self.judge_pod(&mut data).await?,
            (Step::Await, _) if is_running && data.is_to_be_deleted() => {
                self.api.wait_for(&data.path(), 404).await?;
                let is_gone = || async { (!place.exists()).then_some(true).context("it is still there") };
                return until("the deletion of the data", is_gone).await;
            }
            (Step::ChangePolicy, Some(_)) => {
                data.is_retained = !data.is_retained;
                let policy = if data.is_retained { "Retain" } else { "Delete" };
                let patch = json!({"spec": {"persistentVolumeReclaimPolicy": policy}});
                self.api.patch(&data.path(), &patch).await?.expect(200)?;
            }
            (Step::DeleteClaim, Some(claim)) if data.content != Content::Unknown => {
                self.delete_pod(&mut data).await?;
                // The annotation makes the volume's deletion begin at once, so that it races with the next steps.
                let patch = json!({"metadata": {"annotations": {"volumes.quilt.sh/keep-deleted": "false"}}});
                self.api.patch(&data.path(), &patch).await?.expect(200)?;
                self.delete(&format!("{CLAIMS}/{claim}")).await?;
                data.claim = None;
            }
            (Step::Rescue, None) => {
                let patch = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain", "claimRef": null}});
                if is_deleted(&self.api.patch(&data.path(), &patch).await?.body) {
                    ensure!(!data.is_retained, "a retained volume was deleted: {data:?}");
                    return Ok(true);
                }
                self.bind(&mut data).await?;
            }
            (Step::Attach, None)
                if data.is_retained || !is_running && !is_deleted(&self.api.get(&data.path()).await?.body) =>
            {
                self.attach(&mut data).await?;
            }
            (Step::Lose, Some(_)) if data.content == Content::Token && data.pod.is_none() => {
                fs::remove_dir_all(place)?;
                data.content = Content::Lost;
            }
            (Step::PutBack, Some(_)) if data.content == Content::Lost => {
                self.delete_pod(&mut data).await?;
                fs::create_dir_all(&place)?;
                fs::write(place.join("token"), &data.handle)?;
                data.content = Content::Token;
            }
            _ => is_possible = false,
        }
        self.data.push(data);
        Ok(is_possible)
    }

    /// Binds a new claim to the volume, which is retained by now.
    async fn bind(&mut self, data: &mut VolumeData) -> Result<()> {
        let claim = self.create_claim(Some(&data.volume)).await?;
        self.wait_until_bound(&claim).await?;
        data.claim = Some(claim);
        data.is_retained = true;
        Ok(())
    }

    /// Binds a new claim to a new volume with the same handle. The former volume is deleted here if it is retained.
    /// Otherwise quiltd has to delete the former volume by itself, but must leave the directory, which the new volume
    /// uses.
    async fn attach(&mut self, data: &mut VolumeData) -> Result<()> {
        let former = data.path();
        let keeps_name = data.is_retained && data.volume == data.handle && self.rng.percent(50);
        if keeps_name {
            self.delete(&former).await?;
        } else {
            data.volume = self.new_name("volume");
        }

        let csi = json!({"driver": "volumes.quilt.sh", "volumeHandle": data.handle,
            "volumeAttributes": {"node": NODES[data.node]}});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"}, "csi": csi,
            "storageClassName": "local-path", "persistentVolumeReclaimPolicy": "Retain"});
        self.api.post(VOLUMES, &json!({"metadata": {"name": data.volume}, "spec": spec})).await?.expect(201)?;

        if data.is_retained && !keeps_name {
            self.delete(&former).await?;
        }
        self.bind(data).await
    }

    /// Checks that the Pod finds the token, or that it waits with an Event if the directory is lost.
    async fn judge_pod(&self, data: &mut VolumeData) -> Result<()> {
        let pod = data.pod.as_deref().context("it has a Pod")?;
        let events = format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={pod}");
        let explains_remedy = |event: &Value| {
            event["reason"] == "FailedMount" && text(&event["message"]).contains("put the data of the claim back")
        };

        let found = until(&format!("{pod} runs or waits: {data:?}"), || async {
            if let Ok(found) = fs::read_to_string(self.directory.join(pod)) {
                return Ok(Some(found));
            }
            let events = self.api.get(&events).await?.expect(200)?;
            ensure!(items(&events).any(explains_remedy), "{events}");
            Ok(None)
        })
        .await?;

        let expected = (data.content != Content::Lost).then(|| data.handle.clone());
        ensure!(found == expected, "{pod} has found {found:?}: {data:?}");
        if found.is_some() {
            data.content = Content::Token;
        }
        self.delete_pod(data).await
    }

    fn check_disks(&self) -> Result<()> {
        for data in self.data.iter().filter(|data| !data.is_to_be_deleted()) {
            let place = self.directory_of(data);
            let has_token = fs::read_to_string(place.join("token")).is_ok_and(|token| token == data.handle);
            ensure!(data.content != Content::Token || has_token, "the data is gone: {data:?}");
            ensure!(data.content != Content::Lost || !place.exists(), "a lost directory was created again: {data:?}");
        }
        Ok(())
    }

    /// Starts all agents, reads each claim once more, and checks that only the volumes of the model are left.
    async fn finish(&mut self) -> Result<()> {
        for agent in self.agents.iter_mut().filter(|agent| agent.pid().is_err()) {
            agent.start()?;
        }

        for step in [Step::Read, Step::Await] {
            for data in std::mem::take(&mut self.data) {
                self.step_on(step, data).await?;
            }
        }

        let is_known = |volume: &Value| self.data.iter().any(|data| volume["metadata"]["name"] == data.volume);
        self.api.wait_until("the end of deleted volumes", VOLUMES, |list| items(list).all(is_known)).await?;
        self.check_disks()
    }
}

/// Whether the answer to a request for a volume says that its deletion has begun or ended.
fn is_deleted(answer: &Value) -> bool {
    answer["code"] == 404 || answer["metadata"]["deletionTimestamp"].is_string()
}

#[expect(clippy::print_stdout, reason = "whoever reads a failed test needs its steps")]
async fn run(seed: u64, count: usize) -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let mut model = Model::new(&cluster, seed).await?;

    let steps: Vec<Step> = STEPS.iter().flat_map(|&(step, weight)| std::iter::repeat_n(step, weight)).collect();
    let mut done = 0;
    while done < count {
        let step = *model.rng.one(&steps);
        if model.step(step).await.with_context(|| format!("seed {seed}: {step:?}"))? {
            done += 1;
            println!("{done}: {step:?} {:?}", model.data.last());
            model.check_disks().with_context(|| format!("seed {seed}"))?;
        }
    }

    model.finish().await.with_context(|| format!("seed {seed}"))?;
    drop(model);
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_find_their_data_or_wait() -> Result<()> {
    run(1, 300).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn data_survives_many_crashes() -> Result<()> {
    for seed in 2..10 {
        run(seed, 600).await?;
    }
    Ok(())
}
