//! The fault [`Absence`]: a follower is down until the other replicas have purged the log entries that it needs, so
//! that it must catch up from a snapshot. The replicas must run with a small limit for the log.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

use super::obligation::Obligation;
use super::{Proof, TIMEOUT, Target};
use crate::cluster::Cluster;
use crate::oracle::Promise;

/// The time limit for purging the log. Replicas consider a purge every ten seconds.
const PURGE_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Debug)]
pub struct Absence {
    id: u16,
    /// The follower's last log index before it was killed.
    last: u64,
}

impl Absence {
    pub(super) async fn begin(cluster: &mut Cluster, rng: &mut Rng) -> Result<Self> {
        let id = Target::Follower.one(cluster, rng).await?;
        let last = cluster.status(id).await?["last_log_index"].as_u64().context("a status has a last log index")?;
        super::kill(cluster, &[id]).await?;
        Ok(Self { id, last })
    }

    pub(super) async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        let obligation = Obligation::start(
            cluster,
            PURGE_TIMEOUT,
            Promise::G20,
            "an absent replica does not keep the log from being purged",
        )?;
        let purge = obligation
            .until(|| async {
                for id in cluster.running() {
                    let purged = cluster.status(id).await?["purged_index"].as_u64().unwrap_or(0);
                    ensure!(
                        purged > self.last,
                        "replica {id} has purged its log up to {purged}, and not past {}",
                        self.last
                    );
                }
                Ok(())
            })
            .await;

        cluster.restart(self.id)?;
        purge?;

        // Wait until the follower has applied purged entries. That proves that it got a snapshot.
        let obligation = Obligation::start(cluster, TIMEOUT, Promise::G20, "a replica that was away is brought up")?;
        obligation
            .until(|| async {
                let applied = cluster.status(self.id).await?["applied_index"].as_u64().unwrap_or(0);
                ensure!(applied > self.last, "it has applied up to {applied}");
                Ok(())
            })
            .await?;

        Ok(Proof::took(format!("replica {} knew the log up to {}, which the others had purged", self.id, self.last)))
    }
}
