//! The fault [`Restart`]: replicas are stopped and started again, as an operator does it.

use std::fmt::{self, Display, Formatter};

use anyhow::Result;
use quilt_test_support::Rng;

use super::{Proof, Target};
use crate::cluster::Cluster;
use crate::process::ProcessState;

/// Which replicas are restarted, and in which order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// These replicas stop gracefully, and are started again when the fault ends.
    Stop(Target),
    /// Every replica is restarted in turn, each after the previous one serves again.
    Rolling,
    /// All are killed and started at once, so that none knows a leader or has measured the round-trip times to the
    /// others, from which it derives its election timeouts.
    Together,
}

impl Display for Order {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stop(target) => write!(f, "stop {target} in order"),
            Self::Rolling => f.write_str("rolling restart"),
            Self::Together => f.write_str("restart of all at once"),
        }
    }
}

#[derive(Debug)]
pub struct Restart {
    stopped: Vec<u16>,
    took: Vec<String>,
}

impl Restart {
    pub(super) async fn begin(cluster: &mut Cluster, rng: &mut Rng, order: Order) -> Result<Self> {
        let mut restart = Self { stopped: Vec::new(), took: Vec::new() };
        match order {
            Order::Stop(target) => {
                for id in target.choose(cluster, rng).await? {
                    restart.stop(cluster, id).await?;
                    restart.stopped.push(id);
                }
            }
            Order::Together => {
                let ids = cluster.running();
                super::kill(cluster, &ids).await?;
                for id in &ids {
                    cluster.restart(*id)?;
                }
                restart.took.push(format!("replicas {ids:?} were killed and started"));
            }
            Order::Rolling => {
                for id in cluster.running() {
                    restart.stop(cluster, id).await?;
                    cluster.restart(id)?;
                    super::serving(cluster, &cluster.running()).await?;
                }
            }
        }

        Ok(restart)
    }

    async fn stop(&mut self, cluster: &mut Cluster, id: u16) -> Result<()> {
        let status = super::stop(cluster, id).await?;
        self.took.push(format!("replica {id} stopped: {status}"));
        Ok(())
    }

    pub(super) fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        for id in self.stopped {
            if cluster.process(id)?.state() == ProcessState::Absent {
                cluster.restart(id)?;
            }
        }
        Ok(Proof { took: self.took, ..Proof::default() })
    }
}
