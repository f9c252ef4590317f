//! The fault [`WrongClock`]: the clocks of some replicas jump, drift or stop.

use anyhow::Result;
use quilt_test_support::Rng;

use super::shim::{Clock, Word};
use super::{Proof, Target};
use crate::cluster::Cluster;

#[derive(Debug)]
pub struct WrongClock {
    /// Each affected replica, with the number of wrong clock readings that it had before the fault.
    ids: Vec<(u16, u64)>,
}

impl WrongClock {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, target: Target, clock: Clock) -> Result<Self> {
        let mut ids = Vec::new();
        for id in target.choose(cluster, rng).await? {
            let shim = cluster.loaded_shim(id)?;
            ids.push((id, shim.get(Word::ClockLies)?));
            shim.set_clock(Some(clock))?;
        }
        Ok(Self { ids })
    }

    pub(super) fn end(self, cluster: &Cluster) -> Result<Proof> {
        let mut lies = 0;
        for (id, before) in self.ids {
            let shim = cluster.shim(id)?;
            lies += shim.get(Word::ClockLies)? - before;
            shim.set_clock(None)?;
        }
        Ok(Proof::counted(lies, "clock readings that were wrong"))
    }
}
