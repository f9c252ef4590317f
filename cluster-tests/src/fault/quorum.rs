//! The recovery from a lost quorum, which ends the fault `Rot` (bit rot) when the write-ahead logs of a majority are
//! damaged at once.
//!
//! It is then unknown what these replicas had acknowledged. They must report the damage and not serve, and there must
//! be no leader. The harness then acts as the operator, and restores all replicas from an intact one, as described in
//! [the manual](../../../docs/operate/lost-quorum.md). That begins a new *epoch*, a new history in which watchers must
//! list again.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::obligation::Obligation;
use super::{NewEpoch, Proof, TIMEOUT, serving, stop};
use crate::client::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::oracle::Promise;

/// The time limit for each of the operator's commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// A write without an answer within this time counts as not acknowledged.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// What a replica logs if the end of its Raft log is unknown.
const LOG_END_UNKNOWN: &str = "its log has lost an unknown number of entries";

/// The names of acknowledged writes that an intact replica must have stored, and that must therefore survive a fault.
#[derive(Debug, Default)]
pub(super) struct Witness {
    names: Vec<String>,
}

impl Witness {
    /// Writes one more object through the leader.
    pub(super) async fn write(&mut self, cluster: &Cluster) -> Result<()> {
        let name = format!("witness-{}-{}", std::process::id(), self.names.len());
        let body = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name } });
        let obligation =
            Obligation::start(cluster, TIMEOUT, Promise::G20, "a write between two stops is acknowledged")?;
        obligation
            .until(|| async {
                let leader = cluster.presumed_leader().await?;
                let admin = cluster.admin(leader)?;
                let answer = tokio::time::timeout(ANSWER_TIMEOUT, admin.post(CONFIG_MAPS, &body))
                    .await
                    .context("no answer")??;
                // After 409, an earlier attempt without an answer has created the object.
                ensure!(matches!(answer.status.as_u16(), 201 | 409), "the answer is {}", answer.status);
                Ok(())
            })
            .await?;

        self.names.push(name);
        Ok(())
    }

    /// Returns the names of the written objects that replica `id` does not have.
    pub(super) async fn missing(&self, cluster: &Cluster, id: u16) -> Result<Vec<String>> {
        let admin = cluster.admin(id)?;
        let obligation = Obligation::start(cluster, TIMEOUT, Promise::G12, "a restored replica answers")?;
        let list = obligation.until(|| async { admin.get(CONFIG_MAPS).await?.expect(200) }).await?;
        let there: Vec<&str> =
            crate::cluster::items(&list).filter_map(|map| map["metadata"]["name"].as_str()).collect();
        Ok(self.names.iter().filter(|name| !there.contains(&name.as_str())).cloned().collect())
    }
}

/// Checks that no replica serves, recovers the control plane from an intact replica, and checks that no write listed in
/// `witness` is lost.
pub(super) async fn recover(
    cluster: &mut Cluster,
    damaged: &[u16],
    witness: &Witness,
    mut proof: Proof,
) -> Result<Proof> {
    for id in damaged {
        proof = check_reports_damage(cluster, *id, proof).await?;
    }
    let survivors: Vec<u16> = cluster.ids().into_iter().filter(|id| !damaged.contains(id)).collect();
    for id in &survivors {
        proof = check_has_no_leader(cluster, *id, proof).await?;
    }

    for id in cluster.running() {
        stop(cluster, id).await?;
    }
    let begun = Instant::now();
    let revision = start_epoch(cluster, &survivors, &mut proof).await?;
    proof.new_epoch = Some(NewEpoch { begun, revision });

    for id in cluster.ids() {
        serving(cluster, &[id]).await?;
        let missing = witness.missing(cluster, id).await?;
        if !missing.is_empty() {
            let explanation = format!("replica {id} has not {missing:?}, which the survivors had stored");
            proof = proof.broken(Promise::G3, "the new control plane has the survivor's log", explanation);
        }
    }

    proof.took.push(format!("{} acknowledged writes were restored", witness.names.len()));
    Ok(proof)
}

/// Checks that a damaged replica reports the damage and does not serve.
async fn check_reports_damage(cluster: &Cluster, id: u16, mut proof: Proof) -> Result<Proof> {
    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G13, "damage that cannot be repaired is reported")?;
    let output = obligation.until(|| async {
        ensure!(cluster.log(id)?.contains(LOG_END_UNKNOWN), "it has not reported \"{LOG_END_UNKNOWN}\"");
        Ok(())
    });
    output.await.with_context(|| format!("replica {id}, whose write-ahead log is damaged"))?;

    if matches!(tokio::time::timeout(ANSWER_TIMEOUT, cluster.check_ready(id)).await, Ok(Ok(()))) {
        let explanation = format!("replica {id} serves although it is unknown what it had acknowledged");
        return Ok(proof.broken(Promise::G13, "nobody serves what may be incomplete", explanation));
    }

    proof.took.push(format!("replica {id} reports \"{LOG_END_UNKNOWN}\" and does not serve"));
    Ok(proof)
}

/// Checks that an intact replica without a majority knows no leader and acknowledges no write.
async fn check_has_no_leader(cluster: &Cluster, id: u16, mut proof: Proof) -> Result<Proof> {
    let body = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "generateName": "alone-" } });
    let admin = cluster.admin(id)?;
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, admin.post(CONFIG_MAPS, &body)).await;
    let acknowledged = matches!(&answer, Ok(Ok(reply)) if reply.status == 201);
    let leader = cluster.status(id).await.ok().and_then(|status| status["leader"].as_u64());

    if acknowledged || leader.is_some() {
        let explanation =
            format!("replica {id} is no majority, but reports leader {leader:?}; write acknowledged: {acknowledged}");
        return Ok(proof.broken(Promise::G3, "no majority, no leader", explanation));
    }

    proof.took.push(format!("replica {id} alone acknowledges nothing"));
    Ok(proof)
}

/// Runs the commands of the manual. Returns the first revision of the new epoch.
async fn start_epoch(cluster: &mut Cluster, survivors: &[u16], proof: &mut Proof) -> Result<u64> {
    let mut findings = Vec::new();
    for id in survivors {
        let found = run_operator(cluster, &["recover", "collect", "--data-dir", &data_dir(cluster, *id)?]).await?;
        findings.push(save_file(cluster, &format!("findings-{id}.json"), &found)?);
    }
    let mut asked = vec!["recover", "plan"];
    asked.extend(findings.iter().map(String::as_str));
    let plan = run_operator(cluster, &asked).await?;
    let chosen: Value = serde_json::from_str(&plan).context("a plan is JSON")?;
    let plan = save_file(cluster, "plan.json", &plan)?;
    let chosen = chosen["replica"].as_u64().and_then(|id| u16::try_from(id).ok()).context("a plan names a replica")?;

    // The chosen replica begins the new epoch and writes a backup, from which all others are restored.
    let members = cluster.members(&cluster.ids());
    let number = chosen.to_string();
    let directory = data_dir(cluster, chosen)?;
    let flags = ["--data-dir", &directory, "--id", &number, "--initial-cluster", &members, "-o", "json", "--yes"];
    let applied = run_operator(cluster, &[&["recover", "apply", &plan], &flags[..]].concat()).await?;
    let applied: Value = serde_json::from_str(&applied).context("the command prints JSON")?;
    let epoch = applied["epoch"].as_str().context("an epoch was begun")?.to_owned();
    let backup = applied["backup"].as_str().context("a backup was written")?;

    for id in cluster.ids().into_iter().filter(|id| *id != chosen) {
        let number = id.to_string();
        let directory = data_dir(cluster, id)?;
        let flags =
            ["--data-dir", &directory, "--id", &number, "--initial-cluster", &members, "--epoch", &epoch, "--yes"];
        run_operator(cluster, &[&["snapshot", "restore", backup], &flags[..]].concat()).await?;
    }

    for id in cluster.ids() {
        cluster.restart(id)?;
    }
    serving(cluster, &cluster.ids()).await?;
    run_operator(cluster, &["recover", "verify", &plan]).await?;

    proof.took.push(format!("the operator continued with replica {chosen} in epoch {epoch}"));
    applied["revision"].as_u64().context("an epoch begins with a revision")
}

/// Runs `quiltd operator` with these arguments. It is a failure of the product if the command does not succeed.
async fn run_operator(cluster: &Cluster, line: &[&str]) -> Result<String> {
    let obligation =
        Obligation::start(cluster, COMMAND_TIMEOUT, Promise::G12, "the procedure after a lost quorum is gone through")?;
    obligation.finish(cluster.operator(line)).await
}

fn data_dir(cluster: &Cluster, id: u16) -> Result<String> {
    Ok(cluster.replica(id)?.data_dir.display().to_string())
}

/// Writes a file into the cluster's directory, and returns its path.
fn save_file(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let path = cluster.directory().join(name);
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}
