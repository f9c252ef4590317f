//! [`Reference`]: an empty control plane that shows how much CPU time idling costs on this host at the moment. It runs
//! during the *churn run*, a test for leaks that creates and deletes objects for hours in another control plane.
//!
//! The CPU time of a wake-up depends on what else the machine does, and differs by a third from hour to hour. Two
//! control planes that are measured together agree within a few percent.

use anyhow::Result;
use futures::future::try_join_all;

use super::sample::measure_cpu;
use super::{IDLE, SHAPE};
use crate::cluster::Cluster;

pub(super) struct Reference {
    pub(super) cluster: Cluster,
    first_ms_per_second: Option<f64>,
}

impl Reference {
    pub(super) async fn start() -> Result<Self> {
        let cluster = Cluster::start(SHAPE).await?;
        cluster.wait_for_features().await?;
        Ok(Self { cluster, first_ms_per_second: None })
    }

    /// Restarts the replicas. They must have the same age in each measurement, or they would hide a cost that grows
    /// with uptime.
    pub(super) async fn restart(&mut self) -> Result<()> {
        let ids = self.cluster.ids();
        self.cluster.kill_all(&ids).await?;
        self.cluster.recover(&ids).await
    }

    /// Returns how many times as much CPU time its replicas take as in the first measurement.
    pub(super) async fn measure_slowdown(&mut self) -> Result<f64> {
        let mut measuring = Vec::new();
        for id in self.cluster.ids() {
            measuring.push(measure_cpu(self.cluster.process(id)?.pid()?, IDLE));
        }

        let ms_per_second: f64 = try_join_all(measuring).await?.iter().sum();
        let first = *self.first_ms_per_second.get_or_insert(ms_per_second);
        Ok(ms_per_second / first)
    }
}
