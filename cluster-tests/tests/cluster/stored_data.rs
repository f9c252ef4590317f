//! The data that each earlier release has left on disk is served by this one.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::binary;
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Plan, Shape, Standalone, elements, free_address};
use cluster_tests::wait::until;
use prost::Message;
use quilt_proto::state::MachineState;
use quilt_state::feature::SUPPORTED as LEVEL;
use quilt_state::{Batch, Family, Store, row};
use quilt_storage::Home;
use serde::Deserialize;
use serde_json::{Value, json};

fn fixture(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(release).join(file)
}

/// Unpacks the data of a release, for replicas on free ports and with new certificates.
pub(crate) fn unpack(release: &str, dir: &Path) -> Result<()> {
    unpack_archive(&fixture(release, "data.tgz"), dir)
}

fn unpack_archive(archive: &Path, dir: &Path) -> Result<()> {
    let parent = dir.parent().context("it is in a directory")?;
    let unpacked = Command::new("tar").arg("xzf").arg(archive).arg("-C").arg(parent).status()?;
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
        // `quiltd dev` issues missing certificates, and writes its own copy of the root key with them.
        std::fs::copy(data.join("root.key"), dir.join("pki/root.key"))?;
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

/// Waits until all replicas are at the feature level of this release.
pub(crate) async fn wait_for_level(cluster: &Cluster) -> Result<()> {
    for id in cluster.ids() {
        cluster
            .wait_for_status(id, "the level has risen", |status| status["feature_level"]["in_force"] == LEVEL)
            .await?;
    }
    Ok(())
}

/// All objects of release 873ac71 are served by three replicas of this release from its data. Writes work, and the
/// feature level rises, and the default roles get their rules. Quotas without an effect in that
/// release apply now.
#[tokio::test]
async fn data_of_release_0_1_is_served() -> Result<()> {
    let expected: BTreeMap<String, Value> =
        serde_json::from_slice(&std::fs::read(fixture("873ac71", "expected.json"))?)?;
    ensure!(expected.len() == 67, "{} objects are expected", expected.len());
    let cluster = Cluster::launch(Plan { fill: Some(|dir| unpack("873ac71", dir)), ..Plan::default() }).await?;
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
        let made = client.create_config_map(&format!("by-{id}")).await?;
        ensure!(made["metadata"]["uid"].is_string(), "{made}");
    }
    wait_for_level(&cluster).await?;
    let admin = cluster.admin(1)?;
    let has_rules = |role: &Value| elements(&role["rules"]).next().is_some();
    admin.wait_until("the default roles have rules", &path("ClusterRole", "", "view")?, has_rules).await?;
    let status = admin.get("/api/admin/status?inactive=true").await?.expect(200)?;
    let kinds = status["inactive"]["kinds"].as_array().context("it was asked for")?;
    ensure!(kinds.iter().all(|counted| counted["kind"] != "ResourceQuota"), "{}", status["inactive"]);
    let is_counted = |quota: &Value| quota["status"]["used"].is_object();
    admin.wait_until("the usage of a quota is counted", &path("ResourceQuota", "team-a", "q")?, is_counted).await?;
    cluster.passed();
    Ok(())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    credentials: BTreeMap<String, StoredCredential>,
    checks: Vec<Check>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredCredential {
    token: Option<String>,
    /// Only the tokens of nodes have one.
    header: Option<String>,
    /// A client certificate with its key.
    pem: Option<String>,
    /// When it expires, in seconds since 1970.
    ends: Option<u64>,
}

/// A request and its answer.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Check {
    #[serde(rename = "as")]
    credential: String,
    method: Option<String>,
    path: String,
    #[serde(rename = "type")]
    content_type: Option<String>,
    body: Option<Value>,
    status: u16,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// Parts that the answer must have, and must not have.
    has: Option<Value>,
    lacks: Option<Value>,
    /// The whole answer.
    text: Option<String>,
    /// Set if the answer needs time to become right.
    wait: Option<u64>,
    #[serde(default)]
    why: String,
}

impl Check {
    async fn run(&self, client: &Client) -> Result<()> {
        let mut request = client.request(self.method.as_deref().unwrap_or("GET").parse()?, &self.path);
        if let Some(body) = &self.body {
            let content_type = self.content_type.as_deref().unwrap_or("application/json");
            request = request.header("content-type", content_type).body(body.to_string());
        }
        let response = request.send().await?;
        let (status, headers, text) = (response.status(), response.headers().clone(), response.text().await?);
        let answer = serde_json::from_str(&text).unwrap_or_default();
        let is_right = status == self.status
            && self.headers.iter().all(|(name, value)| headers.get(name).is_some_and(|found| found == value))
            && self.has.as_ref().is_none_or(|part| has_part(&answer, part))
            && self.lacks.as_ref().is_none_or(|part| !has_part(&answer, part))
            && self.text.as_ref().is_none_or(|whole| *whole == text);
        ensure!(is_right, "{} {self:?} got {status}: {text}", self.why);
        Ok(())
    }
}

/// Objects may have more fields than `part`. Lists have as many items, in any order.
fn has_part(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, part)| has_part(&whole[name], part)),
        (Value::Array(items), Value::Array(parts)) => {
            items.len() == parts.len() && parts.iter().all(|part| items.iter().any(|item| has_part(item, part)))
        }
        _ => whole == part,
    }
}

/// Sends the requests of a file, of which there must be `count`. Each read goes to all replicas, and writes to one after
/// the other.
async fn check_answers(file: &Path, count: usize, replicas: &[&str], ca: &str) -> Result<()> {
    let Expected { credentials, checks } = serde_json::from_slice(&std::fs::read(file)?)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let mut clients = BTreeMap::new();
    for (name, stored) in credentials.into_iter().filter(|(_, stored)| stored.ends.is_none_or(|ends| now < ends)) {
        let credential = match stored {
            StoredCredential { token: Some(token), header: Some(_), .. } => Credential::Node(token),
            StoredCredential { token: Some(token), .. } => Credential::Bearer(token),
            StoredCredential { pem, .. } => Credential::Certificate(pem.context("it is a token or a certificate")?),
        };
        let each = replicas.iter().map(|replica| Client::new(replica, ca, credential.clone()));
        clients.insert(name, each.collect::<Result<Vec<_>>>()?);
    }
    let mut wrong = Vec::new();
    for (number, check) in checks.iter().enumerate() {
        let each = clients.get(&check.credential).into_iter().flatten().cycle().skip(number % replicas.len());
        for client in each.take(if check.method.is_some() { 1 } else { replicas.len() }) {
            let result = match check.wait {
                Some(_) => until("the answer is right", || check.run(client)).await,
                None => check.run(client).await,
            };
            wrong.extend(result.err().map(|error| format!("{error:#}")));
        }
    }
    ensure!(checks.len() == count && clients.len() >= 15 && wrong.is_empty(), "{}", wrong.join("\n\n"));
    Ok(())
}

/// Objects, credentials, field managers, allocations and running workloads are as they were, also after the feature level
/// has risen, unless it is held.
async fn check_data(fill: fn(&Path) -> Result<()>, expected: &Path, count: usize, is_held: bool) -> Result<()> {
    let shape = Shape { replicas: 3, agents: 1 };
    let cluster = Cluster::launch(Plan { shape, fill: Some(fill), ..Plan::default() }).await?;
    if !is_held {
        wait_for_level(&cluster).await?;
    }
    // Launching has lifted them.
    for id in cluster.ids() {
        cluster.admin(id)?.patch("/api/admin/limits", &json!({"enabled": true})).await?.expect(200)?;
    }
    let replicas: Vec<&str> = cluster.manifest().replicas.iter().map(|replica| replica.api.as_str()).collect();
    check_answers(expected, count, &replicas, cluster.ca_pem()).await?;
    cluster.passed();
    Ok(())
}

#[tokio::test]
async fn data_of_release_0_2_is_served() -> Result<()> {
    check_data(|dir| unpack("5807e09", dir), &fixture("5807e09", "expected.json"), 156, false).await
}

#[tokio::test]
async fn data_of_release_0_3_is_served() -> Result<()> {
    check_data(|dir| unpack("0ee09c2", dir), &fixture("0ee09c2", "expected.json"), 183, false).await
}

#[tokio::test]
async fn data_of_a_killed_release_0_3_is_served() -> Result<()> {
    let fill = |dir: &Path| unpack_archive(&fixture("0ee09c2", "data-cut.tgz"), dir);
    check_data(fill, &fixture("0ee09c2", "expected-cut.json"), 224, true).await
}

#[tokio::test]
async fn a_backup_of_release_0_3_is_restored() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (data, listen, peer) = (directory.path().join("replica"), free_address(1)?, free_address(1)?);
    let mut restore = Command::new(binary::quiltd()?);
    restore.current_dir(fixture("0ee09c2", "")).args(["operator", "snapshot", "restore", "backup.quilt"]);
    restore.args(["--root-key", "backup-root.key", "--listen", &listen, "--peer-listen", &peer, "--data-dir"]);
    let restored = restore.arg(&data).output()?;
    ensure!(restored.status.success(), "{restored:?}");
    let replica = Standalone::start_at(data, &listen, &peer, &[])?;
    replica.wait_ready().await?;
    let ca = std::fs::read_to_string(replica.data_dir.join("tls/ca.crt"))?;
    check_answers(&fixture("0ee09c2", "expected-backup.json"), 169, &[&format!("https://{listen}")], &ca).await
}
