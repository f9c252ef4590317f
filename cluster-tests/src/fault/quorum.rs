//! Recovery when the write-ahead logs of too many replicas are damaged at once, so that nobody knows what they had
//! acknowledged. These replicas must report it and not serve, there must be no leader, and an operator continues with
//! an intact replica in a new epoch, as described in [the manual](../../../docs/operate/recovery.md).

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::obligation::Obligation;
use super::{NewEpoch, Proof, TIMEOUT, serving, stop};
use crate::client::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::oracle::Promise;

/// The longest time for each command.
const COMMAND: Duration = Duration::from_secs(120);
/// A write without an answer within this is not acknowledged.
const ANSWER: Duration = Duration::from_secs(2);
/// What a replica reports if the end of its log is unknown.
const UNKNOWN: &str = "its log has lost an unknown number of entries";

/// Acknowledged writes that the intact replicas must have stored, so they must never be lost.
#[derive(Debug, Default)]
pub(super) struct Witness {
    names: Vec<String>,
}

impl Witness {
    /// Writes one more object through the leader.
    pub(super) async fn write(&mut self, cluster: &Cluster) -> Result<()> {
        let name = format!("witness-{}-{}", std::process::id(), self.names.len());
        let body = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name } });
        let obligation = Obligation::of(cluster, TIMEOUT, Promise::G20, "a write between two stops is acknowledged")?;
        obligation
            .until(|| async {
                let leader = cluster.presumed_leader().await?;
                let admin = cluster.admin(leader)?;
                let answer =
                    tokio::time::timeout(ANSWER, admin.post(CONFIG_MAPS, &body)).await.context("no answer")??;
                // An attempt without an answer may have created it.
                ensure!(matches!(answer.status.as_u16(), 201 | 409), "the answer is {}", answer.status);
                Ok(())
            })
            .await?;
        self.names.push(name);
        Ok(())
    }

    /// The objects that a replica does not have.
    pub(super) async fn missing(&self, cluster: &Cluster, id: u16) -> Result<Vec<String>> {
        let admin = cluster.admin(id)?;
        let obligation = Obligation::of(cluster, TIMEOUT, Promise::G12, "a restored replica answers")?;
        let list = obligation.until(|| async { admin.get(CONFIG_MAPS).await?.expect(200) }).await?;
        let there: Vec<&str> =
            crate::cluster::items(&list).filter_map(|map| map["metadata"]["name"].as_str()).collect();
        Ok(self.names.iter().filter(|name| !there.contains(&name.as_str())).cloned().collect())
    }
}

/// Checks that nobody serves, and continues with an intact replica.
pub(super) async fn recover(
    cluster: &mut Cluster,
    damaged: &[u16],
    witness: &Witness,
    mut proof: Proof,
) -> Result<Proof> {
    for id in damaged {
        proof = reports_damage(cluster, *id, proof).await?;
    }
    let survivors: Vec<u16> = cluster.ids().into_iter().filter(|id| !damaged.contains(id)).collect();
    for id in &survivors {
        proof = has_no_leader(cluster, *id, proof).await?;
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

/// A damaged replica reports the damage and does not serve.
async fn reports_damage(cluster: &Cluster, id: u16, mut proof: Proof) -> Result<Proof> {
    let obligation = Obligation::of(cluster, TIMEOUT, Promise::G13, "damage that cannot be repaired is reported")?;
    let output = obligation.until(|| async {
        ensure!(cluster.log(id)?.contains(UNKNOWN), "it has not reported \"{UNKNOWN}\"");
        Ok(())
    });
    output.await.with_context(|| format!("replica {id}, whose write-ahead log is damaged"))?;
    if matches!(tokio::time::timeout(ANSWER, cluster.check_ready(id)).await, Ok(Ok(()))) {
        let explanation = format!("replica {id} serves although it is unknown what it had acknowledged");
        return Ok(proof.broken(Promise::G13, "nobody serves what may be incomplete", explanation));
    }
    proof.took.push(format!("replica {id} reports \"{UNKNOWN}\" and does not serve"));
    Ok(proof)
}

/// An intact replica alone has no leader and acknowledges nothing.
async fn has_no_leader(cluster: &Cluster, id: u16, mut proof: Proof) -> Result<Proof> {
    let body = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "generateName": "alone-" } });
    let admin = cluster.admin(id)?;
    let answer = tokio::time::timeout(ANSWER, admin.post(CONFIG_MAPS, &body)).await;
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
        let found = operator(cluster, &["recover", "collect", "--data-dir", &data(cluster, *id)?]).await?;
        findings.push(kept(cluster, &format!("findings-{id}.json"), &found)?);
    }
    let mut asked = vec!["recover", "plan"];
    asked.extend(findings.iter().map(String::as_str));
    let plan = operator(cluster, &asked).await?;
    let chosen: Value = serde_json::from_str(&plan).context("a plan is JSON")?;
    let plan = kept(cluster, "plan.json", &plan)?;
    let chosen = chosen["replica"].as_u64().and_then(|id| u16::try_from(id).ok()).context("a plan names a replica")?;
    let members = cluster.members(&cluster.ids());
    let number = chosen.to_string();
    let place = data(cluster, chosen)?;
    let place = ["--data-dir", &place, "--id", &number, "--initial-cluster", &members, "-o", "json", "--yes"];
    let applied = operator(cluster, &[&["recover", "apply", &plan], &place[..]].concat()).await?;
    let applied: Value = serde_json::from_str(&applied).context("the command prints JSON")?;
    let epoch = applied["epoch"].as_str().context("an epoch was begun")?.to_owned();
    let backup = applied["backup"].as_str().context("a backup was written")?;
    for id in cluster.ids().into_iter().filter(|id| *id != chosen) {
        let number = id.to_string();
        let place = data(cluster, id)?;
        let place = ["--data-dir", &place, "--id", &number, "--initial-cluster", &members, "--epoch", &epoch, "--yes"];
        operator(cluster, &[&["snapshot", "restore", backup], &place[..]].concat()).await?;
    }
    for id in cluster.ids() {
        cluster.restart(id)?;
    }
    serving(cluster, &cluster.ids()).await?;
    operator(cluster, &["recover", "verify", &plan]).await?;
    proof.took.push(format!("the operator continued with replica {chosen} in epoch {epoch}"));
    applied["revision"].as_u64().context("an epoch begins with a revision")
}

/// A command of the manual, which must succeed.
async fn operator(cluster: &Cluster, line: &[&str]) -> Result<String> {
    let obligation =
        Obligation::of(cluster, COMMAND, Promise::G12, "the procedure after a lost quorum is gone through")?;
    obligation.finish(cluster.operator(line)).await
}

fn data(cluster: &Cluster, id: u16) -> Result<String> {
    Ok(cluster.replica(id)?.data_dir.display().to_string())
}

fn kept(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let path = cluster.directory().join(name);
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}
