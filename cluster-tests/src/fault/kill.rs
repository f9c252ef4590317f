//! The fault [`Kill`]: replicas get SIGKILL and are started again when the fault ends. With a power cut, their files
//! also lose everything that was not synced.

use anyhow::{Result, ensure};
use quilt_test_support::Rng;

use super::shim::{Dropped, Tail};
use super::{Proof, Target};
use crate::cluster::Cluster;
use crate::process::ProcessState;

#[derive(Debug)]
pub struct Kill {
    ids: Vec<u16>,
    /// What the power cut removed, if there was one.
    power: Option<Dropped>,
}

impl Kill {
    pub(super) async fn begin(
        cluster: &mut Cluster,
        rng: &mut Rng,
        target: Target,
        power: Option<Tail>,
    ) -> Result<Self> {
        let ids = target.choose(cluster, rng).await?;
        super::kill(cluster, &ids).await?;

        let mut lost = Dropped::default();
        if let Some(tail) = power {
            for id in &ids {
                let dropped = cluster.shim(*id)?.power_cut(tail, rng)?;
                lost.files += dropped.files;
                lost.bytes += dropped.bytes;
                lost.sectors += dropped.sectors;
            }
        }

        Ok(Self { ids, power: power.map(|_| lost) })
    }

    pub(super) fn unaffected(&self, cluster: &Cluster) -> Vec<u16> {
        super::without(cluster, &self.ids)
    }

    pub(super) fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        let mut proof = Proof::default();
        for id in &self.ids {
            ensure!(cluster.process(*id)?.state() == ProcessState::Absent, "replica {id} was killed and runs");
            proof.took.push(format!("the process of replica {id} had ended"));
            cluster.restart(*id)?;
        }

        match self.power {
            Some(Dropped { bytes: 0, sectors: 0, .. }) => proof.missing.push("everything was synced".into()),
            Some(Dropped { files, bytes, sectors }) => {
                proof.took.push(format!("{bytes} unsynced bytes of {files} files were lost, {sectors} sectors torn"));
            }
            None => {}
        }

        Ok(proof)
    }
}
