//! The fault [`Revert`]: a follower starts from an earlier copy of its data directory, as after a rollback of its
//! virtual machine.
//!
//! The follower has then forgotten writes that it had acknowledged. A leader that remembers those acknowledgements can
//! notice the gap. Once the follower has been in contact with such a leader, none of the writes may be lost.

use std::fmt::{self, Display, Formatter};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;
use tokio::process::Command;

use super::quorum::Witness;
use super::{Cause, Proof, Target, kill, leader, serving, stop};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::wait::until;

const FORGOTTEN_WRITES: usize = 20;
/// How long the reverted replica runs beside the leader before the leader is stopped.
const CONTACT_TIME: Duration = Duration::from_secs(8);

/// What the other replicas do meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    /// All other replicas keep running.
    Running,
    /// A minority is down during the writes that the follower will forget. `CONTACT_TIME` after the revert, all running
    /// replicas but the reverted one are stopped, and that minority is started again.
    TakingTurns,
}

impl Display for Others {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "while the others run",
            Self::TakingTurns => "that is then left with replicas that missed the same writes",
        })
    }
}

#[derive(Debug)]
pub struct Revert {
    pub(super) id: u16,
    /// When the replica was started from the copy.
    pub(super) since: Instant,
    stopped: Vec<u16>,
    witness: Witness,
}

impl Revert {
    pub(super) async fn begin(cluster: &mut Cluster, rng: &mut Rng, others: Others) -> Result<Self> {
        let id = Target::Follower.one(cluster, rng).await?;
        let directory = cluster.replica(id)?.data_dir.clone();
        let copy = copy_directory(cluster, id, &directory).await?;

        let mut absent = Vec::new();
        if others == Others::TakingTurns {
            let leader = leader(cluster).await?;
            absent.extend(cluster.others(id).into_iter().filter(|other| *other != leader));
            absent.truncate(cluster.ids().len() / 2);
        }
        for other in &absent {
            stop(cluster, *other).await?;
        }

        let mut witness = Witness::default();
        for _ in 0..FORGOTTEN_WRITES {
            witness.write(cluster).await?;
        }
        ensure!(leader(cluster).await? != id, Cause::NoEffect.explain("the chosen follower has become the leader"));

        kill(cluster, &[id]).await?;
        fs::remove_dir_all(&directory)?;
        fs::rename(copy, &directory)?;
        cluster.restart(id)?;
        let since = Instant::now();

        let mut stopped = Vec::new();
        if others == Others::TakingTurns {
            tokio::time::sleep(CONTACT_TIME).await;
            stopped.extend(cluster.running().into_iter().filter(|other| *other != id));
        }
        for other in &stopped {
            stop(cluster, *other).await?;
        }
        for other in absent {
            cluster.restart(other)?;
        }

        Ok(Self { id, since, stopped, witness })
    }

    pub(super) async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        for id in self.stopped {
            cluster.restart(id)?;
        }
        serving(cluster, &cluster.ids()).await.context("the repair of the reverted replica")?;

        let mut proof = Proof::took(format!("replica {} started without {FORGOTTEN_WRITES} writes", self.id));
        for id in cluster.ids() {
            let lost = self.witness.missing(cluster, id).await?.len();
            if lost > 0 {
                let explanation = format!("replica {id} lacks {lost} of {FORGOTTEN_WRITES} acknowledged writes");
                proof = proof.broken(Promise::G3, "a reverted replica costs no write", explanation);
            }
        }

        Ok(proof)
    }
}

/// Copies the directory of a running replica as it is at one moment, and returns the path of the copy.
async fn copy_directory(cluster: &mut Cluster, id: u16, directory: &Path) -> Result<PathBuf> {
    let copy = cluster.directory().join(format!("copy-of-{id}"));

    cluster.pause(id)?;
    let is_frozen = || async {
        ensure!(cluster.process(id)?.is_frozen()?, "it still runs");
        Ok(())
    };
    until("the replica is paused", is_frozen).await?;
    let copied = Command::new("cp").arg("-a").arg(directory).arg(&copy).status().await;
    cluster.resume(id)?;

    ensure!(copied?.success(), Cause::HarnessError.explain(format!("cannot copy {}", directory.display())));
    Ok(copy)
}
