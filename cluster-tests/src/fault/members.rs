//! The fault [`Members`]: changes of the Raft membership in a working control plane, made through the operator's API.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;
use reqwest::Method;
use serde_json::{Value, json};

use super::obligation::Obligation;
use super::{Proof, TIMEOUT, Target, kill, leader};
use crate::cluster::Cluster;
use crate::oracle::Promise;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// A follower is killed and removed, and a new replica joins.
    Replace,
    /// A new replica joins, and is removed again.
    GrowAndShrink,
    /// A replica whose disk is full joins, and becomes a voter only when it has room. Then it is removed.
    JoinFull,
    /// A replica whose disk is slow joins, and becomes a voter only when the disk is fast again. Then it is removed.
    JoinSlow,
    /// A follower is demoted to a learner, and promoted to a voter again.
    DemoteAndPromote,
    /// The leader is killed while a follower is being demoted. The change is completed afterwards, as an operator would
    /// do.
    Abandon,
    /// Leadership is transferred three times.
    Transfer,
}

impl Display for MembershipChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Replace => "a replica is replaced",
            Self::GrowAndShrink => "a replica joins and is removed",
            Self::JoinFull => "a replica with a full disk joins",
            Self::JoinSlow => "a replica with a slow disk joins",
            Self::DemoteAndPromote => "a replica loses its vote and gets it back",
            Self::Abandon => "the leader is killed in the middle of a membership change",
            Self::Transfer => "leadership is handed over",
        })
    }
}

/// The longest wait for the answer to a change whose leader is killed. The remaining voters may be too few until the
/// leader is back.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The syncs of a slow joiner take this much longer.
const SLOW_SYNC: Duration = Duration::from_millis(400);

/// The leader is killed within this time after the start of a change.
const ABANDONED_WITHIN_US: u64 = 30_000;
/// The maximum number of attempts to kill the leader before the change is complete.
const ABANDONED_ATTEMPTS: u32 = 6;

#[derive(Debug)]
pub struct Members {
    change: MembershipChange,
    /// The evidence so far, as in [`Proof::took`].
    took: Vec<String>,
    /// The missing evidence so far, as in [`Proof::missing`].
    missing: Vec<String>,
    /// A demoted follower that must become a voter again.
    demoted: Option<u16>,
    /// A leader that was killed and must be started again.
    killed: Option<u16>,
    /// A new replica that must be removed again.
    joined: Option<u16>,
    /// The voters before the fault.
    voters: Vec<u64>,
}

impl Members {
    pub(super) async fn begin(cluster: &mut Cluster, rng: &mut Rng, change: MembershipChange) -> Result<Self> {
        let leader_id = Target::Leader.one(cluster, rng).await?;
        let follower = Target::Follower.one(cluster, rng).await?;
        let voters = voters(cluster).await?;

        let mut members =
            Self { change, took: Vec::new(), missing: Vec::new(), demoted: None, killed: None, joined: None, voters };
        match change {
            MembershipChange::Replace => {
                kill(cluster, &[follower]).await?;
                members.took.push(replace(cluster, follower).await?);
            }
            MembershipChange::GrowAndShrink => {
                let joined = join(cluster, leader_id, None).await?;
                members.took.push(format!("replica {joined} joined"));
                members.joined = Some(joined);
            }
            MembershipChange::JoinFull | MembershipChange::JoinSlow => {
                let (joined, refusal) = join_unfit(cluster, leader_id, change).await?;
                members.took.push(refusal);
                members.joined = Some(joined);
            }
            MembershipChange::DemoteAndPromote => {
                demote(cluster, follower).await?;
                members.took.push(format!("replica {follower} lost its vote"));
                members.demoted = Some(follower);
            }
            MembershipChange::Abandon => {
                let explanation = abandon(cluster, rng, leader_id, follower).await?;
                match explanation {
                    Some(explanation) => members.took.push(explanation),
                    None => members.missing.push("every change was complete before the leader was killed".into()),
                }
                members.demoted = Some(follower);
                members.killed = Some(leader_id);
            }
            MembershipChange::Transfer => {
                for _ in 0..3 {
                    members.took.push(hand_over(cluster, rng).await?);
                    tokio::time::sleep(Duration::from_millis(rng.within(50..400))).await;
                }
            }
        }

        Ok(members)
    }

    /// Returns the voters that must keep serving during the change.
    pub(super) fn unaffected(&self, cluster: &Cluster) -> Vec<u16> {
        let is_spared = |id: &u16| ![self.joined, self.demoted].contains(&Some(*id));
        if self.killed.is_some() { Vec::new() } else { cluster.running().into_iter().filter(is_spared).collect() }
    }

    pub(super) async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        let mut proof = Proof { took: self.took, missing: self.missing, ..Proof::default() };
        if let Some(killed) = self.killed {
            cluster.restart(killed)?;
        }

        if let Some(joined) = self.joined {
            if self.change != MembershipChange::GrowAndShrink {
                cluster.shim(joined)?.heal()?;
                promote(cluster, joined).await?;
            }
            remove(cluster, joined).await?;
            cluster.forget(joined)?;
            proof.took.push(format!("replica {joined} was removed"));
        }

        if let Some(demoted) = self.demoted {
            promote(cluster, demoted).await?;
            proof.took.push(format!("replica {demoted} votes"));
        }

        let after = voters(cluster).await?;
        if after.len() != self.voters.len() {
            let explanation = format!("{} left voters {after:?} of {:?}", self.change, self.voters);
            proof = proof.broken(Promise::G11, "a change that is finished leaves all voters", explanation);
        }

        Ok(proof)
    }
}

/// Demotes a follower and kills the leader meanwhile. If the demotion finishes first, it is reverted and tried again
/// with a shorter wait before the kill. Returns what happened, or `None` if the kill always came too late.
async fn abandon(cluster: &mut Cluster, rng: &mut Rng, leader: u16, follower: u16) -> Result<Option<String>> {
    let path = format!("/api/admin/replicas/{follower}/demote");
    let mut longest_us = ABANDONED_WITHIN_US;
    for attempt in 1..=ABANDONED_ATTEMPTS {
        let admin = cluster.admin(follower)?;
        let path = path.clone();
        let asked = tokio::spawn(async move { admin.post(&path, &json!({})).await });
        tokio::time::sleep(Duration::from_micros(rng.within(0..longest_us))).await;

        if asked.is_finished() && attempt < ABANDONED_ATTEMPTS {
            promote(cluster, follower).await?;
            longest_us /= 2;
            continue;
        }

        let was_complete = asked.is_finished();
        kill(cluster, &[leader]).await?;

        let explanation = match tokio::time::timeout(ANSWER_TIMEOUT, asked).await {
            Ok(Ok(Ok(reply))) => format!("answered {} afterwards", reply.status),
            Ok(_) => "not answered".to_owned(),
            Err(_) => "still unanswered".to_owned(),
        };
        let explanation = format!("leader {leader} was killed while replica {follower} lost its vote: {explanation}");
        return Ok((!was_complete).then_some(explanation));
    }
    Ok(None)
}

/// Removes a dead replica and lets a new one join.
async fn replace(cluster: &mut Cluster, dead: u16) -> Result<String> {
    let through = leader(cluster).await?;
    remove(cluster, dead).await?;
    cluster.forget(dead)?;
    let joined = join(cluster, through, Some(dead)).await?;
    Ok(format!("replica {joined} joined to replace replica {dead}"))
}

/// Lets a new replica join and become a voter.
async fn join(cluster: &mut Cluster, through: u16, replaces: Option<u16>) -> Result<u16> {
    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G11, "a replica that joins becomes a voter")?;
    obligation.finish(cluster.join(through, replaces, Obligation::longest(TIMEOUT))).await
}

/// Lets a replica with a bad disk join. Returns its id, and the text in the leader's log that says that the new replica
/// cannot become a voter.
async fn join_unfit(cluster: &mut Cluster, through: u16, change: MembershipChange) -> Result<(u16, String)> {
    let id = cluster.prepare_join(through, None).await?;
    let shim = cluster.shim(id)?;
    if change == MembershipChange::JoinFull {
        shim.use_up_reserve()?;
    } else {
        shim.slow_syncs(SLOW_SYNC)?;
    }
    cluster.restart(id)?;

    let refusal = format!("replica {id} cannot become a voter");
    // The limit is longer than usual, since a replica needs dozens of syncs to start.
    let obligation = Obligation::start(cluster, TIMEOUT * 3, Promise::G11, "a replica with a bad disk gets no vote")?;
    let refused = obligation.until(|| async {
        ensure!(cluster.log(cluster.presumed_leader().await?)?.contains(&refusal), "the leader has not refused it");
        Ok(())
    });
    refused.await.map(|()| (id, refusal))
}

/// Asks the leader to hand over to replica `to`. That replica may be unable to lead, so any answer will do, or none.
pub(super) async fn offer_leadership(cluster: &Cluster, to: u16) -> Result<()> {
    let asked = send_as_admin(cluster, leader(cluster).await?, Method::POST, "/api/admin/leader", json!({ "to": to }));
    match tokio::time::timeout(ANSWER_TIMEOUT / 4, asked).await {
        Ok(answer) => answer.map(drop),
        Err(_elapsed) => Ok(()),
    }
}

/// Transfers leadership to a follower. Retries if the asked replica has just lost the leadership.
async fn hand_over(cluster: &Cluster, rng: &mut Rng) -> Result<String> {
    let seed = rng.draw();
    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G11, "leadership is handed over")?;
    obligation
        .until(|| async {
            let mut rng = Rng::new(seed);
            let before = leader(cluster).await?;
            let to = Target::Follower.one(cluster, &mut rng).await?;
            let reply = send_as_admin(cluster, before, Method::POST, "/api/admin/leader", json!({ "to": to })).await?;
            ensure!(reply == 200, "replica {before} answers {reply} to the transfer to {to}");
            Ok(format!("leadership was transferred from replica {before} to {to}"))
        })
        .await
}

/// Returns the voters according to the leader.
async fn voters(cluster: &Cluster) -> Result<Vec<u64>> {
    let obligation =
        Obligation::start(cluster, TIMEOUT, Promise::G20, "a leader says who belongs to the control plane")?;
    obligation
        .until(|| async {
            let status = cluster.status(cluster.presumed_leader().await?).await?;
            ensure!(status["members"].is_array(), "a status has members");
            Ok(crate::cluster::voters(&status))
        })
        .await
}

/// Sends a request with the admin key, and returns the HTTP status.
async fn send_as_admin(cluster: &Cluster, through: u16, method: Method, path: &str, body: Value) -> Result<u16> {
    let admin = cluster.admin(through)?;
    let asked = admin.send(admin.request(method, path).json(&body));
    Ok(tokio::time::timeout(TIMEOUT, asked).await.context("no answer")??.status.as_u16())
}

/// Repeats a request until it succeeds. Membership changes are idempotent.
async fn until_done(cluster: &Cluster, what: &str, method: Method, path: &str) -> Result<()> {
    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G11, "a membership change is finished")?;
    let done = obligation.until(|| async {
        let through = cluster.presumed_leader().await?;
        let status = send_as_admin(cluster, through, method.clone(), path, json!({})).await?;
        ensure!(status == 200, "the answer is {status}");
        Ok(())
    });
    done.await.with_context(|| what.to_owned())
}

async fn remove(cluster: &Cluster, id: u16) -> Result<()> {
    let path = format!("/api/admin/replicas/{id}");
    until_done(cluster, &format!("removal of replica {id}"), Method::DELETE, &path).await
}

async fn demote(cluster: &Cluster, id: u16) -> Result<()> {
    let path = format!("/api/admin/replicas/{id}/demote");
    until_done(cluster, &format!("demotion of replica {id}"), Method::POST, &path).await
}

async fn promote(cluster: &Cluster, id: u16) -> Result<()> {
    let path = format!("/api/admin/replicas/{id}/promote");
    until_done(cluster, &format!("promotion of replica {id}"), Method::POST, &path).await
}
