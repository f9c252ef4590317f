//! Tests that this release serves the data that each earlier release has left on disk.
//!
//! `cluster-tests/fixtures/` has a directory for each release of quiltd, which is named after the release's commit. It
//! has the archived data directories and backups of that release, and JSON files with the answers to expect from them.
//!
//! The *feature level* is the version of the commands and formats in use. It rises once all replicas support a higher
//! one, unless an operator *holds* it back.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::binary;
use cluster_tests::bucket::Mock;
use cluster_tests::cli::Cli;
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

use crate::budgets;
use crate::monitoring::prometheus;

fn fixture(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(release).join(file)
}

/// Unpacks the data of a release, for replicas on free ports and with new certificates.
pub(crate) fn unpack(release: &str, dir: &Path) -> Result<()> {
    unpack_archive(&fixture(release, "data.tgz"), dir)
}

fn extract(archive: &Path, into: &Path) -> Result<()> {
    let status = Command::new("tar").arg("xzf").arg(archive).arg("-C").arg(into).status()?;
    ensure!(status.success(), "tar failed: {status}");
    Ok(())
}

fn unpack_archive(archive: &Path, dir: &Path) -> Result<()> {
    let parent = dir.parent().context("it is in a directory")?;
    extract(archive, parent)?;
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
        // `quiltd dev` issues missing certificates, and writes its own copy of the root key (the control plane's
        // encryption key) with them.
        std::fs::copy(data.join("root.key"), dir.join("pki/root.key"))?;
        std::fs::remove_file(data.join("bootstrap.json"))?;
        std::fs::remove_dir_all(data.join("tls"))?;
    }
    Ok(())
}

/// Changes the addresses of the Raft members in a data directory, since their old ports may be in use now.
fn readdress(data: &Path, moved: &[(String, String)]) -> Result<()> {
    let identity = Home::identity_of(data)?.context("it holds a replica")?;
    let home = Home::open(data, identity)?;
    let machine = home.state.get(Family::Meta, row::MACHINE)?.context("it has a state")?;
    let mut machine = MachineState::decode(machine)?;

    let mut members = machine.membership.to_vec();
    for (old, new) in moved {
        // The encoded record contains lengths, so the new address must be as long as the old one.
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

/// Returns the API path of an object.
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

/// Three replicas of this release serve all objects in the data of quiltd 0.1. Writes work, the feature level rises,
/// and the default roles get their rules.
///
/// Quotas, which had no effect in that release, apply now.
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
            // The fixture has a resource version only for objects that no controller changes.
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

/// The content of a fixture's `expected*.json`.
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
    /// The header in which the token is sent. Only the tokens of nodes have this field; the others are bearer tokens.
    header: Option<String>,
    /// A client certificate with its key.
    pem: Option<String>,
    /// When the credential expires, in seconds since 1970.
    ends: Option<u64>,
}

impl StoredCredential {
    fn to_credential(&self) -> Result<Credential> {
        Ok(match self.token.clone() {
            Some(token) if self.header.is_some() => Credential::Node(token),
            Some(token) => Credential::Bearer(token),
            None => Credential::Certificate(self.pem.clone().context("it is a token or a certificate")?),
        })
    }
}

/// One check: an HTTP request with its expected answer, or a command of `quiltd`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Check {
    #[serde(rename = "as")]
    credential: String,
    /// Arguments with which `quiltd` must succeed. Such a check has no path and no status.
    command: Option<Vec<String>>,
    method: Option<String>,
    #[serde(default)]
    path: String,
    #[serde(rename = "type")]
    content_type: Option<String>,
    body: Option<Value>,
    #[serde(default)]
    status: u16,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// A part that the answer must have, see [`has_part`].
    has: Option<Value>,
    /// A part that the answer must not have.
    lacks: Option<Value>,
    /// The whole answer.
    text: Option<String>,
    /// Set if the request is repeated until the answer is right.
    wait: Option<u64>,
    /// When the requested data expires, in seconds since 1970. The check is skipped afterwards.
    ends: Option<u64>,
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
        let status = response.status();
        let headers = response.headers().clone();
        let text = response.text().await?;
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

/// Whether `whole` matches `part`. Objects may have more fields than `part`. Lists must have as many items, in any
/// order.
fn has_part(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, part)| has_part(&whole[name], part)),
        (Value::Array(items), Value::Array(parts)) => {
            items.len() == parts.len() && parts.iter().all(|part| items.iter().any(|item| has_part(item, part)))
        }
        _ => whole == part,
    }
}

async fn run_command(arguments: &[String], credential: &StoredCredential, replicas: &[&str], ca: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let ca_file = directory.path().join("ca.crt");
    let key_file = directory.path().join("key");
    std::fs::write(&ca_file, ca)?;
    std::fs::write(&key_file, credential.token.as_deref().context("a command needs a token")?)?;
    std::fs::set_permissions(&key_file, PermissionsExt::from_mode(0o600))?;

    let cli = Cli::at(&replicas.join(","), &ca_file).with_key(&key_file);
    cli.run(&arguments.join(" ")).await.map(drop)
}

/// Runs the checks of a file, of which there must be `count`. Each read goes to all replicas, and each write to the
/// next replica in turn.
async fn check_answers(file: &Path, count: usize, replicas: &[&str], ca: &str) -> Result<()> {
    let Expected { credentials, checks } = serde_json::from_slice(&std::fs::read(file)?)?;
    ensure!(checks.len() == count, "{} has {} checks", file.display(), checks.len());
    let expiring = credentials.values().filter(|stored| stored.ends.is_some()).count();
    ensure!(expiring <= 2, "the checks of {expiring} credentials would be skipped one day");

    let mut clients = BTreeMap::new();
    for (name, stored) in &credentials {
        let each = replicas.iter().map(|replica| Client::new(replica, ca, stored.to_credential()?));
        clients.insert(name.as_str(), each.collect::<Result<Vec<_>>>()?);
    }

    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let mut wrong = Vec::new();
    for (number, check) in checks.iter().enumerate() {
        let name = check.credential.as_str();
        let stored = credentials.get(name).with_context(|| format!("there is no credential {name}"))?;
        if [stored.ends, check.ends].into_iter().flatten().any(|ends| ends <= now) {
            continue;
        }
        if let Some(arguments) = &check.command {
            let result = run_command(arguments, stored, replicas, ca).await;
            if let Err(error) = result {
                wrong.push(format!("{error:#}"));
            }
            continue;
        }

        let each = clients[name].iter().cycle().skip(number % replicas.len());
        for client in each.take(if check.method.is_some() { 1 } else { replicas.len() }) {
            let result = match check.wait {
                Some(_) => until("the answer is right", || check.run(client)).await,
                None => check.run(client).await,
            };
            if let Err(error) = result {
                wrong.push(format!("{error:#}"));
            }
        }
    }

    ensure!(wrong.is_empty(), "{}", wrong.join("\n\n"));
    Ok(())
}

/// Starts a cluster on the data that `fill` unpacks, and checks that objects, credentials, field managers, allocations
/// and running workloads are as they were.
///
/// This first waits until the feature level has risen, unless `is_held` says that the level is held back in this data.
async fn check_data(fill: fn(&Path) -> Result<()>, expected: &Path, count: usize, is_held: bool) -> Result<()> {
    let shape = Shape { replicas: 3, agents: 1 };
    let cluster = Cluster::launch(Plan { shape, fill: Some(fill), ..Plan::default() }).await?;
    if !is_held {
        wait_for_level(&cluster).await?;
    }

    // Turn the rate limits back on, since `Cluster::launch` has turned them off.
    for id in cluster.ids() {
        cluster.admin(id)?.patch("/api/admin/limits", &json!({"enabled": true})).await?.expect(200)?;
    }

    let replicas: Vec<&str> = cluster.manifest().replicas.iter().map(|replica| replica.api.as_str()).collect();
    check_answers(expected, count, &replicas, cluster.ca_pem()).await?;

    cluster.passed();
    Ok(())
}

/// Restores the backup of a release into an empty directory, and runs the `count` checks of its `expected-backup.json`
/// against the restored replica.
async fn check_backup(release: &str, count: usize) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("replica");
    let listen = free_address(1)?;
    let peer = free_address(1)?;

    let mut restore = Command::new(binary::quiltd()?);
    restore.current_dir(fixture(release, "")).args(["operator", "snapshot", "restore", "backup.quilt"]);
    restore.args(["--root-key", "backup-root.key", "--listen", &listen, "--peer-listen", &peer, "--data-dir"]);
    let restored = restore.arg(&data).output()?;
    ensure!(restored.status.success(), "{restored:?}");

    let replica = Standalone::start_at(data, &listen, &peer, &[])?;
    replica.wait_ready().await?;
    let ca = std::fs::read_to_string(replica.data_dir.join("tls/ca.crt"))?;
    check_answers(&fixture(release, "expected-backup.json"), count, &[&format!("https://{listen}")], &ca).await
}

#[tokio::test]
async fn data_of_release_0_2_is_served() -> Result<()> {
    check_data(|dir| unpack("5807e09", dir), &fixture("5807e09", "expected.json"), 156, false).await
}

#[tokio::test]
async fn budgets_in_data_of_release_0_2_are_enforced_on_request() -> Result<()> {
    let shape = Shape { replicas: 3, agents: 1 };
    let cluster = Cluster::launch(Plan { shape, fill: Some(|dir| unpack("5807e09", dir)), ..Plan::default() }).await?;
    wait_for_level(&cluster).await?;

    budgets::are_enforced_on_request(&cluster.admin(1)?).await?;

    cluster.passed();
    Ok(())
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
    check_backup("0ee09c2", 169).await
}

#[tokio::test]
async fn data_of_release_0_4_is_served() -> Result<()> {
    check_data(|dir| unpack("a88c1f7", dir), &fixture("a88c1f7", "expected.json"), 172, false).await
}

#[tokio::test]
async fn data_of_a_killed_release_0_4_is_served() -> Result<()> {
    let fill = |dir: &Path| unpack_archive(&fixture("a88c1f7", "data-cut.tgz"), dir);
    check_data(fill, &fixture("a88c1f7", "expected-cut.json"), 231, false).await
}

#[tokio::test]
async fn a_backup_of_release_0_4_is_restored() -> Result<()> {
    check_backup("a88c1f7", 149).await
}

#[tokio::test]
#[ignore = "needs nodes"]
async fn add_ons_and_volume_backups_of_release_0_4_are_used() -> Result<()> {
    check_outside("a88c1f7", |dir| unpack("a88c1f7", dir)).await
}

#[tokio::test]
async fn data_of_release_0_5_is_served() -> Result<()> {
    check_data(|dir| unpack("7f0d0f6", dir), &fixture("7f0d0f6", "expected.json"), 180, false).await
}

#[tokio::test]
async fn data_of_a_killed_release_0_5_is_served() -> Result<()> {
    let fill = |dir: &Path| unpack_archive(&fixture("7f0d0f6", "data-cut.tgz"), dir);
    check_data(fill, &fixture("7f0d0f6", "expected-cut.json"), 241, false).await
}

#[tokio::test]
async fn a_backup_of_release_0_5_is_restored() -> Result<()> {
    check_backup("7f0d0f6", 154).await
}

#[tokio::test]
#[ignore = "needs nodes"]
async fn add_ons_and_volume_backups_of_release_0_5_are_used() -> Result<()> {
    check_outside("7f0d0f6", |dir| unpack("7f0d0f6", dir)).await
}

/// Starts a cluster on the data that `fill` unpacks, with what `release` had outside its directory.
///
/// An add-on (a manifest that quiltd applies itself) that the release has applied is not applied again. Its backup of a
/// PersistentVolumeClaim can be restored, and a further backup can be taken.
async fn check_outside(release: &str, fill: fn(&Path) -> Result<()>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let outside = directory.path();
    extract(&fixture(release, "outside.tgz"), outside)?;
    // Files are applied in the order of their names, so once this namespace exists, the add-on file of the earlier
    // release has been handled too.
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "added-later"}});
    std::fs::write(outside.join("addons/zz.json"), namespace.to_string())?;

    // The replicas and the agent inherit the environment of `quiltd dev`.
    let program = outside.join("quiltd");
    let variables = format!("QUILTD_ADDON_DIR='{0}/addons' PATH='{0}':\"$PATH\"", outside.display());
    write_wrapper(&program, &format!("env {variables} '{}'", binary::quiltd()?.display()))?;
    write_wrapper(&outside.join("restic"), &format!("'{}'", prometheus::command("restic")?.join("' '")))?;

    let shape = Shape { replicas: 3, agents: 1 };
    let plan = Plan { shape, program: Some(program), fill: Some(fill), ..Plan::default() };
    let cluster = Cluster::launch(plan).await?;
    wait_for_level(&cluster).await?;

    let store = Mock::start_with_files(&outside.join("bucket/backups")).await?;
    let schedule = json!({
        "target": {"url": "s3://b/fixture", "endpoint": store.endpoint},
        "credentials": {"access_key_id": "EXAMPLEID", "secret_access_key": "example-secret"},
    });
    cluster.admin(1)?.patch("/api/admin/backups/schedule", &schedule).await?.expect(200)?;

    let replicas: Vec<&str> = cluster.manifest().replicas.iter().map(|replica| replica.api.as_str()).collect();
    check_answers(&fixture(release, "expected-outside.json"), 9, &replicas, cluster.ca_pem()).await?;

    cluster.passed();
    Ok(())
}

/// Writes a script that passes its arguments to `command`.
fn write_wrapper(path: &Path, command: &str) -> Result<()> {
    std::fs::write(path, format!("#!/bin/sh\nexec {command} \"$@\"\n"))?;
    Ok(std::fs::set_permissions(path, PermissionsExt::from_mode(0o755))?)
}
