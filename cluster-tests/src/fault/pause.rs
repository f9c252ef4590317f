//! The fault [`Pause`]: a replica gets SIGSTOP in the middle of its work, and SIGCONT when the fault ends. Its
//! connections stay open, and it does not notice at once that time has passed.

use anyhow::Result;
use quilt_test_support::Rng;

use super::{Proof, Target};
use crate::cluster::Cluster;

#[derive(Debug)]
pub struct Pause {
    ids: Vec<u16>,
}

impl Pause {
    pub(super) async fn begin(cluster: &mut Cluster, rng: &mut Rng, target: Target) -> Result<Self> {
        let ids = target.choose(cluster, rng).await?;
        for id in &ids {
            cluster.pause(*id)?;
        }
        Ok(Self { ids })
    }

    pub(super) fn unaffected(&self, cluster: &Cluster) -> Vec<u16> {
        super::without(cluster, &self.ids)
    }

    pub(super) fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        let mut proof = Proof::default();
        for id in self.ids {
            if cluster.process(id)?.is_frozen()? {
                proof.took.push(format!("replica {id} was paused"));
            } else {
                proof.missing.push(format!("replica {id} was not paused"));
            }
            cluster.resume(id)?;
        }
        Ok(proof)
    }
}
